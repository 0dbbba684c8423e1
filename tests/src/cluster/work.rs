//! Guests. Each node that considers itself the owner of a volume has one for it. Operations are drawn and stamped as in `sim`,
//! and one checker checks the reads of all guests of a volume.
//!
//! If the data plane's process dies and the same node becomes the owner again, operations in flight are submitted again. If
//! another node has become the owner, the guest is killed.

use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::ids::{BLOCK, CHUNK};
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{OpError, OpId, OpKind};

use super::world::{Cluster, Event};
use crate::sim::buffer::Buffer;
use crate::sim::content::{SECTORS, stamp, writer_of};
use crate::sim::direct::read_directly;
use crate::sim::disk::{SECTOR, gather};
use crate::sim::world::{Checked, note};

/// A guest's operation.
pub(super) struct Op {
    kind: OpKind,
    first: u64,
    end: u64,
    begun: u64,
    id: u64,
    memory: Buffer,
    crcs: Vec<u32>,
    answered: bool,
}

impl Op {
    /// The id that the sectors have after this operation, if it changes them.
    fn new_id(&self) -> Option<u64> {
        match self.kind {
            OpKind::Write => Some(self.id),
            OpKind::Zero { .. } | OpKind::Discard => Some(0),
            OpKind::Read | OpKind::Flush => None,
        }
    }
}

impl Cluster {
    /// Submits the next operation of a guest's slot, if the slot is free.
    pub(super) fn submit(&mut self, seat: usize, slot: u32, life: u64) -> Checked {
        if life != self.seats[seat].guest_life || self.left == 0 {
            return Ok(());
        }
        let delay = self.random.below(self.profile.base.think) + 1;
        self.after(delay, Event::Submit { seat, slot, life });
        let not_serving = self.seats[seat]
            .owner
            .is_none_or(|id| self.owners[&id].detaching.is_some());
        if not_serving
            || !self.sites[self.seats[seat].node].running()
            || self.seats[seat].ops.contains_key(&slot)
        {
            return Ok(());
        }
        self.left -= 1;
        if let Some(id) = self.seats[seat].owner {
            self.load.resized(self.owners[&id].size);
        }
        let (kind, first, end) = self.load.draw(&self.profile.base, &mut self.random);
        if end > u64::from(self.profile.base.width) * CHUNK / SECTOR as u64 {
            self.count("operation on added space");
        }
        self.begin(seat, slot, kind, first, end)
    }

    fn read_directly(&mut self, seat: usize, block: u64) -> Checked {
        let Some(id) = self.seats[seat].owner.filter(|&id| self.may_read_from_one(id)) else {
            return Ok(());
        };
        let disk = |uuid| {
            let drive = self
                .drives
                .iter()
                .find(|drive| drive.uuid == uuid && drive.node == self.seats[seat].node)?;
            Some((drive.store.as_ref()?, &drive.disk))
        };
        let (mirror, tenant) = (&self.owners[&id].mirror, self.seats[seat].tenant);
        let reads = read_directly(
            mirror,
            block,
            disk,
            (&mut self.tenants[tenant].checker, &mut self.clock),
        )?;
        self.add("direct read", reads);
        Ok(())
    }

    /// Begins an operation on sectors `first..end`.
    pub(super) fn begin(&mut self, seat: usize, slot: u32, kind: OpKind, first: u64, end: u64) -> Checked {
        self.read_directly(seat, first / SECTORS)?;
        self.clock += 1;
        self.stats.ops += 1;
        self.ids += 1;
        let (id, begun) = (self.profile.base.content.id(self.ids), self.clock);
        let blocks = (end.div_ceil(SECTORS) - first / SECTORS) as usize;
        let data = matches!(kind, OpKind::Read | OpKind::Write);
        let memory = Buffer::new(if data { blocks } else { 1 });
        let op = Op {
            kind,
            first,
            end,
            begun,
            id,
            memory,
            crcs: Vec::new(),
            answered: false,
        };
        if let Some(id) = op.new_id() {
            let tenant = self.seats[seat].tenant;
            (first..end).for_each(|sector| self.tenants[tenant].checker.begin(sector, id, begun));
            self.allow_in_newer_cuts(seat, first..end, id);
        }
        note!(
            self,
            "seat {seat} op {slot} {kind:?} {first}..{end} id {id:x} begun {begun}"
        );
        self.mark(&[10, self.now, seat as u64, first, end, id]);
        self.seats[seat].ops.insert(slot, op);
        self.send(seat, slot)
    }

    /// Fills the operation's memory and submits it to the mirror.
    fn send(&mut self, seat: usize, slot: u32) -> Checked {
        let Some(owner) = self.seats[seat].owner else {
            return Ok(());
        };
        let op = self.seats[seat]
            .ops
            .get_mut(&slot)
            .expect("the slot should have an operation");
        let (kind, first, end) = (op.kind, op.first, op.end);
        let pages = op.memory.pages();
        op.crcs.clear();
        let bytes = op.memory.bytes_mut(0, pages);
        match kind {
            OpKind::Read => bytes.fill(0xee),
            OpKind::Write => {
                bytes.fill(0xdd);
                for sector in first..end {
                    let at = (sector - first / SECTORS * SECTORS) as usize * SECTOR;
                    stamp(&mut bytes[at..at + SECTOR], op.id, sector);
                }
                op.crcs.extend(bytes.chunks(BLOCK).map(crc32c));
            }
            OpKind::Zero { .. } | OpKind::Discard | OpKind::Flush => {}
        }
        let (data, crcs) = (op.memory.payload(), op.crcs.clone());
        let (offset, len) = (first * SECTOR as u64, (end - first) * SECTOR as u64);
        self.mirror(owner, |mirror, out| {
            mirror.submit(OpId(slot), kind, offset, len, data, &crcs, out)
        })
    }

    /// Submits the operations again that were in flight when the data plane died.
    pub(super) fn resubmit(&mut self, seat: usize) -> Checked {
        let slots: Vec<u32> = self.seats[seat].ops.keys().copied().collect();
        for slot in slots {
            if self.seats[seat].ops.contains_key(&slot) {
                self.send(seat, slot)?;
            }
        }
        Ok(())
    }

    /// Starts a guest.
    pub(super) fn guest_starts(&mut self, seat: usize) {
        let at = &mut self.seats[seat];
        at.guest = true;
        at.guest_life += 1;
        let life = at.guest_life;
        for slot in 0..self.profile.base.depth {
            let delay = self.random.below(self.profile.base.think) + 1;
            self.after(delay, Event::Submit { seat, slot, life });
        }
    }

    /// Kills a guest. Its operations in flight may have changed data or not.
    pub(super) fn guest_dies(&mut self, seat: usize) {
        self.clock += 1;
        let (now, tenant) = (self.clock, self.seats[seat].tenant);
        let at = &mut self.seats[seat];
        at.guest = false;
        at.guest_life += 1;
        for (_, op) in std::mem::take(&mut at.ops) {
            if let (Some(id), false) = (op.new_id(), op.answered) {
                (op.first..op.end)
                    .for_each(|sector| self.tenants[tenant].checker.failed(sector, id, op.begun, now));
            }
            self.buried.push(op);
        }
    }

    /// After the data plane has died and its guest has not: removes the answered operations whose memory was not
    /// released. That memory stays unchanged.
    pub(super) fn remove_answered(&mut self, seat: usize) {
        for (slot, op) in std::mem::take(&mut self.seats[seat].ops) {
            match op.answered {
                true => self.buried.push(op),
                false => drop(self.seats[seat].ops.insert(slot, op)),
            }
        }
    }

    pub(super) fn op_done(
        &mut self,
        owner: u64,
        slot: u32,
        result: Result<(), OpError>,
        released: bool,
    ) -> Checked {
        self.clock += 1;
        let now = self.clock;
        let (seat, tenant) = (self.owners[&owner].seat, self.owners[&owner].tenant);
        note!(self, "seat {seat} op {slot} done {result:?} at {now}");
        self.mark(&[
            11,
            self.now,
            seat as u64,
            u64::from(slot),
            u64::from(result.is_ok()),
        ]);
        let open = self
            .seats
            .iter()
            .flat_map(|seat| seat.ops.values())
            .filter(|op| !op.answered);
        let horizon = open.map(|op| op.begun).min().unwrap_or(now);
        let (volume, by) = (self.record(tenant), &self.owners[&owner]);
        if result.is_ok() && by.generation < volume.generation && !self.is_of(volume, by) {
            self.count("answered by an old owner");
        }
        let op = self.seats[seat]
            .ops
            .get_mut(&slot)
            .ok_or("an answer to no operation")?;
        if std::mem::replace(&mut op.answered, true) {
            return Err(format!("operation {slot} was answered twice"));
        }
        let (kind, begun, first, end) = (op.kind, op.begun, op.first, op.end);
        if let Err(error) = result {
            self.stats.ops_failed += u64::from(error != OpError::Late);
            let excused = match error {
                OpError::TimedOut => self.profile.base.io_timeout_ms != 0,
                // A driver would submit the read again.
                OpError::Late => kind == OpKind::Read,
                OpError::Gone => true,
                OpError::Io => self.profile.base.has_io_errors(),
                OpError::NoSpace => self.profile.base.device_full != 0,
                OpError::Invalid => false,
            };
            if !excused {
                return Err(format!(
                    "operation {slot} {kind:?} failed, and no fault explains the error {error:?}"
                ));
            }
        }
        match (kind, result) {
            (OpKind::Read, Ok(())) => {
                let op = &self.seats[seat].ops[&slot];
                let bytes = op.memory.bytes(0, op.memory.pages());
                for sector in first..end {
                    let at = (sector - first) as usize * SECTOR;
                    let id = writer_of(&bytes[at..at + SECTOR], sector)?;
                    self.tenants[tenant]
                        .checker
                        .read(sector, id, begun, now)
                        .map_err(|e| format!("seat {seat}: {e}"))?;
                }
                self.stats.sectors_judged += end - first;
            }
            (OpKind::Write | OpKind::Zero { .. } | OpKind::Discard, _) => {
                let id = op.new_id().expect("writes and zeroing should have an id");
                for sector in first..end {
                    match result {
                        Ok(()) => self.tenants[tenant]
                            .checker
                            .acked(sector, id, begun, now, horizon),
                        Err(_) => self.tenants[tenant].checker.failed(sector, id, begun, now),
                    }
                }
            }
            (OpKind::Flush, Ok(())) => self.tenants[tenant].checker.flushed(begun),
            (OpKind::Read | OpKind::Flush, Err(_)) => {}
        }
        if released {
            self.op_released(seat, slot)
        } else {
            Ok(())
        }
    }

    pub(super) fn op_released(&mut self, seat: usize, slot: u32) -> Checked {
        let mut op = self.seats[seat]
            .ops
            .remove(&slot)
            .ok_or("a release of no operation")?;
        if !op.answered {
            return Err("an operation was released before it was answered".into());
        }
        let pages = op.memory.pages();
        op.memory.bytes_mut(0, pages).fill(0x77);
        self.buried.push(op);
        Ok(())
    }

    /// Completes the edge blocks of an unaligned write with their old content.
    pub(super) fn merge(
        &mut self,
        owner: u64,
        slot: u32,
        head: Option<Payload>,
        tail: Option<Payload>,
    ) -> Checked {
        let Some(seat) = self.owners.get(&owner).map(|owner| owner.seat) else {
            return Ok(());
        };
        let Some(op) = self.seats[seat].ops.get_mut(&slot) else {
            return Ok(());
        };
        let (first, end) = (op.first, op.end);
        let last = op.memory.pages() - 1;
        let mut complete = |page: Payload, block: usize| {
            let old = gather(page, BLOCK);
            let bytes = op.memory.bytes_mut(block, 1);
            for (i, part) in bytes.chunks_mut(SECTOR).enumerate() {
                let sector = (first / SECTORS + block as u64) * SECTORS + i as u64;
                if sector < first || sector >= end {
                    part.copy_from_slice(&old[i * SECTOR..(i + 1) * SECTOR]);
                }
            }
            crc32c(bytes)
        };
        let head = head.map(|page| complete(page, 0));
        let tail = tail.map(|page| complete(page, last));
        self.count("edges merged");
        self.mirror(owner, |mirror, out| mirror.merged(OpId(slot), head, tail, out))
    }
}
