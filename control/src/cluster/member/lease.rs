//! Renews the node's lease.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::network::{Networks, Uptime, raise_priority};
use crate::raft::{Cluster, Lease};
use crate::spawn::spawn;

/// Pause between two renewals of the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(1500);
/// Longest pause after a failed renewal, and the shortest pause after a successful one.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Starts the thread that renews the lease. Leases have a channel of their own, so that they do not wait behind the
/// agent's inputs. `wake` is called for each, and returns false if the node has ended. The timeouts of taps are renewed
/// without the agent.
pub(super) fn start(
    cluster: &Arc<Cluster>,
    networks: Networks,
    wake: impl Fn() -> bool + Send + 'static,
) -> std::io::Result<mpsc::Receiver<Lease>> {
    let renewing = Arc::downgrade(cluster);
    let (leases, receiver) = mpsc::channel();
    spawn("lease", move || {
        raise_priority();
        let begun = Instant::now();
        while let Some(cluster) = renewing.upgrade() {
            let (started, asked) = (Instant::now(), Uptime::now());
            let renewed = cluster.renew_lease().inspect(|_| networks.leased(asked));
            drop(cluster);
            let pause = match renewed {
                Ok(lease) if leases.send(lease).is_err() || !wake() => return,
                Ok(_) => RENEWAL_INTERVAL
                    .saturating_sub(started.elapsed())
                    .max(RETRY_PAUSE),
                // The guests of a node that has just started wait for its first lease.
                Err(_) => (begun.elapsed() / 10).clamp(RETRY_PAUSE / 20, RETRY_PAUSE),
            };
            std::thread::sleep(pause);
        }
    })?;
    Ok(receiver)
}
