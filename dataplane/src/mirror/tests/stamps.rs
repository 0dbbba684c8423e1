//! Tests of what waits for a stamp.

use std::sync::Arc;

use super::*;
use crate::stamp::Stamp;
use crate::store::MinSeal;

/// Commits a change with a new stamp. Returns the requests that carry it, which are not answered yet.
fn renew(scene: &mut Scene, change: impl Fn(&mut VolumeConfig)) -> Vec<Effect> {
    change(&mut scene.config);
    scene.config.config += 1;
    scene.config.stamp = Stamp {
        config: scene.config.config,
        digest: 7,
    };
    scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
    let stamp = scene.config.stamp.pack();
    let is_stamp = |effect: &mut Effect| matches!(effect, Effect::Send { request: Request::Stamp, header, .. } if header.stable == stamp);
    scene.out.extract_if(.., is_stamp).collect()
}

#[test]
fn a_disk_is_changed_only_after_its_stamp_unless_a_snapshot_was_taken() {
    let arena = Arena::new(1).unwrap();
    for is_deleted in [false, true] {
        let mut scene = Scene::settled(&arena);
        let before = scene.newest;
        let stamps = renew(&mut scene, |config| match is_deleted {
            true => Arc::make_mut(&mut config.history).unswept = Some(9),
            false => Arc::make_mut(&mut config.history).retained.push(before[0]),
        });
        scene.submit_at(1, OpKind::Write, 9 << 20..(9 << 20) + BLOCK as u64, &arena);
        scene.play();
        assert_eq!((stamps.len(), scene.newest == before), (2, is_deleted));
        (scene.out, scene.undecided) = (stamps, true);
        scene.play();
        assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    }
}

#[test]
fn what_a_stale_replica_releases_is_acknowledged_only_after_the_stamp() {
    let arena = Arena::new(1).unwrap();
    for (kind, len) in [(OpKind::Write, BLOCK as u64), (OpKind::Flush, 0)] {
        let mut scene = Scene::of(Limits::default(), &[&[1, 2, 3]]);
        scene.submit(0, OpKind::Write, &arena);
        scene.play();
        scene.done.clear();
        scene.silent.push(VolumeDisk(2));
        scene.submit_at(1, kind, 0..len, &arena);
        scene.play();
        scene.undecided = true;
        scene.mirror.disk_down(DiskUuid(3), &mut scene.out);
        let stamps = renew(&mut scene, |config| {
            config.chunks.edit(0)[2].state = ReplicaState::Stale
        });
        scene.play();
        assert_eq!(scene.done, [], "{kind:?}");
        scene.out = stamps;
        scene.play();
        assert_eq!(scene.done, [(OpId(1), Ok(()), true)]);
    }
}

/// If `is_in_flight` is true, the owner hears the news before the disk's refusal.
#[test]
fn a_seal_below_the_minimum_is_repeated_when_the_owner_has_caught_up() {
    for (generations, is_in_flight) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut scene = Scene::new();
        scene.out = renew(&mut scene, |_| {});
        scene.play();
        let mut next = scene.config.clone();
        next.config += 1;
        next.generation.0 += generations;
        next.stamp.config += 1 - generations;
        scene.min_seal = Some(MinSeal {
            generation: next.generation,
            stamp: next.stamp,
        });
        scene.undecided = true;
        scene.disk_goes(1);
        scene.mirror.disk_up(DiskUuid(1), true, &mut scene.out);
        if !is_in_flight {
            scene.play();
        }
        assert!(!scene.mirror.disks[0].sealed);
        match generations {
            0 => scene.mirror.reconfigured(next, &mut scene.out),
            _ => scene.mirror.renewed(next, &mut scene.out),
        }
        scene.play();
        assert!(scene.mirror.disks[0].sealed, "{generations} {is_in_flight}");
    }
}
