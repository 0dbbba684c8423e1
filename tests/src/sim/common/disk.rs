//! A virtual disk: sparse memory with a volatile cache and faults.
//!
//! * `now` is the content that reads return. If the cache is volatile, `durable` is the content that survives a power loss, and
//!   `cached` lists the writes that are not durable, in order. A power loss keeps any subset of them, torn at 512 bytes.
//! * An I/O takes effect when it completes, never when it is submitted. The data of a write is read from memory either at its
//!   submission or at its completion, at random. This detects memory that is reused too early.
//! * When the process is killed, any subset of the blocks in flight is written. A power loss can also tear these blocks.
//! * Damaged blocks, latent errors, and lost or misdirected writes change what later reads return. The writes themselves
//!   succeed.
//! * A failed flush may lose the writes that it should have saved. The disk records whether the store has marked that loss on
//!   it.
//!
//! The disk has no notion of time: the simulator draws when an I/O completes, and calls [`VirtualDisk::complete`].

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::disk::{BlockIo, Completion, Io, IoError, Token};
use unibody_dataplane::ids::{BLOCK, BootId, DiskUuid, PowerId};
use unibody_dataplane::memory::Payload;
use unibody_dataplane::planted;
use unibody_dataplane::store::layout::Layout;
use unibody_dataplane::store::{FormatOptions, OpenError, OpenOptions, Position, Store};

use super::SECTOR;
use super::blocks::{Blocks, Content};
use super::random::Random;

static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// A fault of one I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// It returns an error. A write may have taken effect in part.
    Fails(IoError),
    /// A write succeeds, but the disk does not change.
    Lost,
    /// A write succeeds, but goes to a place this many blocks further on.
    Misdirected(u64),
}

/// A part of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Area {
    /// Superblock, checkpoints and journal.
    Head,
    /// Record pages, and the log.
    Records,
    /// The extents, and what follows them.
    Data,
}

/// An I/O in flight.
#[derive(Debug)]
struct Flying {
    token: Token,
    io: Io,
    early: Option<Vec<u8>>,
    /// For a flush: the number of the last write that it covers.
    covers: u64,
    mishap: Option<Mishap>,
}

#[derive(Debug)]
struct Cached {
    order: u64,
    block: u64,
    data: Content,
}

/// The whole content of a disk at some time.
#[derive(Clone, Debug)]
pub struct Image(Blocks);

impl Image {
    /// Whether a store that is opened with this recorded position refuses the image as an older copy.
    pub fn is_behind(&self, recorded: Position) -> bool {
        let mut disk = VirtualDisk::new((self.0.len() * BLOCK) as u64, false);
        disk.become_image(self);
        let options = OpenOptions {
            boot: BootId(1),
            power: PowerId(1),
            cache_bytes: 1 << 20,
            recorded,
            ..OpenOptions::default()
        };
        // A bug in this very check would otherwise keep the simulator from using the images that expose it.
        let opened = planted::without(|| Store::open(&mut disk, &options));
        matches!(opened, Err(OpenError::Older { .. }))
    }
}

/// One virtual disk.
#[derive(Debug)]
pub struct VirtualDisk {
    now: Blocks,
    durable: Blocks,
    cached: Vec<Cached>,
    order: u64,
    volatile: bool,
    flying: BTreeMap<u64, Flying>,
    serial: u64,
    unreadable: BTreeSet<u64>,
    weak: BTreeSet<u64>,
    /// The block in which a store marks that the disk has lost writes.
    mark: u64,
    /// The bytes that have the records.
    records: std::ops::Range<u64>,
    /// The bytes that a log takes unless the disk is nearly full when it gets one: the last slots.
    log: std::ops::Range<u64>,
    /// Whether a flush has failed in this power cycle and the store has not marked that.
    unmarked_loss: bool,
    /// Number of further calls of [`BlockIo`] before the device disappears.
    fuse: Option<u64>,
    /// Number of completed I/Os and of calls of [`BlockIo`].
    pub done: u64,
}

pub(crate) fn gather(data: Payload, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    // SAFETY: the store keeps the memory of an I/O until it gets the completion, which is still to come. There is one thread.
    let missing = unsafe {
        data.pieces(len, |ptr, n| {
            bytes.extend_from_slice(std::slice::from_raw_parts(ptr, n))
        })
    };
    assert_eq!(missing, 0, "the memory of a write is as long as the write");
    bytes
}

pub(crate) fn scatter(data: Payload, bytes: &[u8]) {
    let mut at = 0;
    // SAFETY: as in `gather`. No references exist to memory into which a device reads.
    let missing = unsafe {
        data.pieces(bytes.len(), |ptr, n| {
            ptr.copy_from_nonoverlapping(bytes[at..].as_ptr(), n);
            at += n;
        })
    };
    assert_eq!(missing, 0, "the memory of a read is as long as the read");
}

fn content(bytes: &[u8]) -> Content {
    if bytes == ZEROS {
        return None;
    }
    let block = Rc::<[u8]>::from(bytes).try_into();
    Some(block.expect("the slice should be a whole block"))
}

fn torn(old: &Content, new: &Content, random: &mut Random) -> Content {
    let mut bytes = *old.as_deref().unwrap_or(&ZEROS);
    let new = new.as_deref().unwrap_or(&ZEROS);
    let mask = random.draw();
    for s in 0..BLOCK / SECTOR {
        if mask >> s & 1 == 1 {
            bytes[s * SECTOR..(s + 1) * SECTOR].copy_from_slice(&new[s * SECTOR..(s + 1) * SECTOR]);
        }
    }
    content(&bytes)
}

impl VirtualDisk {
    /// A blank disk of `bytes`.
    pub fn new(bytes: u64, volatile: bool) -> Self {
        let blocks = (bytes / BLOCK as u64) as usize;
        VirtualDisk {
            now: Blocks::new(blocks),
            durable: Blocks::new(blocks),
            cached: Vec::new(),
            order: 0,
            volatile,
            flying: BTreeMap::new(),
            serial: 0,
            unreadable: BTreeSet::new(),
            weak: BTreeSet::new(),
            mark: u64::MAX,
            records: 0..0,
            log: 0..0,
            unmarked_loss: false,
            fuse: None,
            done: 0,
        }
    }

    /// Fills the disk with former contents.
    pub(crate) fn litter(&mut self) {
        let junk = content(&[0xa5; BLOCK]);
        (0..self.now.len()).for_each(|block| self.now[block] = junk.clone());
        self.durable.clone_from(&self.now);
    }

    /// Formats the disk, lazily unless it is blank.
    pub fn format(&mut self, uuid: DiskUuid, journal_bytes: u64) {
        let options = FormatOptions {
            uuid,
            journal_bytes: Some(journal_bytes),
            force: true,
            already_zero: self.now.are_zero(0..self.now.len()),
        };
        Store::format(self, &options).expect("a blank disk should be formatted");
        let layout = Layout::plan(uuid.0, self.size(), Some(journal_bytes));
        let layout = layout.expect("the disk should have been formatted with this layout");
        (self.mark, self.records) = (layout.mark / BLOCK as u64, layout.records..layout.data);
        let end = layout.block_at(layout.superblock.slots as u32, 0);
        self.log = end - 4 * u64::from(layout.log_lap()) * BLOCK as u64..end;
    }

    /// Whether a block is where the log usually is.
    pub(crate) fn is_in_log(&self, block: u64) -> bool {
        self.log.contains(&(block * BLOCK as u64))
    }

    pub(crate) fn is_readable(&self, block: u64) -> bool {
        !self.unreadable.contains(&block)
    }

    /// Whether a block is one of a slot.
    pub(crate) fn is_data(&self, block: u64) -> bool {
        block * BLOCK as u64 >= self.records.end && !self.is_in_log(block)
    }

    /// Where an I/O writes, if it does.
    pub(crate) fn area(&self, io: &Io) -> Option<Area> {
        let Io::Write { offset, .. } = io else { return None };
        Some(match self.records.contains(offset) || self.log.contains(offset) {
            true => Area::Records,
            false if *offset < self.records.start => Area::Head,
            false => Area::Data,
        })
    }

    /// Gives the block at a byte offset other bytes with the same checksum.
    pub(crate) fn collide(&mut self, offset: u64) {
        let mut bytes = self.peek(offset).to_vec();
        super::content::collide(&mut bytes);
        self.put(offset / BLOCK as u64, content(&bytes));
    }

    /// An image of the current content.
    pub fn image(&self) -> Image {
        Image(self.now.clone())
    }

    /// Replaces the content by an image. No I/O may be in flight.
    pub fn become_image(&mut self, image: &Image) {
        assert!(self.flying.is_empty(), "its process is gone");
        self.now.clone_from(&image.0);
        if self.volatile {
            self.durable.clone_from(&image.0);
        }
        self.cached.clear();
        self.unreadable.clear();
    }

    /// Number of blocks.
    pub fn blocks(&self) -> u64 {
        self.now.len() as u64
    }

    /// Begins an I/O. Returns its number, which [`VirtualDisk::complete`] needs.
    pub fn submit(&mut self, token: Token, io: Io, mishap: Option<Mishap>, random: &mut Random) -> u64 {
        let early = match io {
            Io::Write { len, data, .. } if random.one_in(2) => Some(gather(data, len as usize)),
            _ => None,
        };
        self.serial += 1;
        let covers = self.order;
        self.flying.insert(
            self.serial,
            Flying {
                token,
                io,
                early,
                covers,
                mishap,
            },
        );
        self.serial
    }

    /// Whether the I/O is still in flight.
    pub fn is_in_flight(&self, serial: u64) -> bool {
        self.flying.contains_key(&serial)
    }

    /// Whether the I/O changes the disk, or makes changes durable.
    pub fn is_change(&self, serial: u64) -> bool {
        self.flying
            .get(&serial)
            .is_some_and(|f| matches!(f.io, Io::Write { .. } | Io::WriteZeroes { .. } | Io::Flush))
    }

    /// Whether the I/O is a flush that will fail. It may lose the writes that it should save.
    pub fn loses_writes(&self, serial: u64) -> bool {
        self.flying
            .get(&serial)
            .is_some_and(|f| f.io == Io::Flush && f.mishap.is_some())
    }

    /// Whether the disk has lost writes, and its process died before it could mark that. The next opening then has to use a
    /// new power cycle. The first call clears this.
    pub fn needs_new_power_cycle(&mut self) -> bool {
        std::mem::take(&mut self.unmarked_loss)
    }

    /// Like [`VirtualDisk::needs_new_power_cycle`], but does not clear it.
    pub(crate) fn has_unmarked_loss(&self) -> bool {
        self.unmarked_loss
    }

    fn put(&mut self, block: u64, mut data: Content) {
        let Some(current) = self.now.get_mut(block as usize) else {
            return;
        };
        if let Some(bytes) = data.as_mut().filter(|_| self.weak.contains(&block)) {
            Rc::make_mut(bytes)[BLOCK / 2] ^= 1;
        }
        self.unreadable.remove(&block);
        self.unmarked_loss &= block != self.mark || *current == data;
        *current = data.clone();
        self.order += 1;
        if self.volatile {
            self.cached.push(Cached {
                order: self.order,
                block,
                data,
            });
        }
    }

    /// The blocks that an I/O would change.
    fn changes(flying: &Flying) -> Vec<(u64, Content)> {
        match flying.io {
            Io::Write { offset, len, data } => {
                let bytes = flying.early.as_deref();
                let bytes = bytes.map_or_else(|| Cow::Owned(gather(data, len as usize)), Cow::Borrowed);
                let first = offset / BLOCK as u64;
                bytes
                    .chunks(BLOCK)
                    .enumerate()
                    .map(|(i, b)| (first + i as u64, content(b)))
                    .collect()
            }
            Io::WriteZeroes { offset, len } => {
                let first = offset / BLOCK as u64;
                (first..first + u64::from(len) / BLOCK as u64)
                    .map(|b| (b, None))
                    .collect()
            }
            Io::Read { .. } | Io::Verify { .. } | Io::Allocate { .. } | Io::Flush => Vec::new(),
        }
    }

    fn settle(&mut self, covers: u64) {
        let durable = &mut self.durable;
        self.cached.retain(|cached| {
            if cached.order <= covers {
                durable[cached.block as usize] = cached.data.clone();
            }
            cached.order > covers
        });
    }

    /// The present content of the block at a byte offset.
    pub(crate) fn peek(&self, offset: u64) -> &[u8] {
        self.now[offset as usize / BLOCK]
            .as_ref()
            .map_or(&[0; BLOCK], |bytes| &bytes[..])
    }

    /// Completes an I/O. A read returns the current content.
    pub fn complete(&mut self, serial: u64, random: &mut Random) -> Completion {
        let flying = self.flying.remove(&serial).expect("an I/O should end once");
        self.done += 1;
        let mut completion = Completion {
            token: flying.token,
            result: Ok(()),
            crcs: [0; 16],
        };
        if let Some(Mishap::Fails(error)) = flying.mishap {
            completion.result = Err(error);
            if flying.io == Io::Flush {
                // A failed flush may lose any of the writes that it should have saved.
                let lost = std::mem::take(&mut self.cached);
                for cached in lost {
                    if random.one_in(2) {
                        self.durable[cached.block as usize] = cached.data;
                    }
                }
                if self.volatile {
                    self.now = self.durable.clone();
                }
                self.unmarked_loss = true;
            } else if random.one_in(2) {
                for (block, data) in Self::changes(&flying) {
                    if random.one_in(2) {
                        let old = self.now[block as usize].clone();
                        self.put(block, torn(&old, &data, random));
                    }
                }
            }
            return completion;
        }
        match flying.io {
            Io::Write { .. } | Io::WriteZeroes { .. } => {
                let away = match flying.mishap {
                    Some(Mishap::Lost) => return completion,
                    Some(Mishap::Misdirected(by)) => by,
                    _ => 0,
                };
                for (block, data) in Self::changes(&flying) {
                    self.put(block + away, data);
                }
            }
            Io::Read { offset, len, .. } | Io::Verify { offset, len, .. } => {
                let first = offset / BLOCK as u64;
                let blocks = (first..first + u64::from(len) / BLOCK as u64).map(|block| self.block(block));
                if let Some(error) = blocks.clone().find_map(Result::err) {
                    completion.result = Err(error);
                    return completion;
                }
                let sums = match flying.io {
                    Io::Read { data, crcs, .. } => {
                        for (i, block) in blocks.clone().flatten().enumerate() {
                            scatter(data.advance(i * BLOCK), block);
                        }
                        crcs
                    }
                    Io::Verify { crc_u, .. } => Some(crc_u),
                    _ => None,
                };
                if let Some(crc_u) = sums {
                    for (i, block) in blocks.flatten().enumerate() {
                        completion.crcs[i] = Crc::at(crc_u, i).of(block);
                    }
                }
            }
            Io::Allocate { .. } => {}
            Io::Flush => self.settle(flying.covers),
        }
        completion
    }

    /// What a read of a block returns.
    fn block(&self, block: u64) -> Result<&[u8; BLOCK], IoError> {
        let content = self.now.get(block as usize);
        let content = content.filter(|_| !self.unreadable.contains(&block));
        Ok(content.ok_or(IoError::Media)?.as_deref().unwrap_or(&ZEROS))
    }

    /// The process that used the disk was killed. Any subset of its I/O in flight takes effect. The memory of the writes must
    /// still be valid.
    pub fn kill(&mut self, random: &mut Random) {
        for flying in std::mem::take(&mut self.flying).into_values() {
            if flying.io == Io::Flush {
                if random.one_in(2) && flying.mishap.is_none() {
                    self.settle(flying.covers);
                }
                continue;
            }
            let share = random.below(3);
            for (block, data) in Self::changes(&flying) {
                if share == 2 || share == 1 && random.one_in(2) {
                    self.put(block, data);
                }
            }
        }
        self.fuse = None;
    }

    /// The disk loses power. Returns whether completed writes may be lost.
    pub fn power_loss(&mut self, random: &mut Random) -> bool {
        for flying in std::mem::take(&mut self.flying).into_values() {
            let share = random.below(4);
            for (block, data) in Self::changes(&flying) {
                let old = self.now[block as usize].clone();
                match share {
                    0 => {}
                    1 => self.put(block, data),
                    _ if random.one_in(2) => self.put(block, torn(&old, &data, random)),
                    _ => {}
                }
            }
        }
        (self.fuse, self.unmarked_loss) = (None, false);
        if !self.volatile {
            return false;
        }
        let share = random.below(4);
        for cached in std::mem::take(&mut self.cached) {
            let current = &mut self.durable[cached.block as usize];
            match share {
                0 => {}
                1 if random.one_in(8) => {}
                1 => *current = cached.data,
                _ => match random.below(4) {
                    0 => *current = cached.data,
                    1 => *current = torn(current, &cached.data, random),
                    _ => {}
                },
            }
        }
        self.now = self.durable.clone();
        true
    }

    /// Flips a bit of a block. Returns false if the block is empty.
    pub fn rot(&mut self, block: u64, random: &mut Random) -> bool {
        let Some(data) = self.now[block as usize].clone() else {
            return false;
        };
        let mut bytes = *data;
        let bit = random.below(BLOCK as u64 * 8) as usize;
        bytes[bit / 8] ^= 1 << (bit % 8);
        self.now[block as usize] = content(&bytes);
        if self.volatile && !self.cached.iter().any(|cached| cached.block == block) {
            self.durable[block as usize] = content(&bytes);
        }
        true
    }

    /// Damages a block, and damages it again whenever it is written.
    pub fn weaken(&mut self, block: u64) {
        if self.weak.insert(block) {
            let current = self.now[block as usize].clone();
            self.put(block, current);
        }
    }

    /// Makes a block unreadable until it is written.
    pub fn spoil(&mut self, block: u64) {
        self.unreadable.insert(block);
    }

    /// Damages a block that is not empty. A block of data (`data`) may become unreadable instead. Returns the name of the fault.
    pub(crate) fn decay(&mut self, block: u64, data: bool, random: &mut Random) -> &'static str {
        if data && random.one_in(3) {
            self.spoil(block);
            return "latent error";
        }
        self.rot(block, random);
        if data { "rot of data" } else { "rot of metadata" }
    }

    /// The blocks that are not empty, in order.
    pub fn used(&self) -> Vec<u64> {
        self.now.used().collect()
    }

    /// Makes the disk disappear after this number of further calls of [`BlockIo`], or never.
    pub fn set_fuse(&mut self, calls: Option<u64>) {
        self.fuse = calls;
    }

    /// Whether the disk has disappeared because of [`VirtualDisk::set_fuse`].
    pub fn blown(&self) -> bool {
        self.fuse == Some(0)
    }

    fn call(&mut self) -> Result<(), IoError> {
        self.done += 1;
        match &mut self.fuse {
            Some(0) => Err(IoError::Gone),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl BlockIo for VirtualDisk {
    fn size(&self) -> u64 {
        self.blocks() * BLOCK as u64
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        self.call()?;
        for (bytes, block) in buf.chunks_mut(BLOCK).zip(offset / BLOCK as u64..) {
            bytes.copy_from_slice(self.block(block)?);
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        self.call()?;
        for (i, bytes) in buf.chunks(BLOCK).enumerate() {
            self.put(offset / BLOCK as u64 + i as u64, content(bytes));
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.call()?;
        let first = offset / BLOCK as u64;
        for block in first..first + len / BLOCK as u64 {
            if self.now[block as usize].is_some() || self.unreadable.contains(&block) {
                self.put(block, None);
            }
        }
        Ok(())
    }

    fn known_zero(&mut self, offset: u64, len: u64) -> bool {
        let blocks = offset as usize / BLOCK..((offset + len) as usize).div_ceil(BLOCK);
        let mut unreadable = self.unreadable.range(blocks.start as u64..blocks.end as u64);
        unreadable.next().is_none() && self.now.are_zero(blocks)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.call()?;
        self.settle(self.order);
        Ok(())
    }
}
