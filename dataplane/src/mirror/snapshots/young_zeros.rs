//! Keeps records of zeros for a few seconds, where the next write would otherwise go to a lower epoch.
//!
//! A copy of a disk from the last seconds before a crash passes for the disk. If it has a record that the other replicas have
//! removed since, a resync brings that record back, and it hides the later writes beneath it. While the zeros stay, writes go to
//! their record and win by their version. When they are removed, the recorded position of the disk is past any such copy.
//!
//! The delay also lets the disks release the discards, so that a removal need not wait for flushes.

use std::collections::BTreeSet;

use crate::ids::Version;
use crate::mirror::Mirror;
use crate::mirror::parts::index::ChunkNo;
use crate::stripe::Record;

#[derive(Debug, Default)]
pub(in crate::mirror) struct YoungZeros {
    /// Records up to this version are old enough.
    old: Version,
    /// When the versions up to this one are old enough.
    next: Option<(u64, Version)>,
    /// The regions that are swept again then.
    regions: BTreeSet<(ChunkNo, u8)>,
}

impl YoungZeros {
    /// When regions are swept again, if any wait.
    pub(in crate::mirror) fn due(&self) -> Option<u64> {
        self.next.map(|(at, _)| at)
    }
}

impl Mirror {
    /// Whether a record of zeros has to stay for now. If so, its region is swept again later.
    pub(super) fn keeps_zeros(&mut self, place: (ChunkNo, u8), record: Record) -> bool {
        let stays = self.limits.keep_zeros_ms > 0 && record.image.version > self.young_zeros.old;
        if stays {
            self.sweep_when_old(place, record.image.version);
        }
        stays
    }

    /// Sweeps a region after the delay.
    pub(super) fn sweep_soon(&mut self, place: (ChunkNo, u8)) {
        self.sweep_when_old(place, Version::ZERO);
    }

    fn sweep_when_old(&mut self, place: (ChunkNo, u8), version: Version) {
        let next = (
            self.now + self.limits.keep_zeros_ms,
            self.versions.last().max(version),
        );
        self.young_zeros.next.get_or_insert(next);
        self.young_zeros.regions.insert(place);
    }

    pub(in crate::mirror) fn sweep_aged_zeros(&mut self) {
        if let Some((_, version)) = self.young_zeros.next.take_if(|(at, _)| *at <= self.now) {
            self.young_zeros.old = version;
            for (chunk, region) in std::mem::take(&mut self.young_zeros.regions) {
                self.sweep_discards(chunk, region);
            }
            self.sync_queue.resyncs_due = true;
        }
    }
}
