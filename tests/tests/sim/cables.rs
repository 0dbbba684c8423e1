//! Runs the simulator of pulled cables beside bad sectors.

use unibody_tests::seeds::{Seeds, Simulator};

const CABLES: Simulator = Simulator {
    test: "cables",
    run: unibody_tests::sim::salvage::cables::run,
};

#[test]
fn seeds() {
    let probes = ["bad sector", "returned to an unfinished rebuild", "block lost"];
    CABLES.all(
        Seeds {
            usual: 100,
            full: 1_000,
        },
        20,
        &probes,
    );
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CABLES.replay();
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    CABLES.finds(&[(Bug::LostBeforeOldCopy, 100, 0)], &[&[Bug::LostBeforeOldCopy]]);
}

#[test]
fn a_returning_disk_repairs_the_bad_sector_that_was_found() {
    (0..4).for_each(
        unibody_tests::sim::salvage::cables::a_returning_disk_repairs_the_bad_sector_that_was_found,
    );
}

#[test]
fn a_bad_sector_in_a_row_in_doubt_waits_for_the_old_column() {
    (0..8).for_each(
        unibody_tests::sim::salvage::cables::a_bad_sector_in_a_row_in_doubt_waits_for_the_old_column,
    );
}

#[test]
fn a_bad_parity_that_a_read_has_met_is_repaired() {
    (0..4).for_each(unibody_tests::sim::salvage::cables::a_bad_parity_that_a_read_has_met_is_repaired);
}
