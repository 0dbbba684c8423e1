//! Tracks which disks of this node are active, so that a waiting volume does not time out a disk that is busy with
//! other volumes.
//!
//! A disk's reactor counts the ticks in which the disk was active. Mirrors on all reactors check whether that count
//! grows.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::ids::{DISKS_MAX, VolumeIndex};
use crate::mirror;

use super::Shard;
use super::directory::Route;

/// For each disk of the node, the number of ticks in which it was active.
#[derive(Debug)]
pub(crate) struct DiskActivity([AtomicU64; DISKS_MAX]);

impl Default for DiskActivity {
    fn default() -> Self {
        DiskActivity([const { AtomicU64::new(0) }; DISKS_MAX])
    }
}

impl Shard {
    /// Counts a tick for each active disk of this reactor. A disk is active if it completed an I/O since the last tick,
    /// or if its only I/O in flight is a flush, which may take long.
    pub(super) fn sample_disk_activity(&mut self) {
        self.local_disks.for_each_store(|disk, served| {
            let before = std::mem::replace(&mut served.ios_seen, served.work.ios);
            if before != served.work.ios || served.disk.in_flight() == 1 && served.store.flushing() {
                // A hint: no memory order is needed.
                self.activity.0[usize::from(disk.0)].fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    /// Passes the activity counters of a volume's local disks to its mirror.
    pub(super) fn tell_disk_activity(&mut self, index: VolumeIndex) {
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        for (number, route) in (0..).zip(&volume.routes) {
            if let Some(Route::Near(disk, _)) = route {
                let activity = self.activity.0[usize::from(disk.0)].load(Ordering::Relaxed);
                volume.mirror.at_work(mirror::VolumeDisk(number), activity);
            }
        }
    }
}
