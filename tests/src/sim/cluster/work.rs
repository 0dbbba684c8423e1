//! Guests. Each node that considers itself the owner of a volume has one for it. One checker
//! checks the reads of all guests of a volume.
//!
//! If the data plane's process dies and the same node becomes the owner again, operations in flight are submitted again. If
//! another node has become the owner, the guest is killed.

use unibody_dataplane::ids::CHUNK;
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{OpError, OpId, OpKind};

use super::{Cluster, Event};
use crate::sim::common::SECTOR;
use crate::sim::common::content::SECTORS;
use crate::sim::common::direct::read_directly;
use crate::sim::common::op::Op;
use crate::sim::common::run::{Checked, note};

impl Cluster {
    /// Submits the next operation of a guest's slot, if the slot is free.
    pub(super) fn submit(&mut self, seat: usize, slot: u32, life: u64) -> Checked {
        if life != self.seats[seat].guest_life || self.load.left == 0 {
            return Ok(());
        }
        let delay = self.random.below(self.profile.base.think) + 1;
        self.after(delay, Event::Submit { seat, slot, life });
        let not_serving = self.seats[seat]
            .owner
            .is_none_or(|id| self.owners[&id].detaching.is_some());
        if not_serving
            || self.is_held(seat)
            || !self.sites[self.seats[seat].node].running()
            || self.seats[seat].ops.contains_key(&slot)
        {
            return Ok(());
        }
        self.load.left -= 1;
        self.check_memory(seat)?;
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
        let (id, begun) = (self.profile.base.content.id(self.stats.ops), self.clock);
        let checker = &mut self.tenants[self.seats[seat].tenant].checker;
        let op = Op::begin(kind, (first, end), id, begun, checker);
        if let Some(id) = op.new_id() {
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
        let submit = op.prepare(slot, &self.profile.base);
        self.mirror(owner, submit)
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
        (at.guest, at.memory) = (true, Default::default());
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
        (at.guest, at.part) = (false, None);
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
        let seat = self.owners[&owner].seat;
        let tenant = self.seats[seat].tenant;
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
        let excused =
            result.is_err_and(|error| error == OpError::Gone || op.is_excused(error, &self.profile.base));
        self.stats.ops_failed += u64::from(result.is_err_and(|error| error != OpError::Late));
        let answer = op.answer(result, excused, now, horizon, &mut self.tenants[tenant].checker);
        answer.map_err(|error| format!("seat {seat}: {error}"))?;
        if op.kind == OpKind::Read && result.is_ok() {
            self.stats.sectors_judged += op.end - op.first;
        }
        if released {
            self.op_released(seat, slot)
        } else {
            Ok(())
        }
    }

    pub(super) fn op_released(&mut self, seat: usize, slot: u32) -> Checked {
        let op = self.seats[seat]
            .ops
            .remove(&slot)
            .ok_or("a release of no operation")?;
        self.buried.push(op.release()?);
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
        let [head, tail] = op.merge(head, tail);
        self.count("edges merged");
        self.mirror(owner, |mirror, out| mirror.merged(OpId(slot), head, tail, out))
    }
}
