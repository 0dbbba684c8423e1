//! Turns events of the data plane, changes of the control state and renewed leases into inputs of the agent.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unibody_dataplane::plane::Event;

use super::input::Input;
use crate::network::{Networks, Uptime, raise_priority};
use crate::raft::{Cluster, Lease};
use crate::spawn::forward;

/// Pause between two renewals of the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(1500);
/// Pause after a failed renewal, and the shortest pause after a successful one.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Starts the threads that forward these inputs. Leases have a separate channel, so that they do not wait behind other
/// inputs. [`Input::Leased`] wakes the agent for a new lease. The timeouts of taps are renewed without the agent.
pub(super) fn start(
    cluster: &Arc<Cluster>,
    networks: Networks,
    events: mpsc::Receiver<Event>,
    inputs: &mpsc::Sender<Input>,
) -> std::io::Result<mpsc::Receiver<Lease>> {
    forward("events", events, inputs.clone(), Input::Plane)?;
    let changes = inputs.clone();
    cluster.on_change(move |_| changes.send(Input::Changed).is_ok());
    let (leased, renewing) = (inputs.clone(), Arc::downgrade(cluster));
    let (leases, receiver) = mpsc::channel();
    std::thread::Builder::new().name("lease".into()).spawn(move || {
        raise_priority();
        while let Some(cluster) = renewing.upgrade() {
            let (started, asked) = (Instant::now(), Uptime::now());
            let renewed = cluster.renew_lease().inspect(|_| networks.leased(asked));
            drop(cluster);
            let pause = match renewed {
                Ok(lease) if leases.send(lease).is_err() || leased.send(Input::Leased).is_err() => return,
                Ok(_) => RENEWAL_INTERVAL.saturating_sub(started.elapsed()),
                // The pause is short, because a node that has just started waits for its first lease.
                Err(_) => RETRY_PAUSE,
            };
            std::thread::sleep(pause.max(RETRY_PAUSE));
        }
    })?;
    Ok(receiver)
}
