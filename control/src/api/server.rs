//! Serves the connections of users, with TLS or without.
//!
//! Before a handler gets a request, this module checks its API token and enforces the
//! limits for its size and for the time that it takes to arrive.

use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Once};
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::mpsc::Receiver;
use tokio_rustls::TlsAcceptor;
use unibody_client::tls;

use super::Api;
use super::connections::{Connection, Connections, Place};
use super::failure::Failure;
use crate::address::Address;
use crate::cluster::NodeConfig;
use crate::stream::{Duplex, tune};

/// Longest body of a request, bytes.
pub(super) const BODY_MAX: usize = 256 << 10;
/// Time within which the head of a request must arrive. It also limits the pause between two requests on a connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Time within which the body of a request must arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// The header `warning` of answers over plain HTTP.
const PLAIN_WARNING: &str = "299 unibody \"not encrypted: use https:// with `unibody node certificate`\"";

/// Marks a request that came over plain HTTP, from this address.
#[derive(Clone, Copy)]
struct Plain(SocketAddr);

/// Serves connections until the node ends.
pub(super) async fn run(mut users: Receiver<TcpStream>, router: Router, tls: TlsAcceptor) {
    let connections = Connections::new();
    while let Some(stream) = users.recv().await {
        // If all connections are busy, the new one is closed.
        let Some(place) = connections.enter() else {
            continue;
        };
        let (router, tls) = (router.clone(), tls.clone());
        tokio::spawn(async move {
            tokio::select! {
                // An error means that the client has disconnected, or has sent something other than HTTP.
                _ = serve(stream, router, tls, &place) => {}
                () = place.replaced() => {}
            }
        });
    }
}

async fn serve(
    stream: TcpStream,
    router: Router,
    tls: TlsAcceptor,
    place: &Place,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    stream.set_nonblocking(true)?;
    tune(&stream)?;
    let peer = stream.peer_addr()?;
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let stream = tokio::net::TcpStream::from_std(stream)?;
    let mut first = [0];
    tokio::time::timeout(HEAD_TIMEOUT, stream.peek(&mut first)).await??;
    let is_plain = first != [tls::FIRST_BYTE];
    let stream = place.watch(stream);
    let stream: Box<dyn Duplex> = match is_plain {
        true => Box::new(stream),
        false => Box::new(tokio::time::timeout(HEAD_TIMEOUT, tls.accept(stream)).await??),
    };
    let (router, connection) = (TowerToHyperService::new(router), Arc::clone(&place.connection));
    let service = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        let extensions = request.extensions_mut();
        extensions.insert(ConnectInfo(peer));
        extensions.insert(Arc::clone(&connection));
        if is_plain {
            extensions.insert(Plain(peer));
        }
        router.call(request)
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(64 << 10)
        .serve_connection(TokioIo::new(stream), service)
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

/// Tells the client in each answer, and the operator once, that the token was sent unencrypted.
fn warn_of_plain_http(peer: SocketAddr, answer: &mut Response) {
    static LOGGED: Once = Once::new();
    answer
        .headers_mut()
        .insert(header::WARNING, HeaderValue::from_static(PLAIN_WARNING));
    if !peer.ip().is_loopback() {
        LOGGED.call_once(|| {
            tracing::warn!(
                "{} sent the API token unencrypted: upgrade the program there, or use https://",
                peer.ip()
            );
        });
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
                let plain = request.extensions().get::<Plain>().copied();
                let mut answer = next.run(request).await;
                if let Some(Plain(peer)) = plain {
                    warn_of_plain_http(peer, &mut answer);
                }
                return answer;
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

/// The names and addresses under which users may reach a node.
pub(super) fn hosts(config: &NodeConfig) -> Vec<String> {
    let addresses = [&config.address, &config.listen].into_iter();
    let hosts = addresses.filter_map(|text| Some(text.parse::<Address>().ok()?.host().to_owned()));
    hosts.chain([config.name.clone()]).collect()
}
