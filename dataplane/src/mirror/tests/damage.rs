//! Tests of the reports about blocks without a valid copy.

use super::*;

const FIRST: Damage = Damage {
    offset: 0,
    snapshots: None,
};

fn scrub(scene: &mut Scene) -> Vec<Damage> {
    scene.mirror.load(ChunkNo(0));
    scene.mirror.check_region((ChunkNo(0), 0));
    let now = scene.mirror.now;
    scene.pass(now + 100, now + 1_000);
    std::mem::take(&mut scene.damage)
}

#[test]
fn a_scrub_reports_only_what_no_replica_has() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scene.bad = [1, 0, 0];
    assert_eq!(scrub(&mut scene), []);
    scene.bad = [1, 1, 0];
    assert_eq!(scrub(&mut scene), [FIRST]);
}

#[test]
fn reports_are_limited_and_begin_again() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    let mut flood = |now| {
        let mut out = Vec::new();
        scene.pass(now, now);
        (0..1000).for_each(|_| scene.mirror.report_damage((ChunkNo(0), 0), None, &mut out));
        out.len()
    };
    assert_eq!([flood(3_000), flood(4_000), flood(14_000)], [16, 0, 16]);
}

/// Snapshots have the versions 10 and 20. The bad block is in epoch zero.
#[test]
fn a_bad_block_is_reported_for_the_views_that_show_it() {
    let arena = Arena::new(1).unwrap();
    let mut scene = Scene::settled(&arena);
    scrub(&mut scene);
    let (early, late) = (Version(10), Version(20));
    std::sync::Arc::make_mut(&mut scene.mirror.config.history).retained = vec![early, late];
    let mut report = |overwritten: (u64, u16)| {
        let mut out = Vec::new();
        scene.mirror.resyncs[ResyncId::default()].known =
            vec![(Version(overwritten.0), [overwritten.1; EXTENTS_PER_REGION])];
        scene
            .mirror
            .report_record((ResyncId::default(), 0), (Version::ZERO, 0b10), &mut out);
        out.pop().map(|effect| match effect {
            Effect::Damaged(damage) => damage.snapshots,
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(report((21, 0b01)), Some(None));
    assert_eq!(report((21, 0b10)), Some(Some((early, late))));
    assert_eq!(report((11, 0b10)), Some(Some((early, early))));
    assert_eq!(report((1, 0b10)), None);
}
