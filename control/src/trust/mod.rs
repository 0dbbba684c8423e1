//! Whom a node takes for another node of its cluster.
//!
//! * `secret`: the cluster's secret, and all that is derived from it; `join_token`: what lets a new node ask for it
//! * `keyring`: the secrets and the other nodes' keys, and the rule that admits a peer
//! * `connection`: the handshake; `tls`: its settings; `rescuer`: the handshake of machines in a rescue
//!
//! Invariants:
//! * A node whose key is listed is known by that key alone. Any other has to prove the present secret.
//! * The rule is checked again whenever a connection is used, so none outlives the trust in it.
//! * Nodes speak only TLS. A node never returns to an earlier secret.
//! * A node whose program does not know the format of the state counts as absent.

mod connection;
mod join_token;
mod keyring;
pub(crate) mod rescuer;
mod secret;
#[cfg(test)]
mod tests;
mod tls;

pub(crate) use connection::{Connection, HANDSHAKE_MAX, Me, Stream};
pub use join_token::{JOIN_TOKEN_HOURS, JoinToken};
pub use keyring::Keyring;
pub(crate) use keyring::{Derived, FILE, Proof};
pub use secret::ClusterSecret;
