//! Gives connections to the reactors, and takes them away when the keyring no longer admits their peers.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use unibody_dataplane::plane::{Lane, Plane};

use crate::trust::{Connection, Keyring, Proof};

/// The way of all connections to the reactors.
pub(super) struct Links {
    plane: Arc<Plane>,
    keyring: Keyring,
    /// What the peers of the connections have proven. The lock keeps a connection from overtaking its end.
    proofs: Mutex<Vec<Proof>>,
}

impl Links {
    pub(super) fn new(plane: Arc<Plane>, keyring: Keyring) -> Self {
        Links {
            plane,
            keyring,
            proofs: Mutex::default(),
        }
    }

    /// Passes on a connection that was dialed for a lane, or else accepted.
    pub(super) fn add(&self, connection: Connection, dialed_for: Option<Lane>) -> io::Result<()> {
        let mut proofs = self.proofs.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.keyring.admits(&connection.proof) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if !proofs.contains(&connection.proof) {
            proofs.push(connection.proof.clone());
        }
        let (socket, peer) = connection.into_link()?;
        match dialed_for {
            Some(lane) => self.plane.dialed(socket, peer, lane),
            None => self.plane.accept(socket, peer),
        }
    }

    /// Ends the connections of peers that no longer count.
    pub(super) fn review(&self) {
        let mut proofs = self.proofs.lock().unwrap_or_else(PoisonError::into_inner);
        for proof in proofs.extract_if(.., |proof| !self.keyring.admits(proof)) {
            self.plane.disconnect(proof.node);
        }
    }
}
