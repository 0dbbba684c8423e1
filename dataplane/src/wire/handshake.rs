//! What the handshake between two nodes finds out, and the bytes with which it begins.
//!
//! The control plane does the handshake, in TLS (`control/src/trust/`), and passes the connections for data to the reactors.

mod outcome;

use std::fmt;

pub use outcome::{HandshakeError, Refusal, reason};

use super::record::Secrets;
pub use crate::ids::NodeId;

/// The first bytes of a handshake, by which a listener distinguishes it from other protocols.
pub const MAGIC: [u8; 8] = *b"UniBodyW";
/// What a dialer sends before TLS: the magic, and the version of the wire as `docs/formats/wire.md` encodes it.
pub const HEAD: [u8; 16] = *b"UniBodyW\x01\0\x02\0\x02\0\0\0";
/// Bytes of a purpose's own parameters.
pub const PARAMS: usize = 32;

/// A random id for one run of a node's process. While it is unchanged, the process still has all its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Incarnation(pub u128);

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Purpose {
    /// The control plane.
    Control = 1,
    /// Requests to replicas.
    Data = 2,
}

/// A secret of this connection alone, known to both ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionKey(pub [u8; 32]);

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey(..)")
    }
}

/// Parameters of a purpose, which defines their meaning.
pub type Params = [u8; PARAMS];

/// The authenticated other end of a connection for data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its node.
    pub node: NodeId,
    /// Its process.
    pub incarnation: Incarnation,
    /// Its parameters.
    pub params: Params,
    /// The connection's secret.
    pub key: SessionKey,
    /// The keys of the connection's records.
    pub secrets: Secrets,
}
