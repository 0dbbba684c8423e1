//! Runs the simulator of salvage.

use unibody_tests::seeds::{Seeds, Simulator};
use unibody_tests::sim::salvage::older;

const SALVAGE: Simulator = Simulator {
    test: "salvage",
    run: unibody_tests::sim::salvage::run,
};

#[test]
fn seeds() {
    let probes = [
        "old copy served",
        "partial copy served",
        "stripes served",
        "block went back",
        "block lost",
    ];
    SALVAGE.all(
        Seeds {
            usual: 150,
            full: 1_000,
        },
        20,
        &probes,
    );
}

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    SALVAGE.replay();
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    SALVAGE.finds(&[(Bug::WithheldServed, 100, 2)], &[Bug::SALVAGE]);
}

#[test]
fn regressions() {
    SALVAGE.regressions(&[
        (
            3255,
            "a block that the mirror had lost was served from its stripe, and not lifted",
        ),
        (3621, "the same in a snapshot"),
        (2_002_555, "the same above a snapshot"),
        (
            984,
            "an interrupted resync had removed a record of zeros, and not yet the data beneath it",
        ),
    ]);
}

#[test]
fn a_disk_that_went_back_with_the_directory_is_rebuilt_from_the_other() {
    (0..4).for_each(older::a_disk_goes_back_with_the_directory);
    (0..2).for_each(older::a_disk_goes_back_to_before_a_trim);
}

#[test]
fn a_record_that_returns_with_a_recent_copy_hides_no_write_after_a_snapshot() {
    (0..4).for_each(|seed| older::a_removed_record_returns(seed, false));
}

#[test]
fn a_record_that_returns_with_a_recent_copy_hides_no_write_after_a_code() {
    (0..4).for_each(|seed| older::a_removed_record_returns(seed, true));
}
