//! Merges in place, and carried discards. `format-6.bin` has a disk that lost power when only its journal had a merge.
//! `format-6-coding.bin` has the same with a change of epoch and a removal.

use super::disk::*;
use super::fixture::{path, save, unpack};
use crate::checksum::Crc;
use crate::ids::*;
use crate::memory::Payload;
use crate::planted::{Bug, holds_without};
use crate::replica::ExtentImage;
use crate::stamp::Stamp;
use crate::store::*;

const BYTES: usize = 8 << 20;
const EPOCH: Version = Version(10);
/// The versions of the first blocks of a layered extent.
const SHOWN: [u64; 4] = [1, 11, 1, 11];

fn rig(bytes: usize) -> Rig {
    let mut rig = upgraded(formatted(bytes, 256 << 10), 1, 0).0;
    let stable = Stamp { config: 1, digest: 3 }.pack();
    rig.ask(
        Header {
            stable,
            ..header(1, 0)
        },
        Request::Stamp,
    );
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig
}

fn write(rig: &mut Rig, extent: u16, (first, count): (u8, u8), version: u64) {
    let mut write = rig.stamped(0, span(chunk(0, 1), extent, first, count), version);
    if let Request::Write { epoch, .. } = &mut write
        && version > EPOCH.0
    {
        *epoch = EPOCH;
    }
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
}

/// Lets all writes become durable, and the chunk clean.
fn rest(rig: &mut Rig) {
    for _ in 0..3 {
        rig.ask(header(1, 11), Request::Flush);
        rig.tick(rig.store.background.now_ms() + 10_000);
        rig.drain();
    }
}

/// A disk whose first extents have three blocks in epoch zero, and two above.
fn layered(bytes: usize, extents: u16) -> Rig {
    let mut rig = rig(bytes);
    for (blocks, version) in [((0, 3), 1), ((1, 1), 11), ((3, 1), 11)] {
        (0..extents).for_each(|extent| write(&mut rig, extent, blocks, version));
    }
    rest(&mut rig);
    rig
}

fn merging(rig: &mut Rig, extent: u16) -> Request {
    let page = 4 * usize::from(extent);
    let mut image = ExtentImage {
        version: Version(12),
        valid: 15,
        ..ExtentImage::default()
    };
    for (b, version) in SHOWN.into_iter().enumerate() {
        let bytes = rig.memory.bytes_mut(page + b, 1);
        stamp(bytes, 0, extent, b as u8, version);
        image.set_sum(b, (Crc::U, Crc::U.of(bytes)));
    }
    Request::Merge {
        chunk: chunk(0, 1),
        extent,
        epoch: EPOCH,
        older: Version::ZERO,
        image,
        write: 0b1010,
        data: rig.memory.payload(page),
    }
}

fn shown(rig: &mut Rig, extent: u16) -> [u64; 4] {
    let (holes, bad, bytes) = rig.read(1, span(chunk(0, 1), extent, 0, 4));
    assert_eq!(bad, 0);
    std::array::from_fn(|b| match holes >> b & 1 {
        0 => version_of(&bytes[b * BLOCK..][..BLOCK], 0, extent, b as u8).unwrap(),
        _ => 0,
    })
}

fn is_clean(disk: &mut SimDisk) -> bool {
    crate::store::check(disk, &mut |_, _| {}).verdict == Verdict::Clean
}

#[test]
fn merges_keep_their_slots_with_a_tiny_cache_and_may_be_repeated() {
    let mut rig = layered(64 << 20, 400);
    let (slots, free) = (
        rig.store.tables.chunks[0].map().unwrap().clone(),
        rig.store.windows.free(),
    );
    for extent in (0..400).map(|n| n * 37 % 400).chain(0..9) {
        let merge = merging(&mut rig, extent);
        rig.submit(header(1, 11), merge);
    }
    rig.drain();
    assert_eq!(
        rig.replies
            .iter()
            .filter(|(_, reply)| *reply == Reply::Done)
            .count(),
        409
    );
    rest(&mut rig);
    for extent in 0..400 {
        assert_eq!(shown(&mut rig, extent), SHOWN);
        assert_eq!(
            rig.store.tables.chunks[0].slot_at(extent, EPOCH),
            slots[usize::from(extent)]
        );
    }
    assert_eq!(rig.store.windows.free(), free + 400);
    rig.close();
    assert!(is_clean(&mut rig.disk));
}

/// Loses power after each I/O of a request, and of the flushes that release it. The disk was reopened before, so the slots are in no
/// announced window. Returns whether no old data was ever left in free space.
fn survives_crashes(request: fn(&mut Rig) -> Request, allowed: &[[u64; 4]]) -> bool {
    let mut first = layered(BYTES, 1);
    first.close();
    (0..14)
        .flat_map(|steps| (1..5).map(move |seed| (steps, seed)))
        .all(|(steps, seed)| {
            let mut rig = Rig::open(SimDisk::holding(&first.disk.durable), 2).0;
            let request = request(&mut rig);
            rig.submit(header(1, 11), request);
            for step in 1..=steps {
                rig.tick(2_000 * step);
                if !rig.flying.is_empty() {
                    rig.complete(0);
                }
            }
            let mut disk = rig.crash(&mut Rng(seed));
            assert!(is_clean(&mut disk));
            let (mut rig, report) = Rig::open(disk, 3);
            assert!(
                report.damage.is_empty() && allowed.contains(&shown(&mut rig, 0)),
                "after {steps}"
            );
            rig.ask(
                header(1, 12),
                Request::Settle {
                    chunk: chunk(0, 1),
                    region: 0,
                },
            );
            rig.close();
            is_clean(&mut rig.disk)
        })
}

#[test]
fn a_crash_in_a_merge_changes_no_block_and_leaves_none_in_free_space() {
    holds_without(Bug::VacatedKeepsData, || {
        survives_crashes(|rig| merging(rig, 0), &[SHOWN])
    });
}

/// Moves the oldest record of the first extent to another epoch.
fn raising(rig: &mut Rig, epoch: Version) -> Request {
    let (chunk, older) = (chunk(0, 1), Version::ZERO);
    let digest = Request::Digest {
        chunk,
        region: 0,
        verify: false,
        epoch: older,
    };
    let Reply::Digest { extents, .. } = rig.ask(header(1, 11), digest) else {
        unreachable!()
    };
    let image = ExtentImage {
        version: Version(12),
        ..extents[0].image
    };
    Request::Merge {
        chunk,
        extent: 0,
        epoch,
        older,
        image,
        write: 0,
        data: Payload::NONE,
    }
}

#[test]
fn a_record_changes_its_epoch_in_its_slot_and_passes_no_other() {
    assert!(survives_crashes(|rig| raising(rig, Version(1)), &[SHOWN]));
    let mut rig = layered(BYTES, 1);
    let (slot, free) = (rig.store.tables.chunks[0].slot(0), rig.store.windows.free());
    for (epoch, reply) in [(11, Reply::Refused(Status::Invalid)), (1, Reply::Done)] {
        let request = raising(&mut rig, Version(epoch));
        assert_eq!(rig.ask(header(1, 11), request), reply);
    }
    rest(&mut rig);
    let slots = [0, 1].map(|epoch| rig.store.tables.chunks[0].slot_at(0, Version(epoch)));
    assert_eq!((slots, rig.store.windows.free()), ([tables::ABSENT, slot], free));
}

/// Removes the newer record of an extent, with its data.
fn removal(extent: u16) -> Request {
    Request::Merge {
        chunk: chunk(0, 1),
        extent,
        epoch: EPOCH,
        older: EPOCH,
        image: ExtentImage {
            version: Version(12),
            ..ExtentImage::default()
        },
        write: 0,
        data: Payload::NONE,
    }
}

#[test]
fn a_carried_removal_leaves_no_record_over_zeros() {
    holds_without(Bug::VacatedKeepsData, || {
        survives_crashes(|_| removal(0), &[SHOWN, [1, 1, 1, 0]])
    });
}

#[test]
fn a_carried_discard_is_atomic() {
    assert!(survives_crashes(
        |_| zeroing(span(chunk(0, 1), 0, 0, 16), 12),
        &[SHOWN, [0; 4]]
    ));
}

#[test]
fn a_merge_is_read_from_its_copy_and_a_later_write_wins() {
    let mut rig = layered(BYTES, 1);
    let merge = merging(&mut rig, 0);
    assert_eq!(rig.ask(header(1, 11), merge), Reply::Done);
    assert_eq!((shown(&mut rig, 0), rig.store.carry.len()), (SHOWN, 1));
    write(&mut rig, 0, (3, 1), 13);
    rest(&mut rig);
    assert_eq!(shown(&mut rig, 0), [1, 11, 1, 13]);
}

#[test]
fn a_merge_cannot_put_a_header_into_the_journal() {
    let mut rig = layered(BYTES, 1);
    let merge = merging(&mut rig, 0);
    rig.memory.bytes_mut(1, 1)[..8].copy_from_slice(b"UniBodyJ");
    assert_eq!(rig.ask(header(1, 11), merge), Reply::Refused(Status::Invalid));
    assert_eq!(shown(&mut rig, 0), SHOWN);
}

#[test]
fn a_sequential_write_marks_ahead_only_where_no_rot_can_be_adopted() {
    for (version, dirty) in [(2, 0b1111), (11, 0x1ff)] {
        let mut rig = rig(BYTES);
        write(&mut rig, 64, (0, 1), 1);
        rest(&mut rig);
        write(&mut rig, 15, (0, 16), version);
        write(&mut rig, 16, (0, 16), version);
        assert_eq!(rig.store.tables.chunks[0].entry.dirty, dirty);
    }
}

#[test]
fn rot_is_found_in_data_that_was_read_before_its_record() {
    let mut rig = layered(64 << 20, 400);
    for extent in (0..400).map(|n| n * 37 % 400) {
        let at = rig
            .store
            .layout
            .block_at(rig.store.tables.chunks[0].slot(extent), 2);
        rig.disk.live[at as usize] ^= 1;
        assert_eq!(rig.read(1, span(chunk(0, 1), extent, 2, 1)).1, 4);
    }
}

#[test]
#[ignore = "made the fixture, which must never change"]
fn make_the_fixture() {
    let mut rig = layered(BYTES, 1);
    rig.close();
    let mut rig = Rig::open(rig.disk, 2).0;
    let merge = merging(&mut rig, 0);
    rig.ask(header(1, 11), merge);
    rig.ask(header(1, 11), Request::Flush);
    save(&rig.disk, "format-6.bin");
}

#[test]
fn a_disk_of_format_6_completes_its_merge() {
    let bytes = unpack(include_bytes!("format-6.bin"), BYTES);
    let (mut rig, report) = Rig::open(SimDisk::holding(&bytes), 3);
    assert_eq!((bytes[8], report.extents, shown(&mut rig, 0)), (6, 1, SHOWN));
    rig.close();
    assert!(is_clean(&mut rig.disk));
}

#[test]
#[ignore = "made the fixture, which must never change"]
fn make_the_coding_fixture() {
    let mut rig = layered(BYTES, 2);
    rig.close();
    let mut rig = Rig::open(rig.disk, 2).0;
    for request in [raising(&mut rig, Version(1)), removal(1), Request::Flush] {
        assert_eq!(rig.ask(header(1, 11), request), Reply::Done);
    }
    save(&rig.disk, "format-6-coding.bin");
}

#[test]
fn a_disk_of_format_6_completes_its_change_of_epoch_and_its_removal() {
    let bytes = unpack(&std::fs::read(path("format-6-coding.bin")).unwrap(), BYTES);
    let (mut rig, report) = Rig::open(SimDisk::holding(&bytes), 3);
    assert!(!report.clean && report.damage.is_empty(), "{report:?}");
    assert_eq!((bytes[8], report.extents), (6, 3));
    for (extent, epochs, versions) in [
        (0, [false, true, true], SHOWN),
        (1, [true, false, false], [1, 1, 1, 0]),
    ] {
        let has_record = |epoch| rig.store.tables.chunks[0].slot_at(extent, epoch) != tables::ABSENT;
        assert_eq!([Version::ZERO, Version(1), EPOCH].map(has_record), epochs);
        assert_eq!(shown(&mut rig, extent), versions);
    }
    let mut removed = [0; BLOCK];
    stamp(&mut removed, 0, 1, 3, 11);
    let slots = rig.store.layout.block_at(0, 0) as usize;
    let has_removed = |disk: &[u8]| disk[slots..].chunks(BLOCK).any(|block| block == removed);
    rig.close();
    assert!(has_removed(&bytes) && !has_removed(&rig.disk.durable));
    assert!(is_clean(&mut rig.disk));
}
