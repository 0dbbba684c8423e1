//! The outcomes of a handshake: errors, and the refusals that are sent to the peer.

use std::fmt;
use std::io;

use crate::ids::NodeId;

/// Why one end refuses the connection, as the other end is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Refusal {
    /// The program does not know the cluster's format.
    Version = 1,
    /// This listener does not serve the purpose.
    Purpose = 2,
    /// The proof is wrong.
    Token = 3,
    /// The node dialed itself.
    Itself = 5,
    /// The message is malformed or unexpected.
    Malformed = 6,
    /// The join token has expired.
    Expired = 8,
}

impl Refusal {
    /// The refusal with this number.
    pub fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Refusal::Version,
            2 => Refusal::Purpose,
            3 => Refusal::Token,
            5 => Refusal::Itself,
            6 => Refusal::Malformed,
            8 => Refusal::Expired,
            _ => return None,
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Version => {
                "this program is too old for its cluster: install the one that the other nodes run"
            }
            Refusal::Purpose => "it does not serve this purpose at this address",
            Refusal::Token => "this node does not know its cluster's token",
            Refusal::Itself => "it is this node itself",
            Refusal::Malformed => "it can not read this node's message",
            Refusal::Expired => "the join token has expired",
        })
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The other end's proof was not made with this cluster's token.
    #[error("the peer does not know this cluster's token: check that both nodes were given the same one")]
    WrongToken,
    /// The peer's program is too old for the cluster.
    #[error("the peer runs a program that is too old for this cluster, or is no node")]
    Outdated,
    /// The peer wants a purpose that this listener does not serve.
    #[error("the peer wants purpose {code}, which is not served on this address: check the port")]
    WrongPurpose {
        /// The requested purpose.
        code: u8,
    },
    /// Another node is at this address.
    #[error("node {wanted} was dialed but node {found} answered: check the address")]
    WrongNode {
        /// The node that was dialed.
        wanted: NodeId,
        /// The node that answered.
        found: NodeId,
    },
    /// The connection leads back to this process.
    #[error("the address leads back to this node: check it")]
    Itself,
    /// The received bytes are not a valid handshake.
    #[error("the peer sent no handshake of Unibody ({0}): check the address")]
    Malformed(&'static str),
    /// The other end refused the connection.
    #[error("the peer refused: {0}")]
    Refused(Refusal),
    /// The time limit was exceeded.
    #[error("the handshake took too long: is the peer overloaded, or the network?")]
    TimedOut,
    /// The connection broke.
    #[error("the connection broke during the handshake: {0}")]
    Io(#[from] io::Error),
}

/// The refusal to send to the peer for an error, if any.
pub fn reason(error: &HandshakeError) -> Option<Refusal> {
    match error {
        HandshakeError::WrongToken => Some(Refusal::Token),
        HandshakeError::Outdated => Some(Refusal::Version),
        HandshakeError::WrongPurpose { .. } => Some(Refusal::Purpose),
        HandshakeError::Itself => Some(Refusal::Itself),
        HandshakeError::Malformed(_) => Some(Refusal::Malformed),
        HandshakeError::WrongNode { .. }
        | HandshakeError::Refused(_)
        | HandshakeError::TimedOut
        | HandshakeError::Io(_) => None,
    }
}
