//! The guest: its operations, and its memory, as the data plane's driver handles them.
//!
//! `content` has the bytes that it writes. After the data
//! plane was killed, operations in flight are submitted again, as with the in-flight log of vhost-user. After a power loss a
//! new guest starts. When the memory of an operation is released, it is overwritten and kept until the end of the run, so
//! that late accesses are detected.

use std::collections::BTreeMap;

use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::config::SlotState;
use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{OpError, OpId, OpKind};

use super::buffer::Buffer;
use super::content::{SECTORS, stamp, writer_of};
use super::direct::read_directly;
use super::disk::SECTOR;
use super::profile::{Damage, Profile};
use super::random::Random;
use super::world::{Checked, Event, World, note};

/// Number of rows of a large volume that the load uses.
const BUSY_ROWS: u64 = 5;

/// A guest's operation.
pub(super) struct Op {
    pub(super) kind: OpKind,
    first: u64,
    end: u64,
    begun: u64,
    id: u64,
    memory: Buffer,
    crcs: Vec<u32>,
    answered: bool,
    /// The owner and configuration under which it was submitted, if each of its chunks had only one replica left then.
    last_replicas: Option<(u64, u32)>,
}

/// The guest's operations in flight, and the number that are left.
pub(crate) struct Guest {
    pub(super) ops: BTreeMap<u32, Op>,
    buried: Vec<Buffer>,
    pub(super) left: u64,
    pub(super) life: u64,
    ids: u64,
    hot: Vec<u64>,
    blocks: u64,
    last: u64,
}

impl Guest {
    pub(crate) fn new(profile: &Profile, size: u64, random: &mut Random) -> Self {
        let blocks = profile.spread * 16;
        let border = |random: &mut Random| {
            (random.below(profile.spread.max(2)) * 16 + random.below(3)).min(blocks - 1)
        };
        Guest {
            ops: BTreeMap::new(),
            buried: Vec::new(),
            left: profile.ops,
            life: 0,
            ids: 0,
            hot: (0..profile.hot).map(|_| border(random)).collect(),
            blocks,
            last: size / BLOCK as u64 - 1,
        }
    }

    /// Tells the guest the new size of its device.
    pub(crate) fn resized(&mut self, size: u64) {
        self.last = size / BLOCK as u64 - 1;
    }

    pub(crate) fn draw(&self, profile: &Profile, random: &mut Random) -> (OpKind, u64, u64) {
        let (reads, flushes, zeros) = profile.mix;
        let dice = random.below(100);
        let kind = match dice {
            d if d < reads => OpKind::Read,
            d if d < reads + flushes => return (OpKind::Flush, 0, 0),
            d if d < reads + flushes + zeros => OpKind::Zero {
                unmap: random.one_in(2),
            },
            _ => OpKind::Write,
        };
        let block = match random.below(16) {
            0 => self.last,
            1..=9 => random.pick(&self.hot),
            _ => random.below(self.blocks),
        };
        let long = random.one_in(12);
        let count = if long {
            random.pick(&[16, 32, 100, 256])
        } else {
            random.pick(&[1, 1, 1, 2, 3, 5])
        };
        let end = (block + count).min(if block == self.last {
            self.last + 1
        } else {
            self.blocks
        });
        // In a large volume the same pattern is used in some rows that are far apart.
        let row = match profile.rows > 1 && block != self.last {
            true => random.below(BUSY_ROWS) * u64::from(profile.rows) / BUSY_ROWS,
            false => 0,
        };
        let shift = row * u64::from(profile.width) * unibody_dataplane::ids::CHUNK / BLOCK as u64;
        let (mut first, mut end) = ((shift + block) * SECTORS, (shift + end) * SECTORS);
        if kind == OpKind::Write && random.one_in(3) {
            first += random.below(SECTORS);
            end = (first + 1 + random.below(end - first)).min(end);
        }
        (kind, first, end)
    }
}

/// Fills the memory of a payload with zeros.
pub(crate) fn fill_zeros(data: Payload, len: u32) {
    // SAFETY: the memory belongs to an operation that has not been released, and no device reads into this part, which is a
    // hole.
    let missing = unsafe { data.pieces(len as usize, |ptr, n| ptr.write_bytes(0, n)) };
    assert_eq!(missing, 0, "a hole must be within the memory of the read");
}

impl World {
    /// Submits the next operation of a slot, if the slot is free.
    pub(super) fn submit(&mut self, slot: u32, life: u64) -> Checked {
        if life != self.guest.life || self.guest.left == 0 {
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
        self.guest.left -= 1;
        let (kind, first, end) = self.guest.draw(&self.profile, &mut self.random);
        let is_hint = kind == OpKind::Zero { unmap: true } && self.profile.snapshots != 0;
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
        self.guest.ids += 1;
        let (id, begun) = (self.profile.content.id(self.guest.ids), self.clock);
        let blocks = (end.div_ceil(SECTORS) - first / SECTORS) as usize;
        let data = matches!(kind, OpKind::Read | OpKind::Write);
        let memory = Buffer::new(if data { blocks } else { 1 });
        match kind {
            OpKind::Write => (first..end).for_each(|s| self.checker.begin(s, id, begun)),
            OpKind::Zero { .. } | OpKind::Discard => {
                (first..end).for_each(|s| self.checker.begin(s, 0, begun))
            }
            OpKind::Read | OpKind::Flush => {}
        }
        note!(self, "op {slot} {kind:?} {first}..{end} id {id:x} begun {begun}");
        self.mark(&[10, self.now, first, end, id]);
        let op = Op {
            kind,
            first,
            end,
            begun,
            id,
            memory,
            crcs: Vec::new(),
            answered: false,
            last_replicas: None,
        };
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
        let (kind, first, end) = (op.kind, op.first, op.end);
        let pages = op.memory.pages();
        op.crcs.clear();
        match kind {
            OpKind::Read => op.memory.bytes_mut(0, pages).fill(0xee),
            OpKind::Write => {
                let base = first / SECTORS * SECTORS;
                let bytes = op.memory.bytes_mut(0, pages);
                bytes.fill(0xdd);
                for sector in first..end {
                    let at = (sector - base) as usize * SECTOR;
                    stamp(&mut bytes[at..at + SECTOR], op.id, sector);
                }
                op.crcs.extend(bytes.chunks(BLOCK).map(crc32c));
            }
            OpKind::Zero { .. } | OpKind::Discard | OpKind::Flush => {}
        }
        let (data, crcs) = (op.memory.payload(), op.crcs.clone());
        let (offset, len) = (first * SECTOR as u64, (end - first) * SECTOR as u64);
        self.mirror(|mirror, out| mirror.submit(OpId(slot), kind, offset, len, data, &crcs, out))
    }

    /// If the owner knows only one in-sync replica for each chunk of a write, returns the owner and its configuration. Chunks
    /// that have just one replica by design do not count. Nor do those with a rebuilding one: it may be promoted without
    /// another flush, and then both may lose power.
    fn on_last_replicas(&self, op: &Op) -> Option<(u64, u32)> {
        let config = self.mirror.as_ref().filter(|_| self.attached)?.config();
        let one = |sector: u64| {
            let slots = &config.chunks[config.geometry.locate(sector * SECTOR as u64).0 as usize];
            let count = |state| slots.iter().filter(|slot| slot.state == state).count();
            slots.len() > 1 && count(SlotState::InSync) == 1 && count(SlotState::Rebuilding) == 0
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
                self.guest.buried.push(op.memory);
            } else if guest {
                for sector in op.first..op.end {
                    let id = if op.kind == OpKind::Write { op.id } else { 0 };
                    self.checker.failed(sector, id, op.begun, now);
                }
                self.guest.buried.push(op.memory);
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
        let is_too_small = self.is_too_small();
        let op = self.guest.ops.get_mut(&slot).ok_or("an answer to no operation")?;
        if std::mem::replace(&mut op.answered, true) {
            return Err(format!("operation {slot} was answered twice"));
        }
        let (kind, begun, id) = (op.kind, op.begun, op.id);
        if let Err(error) = result {
            self.stats.ops_failed += u64::from(error != OpError::Late);
            let p = &self.profile;
            let excused = match error {
                OpError::Io => matches!(p.damage, Damage::Beyond | Damage::Records) || p.has_io_errors(),
                OpError::NoSpace => is_too_small || p.device_full != 0,
                OpError::TimedOut => p.io_timeout_ms != 0,
                // A driver would submit the read again.
                OpError::Late => kind == OpKind::Read,
                OpError::Gone => self.failed || self.restarting > 0,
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
                let bytes = op.memory.bytes(0, op.memory.pages());
                for sector in op.first..op.end {
                    let at = (sector - op.first) as usize * SECTOR;
                    let id = writer_of(&bytes[at..at + SECTOR], sector)?;
                    self.checker.read(sector, id, begun, now)?;
                }
                self.stats.sectors_judged = self.checker.judged;
            }
            (OpKind::Write | OpKind::Zero { .. } | OpKind::Discard, _) => {
                let id = if kind == OpKind::Write { id } else { 0 };
                for sector in op.first..op.end {
                    match result {
                        // A discard leaves blocks as they are if a snapshot has their data.
                        Ok(()) if kind == OpKind::Discard => self.checker.failed(sector, id, begun, now),
                        Ok(()) => {
                            self.checker.acked(sector, id, begun, now, horizon.unwrap_or(now));
                            if durable {
                                self.checker.durable(sector, begun);
                            }
                        }
                        Err(_) => self.checker.failed(sector, id, begun, now),
                    }
                }
            }
            (OpKind::Flush, Ok(())) => self.checker.flushed(begun),
            (OpKind::Read | OpKind::Flush, Err(_)) => {}
        }
        if released { self.op_released(slot) } else { Ok(()) }
    }

    pub(super) fn op_released(&mut self, slot: u32) -> Checked {
        let mut op = self.guest.ops.remove(&slot).ok_or("a release of no operation")?;
        if !op.answered {
            return Err("an operation was released before it was answered".into());
        }
        let pages = op.memory.pages();
        op.memory.bytes_mut(0, pages).fill(0x77);
        self.guest.buried.push(op.memory);
        Ok(())
    }

    /// Completes the edge blocks of an unaligned write with their old content.
    pub(super) fn merge(&mut self, slot: u32, head: Option<Payload>, tail: Option<Payload>) -> Checked {
        let Some(op) = self.guest.ops.get_mut(&slot) else {
            return Ok(());
        };
        let (first, end) = (op.first, op.end);
        let last = op.memory.pages() - 1;
        let mut complete = |page: Payload, block: usize| {
            let mut old = Vec::with_capacity(BLOCK);
            // SAFETY: the mirror keeps the page until `merged`, and no device is writing it.
            let missing = unsafe {
                page.pieces(BLOCK, |ptr, n| {
                    old.extend_from_slice(std::slice::from_raw_parts(ptr, n))
                })
            };
            assert_eq!(missing, 0, "the page must hold a whole block");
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
        self.mirror(|mirror, out| mirror.merged(OpId(slot), head, tail, out))
    }
}
