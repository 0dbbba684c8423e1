//! Step-by-step tests of scenarios that the simulators reach too rarely.

mod attach;
mod background;
mod coded;
mod cuts;
mod damage;
mod deadlines;
mod late;
mod looks;
mod loss;
mod outdated;
mod room;
mod salvage;
mod scene;
mod shares;
mod stages;
mod stamps;
mod summary;

use scene::Scene;

use super::parts::disk::FAR;
use super::*;
use crate::config::{Proposal, ReplicaState};
use crate::ids::{BLOCK, EXTENTS_PER_REGION, Generation};
use crate::memory::{Arena, Payload};
use crate::replica::{ExtentDigest, Request};

#[test]
fn a_write_flushed_on_the_survivor_completes_when_the_silent_disk_is_dropped() {
    let mut scene = Scene::new();
    scene.pass(0, 500);
    scene.silent.push(VolumeDisk(1));
    let arena = Arena::new(1).unwrap();
    scene.submit(0, OpKind::Write, &arena);
    // The periodic flush runs after one second, well before the disk times out.
    scene.pass(500, 2_500);
    assert_eq!(
        scene.done,
        [],
        "nothing is acknowledged while a required replica is missing"
    );
    scene.pass(2_500, 5_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(
        scene.done,
        [(OpId(0), Ok(()), false)],
        "the write is durable on the survivor, but the silent disk still holds its buffer"
    );
    assert!(!scene.mirror.is_quiet());
}

impl Scene {
    fn read(&mut self, op: u32, arena: &Arena) {
        self.submit(op, OpKind::Read, arena);
        self.play();
    }
}

#[test]
fn without_a_lease_a_read_is_answered_when_every_required_replica_confirmed() {
    let mut scene = Scene::new();
    let arena = Arena::new(1).unwrap();
    scene.mirror.set_leased(false, &mut scene.out);
    scene.read(0, &arena);
    assert_eq!(scene.done, [(OpId(0), Ok(()), true)], "both confirm at once");
    scene.silent.push(VolumeDisk(1));
    // The other replica answers the read, but that is not enough.
    scene.read(1, &arena);
    scene.read(2, &arena);
    assert_eq!(scene.done.len(), 1);
    // Regaining the lease completes the reads.
    scene.mirror.set_leased(true, &mut scene.out);
    scene.play();
    assert_eq!(scene.done.len(), 3);
    scene.mirror.set_leased(false, &mut scene.out);
    scene.read(3, &arena);
    assert_eq!(scene.done.len(), 3);
    // The read also completes when the silent replica is committed as stale.
    scene.pass(100, 5_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(scene.done.len(), 4);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
}

#[test]
fn a_fenced_owner_fails_its_unconfirmed_reads() {
    for lease_comes_back in [false, true] {
        let mut scene = Scene::new();
        let arena = Arena::new(1).unwrap();
        scene.mirror.set_leased(false, &mut scene.out);
        // A later owner could reach only the second replica.
        scene.sealed_by_another.push(VolumeDisk(1));
        scene.read(0, &arena);
        if lease_comes_back {
            scene.mirror.set_leased(true, &mut scene.out);
            scene.play();
        }
        assert_eq!(scene.mirror.phase(), Phase::Fenced);
        assert_eq!(scene.done, [(OpId(0), Err(OpError::Gone), true)]);
    }
}

/// The disk of the last read that was sent.
fn last_read(scene: &Scene) -> VolumeDisk {
    let disk = |effect: &Effect| match effect {
        Effect::Send {
            disk,
            request: Request::Read { .. },
            ..
        } => Some(*disk),
        _ => None,
    };
    scene.out.iter().rev().find_map(disk).unwrap()
}

#[test]
fn a_large_read_leaves_a_local_hard_disk_as_soon_as_a_small_one() {
    for (seeks, expected) in [(false, 1), (true, 0)] {
        let (mut scene, arena) = (Scene::new(), Arena::new(32).unwrap());
        scene.mirror.disk_up(DiskUuid(1), false, &mut scene.out);
        scene.mirror.set_seeks(DiskUuid(2), seeks);
        scene.silent = vec![VolumeDisk(0), VolumeDisk(1)];
        scene.mirror.disks[1].direct = FAR + 4;
        scene.submit_at(0, OpKind::Read, 0..32 * BLOCK as u64, &arena);
        assert_eq!(last_read(&scene), VolumeDisk(expected));
    }
}

#[test]
fn a_bad_direct_read_is_repeated_on_its_disk_although_that_is_the_busier_one() {
    let (mut scene, arena) = (Scene::new(), Arena::new(1).unwrap());
    scene.silent = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.mirror.disks[1].direct = 9;
    scene.mirror.verify_block(1 << 10, VolumeDisk(1));
    for (op, expected) in [(0, 1), (1, 0)] {
        scene.submit(op, OpKind::Read, &arena);
        assert_eq!(last_read(&scene), VolumeDisk(expected));
    }
}

#[test]
fn an_operation_counts_once_for_the_disks_or_the_earlier_write_that_it_waits_for() {
    let (mut scene, arena) = (Scene::new(), Arena::new(1).unwrap());
    let sample = |scene: &Scene| {
        let mut found = Vec::new();
        scene
            .mirror
            .sample_waits(10, |wait, time| found.push((wait, time)));
        found.sort_by_key(|(wait, _)| format!("{wait:?}"));
        found
    };
    let [first, second] = [0, 1].map(|disk| Wait::Disk(VolumeDisk(disk)));
    scene.silent = vec![VolumeDisk(1)];
    scene.submit(0, OpKind::Write, &arena);
    assert_eq!(sample(&scene), [(first, 5), (second, 5)]);
    scene.play();
    scene.submit(1, OpKind::Write, &arena);
    let overlap = Wait::Other(crate::waits::Cause::Overlap);
    assert_eq!(sample(&scene), [(second, 10), (overlap, 10)]);
    scene.silent.push(VolumeDisk(0));
    scene.submit_at(2, OpKind::Flush, 0..0, &arena);
    assert_eq!(
        sample(&scene),
        [(first, 5), (second, 10), (second, 5), (overlap, 10)]
    );
}

#[test]
fn reads_stay_on_this_node_until_its_disk_has_a_queue() {
    let mut scene = Scene::new();
    let arena = Arena::new(1).unwrap();
    scene.mirror.disk_up(DiskUuid(1), false, &mut scene.out);
    scene.silent = vec![VolumeDisk(0), VolumeDisk(1)];
    for op in 0..2 * FAR + 2 {
        scene.submit(op, OpKind::Read, &arena);
    }
    let reads = |disk| {
        let to = |effect: &&Effect| matches!(effect, Effect::Send { disk: to, request: Request::Read { .. }, .. } if *to == disk);
        scene.out.iter().filter(to).count() as u32
    };
    assert_eq!(
        (reads(VolumeDisk(0)), reads(VolumeDisk(1))),
        (FAR / 2 + 1, FAR + FAR / 2 + 1)
    );
}

/// After a pause of the process or machine, replies may have arrived that the owner has not processed yet.
#[test]
fn disk_timeouts_restart_after_an_owner_pause() {
    let mut scene = Scene::new();
    scene.pass(0, 500);
    scene.silent.push(VolumeDisk(1));
    let arena = Arena::new(1).unwrap();
    scene.submit(0, OpKind::Write, &arena);
    scene.play();
    scene.pass(40_000, 42_000);
    assert_eq!(
        scene.config.chunks[0][1].state,
        ReplicaState::InSync,
        "the timeout should restart when the owner resumes"
    );
    scene.pass(42_000, 44_000);
    assert_eq!(
        scene.config.chunks[0][1].state,
        ReplicaState::Stale,
        "the disk should be dropped when the restarted timeout expires"
    );
}

/// With the final stable version, a disk that is closed afterwards has no region in doubt.
#[test]
fn detach_sends_the_final_stable_version_to_all_disks() {
    for writes in 0..2 {
        let mut scene = Scene::new();
        let arena = Arena::new(1).unwrap();
        for op in 0..writes {
            scene.submit(op, OpKind::Write, &arena);
        }
        scene.play();
        scene.mirror.detach(&mut scene.out);
        scene.play();
        assert_eq!(scene.mirror.phase(), Phase::Detached);
        let last = Version::new(Generation(1), u64::from(writes));
        assert_eq!(scene.heard[..2], [last; 2]);
    }
}

/// When a write is resent because a replica returned, another replica may have only its first version. If that version
/// became stable, the replica would mark the region clean, and the next owner would not compare it.
#[test]
fn the_first_version_of_a_resent_write_does_not_become_stable() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(0, OpKind::Write, &arena);
    scene.play();
    scene.undecided = true;
    scene.disk_goes(2);
    scene.writes_lost.push(VolumeDisk(0));
    scene.disk_comes(2);
    scene.decide(false);
    scene.flush(1);
    scene.pass(2_100, 3_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.mirror.status().stable, Version::new(Generation(1), 1));
}

/// The disk may have executed a write whose reply was lost with the connection.
#[test]
fn a_disk_that_returns_with_the_same_boot_is_flushed() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.undecided = true;
    scene.disk_goes(2);
    scene.disk_comes(2);
    scene.decide(false);
    let before = scene.flushes[1];
    scene.flush(1);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.flushes[1], before + 1);
}

/// The disk has lost its acknowledged, unflushed writes, and flushing it cannot restore them.
#[test]
fn a_flush_waits_until_a_disk_that_lost_power_is_dropped() {
    for times in [1, 2] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.submit(1, OpKind::Write, &arena);
        scene.play();
        assert_eq!(std::mem::take(&mut scene.done), [(OpId(1), Ok(()), true)]);
        scene.undecided = true;
        for op in 0..times {
            scene.disk_goes(2);
            scene.power_losses[1] += 1;
            scene.disk_comes(2);
            scene.flush(2 + op);
        }
        let stable = scene.mirror.status().stable;
        scene.pass(2_100, 4_000);
        assert_eq!(scene.done, []);
        assert_eq!(scene.mirror.status().stable, stable, "the disk lacks the write");
        scene.decide(true);
        scene.pass(4_100, 6_000);
        assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
        assert!(scene.done.iter().all(|done| done.1 == Ok(())));
        assert_eq!(scene.done.len(), times as usize);
        assert!(scene.mirror.status().stable > stable);
    }
}

/// Both disks go down. The first to return has lost records that the other one still has.
#[test]
fn a_replica_with_lost_records_waits_for_the_intact_replica() {
    for power in [true, false] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.undecided = true;
        scene.disk_goes(2);
        scene.disk_goes(1);
        scene.decide(false);
        scene.read(1, &arena);
        scene.openings[0] += 1;
        scene.suspect.push((VolumeDisk(0), 0));
        scene.disk_comes(1);
        scene.pass(2_100, 6_000);
        assert_eq!(scene.proposed, [], "neither replica should be dropped");
        assert_eq!(scene.done, []);
        scene.power_losses[1] += u128::from(!power);
        scene.disk_comes(2);
        scene.undecided = false;
        scene.pass(6_100, 7_000);
        let mut in_sync = scene.config.chunks[0]
            .iter()
            .map(|replica| replica.state == ReplicaState::InSync);
        assert_eq!(
            in_sync.next_back(),
            Some(true),
            "the intact replica stays in sync"
        );
        assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    }
}

/// A rotten replica has all acknowledged data except its bad block, which is better than no replica.
#[test]
fn a_rotten_replica_serves_if_it_is_the_last_one() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.undecided = true;
    scene
        .mirror
        .lose_replicas(ChunkNo(0), 1, super::parts::chunk::ReplicaFault::Rotten);
    scene.disk_goes(2);
    scene.config.chunks.edit(0)[1].state = ReplicaState::Stale;
    scene.config.config += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.play();
    scene.decide(false);
    scene.read(1, &arena);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
}

/// One replica has a write that the other missed while it was down. They count as equal only after a resync.
#[test]
fn a_write_that_times_out_during_replica_recovery_unsettles_its_region() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.undecided = true;
    scene.writes_lost.push(VolumeDisk(0));
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.decide(false);
    scene.undecided = true;
    scene.openings[0] += 1;
    scene.disk_comes(1);
    scene.pass(2_100, 14_000);
    assert_eq!(scene.done, [(OpId(1), Err(OpError::TimedOut), true)]);
    assert_ne!(scene.mirror.unsettled.regions, 0);
}

/// A timed-out write may still land, so the comparison must wait for it.
#[test]
fn a_region_is_not_compared_while_a_timed_out_write_is_in_flight() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.writes_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.submit(1, OpKind::Write, &arena);
    let given_up = (OpId(1), Err(OpError::TimedOut), false);
    for (op, now) in (2..).zip((2_100..14_000).step_by(1_000)) {
        if !scene.done.contains(&given_up) {
            scene.digests = 0;
        }
        scene.pass(now, now + 900);
        // The disks keep answering other requests.
        let (far, out) = (4 << 20, &mut scene.out);
        let zero = OpKind::Zero { unmap: false };
        scene
            .mirror
            .submit(OpId(op), zero, far, BLOCK as u64, Payload::NONE, &[], out);
        scene.play();
    }
    assert!(scene.done.contains(&given_up));
    assert_eq!((scene.digests, scene.mirror.unsettled.regions), (0, 1));
    for stuck in std::mem::take(&mut scene.stuck) {
        scene.mirror.replied(stuck, Reply::Done, &mut scene.out);
    }
    scene.play();
    scene.pass(14_100, 18_000);
    assert_ne!(scene.digests, 0);
}

/// A read of a bad block waits while a replica that may have the block is temporarily lost.
#[test]
fn a_bad_block_is_read_from_a_replica_that_comes_back() {
    for comes_back in [true, false] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.rotten.push(VolumeDisk(0));
        scene.undecided = true;
        scene.disk_goes(2);
        scene.read(0, &arena);
        assert_eq!(scene.done, []);
        if comes_back {
            scene.disk_comes(2);
        }
        scene.decide(!comes_back);
        let result = if comes_back { Ok(()) } else { Err(OpError::Io) };
        assert_eq!(scene.done, [(OpId(0), result, true)]);
    }
}

/// A write waits for the flush of its only replica. That replica is replaced and its disk fails, so the write is resent
/// to the replacement.
#[test]
fn a_write_does_not_wait_for_the_flush_of_a_replica_that_was_replaced() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.disk_goes(2);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    scene.flushes_lost.push(VolumeDisk(0));
    scene.submit(0, OpKind::Write, &arena);
    scene.play();
    assert_eq!(scene.done, [], "a write to the only replica waits for a flush");
    scene.replace(0, 3);
    scene.config.config += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.play();
    scene.disk_comes(3);
    scene.disk_goes(1);
    assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
}

/// A read waits for a region that cannot be compared yet. A detach must still let the read complete.
#[test]
fn detach_completes_reads_that_wait_for_a_resync() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.undecided = true;
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(2_100, 14_000);
    assert_eq!(scene.done, [(OpId(0), Err(OpError::TimedOut), false)]);
    scene.read(1, &arena);
    scene.mirror.detach(&mut scene.out);
    scene.play();
    assert_eq!(scene.done.len(), 1, "the replicas may differ");
    scene.decide(true);
    assert_eq!(scene.done[1..], [(OpId(1), Ok(()), true)]);
}

fn few_versions() -> Limits {
    Limits {
        versions: 8,
        ..Limits::default()
    }
}

/// Writes are in flight during every generation change, and none fails.
#[test]
fn a_new_generation_is_taken_under_a_running_guest() {
    let mut scene = Scene::with(few_versions());
    let arena = Arena::new(1).unwrap();
    scene.guest = Some(Arena::new(1).unwrap());
    for _ in 0..20 {
        for op in 0..8 {
            scene.submit(op, OpKind::Write, &arena);
        }
        scene.play();
        scene.read(9, &arena);
    }
    assert!(scene.done.len() > 20 * 9);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
    assert!(
        scene.mirror.status().renewals >= 10,
        "{:?}",
        scene.mirror.status()
    );
    assert_eq!(scene.obeys[..2], [scene.config.generation; 2]);
    // Detach works as usual after a generation change.
    scene.mirror.detach(&mut scene.out);
    scene.play();
    assert_eq!(scene.mirror.phase(), Phase::Detached);
}

/// Requests held back for a generation change reach each disk in their original order.
#[test]
fn requests_held_for_a_new_generation_are_sent_in_order() {
    let mut scene = Scene::with(few_versions());
    let arena = Arena::new(1).unwrap();
    for op in 0..24u32 {
        let at = u64::from(op % 16) * BLOCK as u64;
        let data = arena.payload(0);
        scene.mirror.submit(
            OpId(op),
            OpKind::Write,
            at,
            BLOCK as u64,
            data,
            &[0],
            &mut scene.out,
        );
    }
    scene.play();
    assert_eq!(scene.done.len(), 24);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
    assert!(scene.mirror.status().renewals > 0);
}

/// A disk hangs with requests of the old generation outstanding. It is dropped by a proposal of the new generation, and
/// the switch stops waiting for it at once.
#[test]
fn a_silent_disk_does_not_block_a_generation_change() {
    let mut scene = Scene::with(few_versions());
    let arena = Arena::new(1).unwrap();
    scene.pass(0, 500);
    scene.silent.push(VolumeDisk(1));
    for op in 0..12 {
        // Use different blocks, so that all writes are in flight at once.
        let at = u64::from(op) * BLOCK as u64;
        scene.mirror.submit(
            OpId(op),
            OpKind::Write,
            at,
            BLOCK as u64,
            arena.payload(0),
            &[0],
            &mut scene.out,
        );
    }
    scene.pass(500, 5_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(scene.done.len(), 12);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
    assert_eq!(scene.obeys[0], scene.config.generation);
    assert!(scene.config.generation > Generation(1));
}

/// Without a quorum the owner gets no new generation. When the versions run out, I/O waits without a timeout and
/// resumes when the quorum returns.
#[test]
fn at_the_end_of_a_generation_io_waits_and_does_not_fail() {
    let mut scene = Scene::with(few_versions());
    scene.no_majority = true;
    let arena = Arena::new(1).unwrap();
    for op in 0..40 {
        scene.submit(op, OpKind::Write, &arena);
        scene.play();
    }
    let answered = scene.done.len();
    assert!(
        (8..=16).contains(&answered),
        "{answered} writes before the versions were used up"
    );
    scene.pass(0, 30_000);
    assert_eq!(scene.done.len(), answered, "no write should complete or fail");
    scene.no_majority = false;
    scene.pass(30_000, 33_000);
    assert_eq!(scene.done.len(), 40);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
}

impl Scene {
    /// Builds disk `d`'s digest of a region from `first` and the injected faults, such as rot of the first block on the
    /// second disk.
    fn digests(&self, d: usize, request: &Request) -> [ExtentDigest; EXTENTS_PER_REGION] {
        let mut extents = [ExtentDigest::default(); EXTENTS_PER_REGION];
        if matches!(request, Request::Digest { region: 0, .. }) && self.first[d].valid != 0 {
            if self.filled {
                extents.iter_mut().for_each(|extent| extent.image.valid = !0);
            }
            extents[0].image = self.first[d];
            let verify = matches!(request, Request::Digest { verify: true, .. });
            extents[0].bad = u16::from(d == 1 && self.rotted && verify) | self.bad[d];
            extents[0].unreadable = self.bad[d];
            if d == 0 && self.torn {
                (extents[0].bad, extents[0].found[0]) = (1, 0);
            }
            if d == 0 && verify && self.flicker.take() {
                (extents[0].bad, extents[0].found[0]) = (1, 99);
            }
            if d == 0 && self.unreadable && verify {
                (extents[0].bad, extents[0].unreadable) = (1, 1);
            }
        }
        let given_up = |region: u8| self.given_up[d] >> region & 1 != 0;
        if matches!(*request, Request::Digest { region, .. } if given_up(region)) {
            for extent in &mut extents {
                let unknown = !extent.image.valid;
                (extent.bad, extent.unreadable) = (extent.bad | unknown, extent.unreadable | unknown);
            }
        }
        extents
    }
}

/// The guest never reads the bad block. The scrub finds it within one period.
#[test]
fn rot_at_rest_is_found_and_repaired_by_the_scrub_alone() {
    for scrub_ms in [0, 68_000] {
        let limits = Limits {
            scrub_ms,
            ..Limits::default()
        };
        let mut scene = Scene::with(limits);
        let arena = Arena::new(1).unwrap();
        scene.submit(0, OpKind::Write, &arena);
        scene.play();
        scene.rotted = true;
        scene.pass(0, 64_500);
        let status = scene.mirror.status();
        if scrub_ms == 0 {
            assert!(scene.rotted && status.regions_verified == 0, "{status:?}");
            continue;
        }
        assert!(!scene.rotted, "{status:?}");
        assert_eq!((status.blocks_repaired, status.read_repairs), (1, 0));
        // One region per second: a round aims at 13/14 of the period.
        assert!((62..=66).contains(&status.regions_verified), "{status:?}");
        assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
    }
}
