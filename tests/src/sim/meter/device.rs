//! A device without faults that counts its operations and gives each a latency. It keeps no block of zeros, so a disk of
//! terabytes fits into memory as long as guests write zeros.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::disk::{BlockIo, Completion, Io, IoError, Token};
use unibody_dataplane::ids::{BLOCK, EXTENT};

use crate::sim::common::disk::{gather, scatter};

/// The latencies of a kind of device, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Its name in tables.
    pub name: &'static str,
    read: u64,
    write: u64,
    /// `None`: no volatile cache. Otherwise the time of a flush, and what each cached write adds to it.
    flush: Option<(u64, u64)>,
    /// The time of each further block of a transfer.
    block: u64,
    /// Operations that it works on at once.
    lanes: usize,
    /// Nanoseconds for which a block that is read, or written, holds up all lanes.
    shared: [u64; 2],
    /// An I/O that continues the one before takes only the time of its transfer.
    streams: bool,
}

impl Kind {
    /// The time of any operation on [`Kind::EVEN`].
    pub const STEP: u64 = 100;
    /// Every operation takes one step, and none waits for another. So a latency is a number of operations in a row.
    pub const EVEN: Kind = Kind {
        name: "even",
        read: Self::STEP,
        write: Self::STEP,
        flush: Some((Self::STEP, 0)),
        block: 0,
        lanes: 0,
        shared: [0; 2],
        streams: false,
    };
    /// The same with 50 ms for a step.
    pub const DELAYED: Kind = Kind {
        read: 50_000,
        write: 50_000,
        flush: Some((50_000, 0)),
        ..Self::EVEN
    };
    /// The same without a volatile cache.
    pub const EVEN_WITHOUT_CACHE: Kind = Kind {
        flush: None,
        ..Self::EVEN
    };
    /// A datacenter NVMe disk.
    pub const NVME: Kind = Kind {
        name: "datacenter NVMe",
        read: 80,
        write: 20,
        flush: None,
        block: 1,
        lanes: 64,
        ..Self::EVEN
    };
    /// A consumer SSD.
    pub const SSD: Kind = Kind {
        name: "consumer SSD",
        read: 80,
        write: 30,
        flush: Some((2_000, 0)),
        block: 4,
        lanes: 16,
        ..Self::EVEN
    };
    /// A hard disk. It seeks for the writes in its cache when it is flushed.
    pub const HDD: Kind = Kind {
        name: "hard disk",
        read: 8_000,
        write: 200,
        flush: Some((4_000, 4_000)),
        block: 20,
        lanes: 1,
        ..Self::EVEN
    };
    /// [`Kind::NVME`] for large transfers: it reads 3 GB and writes 2 GB a second.
    pub const STREAMING_NVME: Kind = Kind {
        shared: [1_365, 2_048],
        ..Self::NVME
    };
    /// [`Kind::HDD`] for large transfers: it moves 200 MB a second, and does not seek for adjacent blocks.
    pub const STREAMING_HDD: Kind = Kind {
        streams: true,
        ..Self::HDD
    };

    /// The microseconds for which a busy device is occupied by a read of so many adjacent bytes, and by a write.
    pub(super) fn us_for(&self, bytes: u64) -> [f64; 2] {
        let blocks = bytes / BLOCK as u64;
        [(self.read, self.shared[0]), (self.write, self.shared[1])].map(|(first, shared)| {
            let in_lane = (first + blocks * self.block) as f64 / self.lanes as f64;
            in_lane.max((blocks * shared) as f64 / 1e3)
        })
    }

    pub(super) fn has_cache(&self) -> bool {
        self.flush.is_some()
    }
}

/// Operations of a device.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) blocks: u64,
    pub(super) zeroed: u64,
    pub(super) flushes: u64,
    /// I/Os that have joined the one before.
    joined: u64,
    pub(super) bytes_read: u64,
}

impl Counts {
    /// All operations, with adjacent extents joined.
    pub(super) fn operations(self) -> u64 {
        self.reads + self.writes + self.flushes - self.joined
    }
}

/// The time, kind and offset of an I/O.
type Start = (u64, Discriminant<Io>, u64);

/// The device.
#[derive(Debug)]
pub struct Device {
    bytes: u64,
    blocks: HashMap<u64, Box<[u8]>>,
    kind: Kind,
    /// When each lane is free.
    lanes: Vec<u64>,
    /// The ends of the runs of blocks that were written since the last flush.
    cached: Vec<u64>,
    /// An I/O that would join the last large one, and the length of their run.
    open_run: Option<(Start, u32)>,
    /// The checksums of zeros.
    zero_crcs: [u32; 2],
    /// Where the last read has ended, and the last write.
    heads: [u64; 2],
    /// When what the lanes share is free, nanoseconds.
    shared: u64,
    /// The end of the last I/O, and the time so far for which any was in flight.
    idle: u64,
    pub(super) busy: u64,
    pub(super) counts: Counts,
}

impl Device {
    pub(super) fn new(bytes: u64) -> Self {
        let zero_crcs = [Crc::C, Crc::U].map(|crc| crc.of(&[0; BLOCK]));
        Device {
            bytes,
            blocks: HashMap::new(),
            kind: Kind::EVEN,
            lanes: Vec::new(),
            cached: Vec::new(),
            open_run: None,
            zero_crcs,
            heads: [0; 2],
            shared: 0,
            idle: 0,
            busy: 0,
            counts: Counts::default(),
        }
    }

    pub(super) fn set_kind(&mut self, kind: Kind) {
        (self.kind, self.lanes) = (kind, vec![0; kind.lanes]);
    }

    /// The blocks that are not zero, each with its offset.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.blocks.iter().map(|(offset, bytes)| (*offset, &bytes[..]))
    }

    /// Counts adjacent extents of one batch as the back end on io_uring joins them.
    fn join(&mut self, now: u64, io: &Io) {
        if let Io::Read { offset, len, .. } | Io::Write { offset, len, .. } | Io::WriteZeroes { offset, len } =
            *io
            && len as usize == EXTENT
        {
            let run = self
                .open_run
                .filter(|&(next, count)| next == (now, discriminant(io), offset) && count < 16);
            self.counts.joined += u64::from(run.is_some());
            self.open_run = Some((
                (now, discriminant(io), offset + u64::from(len)),
                run.map_or(1, |(_, count)| count + 1),
            ));
        }
    }

    pub(super) fn is_busy(&self, now: u64) -> bool {
        self.idle >= now
    }

    /// The time of a read or write by itself.
    fn transfer(&mut self, is_write: bool, offset: u64, len: u32) -> u64 {
        let (kind, blocks) = (self.kind, u64::from(len) / BLOCK as u64);
        let head = std::mem::replace(&mut self.heads[usize::from(is_write)], offset + u64::from(len));
        match kind.streams && head == offset {
            true => blocks * kind.block,
            false => [kind.read, kind.write][usize::from(is_write)] + (blocks - 1) * kind.block,
        }
    }

    /// Carries out an I/O at once. Returns when it ends, and its completion.
    pub(super) fn run(&mut self, now: u64, token: Token, io: Io) -> (u64, Completion) {
        let (mut completion, kind) = (Completion::new(token, Ok(())), self.kind);
        self.join(now, &io);
        // Only data is summed, and that is zeros.
        let sums = |crc_u| std::array::from_fn(|i| self.zero_crcs[Crc::at(crc_u, i) as usize]);
        let (time, [read, written]) = match io {
            Io::Read {
                offset,
                len,
                data,
                crcs: None,
            } => {
                let mut bytes = vec![0; len as usize];
                completion.result = self.read(offset, &mut bytes);
                scatter(data, &bytes);
                (self.transfer(false, offset, len), [len, 0])
            }
            // The memory for data has nothing but zeros either.
            Io::Read {
                offset,
                len,
                crcs: Some(crc_u),
                ..
            }
            | Io::Verify { offset, len, crc_u } => {
                completion.crcs = sums(crc_u);
                (self.transfer(false, offset, len), [len, 0])
            }
            Io::Write { offset, len, data } => {
                completion.result = self.write(offset, &gather(data, len as usize));
                self.counts.blocks += u64::from(len) / BLOCK as u64;
                if kind.flush.is_some_and(|(_, seek)| seek > 0) {
                    self.cached.retain(|&end| end != offset);
                    self.cached.push(offset + u64::from(len));
                }
                (self.transfer(true, offset, len), [0, len])
            }
            Io::WriteZeroes { offset, len } => {
                self.counts.zeroed += u64::from(len) / BLOCK as u64;
                (self.transfer(true, offset, len), [0, len])
            }
            Io::Flush => {
                self.counts.flushes += 1;
                self.heads = [0; 2];
                let (time, seek) = kind.flush.unwrap_or((kind.write, 0));
                (
                    time + seek * std::mem::take(&mut self.cached).len() as u64,
                    [0; 2],
                )
            }
            other => unreachable!("no load causes {other:?}"),
        };
        self.counts.reads += u64::from(read > 0);
        self.counts.writes += u64::from(written > 0);
        self.counts.bytes_read += u64::from(read);
        let shared = (u64::from(read) * kind.shared[0] + u64::from(written) * kind.shared[1]) / BLOCK as u64;
        self.shared = self.shared.max(now * 1_000) + shared;
        // A flush holds up all else.
        let lanes = match (io, self.lanes.iter().zip(0..).min()) {
            (Io::Flush, _) | (_, None) => &mut self.lanes[..],
            (_, Some((_, lane))) => &mut self.lanes[lane..=lane],
        };
        let end = (lanes.iter().copied().fold(now, u64::max) + time).max(self.shared / 1_000);
        lanes.fill(end);
        self.busy += end.saturating_sub(self.idle.max(now));
        self.idle = self.idle.max(end);
        (end, completion)
    }
}

impl BlockIo for Device {
    fn size(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        for (bytes, offset) in buf.chunks_mut(BLOCK).zip((offset..).step_by(BLOCK)) {
            bytes.copy_from_slice(self.blocks.get(&offset).map_or(&[0; BLOCK], |block| block));
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        for (bytes, offset) in buf.chunks(BLOCK).zip((offset..).step_by(BLOCK)) {
            match *bytes == [0; BLOCK] {
                true => self.blocks.remove(&offset),
                false => self.blocks.insert(offset, bytes.into()),
            };
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.blocks.retain(|at, _| !(offset..offset + len).contains(at));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}
