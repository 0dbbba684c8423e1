//! Tests of attach: serving I/O before all chunks are ready, and the checks that must come first.

use super::*;
use crate::config::Change;

/// The byte range of a chunk's first block.
fn at(chunk: u64) -> std::ops::Range<u64> {
    let from = chunk << 26;
    from..from + BLOCK as u64
}

impl Scene {
    /// Writes to a volume, then attaches it under a new owner with only the disks in `there` up.
    fn attached_anew(chunks: &[&[u128]], there: &[u128], limits: Limits) -> Self {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::of(Limits::default(), chunks);
        for chunk in 0..chunks.len() as u64 {
            scene.submit_at(chunk as u32, OpKind::Write, at(chunk), &arena);
        }
        scene.pass(0, 2_000);
        assert_eq!(std::mem::take(&mut scene.done).len(), chunks.len());
        scene.config.generation.0 += 1;
        scene.mirror = Mirror::new(scene.config.clone(), limits);
        for &disk in there {
            scene.disk_comes(disk);
        }
        scene.mirror.attach(&mut scene.out);
        scene.play();
        scene
    }
}

#[test]
fn an_operation_is_served_before_the_other_chunks_are_ready() {
    let arena = Arena::new(1).unwrap();
    let chunks = vec![&[1, 2][..]; 200];
    let limits = Limits {
        prepare: 1,
        ..Limits::default()
    };
    for new in [true, false] {
        let mut scene = match new {
            true => Scene::of(limits, &chunks),
            false => Scene::attached_anew(&chunks, &[1, 2], limits),
        };
        assert_eq!(scene.mirror.phase(), Phase::Serving);
        scene.submit_at(0, OpKind::Write, at(150), &arena);
        scene.play();
        assert_eq!(scene.done, [(OpId(0), Ok(()), true)], "new: {new}");
        let status = scene.mirror.status();
        assert_eq!((status.unready, status.unavailable), (198, 0), "new: {new}");
        scene.flush(1);
        assert_eq!(scene.done[1], (OpId(1), Ok(()), true));
        let nothing = if new { Version::ZERO } else { status.stable };
        assert_eq!(
            scene.mirror.status().stable,
            nothing,
            "a higher stable version would clear the dirty marks of unprepared chunks"
        );
        scene.pass(0, 25_000);
        assert_eq!(scene.mirror.status().unready, 0);
        assert_ne!(scene.mirror.status().stable, Version::ZERO);
        let recorded = |replica: &crate::config::Replica| replica.boot != Default::default();
        assert!(scene.config.chunks.iter().flatten().all(recorded));
        assert_eq!(scene.mirror.chunks.loaded(), 0, "idle chunks should be unloaded");
    }
}

/// The missing disk may have acknowledged writes of the previous owner in its cache.
#[test]
fn an_unavailable_chunk_blocks_only_its_own_operations_and_flushes() {
    let arena = Arena::new(1).unwrap();
    for power_lost in [false, true] {
        let mut scene = Scene::attached_anew(&[&[1], &[3]], &[1], Limits::default());
        scene.submit_at(0, OpKind::Write, at(0), &arena);
        scene.submit_at(1, OpKind::Read, at(1), &arena);
        scene.pass(0, 1_500);
        assert_eq!(scene.done, [], "the attach still waits for the missing disk");
        scene.pass(1_600, 4_000);
        assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
        assert_eq!(scene.mirror.status().unavailable, 1);
        scene.flush(2);
        scene.pass(4_100, 5_000);
        assert_eq!(scene.done.len(), 1);
        scene.power_losses[1] += u128::from(power_lost);
        scene.disk_comes(3);
        scene.pass(5_100, 5_500);
        let result = if power_lost { Err(OpError::Gone) } else { Ok(()) };
        scene.done.sort_by_key(|done| done.0);
        assert_eq!(
            scene.done[1..],
            [(OpId(1), result, true), (OpId(2), result, true)]
        );
        let phase = if power_lost { Phase::Failed } else { Phase::Serving };
        assert_eq!(scene.mirror.phase(), phase);
    }
}

/// A guest that outlived its owner must learn of the loss before its first I/O, while most chunks are unprepared.
#[test]
fn a_power_loss_is_reported_at_attach() {
    for lost in [&[][..], &[1], &[1, 2]] {
        let limits = Limits {
            prepare: 1,
            ..Limits::default()
        };
        let mut scene = Scene::attached_anew(&[&[1, 2], &[3], &[3], &[3]], &[], limits);
        assert_eq!(scene.mirror.phase(), Phase::Attaching);
        lost.iter()
            .for_each(|&disk: &u128| scene.power_losses[disk as usize - 1] += 1);
        [1, 2, 3].iter().for_each(|&disk| scene.disk_comes(disk));
        assert_eq!(scene.mirror.phase(), Phase::Serving);
        assert_eq!(scene.mirror.attachment.reported_loss, Some(lost.len() == 2));
    }
}

/// The chunk is already ready and unloaded when the disk with its stale replica comes up.
#[test]
fn a_stale_replica_is_rebuilt_if_its_disk_comes_up_during_attach() {
    let mut scene = Scene::attached_anew(&[&[1, 2], &[3]], &[1, 2, 3], Limits::default());
    scene.pass(0, 2_000);
    scene.disk_goes(2);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::Stale);
    scene.config.generation.0 += 1;
    scene.mirror = Mirror::new(scene.config.clone(), Limits::default());
    scene.rebuilds = true;
    scene.disk_comes(1);
    scene.mirror.attach(&mut scene.out);
    scene.chunk(0);
    scene.pass(0, 100);
    assert!(!scene.mirror.chunks.is_loaded(ChunkNo(0)) && scene.mirror.phase() == Phase::Attaching);
    scene.disk_comes(2);
    scene.disk_comes(3);
    scene.pass(200, 4_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
}

/// A promotion records the disk's power cycle. If this owner died after it, the next one would see no loss.
#[test]
fn no_replica_is_promoted_before_a_power_loss_is_reported() {
    for power_lost in [false, true] {
        let mut scene = Scene::attached_anew(&[&[1, 2], &[3]], &[1, 2, 3], Limits::default());
        scene.pass(0, 2_000);
        scene.disk_goes(2);
        scene.config.generation.0 += 1;
        let limits = Limits {
            attach_wait_ms: 10_000,
            ..Limits::default()
        };
        scene.mirror = Mirror::new(scene.config.clone(), limits);
        scene.rebuilds = true;
        scene.power_losses[0] += u128::from(power_lost);
        [1, 2].iter().for_each(|&disk| scene.disk_comes(disk));
        scene.mirror.attach(&mut scene.out);
        scene.chunk(0);
        scene.pass(0, 5_000);
        assert_eq!(scene.mirror.phase(), Phase::Attaching);
        let state = |scene: &Scene| scene.config.chunks[0][1].state;
        let expected = [ReplicaState::InSync, ReplicaState::Rebuilding][usize::from(power_lost)];
        assert_eq!(state(&scene), expected);
        scene.disk_comes(3);
        scene.pass(5_100, 7_000);
        assert_eq!(scene.mirror.attachment.reported_loss, Some(power_lost));
        assert_eq!(state(&scene), ReplicaState::InSync);
    }
}

impl Scene {
    /// Like `attached_anew`, but the first disk has lost power if `power_lost` is set. One chunk is only on the third
    /// disk.
    fn of_which_one_lost_power(power_lost: bool, there: &[u128]) -> Self {
        let limits = Limits {
            prepare: 1,
            ..Limits::default()
        };
        let mut chunks = vec![&[1, 2][..]; 8];
        chunks.push(&[3]);
        let mut scene = Scene::attached_anew(&chunks, &[], limits);
        let first = scene.mirror.disks().position(|disk| disk == DiskUuid(1));
        scene.power_losses[first.unwrap()] += u128::from(power_lost);
        scene.undecided = true;
        there.iter().for_each(|&disk| scene.disk_comes(disk));
        scene
    }
}

/// Only the second disk has the writes that the first disk lost.
#[test]
fn the_volume_fails_if_the_only_disk_with_its_unflushed_writes_is_dropped() {
    for (there, power_lost) in [(false, false), (false, true), (true, false), (true, true)] {
        let disks: &[u128] = if there { &[1, 2, 3] } else { &[1, 3] };
        let mut scene = Scene::of_which_one_lost_power(power_lost, disks);
        if there {
            scene.disk_goes(2);
        }
        scene.pass(0, 3_000);
        assert_eq!(scene.mirror.phase(), Phase::Serving);
        assert_eq!(scene.mirror.attachment.reported_loss, Some(false));
        scene.commit(&Change::MarkStale {
            disk: DiskUuid(2),
            chunks: (0..8).collect(),
            no_space: false,
        });
        scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
        scene.play();
        let phase = if power_lost { Phase::Failed } else { Phase::Serving };
        assert_eq!(scene.mirror.phase(), phase, "disk 2 up at attach: {there}");
    }
}

/// Otherwise the disk that lost power could later be chosen over the one that has the flushed data.
#[test]
fn flushes_wait_while_a_disk_that_lost_writes_is_in_sync() {
    for power_lost in [false, true] {
        let mut scene = Scene::of_which_one_lost_power(power_lost, &[1, 2, 3]);
        scene.flush(0);
        assert_eq!(scene.done.is_empty(), power_lost);
        scene.decide(true);
        scene.pass(0, 1_000);
        assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
    }
}

/// The disk has lost no data, and most of its chunks are still unprepared.
#[test]
fn a_disk_reconnect_during_attach_does_not_block_flushes() {
    let mut scene = Scene::of_which_one_lost_power(false, &[1, 2]);
    scene.disk_goes(2);
    scene.disk_comes(2);
    scene.disk_comes(3);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
    scene.flush(0);
    assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
}

#[test]
fn a_power_loss_after_a_flush_does_not_fail_unprepared_chunks() {
    let limits = Limits {
        prepare: 1,
        ..Limits::default()
    };
    let mut scene = Scene::attached_anew(&[&[1][..]; 100], &[1], limits);
    scene.flush(0);
    assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
    scene.disk_goes(1);
    scene.power_losses[0] += 1;
    scene.disk_comes(1);
    scene.pass(0, 1_000);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
}

/// Later requests overtake the disk's flush, and every chunk on the disk has another replica.
#[test]
fn a_disk_with_a_stuck_flush_is_abandoned_before_all_chunks_are_ready() {
    let limits = Limits {
        prepare: 1,
        ..Limits::default()
    };
    let mut scene = Scene::of(limits, &vec![&[1, 2][..]; 600]);
    scene.flushes_lost.push(VolumeDisk(1));
    scene.flush(0);
    scene.pass(0, 25_000);
    assert_eq!(scene.done, []);
    assert!(scene.mirror.status().unready > 200);
    scene.pass(25_100, 36_000);
    assert_eq!(scene.done, [(OpId(0), Ok(()), true)]);
}

/// Otherwise the end of a large volume that is reattached often would never be compared.
#[test]
fn each_owner_starts_comparing_at_a_different_chunk() {
    let limits = Limits {
        prepare: 4,
        compare_ms: 200 * 64 * 1_000,
        ..Limits::default()
    };
    let mut places = std::collections::BTreeSet::new();
    let mut scene = Scene::attached_anew(&[&[1, 2][..]; 200], &[1, 2], limits);
    for _ in 0..4 {
        scene.pass(0, 2_000);
        places.insert(scene.mirror.compares.chunks.place());
        scene.config.generation.0 += 1;
        scene.mirror = Mirror::new(scene.config.clone(), limits);
        scene.disk_comes(1);
        scene.disk_comes(2);
        scene.mirror.attach(&mut scene.out);
        scene.play();
    }
    assert_eq!(places.len(), 4, "{places:?}");
}

/// After a restart in place, the node's own disk has forgotten the stable version, and the other has its regions dirty.
#[test]
fn a_new_owner_compares_bytes_only_above_what_any_disk_knows_as_stable() {
    for (known, reads) in [(Version::new(Generation(1), 1), 0), (Version::ZERO, 2)] {
        let mut scene = Scene::attached_anew(&[&[1, 2]], &[], Limits::default());
        (scene.heard, scene.dirty) = ([Version::ZERO, known, Version::ZERO], 1);
        scene.reads_lost = vec![VolumeDisk(0), VolumeDisk(1)];
        scene.disk_comes(1);
        scene.disk_comes(2);
        scene.play();
        assert_eq!(scene.stuck.len(), reads);
    }
}

/// Going on without it would make a healthy replica stale.
#[test]
fn a_hurried_attach_waits_as_long_as_any_for_a_disk_that_can_be_reached() {
    for (is_up, expected) in [(false, [true, true]), (true, [false, true])] {
        let scene = Scene::attached_anew(&[&[1, 2]], &[1, 2], Limits::default());
        let (mut mirror, mut out) = (Mirror::new(scene.config.clone(), Limits::default()), Vec::new());
        mirror.hurry();
        if is_up {
            mirror.disk_up(crate::ids::DiskUuid(2), true, &mut out);
        }
        mirror.attach(&mut out);
        let has_waited = [1_000, 2_000].map(|now| {
            mirror.tick(now, &mut out);
            mirror.has_waited_for_replicas()
        });
        assert_eq!(has_waited, expected);
    }
}
