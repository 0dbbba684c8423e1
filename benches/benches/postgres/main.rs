//! Counts what a transaction of PostgreSQL's pgbench costs the device: on a volume on a full disk, and on a raw image under
//! qemu-storage-daemon. One guest has both disks, with equal contents, and runs the same transactions on each in turns.

mod image;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use unibody_harness::figures::paired_row;
use unibody_harness::guest::LinuxGuest;
use unibody_harness::guest::backend::StorageDaemon;
use unibody_harness::{FullDisk, LoopDevice, Place, parse_data_size};

/// Time for one command.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The figures of a run.
const ROWS: [&str; 5] = [
    "device flushes for each transaction",
    "KiB written for each transaction",
    "device writes for each transaction",
    "ms for a flush of the device",
    "transactions a second, emulated",
];

/// Counts device flushes and bytes for each transaction of pgbench. It needs root, QEMU and Debian's PostgreSQL.
#[derive(Parser)]
struct Args {
    /// The size of the volume and of the raw image, at least 512M. The database grows with it.
    #[arg(long, value_parser = parse_data_size, default_value = "2G", default_value_if("quick", "true", "512M"))]
    size: u64,
    /// The directory for the files of the loop devices. The user nobody has to reach it.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// The transactions of a run.
    #[arg(long, default_value = "500", default_value_if("quick", "true", "100"))]
    transactions: std::num::NonZeroU32,
    /// Only show that the benchmark works.
    #[arg(long)]
    quick: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A server of PostgreSQL on a disk of the guest.
struct Database<'a> {
    /// The start of a command line for one of its programs, up to the last slash.
    programs: String,
    /// The device below that disk.
    device: &'a LoopDevice,
}

impl<'a> Database<'a> {
    fn start(guest: &mut LinuxGuest, disk: &str, device: &'a LoopDevice, programs: &Path) -> Result<Self> {
        let programs = format!(
            "PGHOST=/tmp PGDATABASE=postgres chroot /{disk} /usr/bin/setpriv {} {}",
            image::AS_NOBODY,
            programs.display()
        );
        for line in [
            // qemu-storage-daemon announces no cache. The guest would then never flush.
            format!(
                "echo 'write back' >/sys/block/{disk}/cache_type; grep 'write back' /sys/block/{disk}/queue/write_cache"
            ),
            format!("mkdir /{disk} && mount -t ext4 -o noatime /dev/{disk} /{disk}"),
            // mkfs has made holes of the zeros in the write-ahead log. A commit there would also write ext4's journal.
            format!(
                "for f in /{disk}/data/pg_wal/0*; do \
                 dd if=$f of=$f bs=4M iflag=direct oflag=direct conv=notrunc,fsync || exit; done"
            ),
            format!("mount -o bind /dev /{disk}/dev && mount -t tmpfs tmpfs /{disk}/tmp"),
            format!(
                "{programs}/postgres -D /data -k /tmp >/tmp/{disk} 2>&1 & until grep 'ready to accept' /tmp/{disk}; \
                 do sleep 1; kill -0 $! || {{ cat /tmp/{disk}; exit 1; }}; done"
            ),
        ] {
            guest.must(&line, TIMEOUT)?;
        }
        Ok(Database { programs, device })
    }

    /// Returns the figures of [`ROWS`]. A run ends with a checkpoint, so that the pages of the tables count too.
    fn run(&self, guest: &mut LinuxGuest, transactions: u32, seed: u32) -> Result<[f64; 5]> {
        let Database { programs, device } = self;
        let before = device.counts_at_rest();
        let line = format!(
            "{programs}/pgbench --no-vacuum --protocol=prepared --transactions={transactions} --random-seed={seed} \
             && {programs}/psql -c checkpoint"
        );
        let report = guest.must(&line, TIMEOUT)?;
        let counts = device.counts_at_rest().since(before);
        ensure!(
            counts.flushes >= transactions.into(),
            "not every commit has flushed the device: {counts:?}"
        );
        let rate = report
            .split_once("tps = ")
            .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        let each = |count: u64| count as f64 / f64::from(transactions);
        Ok([
            each(counts.flushes),
            each(counts.bytes_written) / 1024.0,
            each(counts.writes),
            counts.flush_ms as f64 / counts.flushes as f64,
            rate.with_context(|| format!("pgbench gave no rate:\n{report}"))?,
        ])
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    ensure!(args.size >= 512 << 20, "--size must be at least 512M");
    let (place, programs) = (Place::new(), image::programs()?);
    let scale = image::scale(args.size);
    let raw = LoopDevice::new(&args.dir, args.size, true);
    // Our device will have no holes either.
    raw.write_zeros(1 << 20, args.size >> 20);
    image::write(raw.path(), &programs, scale, &args.dir.canonicalize()?)?;
    let disk = FullDisk::new(&args.dir, args.size, true);
    let (node, socket) = disk.serve(&place);
    let daemon = StorageDaemon::start(Path::new(raw.path()), &place.path("raw.sock"), 1)?;
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("guest");
    let mut guest = LinuxGuest::start(
        &[socket.into(), daemon.socket().into()],
        1,
        &place.path(""),
        &cache,
    )?;
    guest.must(
        "dd if=/dev/vdb of=/dev/vda bs=4M iflag=direct oflag=direct conv=fsync",
        TIMEOUT,
    )?;
    let ours = Database::start(&mut guest, "vda", &disk.device, &programs)?;
    let theirs = Database::start(&mut guest, "vdb", &raw, &programs)?;
    // The writes of the mount and of the server's start end with this.
    ours.run(&mut guest, 20, 0)?;
    theirs.run(&mut guest, 20, 0)?;
    let misses = disk.check(&node.status());
    let mut pairs = Vec::new();
    for seed in 1..=if args.quick { 1 } else { 5 } {
        let mut run = |database: &Database| database.run(&mut guest, args.transactions.get(), seed);
        pairs.push((run(&ours)?, run(&theirs)?));
    }
    ensure!(
        disk.check(&node.status()) == misses,
        "the cache should hold all records"
    );
    println!("| pgbench at scale {scale}, one client | Unibody | qemu-storage-daemon | ratio |");
    println!("| --- | --- | --- | --- |");
    for (row, name) in ROWS.into_iter().enumerate() {
        let figures = pairs.iter().map(|pair| (pair.0[row], pair.1[row]));
        println!("{}", paired_row(name, figures, 2));
    }
    Ok(())
}
