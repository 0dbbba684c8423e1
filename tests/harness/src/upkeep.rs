//! Counts what merges, backups and discards cost on an otherwise idle cluster. A test limits these counts, and a benchmark
//! prints them.

use crate::{Cost, Job, Metered, Plan};

/// The data in the volume: three chunks, so that all disks have the same share.
const MIB: u64 = 192;
const BYTES: u64 = MIB << 20;
const BLOCKS: u64 = BYTES >> 12;
/// The volume for backups is smaller, because they take most of the time.
const BACKUP_BYTES: u64 = 32 << 20;
const FILL: &str = "rw=write bs=1M iodepth=4 end_fsync=1";
const TRIM: &str = "rw=trim bs=16M";

/// The counts of a volume in two copies, on devices with a volatile cache.
#[derive(Debug)]
pub struct Upkeep {
    /// Discarding a MiB that was never written.
    pub discard_unwritten: Cost,
    /// Discarding a MiB of data, until its space is free.
    pub discard: Cost,
    /// The share of its space that this frees.
    pub freed: f64,
    /// Reading a MiB of the new volume sequentially.
    pub read_new: Cost,
    /// The same after the last night.
    pub read_merged: Cost,
    /// Deleting the last night's snapshot, for each changed block.
    pub merge: Cost,
    /// MiB that a backup reads for each changed block, after 0.1 % have changed.
    pub backup_mib: f64,
    /// The share of a backed-up volume's space that is free after one discard of everything and the next backup.
    pub freed_with_backups: f64,
}

impl Upkeep {
    /// Counts on a new cluster, if the machine can run it. In each of the `nights`, 2 % of the blocks change under a snapshot.
    pub fn count(plan: Plan, nights: u64) -> Option<Self> {
        let nodes = Metered::start(plan, 4 << 30, true)?;
        let socket = nodes.create("v", BYTES);
        let run = |options: &str| Job(format!("{options} size={BYTES}")).prepare_volume(&socket);
        let trim = || run(TRIM);
        let read = || nodes.cost(MIB, || run("rw=read bs=1M"));
        let fill = || run(FILL);
        let change = |blocks: u64, seed: u64| {
            format!("rw=randwrite bs=4k iodepth=8 number_ios={blocks} randseed={seed} end_fsync=1")
        };
        let share_freed = |bytes: u64, others: u64| {
            1.0 - (nodes.shrink_to(2 * others) - 2 * others) as f64 / (2 * bytes) as f64
        };

        // The first request to a chunk waits until its replicas are created.
        run("rw=read:1020k bs=4k number_ios=192");
        let discard_unwritten = nodes.cost(MIB, trim);
        fill();
        let mut freed = 0.0;
        let discard = nodes.cost(MIB, || {
            trim();
            freed = share_freed(BYTES, 0);
        });

        fill();
        let read_new = read();
        let mut merge = None;
        for night in 1..=nights {
            nodes.run(1, "snapshot create v night");
            run(&change(BLOCKS / 50, night));
            merge = Some(nodes.cost(BLOCKS / 50, || {
                nodes.run(1, "snapshot delete v night");
                assert_eq!(
                    nodes.shrink_to(2 * BYTES),
                    2 * BYTES,
                    "the snapshot's space should be free"
                );
            }));
        }
        let read_merged = read();

        let (socket, changed) = (nodes.create("b", BACKUP_BYTES), (BACKUP_BYTES >> 12) / 1000);
        let back_up_after = |options: &str| {
            Job(format!("{options} size={BACKUP_BYTES}")).prepare_volume(&socket);
            nodes.back_up(1, "b")
        };
        back_up_after(FILL);
        let backup_mib = back_up_after(&change(changed, 1)) / changed as f64;
        back_up_after(TRIM);
        Some(Upkeep {
            discard_unwritten,
            discard,
            freed,
            read_new,
            read_merged,
            merge: merge.expect("there should be a night"),
            backup_mib,
            freed_with_backups: share_freed(BACKUP_BYTES, BYTES),
        })
    }
}
