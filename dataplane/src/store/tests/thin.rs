//! A store on a thin file whose file system has less room than the file's size.

use super::disk::*;
use crate::ids::*;
use crate::store::*;

const DISK: usize = 80 << 20;

/// A thin disk with one chunk. The store's fixed areas are allocated. The file system has space left for `extents`
/// extents, and one record page for each.
fn thin(extents: usize) -> Rig {
    let mut disk = SimDisk::new(DISK);
    disk.room = Some((DISK / BLOCK, vec![false; DISK / BLOCK]));
    let options = FormatOptions {
        uuid: DiskUuid(0x1234_5678),
        journal_bytes: Some(64 << 10),
        force: false,
        already_zero: true,
    };
    Store::format(&mut disk, &options).unwrap();
    let (left, _) = disk.room.as_mut().unwrap();
    *left = extents * (BLOCKS_PER_EXTENT + 1);
    open(disk, 1)
}

fn open(mut disk: SimDisk, generation: u32) -> Rig {
    Store::reserve(&mut disk).unwrap();
    let (mut rig, _) = Rig::open(disk, u128::from(generation));
    rig.store.set_thin();
    assert!(matches!(
        rig.ask(header(generation, 0), Request::Seal),
        Reply::Sealed(_)
    ));
    let create = Request::CreateChunk(chunk(0, 1));
    assert_eq!(rig.ask(header(generation, 0), create), Reply::Done);
    rig
}

/// Writes a block of an extent.
fn write(rig: &mut Rig, generation: u32, extent: u16, block: u8, version: u64) -> Reply {
    let write = rig.stamped(0, span(chunk(0, 1), extent, block, 1), version);
    rig.ask(header(generation, 0), write)
}

fn read(rig: &mut Rig, generation: u32, extent: u16, block: u8) -> u64 {
    let (_, bad, bytes) = rig.read(generation, span(chunk(0, 1), extent, block, 1));
    assert_eq!(bad, 0);
    version_of(&bytes, 0, extent, block).unwrap()
}

#[test]
fn a_full_file_system_refuses_only_writes_that_need_space() {
    let mut rig = thin(20);
    let mut has = 0;
    while write(&mut rig, 1, has, 0, 1) == Reply::Done {
        has += 1;
    }
    // Pages of records are shared, so there may be one more.
    assert!((20..=21).contains(&has), "{has} extents had room");
    let free = rig.store.windows.free();
    for again in 0..2000 {
        let refused = write(&mut rig, 1, has + again % 100, 0, 1);
        assert_eq!(refused, Reply::Refused(Status::NoSpace));
    }
    assert_eq!(
        rig.store.windows.free(),
        free,
        "a refused write should take no slot"
    );
    assert!(!rig.failed);
    assert_eq!(read(&mut rig, 1, has, 0), 0);
    // Allocated extents can still be written in full.
    for extent in 0..has {
        for block in 0..16 {
            assert_eq!(write(&mut rig, 1, extent, block, 2), Reply::Done);
        }
        assert_eq!(read(&mut rig, 1, extent, 15), 2);
    }
    rig.close();
    assert!(rig.closed && !rig.failed);

    // Open the disk on a full file system, then add space.
    let mut rig = open(rig.disk, 2);
    assert_eq!(write(&mut rig, 2, 0, 0, 3), Reply::Done);
    assert_eq!(write(&mut rig, 2, has, 0, 3), Reply::Refused(Status::NoSpace));
    rig.disk.room.as_mut().unwrap().0 += 200;
    assert_eq!(write(&mut rig, 2, has, 0, 3), Reply::Done);
    assert_eq!((read(&mut rig, 2, 0, 0), read(&mut rig, 2, has, 0)), (3, 3));
}

#[test]
fn a_discard_works_on_a_full_file_system_and_frees_space() {
    let mut rig = thin(8);
    let mut has = 0;
    while write(&mut rig, 1, has, 0, 1) == Reply::Done {
        has += 1;
    }
    let discard = zeroing(span(chunk(0, 1), 0, 0, 16), 2);
    assert_eq!(rig.ask(header(1, 0), discard), Reply::Done);
    // The discarded extent was deallocated, so writing it allocates again.
    assert_eq!(write(&mut rig, 1, 0, 3, 3), Reply::Done);
    assert_eq!(write(&mut rig, 1, has, 0, 3), Reply::Refused(Status::NoSpace));
    assert!(!rig.failed);
}

/// In any interleaving, no write starts without allocated space. Such a write would fail the disk.
#[test]
fn no_device_write_fails_for_lack_of_space() {
    let (mut refused, mut done) = (0, 0);
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let mut rig = thin(4 + rng.below(60) as usize);
        for step in 0..600u64 {
            let extent = rng.below(80) as u16;
            let first = rng.below(16) as u8;
            let count = 1 + rng.below(16 - u64::from(first)) as u8;
            let request = match rng.below(4) {
                0 => zeroing(span(chunk(0, 1), extent, 0, 16), step + 1),
                1 => zeroing(span(chunk(0, 1), extent, first, count), step + 1),
                _ => rig.stamped(
                    (step as usize % 200) * 16,
                    span(chunk(0, 1), extent, first, count),
                    step + 1,
                ),
            };
            rig.submit(header(1, step.saturating_sub(100)), request);
            rig.batch();
            for _ in 0..rng.below(8) {
                if !rig.flying.is_empty() {
                    let n = rng.below(rig.flying.len() as u64) as usize;
                    rig.complete(n);
                    rig.batch();
                }
            }
            if rng.below(20) == 0 {
                rig.tick(step * 1000);
            }
            if step % 150 == 149 {
                rig.drain();
            }
            for (_, reply) in rig.replies.drain(..) {
                match reply {
                    Reply::Done => done += 1,
                    Reply::Refused(Status::NoSpace) => refused += 1,
                    other => panic!("seed {seed}: {other:?}"),
                }
            }
            assert!(!rig.failed, "seed {seed}, step {step}");
        }
        rig.drain();
    }
    assert!(done > 10_000 && refused > 100, "{done} done, {refused} refused");
}
