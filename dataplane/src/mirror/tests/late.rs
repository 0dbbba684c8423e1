//! Tests with a hung disk or a single hung request. Work that does not need the reply must continue. The disk is not
//! reported down meanwhile, so it keeps the buffers of its requests.

use super::*;
use crate::ids::REGIONS_PER_CHUNK;

/// The first disk hangs. Its read is retried on the other disk, with a new buffer.
#[test]
fn a_read_does_not_wait_for_a_disk_that_hangs() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.silent.push(VolumeDisk(0));
    scene.read(1, &arena);
    scene.pass(2_100, 8_000);
    assert_eq!(scene.done, [(OpId(1), Err(OpError::Late), false)]);
    scene.read(2, &arena);
    assert_eq!(scene.done[1..], [(OpId(2), Ok(()), true)]);
    assert!(
        !scene.mirror.is_quiet(),
        "the hung disk still holds the buffer of the first read"
    );
    scene.disk_goes(1);
    assert!(scene.mirror.is_quiet());
}

/// Unaligned writes complete although their edge reads hang, even if there are more writes than edge buffers.
#[test]
fn an_edge_is_read_elsewhere_when_its_disk_hangs() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.silent.push(VolumeDisk(0));
    let edges = u32::from(Limits::default().edges);
    for op in 0..2 * edges {
        let at = u64::from(op) * BLOCK as u64 + 512;
        scene.submit_at(op, OpKind::Write, at..at + 1024, &arena);
    }
    scene.play();
    scene.pass(2_100, 8_000);
    assert_eq!(scene.done.len(), 2 * edges as usize);
    assert!(scene.done.iter().all(|(_, result, _)| result.is_ok()));
    // The stuck reads finally end, which frees their buffers.
    scene.disk_goes(1);
    assert!(scene.mirror.is_quiet());
    assert_eq!(scene.mirror.edges.late(), 0);
}

/// A disk hangs while regions are compared after a crash, with a limit of one resync.
#[test]
fn regions_are_made_equal_while_a_disk_hangs() {
    let limits = Limits {
        sync: 1,
        ..Limits::default()
    };
    let mut scene = Scene::with(limits);
    let arena = Arena::new(1).unwrap();
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.undecided = true;
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.decide(false);
    (scene.openings, scene.dirty) = ([1, 1, 0], 3);
    scene.digests_lost.push(VolumeDisk(1));
    scene.disk_comes(1);
    scene.disk_comes(2);
    scene.read(1, &arena);
    scene.pass(2_100, 8_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(scene.done[1..], [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.mirror.status().regions_unsettled, 0);
}

/// A disk answers all requests except one write. That write must still succeed.
#[test]
fn a_write_stuck_on_one_of_two_disks_succeeds() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.mirror.limits = Limits::default();
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    for now in (2_100..36_000).step_by(1_000) {
        scene.busy(now);
    }
    assert!(scene.done.contains(&(OpId(1), Ok(()), false)), "{:?}", scene.done);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
}

/// The write waits for two slow flushes on one disk while other requests overtake it.
#[test]
fn a_write_delayed_by_flushes_does_not_drop_the_replica() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.mirror.limits = Limits::default();
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    for now in (2_100..20_000).step_by(1_000) {
        scene.busy(now);
    }
    for id in std::mem::take(&mut scene.stuck) {
        scene.mirror.replied(id, Reply::Done, &mut scene.out);
    }
    scene.play();
    assert!(scene.done.contains(&(OpId(1), Ok(()), true)), "{:?}", scene.done);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
}

/// The whole disk is abandoned at once, instead of each replica at its next write.
#[test]
fn a_disk_that_completes_no_writes_is_abandoned() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1, 2], &[1, 2]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    for now in (2_100..36_000).step_by(1_000) {
        // Both disks are asked for digests.
        scene.chunk(1).check = 2;
        scene.mirror.queue_work(ChunkNo(1));
        scene.pass(now, now + 900);
    }
    assert!(scene.done.contains(&(OpId(1), Ok(()), false)), "{:?}", scene.done);
    assert_eq!(scene.config.chunks[1][1].state, ReplicaState::Stale);
}

/// A disk answers all requests except one read. That read must succeed on a retry.
#[test]
fn a_read_stuck_on_one_of_two_disks_is_retried_on_the_other() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.reads_lost.push(VolumeDisk(0));
    scene.read(1, &arena);
    for now in (2_100..12_000).step_by(1_000) {
        scene.busy(now);
    }
    assert!(scene.done.contains(&(OpId(1), Err(OpError::Late), false)));
    scene.read(2, &arena);
    assert!(scene.done.contains(&(OpId(2), Ok(()), true)));
}

impl Scene {
    /// Answers the stuck reads.
    pub(super) fn answer_reads(&mut self) {
        for id in std::mem::take(&mut self.stuck) {
            let reply = Reply::Read {
                holes: 0,
                bad: 0,
                lost: 0,
                crcs: [0; 16],
                absent: 0,
                crc_u: 0,
                stripe: Default::default(),
            };
            self.mirror.replied(id, reply, &mut self.out);
        }
        self.play();
    }

    /// Runs one second in which the disks complete an unrelated request.
    fn busy(&mut self, now: u64) {
        let (far, zero) = (self.config.size - BLOCK as u64, OpKind::Zero { unmap: false });
        let out = &mut self.out;
        let op = OpId(100 + (now / 1_000 % 100) as u32);
        self.mirror
            .submit(op, zero, far, BLOCK as u64, Payload::NONE, &[], out);
        self.play();
        self.pass(now, now + 900);
    }
}

/// A resync continues without the replica whose read is stuck. That replica is rebuilt later, with the read still
/// outstanding.
#[test]
fn a_resync_does_not_wait_for_a_stuck_request_on_a_busy_disk() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1, 2, 3], &[1, 2]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.first[2] = Default::default();
    scene.reads_lost.push(VolumeDisk(0));
    scene.rebuilds = true;
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    for now in (2_100..12_000).step_by(1_000) {
        scene.busy(now);
    }
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::Stale);
    assert_eq!(scene.first[1], scene.first[2]);
    scene.read(9, &arena);
    assert!(scene.done.contains(&(OpId(9), Ok(()), true)));
    scene.reads_lost.clear();
    for now in (12_100..80_000).step_by(1_000) {
        scene.busy(now);
    }
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::InSync);
    scene.answer_reads();
}

/// One replica has a bad block, and a request to the good replica hangs: a guest read (after or before trying the bad
/// replica), or the read or digest of a resync. The disk is finally abandoned, so that the region does not stay
/// blocked.
#[test]
fn the_only_good_copy_of_a_block_is_not_dropped_for_a_late_reply() {
    for case in [
        "bad block met",
        "good copy asked first",
        "compared",
        "digest missed",
    ] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.mirror.limits = Limits::default();
        scene.unreadable = true;
        scene.reads_lost.push(VolumeDisk(1));
        match case {
            "bad block met" => scene.read(1, &arena),
            "good copy asked first" => {
                // The other disk is busy with another read.
                scene.reads_lost.push(VolumeDisk(0));
                scene.read(1, &arena);
                scene.read(2, &arena);
                scene.reads_lost.pop();
                let good = scene.stuck.pop();
                scene.answer_reads();
                scene.stuck.extend(good);
            }
            _ => {
                if case == "digest missed" {
                    scene.digests_lost.push(VolumeDisk(1));
                }
                scene.chunk(0).check = 1;
                scene.mirror.queue_work(ChunkNo(0));
            }
        }
        for now in (2_100..24_000).step_by(1_000) {
            scene.busy(now);
        }
        assert_ne!(scene.stuck, []);
        assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync, "{case}");
        assert!(!scene.mirror.disks[1].abandoned);
        for now in (24_100..50_000).step_by(1_000) {
            scene.busy(now);
        }
        assert!(scene.mirror.disks[1].abandoned, "{case}");
        scene.submit_at(9, OpKind::Read, 2 * BLOCK as u64..3 * BLOCK as u64, &arena);
        scene.pass(50_000, 51_000);
        assert!(scene.done.contains(&(OpId(9), Ok(()), true)), "{case}");
    }
}

/// A hung disk is dropped and another takes its place. A write stuck on the old disk must not affect the new replica.
#[test]
fn a_replica_is_rebuilt_while_a_write_to_its_predecessor_hangs() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.silent.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.pass(2_100, 6_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), false)]);
    scene.rebuilds = true;
    scene.replace(1, 3);
    scene.config.config += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.disk_comes(3);
    scene.pass(6_100, 9_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    scene.read(2, &arena);
    assert_eq!(scene.done[1..], [(OpId(2), Ok(()), true)]);
}

/// A write waits for the flush of the last replica, whose disk reconnects. The write is resent although it is still
/// outstanding on a dropped disk.
#[test]
fn a_write_is_resent_while_still_outstanding_on_a_dropped_disk() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.silent.push(VolumeDisk(1));
    scene.flushes_lost.push(VolumeDisk(0));
    scene.submit(1, OpKind::Write, &arena);
    scene.pass(2_100, 5_300);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(scene.done, []);
    scene.disk_goes(1);
    scene.flushes_lost.clear();
    scene.disk_comes(1);
    scene.pass(5_400, 6_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), false)]);
}

/// No replica is reachable. A running guest gets the full timeout; a guest that is being stopped gets the short one.
#[test]
fn a_read_gets_the_full_timeout_unless_timeouts_are_shortened() {
    for short_timeouts in [false, true] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.mirror.limits = Limits::default();
        scene.undecided = true;
        scene.disk_goes(1);
        scene.disk_goes(2);
        scene.mirror.shorten_timeouts(short_timeouts);
        scene.read(1, &arena);
        scene.pass(2_100, 60_000);
        assert_eq!(!scene.done.is_empty(), short_timeouts);
        scene.pass(60_100, 130_000);
        assert_eq!(scene.done, [(OpId(1), Err(OpError::TimedOut), true)]);
    }
}

/// No disk has room for a new volume, until another one is deleted.
#[test]
fn replica_creation_is_retried_until_there_is_room() {
    let mut scene = Scene::new();
    for replica in scene.config.chunks.edit(0).iter_mut() {
        (replica.boot, replica.power) = Default::default();
    }
    scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
    scene.full = true;
    scene.disk_comes(1);
    scene.disk_comes(2);
    scene.mirror.attach(&mut scene.out);
    scene.play();
    scene.pass(0, 3_000);
    assert_eq!(scene.mirror.status().unavailable, 1);
    scene.full = false;
    scene.pass(3_100, 5_000);
    assert_eq!(scene.mirror.status().unready, 0);
}

/// The volume can move to another node. Its memory stays allocated until the disk is down.
#[test]
fn detach_completes_while_a_disk_hangs() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.silent.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.read(2, &arena);
    scene.pass(2_100, 6_000);
    scene.mirror.detach(&mut scene.out);
    scene.play();
    assert_eq!(scene.mirror.phase(), Phase::Detached);
    assert!(!scene.mirror.is_quiet());
    scene.disk_goes(2);
    assert!(scene.mirror.is_quiet());
}

/// A block of the only in-sync replica is unreadable during a rebuild. A transient error loses nothing. After a
/// permanent one, the other blocks are still copied.
#[test]
fn a_block_is_lost_only_if_it_stays_unreadable() {
    for stays in [false, true] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.disk_goes(2);
        (scene.rebuilds, scene.unreadable) = (true, true);
        scene.first[1] = Default::default();
        scene.disk_comes(2);
        scene.pass(2_100, 12_000);
        let lost = |scene: &Scene| [scene.first[0].lost, scene.first[1].lost];
        assert_eq!(lost(&scene), [0, 0]);
        scene.unreadable = stays;
        scene.pass(12_100, 40_000);
        assert_eq!(lost(&scene), if stays { [1, 1] } else { [0, 0] });
        assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    }
}

/// Two short periods in which the only copy is unreadable do not add up, even if the chunk has other resync work in
/// between.
#[test]
fn a_successful_read_resets_the_unreadable_timer() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.rebuilds = true;
    // Keep one region locked throughout.
    (scene.chunk(0).locked, scene.chunk(0).check) = (1 << 5, 1 << 5);
    for start in [2_100, 42_100] {
        scene.disk_goes(2);
        scene.first[1] = Default::default();
        scene.unreadable = true;
        scene.disk_comes(2);
        scene.pass(start, start + 10_000);
        assert_eq!([scene.first[0].lost, scene.first[1].lost], [0, 0]);
        scene.unreadable = false;
        scene.pass(start + 10_000, start + 39_900);
        assert_eq!(scene.first[0], scene.first[1]);
        assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Rebuilding);
    }
}

/// A scrub that is behind schedule marks regions as fast as they are verified. Every region must still be picked.
#[test]
fn no_region_is_starved() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    let mut had = 0;
    for _ in 0..REGIONS_PER_CHUNK {
        scene.chunk(0).check = !0;
        scene.mirror.queue_work(ChunkNo(0));
        let (_, region, _) = scene.mirror.pick().unwrap();
        had |= 1u64 << region;
    }
    assert_eq!(had, !0);
}

/// All reads stuck at the disk are retried, not only the first.
#[test]
fn every_stuck_read_of_a_chunk_is_retried() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1, 2], &[1, 2]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.reads_lost.push(VolumeDisk(0));
    // The reads alternate between the disks, because each goes to the least loaded one.
    for op in 0..4 {
        let at = u64::from(op) * BLOCK as u64;
        scene.submit_at(op, OpKind::Read, at..at + BLOCK as u64, &arena);
    }
    scene.play();
    for now in (2_100..12_000).step_by(1_000) {
        scene.busy(now);
    }
    for op in [0, 2] {
        assert!(
            scene.done.contains(&(OpId(op), Err(OpError::Late), false)),
            "{op}"
        );
    }
}

/// A digest request that is stuck on the old replica cannot modify the new one.
#[test]
fn a_replica_is_rebuilt_while_a_digest_of_its_predecessor_hangs() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.digests_lost.push(VolumeDisk(1));
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    scene.pass(2_100, 6_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    scene.rebuilds = true;
    scene.replace(1, 3);
    scene.config.config += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.disk_comes(3);
    scene.pass(6_100, 8_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
}

/// A disk that answers reads and writes but no flushes is abandoned, if another disk has all its data.
#[test]
fn a_flush_stuck_on_one_of_two_disks_succeeds() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.mirror.limits = Limits::default();
    scene.flushes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.flush(2);
    for now in (2_100..40_000).step_by(1_000) {
        scene.busy(now);
    }
    assert!(scene.done.contains(&(OpId(2), Ok(()), true)));
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
}

/// The disk is overloaded but answers in order, so it is not faulty.
#[test]
fn a_disk_that_is_only_slow_keeps_its_replicas() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.writes_lost.push(VolumeDisk(1));
    for second in 0..20u64 {
        let at = second * BLOCK as u64;
        let bytes = at..at + BLOCK as u64;
        scene.submit_at(second as u32 + 1, OpKind::Write, bytes, &arena);
        scene.play();
        if second % 5 < 3 {
            let oldest = scene.stuck.remove(0);
            scene.mirror.replied(oldest, Reply::Done, &mut scene.out);
            scene.play();
        }
        scene.pass(2_000 + second * 1_000, 2_900 + second * 1_000);
    }
    assert_eq!(scene.stuck.len(), 8, "the backlog should be eight seconds");
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
}

/// The volume's only write waits behind flushes of other volumes on the same disk.
#[test]
fn a_disk_busy_with_other_volumes_gets_a_longer_timeout() {
    for (works_until, gone_at) in [(10_000, 12), (60_000, 32)] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.mirror.limits = Limits::default();
        scene.silent.push(VolumeDisk(1));
        scene.submit(1, OpKind::Write, &arena);
        let mut gone = None;
        for now in (2_100..40_000).step_by(100) {
            scene.mirror.at_work(VolumeDisk(1), now.min(works_until));
            scene.pass(now, now);
            if scene.config.chunks[0][1].state == ReplicaState::Stale {
                gone.get_or_insert(now / 1_000);
            }
        }
        assert_eq!(gone, Some(gone_at));
    }
}

/// After a process pause, the owner sees the clock jump before it sees the replies that arrived meanwhile.
#[test]
fn an_owner_pause_does_not_drop_a_replica() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.reads_lost.push(VolumeDisk(0));
    scene.read(1, &arena);
    scene.pass(200_000, 200_000);
    scene.answer_reads();
    scene.pass(200_100, 201_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::InSync);
}

/// Requests of a fenced owner would go unanswered, and the driver waits until none is outstanding.
#[test]
fn a_fenced_owner_sends_no_requests() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    scene.config.generation.0 += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.play();
    let flushes = scene.flushes;
    scene.pass(2_100, 6_000);
    assert_eq!(scene.mirror.phase(), Phase::Fenced);
    assert_eq!(scene.flushes, flushes);
    assert!(scene.mirror.is_quiet());
}

/// The rebuild continues on the same disk when it returns, instead of moving to another disk.
#[test]
fn a_silent_disk_keeps_its_rebuilding_replica() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.disk_goes(2);
    (scene.rebuilds, scene.first[1]) = (true, Default::default());
    scene.digests_lost.push(VolumeDisk(1));
    scene.disk_comes(2);
    scene.pass(2_100, 12_000);
    assert!(!scene.mirror.disks[1].sealed, "the disk should be abandoned");
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Rebuilding);
}
