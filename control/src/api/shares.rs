//! Limits the requests in progress of each user, so that nobody takes all connections or all places for uploads.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The requests of one user or named token, and for how many an upload counts.
const REQUESTS_MAX: usize = 48;
const UPLOAD_WEIGHT: u32 = 8;

/// The free places of each user who has a request in progress.
#[derive(Default)]
pub(super) struct Shares(Mutex<BTreeMap<String, Arc<Semaphore>>>);

impl Shares {
    /// A place for a request, until it is dropped.
    pub(super) fn take(&self, user: &str, is_upload: bool) -> Option<OwnedSemaphorePermit> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, share| Arc::strong_count(share) > 1);
        let share = all
            .entry(user.into())
            .or_insert_with(|| Semaphore::new(REQUESTS_MAX).into());
        Arc::clone(share)
            .try_acquire_many_owned(if is_upload { UPLOAD_WEIGHT } else { 1 })
            .ok()
    }
}
