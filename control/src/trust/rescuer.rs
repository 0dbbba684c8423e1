//! The handshake between machines in a rescue. Each proves inside TLS that it has the recovery key.

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use unibody_dataplane::wire::handshake;
use unibody_state::Secret;

use super::connection::{Channel, HANDSHAKE_MAX, Message, Stream};
use super::tls::Tls;

/// Why there is no connection.
pub(crate) enum Unmet {
    /// No program of ours answers.
    Silent,
    /// A node answers.
    Node,
    /// A rescue with another key answers.
    OtherKey,
}

/// This machine in a rescue.
pub(crate) struct Rescuer {
    tls: Tls,
    key: [u8; 32],
}

impl Rescuer {
    pub(crate) fn new(master: &Secret) -> Self {
        Rescuer {
            tls: Tls::new(&crate::random::draw()),
            key: blake3::derive_key("unibody 2027-01 rescue", master.0.as_bytes()),
        }
    }

    /// A proof is valid only for its connection and role, so both ends send theirs at once.
    async fn prove(&self, mut channel: Channel) -> Result<Stream, Unmet> {
        channel
            .send(&Message::Rescue(channel.prove(&self.key)))
            .await
            .map_err(|_| Unmet::Node)?;
        match timeout(HANDSHAKE_MAX, channel.receive()).await {
            Ok(Ok(Message::Rescue(proof))) if channel.is_proven(&self.key, &proof) => Ok(channel.stream),
            Ok(Ok(Message::Rescue(_))) => Err(Unmet::OtherKey),
            _ => Err(Unmet::Node),
        }
    }

    pub(crate) async fn dial(&self, address: &str) -> Result<Stream, Unmet> {
        match timeout(HANDSHAKE_MAX, async {
            Channel::dial(&self.tls, TcpStream::connect(address).await?).await
        })
        .await
        {
            Ok(Ok(channel)) => self.prove(channel).await,
            _ => Err(Unmet::Silent),
        }
    }

    pub(crate) async fn accept(&self, mut tcp: TcpStream) -> Option<Stream> {
        let accept = async {
            tcp.set_nodelay(true)?;
            tcp.read_exact(&mut [0; handshake::HEAD.len()]).await?;
            Channel::accept(&self.tls, tcp).await
        };
        self.prove(timeout(HANDSHAKE_MAX, accept).await.ok()?.ok()?)
            .await
            .ok()
    }
}
