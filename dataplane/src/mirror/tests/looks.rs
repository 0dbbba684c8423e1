//! Checks that the number of chunk accesses per event depends on the changed chunks, not on the size of the volume.

use super::scene::Scene;
use super::*;
use crate::config::VolumeConfig;

/// Chunks of the smallest volume.
const SMALL: usize = 100;

/// A volume in service. Five chunks have a replica on the third disk; all others are on the first two.
fn volume(chunks: usize) -> Scene {
    let limits = Limits {
        io_timeout_ms: 10_000,
        compare_ms: 1_000_000_000,
        ..Limits::default()
    };
    let on: Vec<&[u128]> = (0..chunks)
        .map(|c| {
            if c % 20 == 7 && c < SMALL {
                &[1, 3][..]
            } else {
                &[1, 2]
            }
        })
        .collect();
    let mut scene = Scene::of(limits, &on);
    scene.rebuilds = true;
    scene.pass(0, 4_000);
    assert_eq!(scene.mirror.phase(), Phase::Serving);
    assert_eq!(scene.mirror.status().unavailable, 0);
    scene
}

fn looks(scene: &mut Scene, event: impl FnOnce(&mut Scene)) -> u64 {
    let before = scene.mirror.chunks.looks.get();
    event(scene);
    scene.mirror.chunks.looks.get() - before
}

/// Checks all chunks, however many there are.
#[cfg(debug_assertions)]
fn audit(scene: &mut Scene) {
    // Large volumes are audited only every 4096th time. Make the next audit such a one.
    scene.mirror.agenda.audits = 4095;
    scene.mirror.audit();
}

fn config_with_another_copy(scene: &Scene) -> VolumeConfig {
    let mut config = scene.config.clone();
    let mut replica = config.chunks[0][0];
    (replica.disk, replica.state, replica.incarnation) =
        (DiskUuid(3), ReplicaState::Stale, config.config + 1);
    config.chunks.edit(0).push(replica);
    config.config += 1;
    config
}

/// An audit after each event also checks that no other chunk has unlisted work.
#[test]
fn an_event_accesses_only_the_chunks_that_it_changes() {
    let arena = Arena::new(1).unwrap();
    type Event<'a> = (&'a str, Box<dyn Fn(&mut Scene) + 'a>);
    let events: Vec<Event<'_>> = vec![
        (
            "a write, a flush and a read",
            Box::new(|scene| {
                scene.submit(0, OpKind::Write, &arena);
                scene.play();
                scene.flush(1);
                scene.submit(2, OpKind::Read, &arena);
                scene.play();
                assert_eq!(scene.done.len(), 3);
            }),
        ),
        ("two seconds", Box::new(|scene| scene.pass(4_000, 6_000))),
        (
            "the status",
            Box::new(|scene| assert_eq!(scene.mirror.status().lost, 0)),
        ),
        (
            "a bad block is repaired",
            Box::new(|scene| {
                scene.rotten = vec![VolumeDisk(0)];
                scene.submit(3, OpKind::Read, &arena);
                scene.play();
                scene.submit(4, OpKind::Read, &arena);
                scene.play();
                scene.rotten.clear();
                assert!(scene.mirror.status().read_repairs > 0);
            }),
        ),
        (
            "a disk is lost and dropped",
            Box::new(|scene| {
                scene.disk_goes(3);
                scene.pass(6_000, 7_000);
                assert_eq!(scene.mirror.status().stale, 5);
            }),
        ),
        (
            "the disk returns and is rebuilt",
            Box::new(|scene| {
                scene.disk_comes(3);
                scene.pass(7_000, 9_000);
                assert!(!scene.mirror.status().degraded);
            }),
        ),
        (
            "another copy of a chunk is made",
            Box::new(|scene| {
                scene.config = config_with_another_copy(scene);
                let config = scene.config.clone();
                scene.mirror.reconfigured(config, &mut scene.out);
                scene.play();
                scene.pass(9_000, 11_000);
                assert_eq!(scene.config.chunks[0][2].state, ReplicaState::InSync);
            }),
        ),
        (
            "a disk goes silent under a write",
            Box::new(|scene| {
                scene.silent = vec![VolumeDisk(2)];
                scene.submit_at(5, OpKind::Write, 7 << 26..(7 << 26) + BLOCK as u64, &arena);
                scene.play();
                scene.pass(11_000, 17_000);
                assert_eq!(scene.done.last().map(|done| done.1), Some(Ok(())));
            }),
        ),
    ];
    let mut volumes = [1, 10, 100].map(|times| volume(SMALL * times));
    for (name, event) in events {
        let seen = volumes.each_mut().map(|scene| looks(scene, |scene| event(scene)));
        #[cfg(debug_assertions)]
        volumes.iter_mut().for_each(audit);
        println!("{name}: {seen:?}");
        assert!(seen.iter().all(|&looks| looks == seen[0]), "{name}: {seen:?}");
    }
}

/// An event that affects all chunks accesses each a constant number of times, and misses none.
#[test]
fn attach_and_disk_loss_access_each_chunk_a_few_times() {
    let per_chunk = |times: usize| {
        let chunks = SMALL * times;
        let mut scene = volume(chunks);
        let made = scene.mirror.chunks.looks.get();
        let lost = looks(&mut scene, |scene| scene.disk_goes(2));
        #[cfg(debug_assertions)]
        audit(&mut scene);
        [made, lost].map(|looks| looks / chunks as u64)
    };
    let seen = [1, 10, 100].map(per_chunk);
    println!("{seen:?}");
    for more in seen {
        for (more, least) in more.into_iter().zip(seen[0]) {
            assert!(more <= least + least / 8, "{seen:?}");
        }
    }
}

/// Chunks that are refused repeatedly must not starve the chunks after them.
#[test]
fn all_postponed_chunks_are_retried() {
    let chunks = 10_000;
    let mut mirror = volume(chunks as usize).mirror;
    let mut tried = std::collections::BTreeSet::new();
    for _ in 0..3 {
        for c in 0..chunks {
            mirror.agenda.put_off.insert(ChunkNo(c));
        }
        mirror.retry();
        tried.extend(std::iter::from_fn(|| mirror.agenda.due.pop()));
    }
    assert_eq!(tried.len(), chunks as usize);
}
