//! Which regions have records in the mirror, and when each is visited.
//!
//! A write makes its region *pending*. It becomes *due* after a whole period without a write, or sooner if space is short.
//! What has to happen at a certain time is an *errand*.

use std::collections::BTreeMap;

use crate::mirror::Backlog;
use crate::mirror::parts::index::{ChunkNo, Table};
use crate::mirror::parts::limits::{CROWDED, EXHAUSTED, RESERVED, SHORT_OF_SPACE};
use crate::mirror::parts::resync::Errand;
use crate::mirror::parts::set::{ChunkSet, Turns};
use crate::stripe::Urge;

/// Most errands that writes cause. Further regions wait until there are fewer, or until they are cold.
const ERRANDS_MAX: usize = 1 << 14;
/// A shorter period asks for haste: the coding is urgent if it does not keep up with it.
const PATIENT_PERIOD_MS: u64 = 3_600_000;

/// The regions of a chunk.
#[derive(Clone, Copy, Debug, Default)]
struct Regions {
    /// Those that may have records in the mirror, once the chunk is mapped.
    mirrored: u64,
    pending: u64,
    due: u64,
    /// Those that were written in the period `period`, and in the one before.
    hot: u64,
    warm: u64,
    /// Those that a large write has filled to the end. They will probably stay as they are.
    streamed: u64,
    /// Those that had records when the chunk was mapped.
    inherited: u64,
    /// Those that may have zeros to free, and have no errand for that.
    trimmed: u64,
    period: u32,
    is_mapped: bool,
    /// The inherited regions were added to the trimmed ones.
    is_searched: bool,
    /// All columns of the chunk have told their rows.
    is_surveyed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Heat {
    chunks: Table<ChunkNo, Regions>,
    /// The chunks that are neither mapped nor being mapped.
    pub(super) unmapped: Turns,
    /// The chunks with pending and with due regions, and the numbers of these.
    pending: (ChunkSet, u64),
    due: (ChunkSet, u64),
    next_due: ChunkNo,
    /// By time, chunk and region. Those that lift a band are kept apart, since they free nothing.
    errands: BTreeMap<(u64, ChunkNo, u8, bool), Errand>,
    /// The errands that are going to shed.
    pub(super) ripening: u32,
    period: u32,
    period_began: Option<u64>,
    /// Regions were still due when the last period ended, and that was short.
    is_overdue: bool,
    /// The next chunk of the search for due regions, and whether another search is needed.
    scan: Option<ChunkNo>,
    scans_again: bool,
    /// The fill of the fullest disk with replicas, in percent, and the fewest free slots.
    pub(super) fill: u64,
    pub(super) free: u64,
    /// Visits that have ended and that no throttled write has used.
    pub(super) credit: u32,
    /// When a visit last ended, or none was queued.
    pub(super) visited_at: u64,
    /// The period in which space last became short.
    tight_in: Option<u32>,
}

impl Heat {
    pub(super) fn grow(&mut self, chunks: u32) {
        (self.chunks.len() as u32..chunks).for_each(|chunk_no| self.unmapped.insert(ChunkNo(chunk_no)));
        self.chunks.grow(chunks as usize, Regions::default);
    }

    fn change(&mut self, chunk_no: ChunkNo, how: impl FnOnce(&mut Regions)) {
        let regions = &mut self.chunks[chunk_no];
        match self.period - std::mem::replace(&mut regions.period, self.period) {
            0 => {}
            1 => (regions.warm, regions.hot) = (regions.hot, 0),
            _ => (regions.warm, regions.hot) = (0, 0),
        }
        let (pending, due) = (regions.pending, regions.due);
        how(regions);
        for ((set, count), old, new) in [
            (&mut self.pending, pending, regions.pending),
            (&mut self.due, due, regions.due),
        ] {
            if old != new {
                *count = *count + u64::from(new.count_ones()) - u64::from(old.count_ones());
                _ = if new == 0 {
                    set.remove(chunk_no)
                } else {
                    set.insert(chunk_no)
                };
            }
        }
    }

    /// Whether the replicas of a region may have a record.
    #[inline]
    pub(super) fn is_mirrored(&self, (chunk_no, region): (ChunkNo, u8)) -> bool {
        let regions = &self.chunks[chunk_no];
        !regions.is_mapped || regions.mirrored >> region & 1 != 0
    }

    /// The regions of a chunk that are known to have records.
    pub(super) fn mirrored(&self, chunk_no: ChunkNo) -> u64 {
        self.chunks[chunk_no].mirrored
    }

    #[inline]
    pub(super) fn is_pending(&self, (chunk_no, region): (ChunkNo, u8)) -> bool {
        self.chunks[chunk_no].pending >> region & 1 != 0
    }

    /// Whether another write of the region would change nothing here.
    #[inline]
    pub(super) fn is_hot(&self, (chunk_no, region): (ChunkNo, u8)) -> bool {
        let regions = &self.chunks[chunk_no];
        regions.period == self.period && (regions.hot & regions.pending & regions.mirrored) >> region & 1 != 0
    }

    pub(super) fn write(&mut self, (chunk_no, region): (ChunkNo, u8), is_streamed: bool) {
        self.change(chunk_no, |regions| {
            for mask in [&mut regions.mirrored, &mut regions.pending, &mut regions.hot] {
                *mask |= 1 << region;
            }
            regions.due &= !(1 << region);
            regions.streamed |= u64::from(is_streamed) << region;
        });
    }

    /// Notes regions in which a replica has records. Nobody knows when they were written.
    pub(super) fn found(&mut self, chunk_no: ChunkNo, mask: u64, is_all: bool) {
        self.change(chunk_no, |regions| {
            let new = mask & !regions.mirrored;
            for mask in [&mut regions.mirrored, &mut regions.pending, &mut regions.warm] {
                *mask |= new;
            }
            regions.is_mapped |= is_all;
            regions.inherited |= if is_all { mask } else { 0 };
        });
        self.scans_again |= is_all && mask != 0;
    }

    pub(super) fn is_inherited(&self, (chunk_no, region): (ChunkNo, u8)) -> bool {
        self.chunks[chunk_no].inherited >> region & 1 != 0
    }

    pub(super) fn survey(&mut self, chunk_no: ChunkNo) {
        self.chunks[chunk_no].is_surveyed = true;
    }

    /// The regions of a chunk whose records may hide a stripe that this owner does not know of.
    pub(super) fn unsurveyed(&self, chunk_no: ChunkNo) -> u64 {
        match self.chunks[chunk_no] {
            Regions {
                is_surveyed: true, ..
            } => 0,
            Regions { is_mapped: false, .. } => u64::MAX,
            regions => regions.inherited,
        }
    }

    /// Has the records of earlier owners looked at, once: they may have left zeros.
    pub(super) fn search(&mut self, chunk_no: ChunkNo) {
        let regions = &mut self.chunks[chunk_no];
        if regions.is_mapped && !std::mem::replace(&mut regions.is_searched, true) {
            regions.trimmed |= regions.inherited & regions.mirrored;
        }
    }

    pub(super) fn trimmed(&self, chunk_no: ChunkNo) -> u64 {
        self.chunks[chunk_no].trimmed
    }

    pub(super) fn set_trimmed(&mut self, chunk_no: ChunkNo, mask: u64) {
        self.change(chunk_no, |regions| {
            (regions.trimmed, regions.pending) = (mask, regions.pending | mask)
        });
        self.scans_again |= mask != 0;
    }

    /// Has the zeros of a region freed as soon as that is possible.
    pub(super) fn trim_later(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        self.set_trimmed(chunk_no, self.trimmed(chunk_no) | 1 << region);
    }

    pub(super) fn set_mirrored(&mut self, (chunk_no, region): (ChunkNo, u8), is: bool) {
        let mirrored = &mut self.chunks[chunk_no].mirrored;
        *mirrored = *mirrored & !(1 << region) | u64::from(is) << region;
    }

    /// Has a region visited once it is cold.
    pub(super) fn again(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        self.change(chunk_no, |regions| regions.pending |= 1 << region);
        self.rescan();
    }

    /// Has a cold region with records rewritten.
    pub(super) fn revisit(&mut self, (chunk_no, region): (ChunkNo, u8), now: u64) {
        let regions = &self.chunks[chunk_no];
        if (regions.mirrored & !regions.pending) >> region & 1 != 0 {
            self.suggest(now, (chunk_no, region), Urge::Eager);
        }
    }

    /// Adds an errand for the next full second, unless there are too many.
    pub(super) fn suggest(&mut self, now: u64, place: (ChunkNo, u8), urge: Urge) {
        if self.errands.len() < ERRANDS_MAX {
            self.add((now + 100).next_multiple_of(1_000), place, urge.into());
        } else if urge == Urge::Tidy {
            self.trim_later(place);
        }
    }

    pub(super) fn add(&mut self, at: u64, (chunk_no, region): (ChunkNo, u8), errand: Errand) {
        let there = self
            .errands
            .entry((at, chunk_no, region, errand.urge == Urge::Leave))
            .or_insert(errand.urge.into());
        self.ripening += u32::from(there.ripe.is_none() && errand.ripe.is_some());
        (there.urge, there.ripe) = (there.urge.max(errand.urge), errand.ripe.or(there.ripe));
    }

    fn may_sink(&self) -> bool {
        self.fill < EXHAUSTED || self.ripening == 0
    }

    /// Whether the coding needs the slots that are left, and is going to free more.
    pub(super) fn is_choked(&self) -> bool {
        self.fill >= RESERVED && self.queued() > 0
    }

    pub(super) fn is_tight(&self) -> bool {
        self.fill >= SHORT_OF_SPACE
    }

    /// Decides which regions of a chunk are due. One that cannot be visited is looked at again.
    pub(super) fn promote(&mut self, chunk_no: ChunkNo, can_visit: bool) {
        let fill = self.fill;
        self.scans_again |= !can_visit;
        self.change(chunk_no, |regions| {
            let early = match fill {
                CROWDED.. => u64::MAX,
                SHORT_OF_SPACE.. => regions.streamed,
                _ => 0,
            };
            regions.due = if can_visit {
                regions.pending & (early | !(regions.hot | regions.warm))
            } else {
                0
            };
        });
    }

    /// Forgets the pending regions of a chunk that gets no columns.
    pub(super) fn dismiss(&mut self, chunk_no: ChunkNo) {
        self.change(chunk_no, |regions| (regions.pending, regions.due) = (0, 0));
    }

    /// Makes all regions with records pending.
    pub(super) fn reconsider(&mut self) {
        for chunk_no in self.chunks.ids() {
            self.change(chunk_no, |regions| regions.pending |= regions.mirrored);
        }
        self.rescan();
    }

    /// Notes the room of the disks. When it becomes short, all regions are looked at again, but only once in a period.
    pub(super) fn set_room(&mut self, fill: u64, free: u64) {
        let was_tight = self.is_tight();
        self.scans_again |= fill != self.fill;
        (self.fill, self.free) = (fill, free);
        if self.is_tight() && !was_tight && self.tight_in.replace(self.period) != Some(self.period) {
            self.reconsider();
        }
    }

    pub(super) fn rescan(&mut self) {
        self.scans_again = true;
    }

    /// Begins the next period if it is time. Returns whether it did.
    pub(super) fn age(&mut self, now: u64, period_ms: u64) -> bool {
        let is_over = now >= *self.period_began.get_or_insert(now) + period_ms;
        if is_over {
            self.is_overdue = period_ms < PATIENT_PERIOD_MS && self.queued() > 0;
            (self.period, self.period_began, self.scans_again) = (self.period + 1, Some(now), true);
        }
        if self.scan.is_none() && std::mem::take(&mut self.scans_again) {
            self.scan = Some(ChunkNo::FIRST);
        }
        is_over
    }

    /// The next chunk to [promote](Heat::promote).
    pub(super) fn next_to_scan(&mut self) -> Option<ChunkNo> {
        let chunk_no = self.pending.0.next(self.scan?);
        self.scan = chunk_no.map(ChunkNo::next);
        chunk_no
    }

    /// Takes the next region to visit.
    pub(super) fn take(&mut self, now: u64) -> Option<((ChunkNo, u8), Errand)> {
        if let Some(first) = self.errands.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, chunk_no, region, _), errand) = first.remove_entry();
            self.ripening -= u32::from(errand.ripe.is_some());
            return Some(((chunk_no, region), errand));
        }
        let chunk_no = self
            .due
            .0
            .next_around(self.next_due)
            .filter(|_| self.may_sink())?;
        // Chunks take turns while space is short, so that all disks get some back.
        self.next_due = if self.is_tight() {
            chunk_no.next()
        } else {
            chunk_no
        };
        let region = self.chunks[chunk_no].due.trailing_zeros() as u8;
        self.change(chunk_no, |regions| {
            for mask in [&mut regions.pending, &mut regions.due, &mut regions.streamed] {
                *mask &= !(1 << region);
            }
        });
        Some((
            (chunk_no, region),
            if self.is_tight() { Urge::Eager } else { Urge::Cold }.into(),
        ))
    }

    pub(super) fn backlog(&self, now: u64) -> Option<Backlog> {
        match self.errands.first_key_value().filter(|((at, ..), _)| *at <= now) {
            // Its records take space until the visit.
            Some((
                _,
                Errand {
                    urge: Urge::Trim | Urge::Tidy,
                    ripe: None,
                },
            )) => Some(Backlog::UrgentSweep),
            errand => (errand.is_some() || self.due.1 > 0 && self.may_sink()).then_some(if self.is_overdue {
                Backlog::UrgentSweep
            } else {
                Backlog::Sweep
            }),
        }
    }

    pub(super) fn has_errand(&self, now: u64) -> bool {
        self.errands
            .first_key_value()
            .is_some_and(|((at, ..), _)| *at <= now)
    }

    pub(super) fn errands(&self) -> u64 {
        self.errands.len() as u64
    }

    /// The number of visits that wait only for their turn.
    pub(super) fn queued(&self) -> u64 {
        self.due.1 + self.errands()
    }

    /// The number of all visits to come.
    pub(super) fn pending(&self) -> u64 {
        self.pending.1 + self.errands()
    }

    /// When the next tick is needed.
    pub(super) fn due_ms(&self, period_ms: u64) -> u64 {
        let errand = self
            .errands
            .first_key_value()
            .map_or(u64::MAX, |((at, ..), _)| *at);
        let began = self
            .period_began
            .filter(|_| self.scan.is_none() && !self.scans_again);
        began.map_or(0, |began| errand.min(began + period_ms))
    }
}
