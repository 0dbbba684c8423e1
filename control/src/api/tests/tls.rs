//! TLS on the port of a node.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use unibody_client::connection::{Credentials, Security, Untrusted};
use unibody_client::tls::{FIRST_BYTE, certificate};

use super::*;

/// A server without TLS, which counts its requests.
struct PlainNode {
    address: String,
    requests: Arc<AtomicUsize>,
    _runtime: tokio::runtime::Runtime,
}

impl PlainNode {
    fn start() -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&requests);
        let router = Router::new().fallback(move |_body: String| async move {
            count.fetch_add(1, Ordering::Relaxed);
        });
        runtime.spawn(axum::serve(listener, router).into_future());
        PlainNode {
            address,
            requests,
            _runtime: runtime,
        }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

/// Asks for the status. Returns that of the answer.
fn get(address: &str, token: &str, security: Security) -> Result<u16, Option<Untrusted>> {
    let credentials = Credentials::new(token);
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false)
        .timeout_global(Some(Duration::from_secs(60)));
    let request = credentials
        .agent(config.build(), security)
        .get(format!("http://{address}/v1/status"));
    let answer = request.header("authorization", credentials.bearer()).call();
    let answer = answer.map_err(|error| Untrusted::of(&error.into_io()))?;
    Ok(answer.status().as_u16())
}

#[test]
fn the_api_token_needs_tls_and_identifies_the_cluster() {
    let node = Node::start();
    assert_eq!(get(&node.address, &node.token, Security::Plain), Ok(403));
    assert_eq!(get(&node.address, &node.token, Security::Tls), Ok(200));
    assert_eq!(
        get(&node.address, "another", Security::Tls),
        Err(Some(Untrusted::Certificate))
    );
}

#[test]
fn a_server_without_tls_does_not_get_the_token() {
    let node = PlainNode::start();
    assert_eq!(
        get(&node.address, "token", Security::Tls),
        Err(Some(Untrusted::NoTls))
    );
    let stream = Stream::open(&Credentials::new("token"), &node.address, Security::Tls, "/");
    let why = stream.err().unwrap().to_string();
    assert!(why.contains("does not speak TLS"), "{why}");
    let refusal = unibody_client::Client::new(&node.address, "token")
        .status()
        .unwrap_err();
    assert!(
        format!("{refusal:#}").contains("does not speak TLS"),
        "{refusal:#}"
    );
    assert_eq!(node.requests(), 0);
}

#[test]
fn stalled_handshakes_do_not_keep_others_out() {
    let node = Node::start();
    let stall = |_| {
        let mut client = TcpStream::connect(&node.address).unwrap();
        // The node may close the connection at once.
        client.write_all(&[FIRST_BYTE, 3, 1]).ok();
        client
    };
    let mut stalled = Vec::new();
    while stalled.len() < connections::CONNECTIONS_MAX + 32 {
        stalled.extend((0..16).map(stall));
        assert_eq!(get(&node.address, &node.token, Security::Tls), Ok(200));
    }
}

/// Users keep the certificate in files.
#[test]
fn a_saved_certificate_stays_valid() {
    assert_eq!(certificate("token"), include_str!("certificate.pem"));
}

#[test]
fn names_that_no_certificate_can_have_are_left_out() {
    let hosts = ["", "größe", "fe80::1%eth0", "a..b", "7", "n_1"].map(String::from);
    let server = unibody_client::tls::server("token", hosts.into(), Box::new(|_| None));
    let (near, far) = tokio::io::duplex(1 << 16);
    let connector = tokio_rustls::TlsConnector::from(unibody_client::tls::client("token"));
    let connect = connector.connect("n_1".try_into().unwrap(), near);
    let accept = tokio_rustls::TlsAcceptor::from(server).accept(far);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime
        .block_on(async { tokio::try_join!(connect, accept) })
        .unwrap();
}
