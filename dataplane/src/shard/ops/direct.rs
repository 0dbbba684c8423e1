//! Direct reads: a read within one extent goes straight to a disk of this reactor, past the queues of mirror and store.
//!
//! Both say where the blocks are, and nothing is locked. The read counts only if, when it completes, they still say the same
//! and the checksums match, and if the lease holds after that. Otherwise the window is submitted to the mirror, which has all
//! handling of errors. A read that takes too long leaves its buffers behind and is submitted, too.

use super::cover;
use crate::disk::{Completion, Io};
use crate::ids::{BLOCK, DiskIndex};
use crate::memory::Payload;
use crate::mirror::{DirectFlight, Mirror, OpKind, VolumeDisk};
use crate::shard::directory::Route;
use crate::shard::{OPS_MAX, Shard};
use crate::store::{Located, ReadTarget, Store};

/// A read that is in flight for so many ticks is submitted to the mirror, which detects a disk that hangs. A pause of the
/// process counts as one tick.
const LATE_TICKS: u8 = 6;
/// Its disk then gets no direct read until this long after it has ended, so that an overloaded disk does not read all twice.
const PAUSE_MS: u64 = 10_000;

/// A direct read that a disk has not completed yet.
#[derive(Clone, Copy, Debug)]
enum Flight {
    Free,
    Awaited {
        op: u32,
        disk: DiskIndex,
        flight: DirectFlight,
        target: ReadTarget,
        ticks: u8,
    },
    /// It was late. This is the index of its detached buffers.
    Behind(u32),
}

/// The direct reads of a reactor.
#[derive(Debug)]
pub(in crate::shard) struct DirectReads {
    /// Indexed by the number in the token.
    flights: Vec<Flight>,
    free: Vec<u32>,
    /// Operations that have their data, and wait for the lease to be checked.
    read: Vec<u32>,
}

impl DirectReads {
    pub(in crate::shard) fn new() -> Self {
        DirectReads {
            flights: vec![Flight::Free; OPS_MAX],
            free: (0..OPS_MAX as u32).rev().collect(),
            read: Vec::with_capacity(2 * OPS_MAX),
        }
    }

    #[inline]
    pub(in crate::shard) fn has_answers(&self) -> bool {
        !self.read.is_empty()
    }
}

impl Shard {
    /// Reads a window into `data`: directly if that is possible, or else through the mirror.
    #[inline]
    pub(super) fn read_blocks(&mut self, id: u32, data: Payload) {
        if self.read_directly(id, data).is_none() {
            self.submit_read(id);
        }
    }

    fn submit_read(&mut self, id: u32) {
        let op = &self.ops.slots[id as usize];
        let (from, len) = cover(op.at, op.len.into());
        let data = op
            .lent
            .as_ref()
            .map_or(op.guest, |lent| self.lending.pool.payload(lent));
        self.submit_window(id, OpKind::Read, from, len, data, 0);
    }

    /// Where a window can be read now, on the disk `on` or on the one that the mirror prefers.
    #[inline]
    fn locate(&self, id: u32, on: Option<VolumeDisk>) -> Option<((VolumeDisk, DiskIndex), Located)> {
        let op = &self.ops.slots[id as usize];
        let (from, len) = cover(op.at, op.len.into());
        let volume = self
            .volumes
            .get(op.volume)
            .filter(|volume| volume.isolations.is_empty())?;
        let read = volume
            .mirror
            .direct_read(from / BLOCK as u64, len / BLOCK as u64, on)?;
        let Some(Route::Near(disk, boot)) = *volume.routes.get(usize::from(read.disk.0))? else {
            return None;
        };
        let served = self
            .local_disks
            .store(disk)
            .filter(|served| served.boot == boot)?;
        let located = served.store.locate(&read.header, &read.span, read.view)?;
        Some(((read.disk, disk), located))
    }

    #[inline]
    fn read_directly(&mut self, id: u32, data: Payload) -> Option<()> {
        let (disk, located) = self.locate(id, None)?;
        let (&number, now) = (self.direct.free.last()?, self.clock.now());
        let (served, op) = (self.local_disks.store_mut(disk.1)?, &self.ops.slots[id as usize]);
        if !served.waiting.is_empty() || served.late_reads > 0 || now < served.direct_from {
            return None;
        }
        let (token, target) = (Store::direct_token(number), located.target);
        let io = Io::Read {
            offset: target.offset,
            len: cover(op.at, op.len.into()).1 as u32,
            data,
            crcs: Some(located.crc_u),
        };
        // SAFETY: the operation keeps the memory until the completion arrives, or detaches it until then (`submit_late_reads`).
        unsafe {
            served
                .disk
                .submit(&mut self.ring, token, io, &mut self.work.arrived.done)
        }
        .ok()?;
        let block = op.at / BLOCK as u64;
        if let [completion] = &self.work.arrived.done[self.work.arrived.done_disks.len()..]
            && (completion.token, completion.result) == (token, Ok(()))
        {
            // Nothing can have changed since the blocks were located.
            served.work.ios += 1;
            let is_good = served.store.count_direct(&located, completion);
            self.work.arrived.done.pop();
            self.mirror_of(id).answered_directly(disk.0, None);
            self.judge(id, disk.0, is_good);
            return Some(());
        }
        self.direct.free.pop();
        self.direct.flights[number as usize] = Flight::Awaited {
            op: id,
            disk: disk.1,
            flight: self.mirror_of(id).begin_direct(disk.0, block),
            target,
            ticks: 0,
        };
        self.work.done_by(disk.1);
        Some(())
    }

    #[inline]
    fn mirror_of(&mut self, id: u32) -> &mut Mirror {
        let volume = self.volumes.get_mut(self.ops.slots[id as usize].volume);
        &mut volume
            .expect("a volume is not removed with operations in flight")
            .mirror
    }

    /// Continues a window whose blocks have not changed during its direct read.
    #[inline]
    fn judge(&mut self, id: u32, disk: VolumeDisk, is_good: bool) {
        if is_good {
            return self.direct.read.push(id);
        }
        let block = self.ops.slots[id as usize].at / BLOCK as u64;
        self.mirror_of(id).verify_block(block, disk);
        self.submit_read(id);
    }

    /// Handles the completion of the direct read with this number.
    pub(in crate::shard) fn direct_completed(
        &mut self,
        number: u32,
        disk: DiskIndex,
        completion: &Completion,
    ) {
        self.direct.free.push(number);
        match std::mem::replace(&mut self.direct.flights[number as usize], Flight::Free) {
            Flight::Awaited {
                op, flight, target, ..
            } => {
                self.mirror_of(op).end_direct(flight, true);
                let found = self.locate(op, Some(flight.disk)).map(|(_, located)| located);
                let unchanged = found.filter(|located| located.target == target);
                let Some((located, served)) = unchanged.zip(self.local_disks.store_mut(disk)) else {
                    return self.submit_read(op);
                };
                let is_good = served.store.count_direct(&located, completion);
                self.judge(op, flight.disk, is_good);
            }
            Flight::Behind(place) => {
                if let Some(served) = self.local_disks.store_mut(disk) {
                    served.late_reads -= 1;
                    served.direct_from = self.clock.now() + PAUSE_MS;
                }
                self.lending.release(place);
            }
            Flight::Free => unreachable!("an I/O completes once"),
        }
    }

    /// Ends the windows that have their data. The caller has just checked the lease.
    #[inline]
    pub(in crate::shard) fn answer_direct_reads(&mut self) {
        // The next window of an operation may be read at once. It waits for the next check.
        let count = self.direct.read.len();
        for at in 0..count {
            let id = self.direct.read[at];
            if self.mirror_of(id).may_answer_directly() {
                self.stats.direct_reads += 1;
                self.done(id, Ok(()), true);
            } else {
                self.submit_read(id);
            }
        }
        self.direct.read.drain(..count);
    }

    /// Starts the windows again whose direct reads are late. Call this once in each tick.
    pub(in crate::shard) fn submit_late_reads(&mut self) {
        if self.direct.free.len() == OPS_MAX {
            return;
        }
        for number in 0..OPS_MAX {
            let Flight::Awaited {
                op: id,
                disk,
                flight,
                ref mut ticks,
                ..
            } = self.direct.flights[number]
            else {
                continue;
            };
            *ticks = ticks.saturating_add(1);
            let op = &mut self.ops.slots[id as usize];
            // Guest memory cannot be left behind, but only disks that complete at once read into it.
            let is_late = *ticks >= LATE_TICKS && op.lent.is_some();
            let places = self
                .volumes
                .get_mut(op.volume)
                .zip(self.local_disks.store_mut(disk));
            if let Some((volume, served)) = places.filter(|_| is_late) {
                let place = self.lending.leave_behind(&mut volume.large, op.lent.take());
                self.direct.flights[number] = Flight::Behind(place);
                served.late_reads += 1;
                volume.mirror.end_direct(flight, false);
                self.read_window(id);
            }
        }
    }
}
