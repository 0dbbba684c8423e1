//! Limits what merges, discards, streams and coding cost, and checks that one discard frees its space. Time is virtual.

use unibody_dataplane::mirror::Allowance;
use unibody_dataplane::mirror::OpKind::{Discard, Read, Write};
use unibody_dataplane::pace::{FLOOR, UNPACED};
use unibody_tests::sim::meter::{Kind, Load, Meter};

const MIB: u64 = 512;
const EXTENTS: u64 = 16 * MIB;

/// A volume with data in every extent.
fn meter(spare: u64) -> Meter {
    Meter::new(EXTENTS, 64 << 10, spare, usize::MAX)
}

#[test]
fn deleting_a_snapshot_costs_little_for_each_changed_block() {
    let mut meter = meter(EXTENTS);
    meter.stream(&[Write], 0..MIB);
    for _ in 0..7 {
        meter.snapshot();
        meter.measure(Kind::EVEN, Load::DEEP, 256 * MIB / 50);
        let cost = meter.delete_snapshot(meter.used_extents() - EXTENTS);
        println!("{cost:.3?}");
        // The block, its copy in the journal, and a share of journal blocks and checkpoints.
        assert!(cost.blocks < 3.0 && cost.zeroed <= 1.0 && cost.flushes < 0.05);
        assert_eq!(meter.used_extents(), EXTENTS);
    }
    meter.snapshot();
    let unchanged = meter.delete_snapshot(MIB);
    assert!(unchanged.messages < 0.25, "{unchanged:?}");
}

#[test]
fn discards_and_streams_share_their_flushes() {
    let mut meter = meter(2 * EXTENTS);
    let discard = meter.stream(&[Discard], 0..MIB);
    assert_eq!(meter.used_extents(), 0);
    let unwritten = meter.stream(&[Discard], 0..MIB);
    let new = meter.stream(&[Write], 0..MIB);
    meter.snapshot();
    let frozen = meter.stream(&[Write], 0..MIB);
    println!(
        "{:#.3?}",
        [discard, unwritten, new, frozen].map(|cost| (cost.flushes, cost.zeroed))
    );
    assert!(discard.flushes <= 0.07 && discard.zeroed <= 256.0 && unwritten.flushes == 0.0);
    assert!(new.flushes <= 0.35 && frozen.flushes <= 0.35);
}

#[test]
fn each_discard_that_finds_no_room_above_a_snapshot_is_counted() {
    for (spare, is_short) in [(2 * EXTENTS, false), (0, true)] {
        let mut meter = meter(spare);
        meter.stream(&[Write], 0..MIB);
        meter.snapshot();
        meter.stream(&[Discard], 0..MIB);
        meter.delete_snapshot(1);
        assert_eq!(meter.discards_ignored(), meter.used_extents());
        assert_eq!(meter.discards_ignored() > 0, is_short);
    }
}

#[test]
fn a_short_discard_of_two_copies_takes_few_flushes() {
    let mut meter = Meter::mirrored(192);
    let cost = meter.stream(&[Discard], 0..192);
    println!("{cost:.3?}");
    assert_eq!(meter.used_extents(), 0);
    assert!(cost.flushes <= 0.15 && cost.operations <= 8.0);
}

#[test]
fn coding_takes_few_operations_and_shares_its_flushes() {
    let paced = Allowance {
        resyncs: 1,
        bytes: FLOOR / 10,
    };
    let costs = [UNPACED, paced].map(|allowance| {
        let mut meter = Meter::mirrored(256);
        let cost = meter.code(allowance);
        println!("{cost:.3?}");
        assert_eq!(meter.used_extents(), 256 * 24);
        cost
    });
    assert!(
        costs
            .iter()
            .all(|cost| cost.operations <= 100.0 && cost.flushes <= 2.0)
    );
}

/// Discards everything between two backups, each of which keeps its snapshot until the next.
fn discard_between_backups(meter: &mut Meter) {
    meter.snapshot();
    meter.stream(&[Discard], 0..MIB);
    meter.snapshot();
    let cost = meter.delete_snapshot(MIB);
    println!("{cost:.3?}");
    assert!(cost.flushes < 0.25);
}

#[test]
fn one_discard_frees_the_data_of_a_snapshot_when_that_is_deleted() {
    let mut meter = meter(2 * EXTENTS);
    discard_between_backups(&mut meter);
    assert_eq!(meter.used_extents(), 0);
}

#[test]
fn a_clone_keeps_its_zeros_only_above_the_data_of_its_base() {
    let mut meter = meter(3 * EXTENTS);
    meter.stream(&[Discard], 10..MIB);
    meter.clone_volume();
    meter.stream(&[Write], 0..MIB);
    discard_between_backups(&mut meter);
    assert_eq!(meter.used_extents(), 2 * 10 * 16);
}

#[test]
fn a_clone_reads_all_runs_of_its_base_side_by_side() {
    let mut meter = meter(EXTENTS);
    meter.stream(&[Write], 0..1);
    meter.clone_volume();
    meter.fragment();
    let cost = meter.stream(&[Read], 0..1);
    assert!(cost.reads == 256.0 && cost.longest == 2 * Kind::STEP, "{cost:?}");
}

#[test]
fn discards_above_a_snapshot_do_not_fill_a_disk() {
    let mut meter = meter(0);
    meter.snapshot();
    meter.stream(&[Discard], 0..MIB);
    // These writes fail on a full disk.
    meter.stream(&[Write], MIB - 64..MIB);
    assert!(meter.used_extents() < EXTENTS * 5 / 4);
}

#[test]
fn a_read_fetches_its_data_beside_a_record_that_is_not_cached() {
    let mut meter = Meter::new(8 * EXTENTS, 64 << 10, 0, 2 * 128 * EXTENTS as usize);
    let cost = meter.measure(Kind::EVEN, Load::READ, 5_000);
    assert!(cost.reads > 1.7 && cost.longest == Kind::STEP, "{cost:?}");
}
