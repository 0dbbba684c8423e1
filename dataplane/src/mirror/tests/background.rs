//! Tests of the work that needs an allowance: the order of rebuilds, and the hash pass.

use super::*;

const ONE_REGION: Allowance = Allowance { resyncs: 1, bytes: 1 };

impl Scene {
    fn allow(&mut self, allowance: Allowance) {
        self.mirror.take_spent();
        self.mirror.allow(allowance, &mut self.out);
        self.play();
    }

    fn hash(&mut self, number: u32) -> HashPass {
        self.mirror.hash_replicas(Some(number), &mut self.out);
        self.play();
        self.mirror.status().hashes.unwrap()
    }

    fn unequal(&mut self) -> [u32; 3] {
        [0, 1, 2].map(|c| self.chunk(c).unclean_regions().count_ones())
    }
}

#[test]
fn a_sweep_is_urgent_while_a_comparison_or_hashing_waits_for_it() {
    for hashes in [false, true] {
        let mut scene = Scene::of(Limits::default(), &[&[1, 2]]);
        scene.pass(0, 2_000);
        scene.allow(Allowance::default());
        scene.mirror.sweep_region(ChunkNo(0), 0);
        assert_eq!(scene.mirror.backlog(), Some(Backlog::Sweep));
        match hashes {
            true => _ = scene.hash(1),
            false => scene.mirror.verify(1, 0, &mut scene.out),
        }
        assert_eq!(scene.mirror.backlog(), Some(Backlog::UrgentSweep));
    }
}

#[test]
fn rebuilds_wait_for_an_allowance_and_finish_chunks_with_one_copy_first() {
    let mut scene = Scene::of(Limits::default(), &[&[1, 2, 3], &[1, 2], &[1, 2]]);
    scene.pass(0, 2_000);
    scene.allow(Allowance::default());
    scene.rebuilds = true;
    for c in 0..3 {
        let replica = &mut scene.config.chunks.edit(c)[1];
        (replica.state, replica.incarnation) = (ReplicaState::Stale, 2);
    }
    scene.config.config += 1;
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    scene.pass(2_100, 9_000);
    assert_eq!((scene.unequal(), scene.mirror.status().exposed), ([64; 3], 2));
    assert_eq!(
        (scene.mirror.backlog(), scene.mirror.rests_until()),
        (Some(Backlog::OneCopy), None)
    );
    for (regions, left) in [(10, [64, 54, 64]), (64, [64, 0, 54]), (64, [54, 0, 0])] {
        (0..regions).for_each(|_| scene.allow(ONE_REGION));
        assert_eq!(scene.unequal(), left);
    }
    assert_eq!(scene.mirror.backlog(), Some(Backlog::Rebuild));
}

/// The sweep may free the room without which the rebuild fails again.
#[test]
fn a_sweep_goes_before_a_rebuild_only_if_the_replica_lacked_room() {
    for lacked_room in [false, true] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        scene.allow(Allowance::default());
        scene.rebuilds = true;
        if lacked_room {
            scene.no_room.push(VolumeDisk(1));
            scene.submit(1, OpKind::Write, &arena);
        } else {
            scene.disk_goes(2);
        }
        scene.pass(2_100, 5_000);
        scene.replace(1, 3);
        scene.follow();
        scene.disk_comes(3);
        scene.pass(5_100, 6_000);
        assert_eq!(scene.mirror.backlog(), Some(Backlog::OneCopy));
        scene.mirror.sweep_region(ChunkNo(0), 9);
        scene.allow(ONE_REGION);
        assert_eq!(scene.mirror.sweeps.is_waiting(), !lacked_room);
    }
}

#[test]
fn a_repair_needs_no_allowance() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.allow(Allowance::default());
    scene.rotted = true;
    scene.chunk(0).check = 1;
    scene.mirror.queue_work(ChunkNo(0));
    scene.pass(2_100, 2_200);
    assert!(!scene.rotted);
}

#[test]
fn the_hash_pass_finds_data_that_differs_under_equal_records() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    let equal = scene.hash(1);
    assert_eq!((equal.regions_left, equal.regions_differing), (0, 0));
    assert_eq!(scene.hash(2).hash, equal.hash);
    // The scene's disks put nothing into the memory of a read. This one does.
    scene.reads_lost.push(VolumeDisk(1));
    assert_eq!(scene.hash(3).regions_left, 1);
    let resync = scene
        .mirror
        .resyncs
        .iter_mut()
        .find(|resync| resync.works())
        .unwrap();
    resync.memory.as_mut().unwrap().bytes_mut(0, 1)[7] ^= 1;
    let (holes, bad, lost, crcs) = (0, 0, 0, [0; 16]);
    let read = scene.stuck.pop().unwrap();
    scene.mirror.replied(
        read,
        Reply::Read {
            holes,
            bad,
            lost,
            crcs,
            absent: 0,
            crc_u: 0,
            stripe: Default::default(),
        },
        &mut scene.out,
    );
    let pass = scene.mirror.status().hashes.unwrap();
    assert_eq!(
        (pass.regions_left, pass.regions_differing, pass.first_differing),
        (0, 1, Some((0, 0)))
    );
}

#[test]
fn the_hash_pass_counts_a_bad_block_before_it_is_repaired() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.unreadable = true;
    assert_eq!(scene.hash(1).regions_differing, 1);
    assert!(!scene.unreadable, "it should be repaired");
    assert_eq!(scene.hash(2).regions_differing, 0);
}

#[test]
fn the_hash_pass_waits_for_a_replica_that_is_lost_meanwhile() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.reads_lost.push(VolumeDisk(1));
    assert_eq!(scene.hash(1).regions_left, 1);
    scene.disk_goes(2);
    scene.pass(2_100, 5_000);
    assert_eq!(scene.hash(1).regions_left, 1);
    (scene.rebuilds, scene.reads_lost) = (true, Vec::new());
    scene.disk_comes(2);
    scene.pass(5_100, 9_000);
    let pass = scene.hash(1);
    assert_eq!((pass.regions_left, pass.regions_differing), (0, 0));
}
