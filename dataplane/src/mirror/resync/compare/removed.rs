//! Keeps a resync from bringing back a record that was removed, where it would hide a later write.
//!
//! A copy of a disk from the last seconds before a crash passes for the disk. It may have a record above epoch zero that the other
//! replicas have removed since, and their next write of that extent may have gone to a lower epoch. That write gives it away: a
//! write goes to the newest record of its extent, and a journal keeps the order. So a replica that lacks a record, and has a later
//! version beneath it, has removed it, or it was never durable there.
//!
//! Epochs are made equal newest first. So when in-sync replicas differ in such a record, the resync first *surveys* the lower epochs.

use crate::ids::{EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::resync::{Resync, Survey};
use crate::mirror::{Effect, Mirror};
use crate::replica::ExtentDigest;

impl Resync {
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
    /// Begins or continues a survey with the digests that have arrived. Returns whether the resync waits for further ones.
    pub(super) fn survey_beneath(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) -> bool {
        let history = &self.config.history;
        let resync = &mut self.resyncs[resync_id];
        if resync.survey.is_running {
            for replica in replicas_in(resync.in_sync) {
                for extent_no in 0..EXTENTS_PER_REGION {
                    let version = resync.digest(replica, extent_no).image.version;
                    let newest = &mut resync.survey.newest[extent_no][usize::from(replica)];
                    *newest = version.max(*newest);
                }
            }
            if resync.epoch == Version::ZERO {
                (resync.next_epoch, resync.survey.is_running) = (resync.survey.epoch, false);
            }
        } else {
            // No write goes beneath the present epoch, except those that a volume with a code makes in place.
            let is_lowest = resync.epoch == self.epoch && (self.epoch != Version(1) || history.has_base);
            let differs = |extent_no| {
                resync.version_of(extent_no) != Version::ZERO
                    && resync.without_record(extent_no).next().is_some()
            };
            if [Version::ZERO, resync.survey.epoch].contains(&resync.epoch)
                || is_lowest
                || !(0..EXTENTS_PER_REGION).any(differs)
            {
                return false;
            }
            resync.survey = Survey {
                epoch: resync.epoch,
                is_running: true,
                newest: vec![Default::default(); EXTENTS_PER_REGION],
            };
        }
        self.begin_epoch(resync_id, out);
        true
    }

    /// Hides from a resync's plans the records that an in-sync replica has removed. They go with the resync's leftovers.
    pub(super) fn defer_removed(&mut self, resync_id: ResyncId) {
        let resync = &self.resyncs[resync_id];
        if resync.epoch == Version::ZERO || resync.epoch != resync.survey.epoch {
            return;
        }
        let place = (resync.chunk, resync.region);
        for extent_no in 0..EXTENTS_PER_REGION {
            let resync = &mut self.resyncs[resync_id];
            let version = resync.version_of(extent_no);
            let is_later = |replica: u8| resync.survey.newest[extent_no][usize::from(replica)] > version;
            if version == Version::ZERO || !resync.without_record(extent_no).any(is_later) {
                continue;
            }
            for replica in replicas_in(resync.in_sync) {
                let digest = resync.digests[usize::from(replica)]
                    .as_mut()
                    .expect("every member has answered");
                let leftover = (resync.epoch, replica, extent_no as u8);
                if std::mem::take(&mut digest[extent_no]).image.version != Version::ZERO
                    && !resync.leftovers.contains(&leftover)
                {
                    resync.leftovers.push(leftover);
                }
            }
            // The removal has to be durable before the replicas count as equal.
            resync.installed = true;
            self.unsettle(place.0, place.1);
        }
    }
}
