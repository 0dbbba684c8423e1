//! The routes of streams to VMs. `crate::relay` does the work.

use std::num::NonZeroU16;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;

use super::Api;
use super::admit::Permit;
use super::extract::Path;
use crate::failure::{Failure, forbidden};
use crate::relay::Endpoint;
use crate::stream::PASSED_ON;

async fn serve(api: Api, name: String, endpoint: Endpoint, request: Request) -> Result<Response, Failure> {
    // The user may just have started the VM by way of another node.
    if !request.headers().contains_key(PASSED_ON) {
        api.view().await;
    }
    let permit = request.extensions().get::<Permit>().cloned();
    let permit = permit.ok_or_else(|| forbidden("a stream needs a credential"))?;
    Arc::clone(&api.relay)
        .serve(name, endpoint, request, permit.ended())
        .await
}

/// The first serial port of a VM, as a stream of bytes in both directions. The request needs `connection: upgrade` and
/// `upgrade: tcp`,
/// or is a WebSocket with the subprotocols `unibody` and the token.
#[utoipa::path(get, path = "/v1/vms/{name}/console", params(("name" = String, Path)), responses((status = 101, description = "From here on the connection is the serial port.")))]
pub(super) async fn console(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    serve(api, name, Endpoint::Console, request).await
}

/// The screen, keyboard and mouse of a VM. The request needs `connection: upgrade` and `upgrade: tcp`,
/// or is a WebSocket with the subprotocols `unibody` and the token.
#[utoipa::path(get, path = "/v1/vms/{name}/vnc", params(("name" = String, Path)), responses((status = 101, description = "From here on the connection speaks VNC.")))]
pub(super) async fn vnc(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    serve(api, name, Endpoint::Vnc, request).await
}

/// A TCP port of a guest in a `nat` network. The request needs `connection: upgrade` and `upgrade: tcp`,
/// or is a WebSocket with the subprotocols `unibody` and the token.
#[utoipa::path(get, path = "/v1/vms/{name}/port/{port}", params(("name" = String, Path), ("port" = u16, Path, minimum = 1, maximum = 65535)), responses((status = 101, description = "From here on the connection leads to the guest.")))]
pub(super) async fn port(
    State(api): State<Api>,
    Path((name, port)): Path<(String, NonZeroU16)>,
    request: Request,
) -> Result<Response, Failure> {
    serve(api, name, Endpoint::Port(port.get()), request).await
}
