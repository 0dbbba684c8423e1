//! Tests with devices that return wrong data or are temporarily unreadable.

use super::disk::*;
use crate::disk::IoError;
use crate::ids::*;
use crate::planted::{Bug, holds_without};
use crate::replica::Status;
use crate::store::codec::RECORD;
use crate::store::*;

const FAILED: Reply = Reply::Refused(Status::DiskFailed);

/// A disk that was closed and is open again, with a block in each of the chunk's first extents: extent `n` in slot `n`.
fn holding(extents: u16) -> Rig {
    let (mut rig, _) = Rig::open(formatted(16 << 20, 256 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    for extent in 0..extents {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    }
    rig.ask(header(1, 1), Request::Flush);
    rig.close();
    let (mut rig, report) = Rig::open(rig.disk, 2);
    assert!(report.clean && report.damage.is_empty());
    rig.ask(header(2, 0), Request::Seal);
    rig
}

/// The record of a slot reads as zeros from now on, as before it was written.
fn forget_record(rig: &mut Rig, slot: usize) {
    let at = rig.store.layout.page_at(0) as usize + slot * RECORD;
    rig.disk.live[at..at + RECORD].fill(0);
}

fn read(rig: &mut Rig, extent: u16) -> Request {
    let data = rig.memory.payload(4000);
    let span = span(chunk(0, 1), extent, 0, 1);
    Request::Read {
        span,
        raw: false,
        data,
        view: crate::replica::View::All,
    }
}

#[test]
fn a_zeroed_record_is_not_treated_as_a_hole() {
    let digest = Request::Digest {
        chunk: chunk(0, 1),
        region: 0,
        verify: false,
        epoch: Default::default(),
    };
    for what in 0..4 {
        let mut rig = holding(3);
        forget_record(&mut rig, 1);
        let request = match what {
            0 => read(&mut rig, 1),
            1 => digest,
            2 => rig.stamped(0, span(chunk(0, 1), 1, 3, 1), 2),
            _ => Request::DropChunk(chunk(0, 1)),
        };
        let before = rig.disk.live.clone();
        let reply = rig.ask(header(2, 0), request);
        assert!(reply == FAILED || what == 3, "{reply:?}");
        assert!(rig.failed);
        let at = rig.store.layout.block_at(1, 0) as usize;
        assert_eq!(rig.disk.live[at..at + EXTENT], before[at..at + EXTENT]);
    }
}

/// Each request is answered once, whether it was in flight, in the backlog or just being admitted when the disk failed.
#[test]
fn a_failure_during_admission_answers_each_request_once() {
    let mut rig = holding(3);
    // The page is in memory from here on, without the second record.
    forget_record(&mut rig, 1);
    let first = read(&mut rig, 0);
    assert!(matches!(rig.ask(header(2, 0), first), Reply::Read { .. }));
    let crowd = ops::OPS_MAX + 10;
    for _ in 0..crowd {
        rig.submit(header(2, 0), Request::Flush);
    }
    for extent in [1, 0, 2] {
        let read = read(&mut rig, extent);
        rig.submit(header(2, 0), read);
    }
    rig.drain();
    assert!(rig.failed && rig.store.idle());
    let mut tags: Vec<_> = rig.replies.iter().map(|reply| reply.0).collect();
    tags.sort_unstable();
    tags.dedup();
    assert_eq!((tags.len(), rig.replies.len()), (crowd + 3, crowd + 3));
}

/// A background free fails the disk. No work may start after that, so that the disk can be released.
#[test]
fn the_store_becomes_idle_after_a_background_failure() {
    let mut rig = holding(100);
    // The second batch of freeings begins with a slot whose page is in memory, and ends with one whose page is not.
    let second = ops::FREES_MAX;
    forget_record(&mut rig, second);
    let next = read(&mut rig, second as u16 + 1);
    assert!(matches!(rig.ask(header(2, 0), next), Reply::Read { .. }));
    assert_eq!(
        rig.ask(header(2, 0), Request::DropChunk(chunk(0, 1))),
        Reply::Done
    );
    assert!(rig.failed && rig.store.idle());
}

/// A temporarily unreadable block is not corruption, whatever the duration and the kind of block. Opening retries or
/// fails, and never overwrites good data.
#[test]
fn a_transient_read_error_on_open_loses_no_data() {
    // The disk is not closed, so the journal and both checkpoints matter. The last journal blocks are not flushed.
    let left = || {
        let mut rig = holding(3);
        for extent in 3..40 {
            let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 2);
            assert_eq!(rig.ask(header(2, 0), write), Reply::Done);
        }
        let journal = rig.store.journal.next() - 1;
        let layout = rig.store.layout;
        let newest = usize::from(rig.store.checkpoint.area() == 0);
        let blocks = [
            layout.checkpoints[newest],
            layout.checkpoints[newest] + BLOCK as u64,
            layout.journal_at(journal),
            layout.journal_at(journal - 9),
            layout.page_at(0),
            layout.page_at(1),
        ];
        (rig.disk, blocks)
    };
    let mut refused = 0;
    for which in 0..left().1.len() {
        for failures in (0..25).chain([30, 41, 42, 43, 44, 60, 61, 62, 63, 64]) {
            let (mut disk, blocks) = left();
            (disk.unreadable, disk.heals) = (vec![blocks[which]], Some(failures));
            let mut boot = 3;
            let store = loop {
                match Store::open(&mut disk, &options(boot)) {
                    Ok((store, _)) => break store,
                    Err(error) => assert_eq!(error, OpenError::Io(IoError::Media)),
                }
                (boot, refused) = (boot + 1, refused + 1);
            };
            if !disk.unreadable.is_empty() {
                // The fault lasted long enough to count as corruption.
                assert!(failures > 40, "{which} {failures}");
                continue;
            }
            let mut rig = Rig::with(disk, store);
            rig.ask(header(3, 0), Request::Seal);
            for extent in 0..40 {
                let (holes, bad, _) = rig.read(3, span(chunk(0, 1), extent, 0, 1));
                assert_eq!((holes, bad), (0, 0), "{which} {failures}: {extent}");
            }
        }
    }
    assert!(refused > 0, "some faults should end between two passes");
}

/// While the newest checkpoint is unreadable, opening sees the older one and the readable part of the journal. That
/// state must not overwrite newer records.
#[test]
fn a_temporarily_unreadable_checkpoint_keeps_its_records() {
    let mut refused = 0;
    for failures in 0..40 {
        let mut rig = holding(1);
        let (tail, mut version) = (rig.store.journal.next(), 1);
        while rig.store.stats().checkpoints == 0 {
            version += 1;
            let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), version);
            assert_eq!(rig.ask(header(2, 0), write), Reply::Done);
        }
        let newest = rig.store.layout.checkpoints[1 - rig.store.checkpoint.area()];
        let journal = rig.store.layout.journal_at(tail + 9);
        let mut disk = rig.disk;
        (disk.unreadable, disk.heals) = (vec![newest, journal], Some(failures));
        let mut boot = 3;
        let store = loop {
            match Store::open(&mut disk, &options(boot)) {
                Ok((store, _)) => break store,
                Err(error) => assert_eq!(error, OpenError::Io(IoError::Media)),
            }
            (boot, refused) = (boot + 1, refused + 1);
        };
        let mut rig = Rig::with(disk, store);
        rig.ask(header(3, 0), Request::Seal);
        let (holes, bad, bytes) = rig.read(3, span(chunk(0, 1), 0, 0, 1));
        let found = (holes, bad, version_of(&bytes, 0, 0, 0));
        assert_eq!(found, (0, 0, Ok(version)), "{failures}");
    }
    assert!(refused > 0, "some faults should end between two passes");
}

/// A stale read of a record page is detectable only by the extent count, or because the next read differs.
#[test]
fn a_single_stale_page_read_loses_no_data() {
    for spared in 0..2 {
        let mut rig = holding(3);
        let page = rig.store.layout.page_at(0);
        // The journal changes the page, so that an opening writes it.
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 2);
        assert_eq!(rig.ask(header(2, 0), write), Reply::Done);
        let mut disk = rig.disk;
        disk.stale = Some((spared, page, [0; BLOCK]));
        let opened = Store::open(&mut disk, &options(3)).map(|_| ());
        assert_eq!(opened, Err(OpenError::Io(IoError::Media)));
        let (mut rig, report) = Rig::open(disk, 4);
        assert!(report.damage.is_empty(), "{:?}", report.damage);
        rig.ask(header(3, 0), Request::Seal);
        for extent in 0..3 {
            let (holes, bad, _) = rig.read(3, span(chunk(0, 1), extent, 0, 1));
            assert_eq!((holes, bad), (0, 0), "{extent}");
        }
    }
}

/// Opening may be interrupted after it has stored the reduced extent count, but before it has reported the missing
/// extents.
#[test]
fn a_chunk_with_missing_extents_is_reported_until_settled() {
    for fuse in 0.. {
        let mut rig = holding(3);
        forget_record(&mut rig, 1);
        let mut disk = rig.disk;
        disk.fuse = Some(fuse);
        let opened = Store::open(&mut disk, &options(3)).is_ok();
        disk.fuse = None;
        let (_, report) = Rig::open(disk, 4);
        let named = report.damage.iter().any(|text| text.contains("chunk 0"));
        assert!(named, "{fuse}: {:?}", report.damage);
        if opened {
            break;
        }
    }
}

/// A damaged superblock leaves no redundancy, so either copy is rewritten on open.
#[test]
fn either_damaged_superblock_is_repaired() {
    for copy in [false, true] {
        let rig = holding(1);
        let at = if copy { rig.store.layout.copy } else { 0 };
        let mut disk = rig.disk;
        disk.live[at as usize + 40] ^= 1;
        let (rig, report) = Rig::open(disk, 3);
        assert_eq!((report.damage.len(), report.suspect), (1, false));
        let mut disk = rig.crash(&mut Rng(1));
        let found = check(&mut disk, &mut |_, _| {}).findings;
        assert_eq!(found, []);
    }
}

#[test]
fn only_a_crash_makes_a_bad_block_one_that_may_be_adopted() {
    for (closes, crash) in [(1, false), (3, false), (1, true), (3, true)] {
        let mut rig = holding(1);
        // The write is above the stable version, so its region stays dirty.
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 2);
        assert_eq!(rig.ask(header(2, 1), write), Reply::Done);
        rig.ask(header(2, 1), Request::Flush);
        if crash {
            rig = Rig::open(rig.crash(&mut Rng(1)), 3).0;
        }
        for boot in 0..closes {
            rig.close();
            rig = Rig::open(rig.disk, 4 + boot).0;
        }
        let at = rig.store.layout.block_at(0, 0) as usize;
        rig.disk.live[at + 100] ^= 1;
        rig.ask(header(3, 0), Request::Seal);
        let digest = Request::Digest {
            chunk: chunk(0, 1),
            region: 0,
            verify: false,
            epoch: Default::default(),
        };
        let Reply::Digest {
            in_doubt, extents, ..
        } = rig.ask(header(3, 0), digest)
        else {
            panic!("no digest");
        };
        assert_eq!(
            (in_doubt, extents[0].bad, extents[0].unreadable),
            (true, 1, u16::from(!crash)),
            "{closes} closes, crash: {crash}"
        );
    }
}

/// Each record ends with its own CRC-32C, so the old page has the checksum of the new one.
#[test]
fn a_lost_write_of_a_record_page_is_noticed() {
    holds_without(Bug::ReadBackByChecksum, || {
        let mut rig = holding(1);
        let page = rig.store.layout.page_at(0);
        let old = rig.disk.live[page as usize..][..BLOCK].to_vec();
        rig.ask(header(2, 0), Request::Seal);
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 9);
        assert_eq!(rig.ask(header(2, 0), write), Reply::Done);
        rig.begin_close();
        while !rig.flying.is_empty() {
            rig.complete(0);
            rig.disk.apply(page, &old);
            rig.batch();
        }
        rig.failed
    });
}
