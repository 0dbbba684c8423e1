//! The protocol between nodes: authentication, framing, and the link that carries an owner's requests to a peer's
//! replicas.
//!
//! * `handshake`: what a handshake finds out
//! * `record`: the records of TLS, which carry the frames
//! * `frame` and `message`: the encoding of requests and replies
//! * `stream`: batches outgoing frames into one send, and splits received bytes into frames
//! * `client`: the owner's end of a link, which sends requests
//! * `server`: the replica's end, which answers them
//! * `lane`: which link leads to which disks
//! * `run`: which writes travel together
//! * `socket`: the options of a connection
//!
//! A link leads from one reactor of an owner's node to one reactor of a replica's node and outlives its connections.
//!
//! Formats: `docs/formats/wire.md`.

pub mod client;
pub mod frame;
#[doc(hidden)]
pub mod fuzz;
pub mod handshake;
pub mod lane;
pub mod message;
pub mod record;
mod run;
pub mod server;
pub mod socket;
pub mod stream;

/// Counters of one end of a link, since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounts {
    /// Connections established.
    pub sessions: u64,
    /// Requests submitted (client) or received (server).
    pub requests: u64,
    /// Requests sent again over a later connection.
    pub resent: u64,
    /// Answers to requests that had been abandoned.
    pub late: u64,
    /// Requests refused by this end, without asking a disk.
    pub refused: u64,
    /// Blocks of data that did not match their checksum on arrival.
    pub mismatches: u64,
    /// Connections closed because of an invalid frame.
    pub bad_frames: u64,
    /// Requests that had to wait for a credit.
    pub waits: u64,
    /// Bytes sent.
    pub bytes_sent: u64,
    /// Bytes received.
    pub bytes_received: u64,
}
