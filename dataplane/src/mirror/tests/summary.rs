//! When the answers to a map or a summary let a rebuild skip a region.

use super::*;
use crate::planted::{Bug, holds_without};
use crate::replica::{Reply, Summary};

type Step = fn(&mut Scene, &Arena);
const NOTHING: Step = |_, _| {};

/// A scene whose second disk has returned, and has answered with these records in its map. The first has some in region 0.
fn returned(records: u64, arena: &Arena) -> Scene {
    let mut scene = Scene::settled(arena);
    scene.mirror.allow(Allowance::default(), &mut scene.out);
    (scene.rebuilds, scene.maps) = (true, Some([1, records]));
    scene.disk_goes(2);
    scene.disk_comes(2);
    scene.pass(2_100, 5_000);
    scene
}

/// Whether the first region is skipped after equal summaries, if something happens before the question and after it.
fn is_skipped(before: Step, after: Step) -> bool {
    let arena = Arena::new(1).unwrap();
    let mut scene = returned(1, &arena);
    before(&mut scene, &arena);
    scene.play();
    scene.stuck.clear();
    scene
        .mirror
        .allow(Allowance { resyncs: 1, bytes: 1 }, &mut scene.out);
    scene.play();
    let asked = std::mem::take(&mut scene.stuck);
    assert_eq!(asked.len(), 2);
    scene.mirror.allow(Allowance::default(), &mut scene.out);
    after(&mut scene, &arena);
    for id in asked {
        let summary = Summary {
            end: 64,
            ..Summary::default()
        };
        scene
            .mirror
            .replied(id, Reply::Summary(summary.into()), &mut scene.out);
    }
    scene.chunk(0).replicas[1].clean & 1 != 0
}

#[test]
fn a_map_skips_the_regions_that_are_empty_on_both_sides() {
    let arena = Arena::new(1).unwrap();
    holds_without(Bug::MapOfSourceOnly, || {
        returned(0b100, &arena).chunk(0).replicas[1].clean == !0b101
    });
}

#[test]
fn a_summary_counts_only_for_a_region_that_nothing_has_touched_or_doubts() {
    assert!(is_skipped(NOTHING, NOTHING));
    let write: Step = |scene, arena| {
        scene.writes_lost.push(VolumeDisk(0));
        scene.submit(1, OpKind::Write, arena);
    };
    let resync: Step = |scene, _| {
        scene.digests_lost.push(VolumeDisk(0));
        scene.chunk(0).check = 1;
        scene.mirror.sync_queue.chunks.insert(ChunkNo(0));
        scene.pass(5_100, 5_100);
        assert_eq!(scene.chunk(0).locked, 1);
        // A sweep or a comparison has no such mark.
        scene.chunk(0).check = 0;
    };
    let cases: [(Bug, Step, Step); 5] = [
        (Bug::SummaryDuringWrite, write, NOTHING),
        (Bug::SummaryIgnoresWrite, NOTHING, write),
        (Bug::SummaryIgnoresResync, NOTHING, resync),
        (Bug::SummarySkipsCheck, NOTHING, |scene, _| {
            scene.chunk(0).check = 1
        }),
        (Bug::SummarySkipsRotten, NOTHING, |scene, _| {
            scene.chunk(0).replicas[1].rotten = true
        }),
    ];
    for (bug, before, after) in cases {
        holds_without(bug, || !is_skipped(before, after));
    }
}
