//! Serves the connections of users. Before a handler gets a request, this module checks its API token and enforces the
//! limits for its size and for the time that it takes to arrive.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::mpsc::Receiver;

use super::connections::{Connection, Connections, Place};
use super::failure::Failure;
use super::{Api, end_when_lost};

/// Longest body of a request, bytes.
pub(super) const BODY_MAX: usize = 256 << 10;
/// Time within which the head of a request must arrive. It also limits the pause between two requests on a connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Time within which the body of a request must arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for a silent client to show that it is still there. A console may say nothing for days, and there are only so many.
const LOST: Duration = Duration::from_secs(120);

/// Serves connections until the node ends.
pub(super) async fn run(mut users: Receiver<TcpStream>, router: Router) {
    let connections = Connections::new();
    while let Some(stream) = users.recv().await {
        // If all connections are busy, the new one is closed.
        let Some(place) = connections.enter() else {
            continue;
        };
        let router = router.clone();
        tokio::spawn(async move {
            tokio::select! {
                // An error means that the client has disconnected, or has sent something other than HTTP.
                _ = serve(stream, router, &place) => {}
                () = place.replaced() => {}
            }
        });
    }
}

async fn serve(
    stream: TcpStream,
    router: Router,
    place: &Place,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    end_when_lost(&stream, LOST)?;
    let peer = stream.peer_addr()?;
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let router = router.layer(axum::Extension(ConnectInfo(peer)));
    let stream = TokioIo::new(place.watch(tokio::net::TcpStream::from_std(stream)?));
    let router = router.layer(axum::Extension(Arc::clone(&place.connection)));
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(64 << 10)
        .serve_connection(stream, TowerToHyperService::new(router))
        .with_upgrades()
        .await?;
    Ok(())
}

/// Reads the whole body of a request, within the limits for size and time.
async fn read_body(request: Request) -> Result<Request, Failure> {
    let (parts, body) = request.into_parts();
    match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, BODY_MAX)).await {
        Ok(Ok(bytes)) => Ok(Request::from_parts(parts, bytes.into())),
        // The client may also have disconnected. Then nothing reads this answer.
        Ok(Err(_)) => Err(Failure(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is longer than {} KiB", BODY_MAX >> 10),
        )),
        Err(_) => Err(Failure(
            StatusCode::REQUEST_TIMEOUT,
            format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs()),
        )),
    }
}

/// Refuses requests without the API token. For all others it reads the body, then calls the handler.
pub(super) async fn admit(State(api): State<Api>, request: Request, next: Next) -> Response {
    let token = request
        .headers()
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "))
        .unwrap_or_default();
    // BLAKE3 hashes are compared in constant time.
    let failure = if blake3::hash(token.as_bytes()) == blake3::hash(api.0.token.as_bytes()) {
        match read_body(request).await {
            Ok(request) => {
                let connection = request.extensions().get::<Arc<Connection>>().cloned();
                let _busy = connection.map(|connection| connection.mark_busy());
                return next.run(request).await;
            }
            Err(failure) => failure,
        }
    } else {
        Failure(
            StatusCode::UNAUTHORIZED,
            "the API token is missing or wrong: `unibody node token --api` prints it on a node".into(),
        )
    };
    // The connection is closed for two reasons: the unread rest of the body would be taken for the next request, and
    // clients without the token must not occupy connections.
    ([(header::CONNECTION, "close")], failure).into_response()
}
