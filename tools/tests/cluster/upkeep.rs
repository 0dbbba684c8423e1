//! Limits on the work of merges, backups, discards and reads of aged clones.

use unibody_harness::{Job, Metered, Plan, Upkeep};

mod slow {
    use super::*;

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

    /// The clone has the history of `cargo bench --bench aged`: 2 % a day in pages of 8 KiB, most of them in a fifth of the data, and
    /// snapshots after 21, 28 and 30 days.
    #[test]
    fn an_aged_clone_is_read_in_few_device_operations() {
        const MIB: u64 = 64;
        let Some(nodes) = Metered::start(Plan::with(&[]), 1 << 30, false) else {
            return;
        };
        Job::fill(MIB << 20).prepare_volume(&nodes.create("base", MIB << 20));
        nodes.run(1, "volume clone base v");
        let socket = nodes.attach(1, "v");
        for days in [21, 7, 2] {
            let pages = days * MIB * 128 / 50;
            let spread = "random_distribution=zoned:80/20:20/80";
            Job(format!(
                "rw=randwrite bs=8k iodepth=16 {spread} number_ios={pages} randseed={days} end_fsync=1"
            ))
            .prepare_volume(&socket);
            nodes.run(1, &format!("snapshot create v after{days}"));
        }
        nodes.settle();
        let read = |options: &str, units| nodes.cost(units, || Job(options.into()).prepare_volume(&socket));
        let (sequential, random) = (
            read("rw=read bs=1M", MIB),
            read("rw=randread bs=4k iodepth=32 number_ios=4000", 4000),
        );
        println!("{sequential:?}, {random:?}");
        assert!((10.0..=37.0).contains(&sequential.reads) && sequential.read_kib <= 1.3 * 1024.0);
        assert!((0.95..=1.01).contains(&random.reads) && random.read_kib <= 4.4);
    }
}
