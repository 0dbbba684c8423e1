//! Adjacent I/Os stay together from the guest to the disk, and become one device operation there.

use std::collections::VecDeque;
use std::path::Path;

use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::disk::encrypted::{EncryptedDisk, MARGIN};
use unibody_dataplane::disk::faulty::FaultyDisk;
use unibody_dataplane::disk::file::{DiskFile, FileBlocks};
use unibody_dataplane::disk::uring::{ALLOCATES_MAX, UringDisk};
use unibody_dataplane::disk::xts::Xts;
use unibody_dataplane::disk::{Disk, Io, IoError};
use unibody_dataplane::ids::{BLOCK, DiskUuid, EXTENT, Version};
use unibody_dataplane::memory::Arena;
use unibody_dataplane::plane::{DiskService, DiskUp};
use unibody_dataplane::reactor::Ring;
use unibody_dataplane::replica::{ExtentImage, Request, Span};
use unibody_dataplane::stamp::Stamp;
use unibody_dataplane::store::{FormatOptions, OpenOptions, Store};

use crate::cluster::{Client, Cluster, Node, memory_disk};
use crate::link_world::{HEADER, World, bytes, put, span};
use crate::support::{Dice, Rig, read_io};

const DISK: u64 = 256 << 20;
const LEN: u32 = EXTENT as u32;

fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn file(path: &Path) -> Box<dyn Disk> {
    Box::new(UringDisk::new(DiskFile::create(path, DISK).unwrap(), false).unwrap())
}

/// Submits an I/O for each of the first extents, given its offset and its first page. Pages descend as offsets ascend.
fn submit(rig: &mut Rig, extents: usize, io: impl Fn(u64, usize) -> Io) {
    rig.done.clear();
    for n in 0..extents {
        rig.submit(n as u64, io((n * EXTENT) as u64, (extents - 1 - n) * 16));
    }
}

fn write_io(offset: u64, memory: &Arena, page: usize) -> Io {
    let (len, data) = (LEN, memory.payload(page));
    Io::Write { offset, len, data }
}

/// Waits for all I/Os. Returns the device operations that this took, and the results by token.
fn finish(rig: &mut Rig) -> (u64, Vec<Result<(), IoError>>) {
    let before = rig.disk.device_ios().unwrap();
    rig.drain();
    rig.done.sort_by_key(|done| done.token);
    let results = rig.done.iter().map(|done| done.result);
    (rig.disk.device_ios().unwrap() - before, results.collect())
}

#[test]
fn sixteen_adjacent_extents_take_one_operation() {
    const EXTENTS: usize = 100;
    const PAGES: usize = 16 * EXTENTS;
    let dir = directory();
    let disk = |name| file(&dir.path().join(name));
    let xts = Xts::new(&std::array::from_fn(|n| n as u8));
    let encrypted = EncryptedDisk::new(disk("a"), xts, DISK - 2 * MARGIN).unwrap();
    for (mut rig, operations) in [
        (Rig::new(disk("b")), 7..=7),
        (Rig::new(Box::new(FaultyDisk::new(Box::new(encrypted)).0)), 7..=7),
        // A run that finds the ring full is split.
        (Rig::with_ring(disk("c"), Ring::new(2).unwrap()), 8..=100),
    ] {
        let [mut from, to] = [(); 2].map(|()| Arena::new(PAGES).unwrap());
        Dice(1).fill(from.bytes_mut(0, PAGES));
        let check = |rig: &mut Rig| {
            let (count, results) = finish(rig);
            assert_eq!(results, [Ok(()); EXTENTS]);
            assert!(operations.contains(&count), "{count} operations");
        };
        submit(&mut rig, EXTENTS, |offset, page| write_io(offset, &from, page));
        assert!(rig.disk.must_poll(), "the last run has not started");
        check(&mut rig);
        submit(&mut rig, EXTENTS, |offset, page| {
            read_io(offset, EXTENT, to.payload(page), true)
        });
        check(&mut rig);
        assert!(from.bytes(0, PAGES) == to.bytes(0, PAGES));
        let sums = rig.done.drain(..).rev().flat_map(|done| done.crcs);
        assert!(sums.eq(from.bytes(0, PAGES).chunks(BLOCK).map(crc32c)));
        assert!(rig.read(LEN.into(), EXTENT) == from.bytes(PAGES - 32, 16));

        rig.write((EXTENTS * EXTENT) as u64, &[1; BLOCK]);
        submit(&mut rig, EXTENTS, |offset, _| Io::WriteZeroes {
            offset,
            len: LEN,
        });
        check(&mut rig);
        rig.done.clear();
        let left = rig.read(0, EXTENTS * EXTENT + BLOCK);
        assert_eq!(left.iter().position(|&byte| byte != 0), Some(EXTENTS * EXTENT));
    }
}

#[test]
fn joined_deallocations_are_limited_like_single_ones() {
    let dir = directory();
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    for _ in 0..2 {
        let before = rig.ring.stats().requests;
        submit(&mut rig, 200, |offset, _| Io::WriteZeroes { offset, len: LEN });
        rig.disk.end_batch(&mut rig.ring);
        assert_eq!(rig.ring.stats().requests - before, ALLOCATES_MAX as u64);
        rig.drain();
    }
}

#[test]
fn ios_of_different_kinds_are_not_joined() {
    let (dir, memory) = (directory(), Arena::new(48).unwrap());
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    submit(&mut rig, 3, |offset, page| match page {
        0 => read_io(offset, EXTENT, memory.payload(page), true),
        16 => write_io(offset, &memory, page),
        _ => Io::WriteZeroes { offset, len: LEN },
    });
    assert_eq!(finish(&mut rig), (3, vec![Ok(()); 3]));
}

#[test]
fn a_short_read_fails_only_the_extents_that_are_missing() {
    let (dir, memory) = (directory(), Arena::new(64).unwrap());
    let path = dir.path().join("disk");
    let mut rig = Rig::new(file(&path));
    std::fs::write(path, vec![7; 2 * EXTENT + BLOCK]).unwrap();
    submit(&mut rig, 4, |offset, page| {
        read_io(offset, EXTENT, memory.payload(page), true)
    });
    let bad = Err(IoError::Media);
    assert_eq!(finish(&mut rig).1, [Ok(()), Ok(()), bad, bad]);
    assert_eq!(rig.done[1].crcs, [crc32c(&[7; BLOCK]); 16]);
}

#[test]
fn after_an_error_reads_are_repeated_alone_and_writes_fail() {
    let (dir, memory) = (directory(), Arena::new(96).unwrap());
    let read = |offset, page| read_io(offset, EXTENT, memory.payload(page), true);
    let write = |offset, page| write_io(offset, &memory, page);
    let zero = |offset, _| Io::WriteZeroes { offset, len: LEN };
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    // Replaces the kernel's result for a run.
    let mut after = |io: &dyn Fn(u64, usize) -> Io, result: i32| {
        submit(&mut rig, 6, io);
        rig.disk.end_batch(&mut rig.ring);
        let mut events = Vec::new();
        while rig.ring.reap(&mut events) == 0 {
            rig.ring.wait(None).unwrap();
        }
        rig.disk
            .complete(&mut rig.ring, events[0].tag.index, result, &mut rig.done);
        finish(&mut rig)
    };
    let repeated = (6, vec![Ok(()); 6]);
    assert_eq!(after(&read, -libc::EIO), repeated);
    assert_eq!(after(&read, -libc::ENODEV), (0, vec![Err(IoError::Gone); 6]));
    assert_eq!(after(&write, -libc::EIO), (0, vec![Err(IoError::Media); 6]));
    assert_eq!(after(&write, -libc::EAGAIN), repeated);
    assert_eq!(after(&write, LEN as i32), repeated);
    assert_eq!(after(&zero, -libc::EIO), (0, vec![Err(IoError::Media); 6]));
    assert_eq!(after(&zero, -libc::EOPNOTSUPP).1, repeated.1);
}

fn ask_write(world: &mut World, disk: u16, extent: u16, blocks: u8) {
    let request = Request::Write {
        span: Span {
            extent,
            ..span(0, blocks)
        },
        version: Version(1),
        crcs: [crc32c(&[0; BLOCK]); 16],
        data: world.memory.payload(0),
        epoch: Default::default(),
        crc: Default::default(),
    };
    let far = (disk, world.stays[usize::from(disk)]);
    assert!(world.client.ask(0, 0, far, HEADER, request));
}

/// Delivers up to `limit` bytes of each batch, a block at a time. Returns the disks of the jobs that began together.
fn deliver(world: &mut World, limit: usize) -> Vec<Vec<u16>> {
    let mut groups = Vec::new();
    while let Some(batch) = world.client.gather(&mut world.effects) {
        let mut stream = VecDeque::from(bytes(batch));
        world.client.sent(stream.len(), &mut world.effects);
        stream.truncate(limit);
        while !stream.is_empty() {
            let count = put(&mut stream, world.server.room().0, BLOCK);
            world.server.received(count, &mut world.ready).unwrap();
            groups.push(Vec::from_iter(world.ready.drain(..).map(|job| job.disk)));
        }
    }
    groups.retain(|group| !group.is_empty());
    groups
}

#[test]
fn a_link_keeps_stripe_units_together_and_sends_small_requests_first() {
    let mut world = World::connected();
    (1..10).for_each(|extent| ask_write(&mut world, 0, extent, 16));
    (0..4).for_each(|extent| ask_write(&mut world, 1, extent, 16));
    ask_write(&mut world, 2, 0, 1);
    let groups: [&[u16]; 5] = [&[2], &[0; 3], &[1; 4], &[0; 4], &[0; 2]];
    assert_eq!(deliver(&mut world, usize::MAX), groups);
}

#[test]
fn small_writes_and_merges_leave_room_for_a_stripe_unit() {
    let mut world = World::connected();
    let merge = Request::Merge {
        chunk: span(0, 1).chunk,
        extent: 0,
        epoch: Version(2),
        older: Version(1),
        image: ExtentImage {
            version: Version(3),
            valid: !0,
            crcs: [crc32c(&[0; BLOCK]); 16],
            ..Default::default()
        },
        write: !0,
        data: world.memory.payload(0),
    };
    (0..4).for_each(|extent| ask_write(&mut world, 0, extent, 16));
    for extent in 0..40 {
        assert!(world.client.ask(0, 0, (1, world.stays[1]), HEADER, merge));
        ask_write(&mut world, 2, extent, 7);
    }
    // This sends one batch.
    world.carry(1 << 20);
    let jobs_of = |disk: u16| world.jobs.iter().filter(|(_, job)| job.disk == disk).count();
    assert_eq!([0, 1, 2].map(jobs_of), [4, 0, 16]);
}

#[test]
fn a_stripe_unit_whose_connection_ends_is_carried_out_once_by_the_next() {
    let mut world = World::connected();
    (0..4).for_each(|extent| ask_write(&mut world, 0, extent, 16));
    assert!(deliver(&mut world, 3 * EXTENT).is_empty());
    world.cut();
    world.connect();
    world.carry(1 << 20);
    assert_eq!(deliver(&mut world, usize::MAX), [[0; 4]]);
}

fn add_file(node: &Node, path: &Path) {
    let up = DiskUp {
        inline: false,
        ..memory_disk(0, node.id.0.into(), 7).0
    };
    let mut blocks = FileBlocks::new(DiskFile::create(path, DISK).unwrap()).unwrap();
    let options = FormatOptions {
        uuid: up.uuid,
        journal_bytes: None,
        force: false,
        already_zero: true,
    };
    Store::format(&mut blocks, &options).unwrap();
    let options = OpenOptions {
        boot: up.boot,
        power: up.power,
        cache_bytes: 16 << 20,
        ..OpenOptions::default()
    };
    let store = Box::new(Store::open(&mut blocks, &options).unwrap().0);
    let disk = Box::new(UringDisk::new(blocks.into_disk(), false).unwrap());
    node.plane.add_disk(up, DiskService::Store(store, disk)).unwrap();
}

#[test]
fn a_stripe_unit_is_read_in_one_operation_and_written_in_two_for_each_copy() {
    // The owner has a copy, or none.
    for holders in [[1u64, 2], [2, 3]] {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| directory());
        let cluster = Cluster::new(64 << 20, &holders.map(|id| DiskUuid(id.into())));
        // Only a volume with a stamp reads a run from one replica.
        cluster.config.lock().unwrap().stamp = Stamp { config: 1, digest: 1 };
        let nodes = [1, 2, 3].map(|id| Node::start(id, &cluster, 1));
        for id in holders {
            add_file(&nodes[id as usize - 1], &dir.path().join(id.to_string()));
        }
        for node in &nodes[1..] {
            nodes[0].plane.add_node(node.id).unwrap();
        }
        let device = nodes[0].serve(&cluster, Vec::new());
        let mut client = Client::connect(&device, false);
        nodes[0].wait_for_sync(2);
        let operations = || -> u64 {
            let disks = nodes.iter().flat_map(|node| node.plane.status().remove(0).disks);
            disks.map(|(.., work)| work.operations).sum()
        };
        client.run_at(1, 4, |n| (true, n * 64, 64), |_| ());
        for (write, expected) in [(true, 4), (false, 1)] {
            let mut counts: [u64; 41] = std::array::from_fn(|n| {
                let before = operations();
                client.run_at(1, 1, |_| (write, n % 4 * 64, 64), |_| ());
                operations() - before
            });
            // The median leaves out flushes, checkpoints and the comparison of the copies.
            counts.sort_unstable();
            assert_eq!(counts[20], expected, "{holders:?}, write {write}: {counts:?}");
        }
    }
}

/// Submits reads of so many blocks from these blocks on, each into the pages with the same numbers.
fn read_blocks(rig: &mut Rig, memory: &Arena, reads: impl IntoIterator<Item = (usize, usize)>) {
    rig.done.clear();
    for (block, count) in reads {
        let io = read_io((block * BLOCK) as u64, count * BLOCK, memory.payload(block), true);
        rig.submit(block as u64, io);
    }
}

#[test]
fn reads_continue_across_small_gaps_and_writes_do_not() {
    let (dir, mut memory) = (directory(), Arena::new(64).unwrap());
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    let mut data = vec![0; 64 * BLOCK];
    Dice(2).fill(&mut data);
    rig.write(0, &data);
    for (reads, operations) in [
        (&[(0, 1), (2, 3), (6, 1), (13, 2)][..], 1),
        (&[(0, 1), (9, 1)], 1),
        (&[(0, 1), (10, 1)], 2),
        (&[(0, 1), (6, 1), (12, 1)], 2),
        (&[(4, 1), (2, 1)], 2),
    ] {
        memory.bytes_mut(0, 64).fill(0);
        read_blocks(&mut rig, &memory, reads.iter().copied());
        assert_eq!(
            finish(&mut rig),
            (operations, vec![Ok(()); reads.len()]),
            "{reads:?}"
        );
        let mut expected = vec![0; 64 * BLOCK];
        for &(block, count) in reads {
            let range = block * BLOCK..(block + count) * BLOCK;
            expected[range.clone()].copy_from_slice(&data[range]);
        }
        assert!(memory.bytes(0, 64) == expected, "{reads:?}");
    }
    submit(&mut rig, 2, |offset, page| {
        write_io(offset / 16 * 17, &memory, page)
    });
    assert_eq!(finish(&mut rig).0, 2);
    rig.done.clear();
    assert!(rig.read(LEN.into(), BLOCK) == data[EXTENT..][..BLOCK]);
}

#[test]
fn every_run_gets_scratch_memory_and_gives_it_back() {
    let (dir, memory) = (directory(), Arena::new(4096).unwrap());
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    // Each pair is a run, and the disk takes 128 pairs at a time.
    for _ in 0..3 {
        read_blocks(
            &mut rig,
            &memory,
            (0..128).flat_map(|n| [(32 * n, 1), (32 * n + 2, 1)]),
        );
        assert_eq!(finish(&mut rig), (128, vec![Ok(()); 256]));
    }
}

#[test]
fn a_bad_or_missing_gap_fails_no_read_and_hides_no_short_one() {
    let (dir, memory) = (directory(), Arena::new(16).unwrap());
    let mut rig = Rig::new(file(&dir.path().join("disk")));
    // The second result is what both reads have without their gap.
    for result in [-libc::EIO, 2 * BLOCK as i32] {
        read_blocks(&mut rig, &memory, [(0, 1), (3, 1)]);
        rig.disk.end_batch(&mut rig.ring);
        let mut events = Vec::new();
        while rig.ring.reap(&mut events) == 0 {
            rig.ring.wait(None).unwrap();
        }
        rig.disk
            .complete(&mut rig.ring, events[0].tag.index, result, &mut rig.done);
        assert!(rig.done.is_empty(), "each read is repeated");
        assert_eq!(finish(&mut rig), (2, vec![Ok(()); 2]));
    }
}
