//! The settings of a new node that follow its machine: the cores of its reactors, and the memory for extent records.
//!
//! `read` describes this machine. The choices here are pure functions of such a description.

mod read;

use std::collections::BTreeSet;

use unibody_control::disks::cache_for_all_records;

/// The cache of a disk if nothing else is chosen, and the least that is chosen, bytes.
pub(crate) const CACHE_BYTES_DEFAULT: u64 = 64 << 20;
/// The caches together take at most one in so many bytes of the memory.
const MEMORY_SHARE: u64 = 8;
/// The reactors take at most one in so many cores.
const CORE_SHARE: usize = 4;
/// SSDs other than NVMe for each reactor.
const SSDS_PER_REACTOR: usize = 4;
const MIB: u64 = 1 << 20;

/// A machine, and the disks that a node has on it.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    /// The CPUs that the process may use, in ascending order.
    cpus: Vec<Cpu>,
    /// Bytes, if known.
    pub(crate) memory: Option<u64>,
    /// The size of each disk, bytes. 0 if it is unknown.
    disks: Vec<u64>,
    /// The devices under the disks, each once.
    devices: Vec<Device>,
}

#[derive(Clone, Copy, Debug)]
struct Cpu {
    number: usize,
    /// The number of the first thread of its core.
    core: usize,
    numa: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Device {
    kind: Kind,
    numa: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Nvme,
    Ssd,
    HardDisk,
}

impl Machine {
    /// The CPUs for reactors. No two are threads of one core.
    pub(crate) fn cores(&self) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        let mut free = Vec::from_iter(self.cpus.iter().filter(|cpu| seen.insert(cpu.core)));
        let of = |kind| self.devices.iter().filter(move |device| device.kind == kind);
        let first_devices = of(Kind::Nvme)
            .chain(of(Kind::Ssd).step_by(SSDS_PER_REACTOR))
            .chain(of(Kind::HardDisk).take(1));
        let mut wanted = Vec::from_iter(first_devices.map(|device| device.numa));
        wanted.resize(wanted.len().min(free.len() / CORE_SHARE).max(1), None);
        let take = |numa: Option<u32>| {
            // Core 0 gets most of the kernel's own work.
            let cost = |cpu: &Cpu| (cpu.core == 0, numa.is_some() && cpu.numa != numa);
            let best = (0..free.len()).min_by_key(|&at| cost(free[at]));
            best.map_or(0, |at| free.remove(at).number)
        };
        wanted.into_iter().map(take).collect()
    }

    /// The cache for each disk, bytes: enough for all records of the largest, as far as the memory allows.
    pub(crate) fn cache_bytes(&self) -> u64 {
        let mut needs = Vec::from_iter(self.disks.iter().copied().map(cache_for_all_records));
        needs.sort_unstable();
        let (mut left, mut cache) = (self.memory.unwrap_or(0) / MEMORY_SHARE, 0);
        // What a small disk does not need is shared by the larger ones.
        for (done, &need) in needs.iter().enumerate() {
            cache = need.min(left / (needs.len() - done) as u64 / MIB * MIB);
            if cache < need {
                break;
            }
            left -= cache;
        }
        cache.max(CACHE_BYTES_DEFAULT)
    }

    /// What the caches of all disks take when they are full, bytes. None is larger than its disk's records.
    pub(crate) fn memory_of_caches(&self, cache_bytes: u64) -> u64 {
        let each = |&bytes: &u64| cache_for_all_records(bytes).min(cache_bytes);
        self.disks.iter().map(each).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{HardDisk, Nvme, Ssd};
    use super::*;

    const GIB: u64 = 1 << 30;
    const TIB: u64 = 1 << 40;

    /// Two threads for each core, and half of the cores on each NUMA node.
    fn server(cores: usize, devices: &[(Kind, u32)]) -> Machine {
        let cpu = |number| Cpu {
            number,
            core: number % cores,
            numa: Some((number % cores * 2 / cores) as u32),
        };
        let device = |&(kind, numa)| Device {
            kind,
            numa: Some(numa),
        };
        Machine {
            cpus: (0..2 * cores).map(cpu).collect(),
            memory: None,
            disks: Vec::new(),
            devices: devices.iter().map(device).collect(),
        }
    }

    #[test]
    fn the_number_of_reactors_follows_the_devices_within_a_quarter_of_the_cores() {
        let reactors = |cores, devices: &[(Kind, u32)]| server(cores, devices).cores().len();
        assert_eq!(reactors(32, &[(Nvme, 0); 8]), 8);
        assert_eq!(reactors(16, &[(Nvme, 0); 8]), 4);
        assert_eq!(reactors(2, &[(Nvme, 0); 8]), 1);
        assert_eq!(reactors(32, &[(Ssd, 0); 4]), 1);
        assert_eq!(reactors(32, &[(Ssd, 0); 5]), 2);
        assert_eq!(reactors(32, &[(HardDisk, 0); 12]), 1);
        assert_eq!(reactors(32, &[(HardDisk, 0), (Ssd, 0), (Nvme, 0)]), 3);
        assert_eq!(reactors(32, &[]), 1);
    }

    #[test]
    fn reactors_get_allowed_cores_of_their_own_near_their_devices() {
        let mut machine = server(16, &[(Nvme, 1), (Nvme, 0), (Nvme, 1)]);
        assert_eq!(machine.cores(), [8, 1, 9]);
        machine.cpus.retain(|cpu| cpu.number >= 16);
        assert_eq!(machine.cores(), [24, 17, 25]);
        machine.cpus.retain(|cpu| cpu.core < 8);
        assert_eq!(machine.cores(), [17, 18]);
        assert_eq!(server(1, &[(Nvme, 0)]).cores(), [0]);
    }

    #[test]
    fn the_caches_hold_all_records_within_an_eighth_of_the_memory() {
        let caches = |memory, disks: &[u64]| {
            let mut machine = server(1, &[]);
            (machine.memory, machine.disks) = (Some(memory), disks.to_vec());
            let each = machine.cache_bytes();
            (each, machine.memory_of_caches(each))
        };
        assert_eq!(caches(256 * GIB, &[TIB, 4 * TIB]), (8 * GIB, 10 * GIB));
        assert_eq!(caches(64 * GIB, &[4 * TIB; 4]), (2 * GIB, 8 * GIB));
        assert_eq!(caches(64 * GIB, &[8 * TIB, TIB, 8 * TIB]), (3 * GIB, 8 * GIB));
        assert_eq!(caches(64 * GIB, &[TIB + 1]).0, 2 * GIB + MIB);
        assert_eq!(caches(64 * GIB, &[GIB]), (CACHE_BYTES_DEFAULT, 2 * MIB));
        assert_eq!(caches(GIB, &[TIB; 4]).0, CACHE_BYTES_DEFAULT);
        assert_eq!(caches(GIB, &[]), (CACHE_BYTES_DEFAULT, 0));
    }
}
