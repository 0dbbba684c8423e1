//! The runs that a node has accepted from the leader.
//!
//! Each answer has a new ticket. Only a request with the last ticket starts a run, so a late or repeated one does nothing.
//! Such a request also proves that the leader knows of the runs, and renews their lease.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use unibody_client::backups::BackupOrder;
use unibody_state::BackupJob;

/// Most runs on a node.
pub(super) const RUNS_MAX: usize = 2;
/// A node stops its runs so long after the last answer that a leader has acknowledged.
pub(super) const LEASE: Duration = Duration::from_secs(60);

/// What a node tells the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(super) ticket: u64,
    /// A run is listed until its process has ended, and its outcome is committed.
    pub(super) orders: Vec<BackupOrder>,
    /// The runs since the last answer that have forgotten backups, but found the repository too busy for a prune.
    pub(super) unpruned: Vec<BackupJob>,
}

#[derive(Default)]
struct Accepted {
    /// The last ticket, and the end of the lease that it gives.
    ticket: Option<(u64, Instant)>,
    lease_end: Option<Instant>,
    orders: Vec<BackupOrder>,
    unpruned: Vec<BackupJob>,
}

/// A clone refers to the same runs.
#[derive(Clone, Default)]
pub(crate) struct Runs(Arc<Mutex<Accepted>>);

impl Runs {
    fn lock(&self) -> MutexGuard<'_, Accepted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a request of the leader.
    pub(crate) fn answer(&self, ticket: u64, start: Option<BackupOrder>, at: Instant) -> Answer {
        let (mut accepted, next) = (self.lock(), RandomState::new().hash_one(at).max(1));
        let last = accepted.ticket.replace((next, at + LEASE));
        if let Some((_, end)) = last.filter(|&(last, end)| last == ticket && at < end) {
            accepted.lease_end = Some(end);
            if accepted.orders.len() < RUNS_MAX {
                accepted.orders.extend(start);
            }
        }
        Answer {
            ticket: next,
            orders: accepted.orders.clone(),
            unpruned: std::mem::take(&mut accepted.unpruned),
        }
    }

    /// Ends the lease, which stops the runs.
    pub(crate) fn revoke(&self) {
        self.lock().lease_end = None;
    }

    pub(super) fn has_lease(&self, at: Instant) -> bool {
        self.lock().lease_end.is_some_and(|end| at < end)
    }

    pub(super) fn orders(&self) -> Vec<BackupOrder> {
        self.lock().orders.clone()
    }

    pub(super) fn end(&self, job: &BackupJob, is_unpruned: bool) {
        let mut accepted = self.lock();
        accepted.orders.retain(|order| order.job != *job);
        accepted.unpruned.extend(is_unpruned.then(|| job.clone()));
    }
}
