//! What the threads of this module tell operators.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The part of the node's status that is about networks.
#[derive(Clone, Debug, Default)]
pub(super) struct Report {
    /// Why the kernel drops what a VM sends, by VM.
    pub(super) cut_off: BTreeMap<String, String>,
    /// Why the timeouts of taps cannot be set.
    pub(super) fence_notice: Option<String>,
    /// Problems of the networks in use.
    pub(super) notices: BTreeSet<String>,
    /// Why the node cannot provide a network, by network.
    pub(super) lacks: BTreeMap<String, String>,
    /// The largest MTU for guests that the node can tunnel.
    pub(super) mtu: Option<u32>,
    pub(super) has_wireguard: bool,
}

/// The report, shared between threads. No thread does I/O while it holds the lock.
#[derive(Clone, Default)]
pub(super) struct SharedReport(Arc<Mutex<Report>>);

impl SharedReport {
    pub(super) fn lock(&self) -> MutexGuard<'_, Report> {
        // Each field is changed as a whole, so a panic leaves the report usable.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
