//! What volumes and VMs have used so far. A rate is the difference of two readings.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use unibody_dataplane::frontend::Traffic;
use utoipa::ToSchema;

use crate::status::VolumeStatus;

/// The unit of CPU times in `/proc`, microseconds.
const TICK_US: u64 = 10_000;

/// One reading of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// The readings, by node.
    pub nodes: BTreeMap<String, NodeUsage>,
    /// Why there is no reading, by node.
    pub errors: BTreeMap<String, String>,
}

/// One reading of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeUsage {
    /// When it was taken, microseconds on a monotonic clock of the node's process.
    pub clock_us: u64,
    /// By volume, since it was attached: `reads`, `bytes_read`, `read_us`, `writes`, `bytes_written`, `write_us`,
    /// `flushes` and `flush_us`. Times are sums over all requests. An absent counter is zero.
    pub volumes: BTreeMap<String, BTreeMap<String, u64>>,
    /// The running VMs, by name.
    pub vms: BTreeMap<String, VmUsage>,
    /// The whole machine. Null for a node by itself.
    pub machine: Option<MachineUsage>,
}

/// What all programs of a machine use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineUsage {
    /// Its cores, without those of reactors if it has others.
    pub cores: u64,
    /// Their idle time since the boot, microseconds.
    pub idle_us: u64,
    /// The time in which some task has stalled on memory, microseconds. Zero if the kernel does not count it.
    pub stalled_us: u64,
    /// Its memory, bytes.
    pub memory: u64,
    /// The part that is available to new programs, bytes.
    pub memory_available: u64,
}

impl MachineUsage {
    /// Reads the values of this machine, whose reactors run on these cores.
    pub fn read(reactors: &[usize]) -> Option<Self> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{file}")).ok();
        MachineUsage::parse(
            &read("stat")?,
            &read("meminfo")?,
            &read("pressure/memory").unwrap_or_default(),
            reactors,
        )
    }

    fn parse(stat: &str, memory: &str, pressure: &str, reactors: &[usize]) -> Option<Self> {
        let idle = |line: &str| {
            let (core, times) = line.strip_prefix("cpu")?.split_once(' ')?;
            // A core that waits for I/O is idle, too.
            Some((core.parse::<usize>().ok()?, field(times, 3)? + field(times, 4)?))
        };
        let mut cores: Vec<_> = stat.lines().filter_map(idle).collect();
        if cores.iter().any(|(core, _)| !reactors.contains(core)) {
            cores.retain(|(core, _)| !reactors.contains(core));
        }
        Some(MachineUsage {
            cores: cores.len() as u64,
            idle_us: cores.iter().map(|(_, ticks)| ticks * TICK_US).sum(),
            stalled_us: pressure
                .split_once("total=")
                .and_then(|(_, rest)| field(rest, 0))
                .unwrap_or(0),
            memory: bytes(memory, "MemTotal:")?,
            memory_available: bytes(memory, "MemAvailable:")?,
        })
    }
}

fn field(text: &str, index: usize) -> Option<u64> {
    text.split_whitespace().nth(index)?.parse().ok()
}

/// The value of a line such as `VmRSS: 4 kB`.
fn bytes(text: &str, key: &str) -> Option<u64> {
    Some(field(text.lines().find_map(|line| line.strip_prefix(key))?, 0)? << 10)
}

/// What the process of a VM uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmUsage {
    /// CPU time of the guest and its VMM since the start, microseconds.
    pub cpu_us: u64,
    /// The time for which its present threads have waited for a core, microseconds.
    pub waited_us: u64,
    /// Seconds since its process was started.
    pub age_s: u64,
    /// The memory that the guest and its VMM hold, without the programs and libraries that all VMMs share, bytes.
    pub memory: u64,
    /// The VM's volumes.
    pub volumes: Vec<String>,
}

/// The names of the counters in [`NodeUsage::volumes`].
pub fn traffic_counters() -> [&'static str; 8] {
    Traffic::default().list().map(|(name, _)| name)
}

impl NodeUsage {
    /// A reading of values that were just collected.
    pub fn new(volumes: Vec<VolumeStatus>, vms: BTreeMap<String, VmUsage>) -> Self {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        let wanted = traffic_counters();
        let traffic = |volume: VolumeStatus| {
            let counters = volume.counters.iter().filter(|(name, _)| wanted.contains(name));
            (
                volume.name,
                counters.map(|(name, value)| (name.to_owned(), value)).collect(),
            )
        };
        NodeUsage {
            clock_us: START.elapsed().as_micros() as u64,
            volumes: volumes.into_iter().map(traffic).collect(),
            vms,
            machine: None,
        }
    }
}

impl VmUsage {
    /// Reads the values of a process. `None` if it has ended.
    pub fn read(pid: u32, volumes: Vec<String>) -> Option<Self> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let waited = threads
            .filter_map(|thread| field(&std::fs::read_to_string(thread.path().join("schedstat")).ok()?, 1));
        let (stat, uptime) = (read("stat")?, std::fs::read_to_string("/proc/uptime").ok()?);
        let started_s = field(stat.rsplit_once(')')?.1, 19)? * TICK_US / 1_000_000;
        Some(VmUsage {
            cpu_us: cpu_us(&stat)?,
            waited_us: waited.sum::<u64>() / 1000,
            age_s: field(uptime.split('.').next()?, 0)?.saturating_sub(started_s),
            memory: held(&read("status")?, guest_memory(pid))?,
            volumes,
        })
    }
}

/// The sum of user and system time, which are fields 14 and 15. Field 2 is a name in parentheses, with any characters.
fn cpu_us(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some((ticks()? + ticks()?) * TICK_US)
}

/// The bytes in the memory files of a process. They include what a disk has read for the guest, which the VMM may never have mapped.
pub fn guest_memory(pid: u32) -> u64 {
    let open = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let is_memory = |fd: &PathBuf| {
        std::fs::read_link(fd).is_ok_and(|file| file.as_os_str().as_encoded_bytes().starts_with(b"/memfd:"))
    };
    let files = open
        .map(|fd| fd.path())
        .filter(is_memory)
        .filter_map(|fd| fd.metadata().ok());
    // A file may be open twice.
    let files: BTreeMap<_, _> = files.map(|file| (file.ino(), file.blocks() * 512)).collect();
    files.values().sum()
}

fn held(status: &str, guest_memory: u64) -> Option<u64> {
    let [shared, huge, tables] =
        ["RssShmem:", "HugetlbPages:", "VmPTE:"].map(|key| bytes(status, key).unwrap_or(0));
    Some(bytes(status, "RssAnon:")? + tables + guest_memory.max(shared + huge))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cores_of_reactors_do_not_count() {
        let stat = "cpu  9 9 9 9 9\ncpu0 1 1 1 10 1 0\ncpu1 1 1 1 20 2 0\nintr 5\n";
        let pressure = "some avg10=0.00 total=77\nfull avg10=0.00 total=5\n";
        let read = |reactors| {
            MachineUsage::parse(stat, "MemTotal: 8 kB\nMemAvailable: 2 kB\n", pressure, reactors).unwrap()
        };
        assert_eq!(
            read(&[0]),
            MachineUsage {
                cores: 1,
                idle_us: 220_000,
                stalled_us: 77,
                memory: 8192,
                memory_available: 2048
            }
        );
        assert_eq!(read(&[0, 1]).cores, 2);
    }

    #[test]
    fn cpu_time_and_memory_are_read_from_proc() {
        let stat = "7 (a) b c) S 1 7 7 0 -1 4194560 90 91 92 93 120 30 94 95 20 0 3";
        assert_eq!(cpu_us(stat), Some(1_500_000));
        let status = "RssAnon:\t 1000 kB\nRssFile:\t 9000 kB\nRssShmem:\t2048 kB\nVmPTE:\t24 kB\n";
        assert_eq!(
            [0, 5 << 20].map(|file| held(status, file)),
            [Some(3 << 20), Some(6 << 20)]
        );
        assert_eq!(held("State:\tZ (zombie)\n", 0), None);
        assert!(VmUsage::read(std::process::id(), Vec::new()).unwrap().memory > 1 << 16);
        assert_eq!(VmUsage::read(u32::MAX, Vec::new()), None);
    }
}
