//! Tests the whole data plane with random requests of whole sectors, against a simple model of the volume.
//!
//! The simulators do not include the shard. This test covers its work: windows of long requests, partly written blocks, edges of
//! zeroed ranges, and the flush after a write for drivers that do not flush. Several requests are in flight together. They never
//! share a sector, so the result of each read is known, but they often share a block.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use unibody_dataplane::geometry::Geometry;
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo};
use vmm_sys_util::eventfd::EventFd;

use crate::frontend_e2e::protocol::{AVAIL, GUEST, USED, USER, start_rings};
use crate::plane_world;
use crate::support::Dice;

const SECTOR: usize = 512;
const BLOCK: usize = 4096;
/// Number of sectors that are used. This part of the volume is small, so that requests often use data of earlier ones, but it
/// has many stripe units.
const SPAN: usize = (8 << 20) / SECTOR;
/// Most requests in flight.
const SLOTS: usize = 8;
/// Descriptors of each request.
const DESCRIPTORS: usize = 8;
/// Largest request, bytes. It is longer than a window.
const ROOM: usize = 2 << 20;

/// Guest memory: descriptors, avail ring, used ring, then headers and data of each slot.
const META: u64 = 0x3000;
const DATA: u64 = 0x10000;
const MEMORY: u64 = DATA + (SLOTS * ROOM) as u64;
const QUEUE: u16 = (SLOTS * DESCRIPTORS) as u16;

const READ: u32 = 0;
const WRITE: u32 = 1;
const FLUSH: u32 = 4;
const DISCARD: u32 = 11;
const ZEROES: u32 = 13;

/// A driver with one queue. It accesses the guest's memory as a file, which is slow but simple.
struct Driver {
    _frontend: Frontend,
    memory: File,
    kick: EventFd,
    offered: u16,
}

impl Driver {
    fn connect(socket: &Path, write_through: bool) -> Self {
        const F_FLUSH: u64 = 1 << 9;
        const F_EVENT_IDX: u64 = 1 << 29;
        let memory = tempfile::tempfile_in("/dev/shm").unwrap();
        memory.set_len(MEMORY).unwrap();
        let mut frontend = Frontend::connect(socket, 1).unwrap();
        frontend.set_owner().unwrap();
        let features = frontend.get_features().unwrap() & !F_EVENT_IDX;
        let without = if write_through { F_FLUSH } else { 0 };
        frontend.set_features(features & !without).unwrap();
        let protocol = frontend.get_protocol_features().unwrap();
        frontend.set_protocol_features(protocol).unwrap();
        let region = VhostUserMemoryRegionInfo {
            guest_phys_addr: GUEST,
            memory_size: MEMORY,
            userspace_addr: USER,
            mmap_offset: 0,
            mmap_handle: memory.as_raw_fd(),
        };
        frontend.set_mem_table(&[region]).unwrap();
        let kick = start_rings(&mut frontend, QUEUE, 0);
        Driver {
            _frontend: frontend,
            memory,
            kick,
            offered: 0,
        }
    }

    fn put(&self, at: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, at).unwrap();
    }

    fn get(&self, at: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.memory.read_exact_at(&mut bytes, at).unwrap();
        bytes
    }

    fn data(slot: usize) -> u64 {
        DATA + (slot * ROOM) as u64
    }

    fn meta(slot: usize) -> u64 {
        META + slot as u64 * 32
    }

    /// Adds a request to the queue. Its `len` bytes of data are in several pieces, which end at `cuts`.
    fn offer(&mut self, slot: usize, kind: u32, sector: usize, len: usize, cuts: &[usize]) {
        let (meta, data) = (Self::meta(slot), Self::data(slot));
        self.put(meta, &kind.to_le_bytes());
        self.put(meta + 8, &(sector as u64).to_le_bytes());
        self.put(meta + 16, &[0xff]);
        let writes = if kind == READ { 2u16 } else { 0 };
        let mut chain = vec![(meta, 16, 0)];
        let mut from = 0;
        for &to in cuts.iter().chain([&len]).filter(|&&to| to > 0) {
            chain.push((data + from as u64, to - from, writes));
            from = to;
        }
        chain.push((meta + 16, 1, 2));
        let head = slot * DESCRIPTORS;
        let last = chain.len() - 1;
        for (i, &(at, len, flags)) in chain.iter().enumerate() {
            let (more, next) = if i < last { (1, head + i + 1) } else { (0, 0) };
            let mut raw = (GUEST + at).to_le_bytes().to_vec();
            raw.extend((len as u32).to_le_bytes());
            raw.extend((flags | more).to_le_bytes());
            raw.extend((next as u16).to_le_bytes());
            self.put((head + i) as u64 * 16, &raw);
        }
        let place = u64::from(self.offered % QUEUE) * 2;
        self.put(AVAIL + 4 + place, &(head as u16).to_le_bytes());
        self.offered += 1;
    }

    /// Publishes the added requests and waits for all of them.
    fn carry_out(&self) {
        self.put(AVAIL + 2, &self.offered.to_le_bytes());
        self.kick.write(1).unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        while self.get(USED + 2, 2) != self.offered.to_le_bytes() {
            assert!(Instant::now() < end, "requests are not answered");
            std::thread::yield_now();
        }
    }
}

/// A request on `sectors` sectors, beginning with `sector`.
struct Request {
    kind: u32,
    sector: usize,
    sectors: usize,
    /// The ranges of a discard or a zeroing.
    ranges: Vec<(usize, usize)>,
}

impl Request {
    fn draw(dice: &mut Dice, sector: usize, room: usize) -> Self {
        const LENGTHS: [usize; 14] = [1, 1, 2, 3, 7, 8, 9, 16, 127, 128, 129, 512, 1024, 2049];
        let kind = [WRITE, WRITE, WRITE, READ, READ, ZEROES, DISCARD, FLUSH][dice.below(8) as usize];
        let sectors = match kind {
            FLUSH => 0,
            _ => LENGTHS[dice.below(LENGTHS.len() as u64) as usize].min(room),
        };
        let mut ranges = Vec::new();
        if matches!(kind, DISCARD | ZEROES) {
            let (mut at, end) = (sector, sector + sectors);
            while at < end && ranges.len() < 3 {
                let len = 1 + dice.below((end - at) as u64) as usize;
                ranges.push((at, len));
                at += len;
            }
        }
        Request {
            kind,
            sector,
            sectors,
            ranges,
        }
    }

    fn bytes(&self) -> std::ops::Range<usize> {
        self.sector * SECTOR..(self.sector + self.sectors) * SECTOR
    }

    fn offer(&self, dice: &mut Dice, driver: &mut Driver, slot: usize, model: &mut [u8]) {
        let len = match self.kind {
            WRITE => {
                let data = &mut model[self.bytes()];
                dice.fill(data);
                driver.put(Driver::data(slot), data);
                data.len()
            }
            READ => self.sectors * SECTOR,
            _ => {
                let mut list = Vec::new();
                for &(sector, sectors) in &self.ranges {
                    let unmap = if self.kind == ZEROES {
                        dice.below(2) as u32
                    } else {
                        0
                    };
                    list.extend((sector as u64).to_le_bytes());
                    list.extend((sectors as u32).to_le_bytes());
                    list.extend(unmap.to_le_bytes());
                    let (mut from, mut to) = (sector * SECTOR, (sector + sectors) * SECTOR);
                    if self.kind == DISCARD {
                        // A discard does not change blocks that it covers only in part.
                        (from, to) = (from.next_multiple_of(BLOCK), to / BLOCK * BLOCK);
                    }
                    model[from.min(to)..to].fill(0);
                }
                driver.put(Driver::data(slot), &list);
                list.len()
            }
        };
        let mut cuts: Vec<usize> = match self.kind {
            READ | WRITE => (0..dice.below(4))
                .map(|_| dice.below(len as u64) as usize)
                .collect(),
            _ => Vec::new(),
        };
        cuts.sort_unstable();
        cuts.dedup();
        driver.offer(
            slot,
            self.kind,
            if self.ranges.is_empty() { self.sector } else { 0 },
            len,
            &cuts,
        );
    }
}

fn run(late: Option<Duration>, write_through: bool, seed: u64, rounds: usize) {
    // The stripe unit is shorter than a window, and the stripes alternate between two chunks.
    let (node, device) = plane_world::start(Geometry::new(64 << 10, 2).unwrap(), late);
    let mut driver = Driver::connect(&device.socket, write_through);
    let mut dice = Dice(seed);
    let mut model = vec![0; SPAN * SECTOR];
    let flushes = || -> u64 {
        let status = node.plane.status();
        let disks = status.iter().flat_map(|shard| &shard.disks);
        disks.map(|(_, stats, _)| stats.flushes).sum()
    };
    for round in 0..rounds {
        let mut at = dice.below(SPAN as u64 - 1) as usize;
        let mut requests = Vec::new();
        while requests.len() < SLOTS && at < SPAN {
            let request = Request::draw(&mut dice, at, SPAN - at);
            at += request.sectors + dice.below(3) as usize;
            requests.push(request);
        }
        let before = flushes();
        for (slot, request) in requests.iter().enumerate() {
            request.offer(&mut dice, &mut driver, slot, &mut model);
        }
        driver.carry_out();
        let changes = |request: &&Request| matches!(request.kind, WRITE | ZEROES);
        let changed = requests.iter().filter(changes).count();
        assert!(
            !write_through || changed == 0 || flushes() > before,
            "seed {seed}, round {round}: the guest does not flush, and the data plane has not flushed its write"
        );
        for (slot, request) in requests.iter().enumerate() {
            let (status, bytes) = (driver.get(Driver::meta(slot) + 16, 1), request.bytes());
            assert_eq!(
                status,
                [0],
                "seed {seed}, round {round}: request {} failed",
                request.kind
            );
            if request.kind == READ {
                let got = driver.get(Driver::data(slot), bytes.len());
                let wrong = got.iter().zip(&model[bytes.clone()]).position(|(a, b)| a != b);
                assert_eq!(
                    wrong, None,
                    "seed {seed}, round {round}: a read of bytes {bytes:?}"
                );
            }
        }
    }
    for from in (0..model.len()).step_by(ROOM) {
        driver.offer(0, READ, from / SECTOR, ROOM, &[]);
        driver.carry_out();
        let same = driver.get(Driver::data(0), ROOM) == model[from..from + ROOM];
        assert!(
            same,
            "seed {seed}: at the end, the volume differs from the model after byte {from}"
        );
    }
}

#[test]
fn reads_match_the_model_for_a_guest_that_flushes() {
    run(None, false, 1, 1500);
    run(Some(Duration::from_micros(50)), false, 2, 500);
}

#[test]
fn reads_match_the_model_and_writes_are_flushed_for_a_guest_that_does_not_flush() {
    run(None, true, 3, 700);
    run(Some(Duration::from_micros(50)), true, 4, 300);
}
