//! What volumes and VMs have used so far. A rate is the difference of two readings.

use std::collections::BTreeMap;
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
}

/// What the process of a VM uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmUsage {
    /// CPU time of the guest and its VMM since the start, microseconds.
    pub cpu_us: u64,
    /// Resident memory of the guest and its VMM, bytes.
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
        }
    }
}

impl VmUsage {
    /// Reads the values of a process. `None` if it has ended.
    pub fn read(pid: u32, volumes: Vec<String>) -> Option<Self> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        Some(VmUsage {
            cpu_us: cpu_us(&read("stat")?)?,
            memory: resident(&read("status")?)?,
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

/// `VmRSS` does not include huge pages.
fn resident(status: &str) -> Option<u64> {
    let kib = |key: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(key))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    Some((kib("VmRSS:")? + kib("HugetlbPages:").unwrap_or(0)) << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_memory_are_read_from_proc() {
        let stat = "7 (a) b c) S 1 7 7 0 -1 4194560 90 91 92 93 120 30 94 95 20 0 3";
        assert_eq!(cpu_us(stat), Some(1_500_000));
        assert_eq!(
            resident("VmHWM:\t 9 kB\nVmRSS:\t   1024 kB\nHugetlbPages:\t2048 kB\n"),
            Some(3 << 20)
        );
        assert_eq!(resident("State:\tZ (zombie)\n"), None);
        assert!(VmUsage::read(std::process::id(), Vec::new()).unwrap().memory > 1 << 20);
        assert_eq!(VmUsage::read(u32::MAX, Vec::new()), None);
    }
}
