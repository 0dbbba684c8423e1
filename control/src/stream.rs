//! The client's side of a request that is upgraded to a stream of bytes in both directions.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::time::Duration;

use axum::http::StatusCode;
use rustix::net::sockopt;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::connection::{Credentials, Security, Untrusted, describe};
use unibody_client::tls;

use crate::spawn::spawn;

/// The header that marks a request as forwarded by a node. Such a request is never forwarded again, because a wrong
/// address could lead it back to its sender.
pub(crate) const PASSED_ON: &str = "x-unibody-passed-on";
/// The header with which the sender of such a request proves that it is a node.
pub(crate) const NODE_PROOF: &str = "x-unibody-node";
/// Time after which an idle connection ends if the other machine answers no probes.
const LOST: Duration = Duration::from_secs(60);
/// Time for a node to open a stream for the program. It may have to ask another node, which asks the guest.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest answer that precedes or refuses a stream, bytes.
const ANSWER_MAX: u64 = 16 << 10;

/// Bytes in both directions.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Makes a TCP connection send without delay, and end when the other machine is lost. `TCP_USER_TIMEOUT` is not set,
/// because it also ends a connection whose reader only pauses.
pub(crate) fn tune(stream: &impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, LOST / 4)?;
    sockopt::set_tcp_keepintvl(stream, LOST / 4)?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    Ok(())
}

/// Opens the stream at `path`. The inner error is the node's refusal. Nodes without TLS have no streams, so there is no
/// fallback to plain HTTP. `passed_on` is the value of [`PASSED_ON`].
pub(crate) async fn open(
    credentials: &Credentials,
    address: &str,
    security: Security,
    path: &str,
    passed_on: Option<&str>,
) -> io::Result<Result<Box<dyn Duplex>, (StatusCode, Problem)>> {
    let tcp = TcpStream::connect(address).await?;
    tune(&tcp)?;
    let mut stream: Box<dyn Duplex> = if security == Security::Plain {
        Box::new(tcp)
    } else {
        let connector = TlsConnector::from(credentials.tls.clone());
        Box::new(connector.connect(tls::server_name(), tcp).await?)
    };
    let passed_on = passed_on.map_or(String::new(), |value| {
        format!(
            "{PASSED_ON}: {value}\r\n{NODE_PROOF}: {}\r\n",
            credentials.node_proof
        )
    });
    let head = format!(
        "GET {path} HTTP/1.1\r\nhost: {address}\r\nauthorization: {}\r\n{passed_on}\
         connection: upgrade\r\nupgrade: tcp\r\n\r\n",
        credentials.bearer()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.flush().await?;
    read_answer(stream).await
}

async fn read_answer(stream: Box<dyn Duplex>) -> io::Result<Result<Box<dyn Duplex>, (StatusCode, Problem)>> {
    let mut answer = BufReader::new(stream).take(ANSWER_MAX);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if answer.read_line(&mut head).await? == 0 {
            return Err(io::Error::other("its answer is incomplete or too long"));
        }
    }
    let status: Option<StatusCode> = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| io::Error::other("its answer is not HTTP"))?;
    if status == StatusCode::SWITCHING_PROTOCOLS {
        // The buffer may already have the first bytes of the stream.
        return Ok(Ok(Box::new(answer.into_inner())));
    }
    head.make_ascii_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = Vec::new();
    answer.take(length.unwrap_or(0)).read_to_end(&mut body).await?;
    let why = serde_json::from_slice(&body).unwrap_or_else(|_| format!("the node answered {status}").into());
    Ok(Err((status, why)))
}

/// A stream to a VM, for a program that blocks. A thread copies between a local socket and the node.
pub struct Stream {
    /// The local end. Each direction can be shut down by itself.
    pub socket: UnixStream,
    failure: mpsc::Receiver<io::Error>,
}

impl Stream {
    /// Opens the stream at `path` of the node at `address`.
    ///
    /// # Errors
    /// If the node cannot be reached, or refuses.
    pub fn open(
        credentials: &Credentials,
        address: &str,
        security: Security,
        path: &str,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let context = runtime.enter();
        let opening = tokio::time::timeout(OPEN_TIMEOUT, open(credentials, address, security, path, None));
        let mut remote = runtime
            .block_on(opening)
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| {
                let why = format!("the node at {address} can not be used: {}", describe(&error));
                io::Error::other(match Untrusted::of(&error) {
                    Some(_) => why.into(),
                    None => ErrorCode::NodeLate.because(why),
                })
            })?
            .map_err(|refusal| io::Error::other(refusal.1))?;
        let (socket, local) = UnixStream::pair()?;
        local.set_nonblocking(true)?;
        let mut local = tokio::net::UnixStream::from_std(local)?;
        drop(context);
        let (failed, failure) = mpsc::channel();
        spawn("stream", move || {
            if let Err(error) = runtime.block_on(tokio::io::copy_bidirectional(&mut local, &mut remote)) {
                // The stream may have been dropped.
                failed.send(error).ok();
            }
        })?;
        Ok(Stream { socket, failure })
    }

    /// After the socket has ended: the error, if the connection broke instead of being closed.
    pub fn failure(&self) -> Option<io::Error> {
        self.failure.try_recv().ok()
    }
}
