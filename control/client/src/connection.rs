//! Connects to the API of a node, for the program and for other nodes.
//!
//! Over TLS the token is sent only after the node has proven that it belongs to the token's cluster.

use std::io::{self, Read, Write};
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, InvalidMessage, StreamOwned};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, TcpConnector, Transport,
    TransportAdapter,
};

use crate::tls;

/// Whether a connection is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// Always.
    Tls,
    /// Never.
    Plain,
}

/// Why a handshake failed although the other side answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// The answer was not TLS.
    #[error("it does not speak TLS: check the address")]
    NoTls,
    /// The cluster's authority has not signed the certificate.
    #[error(
        "the API token is wrong, or the node belongs to another cluster: `unibody node token --for-api` prints the token on a node"
    )]
    Certificate,
}

impl Untrusted {
    /// The reason of an error, if it is one of these.
    pub fn of(error: &io::Error) -> Option<Self> {
        if let Some(Unsent(cause)) = error.get_ref()?.downcast_ref() {
            return Untrusted::of(cause);
        }
        match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some(Untrusted::NoTls),
            rustls::Error::InvalidCertificate(_) => Some(Untrusted::Certificate),
            _ => None,
        }
    }
}

/// Marks an error from before the first byte of a request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unsent(io::Error);

fn unsent(error: ureq::Error) -> ureq::Error {
    let cause = error.into_io();
    ureq::Error::Io(io::Error::new(cause.kind(), Unsent(cause)))
}

/// Whether a request of [`Credentials::agent`] has certainly not reached the node.
pub fn is_unsent(error: &ureq::Error) -> bool {
    matches!(error, ureq::Error::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<Unsent>()))
}

/// The message for a connection that failed.
pub fn describe(error: &io::Error) -> String {
    Untrusted::of(error).map_or_else(|| error.to_string(), |why| why.to_string())
}

/// The API token, and the settings of TLS that follow from it.
#[derive(Clone)]
pub struct Credentials {
    token: String,
    /// What only nodes know. Empty for others.
    pub node_proof: String,
    /// The settings of TLS.
    pub tls: Arc<ClientConfig>,
}

impl Credentials {
    /// The credentials for the cluster with this API token.
    pub fn new(token: &str) -> Self {
        Credentials {
            token: token.to_owned(),
            node_proof: String::new(),
            tls: tls::client(token),
        }
    }

    /// The credentials of a node, which proves that it is one when it forwards a request.
    pub fn of_node(token: &str, proof: &str) -> Self {
        Credentials {
            node_proof: proof.to_owned(),
            ..Credentials::new(token)
        }
    }

    /// Whether the token is the cluster's API token, and not that of a user or a program.
    pub fn is_api_token(&self) -> bool {
        tls::key_in(&self.token).is_none()
    }

    /// The certificate of the cluster, as PEM.
    pub fn certificate(&self) -> String {
        tls::certificate(&self.token)
    }

    /// The value of the header `authorization`.
    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.token)
    }

    /// A client of HTTP. Its URLs begin with `http://`, whatever `security` is.
    pub fn agent(&self, config: ureq::config::Config, security: Security) -> ureq::Agent {
        let connector = NodeConnector {
            tls: Arc::clone(&self.tls),
            security,
        };
        ureq::Agent::with_parts(config, connector, NodeResolver)
    }
}

#[derive(Debug)]
struct NodeResolver;

impl Resolver for NodeResolver {
    fn resolve(
        &self,
        uri: &ureq::http::Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        DefaultResolver::default()
            .resolve(uri, config, timeout)
            .map_err(unsent)
    }
}

#[derive(Debug)]
struct NodeConnector {
    tls: Arc<ClientConfig>,
    security: Security,
}

impl Connector for NodeConnector {
    type Out = Box<dyn Transport>;

    fn connect(&self, details: &ConnectionDetails, _: Option<()>) -> Result<Option<Self::Out>, ureq::Error> {
        self.open(details).map(Some).map_err(unsent)
    }
}

impl NodeConnector {
    fn open(&self, details: &ConnectionDetails) -> Result<Box<dyn Transport>, ureq::Error> {
        let tcp = TcpConnector::default().connect(details, None::<()>)?;
        let tcp = Box::new(tcp.ok_or(ureq::Error::ConnectionFailed)?);
        Ok(match self.security {
            Security::Plain => tcp,
            Security::Tls => Box::new(self.handshake(tcp, details)?),
        })
    }

    fn handshake(&self, tcp: Box<dyn Transport>, details: &ConnectionDetails) -> io::Result<Encrypted> {
        let config = details.config;
        let mut tcp = TransportAdapter::new(tcp, Arc::clone(&details.current_time));
        // The kernel of a busy node accepts at once, but the handshake may take as long as an answer.
        let mut timeout = details.timeout;
        if let Some(limit) = config.timeouts().global.or(config.timeouts().recv_response) {
            timeout.after = limit.into();
        }
        tcp.set_timeout(timeout);
        let mut session =
            ClientConnection::new(Arc::clone(&self.tls), tls::server_name()).map_err(io::Error::other)?;
        session.complete_io(&mut tcp)?;
        Ok(Encrypted {
            stream: StreamOwned::new(session, tcp),
            buffers: LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size()),
        })
    }
}

/// A connection with TLS, in the form that `ureq` needs.
struct Encrypted {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for Encrypted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Encrypted")
    }
}

impl Transport for Encrypted {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let got = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(got);
        Ok(got > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }
}
