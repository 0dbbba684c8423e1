//! What coded volumes ask of a store: maps, room, guards, and shedding. `format-4.bin` has a disk that lost power with all of it.

use super::disk::*;
use super::fixture::{save, unpack};
use crate::code::Scheme;
use crate::history::{HEAD, History};
use crate::ids::*;
use crate::planted::{Bug, holds_without};
use crate::replica::{ChunkRef, ExtentImage, Status, View};
use crate::store::check::{Verdict, check};
use crate::store::codec::{ChunkEntry, ChunkState, FORMAT_LOG, FORMAT_STRIPES};
use crate::store::*;

const BYTES: usize = 8 << 20;
const REFUSED: Reply = Reply::Refused(Status::NoChunk);

fn replica() -> ChunkRef {
    chunk(0, 1)
}

/// Column 2 has the parity.
fn column(number: u32) -> ChunkRef {
    let mut column = chunk(number, 1);
    column.key.layer = Scheme::TwoOne.layer();
    column
}

fn guard(chunk: ChunkRef, config: u32) -> Request {
    Request::Guard { chunk, config }
}

/// A disk of format 3 with a replica, a data column and a parity column.
fn rig() -> Rig {
    let mut rig = upgraded(formatted(BYTES, 64 << 10), 1, 0).0;
    for chunk in [replica(), column(0), column(2)] {
        done(&mut rig, Request::CreateChunk(chunk));
    }
    rig
}

#[track_caller]
fn done(rig: &mut Rig, request: Request) {
    assert_eq!(rig.ask(header(1, 0), request), Reply::Done);
}

/// Writes the first two blocks of an extent with version 7. Returns its record.
fn write(rig: &mut Rig, chunk: ChunkRef, extent: u16, in_epoch: u64) -> ExtentImage {
    let mut write = rig.stamped(0, span(chunk, extent, 0, 2), 7);
    let Request::Write {
        ref mut epoch,
        version,
        crcs,
        ..
    } = write
    else {
        panic!()
    };
    *epoch = Version(in_epoch);
    done(rig, write);
    ExtentImage {
        version,
        valid: 3,
        crcs,
        crc_u: rig.crc.mask() & 3,
        ..ExtentImage::default()
    }
}

/// Replaces a record of the replica in epoch one.
fn install(extent: u16, image: ExtentImage) -> Request {
    Request::Install {
        chunk: replica(),
        extent,
        epoch: Version(1),
        ordered: true,
        bad: 0,
        image,
        write: 0,
        data: crate::memory::Payload::NONE,
    }
}

/// Reads two blocks for the owner, or for a clone that knows a configuration.
fn read(rig: &mut Rig, chunk: ChunkRef, extent: u16, clone: Option<u64>) -> Reply {
    let epochs = History::default().epochs(HEAD);
    let (header, view) = match clone {
        Some(config) => (header(0, config), View::Base(epochs)),
        None => (header(1, 0), View::Own(epochs)),
    };
    let (span, raw, data) = (span(chunk, extent, 0, 2), false, rig.memory.payload(0));
    rig.ask(
        header,
        Request::Read {
            span,
            raw,
            view,
            data,
        },
    )
}

/// The lowest configuration with which a clone may read. The last extent is never in doubt.
fn guard_of(rig: &mut Rig, chunk: ChunkRef) -> Option<u64> {
    (0..20).find(|&config| read(rig, chunk, 1023, Some(config)) != REFUSED)
}

fn format_of(rig: &Rig) -> u32 {
    rig.disk.durable[8].into()
}

/// Opens the disk without what was not flushed.
fn after_power_loss(mut rig: Rig) -> Rig {
    rig.disk.forget();
    Rig::open(rig.disk, 2).0
}

/// Cuts the power at each device write of a request, and after the last. `holds` gets the opened disk, and whether there was an answer.
fn survives_crashes(prepare: impl Fn(&mut Rig) -> Request, holds: impl Fn(&mut Rig, bool) -> bool) -> bool {
    for fuse in 0.. {
        let mut has_ended = true;
        for seed in 0..6 {
            let (mut rig, mut rng) = (rig(), Rng(fuse << 8 | seed));
            let request = prepare(&mut rig);
            rig.disk.fuse = Some(fuse);
            rig.submit(header(1, 0), request);
            rig.batch();
            while !rig.flying.is_empty() && rig.complete(rng.below(rig.flying.len() as u64) as usize) {
                rig.batch();
            }
            let is_answered = matches!(rig.replies[..], [(_, Reply::Done)]);
            assert!(is_answered || !rig.flying.is_empty(), "{:?}", rig.replies);
            has_ended &= rig.flying.is_empty();
            let (mut rig, report) = Rig::open(rig.crash(&mut rng), 2);
            assert!(report.damage.is_empty(), "{:?}", report.damage);
            if !holds(&mut rig, is_answered) {
                return false;
            }
        }
        if has_ended {
            break;
        }
    }
    true
}

#[test]
fn a_map_names_the_regions_that_have_records_or_may_have_lost_some() {
    let mut rig = rig();
    let map = |rig: &mut Rig| match rig.ask(header(1, 0), Request::Map(replica())) {
        Reply::Map {
            records, in_doubt, ..
        } => (records, in_doubt),
        other => panic!("{other:?}"),
    };
    write(&mut rig, column(0), 100, 0);
    assert_eq!(map(&mut rig), (0, 0));
    for (extent, epoch) in [(15, 0), (16, 1), (1023, 0)] {
        write(&mut rig, replica(), extent, epoch);
    }
    assert_eq!(map(&mut rig), (1 << 63 | 0b11, 0));
    done(&mut rig, install(16, ExtentImage::default()));
    assert_eq!(map(&mut rig), (1 << 63 | 0b01, 0));
    done(
        &mut rig,
        Request::GiveUp {
            chunk: replica(),
            region: 2,
            undo: false,
        },
    );
    assert_eq!(map(&mut rig), (1 << 63 | 0b101, 0));
    assert_eq!(rig.ask(header(1, 0), Request::Map(chunk(0, 2))), REFUSED);
    done(&mut rig, Request::Flush);
    let (records, in_doubt) = map(&mut after_power_loss(rig));
    assert_eq!((records, in_doubt & 0b1011), (1 << 63 | 0b111, 0b11));
}

fn summary(rig: &mut Rig) -> crate::replica::Summary {
    match rig.ask(
        header(1, 0),
        Request::Summary {
            chunk: replica(),
            first: 0,
        },
    ) {
        Reply::Summary(summary) => *summary,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_summary_tells_records_apart_by_their_versions_in_every_epoch() {
    let hashes = |version| {
        let mut rig = rig();
        write(&mut rig, replica(), 0, 0);
        let image = write(&mut rig, replica(), 16, 1);
        done(
            &mut rig,
            install(
                16,
                ExtentImage {
                    version: Version(version),
                    ..image
                },
            ),
        );
        let summary = summary(&mut rig);
        assert_eq!(summary.end, 64);
        summary.hashes
    };
    for bug in [Bug::SummaryWithoutVersions, Bug::SummaryOfEpochZero] {
        holds_without(bug, || {
            let (a, b) = (hashes(7), hashes(8));
            a[0] != [0; 32] && (0..64).filter(|&region| a[region] != b[region]).eq([1])
        });
    }
}

#[test]
fn a_summary_is_unsure_of_regions_that_are_given_up_or_in_doubt() {
    for bug in [Bug::SummaryHidesGivenUp, Bug::SummaryHidesDoubt] {
        holds_without(bug, || {
            let mut rig = rig();
            write(&mut rig, replica(), 0, 0);
            done(
                &mut rig,
                Request::GiveUp {
                    chunk: replica(),
                    region: 40,
                    undo: false,
                },
            );
            done(&mut rig, Request::Flush);
            let before = summary(&mut rig).unsure;
            (before, summary(&mut after_power_loss(rig)).unsure & 1) == (1 << 40, 1)
        });
    }
}

#[test]
fn room_follows_the_records_of_each_role() {
    let mut rig = rig();
    let room = |rig: &mut Rig| match rig.ask(header(1, 0), Request::Room) {
        Reply::Room { free, slots, records } => (slots - free, records),
        other => panic!("{other:?}"),
    };
    write(&mut rig, replica(), 0, 0);
    assert_eq!(room(&mut rig), (1, [1, 0, 0]));
    for (chunk, extents) in [(replica(), 2), (column(0), 2), (column(2), 1), (column(2), 1)] {
        (0..extents).for_each(|extent| _ = write(&mut rig, chunk, extent, 1));
    }
    assert_eq!(room(&mut rig), (6, [3, 2, 1]));
    done(&mut rig, install(1, ExtentImage::default()));
    assert_eq!(room(&mut rig), (5, [2, 2, 1]));
    done(&mut rig, Request::DropChunk(column(0)));
    assert_eq!(room(&mut rig), (3, [2, 0, 1]));
    done(&mut rig, Request::Flush);
    assert_eq!(room(&mut after_power_loss(rig)), (3, [2, 0, 1]));
}

#[test]
fn only_a_guard_raises_the_disk_to_format_4() {
    let mut rig = rig();
    write(&mut rig, column(0), 0, 1);
    for request in [
        Request::Map(column(0)),
        Request::Room,
        guard(replica(), 0),
        Request::Flush,
    ] {
        rig.ask(header(1, 0), request);
    }
    assert_eq!(rig.ask(header(1, 0), guard(chunk(0, 2), 5)), REFUSED);
    assert_eq!(
        rig.ask(header(2, 0), guard(replica(), 5)),
        Reply::Refused(Status::StaleGeneration)
    );
    assert_eq!(format_of(&rig), FORMAT_LOG);
    done(&mut rig, guard(replica(), 5));
    assert_eq!(format_of(&rig), FORMAT_STRIPES);
    rig.close();
    let mut rig = upgraded(rig.disk, 2, 0).0;
    assert_eq!(
        (format_of(&rig), guard_of(&mut rig, replica())),
        (FORMAT_STRIPES, Some(5))
    );
}

#[test]
fn a_guard_is_durable_after_the_format_and_before_its_answer() {
    let holds = |rig: &mut Rig, is_answered: bool| match guard_of(rig, replica()) {
        Some(5) => format_of(rig) == FORMAT_STRIPES,
        guard => guard == Some(0) && !is_answered,
    };
    assert!(survives_crashes(|_| guard(replica(), 5), holds));
}

#[test]
fn a_repeated_guard_is_not_answered_before_the_first_is_durable() {
    let mut rig = rig();
    for _ in 0..2 {
        rig.submit(header(1, 0), guard(replica(), 5));
    }
    while rig.replies.is_empty() {
        rig.complete(0);
        rig.batch();
    }
    assert_eq!(guard_of(&mut after_power_loss(rig), replica()), Some(5));
}

#[test]
fn a_clone_with_an_older_configuration_is_refused() {
    holds_without(Bug::OldReaderServed, || {
        let mut rig = rig();
        done(&mut rig, guard(replica(), 5));
        let writes = rig.disk.writes;
        done(&mut rig, guard(replica(), 3));
        assert_eq!(rig.disk.writes, writes);
        assert_ne!(read(&mut rig, replica(), 0, None), REFUSED);
        [replica(), column(0)].map(|chunk| guard_of(&mut rig, chunk)) == [Some(5), Some(0)]
    });
}

#[test]
fn a_seal_lowers_a_guard_that_is_ahead_of_the_owner_and_lists_no_column() {
    let mut rig = rig();
    done(&mut rig, guard(replica(), 5));
    for (generation, config, guard) in [(2, 0, 5), (3, 9, 5), (4, 3, 3)] {
        let Reply::Sealed(sealed) = rig.ask(header(generation, config), Request::Seal) else {
            panic!()
        };
        assert!(sealed.chunks.iter().map(|held| held.chunk).eq([replica()]));
        assert_eq!(
            sealed.stable,
            Version::ZERO,
            "a configuration is no stable version"
        );
        assert_eq!(guard_of(&mut rig, replica()), Some(guard));
    }
}

#[test]
fn only_a_column_tells_the_version_of_its_record() {
    let mut rig = rig();
    write(&mut rig, replica(), 0, 1);
    write(&mut rig, column(0), 0, 0);
    for (chunk, extent, version) in [(column(0), 0, 7), (column(0), 1, 0), (replica(), 0, 0)] {
        let reply = read(&mut rig, chunk, extent, None);
        assert!(
            matches!(reply, Reply::Read { stripe, .. } if stripe.0 == version),
            "{reply:?}"
        );
    }
}

#[test]
fn zeros_of_epoch_zero_hide_no_stripe() {
    let mut rig = rig();
    write(&mut rig, replica(), 0, 0);
    done(&mut rig, zeroing(span(replica(), 0, 0, 16), 8));
    assert!(matches!(
        read(&mut rig, replica(), 0, None),
        Reply::Read { absent: 0, .. }
    ));
    done(&mut rig, guard(replica(), 5));
    assert!(matches!(
        read(&mut rig, replica(), 0, None),
        Reply::Read { absent: 3, .. }
    ));
}

/// Merges and lifts rely on this: a record without its data would hide the good data beneath.
#[test]
fn an_ordered_install_writes_its_blocks_before_its_record() {
    let prepare = |rig: &mut Rig| {
        let mut request = install(0, write(rig, replica(), 0, 0));
        done(rig, Request::Flush);
        if let Request::Install { write, data, .. } = &mut request {
            (*write, *data) = (3, rig.memory.payload(0));
        }
        request
    };
    let holds = |rig: &mut Rig, _| {
        matches!(
            read(rig, replica(), 0, None),
            Reply::Read { bad: 0, holes: 0, .. }
        )
    };
    holds_without(Bug::MergeUnordered, || survives_crashes(prepare, holds));
}

/// A shed keeps no block, and a resync may keep some.
#[test]
fn uncovered_blocks_leave_their_record_before_they_are_zeroed() {
    for kept in [0, 1] {
        let prepare = |rig: &mut Rig| {
            let mut image = write(rig, replica(), 0, 1);
            // The second write ends the marks of first writes, which would excuse zeros.
            write(rig, replica(), 0, 1);
            done(rig, guard(replica(), 5));
            image.valid = kept;
            image.set_sum(1, Default::default());
            install(0, if kept == 0 { ExtentImage::default() } else { image })
        };
        let holds = |rig: &mut Rig, _| match read(rig, replica(), 0, None) {
            Reply::Read { bad: 0, holes: 0, .. } => true,
            Reply::Read { bad: 0, absent, .. } => absent == 3 & !kept,
            _ => false,
        };
        holds_without(Bug::ZerosBeforeRecord, || survives_crashes(prepare, holds));
    }
}

#[test]
fn the_bytes_that_format_4_adds_are_frozen() {
    let entry = ChunkEntry {
        state: ChunkState::Live,
        guard: 0x0403_0201,
        ..ChunkEntry::default()
    };
    let mut bytes = [0xa5; 64];
    entry.encode(&mut bytes);
    assert_eq!(
        (&bytes[60..], ChunkEntry::decode(&bytes)),
        (&[1, 2, 3, 4][..], Some(entry))
    );
    assert_eq!(
        Scheme::ALL.map(|scheme| scheme.layer().0),
        [0x8000_0201, 0x8000_0401, 0x8000_0402]
    );
}

#[test]
#[ignore = "made the fixture, which must never change"]
fn make_the_fixture() {
    let mut rig = rig();
    for (chunk, extent, epoch) in [(replica(), 0, 1), (replica(), 1, 1), (column(0), 0, 0)] {
        write(&mut rig, chunk, extent, epoch);
    }
    // One guard is in a checkpoint, the other only in the journal.
    done(&mut rig, guard(column(0), 3));
    rig.close();
    let mut rig = Rig::open(rig.disk, 2).0;
    for request in [
        guard(replica(), 5),
        install(0, ExtentImage::default()),
        Request::Flush,
    ] {
        done(&mut rig, request);
    }
    save(&rig.disk, "format-4.bin");
}

#[test]
fn a_disk_of_format_4_keeps_its_guards_and_columns() {
    let bytes = unpack(include_bytes!("format-4.bin"), BYTES);
    assert_eq!(bytes[8], 4);
    let (mut rig, report) = Rig::open(SimDisk::holding(&bytes), 3);
    assert!(!report.clean && report.damage.is_empty());
    assert_eq!(
        Vec::from_iter(rig.store.replicas()),
        [(replica(), None), (column(0), Some(3)), (column(2), Some(0))]
    );
    assert_eq!(guard_of(&mut rig, replica()), Some(5));
    assert!(matches!(
        read(&mut rig, replica(), 0, None),
        Reply::Read { absent: 3, .. }
    ));
    for (chunk, extent) in [(replica(), 1), (column(0), 0)] {
        let (holes, bad, bytes) = rig.read(1, span(chunk, extent, 1, 1));
        assert_eq!((holes, bad, version_of(&bytes, 0, extent, 1)), (0, 0, Ok(7)));
    }
    rig.close();
    assert_eq!(check(&mut rig.disk, &mut |_, _| {}).verdict, Verdict::Clean);
}
