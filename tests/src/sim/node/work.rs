//! The guest. After the data plane was killed, operations in flight are submitted again, as with the in-flight log of
//! vhost-user. After a power loss a new guest starts.

use std::collections::BTreeMap;

use unibody_dataplane::config::ReplicaState;
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{OpError, OpId, OpKind};

use super::World;
use super::event::Event;
use crate::sim::common::SECTOR;
use crate::sim::common::content::SECTORS;
use crate::sim::common::direct::read_directly;
use crate::sim::common::op::Op;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::{Checked, note};

/// The guest's operations in flight, and those that have ended.
#[derive(Default)]
pub(super) struct Guest {
    pub(super) ops: BTreeMap<u32, Op>,
    buried: Vec<Op>,
    life: u64,
}

impl World {
    /// Whether a block may be unreadable on all replicas.
    pub(super) fn may_lose_blocks(&self) -> bool {
        self.profile.has_io_errors() || matches!(self.profile.damage, Damage::Beyond | Damage::Records)
    }

    /// Submits the next operation of a slot, if the slot is free.
    pub(super) fn submit(&mut self, slot: u32, life: u64) -> Checked {
        if life != self.guest.life || self.load.left == 0 {
            return Ok(());
        }
        let mut delay = self.random.below(self.profile.think) + 1;
        if self.random.one_in(self.profile.pause) {
            delay += 7_000_000;
            self.count("pause");
        }
        self.after(delay, Event::Submit { slot, life });
        if self.guest.ops.contains_key(&slot) {
            return Ok(());
        }
        self.load.left -= 1;
        let (kind, first, end) = self.load.draw(&self.profile, &mut self.random);
        let is_hint = kind == OpKind::Zero { unmap: true }
            && (self.profile.snapshots != 0 || self.profile.code.is_some());
        self.begin(slot, if is_hint { OpKind::Discard } else { kind }, first, end)
    }

    fn read_directly(&mut self, block: u64) -> Checked {
        let Some(mirror) = self.mirror.as_ref().filter(|_| self.restarting == 0) else {
            return Ok(());
        };
        let disk = |uuid| {
            let node = self.nodes.iter().find(|node| node.uuid == uuid)?;
            Some((node.store.as_ref().filter(|_| node.up && !node.cut)?, &node.disk))
        };
        let reads = read_directly(mirror, block, disk, (&mut self.checker, &mut self.clock))?;
        self.add("direct read", reads);
        Ok(())
    }

    /// Begins an operation on sectors `first..end`.
    pub(super) fn begin(&mut self, slot: u32, kind: OpKind, first: u64, end: u64) -> Checked {
        self.read_directly(first / SECTORS)?;
        self.clock += 1;
        self.stats.ops += 1;
        let (id, begun) = (self.profile.content.id(self.stats.ops), self.clock);
        let op = Op::begin(kind, (first, end), id, begun, &mut self.checker);
        note!(self, "op {slot} {kind:?} {first}..{end} id {id:x} begun {begun}");
        self.mark(&[10, self.now, first, end, id]);
        self.guest.ops.insert(slot, op);
        self.send(slot)
    }

    /// Fills the operation's memory and submits it to the mirror.
    fn send(&mut self, slot: u32) -> Checked {
        if self.mirror.is_none() || self.restarting > 0 {
            return Ok(());
        }
        let last_replicas = self.on_last_replicas(&self.guest.ops[&slot]);
        let op = self
            .guest
            .ops
            .get_mut(&slot)
            .expect("the slot should have an operation");
        op.last_replicas = last_replicas;
        let submit = op.prepare(slot, &self.profile);
        self.mirror(submit)
    }

    /// If the owner knows only one in-sync replica for each chunk of a write, returns the owner and its configuration. Chunks
    /// that have just one replica by design do not count. Nor do those with a rebuilding one: it may be promoted without
    /// another flush, and then both may lose power.
    fn on_last_replicas(&self, op: &Op) -> Option<(u64, u32)> {
        let config = self.mirror.as_ref().filter(|_| self.attached)?.config();
        let one = |sector: u64| {
            let slots = &config.chunks[config.geometry.locate(sector * SECTOR as u64).0 as usize];
            let count = |state| slots.iter().filter(|slot| slot.state == state).count();
            slots.len() > 1 && count(ReplicaState::InSync) == 1 && count(ReplicaState::Rebuilding) == 0
        };
        let all = op.kind == OpKind::Write && (op.first..op.end).all(one);
        all.then_some((self.owner, config.config))
    }

    /// Submits the operations again that were in flight when the data plane died.
    pub(super) fn resubmit(&mut self) -> Checked {
        let slots: Vec<u32> = self.guest.ops.keys().copied().collect();
        for slot in slots {
            self.send(slot)?;
        }
        Ok(())
    }

    /// Handles a crash of the data plane. With `guest` the guest has died, too, and a new one starts.
    pub(super) fn guest_after_crash(&mut self, guest: bool) {
        self.clock += 1;
        let now = self.clock;
        for (slot, op) in std::mem::take(&mut self.guest.ops) {
            if op.answered {
                self.guest.buried.push(op);
            } else if guest {
                for sector in op.first..op.end {
                    let id = op.new_id().unwrap_or(0);
                    self.checker.failed(sector, id, op.begun, now);
                }
                self.guest.buried.push(op);
            } else {
                self.guest.ops.insert(slot, op);
            }
        }
        if guest {
            self.guest.life += 1;
            self.begin_slots();
        }
    }

    /// Schedules the first operation of every slot.
    pub(super) fn begin_slots(&mut self) {
        for slot in 0..self.profile.depth {
            let delay = self.random.below(self.profile.think) + 1;
            let life = self.guest.life;
            self.after(delay, Event::Submit { slot, life });
        }
    }

    pub(super) fn op_done(&mut self, slot: u32, result: Result<(), OpError>, released: bool) -> Checked {
        self.clock += 1;
        let now = self.clock;
        note!(self, "op {slot} done {result:?} at {now}");
        self.mark(&[11, self.now, u64::from(slot), u64::from(result.is_ok())]);
        let horizon = self
            .guest
            .ops
            .values()
            .filter(|op| !op.answered)
            .map(|op| op.begun)
            .min();
        let ended = self.guest.ops.get(&slot).ok_or("an answer to no operation")?;
        // With one replica left, a write is flushed before it is acknowledged.
        let durable = result.is_ok()
            && ended.last_replicas.is_some()
            && self.on_last_replicas(ended) == ended.last_replicas;
        let excused = result.err().is_some_and(|error| {
            ended.is_excused(error, &self.profile)
                || match error {
                    OpError::Io => self.may_lose_blocks(),
                    OpError::NoSpace => self.may_be_full(),
                    OpError::Gone => self.failed || self.restarting > 0,
                    _ => false,
                }
        });
        self.stats.ops_failed += u64::from(result.is_err_and(|error| error != OpError::Late));
        let op = self.guest.ops.get_mut(&slot).ok_or("an answer to no operation")?;
        op.answer(result, excused, now, horizon.unwrap_or(now), &mut self.checker)?;
        if durable {
            (op.first..op.end).for_each(|sector| self.checker.durable(sector, op.begun));
        }
        if op.kind == OpKind::Read && result.is_ok() {
            self.stats.sectors_judged = self.checker.judged;
        }
        if released { self.op_released(slot) } else { Ok(()) }
    }

    pub(super) fn op_released(&mut self, slot: u32) -> Checked {
        let op = self.guest.ops.remove(&slot).ok_or("a release of no operation")?;
        self.guest.buried.push(op.release()?);
        Ok(())
    }

    /// Completes the edge blocks of an unaligned write with their old content.
    pub(super) fn merge(&mut self, slot: u32, head: Option<Payload>, tail: Option<Payload>) -> Checked {
        let Some(op) = self.guest.ops.get_mut(&slot) else {
            return Ok(());
        };
        let [head, tail] = op.merge(head, tail);
        self.count("edges merged");
        self.mirror(|mirror, out| mirror.merged(OpId(slot), head, tail, out))
    }
}
