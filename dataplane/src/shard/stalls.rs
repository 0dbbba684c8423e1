//! Local disks that have left a volume's requests unanswered.
//!
//! The mirror does without such a disk after seconds. But a drive may retry a weak sector for longer, and the kernel gives it 30 s.
//! So the disk stays open, and the volume uses it again once all its requests are answered. The disk is reported as silent only if it
//! goes on stalling.

use crate::ids::{DiskIndex, DiskUuid, VolumeIndex};
use crate::messages::Event;

use super::Shard;
use super::directory::Route;

/// A disk is silent if it still stalls so long after the mirror first gave it up. Stalls with shorter breaks than this count as one.
const PATIENCE_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug)]
struct Stall {
    uuid: DiskUuid,
    disk: DiskIndex,
    began: u64,
    /// When the last request was answered. `None` while the volume waits for that.
    ended: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Stalls(Vec<Stall>);

impl Stalls {
    /// Whether the volume waits for no disk.
    pub(super) fn are_over(&self) -> bool {
        self.0.iter().all(|stall| stall.ended.is_some())
    }

    /// Notes that the mirror has given a disk up.
    pub(super) fn begin(&mut self, uuid: DiskUuid, disk: DiskIndex, now: u64) {
        let earlier = self.0.extract_if(.., |stall| stall.uuid == uuid).last();
        let recent = earlier.filter(|stall| stall.ended.is_none_or(|ended| now < ended + PATIENCE_MS));
        self.0.push(Stall {
            uuid,
            disk,
            began: recent.map_or(now, |stall| stall.began),
            ended: None,
        });
    }

    /// Notes that the mirror was told that the disk is down.
    pub(super) fn end(&mut self, uuid: DiskUuid, now: u64) {
        for stall in self.0.iter_mut().filter(|stall| stall.uuid == uuid) {
            stall.ended.get_or_insert(now);
        }
    }
}

impl Shard {
    /// Connects a volume again to the disks that have answered, and reports those that are silent.
    pub(super) fn watch_stalls(&mut self, index: VolumeIndex) {
        let count = self.volumes.get(index).map_or(0, |volume| volume.stalls.0.len());
        for at in (0..count).rev() {
            let Some(volume) = self.volumes.get_mut(index) else {
                return;
            };
            let stall = volume.stalls.0[at];
            if stall.ended.is_some() {
                continue;
            }
            if self.clock.now() >= stall.began + PATIENCE_MS {
                volume.stalls.0.swap_remove(at);
                self.tell(Event::Silent(stall.disk));
            } else if volume.mirror.outstanding(stall.uuid) == 0 {
                self.end_route(index, stall.uuid, |route| matches!(route, Route::Near(..)));
                self.connect(index);
            }
        }
    }
}
