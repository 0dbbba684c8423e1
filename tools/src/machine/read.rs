//! Describes this machine from `/proc` and `/sys`. What cannot be read counts as unknown.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use unibody_dataplane::disk::driver::device_name;
use unibody_dataplane::disk::file::sysfs_dir;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::reactor::pin::allowed_cores;

use super::{Cpu, Device, Kind, Machine};

/// The unit of a block device's size in `/sys`, bytes.
const SECTOR: u64 = 512;

impl Machine {
    /// This machine with these disks. It opens none of them.
    pub(crate) fn read(specs: &[DiskSpec]) -> Self {
        let (mut disks, mut devices, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for spec in specs {
            match &spec.backend {
                Backend::Null(_) => {}
                Backend::Memory(bytes) => disks.push(*bytes),
                // Only the driver knows this device's size.
                Backend::Path(path) if device_name(path).is_some() => devices.push(Device {
                    kind: Kind::Nvme,
                    numa: None,
                }),
                Backend::Path(path) => {
                    let (bytes, dir) = size_and_device(path).unwrap_or_default();
                    disks.push(bytes);
                    devices.extend(dir.filter(|dir| seen.insert(dir.clone())).map(|dir| device(&dir)));
                }
            }
        }
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
        Machine {
            cpus: allowed_cores().into_iter().map(cpu).collect(),
            memory: total.and_then(first_number::<u64>).map(|kib| kib << 10),
            disks,
            devices,
        }
    }
}

fn first_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    let mut parts = text.trim().split(|c: char| !c.is_ascii_digit());
    parts.next()?.parse().ok()
}

/// The number with which a file begins. `None` also for -1, which stands for unknown.
fn number<T: std::str::FromStr>(file: PathBuf) -> Option<T> {
    first_number(&fs::read_to_string(file).ok()?)
}

fn cpu(cpu: usize) -> Cpu {
    let dir = PathBuf::from(format!("/sys/devices/system/cpu/cpu{cpu}"));
    let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    Cpu {
        number: cpu,
        core: number(dir.join("topology/thread_siblings_list")).unwrap_or(cpu),
        numa: entries.find_map(|entry| first_number(entry.file_name().to_str()?.strip_prefix("node")?)),
    }
}

/// The size of a file or block device, and the directory in `/sys` of the whole device that it lies on.
fn size_and_device(path: &Path) -> Option<(u64, Option<PathBuf>)> {
    let file = fs::metadata(path).ok()?;
    let is_device = file.file_type().is_block_device();
    let id = if is_device { file.rdev() } else { file.dev() };
    let mut dir = fs::canonicalize(sysfs_dir(id)).ok();
    let bytes = match is_device {
        true => number::<u64>(dir.as_ref()?.join("size"))? * SECTOR,
        false => file.len(),
    };
    if let Some(partition) = dir.as_mut().filter(|dir| dir.join("partition").exists()) {
        partition.pop();
    }
    Some((bytes, dir))
}

fn device(dir: &Path) -> Device {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let kind = match number(dir.join("queue/rotational")) {
        _ if name.starts_with("nvme") => Kind::Nvme,
        Some(1u8) => Kind::HardDisk,
        _ => Kind::Ssd,
    };
    // The controller is one of the directories above.
    let numa = dir.ancestors().find_map(|dir| number(dir.join("numa_node")));
    Device { kind, numa }
}
