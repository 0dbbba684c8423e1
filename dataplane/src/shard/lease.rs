//! The node's lease: the time until which this reactor's volumes may answer a read from one replica.
//!
//! The lease arrives through the mailbox, after all earlier commands. If a volume has a new owner, its mirror therefore
//! learns that first, and never uses a lease that was granted afterwards.
//!
//! Invariant: a volume that this node no longer owns has no lease, even while the node has one. An ownerless volume
//! gets its next owner without waiting for a lease to expire.

use crate::boot_time::BootTime;
use crate::config::VolumeConfig;
use crate::ids::VolumeIndex;

use super::Shard;

/// A reactor's view of the lease.
pub(super) struct Lease {
    /// The expiry time. `None` on a standalone node, whose lease never expires.
    until: Option<BootTime>,
    /// Whether it held at the last check.
    held: bool,
    /// The clock.
    pub(super) clock: fn() -> BootTime,
}

impl Lease {
    pub(super) fn new() -> Self {
        Lease {
            until: None,
            held: true,
            clock: BootTime::now,
        }
    }
}

impl Shard {
    pub(super) fn set_lease(&mut self, until: BootTime) {
        self.lease.until = Some(until);
        self.check_lease();
    }

    /// Checks whether the lease is still valid. This must follow the arrival of a read's reply, because the process may
    /// have been paused for any length of time before that.
    #[inline]
    pub(super) fn check_lease(&mut self) {
        let held = self.lease.until.is_none_or(|until| (self.lease.clock)() < until);
        if held != self.lease.held {
            self.lease.held = held;
            // Sleeping volumes have no reads in flight, and are updated when they wake.
            for position in 0..self.schedule.awake().len() {
                self.tell_of_lease(self.schedule.awake()[position]);
            }
        }
    }

    pub(super) fn tell_of_lease(&mut self, index: VolumeIndex) {
        let ours = self.volumes.get(index).is_some_and(|volume| volume.ours);
        let leased = ours && self.lease.held;
        self.with_mirror(index, |mirror, out| mirror.set_leased(leased, out));
    }

    /// Withdraws the lease from a volume that this node no longer owns, and applies its new configuration.
    pub(super) fn disown(&mut self, index: VolumeIndex, config: VolumeConfig) {
        if let Some(volume) = self.volumes.get_mut(index) {
            volume.ours = false;
            self.tell_of_lease(index);
            self.with_mirror(index, |mirror, out| mirror.reconfigured(config, out));
            self.connect(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;
    use crate::config::{Replica, ReplicaState};
    use crate::geometry::Geometry;
    use crate::ids::{BootId, CHUNK, DiskUuid, Generation, LayerId, PowerId, VolumeId};
    use crate::mirror::Phase;
    use crate::plane::Plane;

    const V: VolumeIndex = VolumeIndex(0);
    const LONG: Duration = Duration::from_secs(3_600);

    fn config(generation: u32, config: u32) -> VolumeConfig {
        let slot = Replica {
            disk: DiskUuid(1),
            state: ReplicaState::InSync,
            incarnation: 1,
            boot: BootId(1),
            power: PowerId(1),
            lost: false,
            past: Default::default(),
        };
        VolumeConfig {
            id: VolumeId(1),
            head: LayerId(1),
            size: CHUNK,
            geometry: Geometry::new(256 << 10, 1).unwrap(),
            generation: Generation(generation),
            config,
            chunks: [vec![slot]].into_iter().collect(),
            history: Default::default(),
            code: Default::default(),
            stamp: Default::default(),
            salvage: None,
        }
    }

    /// A reactor with a volume and no lease.
    fn scene() -> (Plane, Shard) {
        let (plane, mut shard) = Plane::by_hand();
        plane.set_lease(BootTime::now());
        plane.add_volume(V, config(1, 1), Vec::new());
        shard.take_messages();
        assert!(!is_leased(&shard));
        (plane, shard)
    }

    fn is_leased(shard: &Shard) -> bool {
        shard.volumes.get(V).unwrap().mirror.leased()
    }

    #[test]
    fn an_owner_change_is_applied_before_the_next_lease() {
        let (plane, mut shard) = scene();
        plane.reconfigured(V, config(2, 2));
        plane.set_lease(BootTime::now() + LONG);
        // Simulate a turn that has already read its mailbox and now handles replies to reads.
        shard.check_lease();
        assert!(!is_leased(&shard), "the lease overtook the owner change");
        shard.take_messages();
        assert_eq!(shard.volumes.get(V).unwrap().mirror.phase(), Phase::Fenced);
    }

    #[test]
    fn a_volume_without_an_owner_has_no_lease() {
        let (plane, mut shard) = scene();
        plane.disowned(V, config(1, 2));
        plane.set_lease(BootTime::now() + LONG);
        shard.take_messages();
        assert!(shard.lease.held && !is_leased(&shard));
        plane.disowned(V, config(2, 3));
        shard.take_messages();
        assert_eq!(shard.volumes.get(V).unwrap().mirror.phase(), Phase::Fenced);
    }

    thread_local! {
        static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    #[test]
    fn a_lease_runs_out_while_the_machine_is_suspended() {
        let (plane, mut shard) = scene();
        shard.lease.clock = || BootTime::now() + SUSPENDED.get();
        plane.set_lease(BootTime::now() + LONG);
        shard.take_messages();
        assert!(is_leased(&shard));
        SUSPENDED.set(LONG);
        shard.check_lease();
        assert!(!is_leased(&shard), "the next check should detect the expiry");
    }
}
