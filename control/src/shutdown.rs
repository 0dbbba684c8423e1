//! The times and decisions of a cluster's shutdown. `unibody_state` has its rules.
//!
//! Each node measures the time by its own monotonic clock. So guests stop and machines power off in time even without a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use unibody_client::recovery::ShutdownStatus;
use unibody_state::planner::NodeHealth;
use unibody_state::{Disk, NodeId, ShutdownCommand, ShutdownOrder, ShutdownPhase, State};

use crate::disks::host_power;
use crate::random::random;
use crate::unprotected::some_of;

/// Once half of the servers have restarted, the cluster waits so long for the others and for disks.
const RETURN_WAIT: Duration = Duration::from_secs(600);
/// A server powers off so long after the end, so that commands and pages learn of it. The leader waits twice as long, because
/// the others learn of it from the leader.
const LINGER: Duration = Duration::from_secs(2);

/// The variable in which systemd's unit passes its name.
pub const UNIT_ENV: &str = "UNIBODY_UNIT";

/// The incarnation of this process. A node that is no service exits instead of powering off, so each of its starts counts as a boot.
pub(crate) fn incarnation() -> u128 {
    let boot = std::env::var_os(UNIT_ENV).map_or_else(random, |_| host_power().0);
    unibody_state::incarnation(boot as u64, random() as u64)
}

/// Since when this process knows of the present shutdown and its stages.
#[derive(Default)]
pub(crate) struct Clock {
    id: u128,
    /// The order with the earliest deadline, and when it came.
    order: ShutdownOrder,
    begun: Option<Instant>,
    off: Option<Instant>,
    returning: Option<Instant>,
}

fn since(start: Option<Instant>, now: Instant) -> Duration {
    start.map_or(Duration::ZERO, |start| now.saturating_duration_since(start))
}

/// What the leader knows beyond the state.
pub(crate) struct Observed<'a> {
    pub(crate) health: &'a BTreeMap<NodeId, NodeHealth>,
    /// Disks in service, and those that their nodes report as out of service.
    pub(crate) online: BTreeSet<Disk>,
    pub(crate) failed: BTreeSet<Disk>,
}

impl Clock {
    pub(crate) fn follow(&mut self, state: &State, now: Instant) {
        let Some(shutdown) = &state.shutdown else {
            *self = Clock::default();
            return;
        };
        if self.id != shutdown.id || self.begun.is_none() {
            *self = Clock {
                id: shutdown.id,
                order: shutdown.order,
                begun: Some(now),
                ..Clock::default()
            };
        }
        if since(self.begun, now).as_secs() + u64::from(shutdown.order.seconds)
            < u64::from(self.order.seconds)
        {
            (self.order, self.begun) = (shutdown.order, Some(now));
        }
        let servers = shutdown.servers(state);
        let is_half_back = 2 * servers.values().filter(|is_back| **is_back).count() >= servers.len();
        self.off = self.off.or((shutdown.phase == ShutdownPhase::Off).then_some(now));
        self.returning = self.returning.or(is_half_back.then_some(now));
    }

    /// When a VM is killed, if it is its turn to shut down. It waits for the VMs with a higher `order` or none, for up to half of the time.
    pub(crate) fn kills_at(&self, state: &State, name: &str, now: Instant) -> Option<Instant> {
        let (shutdown, begun) = (state.shutdown.as_ref()?, self.begun?);
        if shutdown.phase > ShutdownPhase::Guests {
            return Some(begun);
        }
        let (time, own) = (self.order.for_guests(), state.vms.get(name)?.rules.order);
        let mut placed = state.vms.values().filter(|vm| vm.node.is_some());
        let waits = own.is_some()
            && now < begun + time / 2
            && placed.any(|vm| vm.rules.order.is_none() || vm.rules.order > own);
        (!waits).then_some(begun + time)
    }

    /// Whether this process of a node should power its machine off. A machine that has booted after the order never does.
    pub(crate) fn powers_off(
        &self,
        state: &State,
        (node, process): (NodeId, u128),
        leads: bool,
        now: Instant,
    ) -> bool {
        state.shutdown.as_ref().is_some_and(|shutdown| {
            let is_late = since(self.begun, now) >= self.order.end_of(ShutdownPhase::Off);
            let is_over = self
                .off
                .map_or(is_late, |off| now >= off + LINGER * (1 + u32::from(leads)));
            shutdown.order.power_off && shutdown.includes(node, process) && is_over
        })
    }

    /// The leader's next step.
    pub(crate) fn next(
        &self,
        state: &State,
        observed: Observed<'_>,
        now: Instant,
    ) -> Option<ShutdownCommand> {
        let shutdown = state.shutdown.as_ref()?;
        let nodes = |which: &[NodeHealth]| {
            BTreeSet::from_iter(
                observed
                    .health
                    .iter()
                    .filter(|(_, is)| which.contains(is))
                    .map(|(node, _)| *node),
            )
        };
        let (up, down) = (
            nodes(&[NodeHealth::Up]),
            nodes(&[NodeHealth::Down, NodeHealth::Out]),
        );
        let is_busy = |node: Option<NodeId>| node.is_some_and(|node| !down.contains(&node));
        let (phase, waits) = match shutdown.phase {
            phase if shutdown.absent.is_none() => (phase, false),
            ShutdownPhase::Guests => (
                ShutdownPhase::Volumes,
                state.vms.values().any(|vm| is_busy(vm.node)),
            ),
            ShutdownPhase::Volumes => (
                ShutdownPhase::Off,
                state.volumes.values().any(|volume| is_busy(volume.owner)),
            ),
            ShutdownPhase::Off => {
                let is_whole = shutdown.is_returning(state)
                    && shutdown
                        .servers(state)
                        .iter()
                        .all(|(node, is_back)| *is_back && up.contains(node))
                    && shutdown
                        .disks(state)
                        .iter()
                        .all(|(disk, is_back)| *is_back && observed.online.contains(disk));
                let resumes = !shutdown.order.stay && (is_whole || since(self.returning, now) >= RETURN_WAIT);
                return resumes.then_some(ShutdownCommand::End(shutdown.id, up));
            }
        };
        let is_over = !waits || since(self.begun, now) >= self.order.end_of(shutdown.phase);
        is_over.then_some(ShutdownCommand::Advance {
            id: shutdown.id,
            phase,
            down,
            failed: observed.failed,
        })
    }
}

pub(crate) fn status(state: &State) -> Option<ShutdownStatus> {
    let shutdown = state.shutdown.as_ref()?;
    let text = match shutdown.phase {
        ShutdownPhase::Guests => {
            let placed = state.vms.iter().filter(|(_, vm)| vm.node.is_some());
            format!("Guests are shutting down: {}", some_of(placed.map(|(name, _)| name)).unwrap_or("none is left".into()))
        }
        ShutdownPhase::Volumes => "Volumes are being flushed and detached".into(),
        ShutdownPhase::Off if shutdown.order.stay => "Power may be cut. The cluster stays down until `unibody cluster resume`".into(),
        ShutdownPhase::Off if shutdown.is_returning(state) => {
            let nodes = shutdown.servers(state).into_iter().filter(|(_, is_back)| !is_back);
            let disks = shutdown.disks(state).into_iter().filter(|(_, is_back)| !is_back);
            let awaited = some_of(nodes.map(|(node, _)| format!("node {}", state.nodes[&node].name)))
                .or_else(|| some_of(disks.map(|(disk, _)| format!("disk {disk}"))));
            format!(
                "Waiting for {} to start, for up to {} minutes once half of the servers have. `unibody cluster resume` goes on now",
                awaited.as_deref().unwrap_or("the disks"),
                RETURN_WAIT.as_secs() / 60
            )
        }
        ShutdownPhase::Off => "Power may be cut. The cluster resumes when its servers have restarted, or with `unibody cluster resume`".into(),
    };
    Some(ShutdownStatus {
        order: shutdown.order,
        phase: shutdown.phase,
        text,
    })
}

#[cfg(test)]
mod tests;
