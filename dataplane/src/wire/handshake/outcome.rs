//! The outcomes of a handshake: errors, the refusals that are sent to the peer, and counters.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{VERSION_MAX, VERSION_MIN};
use crate::ids::NodeId;

/// Why one end refuses the connection, as the other end is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Refusal {
    /// No version in common.
    Version = 1,
    /// This listener does not serve the purpose.
    Purpose = 2,
    /// The proof is wrong.
    Token = 3,
    /// Dialed one node, reached another.
    Node = 4,
    /// The node dialed itself.
    Itself = 5,
    /// The message is malformed or unexpected.
    Malformed = 6,
    /// No room for another connection.
    Busy = 7,
    /// The join token has expired. Since version 2.
    Expired = 8,
}

impl Refusal {
    /// The refusal with this number.
    pub fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Refusal::Version,
            2 => Refusal::Purpose,
            3 => Refusal::Token,
            4 => Refusal::Node,
            5 => Refusal::Itself,
            6 => Refusal::Malformed,
            7 => Refusal::Busy,
            8 => Refusal::Expired,
            _ => return None,
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Version => "it supports no version of the wire that this program supports",
            Refusal::Purpose => "it does not serve this purpose at this address",
            Refusal::Token => "this node does not know its cluster's token",
            Refusal::Node => "it dialed another node than this one",
            Refusal::Itself => "it is this node itself",
            Refusal::Malformed => "it can not read this node's message",
            Refusal::Busy => "it has no room for another connection",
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
    /// The two ends have no version of the wire in common.
    #[error(
        "the peer speaks versions {min} to {max} of the wire, this program {VERSION_MIN} to {VERSION_MAX}: upgrade the older one"
    )]
    WrongVersion {
        /// The peer's lowest version.
        min: u16,
        /// The peer's highest version.
        max: u16,
    },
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

/// Counts handshakes by their outcome. Shared by all threads that accept and dial.
#[derive(Debug, Default)]
pub struct Counts([AtomicU64; 9]);

/// A snapshot of [`Counts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CountsNow {
    /// Peers that were authenticated.
    pub accepted: u64,
    /// [`HandshakeError::WrongToken`], or a peer refused this node for that reason.
    pub wrong_token: u64,
    /// [`HandshakeError::WrongVersion`], or a peer refused this node for that reason.
    pub wrong_version: u64,
    /// [`HandshakeError::WrongPurpose`], or a peer refused this node for that reason.
    pub wrong_purpose: u64,
    /// [`HandshakeError::WrongNode`] and [`HandshakeError::Itself`], or a peer refused this node for that reason.
    pub wrong_node: u64,
    /// [`HandshakeError::Malformed`], or a peer refused this node for that reason.
    pub malformed: u64,
    /// A peer refused this node because it had too many connections.
    pub busy: u64,
    /// [`HandshakeError::TimedOut`].
    pub timed_out: u64,
    /// [`HandshakeError::Io`].
    pub broken: u64,
}

impl Counts {
    /// Counts the outcome of one handshake.
    pub fn count<T>(&self, outcome: &Result<T, HandshakeError>) {
        use HandshakeError as E;
        let place = match outcome {
            Ok(_) => 0,
            Err(E::WrongToken | E::Refused(Refusal::Token | Refusal::Expired)) => 1,
            Err(E::WrongVersion { .. } | E::Refused(Refusal::Version)) => 2,
            Err(E::WrongPurpose { .. } | E::Refused(Refusal::Purpose)) => 3,
            Err(E::WrongNode { .. } | E::Itself | E::Refused(Refusal::Node | Refusal::Itself)) => 4,
            Err(E::Malformed(_) | E::Refused(Refusal::Malformed)) => 5,
            Err(E::Refused(Refusal::Busy)) => 6,
            Err(E::TimedOut) => 7,
            Err(E::Io(_)) => 8,
        };
        self.0[place].fetch_add(1, Ordering::Relaxed);
    }

    /// The current counts.
    pub fn now(&self) -> CountsNow {
        let at = |place: usize| self.0[place].load(Ordering::Relaxed);
        CountsNow {
            accepted: at(0),
            wrong_token: at(1),
            wrong_version: at(2),
            wrong_purpose: at(3),
            wrong_node: at(4),
            malformed: at(5),
            busy: at(6),
            timed_out: at(7),
            broken: at(8),
        }
    }
}

/// The refusal to send to the peer for an error, if any.
pub fn reason(error: &HandshakeError) -> Option<Refusal> {
    match error {
        HandshakeError::WrongToken => Some(Refusal::Token),
        HandshakeError::WrongVersion { .. } => Some(Refusal::Version),
        HandshakeError::WrongPurpose { .. } => Some(Refusal::Purpose),
        HandshakeError::WrongNode { .. } => Some(Refusal::Node),
        HandshakeError::Itself => Some(Refusal::Itself),
        HandshakeError::Malformed(_) => Some(Refusal::Malformed),
        HandshakeError::Refused(_) | HandshakeError::TimedOut | HandshakeError::Io(_) => None,
    }
}
