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
    };
    /// A consumer SSD.
    pub const SSD: Kind = Kind {
        name: "consumer SSD",
        read: 80,
        write: 30,
        flush: Some((2_000, 0)),
        block: 4,
        lanes: 16,
    };
    /// A hard disk. It seeks for the writes in its cache when it is flushed.
    pub const HDD: Kind = Kind {
        name: "hard disk",
        read: 8_000,
        write: 200,
        flush: Some((4_000, 4_000)),
        block: 20,
        lanes: 1,
    };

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
    pub(super) joined: u64,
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

    /// Carries out an I/O at once. Returns when it ends, and its completion.
    pub(super) fn run(&mut self, now: u64, token: Token, io: Io) -> (u64, Completion) {
        let (mut completion, kind) = (Completion::new(token, Ok(())), self.kind);
        self.join(now, &io);
        let further = |len: u32| (u64::from(len) / BLOCK as u64 - 1) * kind.block;
        let time = match io {
            Io::Read {
                offset,
                len,
                data,
                crcs,
            } => {
                let mut bytes = vec![0; len as usize];
                completion.result = self.read(offset, &mut bytes);
                scatter(data, &bytes);
                // Only data is summed, and that is zeros.
                completion.crcs =
                    std::array::from_fn(|i| self.zero_crcs[Crc::at(crcs.unwrap_or(0), i) as usize]);
                self.counts.reads += 1;
                kind.read + further(len)
            }
            Io::Write { offset, len, data } => {
                completion.result = self.write(offset, &gather(data, len as usize));
                self.counts.writes += 1;
                self.counts.blocks += u64::from(len) / BLOCK as u64;
                if kind.flush.is_some_and(|(_, seek)| seek > 0) {
                    self.cached.retain(|&end| end != offset);
                    self.cached.push(offset + u64::from(len));
                }
                kind.write + further(len)
            }
            Io::WriteZeroes { len, .. } => {
                self.counts.writes += 1;
                self.counts.zeroed += u64::from(len) / BLOCK as u64;
                kind.write + further(len)
            }
            Io::Flush => {
                self.counts.flushes += 1;
                let (time, seek) = kind.flush.unwrap_or((kind.write, 0));
                time + seek * std::mem::take(&mut self.cached).len() as u64
            }
            other => unreachable!("no load causes {other:?}"),
        };
        // A flush holds up all else.
        let lanes = match (io, self.lanes.iter().zip(0..).min()) {
            (_, None) => return (now + time, completion),
            (Io::Flush, _) => &mut self.lanes[..],
            (_, Some((_, lane))) => &mut self.lanes[lane..=lane],
        };
        let end = lanes.iter().copied().fold(now, u64::max) + time;
        lanes.fill(end);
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
