//! Keeps records of zeros for a few seconds, where the next write would otherwise go to a lower epoch.
//!
//! A copy of a disk from the last seconds before a crash passes for the disk. If it has a record that the other replicas have
//! removed since, a resync brings that record back, and it hides the later writes beneath it. While the zeros stay, writes go to
//! their record and win by their version. When they are removed, the recorded position of the disk is past any such copy.

use std::collections::BTreeSet;

use super::Mirror;
use crate::ids::Version;
use crate::stripe::Record;

#[derive(Debug, Default)]
pub(super) struct YoungZeros {
    /// Records up to this version are old enough.
    old: Version,
    /// When the versions up to this one are old enough.
    next: Option<(u64, Version)>,
    /// The regions that are swept again then.
    regions: BTreeSet<(u32, u8)>,
}

impl YoungZeros {
    /// When regions are swept again, if any wait.
    pub(super) fn due(&self) -> Option<u64> {
        self.next.map(|(at, _)| at)
    }
}

impl Mirror {
    /// Whether a record of zeros has to stay for now. If so, its region is swept again later.
    pub(super) fn keeps_zeros(&mut self, place: (u32, u8), record: Record) -> bool {
        let (young, wait) = (&mut self.young_zeros, self.limits.keep_zeros_ms);
        let stays = wait > 0 && record.epoch > self.epoch && record.image.version > young.old;
        if stays {
            let last = self.versions.last().max(record.image.version);
            young.next.get_or_insert((self.now + wait, last));
            young.regions.insert(place);
        }
        stays
    }

    pub(super) fn sweep_aged_zeros(&mut self) {
        if let Some((_, version)) = self.young_zeros.next.take_if(|(at, _)| *at <= self.now) {
            self.young_zeros.old = version;
            for (chunk, region) in std::mem::take(&mut self.young_zeros.regions) {
                self.sweep_region(chunk, region);
            }
            self.sync_queue.tasks_due = true;
        }
    }
}
