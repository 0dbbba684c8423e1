//! The handshake between nodes (`docs/formats/wire.md`).
//!
//! Inside TLS each end names its node, and proves the secrets that it knows. A proof covers the role and the connection (RFC 9266),
//! so it cannot be reflected or passed on.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use unibody_client::connection::Untrusted;
use unibody_dataplane::wire::handshake::{
    self, HandshakeError, Incarnation, PARAMS, Params, Peer, Purpose, Refusal, SessionKey,
};
use unibody_dataplane::wire::record::{Direction, Secrets};
use unibody_state::{NodeId, hex_u128};

use super::keyring::{Keyring, Proof};
use super::secret::ClusterSecret;
use super::tls::{Tls, Traffic, public_key};

/// Timeout for a handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

type Result<T> = std::result::Result<T, HandshakeError>;

/// The bytes of a connection for control calls.
pub(crate) type Stream = TlsStream<TcpStream>;

/// What a node says about itself.
#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    node: NodeId,
    #[serde(with = "hex_u128")]
    incarnation: u128,
    purpose: u8,
    params: Params,
    /// One for each of its secrets, since the other end may have missed rotations.
    proofs: Vec<String>,
    /// The newest format that its program supports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    knows: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Message {
    Hello(Hello),
    /// The dialer of a link reads nothing more by rustls, so the listener's reactor may begin.
    Ready,
    /// A new node asks for the secrets, and proves the join token that ends at this time.
    Join {
        until: u64,
        proof: String,
    },
    /// The answer, with the proof of the same token.
    Secrets {
        secrets: Vec<ClusterSecret>,
        proof: String,
    },
    /// The proof of the recovery key. Only machines in a rescue send and answer it.
    Rescue(String),
    Refused(u8),
}

pub(super) fn proof(key: &[u8; 32], of_dialer: bool, binding: &[u8; 32]) -> blake3::Hash {
    let role = if of_dialer { b"D" } else { b"L" };
    blake3::keyed_hash(key, &[&role[..], binding].concat())
}

/// A connection of TLS, before its peer is known.
pub(super) struct Channel {
    pub(super) stream: TlsStream<TcpStream>,
    traffic: Arc<Traffic>,
    binding: [u8; 32],
}

impl Channel {
    fn new(stream: TlsStream<TcpStream>, traffic: Arc<Traffic>) -> io::Result<Self> {
        const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
        let binding = match &stream {
            TlsStream::Client(end) => end.get_ref().1.export_keying_material([0; 32], LABEL, None),
            TlsStream::Server(end) => end.get_ref().1.export_keying_material([0; 32], LABEL, None),
        };
        Ok(Channel {
            binding: binding.map_err(io::Error::other)?,
            stream,
            traffic,
        })
    }

    pub(super) async fn dial(tls: &Tls, mut tcp: TcpStream) -> io::Result<Self> {
        tcp.set_nodelay(true)?;
        tcp.write_all(&handshake::HEAD).await?;
        let traffic = Arc::default();
        let stream = tls
            .connector(&traffic)
            .connect(unibody_client::tls::server_name(), tcp)
            .await?;
        Channel::new(stream.into(), traffic)
    }

    pub(super) async fn accept(tls: &Tls, tcp: TcpStream) -> io::Result<Self> {
        let traffic = Arc::default();
        Channel::new(tls.acceptor(&traffic).accept(tcp).await?.into(), traffic)
    }

    pub(super) async fn send(&mut self, message: &Message) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        self.stream
            .write_all(&[&(bytes.len() as u16).to_le_bytes()[..], &bytes].concat())
            .await?;
        self.stream.flush().await
    }

    pub(super) async fn receive(&mut self) -> Result<Message> {
        let mut bytes = vec![0; self.stream.read_u16_le().await?.into()];
        self.stream.read_exact(&mut bytes).await?;
        match serde_json::from_slice(&bytes).map_err(|_| UNEXPECTED)? {
            Message::Refused(code) => {
                Err(Refusal::from_code(code).map_or(UNEXPECTED, HandshakeError::Refused))
            }
            message => Ok(message),
        }
    }

    fn proof_of(&self, is_own: bool, key: &[u8; 32]) -> blake3::Hash {
        proof(
            key,
            matches!(self.stream, TlsStream::Client(_)) == is_own,
            &self.binding,
        )
    }

    pub(super) fn prove(&self, key: &[u8; 32]) -> String {
        self.proof_of(true, key).to_string()
    }

    /// Hashes are compared in constant time.
    pub(super) fn is_proven(&self, key: &[u8; 32], proof: &str) -> bool {
        blake3::Hash::from_hex(proof).is_ok_and(|proof| proof == self.proof_of(false, key))
    }

    /// Leaves rustls, which must have no bytes in its buffers.
    fn into_records(self) -> io::Result<(TcpStream, Secrets)> {
        let Traffic { dialer, listener } = &*self.traffic;
        let (tcp, next, own, other) = match self.stream {
            TlsStream::Client(end) => {
                let (tcp, session) = end.into_inner();
                (tcp, session.dangerous_extract_secrets(), dialer, listener)
            }
            TlsStream::Server(end) => {
                let (tcp, session) = end.into_inner();
                (tcp, session.dangerous_extract_secrets(), listener, dialer)
            }
        };
        let next = next.map_err(io::Error::other)?;
        let (own, other) = own.get().zip(other.get()).ok_or(io::ErrorKind::InvalidData)?;
        Ok((
            tcp,
            Secrets {
                send: Direction(*own, next.tx.0),
                receive: Direction(*other, next.rx.0),
            },
        ))
    }
}

pub(super) const UNEXPECTED: HandshakeError = HandshakeError::Malformed("unexpected message");

/// A connection with another node.
pub(crate) struct Connection {
    channel: Channel,
    incarnation: Incarnation,
    params: Params,
    pub(crate) purpose: Purpose,
    pub(crate) proof: Proof,
}

impl Connection {
    /// For control calls.
    pub(crate) fn into_stream(self) -> (Stream, SessionKey) {
        (self.channel.stream, SessionKey(self.channel.binding))
    }

    /// For a reactor.
    pub(crate) fn into_link(self) -> io::Result<(std::net::TcpStream, Peer)> {
        let key = SessionKey(self.channel.binding);
        let (tcp, secrets) = self.channel.into_records()?;
        let tcp = tcp.into_std()?;
        tcp.set_nonblocking(false)?;
        let peer = Peer {
            node: self.proof.node,
            incarnation: self.incarnation,
            params: self.params,
            key,
            secrets,
        };
        Ok((tcp, peer))
    }
}

/// This node in handshakes.
#[derive(Clone)]
pub(crate) struct Me {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) keyring: Keyring,
    /// The newest format that its program supports.
    pub(crate) knows: u32,
    pub(super) tls: Arc<Tls>,
}

/// Gives a handshake its time.
pub(super) async fn in_time<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, work)
        .await
        .unwrap_or(Err(HandshakeError::TimedOut))
}

/// The same for a thread that may block.
pub(super) fn block_on<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(in_time(limit, work))
}

impl Me {
    /// `seed` is the private key of the node.
    pub(crate) fn new(node: NodeId, incarnation: u128, seed: &str, keyring: Keyring) -> Self {
        Me {
            node,
            incarnation,
            keyring,
            knows: unibody_state::FORMAT,
            tls: Tls::new(seed).into(),
        }
    }

    pub(crate) fn public_key(&self) -> &str {
        &self.tls.public
    }

    fn hello(&self, channel: &Channel, purpose: Purpose, params: Params) -> Message {
        let proofs = self
            .keyring
            .secrets()
            .iter()
            .map(|secret| channel.prove(&secret.proving_key()))
            .collect();
        Message::Hello(Hello {
            node: self.node,
            incarnation: self.incarnation,
            purpose: purpose as u8,
            params,
            proofs,
            knows: Some(self.knows),
        })
    }

    fn check(&self, channel: &Channel, hello: &Hello, purposes: &[Purpose]) -> Result<(Purpose, Proof)> {
        if hello.incarnation == self.incarnation {
            return Err(HandshakeError::Itself);
        }
        let (secret, shown) = (
            self.keyring.secret(),
            channel.stream.get_ref().1.peer_certificates(),
        );
        let key = shown
            .and_then(|shown| public_key(shown.first()?))
            .ok_or(UNEXPECTED)?;
        let proving = secret.proving_key();
        let rotation = hello
            .proofs
            .iter()
            .any(|proof| channel.is_proven(&proving, proof))
            .then_some(secret.rotation);
        let proof = Proof {
            node: hello.node,
            key,
            rotation,
            knows: hello.knows,
        };
        if !self.keyring.is_proven(&proof) {
            return Err(HandshakeError::WrongToken);
        }
        if self.keyring.is_outdated(&proof) {
            return Err(HandshakeError::Outdated);
        }
        let purpose = purposes.iter().find(|purpose| **purpose as u8 == hello.purpose);
        let purpose = purpose.ok_or(HandshakeError::WrongPurpose { code: hello.purpose })?;
        Ok((*purpose, proof))
    }

    /// Does the dialer's part. If `expect` is set, any other node is refused.
    pub(crate) async fn dial(
        &self,
        tcp: TcpStream,
        purpose: Purpose,
        params: Params,
        expect: Option<NodeId>,
    ) -> Result<Connection> {
        in_time(HANDSHAKE_MAX, async {
            let mut channel = match Channel::dial(&self.tls, tcp).await {
                Err(error) if Untrusted::of(&error) == Some(Untrusted::NoTls) => {
                    return Err(HandshakeError::Outdated);
                }
                channel => channel?,
            };
            channel.send(&self.hello(&channel, purpose, params)).await?;
            let Message::Hello(hello) = channel.receive().await? else {
                return Err(UNEXPECTED);
            };
            let (_, proof) = self.check(&channel, &hello, &[purpose])?;
            if let Some(wanted) = expect.filter(|wanted| *wanted != proof.node) {
                return Err(HandshakeError::WrongNode {
                    wanted,
                    found: proof.node,
                });
            }
            if purpose == Purpose::Data {
                channel.send(&Message::Ready).await?;
            }
            Ok(Connection {
                channel,
                incarnation: Incarnation(hello.incarnation),
                params: hello.params,
                purpose,
                proof,
            })
        })
        .await
    }

    /// Connects for a link within `limit`, and passes the connection to `take`. Blocks.
    pub(crate) fn dial_link(
        &self,
        address: SocketAddr,
        params: Params,
        expect: NodeId,
        limit: Duration,
        take: impl FnOnce(Connection) -> io::Result<()>,
    ) -> Result<()> {
        block_on(limit, async {
            Ok(take(
                self.dial(
                    TcpStream::connect(address).await?,
                    Purpose::Data,
                    params,
                    Some(expect),
                )
                .await?,
            )?)
        })
    }

    /// Whether this process is the node that answers at an address. Blocks.
    pub(crate) fn is_at(&self, address: SocketAddr, limit: Duration) -> Result<bool> {
        let dial = async {
            self.dial(
                TcpStream::connect(address).await?,
                Purpose::Control,
                [0; PARAMS],
                None,
            )
            .await
            .map(drop)
        };
        match block_on(limit, dial) {
            Err(HandshakeError::Refused(Refusal::Itself)) => Ok(true),
            other => other.map(|()| false),
        }
    }

    /// Does the listener's part. `None` if a new node has only asked for the secrets.
    pub(crate) async fn accept(
        &self,
        mut tcp: TcpStream,
        purposes: &[Purpose],
    ) -> Result<Option<Connection>> {
        in_time(HANDSHAKE_MAX, async {
            tcp.set_nodelay(true)?;
            let mut head = [0; handshake::HEAD.len()];
            tcp.read_exact(&mut head).await?;
            if head != handshake::HEAD {
                return Err(HandshakeError::Malformed("no TLS"));
            }
            self.answer(Channel::accept(&self.tls, tcp).await?, purposes)
                .await
        })
        .await
    }

    async fn answer(&self, mut channel: Channel, purposes: &[Purpose]) -> Result<Option<Connection>> {
        let checked = match channel.receive().await? {
            Message::Hello(hello) => self.check(&channel, &hello, purposes).map(|found| (hello, found)),
            Message::Join { until, proof } => {
                channel.send(&self.answer_join(&channel, until, &proof)).await?;
                return Ok(None);
            }
            _ => Err(UNEXPECTED),
        };
        if let Some(refusal) = checked.as_ref().err().and_then(handshake::reason) {
            // The handshake has failed even if this does not arrive.
            channel.send(&Message::Refused(refusal as u8)).await.ok();
        }
        let (hello, (purpose, proof)) = checked?;
        channel.send(&self.hello(&channel, purpose, [0; PARAMS])).await?;
        if purpose == Purpose::Data && !matches!(channel.receive().await?, Message::Ready) {
            return Err(UNEXPECTED);
        }
        Ok(Some(Connection {
            channel,
            incarnation: Incarnation(hello.incarnation),
            params: hello.params,
            purpose,
            proof,
        }))
    }

    fn answer_join(&self, channel: &Channel, until: u64, proof: &str) -> Message {
        // One look at the keyring, so that a token of the last secret never gets the next.
        let secrets = self.keyring.secrets();
        let key = secrets.last().map(|secret| secret.join_key(until));
        match key.filter(|key| channel.is_proven(key, proof)) {
            None => Message::Refused(Refusal::Token as u8),
            Some(_) if now() >= until => Message::Refused(Refusal::Expired as u8),
            Some(key) => Message::Secrets {
                secrets,
                proof: channel.prove(&key),
            },
        }
    }
}

/// Seconds since 1970.
pub(super) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
