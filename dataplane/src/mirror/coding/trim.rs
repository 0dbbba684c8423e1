//! Frees what guests discard, also on full disks and in chunks that lack a replica or a column.
//!
//! * A discard zeroes the mirror's record of its extent in place. That takes no slot.
//! * A stripe has to be hidden by records of zeros before a visit can remove it. On full disks these come from the
//!   [`Reserve`](crate::store::Reserve), and only for stripes that are discarded completely: the others would need room for a rewrite.
//! * In a chunk that cannot be coded now, sweeps free the zeros of rows without stripes, and visits with [`Urge::Trim`] the others.
//!   These need all whole columns, since one that is away would bring its part of a stripe back.
//! * A clone hides a stripe only where its bases have no data. Elsewhere the zeros would have to stay, and take more space than it.

use super::group::Progress;
use crate::code::{ColumnMask, Group, Scheme, members, those};
use crate::config::Change;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, EXTENT, EXTENTS_PER_REGION, REGIONS_PER_CHUNK, Version};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::{ChunkNo, JobId, PieceId};
use crate::mirror::parts::piece::{PieceKind, Stage};
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::parts::resync::Work;
use crate::mirror::{Effect, Mirror, OpKind};
use crate::planted::{self, Bug};
use crate::stripe::Urge;

/// A discard does not rely on the room that a disk has told longer ago.
pub(super) const ROOM_MS: u64 = 300;
/// No write waits if no visit has ended for so long. It is longer than a stripe takes to ripen.
pub(super) const STALL_MS: u64 = 7_000;
/// Discards wait for a commit until it has taken so long.
const COMMIT_MS: u64 = 2_000;
/// With at most this many slots left for trims, stripes are discarded in order. It is enough for two stripes.
const SCARCE: u64 = 2 * crate::code::DATA_MAX as u64;
/// No further chunk is queued for freeing while so many regions are.
const QUEUED_MAX: u64 = 1024;

/// What the discard of an extent does about the stripe beneath it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trim {
    /// The stripe stays.
    Skip,
    /// It is hidden, at the pace of the visits that free or rewrite it.
    Paced,
    /// It is hidden at once.
    Now,
    /// The discard waits until visits have returned slots.
    AwaitRoom,
    /// It waits for answers of the disks, or for a commit that changes the columns.
    AwaitDisks,
}

impl Mirror {
    /// The epoch of a write or zeroing.
    ///
    /// Data from before the code is in epoch zero. A change in that epoch reaches the newest record of its extent, so it needs no second
    /// slot. While the volume has a code only whole extents are changed so: no change in epoch one can then be under way beside them.
    #[inline(never)]
    pub(in crate::mirror) fn coded_epoch(&self, piece_id: PieceId) -> Version {
        let (piece, code) = (&self.pieces[piece_id], &self.config.code);
        let is_in_place = || match piece.kind {
            _ if code.scheme.is_none() && code.columns.group(piece.chunk.0).is_none() => true,
            _ if usize::from(piece.count) != BLOCKS_PER_EXTENT || piece.covers => false,
            _ if self.stripes_beneath(piece.place()).is_some() => {
                self.ops[piece.op as usize].kind == OpKind::Discard
            }
            PieceKind::Zero => true,
            _ => self.coding.heat.is_inherited(piece.place()),
        };
        let has_one_view = self.epoch == Version(1) && !self.config.history.has_base;
        match has_one_view && is_in_place() && !planted::on(Bug::CodeFreezesData) {
            true => Version::ZERO,
            false => self.epoch,
        }
    }

    /// Decides about the discard of a whole extent in a row with stripes.
    pub(super) fn plan_trim(&mut self, piece_id: PieceId, group: Group, out: &mut Vec<Effect>) -> Trim {
        let (chunk_no, region) = self.pieces[piece_id].place();
        let (extent, k) = (self.pieces[piece_id].extent, group.scheme.data() as u16);
        let (first, mut waits) = (extent / k * k, false);
        for other in first..first + k {
            waits |= self.probe_for_discard((chunk_no, other), out);
        }
        if waits {
            return Trim::AwaitDisks;
        }
        let holes = self.holes_beneath((chunk_no, first), group.scheme);
        if holes >> (extent - first) & 1 == 0 {
            return Trim::Skip;
        }
        if !self.config.history.retained.is_empty() || !self.cuts.open.is_empty() {
            return if self.pieces[piece_id].hides && self.can_mend(group) {
                Trim::Paced
            } else {
                Trim::Skip
            };
        }
        if !self.can_mend(group) {
            let is_there = |disk: &_| self.disks[usize::from(self.disks.known(*disk))].sealed;
            return match self.config.code.columns.whole_on(group, is_there).count_ones()
                >= group.scheme.data()
            {
                true => Trim::AwaitDisks,
                false => Trim::Skip,
            };
        }
        let chunk = &self.chunks[chunk_no];
        let rooms = || {
            let targets = replicas_in(chunk.targets(region).1);
            targets.map(|replica| self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].room)
        };
        if rooms().any(|room| room.known_until <= self.now) {
            self.ask_for_room(out);
            return Trim::AwaitDisks;
        }
        if self.can_code(chunk_no) && self.replicas_have_room(chunk_no) {
            return Trim::Paced;
        }
        match self.freeable(chunk_no) {
            _ if holes != group.scheme.data_mask() => Trim::Skip,
            _ if self.epoch != Version(1) || !self.discards_stripe(piece_id, group) => Trim::Skip,
            None if rooms().any(|room| room.is_short()) => match self.is_freeable_soon(group) {
                true => Trim::AwaitDisks,
                // The zeros would keep their slots until the column is back.
                false => Trim::Skip,
            },
            // The last slots go to one stripe after the other, since one that is half hidden returns none.
            _ if rooms().any(|room| room.for_trims <= SCARCE) && self.has_earlier_stripe(piece_id, group) => {
                Trim::AwaitRoom
            }
            _ if rooms().all(|room| room.for_trims > 0) => Trim::Now,
            _ if self.now < self.coding.frees_until => Trim::AwaitRoom,
            _ => Trim::Skip,
        }
    }

    /// The extents of the stripe that begins here in which no base has data, as far as that is known.
    pub(super) fn holes_beneath(&self, (chunk_no, first): (ChunkNo, u16), scheme: Scheme) -> ColumnMask {
        those(scheme.data_mask(), |n| {
            self.is_hole((chunk_no, first + n as u16)) == Some(true)
        })
    }

    /// Whether a visit has to leave its present stripe until the bases have answered. It might code zeros that hide nothing, and
    /// those would count as data from then on.
    pub(super) fn awaits_bases(&mut self, job_id: JobId, out: &mut Vec<Effect>) -> bool {
        let mut waits = false;
        for n in members(self.coding.jobs[job_id].group.scheme.data_mask()) {
            let (extent, visit) = (self.extent_above(job_id, n), self.coding.jobs[job_id].visit());
            let (chunk_no, records) = (
                visit.place.0,
                &visit.records[usize::from(extent) % EXTENTS_PER_REGION],
            );
            let has_zeros = records
                .iter()
                .any(|record| record.image.valid | record.image.lost == 0);
            if has_zeros && visit.errand.urge != Urge::Leave {
                waits |= self.probe_in_background((chunk_no, extent), out).is_none();
            }
        }
        waits
    }

    /// Has a region visited whose zeros have turned out to hide no base.
    pub(in crate::mirror) fn tidy_soon(&mut self, place: (ChunkNo, u8)) {
        self.coding.heat.suggest(self.now, place, Urge::Tidy);
    }

    /// Whether stripes have lately been discarded on disks that are short of space.
    pub(in crate::mirror) fn is_making_room(&self) -> bool {
        self.now < self.coding.frees_until && self.coding.heat.is_tight()
    }

    /// Picks a visit without an allowance: discards wait for the room that it frees, and the rebuilds of any volume may need it.
    pub(in crate::mirror) fn pick_to_make_room(&mut self) -> Option<(ChunkNo, u8, Work)> {
        let is_due = self.is_making_room() && self.coding.heat.has_errand(self.now);
        (is_due && self.sync_queue.paced < self.limits.sync).then(|| self.pick_to_code())?
    }

    /// Handles a discard that no replica had a slot for. Another volume may have just taken them, so it is planned once more. After
    /// that it leaves the data.
    #[cold]
    pub(in crate::mirror) fn discard_refused(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        let piece = &mut self.pieces[piece_id];
        if !std::mem::take(&mut piece.covers) || std::mem::replace(&mut piece.has_failed, true) {
            (piece.covers, piece.hides) = (false, false);
            return self.finish(piece_id, None, out);
        }
        self.disks.iter_mut().for_each(|disk| disk.room.known_until = 0);
        self.wait_for_coding(piece_id);
    }

    /// Whether the same operation has an unsent piece for an earlier stripe of this chunk. Pieces in unsettled regions do not count:
    /// their resync may need the room that later stripes free.
    fn has_earlier_stripe(&self, piece_id: PieceId, group: Group) -> bool {
        let (piece, k) = (&self.pieces[piece_id], group.scheme.data() as u16);
        let mut others = self
            .pieces
            .ids()
            .filter(|&n| self.pieces.is_used(n))
            .map(|n| &self.pieces[n]);
        others.any(|other| {
            (other.op, other.chunk) == (piece.op, piece.chunk)
                && other.extent / k < piece.extent / k
                && matches!(other.stage, Stage::Waiting | Stage::Ready)
                && self.chunks[other.chunk].unsettled >> other.place().1 & 1 == 0
        })
    }

    /// Whether the operation of a piece has all extents of its stripe.
    fn discards_stripe(&self, piece_id: PieceId, group: Group) -> bool {
        let (piece, k) = (&self.pieces[piece_id], u64::from(group.scheme.data()));
        let (op, first) = (&self.ops[piece.op as usize], u64::from(piece.extent) / k * k);
        let address = |extent| {
            self.config
                .geometry
                .address(piece.chunk.0, extent * EXTENT as u64)
        };
        let end = (address(first + k - 1) + EXTENT as u64).min(self.config.size);
        op.first <= address(first) / BLOCK as u64 && end / BLOCK as u64 <= op.end
    }

    /// Counts the slots that the zeros of a piece may take, and lets further discards wait for their return.
    pub(super) fn count_cover(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        self.coding.frees_until = self.now + STALL_MS;
        let chunk = &self.chunks[chunk_no];
        for replica in replicas_in(chunk.targets(region).1) {
            let disk = chunk.replicas[usize::from(replica)].disk;
            self.disks[usize::from(disk)].room.take_for_trim();
        }
    }

    /// The zeros above stripes that a disk has not answered, where they matter. It may tell its room before they have their slots.
    pub(super) fn covers_in_flight(&self, disk_no: usize) -> u64 {
        let covers = |pending: &&Pending| {
            usize::from(pending.disk) == disk_no
                && matches!(pending.purpose, Purpose::Piece { piece, .. } if self.pieces[piece].covers)
        };
        match self.disks[disk_no].room.is_short() {
            true => self.requests.iter().filter(covers).count() as u64,
            false => 0,
        }
    }

    /// Whether this owner has mapped all whole columns of a group, and they are enough to tell where stripes are.
    fn has_all_columns(&self, group: Group) -> bool {
        let whole = self.config.code.columns.whole_on(group, |_| true);
        whole.count_ones() >= group.scheme.data()
            && members(whole).all(|n| self.coding.groups[group].progress[n][0] == Progress::Mapped)
    }

    /// Whether only a commit keeps the stripes of a group from being removed, and that is not overdue.
    fn is_freeable_soon(&self, group: Group) -> bool {
        self.has_all_columns(group)
            && !self.config.history.has_clones
            && self.now < self.proposed.at + COMMIT_MS
    }

    /// The group of a chunk, if its discarded stripes can be removed.
    pub(super) fn freeable(&self, chunk_no: ChunkNo) -> Option<Group> {
        let group = self.config.code.columns.group(chunk_no.0)?;
        // A column whose promotion is undecided may be whole, and a clone may read a stale replica.
        let is_undecided =
            (self.proposed.pending.iter()).any(|proposal| matches!(proposal.change, Change::Columns(_)));
        let can = self.has_all_columns(group) && !is_undecided && !self.config.history.has_clones;
        (can && !planted::on(Bug::TrimNeedsRedundancy)).then_some(group)
    }

    /// The regions of a chunk beneath which no column has a part of a stripe.
    ///
    /// An earlier owner may have begun a stripe on just those columns that this one has never seen. The mirror hides it then.
    pub(in crate::mirror) fn bare_regions(&self, chunk_no: ChunkNo) -> u64 {
        self.config
            .code
            .columns
            .group(chunk_no.0)
            .map_or(u64::MAX, |group| {
                let striped = group.scheme.regions(chunk_no.0, self.coding.groups[group].rows());
                match self.config.code.columns.is_new(group) {
                    true => !striped,
                    false => !striped & !self.coding.heat.unsurveyed(chunk_no),
                }
            })
    }

    /// Queues the regions of a chunk that may have zeros to free, as far as these can be freed now. Returns whether none is left.
    pub(super) fn free_trimmed(&mut self, chunk_no: ChunkNo) -> bool {
        let group = self.config.code.columns.group(chunk_no.0);
        if group.is_some_and(|group| self.has_all_columns(group)) {
            self.coding.heat.survey(chunk_no);
        }
        let is_off = group.is_none() && self.config.code.scheme.is_none();
        if is_off || self.coding.heat.is_tight() {
            self.coding.heat.search(chunk_no);
        }
        let trimmed = self.coding.heat.trimmed(chunk_no);
        if trimmed == 0 {
            return true;
        }
        let (swept, visited) = match self.can_code(chunk_no) {
            _ if self.sweeps.len() + self.coding.heat.errands() > QUEUED_MAX => (0, 0),
            true => (0, trimmed),
            false => (
                trimmed & self.bare_regions(chunk_no),
                self.freeable(chunk_no).map_or(0, |_| trimmed),
            ),
        };
        for region in 0..REGIONS_PER_CHUNK as u8 {
            if swept >> region & 1 != 0 {
                self.sweep_region(chunk_no, region);
            } else if visited >> region & 1 != 0 {
                self.coding
                    .heat
                    .add(self.now, (chunk_no, region), Urge::Tidy.into());
            }
        }
        let left = trimmed & !(swept | visited);
        self.coding.heat.set_trimmed(chunk_no, left);
        left == 0
    }
}
