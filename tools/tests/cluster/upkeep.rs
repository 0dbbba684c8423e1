//! Limits on the work of merges, backups and discards.

use unibody_harness::{Plan, Upkeep};

#[test]
fn merges_backups_and_discards_cost_little_and_free_all_space() {
    let Some(counts) = Upkeep::count(Plan::with(&[]), 1) else {
        return;
    };
    println!("{counts:#?}");
    assert_eq!([counts.freed, counts.freed_with_backups], [1.0; 2]);
    assert!(counts.backup_mib > 0.0 && counts.backup_mib <= 1.0);
    // Below 12, but Raft and polls count too, and send more on a slow machine.
    assert!(counts.merge.sent_kib <= 16.0);
    assert!(counts.merge.flushes <= 0.1);
    // About 0.2, but each tick may add one. So the tight limit is in simulated time, in `tests/tests/sim/upkeep.rs`.
    assert!(counts.discard.flushes < 2.0, "regions should share their flushes");
    assert_eq!(counts.discard_unwritten.flushes, 0.0);
}
