//! A minimal reactor for tests of disks: one ring and one disk.
#![allow(dead_code, unreachable_pub, reason = "the tests of SPDK use a part of this")]

pub mod model;

use std::time::Duration;

use unibody_dataplane::disk::{Completion, Disk, Io, Token};
use unibody_dataplane::memory::{Arena, Payload};
use unibody_dataplane::reactor::{Event, Kind, Ring};

pub struct Rig {
    pub ring: Ring,
    pub disk: Box<dyn Disk>,
    pub done: Vec<Completion>,
    events: Vec<Event>,
}

pub const OWNER: u32 = 7;

impl Rig {
    pub fn new(disk: Box<dyn Disk>) -> Self {
        Self::with_ring(disk, Ring::new(1024).expect("a ring should be created"))
    }

    pub fn with_ring(mut disk: Box<dyn Disk>, mut ring: Ring) -> Self {
        disk.attach(&mut ring, OWNER)
            .expect("the disk should attach to the ring");
        let events = Vec::with_capacity(ring.events_max());
        Rig {
            ring,
            disk,
            done: Vec::with_capacity(4096),
            events,
        }
    }

    pub fn submit(&mut self, token: u64, io: Io) {
        // SAFETY: tests keep their memory until all I/Os have completed.
        unsafe { self.disk.submit(&mut self.ring, Token(token), io, &mut self.done) }
            .expect("the disk should accept the I/O");
    }

    /// One turn of a polling reactor.
    pub fn turn(&mut self) {
        self.disk.poll(&mut self.ring, &mut self.done);
        self.ring.submit().expect("the ring should submit");
        self.collect();
    }

    fn collect(&mut self) {
        self.ring.reap(&mut self.events);
        for event in self.events.drain(..) {
            assert_eq!((event.tag.kind, event.tag.owner), (Kind::Disk, OWNER));
            self.disk
                .complete(&mut self.ring, event.tag.index, event.result, &mut self.done);
        }
    }

    /// Waits until no I/O is in flight. Sleeps when a reactor would.
    pub fn drain(&mut self) {
        for _ in 0..1_000_000 {
            if self.disk.in_flight() == 0 {
                return;
            }
            self.disk.poll(&mut self.ring, &mut self.done);
            if self.disk.must_poll() {
                self.ring.submit().expect("the ring should submit");
            } else if self.disk.in_flight() > 0 {
                self.ring
                    .wait(Some(Duration::from_millis(100)))
                    .expect("the ring should wait");
            }
            self.collect();
        }
        panic!("{} I/Os do not end", self.disk.in_flight());
    }

    /// Submits one I/O and waits for its completion.
    pub fn run(&mut self, io: Io) -> Completion {
        assert!(self.done.is_empty());
        self.submit(1 << 40, io);
        self.drain();
        let completion = self.done.pop().expect("the I/O should have completed");
        assert!(self.done.is_empty() && completion.token == Token(1 << 40));
        completion
    }

    pub fn read(&mut self, offset: u64, len: usize) -> Vec<u8> {
        let arena = Arena::new(len / 4096).unwrap();
        let io = read_io(offset, len, arena.payload(0), false);
        assert_eq!(self.run(io).result, Ok(()));
        arena.bytes(0, len / 4096).to_vec()
    }

    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Completion {
        let mut arena = Arena::new(bytes.len() / 4096).unwrap();
        arena.bytes_mut(0, bytes.len() / 4096).copy_from_slice(bytes);
        self.run(Io::Write {
            offset,
            len: bytes.len() as u32,
            data: arena.payload(0),
        })
    }

    pub fn zero(&mut self, offset: u64, len: u32) -> Completion {
        self.run(Io::WriteZeroes { offset, len })
    }

    pub fn verify(&mut self, offset: u64, len: u32) -> Completion {
        self.run(Io::Verify {
            offset,
            len,
            crc_u: 0,
        })
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.disk.detach(&mut self.ring);
        }
    }
}

pub fn read_io(offset: u64, len: usize, data: Payload, crcs: bool) -> Io {
    let len = len as u32;
    Io::Read {
        offset,
        len,
        data,
        crcs: crcs.then_some(0),
    }
}

/// A pseudo-random number generator. Equal seeds give equal numbers.
pub struct Dice(pub u64);

impl Dice {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub fn fill(&mut self, bytes: &mut [u8]) {
        for piece in bytes.chunks_mut(8) {
            let number = self.next().to_le_bytes();
            piece.copy_from_slice(&number[..piece.len()]);
        }
    }
}

pub fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0u32, |crc, &byte| {
        (0..8).fold(crc ^ u32::from(byte), |crc, _| {
            crc >> 1 ^ (0x82f6_3b78 & (crc & 1).wrapping_neg())
        })
    })
}
