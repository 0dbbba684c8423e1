//! Records above epoch zero.

use super::disk::*;
use crate::history::History;
use crate::ids::*;
use crate::planted::{Bug, holds_without};
use crate::replica::{Cover, ExtentDigest, Status, View};
use crate::store::*;

const EPOCH: Version = Version(10);

/// A disk whose first extent has two blocks in epoch zero.
fn rig() -> Rig {
    let (mut rig, _) = Rig::open(formatted(8 << 20, 64 << 10), 1);
    assert!(matches!(rig.ask(header(1, 0), Request::Seal), Reply::Sealed(_)));
    assert_eq!(
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1))),
        Reply::Done
    );
    let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 2), 1);
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    rig
}

fn write_above(rig: &mut Rig, block: u8, version: u64) {
    let mut write = rig.stamped(0, span(chunk(0, 1), 0, block, 1), version);
    if let Request::Write { epoch, .. } = &mut write {
        *epoch = EPOCH;
    }
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
}

fn discard(rig: &mut Rig, block: u8, version: u64) {
    let request = Request::Zero {
        span: span(chunk(0, 1), 0, block, 1),
        version: Version(version),
        epoch: EPOCH,
        cover: Cover::Nothing,
    };
    assert_eq!(rig.ask(header(1, 0), request), Reply::Done);
}

fn digest(rig: &mut Rig, stable: u64) -> ExtentDigest {
    let request = Request::Digest {
        chunk: chunk(0, 1),
        region: 0,
        verify: true,
        epoch: EPOCH,
    };
    match rig.ask(header(1, stable), request) {
        Reply::Digest { extents, .. } => extents[0],
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_discard_and_a_write_of_another_block_give_the_same_record_in_either_order() {
    let (mut a, mut b) = (rig(), rig());
    discard(&mut a, 0, 13);
    write_above(&mut a, 1, 12);
    write_above(&mut b, 1, 12);
    discard(&mut b, 0, 13);
    assert_eq!(digest(&mut a, 0), digest(&mut b, 0));
    discard(&mut b, 1, 14);
    let image = digest(&mut b, 0).image;
    assert_eq!((image.valid, image.zero), (0, 2));
}

#[test]
fn a_bad_first_write_is_not_taken_for_torn_once_it_is_stable() {
    let mut rig = rig();
    write_above(&mut rig, 1, 12);
    let mut written = [0; BLOCK];
    stamp(&mut written, 0, 0, 1, 12);
    let at = rig
        .disk
        .live
        .chunks(BLOCK)
        .position(|block| block == written)
        .unwrap();
    rig.disk.live[at * BLOCK + 100] ^= 1;
    let marks = |digest: ExtentDigest| (digest.first, digest.bad, digest.unreadable);
    assert_eq!(marks(digest(&mut rig, 11)), (2, 2, 0));
    assert_eq!(marks(digest(&mut rig, 12)), (2, 2, 2));
}

#[test]
fn a_write_after_a_withdrawn_cut_goes_to_the_record_that_an_earlier_write_is_making() {
    holds_without(Bug::EpochsOverlap, || {
        let mut rig = rig();
        let mut first = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 12);
        if let Request::Write { epoch, .. } = &mut first {
            *epoch = EPOCH;
        }
        let second = rig.stamped(1, span(chunk(0, 1), 0, 1, 1), 13);
        rig.submit(header(1, 0), first);
        rig.submit(header(1, 0), second);
        rig.drain();
        digest(&mut rig, 0).image.valid == 3
    });
}

/// Otherwise a resync would copy the absence of the record, and the blocks beneath it would show again.
#[test]
fn a_corrupted_record_above_another_is_reported_as_lost() {
    holds_without(Bug::MissingShowsOlder, || {
        let mut rig = rig();
        write_above(&mut rig, 1, 12);
        assert_eq!(rig.ask(header(1, 12), Request::Flush), Reply::Done);
        rig.close();
        let second_record = rig.store.layout.page_at(0) as usize + codec::RECORD;
        rig.disk.live[second_record + 60] ^= 1;
        let (mut rig, report) = Rig::open(rig.disk, 2);
        assert!(report.suspect);
        assert!(matches!(rig.ask(header(1, 0), Request::Seal), Reply::Sealed(_)));
        digest(&mut rig, 0).image.lost == BlockMask::MAX
    });
}

#[test]
fn a_clone_cannot_read_a_region_in_doubt() {
    holds_without(Bug::BaseReadInDoubt, || {
        let mut rig = rig();
        assert_eq!(rig.ask(header(1, 0), Request::Flush), Reply::Done);
        let (mut rig, _) = Rig::open(rig.crash(&mut Rng(1)), 2);
        let read = Request::Read {
            span: span(chunk(0, 1), 0, 0, 1),
            raw: false,
            view: View::Base(History::default().epochs(EPOCH)),
            data: rig.memory.payload(0),
        };
        rig.ask(header(0, 0), read) == Reply::Refused(Status::NoChunk)
    });
}

#[test]
fn ticks_clear_the_marks_of_first_writes_so_that_the_next_write_needs_no_flush() {
    for (ticks, flushes) in [(0, 2), (1, 1), (2, 0)] {
        let mut rig = rig();
        write_above(&mut rig, 1, 12);
        for tick in 0..ticks {
            rig.tick(100 * tick);
            rig.drain();
        }
        let before = rig.store.stats().device_flushes;
        write_above(&mut rig, 1, 13);
        assert_eq!(
            rig.store.stats().device_flushes - before,
            flushes,
            "after {ticks} ticks"
        );
    }
}

/// The flush may have missed the data, which a power loss can still tear.
#[test]
fn a_flush_does_not_clear_the_mark_of_a_write_that_ended_after_it_began() {
    holds_without(Bug::UnmarkBeforeFlush, || {
        let mut rig = rig();
        write_above(&mut rig, 0, 11);
        rig.submit(header(1, 0), Request::Flush);
        rig.batch();
        let flush = rig.flying.pop().unwrap();
        write_above(&mut rig, 1, 12);
        rig.flying.push(flush);
        rig.drain();
        digest(&mut rig, 0).first == 2
    });
}

#[test]
fn overwrites_of_a_snapshot_leave_the_last_slots_to_new_data() {
    let (mut rig, _) = Rig::open(formatted(32 << 20, 64 << 10), 1);
    rig.store.windows.has_reserve = true;
    rig.store.spare_room(true);
    assert!(matches!(rig.ask(header(1, 0), Request::Seal), Reply::Sealed(_)));
    assert_eq!(
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1))),
        Reply::Done
    );
    let (slots, mut version) = (rig.store.slots(), 0);
    let mut fits = |extent: u64, in_epoch| {
        version += 1;
        let mut write = rig.stamped(0, span(chunk(0, 1), extent as u16, 0, 1), version);
        if let Request::Write { epoch, .. } = &mut write {
            *epoch = in_epoch;
        }
        rig.ask(header(1, 0), write) != Reply::Refused(Status::NoSpace)
    };
    let old = slots * 3 / 4;
    assert!((0..old).all(|extent| fits(extent, Version::ZERO)));
    let after = Version(old + 1);
    let overwritten = (0..old).take_while(|&extent| fits(extent, after)).count() as u64;
    assert_eq!(slots - old - overwritten, slots / 20);
    assert!(fits(0, after), "it has its slot");
    assert!(fits(old, after), "the snapshot has nothing there");
}
