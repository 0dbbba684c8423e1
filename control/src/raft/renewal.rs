//! Renews this node's lease, and knows why the node has none.
//!
//! A lease is valid only once the node has applied the log up to its grant. A node that lags by about a lease could use none,
//! although the leader would grant it one after the other and leave its VMs there. So such a node asks for no lease until it keeps up.

use std::time::{Duration, Instant};

use unibody_dataplane::boot_time::BootTime;

use super::core::Core;
use super::error::ProposeError;
use super::lease::{LEASE, Lease, Unleased};
use super::net::{Call, Reply};

const LAGS: &str = "it receives or stores the changes of the control state too slowly: look at its system disk, its load and its link to the leader";
/// A lease that arrives later than this ends long before the next one arrives, so guests would wait most of the time.
const LAG_MAX: Duration = Duration::from_secs(4);
/// The status names a node that has been refused for so long.
const SHOWN_AFTER: Duration = LEASE;

impl Core {
    pub(super) async fn renew_lease(&self) -> Result<Lease, ProposeError> {
        let lags = (self.unleased.borrow().as_ref()).is_some_and(|unleased| unleased.refusal.is_none());
        if lags {
            let began = Instant::now();
            self.keep_up(self.read_index().await?, began, LAG_MAX).await?;
        }
        let (asked_at, began) = (BootTime::now(), Instant::now());
        let index = self.ask_for_lease(began).await?;
        // The lease is valid only once this node knows everything that was taken from it before the lease was granted.
        self.keep_up(index, began, LEASE).await?;
        match began.elapsed() > LAG_MAX {
            true => drop(self.note_unleased(None, began)),
            false => drop(self.unleased.send_replace(None)),
        }
        Ok(Lease {
            until: asked_at + LEASE,
        })
    }

    /// Returns the log index from which the lease is valid.
    async fn ask_for_lease(&self, began: Instant) -> Result<u64, ProposeError> {
        let incarnation = self.me.incarnation;
        let lease = Call::Lease {
            incarnation,
            knows: self.options.knows,
            short: self.store.is_short(),
        };
        match self.leader() {
            None => Err(ProposeError::Unavailable("there is no leader".into())),
            Some(leader) if leader == self.identity.node => self.grant_lease(leader, incarnation).await,
            Some(leader) => match self.peers.call(leader, &lease, &[], LEASE / 3).await {
                Ok(Reply::Index(index)) => Ok(index),
                Ok(Reply::Busy(why) | Reply::Unknown(why)) => Err(self.note_unleased(Some(why), began)),
                Ok(_) => Err(ProposeError::Unavailable("the leader has changed".into())),
                Err(error) => Err(ProposeError::Unavailable(error.to_string())),
            },
        }
    }

    /// Waits for an entry that was committed before `began`, until `limit` after that.
    async fn keep_up(&self, index: u64, began: Instant, limit: Duration) -> Result<(), ProposeError> {
        let left = limit.saturating_sub(began.elapsed());
        match self.wait_applied_within(index, left).await {
            Ok(_) => Ok(()),
            Err(_) => Err(self.note_unleased(None, began)),
        }
    }

    fn note_unleased(&self, refusal: Option<String>, began: Instant) -> ProposeError {
        let error = ProposeError::Unavailable(refusal.as_deref().unwrap_or(LAGS).into());
        self.unleased.send_modify(|unleased| {
            let since = unleased.as_ref().map_or(began, |unleased| unleased.since);
            *unleased = Some(Unleased { since, refusal });
        });
        error
    }

    /// The notice that this node gets no lease.
    pub(super) fn unleased_notice(&self) -> Option<String> {
        let Unleased { since, refusal } = self.unleased.borrow().clone()?;
        (since.elapsed() >= SHOWN_AFTER).then(|| {
            format!(
                "{} gets no lease, so its guests wait, and fail over if that lasts: {}",
                self.options.name,
                refusal.as_deref().unwrap_or(LAGS)
            )
        })
    }
}
