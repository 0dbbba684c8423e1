//! Tests of when data counts as lost, after power losses and damage on several disks.

use super::*;
use crate::config::{Change, Replica};
use crate::ids::{BootId, PowerId};
use crate::planted::{Bug, holds_without};

impl Scene {
    /// Power-cycles the disks before the control state commits any proposal.
    fn power_fails(&mut self, disks: &[u128]) {
        self.undecided = true;
        for &disk in disks {
            self.disk_goes(disk);
            self.power_losses[disk as usize - 1] += 1;
        }
        self.decide(false);
        for &disk in disks {
            self.disk_comes(disk);
        }
    }
}

/// Without writes, a power loss destroys nothing.
#[test]
fn an_owner_without_writes_survives_a_power_loss_of_all_disks() {
    let mut scene = Scene::new();
    scene.power_fails(&[1, 2]);
    scene.pass(0, 500);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
}

/// All replicas of chunk 0 lose power, while chunk 1 keeps one. Only unflushed writes to chunk 0 fail the volume.
#[test]
fn unflushed_writes_are_tracked_per_chunk() {
    for at in [0, 256 << 10] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::of(Limits::default(), &[&[1, 2], &[2, 3]]);
        scene.pass(0, 2_000);
        scene.submit_at(0, OpKind::Write, at..at + BLOCK as u64, &arena);
        scene.play();
        assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
        let there = scene.mirror.config().geometry.locate(at).0;
        scene.power_fails(&[1, 2]);
        scene.pass(2_100, 2_500);
        let phase = if there == 0 { Phase::Failed } else { Phase::Serving };
        assert_eq!(scene.mirror.phase(), phase);
    }
}

/// The comparison runs even without dirty marks and with unchanged boots, because the previous owner may not have
/// finished its own.
#[test]
fn each_owner_compares_all_written_chunks() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    assert_eq!(scene.digests, 0, "new replicas need no comparison");
    for opened in [0, 1] {
        scene.openings[1] += opened;
        scene.digests = 0;
        scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
        scene.disk_comes(1);
        scene.disk_comes(2);
        scene.mirror.attach(&mut scene.out);
        scene.play();
        scene.pass(0, 1_000);
        assert_ne!(scene.digests, 0, "reopened: {opened}");
    }
}

/// A resync finds that the replicas differ and is interrupted before it copies anything. Neither replica may be read.
#[test]
fn differing_replicas_are_not_read_before_their_resync() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.first[1] = Default::default();
    scene.reads_lost.push(VolumeDisk(0));
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    scene.pass(2_100, 2_200);
    assert!(!scene.stuck.is_empty(), "the copy should be in flight");
    let stable = scene.mirror.status().stable;
    scene.undecided = true;
    scene.disk_goes(2);
    scene.read(1, &arena);
    assert_eq!(scene.done, []);
    scene.reads_lost.clear();
    scene.answer_reads();
    scene.disk_comes(2);
    scene.decide(false);
    scene.pass(2_300, 4_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.first[0], scene.first[1]);
    assert!(scene.mirror.status().stable >= stable);
}

/// A replica loses records while its promotion is undecided. Then the disk of the complete replica goes down. The
/// complete replica must stay in sync.
#[test]
fn the_intact_replica_is_kept_if_another_loses_records_during_promotion() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::promoting(&arena);
    scene.openings[1] += 1;
    scene.suspect.push((VolumeDisk(1), 0));
    scene.disk_goes(2);
    scene.disk_comes(2);
    scene.disk_goes(1);
    scene.decide(true);
    scene.pass(6_100, 8_000);
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::InSync);
}

/// While the volume waits for its second chunk, the only in-sync replica of the first chunk loses power. Another
/// replica has all the data, but its promotion is undecided.
#[test]
fn no_power_loss_is_reported_if_a_replica_under_promotion_has_the_data() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1, 2], &[3]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.config.chunks.edit(0)[1].state = ReplicaState::Stale;
    scene.rebuilds = true;
    scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
    // Lock the sixth region, to delay the promotion until the control state stops deciding.
    (scene.chunk(0).locked, scene.chunk(0).check) = (1 << 5, 1 << 5);
    scene.disk_comes(1);
    scene.disk_comes(2);
    scene.mirror.attach(&mut scene.out);
    scene.play();
    scene.pass(0, 2_000);
    scene.undecided = true;
    scene.chunk(0).locked = 0;
    scene.mirror.touch(ChunkNo(0));
    scene.pass(2_100, 4_000);
    assert!(matches!(
        scene.proposed[..],
        [Proposal {
            change: Change::MarkInSync { .. },
            ..
        }]
    ));
    scene.disk_goes(1);
    scene.power_losses[0] += 1;
    scene.disk_comes(1);
    scene.pass(4_100, 4_500);
    scene.decide(true);
    scene.disk_comes(3);
    scene.pass(4_600, 6_000);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
    assert!(!scene.mirror.attachment.power_lost);
}

/// If operations wait for a region, its resync skips a rebuilding replica to which it cannot be copied at the moment.
#[test]
fn a_replica_that_was_left_out_of_a_comparison_does_not_count_as_equal() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::equal_and_rebuilding(&arena);
    // The only in-sync replica goes down, so a write times out. The rebuilding replica has the write.
    scene.disk_goes(1);
    scene.submit(1, OpKind::Write, &arena);
    scene.pass(5_100, 17_000);
    assert_eq!(scene.done, [(OpId(1), Err(OpError::TimedOut), true)]);
    scene.first[1].crcs[0] = 7;
    assert_ne!(scene.first[0].version, scene.first[1].version);
    // The disk returns with the same boot, but the block is temporarily unreadable.
    scene.unreadable = true;
    scene.disk_comes(1);
    scene.pass(17_100, 20_000);
    scene.unreadable = false;
    scene.chunk(0).locked &= !(1 << 5);
    scene.pass(20_100, 40_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    assert_eq!(scene.first[0], scene.first[1], "in-sync replicas must be equal");
}

#[test]
fn one_corrupt_read_does_not_mark_a_block_lost() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.disk_goes(2);
    scene.rebuilds = true;
    scene.first[1] = Default::default();
    // Lock the first region until the rebuild has started.
    scene.chunk(0).locked = 1;
    scene.disk_comes(2);
    scene.pass(2_100, 4_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Rebuilding);
    // Schedule the region for verification.
    scene.flicker.set(true);
    (scene.chunk(0).locked, scene.chunk(0).check) = (0, 1);
    scene.mirror.touch(ChunkNo(0));
    scene.pass(4_100, 10_000);
    assert!(!scene.flicker.get());
    assert_eq!([scene.first[0].lost, scene.first[1].lost], [0, 0]);
}

/// Two attempts to read a temporarily unreadable block are far apart.
#[test]
fn time_without_read_attempts_does_not_mark_a_block_lost() {
    for meanwhile in ["the disk is away", "the host sleeps", "others are looked at"] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.disk_goes(2);
        (scene.rebuilds, scene.unreadable) = (true, true);
        scene.first[1] = Default::default();
        scene.disk_comes(2);
        scene.pass(2_100, 2_500);
        match meanwhile {
            "the disk is away" => {
                scene.disk_goes(1);
                scene.pass(2_600, 60_000);
                scene.disk_comes(1);
            }
            "others are looked at" => {
                scene.chunk(0).locked = 1;
                scene.pass(2_600, 60_000);
                scene.chunk(0).locked = 0;
                scene.mirror.touch(ChunkNo(0));
            }
            _ => {}
        }
        scene.pass(60_100, 61_000);
        scene.unreadable = false;
        scene.pass(61_100, 70_000);
        assert_eq!([scene.first[0].lost, scene.first[1].lost], [0, 0], "{meanwhile}");
    }
}

/// A third disk reconnects repeatedly while the block stays unreadable. The rebuild must still finish.
#[test]
fn a_flapping_disk_without_the_block_does_not_reset_the_unreadable_timer() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1, 2, 3]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.disk_goes(3);
    scene.disk_goes(2);
    (scene.rebuilds, scene.unreadable) = (true, true);
    scene.first[1] = Default::default();
    scene.disk_comes(2);
    for now in (2_000..60_000).step_by(10_000) {
        scene.pass(now + 100, now + 5_000);
        scene.first[2] = Default::default();
        scene.disk_comes(3);
        scene.pass(now + 5_100, now + 10_000);
        scene.disk_goes(3);
    }
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    assert_eq!(scene.first[1].lost, 1);
}

/// The only in-sync replica cannot read a block, and may not retain its repair. A rebuilding replica is already equal
/// in that region.
#[test]
fn io_to_a_bad_block_succeeds_if_an_equal_rebuilding_replica_has_it() {
    for (kind, bytes) in [(OpKind::Read, 0..BLOCK as u64), (OpKind::Write, 512..1024)] {
        for keeps in [true, false] {
            let arena = Arena::new(1).unwrap();
            let mut scene = Scene::equal_and_rebuilding(&arena);
            scene.unreadable = true;
            if !keeps {
                scene.rotten.push(VolumeDisk(0));
            }
            scene.submit_at(1, kind, bytes.clone(), &arena);
            scene.pass(5_100, 6_000);
            assert_eq!(scene.done, [(OpId(1), Ok(()), true)], "{kind:?}, {keeps}");
        }
    }
}

/// A read meets a bad block while its region is about to be compared for another reason.
#[test]
fn a_bad_block_found_just_before_a_comparison_is_repaired() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.rotted = true;
    // The first disk is busy with one read, so the other read goes to the second disk, which also delays its reply.
    scene.reads_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.read(1, &arena);
    scene.read(2, &arena);
    assert_eq!(scene.stuck.len(), 2);
    scene.chunk(0).compare = 1;
    scene.mirror.touch(ChunkNo(0));
    scene.pass(2_100, 2_200);
    scene.reads_lost.clear();
    let read = |bad| Reply::Read {
        holes: 0,
        bad,
        lost: 0,
        crcs: [0; 16],
        absent: 0,
        crc_u: 0,
        stripe: Default::default(),
    };
    for (id, bad) in std::mem::take(&mut scene.stuck).into_iter().zip([0, 1]) {
        scene.mirror.replied(id, read(bad), &mut scene.out);
        scene.play();
    }
    scene.pass(2_300, 10_000);
    assert_eq!(scene.done.len(), 2);
    assert!(!scene.rotted, "{:?}", scene.mirror.status());
}

/// The only replica lost power during an overwrite. The new data reached the disk, but its record did not.
#[test]
fn damage_in_one_chunk_loses_no_block_of_another() {
    for damaged in [0, 1] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::of(Limits::default(), &[&[1], &[1]]);
        scene.submit(0, OpKind::Write, &arena);
        scene.pass(0, 2_000);
        scene.first[0].crcs[0] = 7;
        (scene.torn, scene.dirty) = (true, 1);
        scene.power_losses[0] += 1;
        scene.suspect.push((VolumeDisk(0), damaged));
        scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
        scene.disk_comes(1);
        scene.mirror.attach(&mut scene.out);
        scene.play();
        // The two chunks differ only in the damage.
        scene.pass(0, 3_000);
        assert_eq!(scene.mirror.status().blocks_adopted, 1);
    }
}

/// The only copy of a torn block cannot be read while its region is compared after a power loss.
#[test]
fn a_torn_block_is_adopted_once_it_can_be_read() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.first[0].crcs[0] = 7;
    (scene.torn, scene.dirty, scene.bad[0]) = (true, 1, 1);
    scene.power_losses[0] += 1;
    scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
    scene.disk_comes(1);
    scene.mirror.attach(&mut scene.out);
    scene.pass(0, 3_000);
    scene.bad[0] = 0;
    scene.pass(3_100, 5_000);
    assert_eq!(scene.mirror.status().blocks_adopted, 1);
}

/// A disk has lost records of one chunk. Its replica of another chunk is unaffected.
#[test]
fn damage_in_one_chunk_drops_no_replica_of_another() {
    for damaged in [0, 1] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::of(Limits::default(), &[&[1, 2], &[1]]);
        scene.submit(0, OpKind::Write, &arena);
        scene.pass(0, 2_000);
        scene.openings[0] += 1;
        scene.suspect.push((VolumeDisk(0), damaged));
        scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
        scene.disk_comes(1);
        scene.disk_comes(2);
        scene.mirror.attach(&mut scene.out);
        scene.play();
        scene.pass(0, 3_000);
        let stale = scene.config.chunks[0][0].state == ReplicaState::Stale;
        assert_eq!(stale, damaged == 0);
    }
}

/// Each of two replicas has a bad block that is intact on the other. One of them does not retain repairs.
#[test]
fn unique_blocks_are_copied_from_a_rotten_replica_before_it_is_dropped() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    for copy in &mut scene.first[..2] {
        copy.valid = 3;
    }
    scene.bad = [2, 1, 0];
    scene.chunk(0).replicas[1].last_repair = crate::mirror::parts::chunk::LastRepair {
        times: 2,
        at: 2_000,
        ..Default::default()
    };
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    scene.pass(2_100, 4_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    assert_eq!(scene.bad[0], 0);
}

/// Two replicas each fail to retain a different block. They are dropped only if a third replica has both blocks.
#[test]
fn rotten_replicas_that_need_each_other_stay() {
    for copies in [2, 3] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::of(Limits::default(), &[&[1, 2, 3][..copies]]);
        scene.submit(0, OpKind::Write, &arena);
        scene.pass(0, 2_000);
        for copy in &mut scene.first[..copies] {
            copy.valid = 3;
        }
        scene.bad = [1, 2, 0];
        for (replica, block) in scene.chunk(0).replicas.iter_mut().zip([0, 1]) {
            replica.last_repair = crate::mirror::parts::chunk::LastRepair {
                block,
                times: 2,
                at: 2_000,
                ..Default::default()
            };
        }
        scene.chunk(0).check = 1;
        scene.mirror.queue_work(ChunkNo(0));
        scene.pass(2_100, 4_000);
        assert_ne!(scene.digests, 0);
        let stale = scene.config.chunks[0]
            .iter()
            .filter(|replica| replica.state == ReplicaState::Stale);
        assert_eq!(stale.count(), if copies == 2 { 0 } else { 2 });
    }
}

/// A replica lost records and was then rebuilt. The other replica's disk fails while a region is unsettled.
#[test]
fn a_rebuilt_replica_is_no_longer_suspect() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.rebuilds = true;
    scene.disk_goes(2);
    scene.suspect.push((VolumeDisk(1), 0));
    scene.disk_comes(2);
    scene.suspect.clear();
    scene.pass(2_100, 6_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    scene.mirror.unsettle(ChunkNo(0), 0);
    scene.disk_goes(1);
    scene.pass(6_100, 8_000);
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::Stale);
}

/// Both replicas have lost records, and one disk is away while they are compared. It returns in another boot.
#[test]
fn a_replica_that_was_waited_for_ends_the_wait_when_it_returns() {
    // What the second disk has lost when it returns: records, its power. Then which replicas stay in sync. If the first
    // has lost records and the second unflushed writes, the guest must not go on.
    for (is_suspect, power_losses, in_sync) in [
        (true, 0, [true, true]),
        (false, 0, [false, true]),
        (true, 1, [true, false]),
        (false, 1, [true, true]),
    ] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.suspect = vec![(VolumeDisk(0), 0), (VolumeDisk(1), 0)];
        scene.digests_lost = vec![VolumeDisk(1)];
        scene.openings = [1, 1, 0];
        scene.config.generation.0 += 1;
        scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
        scene.disk_comes(1);
        scene.disk_comes(2);
        scene.mirror.attach(&mut scene.out);
        scene.play();
        scene.disk_goes(2);
        scene.submit(1, OpKind::Write, &arena);
        scene.pass(0, 5_000);
        let states = |scene: &Scene| [0, 1].map(|i| scene.config.chunks[0][i].state == ReplicaState::InSync);
        assert_eq!(states(&scene), [true, true], "the second replica is waited for");
        scene.done.clear();
        scene.digests_lost.clear();
        scene.suspect.truncate(1 + usize::from(is_suspect));
        scene.openings[1] += 1;
        scene.power_losses[1] = power_losses;
        scene.disk_comes(2);
        scene.pass(5_100, 8_000);
        let result = if is_suspect || power_losses == 0 {
            Ok(())
        } else {
            Err(OpError::Gone)
        };
        assert_eq!(scene.done, [(OpId(1), result, true)], "{in_sync:?}");
        assert_eq!(states(&scene), in_sync);
    }
}

/// All blocks of a given-up region are restored, the last one by a copy.
#[test]
fn the_given_up_mark_is_removed_only_after_a_flush() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    for copy in &mut scene.first[..2] {
        copy.valid = !0;
    }
    (scene.filled, scene.rotted, scene.given_up) = (true, true, [1, 1, 0]);
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    scene.pass(2_100, 4_000);
    assert!(!scene.rotted);
    assert_eq!(scene.given_up, [0; 3]);
}

impl Scene {
    /// Simulates the operator declaring the replicas permanently lost. `successors` are the disks that replace them.
    fn begins_lost(&mut self, successors: &[u128]) {
        self.config.config += 1;
        let incarnation = self.config.config;
        let mut replicas = self.config.chunks.edit(0);
        replicas
            .iter_mut()
            .for_each(|replica| replica.state = ReplicaState::Stale);
        replicas.truncate(2 - successors.len());
        replicas.extend(successors.iter().map(|&disk| Replica {
            disk: DiskUuid(disk),
            state: ReplicaState::InSync,
            incarnation,
            boot: BootId::default(),
            power: PowerId::default(),
            lost: true,
            past: Default::default(),
        }));
        drop(replicas);
        self.mirror.reconfigured(self.config.clone(), &mut self.out);
        self.play();
    }
}

/// The guest keeps running. The successor's disk goes down after all regions are given up but before that is committed,
/// so the progress is unknown. Waiting operations must reach no disk meanwhile.
#[test]
fn a_begins_lost_replica_is_used_only_after_all_regions_are_given_up() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.submit(1, OpKind::Write, &arena);
    scene.read(2, &arena);
    scene.undecided = true;
    scene.begins_lost(&[3]);
    scene.disk_comes(3);
    scene.pass(2_100, 2_200);
    assert_eq!(std::mem::take(&mut scene.given_up), [0, 0, !0]);
    assert_eq!(scene.done, []);
    assert_eq!(scene.newest[2], Version::ZERO);
    scene.disk_goes(3);
    scene.decide(false);
    scene.disk_comes(3);
    scene.pass(2_300, 2_400);
    assert_eq!(scene.given_up, [0, 0, !0]);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true), (OpId(2), Ok(()), true)]);
    assert_ne!(scene.newest[2], Version::ZERO);
}

/// Exactly one flush reports the loss to the guest: the waiting one, or else the next one.
#[test]
fn a_flush_fails_if_its_writes_were_lost() {
    for (waits, unflushed) in [(true, true), (false, true), (false, false)] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        if unflushed {
            scene.submit(0, OpKind::Write, &arena);
            scene.play();
            scene.done.clear();
        }
        scene.undecided = true;
        scene.disk_goes(1);
        scene.disk_goes(2);
        if waits {
            scene.flush(1);
            assert_eq!(scene.done, []);
        }
        scene.decide(false);
        scene.begins_lost(&[3]);
        scene.disk_comes(3);
        scene.pass(2_100, 2_500);
        if !waits {
            scene.flush(1);
        }
        scene.flush(2);
        let first = if unflushed { Err(OpError::Io) } else { Ok(()) };
        assert_eq!(scene.done, [(OpId(1), first, true), (OpId(2), Ok(()), true)]);
    }
}

/// The first flush was submitted before the last write completed, so its failure does not cover that write.
#[test]
fn each_lost_write_fails_a_flush_that_covers_it() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.flushes_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    scene.flush(2);
    scene.submit(3, OpKind::Write, &arena);
    scene.play();
    let written = [(OpId(1), Ok(()), true), (OpId(3), Ok(()), true)];
    assert_eq!(std::mem::take(&mut scene.done), written);
    scene.undecided = true;
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.decide(false);
    scene.flushes_lost.clear();
    scene.begins_lost(&[3]);
    scene.disk_comes(3);
    scene.pass(2_100, 2_500);
    scene.flush(4);
    scene.flush(5);
    let lost = |op| (OpId(op), Err(OpError::Io), true);
    assert_eq!(scene.done, [lost(2), lost(4), (OpId(5), Ok(()), true)]);
}

/// The guest outlives its owner, so the next owner must report the loss of the guest's unflushed writes.
#[test]
fn a_new_owner_reports_a_given_up_chunk_as_a_power_loss() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.begins_lost(&[3]);
    scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
    scene.disk_comes(3);
    scene.mirror.attach(&mut scene.out);
    scene.play();
    scene.pass(0, 1_000);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
    assert!(scene.mirror.attachment.power_lost);
}

/// Another owner may have written to the replacement replicas since the read.
#[test]
fn an_unconfirmed_read_is_repeated_if_all_its_replicas_are_replaced() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.mirror.set_leased(false, &mut scene.out);
    scene.reads_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.read(1, &arena);
    scene.silent = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.answer_reads();
    scene.undecided = true;
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.decide(false);
    scene.begins_lost(&[3]);
    assert_eq!(scene.done, []);
    scene.disk_comes(3);
    scene.pass(2_100, 2_500);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
}

/// Of two successors, one is recorded and loses its chunk before the other is recorded. If it were recreated empty, it
/// would read as all zeros.
#[test]
fn a_successor_that_lost_its_chunk_is_not_recreated_empty() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::of(Limits::default(), &[&[1], &[2], &[3]]);
    scene.submit(0, OpKind::Write, &arena);
    scene.pass(0, 2_000);
    scene.disk_goes(1);
    scene.undecided = true;
    scene.begins_lost(&[2, 3]);
    assert_eq!(scene.given_up, [0, !0, !0]);
    let first = scene.proposed.pop().expect("a proposal should be pending");
    scene.commit(&first.change);
    let recorded = Outcome::Committed(scene.config.clone());
    scene.mirror.decided(recorded, &mut scene.out);
    scene.play();
    let replicas = scene.config.chunks[0].to_vec();
    let at = replicas
        .iter()
        .position(|replica| !replica.lost)
        .expect("one replica should be recorded");
    let disk = replicas[at].disk;
    scene.config.chunks.edit(0)[at].boot = BootId::default();
    scene.disk_goes(disk.0);
    scene.disk_comes(disk.0);
    *scene.config.chunks.edit(0) = replicas;
    scene.decide(false);
    scene.pass(2_100, 3_000);
    let states = scene.config.chunks[0].iter().map(|replica| replica.state);
    assert_eq!(states.filter(|&state| state == ReplicaState::InSync).count(), 1);
}

/// The replica that is away may have other bytes under the same record. Only a new version makes it get the block later.
#[test]
fn an_extent_in_doubt_takes_a_new_version_if_a_replica_is_away() {
    holds_without(Bug::AbsentKeepsVersion, || {
        let mut scene = Scene::settled(&Arena::new(1).unwrap());
        (scene.in_doubt, scene.dirty) = (true, 1);
        scene.openings[0] += 1;
        scene.config.generation.0 += 1;
        scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
        scene.disk_comes(1);
        scene.mirror.attach(&mut scene.out);
        scene.pass(0, 60_000);
        scene.first[0].version > scene.first[1].version
    });
}
