//! The flags of the benchmark, and the clusters that they ask for.

use std::path::PathBuf;

use clap::{Parser, value_parser};
use unibody_harness::{Metered, Place, Plan, parse_data_size};

/// Measures aged volumes on three nodes. It needs root, e2fsprogs, restic, iproute2, nftables and two idle cores.
#[derive(Parser)]
pub(crate) struct Args {
    /// The size of the file system [default: 512M].
    #[arg(long, value_parser = parse_data_size)]
    pub(crate) size: Option<u64>,
    /// The days of aging.
    #[arg(long, default_value = "30", default_value_if("quick", "true", "3"), value_parser = value_parser!(u32).range(2..))]
    pub(crate) days: u32,
    /// The VMs that age. The first is measured.
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"), value_parser = value_parser!(u8).range(1..=3))]
    pub(crate) clones: u8,
    /// The length of a run.
    #[arg(long, default_value = "10", default_value_if("quick", "true", "1"), value_parser = value_parser!(u32).range(1..))]
    pub(crate) seconds: u32,
    /// The runs of each load.
    #[arg(long, default_value = "5", default_value_if("quick", "true", "1"), value_parser = value_parser!(u8).range(1..))]
    pub(crate) runs: u8,
    /// The directory for devices, raw files and repositories.
    #[arg(long, default_value = "/dev/shm")]
    pub(crate) dir: PathBuf,
    /// Give the devices of the aged and fresh volumes a volatile cache, so that they need flushes.
    #[arg(long)]
    pub(crate) volatile_cache: bool,
    /// Also measure a cluster of this program.
    #[arg(long, value_parser = |path: &str| std::fs::canonicalize(path))]
    pub(crate) beside: Option<PathBuf>,
    /// Leave out the counts on an idle cluster.
    #[arg(long)]
    pub(crate) skip_counts: bool,
    /// Only show that the benchmark works.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    pub(crate) bench: bool,
}

impl Args {
    pub(crate) fn bytes(&self) -> u64 {
        self.size.unwrap_or(if self.quick { 32 << 20 } else { 512 << 20 })
    }

    pub(crate) fn place(&self) -> Place {
        Place::within(&self.dir)
    }

    /// For our program, and for the other one. All reactors share core 0. The load has core 1.
    pub(crate) fn plans(&self) -> impl Iterator<Item = Plan> {
        let programs = [None].into_iter().chain(self.beside.clone().map(Some));
        programs.map(|program| Plan {
            place: self.place(),
            program,
            ..Plan::with(if self.quick { &[] } else { &["--cores", "0"] })
        })
    }

    pub(crate) fn start(&self, plan: Plan) -> Option<Metered> {
        Metered::start(plan, (8 * self.bytes()).max(2 << 30), self.volatile_cache)
    }
}
