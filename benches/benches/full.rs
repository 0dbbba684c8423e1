//! Measures a full disk of 2 TiB: the device operations and the latency of requests in virtual time, the memory, and the time
//! to open it from a file.
//!
//! `--gib N` sets another size, and `--quick` a tiny one. `--cache-mib N` limits the cache, which otherwise holds all records.
//! `benches/README.md` says what the figures mean.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use unibody_dataplane::disk::BlockIo;
use unibody_dataplane::disk::file::{DiskFile, FileBlocks};
use unibody_dataplane::ids::{BootId, EXTENT};
use unibody_dataplane::store::layout::Layout;
use unibody_dataplane::store::{OpenOptions, Store};
use unibody_harness::figures::resident;
use unibody_tests::sim::meter::{Kind, Load, Meter};

const MIB: u64 = 1 << 20;

fn table(meter: &mut Meter, count: u64) {
    println!(
        "| work | reads | writes | blocks written | flushes | in a row | µs: {} | {} | {} |",
        Kind::NVME.name,
        Kind::SSD.name,
        Kind::HDD.name
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- | --- |");
    for (name, load) in [
        ("read", Load::READ),
        ("write, depth 32", Load::DEEP),
        ("write, depth 1", Load::WRITE),
        ("write, 100 a second", Load::SLOW),
        ("write and flush", Load::COMMIT),
    ] {
        let cost = meter.measure(Kind::EVEN, load, count);
        let [nvme, ssd, hdd] =
            [Kind::NVME, Kind::SSD, Kind::HDD].map(|kind| meter.measure(kind, load, count / 4).mean);
        println!(
            "| {name} | {:.3} | {:.3} | {:.2} | {:.3} | {:.2} | {nvme:.0} | {ssd:.0} | {hdd:.0} |",
            cost.reads,
            cost.writes,
            cost.blocks,
            cost.flushes,
            cost.mean / Kind::STEP as f64
        );
    }
}

/// Opens the disk in a file, in turns with reading its records, and prints the ratio of the times.
fn opening(path: &Path, gib: u64, cache_bytes: usize) -> Result<()> {
    let mut io = FileBlocks::new(DiskFile::open(path)?)?;
    let layout = Layout::plan(0, io.size(), None).context("the disk has no layout")?;
    let (mut ratios, mut stride) = (Vec::new(), vec![0; MIB as usize]);
    for boot in 2..7 {
        let begun = Instant::now();
        for offset in (layout.records..layout.data).step_by(MIB as usize) {
            io.read(offset, &mut stride)?;
            (1..=2).for_each(|n| io.read_ahead(offset + n * MIB, MIB as usize));
        }
        let (reading, before) = (begun.elapsed(), resident(std::process::id()));
        let options = OpenOptions {
            boot: BootId(boot),
            cache_bytes,
            ..OpenOptions::default()
        };
        let begun = Instant::now();
        let (_store, report) = Store::open(&mut io, &options)?;
        let (opening, memory) = (
            begun.elapsed(),
            resident(std::process::id()).saturating_sub(before),
        );
        ensure!(
            report.damage.is_empty(),
            "the disk is damaged: {:?}",
            report.damage
        );
        println!(
            "records read in {reading:.2?}, opened in {opening:.2?}, {} MiB of memory for each TiB",
            memory * 1024 / gib / MIB
        );
        ratios.push(opening.div_duration_f64(reading));
    }
    ratios.sort_by(f64::total_cmp);
    println!(
        "opening over reading: {:.2} [{:.2}-{:.2}]",
        ratios[2], ratios[0], ratios[4]
    );
    Ok(())
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let quick = args.iter().any(|arg| arg == "--quick");
    let number = |flag: &str, default: u64| match args.iter().position(|arg| arg == flag) {
        Some(at) => args
            .get(at + 1)
            .and_then(|number| number.parse().ok())
            .filter(|&number| number > 0)
            .with_context(|| format!("{flag} needs a number above zero")),
        None => Ok(default),
    };
    let gib = number("--gib", if quick { 1 } else { 2048 })?;
    let cache_bytes = number("--cache-mib", u64::MAX)?.saturating_mul(MIB) as usize;
    let (extents, count) = (
        gib * 1024 * MIB / EXTENT as u64,
        if quick { 1_000 } else { 100_000 },
    );
    let mut meter = Meter::new(extents, EXTENT as u64, 0, cache_bytes);
    // A whole lap of the log makes nearly all pages dirty.
    meter.measure(Kind::EVEN, Load::DEEP, extents / 5);
    table(&mut meter, count);
    let file = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR"))?;
    file.as_file().set_len(meter.device.size())?;
    let mut blocks: Vec<_> = meter.device.blocks().collect();
    blocks.sort_unstable_by_key(|&(offset, _)| offset);
    blocks
        .into_iter()
        .try_for_each(|(offset, bytes)| file.as_file().write_all_at(bytes, offset))?;
    file.as_file().sync_all()?;
    drop(meter);
    println!();
    opening(file.path(), gib, cache_bytes)
}
