//! Keeps a resync from bringing back a record that was removed, where it would hide a later write.
//!
//! A copy of a disk from the last seconds before a crash passes for the disk. It may have a record above epoch zero that the other
//! replicas have removed since, and their next write of that extent may have gone to a lower epoch. That write gives it away: a
//! write goes to the newest record of its extent, and a journal keeps the order. So a replica that lacks a record, and has a later
//! version beneath it, has removed it, or it was never durable there.
//!
//! Epochs are made equal newest first. So when in-sync replicas differ in such a record, the task first *surveys* the lower epochs.

use crate::ids::{EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::TaskId;
use crate::mirror::parts::task::{Survey, Task};
use crate::mirror::{Effect, Mirror};
use crate::replica::ExtentDigest;

impl Task {
    /// The in-sync members that certainly have no record of an extent in the present epoch.
    fn without_record(&self, extent_no: usize) -> impl Iterator<Item = u8> {
        let sound = self.in_sync & !self.suspect & !self.given_up;
        replicas_in(sound).filter(move |&replica| *self.digest(replica, extent_no) == ExtentDigest::default())
    }

    /// The highest version of an extent's record in the present epoch, on the in-sync members.
    fn version_of(&self, extent_no: usize) -> Version {
        let versions = replicas_in(self.in_sync).map(|replica| self.digest(replica, extent_no).image.version);
        versions.max().unwrap_or_default()
    }
}

impl Mirror {
    /// Begins or continues a survey with the digests that have arrived. Returns whether the task waits for further ones.
    pub(super) fn survey_beneath(&mut self, task_id: TaskId, out: &mut Vec<Effect>) -> bool {
        let history = &self.config.history;
        let task = &mut self.tasks[task_id];
        if task.survey.is_running {
            for replica in replicas_in(task.in_sync) {
                for extent_no in 0..EXTENTS_PER_REGION {
                    let version = task.digest(replica, extent_no).image.version;
                    let newest = &mut task.survey.newest[extent_no][usize::from(replica)];
                    *newest = version.max(*newest);
                }
            }
            if task.epoch == Version::ZERO {
                (task.next_epoch, task.survey.is_running) = (task.survey.epoch, false);
            }
        } else {
            // No write goes beneath the present epoch, except those that a volume with a code makes in place.
            let is_lowest = task.epoch == self.epoch && (self.epoch != Version(1) || history.has_base);
            let differs = |extent_no| {
                task.version_of(extent_no) != Version::ZERO && task.without_record(extent_no).next().is_some()
            };
            if [Version::ZERO, task.survey.epoch].contains(&task.epoch)
                || is_lowest
                || !(0..EXTENTS_PER_REGION).any(differs)
            {
                return false;
            }
            task.survey = Survey {
                epoch: task.epoch,
                is_running: true,
                newest: vec![Default::default(); EXTENTS_PER_REGION],
            };
        }
        self.begin_epoch(task_id, out);
        true
    }

    /// Hides from a task's plans the records that an in-sync replica has removed. They go with the task's leftovers.
    pub(super) fn defer_removed(&mut self, task_id: TaskId) {
        let task = &self.tasks[task_id];
        if task.epoch == Version::ZERO || task.epoch != task.survey.epoch {
            return;
        }
        let place = (task.chunk, task.region);
        for extent_no in 0..EXTENTS_PER_REGION {
            let task = &mut self.tasks[task_id];
            let version = task.version_of(extent_no);
            let is_later = |replica: u8| task.survey.newest[extent_no][usize::from(replica)] > version;
            if version == Version::ZERO || !task.without_record(extent_no).any(is_later) {
                continue;
            }
            for replica in replicas_in(task.in_sync) {
                let digest = task.digests[usize::from(replica)]
                    .as_mut()
                    .expect("every member has answered");
                let leftover = (task.epoch, replica, extent_no as u8);
                if std::mem::take(&mut digest[extent_no]).image.version != Version::ZERO
                    && !task.leftovers.contains(&leftover)
                {
                    task.leftovers.push(leftover);
                }
            }
            // The removal has to be durable before the replicas count as equal.
            task.installed = true;
            self.unsettle(place.0, place.1);
        }
    }
}
