//! Tests of writes that a replica refuses for lack of space.

use super::*;
use crate::replica::Status;

/// The disk that accepted the write is lost before the full disk refuses it. The full disk has all acknowledged writes.
#[test]
fn a_replica_without_room_serves_when_the_one_that_took_the_write_is_dropped() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.writes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    scene.undecided = true;
    scene.disk_goes(1);
    let refused = Reply::Refused(Status::NoSpace);
    let write = scene.stuck.pop().unwrap();
    scene.mirror.replied(write, refused, &mut scene.out);
    scene.play();
    assert_eq!(scene.done, [], "either replica may be dropped");
    scene.decide(true);
    scene.read(2, &arena);
    assert_eq!(
        scene.done,
        [(OpId(1), Err(OpError::NoSpace), true), (OpId(2), Ok(()), true)]
    );
    let states = [0, 1].map(|replica| scene.config.chunks[0][replica].state);
    assert_eq!(states, [ReplicaState::Stale, ReplicaState::InSync]);
}

/// If the write failed and the promotion was committed, the replicas would differ.
#[test]
fn a_write_waits_while_the_promotion_of_the_only_replica_with_room_is_undecided() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::promoting(&arena);
    scene.no_room.push(VolumeDisk(0));
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    assert_eq!(scene.done, []);
    scene.decide(true);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    let states = [0, 1].map(|replica| scene.config.chunks[0][replica].state);
    assert_eq!(states, [ReplicaState::Stale, ReplicaState::InSync]);
}

/// The leader gives up a failed disk by itself, and the owner may hear of that before the outcome of its own proposal.
#[test]
fn a_replica_that_became_stale_during_its_promotion_gets_no_write() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::promoting(&arena);
    scene.disk_goes(2);
    scene.silent.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.play();
    assert_eq!(scene.done, []);
    scene.config.config += 2;
    scene.config.chunks.edit(0)[1].state = ReplicaState::Stale;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.play();
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
}

/// The rebuild only waits for its final flush when a write fails that only the new replica accepted.
#[test]
fn a_region_is_copied_again_after_a_failed_write_to_a_rebuilding_replica() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::equal_and_rebuilding(&arena);
    scene.flushes_lost.push(VolumeDisk(1));
    scene.submit(1, OpKind::Write, &arena);
    scene.chunk(0).locked = 0;
    scene.mirror.touch(ChunkNo(0));
    scene.pass(5_100, 6_000);
    assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    assert_eq!(scene.chunk(0).replicas[1].clean, !0);
    scene.no_room.push(VolumeDisk(0));
    scene.submit(2, OpKind::Write, &arena);
    scene.play();
    assert_eq!(scene.done[1..], [(OpId(2), Err(OpError::NoSpace), true)]);
    scene.flushes_lost.clear();
    for flush in std::mem::take(&mut scene.stuck) {
        scene.mirror.replied(flush, Reply::Done, &mut scene.out);
    }
    scene.play();
    scene.pass(6_100, 8_000);
    assert_eq!(scene.config.chunks[0][1].state, ReplicaState::InSync);
    assert_eq!(scene.first[0], scene.first[1]);
}

/// Each replica repairs a block of the other. The resync outlasts the refusal, since the rebuilding replica answers later.
#[test]
fn a_repair_that_the_last_replica_has_no_room_for_is_retried() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::equal_and_rebuilding(&arena);
    (scene.first[0].valid, scene.first[1].valid) = (0b11, 0b11);
    scene.bad = [0b01, 0b10, 0];
    scene.installs_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    scene.mirror.check_region((ChunkNo(0), 0));
    scene.pass(5_100, 5_100);
    let [last, rebuilding] = scene.stuck[..] else {
        panic!("both replicas should be repaired: {:?}", scene.stuck);
    };
    let refused = Reply::Refused(Status::NoSpace);
    scene.mirror.replied(last, refused, &mut scene.out);
    assert!(scene.mirror.agenda.put_off.contains(ChunkNo(0)));
    scene.mirror.replied(rebuilding, Reply::Done, &mut scene.out);
    scene.installs_lost.clear();
    scene.pass(5_200, 7_000);
    assert_eq!(scene.bad, [0; 3]);
    assert_eq!(scene.config.chunks[0][0].state, ReplicaState::InSync);
}

#[test]
fn discards_stop_short_of_each_fill_that_refuses_or_deletes_something() {
    let spare = |used: u64| used + crate::mirror::parts::disk::Room::spare_for_discards(1_000 - used, 1_000);
    assert_eq!([0, 845, 850, 890].map(spare), [840, 845, 880, 890]);
}
