//! What rebuilds cost, and how fast they are in virtual time. `cargo bench --bench rebuilds` plays larger scenes.

use unibody_dataplane::code::Scheme;
use unibody_dataplane::ids::CHUNK;
use unibody_tests::sim::meter::Kind;
use unibody_tests::sim::meter::cluster::{Guests, Hardware, LINK, Outcome, Rig, Scene, Workload};

const MIB: u64 = 1 << 20;

fn hardware(nodes: usize, disks: usize, kind: Kind) -> Hardware {
    Hardware {
        nodes,
        disks,
        reactors: 1,
        kind,
        link: LINK,
    }
}

/// The rebuild of the second disk, which holds what `prepare` has stored.
fn rebuild(hardware: Hardware, prepare: impl FnOnce(&mut Rig)) -> Outcome {
    let mut rig = Rig::new(hardware);
    prepare(&mut rig);
    rig.pass(10_000);
    rig.start_clocks();
    rig.rebuild(1, 1_000, |_| {})
}

fn twelve() -> Hardware {
    hardware(4, 3, Kind::STREAMING_NVME)
}

fn full(rig: &mut Rig) -> usize {
    let volume = rig.create(12);
    rig.fill(volume, &rig.chunks(volume, None));
    volume
}

#[test]
fn the_cost_of_a_mib_hardly_depends_on_its_shape() {
    let every_other_block = rebuild(twelve(), |rig| {
        let volume = rig.create(12);
        rig.write(
            volume,
            &rig.chunks(volume, Some(1)),
            (0..CHUNK).step_by(8192),
            4096,
        );
    });
    let snapshots = rebuild(twelve(), |rig| {
        let volume = full(rig);
        for round in 0..7 {
            rig.snapshot(volume);
            let places = (round * 7 * 16_384..CHUNK).step_by(50 * 16_384);
            rig.write(volume, &rig.chunks(volume, Some(1)), places, 16_384);
        }
    });
    let base = rebuild(twelve(), |rig| {
        let volume = full(rig);
        rig.snapshot(volume);
        rig.clone_of(volume);
    });
    let coded = rebuild(twelve(), |rig| {
        let volume = full(rig);
        rig.code(volume, Scheme::TwoOne);
    });
    assert!(base.read <= base.bytes * 11 / 10, "{base:?}");
    for (outcome, most) in [(every_other_block, 16), (snapshots, 40), (base, 16), (coded, 20)] {
        assert!(
            outcome.bytes >= 64 * MIB && outcome.operations <= most * outcome.bytes / MIB,
            "{outcome:?}"
        );
    }
}

#[test]
fn a_replica_without_data_costs_next_to_nothing() {
    let plain = rebuild(twelve(), |rig| _ = rig.create(2048));
    let clones = rebuild(twelve(), |rig| {
        let image = rig.create(12);
        rig.snapshot(image);
        (0..200).for_each(|_| _ = rig.clone_of(image));
    });
    for outcome in [plain, clones] {
        assert!(
            outcome.replicas >= 300 && outcome.digests <= 2 * outcome.replicas,
            "{outcome:?}"
        );
        assert!(
            outcome.sent <= 8192 * outcome.replicas && outcome.commits <= outcome.replicas / 8,
            "{outcome:?}"
        );
    }
}

#[test]
fn a_disk_that_has_missed_one_write_has_one_region_compared() {
    let mut rig = Rig::new(twelve());
    let volume = rig.create(96);
    let chunks = rig.chunks(volume, Some(1));
    rig.write(volume, &chunks, (0..CHUNK).step_by(MIB as usize), 4096);
    rig.pass(100_000);
    rig.pull(1);
    rig.write(volume, &chunks[..1], 0..1, 4096);
    rig.pass(10_000);
    rig.start_clocks();
    let outcome = rig.heal(100, |rig| rig.open(1));
    assert!(
        outcome.replicas >= 16 && outcome.bytes > 0 && outcome.digests <= 4,
        "{outcome:?}"
    );
}

#[test]
fn one_volume_is_rebuilt_from_most_disks_at_once() {
    let [few, many] = [(3, 2), (4, 6)].map(|(nodes, disks)| {
        rebuild(hardware(nodes, disks, Kind::DELAYED), |rig| {
            let volume = rig.create(48 * (nodes * disks) as u32);
            rig.write(
                volume,
                &rig.chunks(volume, Some(1)),
                (0..CHUNK).step_by(MIB as usize),
                4096,
            );
        })
    });
    let rate = |outcome: &Outcome| outcome.bytes as f64 / outcome.seconds;
    assert!(
        many.sources >= 14 && rate(&many) >= 3.0 * rate(&few),
        "{few:?} {many:?}"
    );
}

fn scene(kind: Kind, workload: Workload, guests: Guests) -> Scene {
    Scene {
        hardware: hardware(3, 4, kind),
        workload,
        has_homes: false,
        replicas: 96,
        guests,
    }
}

#[test]
fn a_rebuild_comes_near_its_bound_and_its_forecast() {
    for (kind, replicas) in [(Kind::STREAMING_NVME, 384), (Kind::STREAMING_HDD, 96)] {
        for (workload, guests) in [
            (Workload::Huge, Guests::None),
            (Workload::Small(48), Guests::Idle),
        ] {
            let figures = Scene {
                replicas,
                ..scene(kind, workload, guests)
            }
            .play();
            let (seconds, (bound, _)) = (figures.outcome.seconds, figures.outcome.bound);
            assert!(bound >= 0.8 * seconds, "{figures:?}");
            assert!(
                figures
                    .forecast
                    .is_none_or(|forecast| (forecast / seconds - 1.0).abs() <= 0.25),
                "{figures:?}"
            );
        }
    }
}

#[test]
fn busy_guests_keep_their_latency() {
    for (kind, rate) in [(Kind::STREAMING_NVME, 5_000), (Kind::STREAMING_HDD, 60)] {
        let figures = scene(kind, Workload::Small(48), Guests::Busy(rate)).play();
        assert!(
            2 * figures.p99.1 < 3 * figures.p99.0 && figures.outcome.bytes > 100 * MIB,
            "{figures:?}"
        );
    }
}

/// Reads of the failed disk's data become remote ones. So the p99 without a home is the measure.
#[test]
fn guests_with_a_home_are_no_slower_beside_a_rebuild_than_those_without() {
    let [spread, at_home] = [false, true].map(|has_homes| {
        Scene {
            has_homes,
            ..scene(Kind::STREAMING_NVME, Workload::Small(48), Guests::Busy(5_000))
        }
        .play()
    });
    assert!(
        3 * at_home.p99.0 < 2 * spread.p99.0
            && at_home.p99.1 <= spread.p99.1
            && at_home.outcome.bytes >= spread.outcome.bytes,
        "{spread:?} {at_home:?}"
    );
}

#[test]
fn many_owners_do_not_queue_so_much_that_a_returning_hard_disk_is_abandoned() {
    let mut rig = Rig::new(Hardware {
        reactors: 8,
        ..hardware(24, 1, Kind::STREAMING_HDD)
    });
    let write = |rig: &mut Rig, volume, end| {
        rig.write(
            volume,
            &rig.chunks(volume, Some(1)),
            (0..end).step_by(256 << 10),
            256 << 10,
        )
    };
    for _ in 0..192 {
        let volume = rig.create(12);
        write(&mut rig, volume, 1);
    }
    rig.pass(10_000);
    rig.pull(1);
    (0..192).for_each(|volume| write(&mut rig, volume, 16 * MIB));
    rig.pass(10_000);
    rig.start_clocks();
    let outcome = rig.heal(100, |rig| rig.open(1));
    assert!(
        outcome.bytes >= 192 * 16 * MIB && outcome.abandoned == 0 && outcome.seconds < 100.0,
        "{outcome:?}"
    );
}

#[test]
fn columns_on_flash_are_rebuilt_as_fast_as_their_owners_link_allows() {
    let outcome = rebuild(hardware(7, 1, Kind::STREAMING_NVME), |rig| {
        let volume = rig.create(112);
        rig.fill(volume, &rig.chunks(volume, None));
        rig.code(volume, Scheme::FourTwo);
    });
    assert!(outcome.bound.0 >= 0.8 * outcome.seconds, "{outcome:?}");
}
