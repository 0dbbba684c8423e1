//! Volumes that share the allowance of one reactor.

use super::*;
use crate::ids::VolumeIndex;
use crate::pace::Shares;

/// A volume on these disks that has work of a class, and no allowance.
fn waiting(disks: &[u128], backlog: Backlog) -> Scene {
    let mut scene = Scene::of(Limits::default(), &[disks]);
    scene.pass(0, 2_000);
    scene.mirror.allow(Allowance::default(), &mut scene.out);
    if matches!(backlog, Backlog::Sweep | Backlog::UrgentSweep) {
        (0..64).for_each(|region| scene.mirror.sweep_region(ChunkNo(0), region));
    }
    match backlog {
        Backlog::OneCopy | Backlog::Rebuild => {
            let replica = &mut scene.config.chunks.edit(0)[1];
            (replica.state, replica.incarnation, scene.rebuilds) = (ReplicaState::Stale, 2, true);
        }
        Backlog::Sweep => {}
        Backlog::UrgentSweep | Backlog::Hashing => scene.mirror.hash_replicas(Some(1), &mut scene.out),
        Backlog::Verifying => scene.mirror.verify(1, 0, &mut scene.out),
    }
    scene.follow();
    scene.pass(2_100, 9_000);
    assert_eq!(scene.mirror.backlog(), Some(backlog));
    scene
}

/// A tick of the reactor with one resync. One byte is enough for one region. Returns what counts against the rate.
fn tick(shares: &mut Shares, scenes: &mut [Scene], bytes: u64) -> u64 {
    shares.begin();
    for (scene, n) in scenes.iter_mut().zip(0..) {
        shares.note(VolumeIndex(n), &mut scene.mirror);
    }
    let spent = shares.spent();
    shares.give(Allowance { resyncs: 1, bytes }, 0, |index, part| {
        let scene = &mut scenes[usize::from(index.0)];
        scene.mirror.allow(part, &mut scene.out);
        scene.mirror.is_copying()
    });
    scenes.iter_mut().for_each(Scene::play);
    spent
}

#[test]
fn a_verification_keeps_its_pace_beside_the_work_of_an_unavailable_volume() {
    for backlog in [Backlog::UrgentSweep, Backlog::Sweep, Backlog::Hashing] {
        let mut scenes = [backlog, Backlog::Verifying].map(|backlog| waiting(&[1, 2], backlog));
        scenes[0].disk_goes(1);
        scenes[0].disk_goes(2);
        let mut shares = Shares::new();
        for _ in 0..10 {
            tick(&mut shares, &mut scenes, 1);
            assert_ne!(tick(&mut shares, &mut scenes, 0), 0, "beside {backlog:?}");
        }
        assert_eq!(scenes[0].mirror.backlog(), Some(backlog));
        assert_eq!(scenes[1].mirror.verification().next, Some(10));
    }
}

#[test]
fn a_stalled_sweep_takes_its_rank_back_even_while_the_rate_is_used_up() {
    let mut scenes = [Backlog::Sweep, Backlog::Verifying].map(|backlog| waiting(&[1, 2], backlog));
    let mut shares = Shares::new();
    scenes[0].mirror.load(ChunkNo(0));
    scenes[0].mirror.pause(ChunkNo(0));
    tick(&mut shares, &mut scenes, 1);
    scenes[0].pass(9_100, 10_000);
    for (bytes, left) in [(0, 63), (0, 63), (1, 62)] {
        tick(&mut shares, &mut scenes, bytes);
        assert_eq!(scenes[0].mirror.sweeps.len(), left);
        assert_eq!(scenes[1].mirror.verification().next, Some(1));
    }
}

#[test]
fn a_sweep_keeps_its_share_while_comparisons_have_all_resyncs() {
    let mut scenes = [waiting(&[1, 2], Backlog::Sweep)];
    let scene = &mut scenes[0];
    scene.mirror.load(ChunkNo(0));
    (32..36).for_each(|region| scene.mirror.check_region((ChunkNo(0), region)));
    // As in a reactor, the allowance comes before any reply to the requests of the tick.
    scene.mirror.tick(9_100, &mut scene.out);
    tick(&mut Shares::new(), &mut scenes, 1);
    assert_eq!(scenes[0].mirror.sweeps.len(), 63);
}

#[test]
fn due_work_uses_up_no_rate_of_more_urgent_work() {
    use Backlog::{OneCopy, Rebuild, Sweep, UrgentSweep};
    for (backlogs, is_crowded, counted) in [
        ([OneCopy, Rebuild], false, 1),
        ([OneCopy, OneCopy], false, 11),
        ([UrgentSweep, Sweep], false, 1),
        ([Sweep, Sweep], true, 1),
        ([Sweep, Sweep], false, 11),
    ] {
        let mut scenes = backlogs.map(|backlog| match backlog {
            Rebuild => waiting(&[1, 2, 3], backlog),
            _ => waiting(&[1, 2], backlog),
        });
        scenes[0].mirror.crowding.until = if is_crowded { u64::MAX } else { 0 };
        let mut shares = Shares::new();
        tick(&mut shares, &mut scenes, 0);
        // The first volume has the allowance, so all that the second copies was due.
        scenes[0].mirror.sync_queue.spent = 1;
        scenes[1].mirror.sync_queue.spent = 10;
        assert_eq!(tick(&mut shares, &mut scenes, 0), counted, "{backlogs:?}");
    }
}
