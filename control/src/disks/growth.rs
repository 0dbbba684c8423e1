//! Notices that a device is larger than the disk on it. A disk keeps the size with which it was formatted.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use unibody_client::status::DiskStatus;
use unibody_client::text::size;
use unibody_dataplane::disk::BlockIo;
use unibody_dataplane::disk::file::sysfs_dir;
use unibody_dataplane::ids::{BLOCK, CHUNK};
use unibody_dataplane::store::codec::Superblock;

use super::label::Label;
use crate::spawn::spawn;

/// Pause between two readings.
const INTERVAL: Duration = Duration::from_secs(10);
/// The unit of sizes in sysfs.
const SECTOR: u64 = 512;

/// The size of one device, now and when it was formatted.
pub(crate) struct Growth {
    path: PathBuf,
    formatted: u64,
    /// Shared with the thread of a reading, while there is one.
    present: Arc<AtomicU64>,
    next: Instant,
}

impl Growth {
    /// Watches the device of a disk that was just opened.
    pub(super) fn of(path: &Path, device: &mut dyn BlockIo) -> Option<Self> {
        let formatted = Label::find(device).map(|label| label.bytes).or_else(|| {
            let mut block = [0; BLOCK];
            device.read(0, &mut block).ok()?;
            Superblock::decode(&block).ok()?.blocks.checked_mul(BLOCK as u64)
        })?;
        Some(Growth {
            path: path.into(),
            formatted,
            present: Arc::new(device.size().into()),
            next: Instant::now() + INTERVAL,
        })
    }

    /// Reads the size again if that is due. A thread does it, because a file system may hang.
    pub(crate) fn watch(&mut self, now: Instant) {
        if now >= self.next && Arc::strong_count(&self.present) == 1 {
            self.next = now + INTERVAL;
            let (path, present) = (self.path.clone(), Arc::clone(&self.present));
            spawn("size", move || {
                if let Some(bytes) = size_of(&path) {
                    present.store(bytes, Ordering::Relaxed);
                }
            })
            .ok();
        }
    }

    /// The bytes beyond the disk, if they are worth formatting it again.
    pub(crate) fn unused(&self) -> Option<u64> {
        let unused = self
            .present
            .load(Ordering::Relaxed)
            .saturating_sub(self.formatted);
        (unused >= CHUNK.max(self.formatted / 100)).then_some(unused)
    }
}

fn size_of(path: &Path) -> Option<u64> {
    let file = path.metadata().ok()?;
    if !file.file_type().is_block_device() {
        return Some(file.len());
    }
    let sectors = std::fs::read_to_string(sysfs_dir(file.rdev()).join("size")).ok()?;
    SECTOR.checked_mul(sectors.trim().parse().ok()?)
}

/// Says how to use the room of a device that has grown. `node` is the disk's node in a cluster.
pub(crate) fn growth_advice(disk: &DiskStatus, node: Option<&str>) -> Option<String> {
    let (name, bytes) = (&disk.name, size(disk.grown_by?));
    let format = format!(
        "`unibody disk format --force{}`",
        if disk.encrypted { " --encrypt" } else { "" }
    );
    Some(match node {
        Some(node) => format!(
            "the device of disk {name} on node {node} has grown by {bytes}. To use that room, empty the disk with `unibody disk remove`, and when it has left the list, run {format} and `unibody disk add`"
        ),
        None => format!(
            "the device of disk {name} has grown by {bytes}. To use that room, run `unibody disk fail`, {format}, and `unibody disk replace` with this disk as the old and the new one. Its data lacks a copy until it is rebuilt. If `disk fail` refuses, the disk has the only copy of some data, which formatting would destroy: add a disk and a copy first"
        ),
    })
}
