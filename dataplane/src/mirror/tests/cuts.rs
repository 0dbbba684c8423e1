//! Tests of cuts, and of writes that wait for room.

use std::sync::Arc;

use super::*;
use crate::history::History;
use crate::planted::{Bug, holds_without};

fn writes(scene: &Scene) -> Vec<Version> {
    let epoch = |effect: &Effect| match effect {
        Effect::Send {
            request: Request::Write { epoch, .. },
            ..
        } => Some(*epoch),
        _ => None,
    };
    scene.out.iter().filter_map(epoch).collect()
}

#[test]
fn a_write_after_a_cut_goes_to_a_new_epoch_at_once_unless_the_door_is_closed() {
    let arena = Arena::new(1).unwrap();
    for door in [false, true] {
        let mut scene = Scene::settled(&arena);
        let cut = scene.mirror.cut(door, &mut scene.out).unwrap();
        scene.submit(1, OpKind::Write, &arena);
        assert_eq!(writes(&scene).len(), if door { 0 } else { 2 });
        assert_eq!(scene.mirror.open_door(cut, &mut scene.out), door);
        assert_eq!(writes(&scene), [Version(cut.0 + 1); 2]);
    }
}

#[test]
fn a_door_opens_by_itself_and_then_says_so() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    let cut = scene.mirror.cut(true, &mut scene.out).unwrap();
    scene.submit(1, OpKind::Write, &arena);
    scene.mirror.tick(2_200, &mut scene.out);
    assert_eq!(writes(&scene).len(), 2);
    assert!(!scene.mirror.open_door(cut, &mut scene.out));
}

#[test]
fn a_write_without_room_waits_only_if_snapshots_may_be_deleted_for_it() {
    let arena = Arena::new(1).unwrap();
    for has_expiring in [false, true] {
        let mut scene = Scene::settled(&arena);
        scene.config.config += 1;
        scene.config.history = Arc::new(History {
            has_expiring,
            ..History::default()
        });
        scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
        scene.no_room.extend([0, 1].map(VolumeDisk));
        scene.submit(1, OpKind::Write, &arena);
        scene.play();
        scene.no_room.clear();
        scene.pass(2_100, 2_300);
        let result = if has_expiring {
            Ok(())
        } else {
            Err(OpError::NoSpace)
        };
        assert_eq!(scene.done, [(OpId(1), result, true)]);
    }
}

#[test]
fn cuts_whose_commit_has_no_answer_do_not_block_later_ones() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    for _ in 0..40 {
        assert!(scene.mirror.cut(false, &mut scene.out).is_some());
        scene.play();
    }
}

/// Only one replica may have the first attempt, in the record of the snapshot.
#[test]
fn a_write_that_is_sent_again_across_a_cut_has_its_region_compared() {
    holds_without(Bug::ResendCrossesCut, || {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.writes_lost.push(VolumeDisk(1));
        scene.submit(1, OpKind::Write, &arena);
        scene.play();
        scene.mirror.cut(false, &mut scene.out).unwrap();
        scene.writes_lost.clear();
        let before = scene.digests;
        scene.undecided = true;
        scene.disk_goes(2);
        scene.disk_comes(2);
        scene.decide(false);
        scene.pass(2_100, 2_400);
        assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
        scene.digests > before
    });
}

/// A clone whose base has its replicas on the same two disks.
fn clone(arena: &Arena) -> Scene {
    let mut scene = Scene::settled(arena);
    scene.config.config += 1;
    scene.config.history = Arc::new(History {
        has_base: true,
        ..History::default()
    });
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    let base = crate::config::Base {
        salvage: None,
        id: crate::ids::VolumeId(9),
        layer: scene.config.head,
        epochs: History::default().epochs(Version(1)),
        shown: 1,
        chunks: scene.config.chunks.clone(),
        columns: Default::default(),
        config: 0,
    };
    scene.mirror.set_bases(vec![base], &mut scene.out);
    scene
}

/// The new owner may have written the block. A base does not know generations, so its answer proves nothing.
#[test]
fn a_replaced_owner_does_not_answer_from_the_base() {
    holds_without(Bug::BaseAnswerUnconfirmed, || {
        let arena = Arena::new(1).unwrap();
        let mut scene = clone(&arena);
        scene.mirror.set_leased(false, &mut scene.out);
        scene.sealed_by_another.push(VolumeDisk(1));
        scene.read(1, &arena);
        scene.done[0].1.is_err()
    });
}

#[test]
fn a_read_that_is_stuck_at_a_replica_of_the_base_does_not_wait_for_the_timeout() {
    let arena = Arena::new(1).unwrap();
    let mut scene = clone(&arena);
    scene.base_reads_lost.extend([0, 1].map(VolumeDisk));
    scene.read(1, &arena);
    scene.base_reads_lost.clear();
    for second in 2..9 {
        scene.submit_at(2, OpKind::Write, 4096..8192, &arena);
        scene.pass(second * 1_000 + 100, second * 1_000 + 1_000);
    }
    let read = scene.done.iter().find(|done| done.0 == OpId(1));
    assert_eq!(read.map(|done| done.1), Some(Err(OpError::Late)));
}

/// The replica that has it would clear its dirty mark, and no later owner would compare the two.
#[test]
fn a_merge_that_one_replica_lacks_does_not_become_stable() {
    holds_without(Bug::MergeStableEarly, || {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.mirror.load(ChunkNo(0));
        let key = scene.mirror.chunk_ref(ChunkNo(0), 0).key;
        let record = |(disk, n): (u16, u16)| {
            let image = crate::replica::ExtentImage {
                version: Version(1),
                valid: 1 << n,
                ..Default::default()
            };
            ((disk, key, Version(n.into()), 0), image)
        };
        scene.records = Some(super::scene::Records(
            [(0, 0), (0, 2), (1, 0), (1, 2)].map(record).into(),
        ));
        scene.writes_lost.push(VolumeDisk(1));
        let history = Arc::make_mut(&mut scene.config.history);
        (history.latest, history.unswept) = (Version(1), Some(1));
        scene.follow();
        scene.play();
        scene.submit_at(1, OpKind::Flush, 0..0, &arena);
        scene.play();
        assert_eq!((scene.stuck.len(), scene.done.len()), (1, 1));
        scene.mirror.flushes.stable() < scene.mirror.versions.last()
    });
}
