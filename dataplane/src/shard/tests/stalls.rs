//! Disks that leave requests unanswered for a while.

use super::served::{Served, VOLUME};
use super::*;
use crate::disk::faulty::FaultHandle;

/// A time after all real ticks of a test, milliseconds.
const LATER: u64 = 3_600_000;

/// A volume on one disk, in virtual time.
struct Stalling {
    served: Served,
    faults: FaultHandle,
    now: u64,
}

impl Stalling {
    fn new() -> Self {
        let mut handles = Vec::new();
        let mut served = Served::on(1, false, |disk| {
            let (disk, faults) = FaultyDisk::new(Box::new(disk));
            handles.push(faults);
            Box::new(disk)
        });
        served.scene.stop_ticks();
        let mut stalling = Stalling {
            served,
            faults: handles.remove(0),
            now: LATER,
        };
        stalling.pass(5_000);
        stalling
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now += 100;
            let shard = &mut self.served.scene.shard;
            // Each turn reads the real clock at its end.
            for _ in 0..20 {
                shard.clock.set(self.now);
                shard.turn();
            }
            shard.clock.set(self.now);
            shard.tick();
        }
    }

    /// Lets the guest write while the disk is stuck for so long. Returns whether the disk was reported as silent.
    fn stall(&mut self, ms: u64) -> bool {
        self.faults.add(Rule::always(Kinds::ALL, Fault::Stuck));
        self.served.offer(true, BLOCK);
        self.pass(ms);
        assert!(self.lost_replicas() > 0);
        self.faults.clear();
        self.pass(3_000);
        let mut events = self.served.scene.events.try_iter();
        let is_silent = events.any(|event| matches!(event, Event::Silent(_)));
        assert!(is_silent || self.served.is_answered() && self.lost_replicas() == 0);
        is_silent
    }

    fn lost_replicas(&self) -> u32 {
        let volume = self.served.scene.shard.volumes.get(VOLUME).unwrap();
        volume.mirror.status().lost
    }
}

#[test]
fn a_disk_is_used_again_after_a_stall_of_less_than_30_s() {
    let mut stalling = Stalling::new();
    for _ in 0..3 {
        assert!(!stalling.stall(29_000));
        stalling.pass(30_000);
    }
    assert!(stalling.stall(35_000));
}

/// With a steady load on the disk, the volume would never find it without requests.
#[test]
fn a_seal_that_is_answered_after_a_stall_does_not_end_it() {
    let mut stalling = Stalling::new();
    stalling.faults.add(Rule::always(Kinds::ALL, Fault::Stuck));
    let shard = &mut stalling.served.scene.shard;
    shard.end_route(VOLUME, up(0, 1).uuid, |_| true);
    shard.connect(VOLUME);
    stalling.pass(7_000);
    stalling.faults.clear();
    (0..20).for_each(|_| _ = stalling.served.scene.shard.turn());
    assert!(stalling.lost_replicas() > 0);
    stalling.pass(3_000);
    assert_eq!(stalling.lost_replicas(), 0);
}

/// Its replicas would otherwise stay stale for ever.
#[test]
fn a_disk_that_stalls_again_and_again_is_silent() {
    let mut stalling = Stalling::new();
    let first_silent = (0..10).position(|_| stalling.stall(5_000));
    assert_eq!(first_silent, Some(4));
}
