//! Changes the scheme, one band at a time. The owner lifts all stripes of a band, and proposes to drop its columns. The leader
//! then gives it new ones, unless the code is off. All other bands go on in the scheme that they have, so a change can be turned
//! around at any time.

use std::collections::BTreeSet;

use crate::code::{BAND, Scheme};
use crate::config::Change;
use crate::mirror::Mirror;
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::limits::FULL;
use crate::mirror::parts::resync::Errand;
use crate::stripe::Urge;

/// Most bands that are looked at in a tick. Those without stripes leave together.
const BANDS_MAX: u32 = 256;
/// Most bands that were lifted and have no new columns yet.
const LIFTED_MAX: usize = 4;

impl Mirror {
    /// Stripes that wait for a salvage stay, and those that were salvaged go back into their mirror.
    fn has_to_leave(&self, band: u32) -> bool {
        let has = |chunks: &BTreeSet<u32>| chunks.range(band * BAND..(band + 1) * BAND).next().is_some();
        let (code, salvage) = (&self.config.code, self.config.salvage.as_ref());
        let (stays, goes) = salvage.map_or((false, false), |salvage| {
            (has(&salvage.buried), has(&salvage.uncovered))
        });
        !stays
            && code
                .columns
                .scheme(band)
                .is_some_and(|scheme| goes || Some(scheme) != code.scheme)
    }

    pub(in crate::mirror) fn reconsider_bands(&mut self) {
        self.coding.next_band = 0;
    }

    pub(super) fn follow_scheme(&mut self, old: Option<Scheme>) {
        if old != self.config.code.scheme {
            (self.coding.next_band, self.coding.leaving, self.coding.lifted) = Default::default();
            self.coding.heat.reconsider();
        }
        let mut leaving = std::mem::take(&mut self.coding.leaving);
        leaving.retain(|chunk_no, _| self.has_to_leave(chunk_no.0 / BAND));
        // The volume may have grown within a band that leaves. Its new chunks must not sink into the old columns.
        if let Some((&last, _)) = leaving.last_key_value() {
            let added = last.0 + 1..(last.0 + 1).next_multiple_of(BAND).min(self.chunks.len() as u32);
            leaving.extend(added.map(|chunk_no| (ChunkNo(chunk_no), (0, 0))));
        }
        self.coding.leaving = leaving;
    }

    /// Begins to lift the next band with stripes, unless that would fill the disks.
    pub(super) fn choose_leaving(&mut self) {
        let is_on = self.config.code.scheme.is_some();
        if !self.coding.leaving.is_empty() {
            return;
        }
        while self
            .coding
            .lifted
            .front()
            .is_some_and(|band| !is_on || self.visitable(ChunkNo(band * BAND)).is_some())
        {
            self.coding.lifted.pop_front();
        }
        let heat = &self.coding.heat;
        let may_lift =
            heat.fill < FULL && heat.queued() <= self.window() && self.coding.lifted.len() < LIFTED_MAX;
        let (first, columns) = (self.coding.next_band, &self.config.code.columns);
        for band in first..columns.bands().min(first + BANDS_MAX) {
            let chunks = (band * BAND..(band + 1) * BAND)
                .map(ChunkNo)
                .filter(|&chunk_no| chunk_no.to_usize() < self.chunks.len() && self.has_to_leave(band));
            let regions = |chunk_no: ChunkNo| {
                columns.group(chunk_no.0).map_or(0, |group| {
                    group.scheme.regions(chunk_no.0, self.coding.groups[group].rows())
                })
            };
            let chunks: Vec<_> = chunks
                .map(|chunk_no| (chunk_no, (regions(chunk_no), regions(chunk_no))))
                .collect();
            let has_stripes = chunks.iter().any(|(_, (regions, _))| *regions != 0);
            let is_unknown = |(chunk_no, _): &(ChunkNo, _)| {
                columns
                    .group(chunk_no.0)
                    .is_some_and(|group| !self.can_mend(group))
            };
            if has_stripes && (!may_lift || chunks.iter().any(is_unknown)) {
                return;
            }
            self.coding.next_band = band + 1;
            self.coding.leaving.extend(chunks);
            if has_stripes {
                return self.coding.lifted.push_back(band);
            }
        }
    }

    /// A region that has to be lifted and was not begun.
    pub(super) fn next_to_leave(&self) -> Option<(ChunkNo, u8)> {
        let mut last_band = self.coding.leaving.iter().rev().take(BAND as usize);
        last_band.find_map(|(&chunk_no, &(_, untouched))| {
            (untouched != 0).then(|| (chunk_no, untouched.trailing_zeros() as u8))
        })
    }

    pub(super) fn take_to_leave(&mut self) -> Option<((ChunkNo, u8), Errand)> {
        let (chunk_no, region) = self.next_to_leave()?;
        self.coding.leaving.get_mut(&chunk_no)?.1 &= !(1 << region);
        Some(((chunk_no, region), Urge::Leave.into()))
    }

    /// Notes that a region needs its stripes no more.
    pub(super) fn has_left(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        if let Some((left, _)) = self.coding.leaving.get_mut(&chunk_no) {
            *left &= !(1 << region);
            self.note_swept((chunk_no, region));
        }
    }

    pub(super) fn is_lifted(&self) -> bool {
        !self.coding.leaving.is_empty()
            && self
                .coding
                .leaving
                .values()
                .rev()
                .take(BAND as usize)
                .all(|(left, _)| *left == 0)
    }

    pub(super) fn lifted(&self) -> Option<Change> {
        let bands = self
            .coding
            .leaving
            .keys()
            .filter(|chunk_no| chunk_no.0.is_multiple_of(BAND))
            .map(|chunk_no| chunk_no.0 / BAND);
        self.is_lifted().then(|| Change::Lifted(bands.collect()))
    }
}
