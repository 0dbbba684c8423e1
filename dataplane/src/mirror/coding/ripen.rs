//! Flushes the stripes of many visits together, and tells when they are ripe.
//!
//! A flush that fails, or whose disk is lost, begins a new turn of that disk's groups. Their stripes then ripen anew.

use std::collections::{BTreeSet, VecDeque};

use crate::ids::Version;
use crate::mirror::parts::index::JobId;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror};
use crate::replica::Request;

/// The batches of visits whose stripes are not ripe. Each has a version that is above those of all earlier batches' stripes.
#[derive(Debug, Default)]
pub(super) struct Unripe {
    /// The batch that visits join, and when it is flushed.
    open: Option<(Version, u64)>,
    disks: BTreeSet<u16>,
    flushing: Option<Version>,
    /// The flushed ones, and when each is ripe.
    flushed: VecDeque<(Version, u64)>,
}

impl Unripe {
    /// The stripes of a visit that has ended at this version or later may not be ripe.
    pub(super) fn oldest(&self) -> Option<Version> {
        let flushed = self.flushed.front().map(|&(version, _)| version);
        flushed
            .or(self.flushing)
            .or(self.open.map(|(version, _)| version))
    }
}

impl Mirror {
    /// How long a batch stays open.
    pub(super) fn batch_ms(&self) -> u64 {
        self.limits.ripen_ms / 5
    }

    /// Has the columns of a job flushed soon.
    pub(super) fn join_batch(&mut self, job_id: JobId, out: &mut Vec<Effect>) {
        if self.coding.groups.unripe.open.is_none() {
            self.coding.groups.unripe.open = Some((self.next_version(out), self.now + self.batch_ms()));
        }
        let disks = self.coding.jobs[job_id].members.iter().map(|member| member.disk);
        self.coding.groups.unripe.disks.extend(disks);
    }

    pub(super) fn watch_batches(&mut self, out: &mut Vec<Effect>) {
        let (unripe, now) = (&mut self.coding.groups.unripe, self.now);
        while unripe.flushed.pop_front_if(|(_, at)| *at <= now).is_some() {}
        let is_awaited = |pending: &Pending| {
            pending.purpose == Purpose::FlushStripes && self.disks[usize::from(pending.disk)].sealed
        };
        if unripe.flushing.is_some() && self.requests.iter().any(is_awaited) {
            return;
        }
        unripe.flushed.extend(
            unripe
                .flushing
                .map(|version| (version, now + self.limits.ripen_ms)),
        );
        unripe.flushing = unripe
            .open
            .take_if(|(_, at)| *at <= now)
            .map(|(version, _)| version);
        if unripe.flushing.is_some() {
            for disk_no in std::mem::take(&mut unripe.disks) {
                if self.disks[usize::from(disk_no)].sealed {
                    self.send(disk_no, 0, Purpose::FlushStripes, Request::Flush, out);
                }
            }
        }
    }
}
