//! Notes the writes of a coded volume, and slows them down to the pace of coding while space is short.
//!
//! Data arrives as m+1 copies, and a stripe needs free slots before it frees any. So the owner keeps asking its disks for their room.
//! A write that meets a full disk would cost a replica, and a chunk that lacks one cannot be coded.

use super::trim::{ROOM_MS, STALL_MS, Trim};
use crate::code::Group;
use crate::ids::{BLOCKS_PER_EXTENT, EXTENTS_PER_REGION};
use crate::mirror::parts::disk::Room;
use crate::mirror::parts::index::{ChunkNo, Number, PieceId};
use crate::mirror::parts::limits::{EXHAUSTED, FULL};
use crate::mirror::parts::piece::PieceKind;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, OpKind};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};
use crate::store::Reserve;
use crate::stripe::Urge;

/// A throttled write to another region waits for so many visits, but at most for so long.
const VISITS_PER_WRITE: u32 = 4;
const THROTTLE_MS: u64 = 20_000;
/// The disks are asked for their room at each tick, and after so many writes to extents.
const WRITES_PER_ASK: u64 = 256;
/// Most regions that are queued for a visit before anybody waits for them.
const WINDOW_MAX: u64 = 4096;

impl Mirror {
    /// Notes a write or zeroing that is about to be sent. Returns false if it was requeued.
    #[inline(never)]
    pub(in crate::mirror) fn admit_write(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) -> bool {
        let piece = &self.pieces[piece_id];
        let (place, is_zero, is_whole) = (
            piece.place(),
            piece.kind == PieceKind::Zero,
            usize::from(piece.count) == BLOCKS_PER_EXTENT,
        );
        let is_streamed = is_whole && (usize::from(piece.extent) + 1).is_multiple_of(EXTENTS_PER_REGION);
        self.coding.is_room_outdated = true;
        if !is_zero && !is_whole && self.coding.heat.fill < FULL && self.coding.heat.is_hot(place) {
            return true;
        }
        self.coding.written += 1;
        if u64::from(self.coding.written) >= WRITES_PER_ASK.min(self.coding.heat.free / 8) {
            self.ask_for_room(out);
        }
        let op = &self.ops[self.pieces[piece_id].op as usize];
        let (is_discard, may_wait) = (
            op.kind == OpKind::Discard,
            self.now - op.progress < THROTTLE_MS.min(self.timeouts.io_ms(&self.limits) / 2),
        );
        let trim = match is_zero.then(|| self.stripes_beneath(place)).flatten() {
            Some(_) if !is_discard => Trim::Paced,
            Some(group) if is_whole && may_wait => self.plan_trim(piece_id, group, out),
            _ => Trim::Skip,
        };
        let mut covers = match trim {
            Trim::Skip => false,
            Trim::Paced | Trim::Now => true,
            Trim::AwaitRoom => {
                self.wait_for_coding(piece_id);
                return false;
            }
            Trim::AwaitDisks => {
                self.requeue_write(piece_id);
                return false;
            }
        };
        let needs_room = self.needs_trims();
        let (window, heat) = (self.window(), &mut self.coding.heat);
        let is_behind = if is_zero {
            // Without room for a window, the reserve sets the pace.
            (trim == Trim::Paced || trim == Trim::Now && window > 1) && heat.errands() > window
        } else {
            heat.fill >= FULL && heat.queued() > window
        };
        if heat.queued() == 0 {
            heat.visited_at = self.now;
        }
        if self.now > heat.visited_at + STALL_MS {
            // More urgent work has the allowance, so waiting would free nothing.
            covers &= !(is_discard && is_behind) || needs_room;
        } else if heat.is_choked() && may_wait && !is_discard {
            self.wait_for_coding(piece_id);
            return false;
        } else if is_behind && may_wait && !heat.is_pending(place) {
            if heat.credit < VISITS_PER_WRITE {
                self.wait_for_coding(piece_id);
                return false;
            }
            heat.credit -= VISITS_PER_WRITE;
        }
        self.pieces[piece_id].covers |= covers && !planted::on(Bug::ZeroIgnoresStripe);
        let takes_slot =
            !is_zero || self.pieces[piece_id].covers || !is_discard && self.config.history.has_base;
        let is_forgotten = planted::on(Bug::WriteLeavesMask) && !heat.is_mirrored(place);
        if (takes_slot || heat.is_mirrored(place)) && !is_forgotten {
            heat.write(place, is_streamed);
            if trim == Trim::Now {
                // The next discards may wait for these slots.
                heat.add(self.now + 1, place, Urge::Tidy.into());
            } else if is_zero && self.config.code.columns.group(place.0.to_u32()).is_some() {
                heat.suggest(self.now, place, Urge::Tidy);
            }
        }
        if heat.is_tight() {
            self.promote(place.0);
        }
        if covers {
            self.count_cover(place);
        }
        true
    }

    /// Whether discards must hide their stripes although the coding is stalled. The stall may come from a visit or a rebuild that
    /// lacks the room of these stripes. On disks that are short of space, freeing them needs no allowance.
    fn needs_trims(&self) -> bool {
        self.coding.counts.lacks_room || self.prefers_sweeps() || self.coding.heat.is_tight()
    }

    /// The group beneath a region, if it may have stripes there.
    #[inline]
    pub(in crate::mirror) fn stripes_beneath(&self, (chunk_no, region): (ChunkNo, u8)) -> Option<Group> {
        let group = self.config.code.columns.group(chunk_no.0)?;
        (self.coding.groups[group].rows() >> group.scheme.row(chunk_no.0, region) & 1 != 0).then_some(group)
    }

    /// The number of regions that may be queued for a visit: they fit into half of the free slots.
    pub(super) fn window(&self) -> u64 {
        (self.coding.heat.free / 2 / EXTENTS_PER_REGION as u64).min(WINDOW_MAX)
    }

    /// Counts a region that needs no further visit.
    pub(super) fn earn_credit(&mut self) {
        self.coding.heat.credit = (self.coding.heat.credit + 1).min(16 * VISITS_PER_WRITE);
        self.retry_crowded();
    }

    /// Whether records are about to be shed.
    pub(in crate::mirror) fn is_ripening(&self) -> bool {
        self.coding.heat.ripening > 0
    }

    /// Whether coding may take slots of a disk. It leaves some as long as there is something to shed. A disk without replicas
    /// gets none back, so its last part is left to rebuilds and other volumes.
    fn has_room(&self, disk: crate::ids::DiskUuid) -> bool {
        let disk = &self.disks[usize::from(self.disks.known(disk))];
        let limit = match disk.counted {
            0 => FULL,
            _ if self.is_ripening() => EXHAUSTED,
            _ => u64::MAX,
        };
        disk.room.free > EXTENTS_PER_REGION as u64 && disk.room.fill() < limit
    }

    pub(super) fn replicas_have_room(&self, chunk_no: ChunkNo) -> bool {
        self.config.chunks[chunk_no]
            .iter()
            .all(|replica| self.has_room(replica.disk))
    }

    pub(super) fn columns_have_room(&self, group: Group) -> bool {
        self.config
            .code
            .columns
            .of_group(group)
            .all(|(_, location)| self.has_room(location.disk))
    }

    pub(in crate::mirror) fn ask_for_room(&mut self, out: &mut Vec<Effect>) {
        (self.coding.written, self.coding.is_room_outdated) = (0, false);
        for disk_no in 0..self.disks.len() {
            if self.disks[disk_no].sealed && !std::mem::replace(&mut self.disks[disk_no].room.is_asked, true)
            {
                self.disks[disk_no].room.trimmed = self.covers_in_flight(disk_no);
                let request = if self.coding.is_on {
                    Request::Room
                } else {
                    Request::Space
                };
                self.send(disk_no as u16, 0, Purpose::Room, request, out);
            }
        }
    }

    pub(in crate::mirror) fn room_reply(&mut self, disk_no: usize, reply: Option<Reply>) {
        self.disks[disk_no].room.is_asked = false;
        let Some(Reply::Room { free, slots, records }) = reply else {
            return;
        };
        // It is asked until its figures stand still.
        self.coding.is_room_outdated |=
            self.disks[disk_no].room.records != records || self.disks[disk_no].room.trimmed > 0;
        let (old, reserve) = (self.disks[disk_no].room, Reserve::of(slots.into()));
        let free = u64::from(free).saturating_sub(old.trimmed);
        let spare = free.saturating_sub(reserve.by_trims);
        self.disks[disk_no].room = Room {
            free: free.saturating_sub(reserve.by_data),
            slots: u64::from(slots).saturating_sub(reserve.by_data).max(1),
            // Other volumes may trim at the same time.
            for_trims: spare.min((spare / 8).max(EXTENTS_PER_REGION as u64)),
            for_discards: Room::spare_for_discards(free.saturating_sub(reserve.by_data), slots.into()) / 8,
            trimmed: 0,
            known_until: self.now + ROOM_MS,
            records,
            is_asked: false,
        };
        let rooms = self
            .disks
            .iter()
            .filter(|disk| disk.sealed && disk.counted > 0 && disk.room.slots > 0)
            .map(|disk| disk.room);
        self.coding.heat.set_room(
            rooms.clone().map(Room::fill).max().unwrap_or(0),
            rooms.map(|room| room.free).min().unwrap_or(0),
        );
        if old.known_until <= self.now {
            self.retry_crowded();
        }
    }
}
