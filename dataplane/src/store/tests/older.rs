//! Tests of a disk that is replaced by an older copy. `tests/crash.rs` checks that a crash never makes a current disk
//! look older.

use super::disk::*;
use crate::ids::*;
use crate::replica::Status;
use crate::stamp::Stamp;
use crate::store::entries::JOURNAL_HEADER;
use crate::store::*;

/// Images of one disk with their positions, taken after each of `count` boots that write data.
fn images(count: u32) -> Vec<(Vec<u8>, Position)> {
    let mut disk = formatted(6 << 20, 64 << 10);
    let mut images = Vec::new();
    for life in 1..=count {
        let (mut rig, _) = Rig::open(disk, life.into());
        rig.ask(header(life, 0), Request::Seal);
        rig.ask(header(life, 0), Request::CreateChunk(chunk(0, 1)));
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), life.into());
        assert_eq!(rig.ask(header(life, 0), write), Reply::Done);
        rig.ask(header(life, 0), Request::Flush);
        rig.close();
        images.push((rig.disk.live.clone(), rig.store.position()));
        disk = rig.disk;
    }
    images
}

fn open(image: &[u8], options: &OpenOptions) -> (SimDisk, Result<(Store, OpenReport), OpenError>) {
    let mut disk = SimDisk::holding(image);
    let opened = Store::open(&mut disk, options);
    (disk, opened)
}

fn known(recorded: Position, accepted: Option<Position>) -> OpenOptions {
    OpenOptions {
        recorded,
        accepted,
        ..options(100)
    }
}

#[test]
fn an_older_copy_is_refused_however_often_it_is_tried() {
    let images = images(3);
    let newest = images[2].1;
    for (image, found) in &images[..2] {
        let mut disk = SimDisk::holding(image);
        for _ in 0..5 {
            let opened = Store::open(&mut disk, &known(newest, None)).map(|_| ());
            let older = OpenError::Older {
                found: *found,
                recorded: newest,
            };
            assert_eq!(opened, Err(older));
        }
        assert!(disk.live == *image && disk.writes == 0);
    }
    let (_, opened) = open(&images[2].0, &known(newest, None));
    assert!(opened.unwrap().1.damage.is_empty());
}

/// Losing the newest checkpoint leaves an earlier position, but the journal has every change.
#[test]
fn corruption_is_not_mistaken_for_an_older_copy() {
    let (image, newest) = images(3).pop().unwrap();
    let layout = Layout::plan(0x1234_5678, 6 << 20, Some(64 << 10)).unwrap();
    for (area, at) in layout.checkpoints.map(|at| at as usize).into_iter().enumerate() {
        for what in [0, 1] {
            let mut rotten = image.clone();
            match what {
                0 => rotten[at..at + BLOCK].fill(0),
                _ => rotten[at + 20] ^= 1,
            }
            let (_, opened) = open(&rotten, &known(newest, None));
            let (store, report) = opened.unwrap();
            // The area of the last checkpoint but one may be damaged: nothing depends on it.
            let lost = report.previous_boot != BootId(3) || !report.clean;
            assert_eq!(
                (report.suspect, report.damage.is_empty()),
                (lost, !lost),
                "{area} {what}"
            );
            assert!(
                store.position() > newest,
                "the disk would be behind on the next boot"
            );
        }
    }
}

/// Only the recorded position distinguishes a lost final journal block from one that was never written.
#[test]
fn loss_of_the_last_flushed_journal_block_is_detected() {
    let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig.ask(header(1, 0), Request::Flush);
    let recorded = rig.store.position();
    let at = rig.store.layout.journal_at(recorded.journal - 1) as usize;
    let mut image = rig.disk.live;
    let (_, opened) = open(&image, &known(recorded, None));
    assert!(opened.unwrap().1.damage.is_empty());
    image[at + JOURNAL_HEADER] ^= 1;
    let (_, opened) = open(&image, &known(Position::default(), None));
    assert!(opened.unwrap().1.damage.is_empty());
    assert!(refused_until_accepted(&image, recorded).1.suspect);
}

/// Checks that an image is refused and left unchanged, and opens it as the control state then allows.
fn refused_until_accepted(image: &[u8], recorded: Position) -> (Store, OpenReport) {
    let (disk, opened) = open(image, &known(recorded, None));
    let Err(OpenError::Older {
        found,
        recorded: reached,
    }) = opened
    else {
        panic!("it is not refused: {:?}", opened.map(|(_, report)| report));
    };
    assert!(found < reached && reached >= recorded && disk.writes == 0);
    open(image, &known(reached, Some(found))).1.unwrap()
}

/// The lost blocks have the record of a write after a snapshot, and its link. So the block would read as the snapshot has it.
#[test]
fn a_disk_whose_journal_has_lost_flushed_blocks_is_refused() {
    let (mut rig, _) = Rig::open(formatted(16 << 20, 1 << 20), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let mut positions = Vec::new();
    for (block, version, above) in [(0, 1, 0), (0, 3, 2), (1, 4, 2)] {
        let mut write = rig.stamped(0, span(chunk(0, 1), 0, block, 1), version);
        if let Request::Write { epoch, .. } = &mut write {
            *epoch = Version(above);
        }
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
        rig.ask(header(1, 0), Request::Flush);
        positions.push(rig.store.position());
    }
    assert_eq!(positions[0].checkpoint, positions[2].checkpoint);
    let at = rig.store.layout.journal_at(positions[0].journal) as usize;
    rig.disk.live[at + JOURNAL_HEADER] ^= 1;
    // The lost blocks may be later than the last record of the position.
    for recorded in positions {
        assert!(refused_until_accepted(&rig.disk.live, recorded).1.suspect);
    }
}

/// As a damaged disk it would serve its old blocks, whose checksums are valid.
#[test]
fn a_copy_since_the_last_checkpoint_is_refused() {
    let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig.ask(header(1, 0), Request::Flush);
    let (image, found) = (rig.disk.live.clone(), rig.store.position());
    let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 1);
    rig.ask(header(1, 0), write);
    rig.ask(header(1, 0), Request::Flush);
    let recorded = rig.store.position();
    assert_eq!(found.checkpoint, recorded.checkpoint);
    for journal in [found.journal + 1, recorded.journal] {
        let recorded = Position { journal, ..recorded };
        let (_, opened) = open(&image, &known(recorded, None));
        assert_eq!(opened.map(drop), Err(OpenError::Older { found, recorded }));
    }
}

/// Accepting an older copy is final, wherever opening it is interrupted. All other copies are refused afterwards, even
/// the newest one, whose position was never recorded.
#[test]
fn an_accepted_copy_supersedes_all_others() {
    let images = images(4);
    let (recorded, found) = (images[2].1, images[0].1);
    let mut cut_off = 0;
    for fuse in 0.. {
        let mut disk = SimDisk::holding(&images[0].0);
        disk.fuse = Some(fuse);
        let first = Store::open(&mut disk, &known(recorded, Some(found)));
        let whole = first.is_ok();
        cut_off += u32::from(!whole);
        drop(first);
        disk.crash(&mut Rng(fuse), Vec::new());
        let options = OpenOptions {
            boot: BootId(101),
            ..known(recorded, Some(found))
        };
        let (store, report) = Store::open(&mut disk, &options).unwrap();
        assert!(report.damage.is_empty(), "{:?}", report.damage);
        let after = store.position();
        assert!(after > recorded);
        for (image, position) in &images[1..] {
            assert!(*position < after);
            let (disk, opened) = open(image, &known(after, Some(found)));
            assert!(matches!(opened, Err(OpenError::Older { .. })));
            assert!(disk.live == *image);
        }
        if whole {
            break;
        }
    }
    assert!(cut_off > 5, "{cut_off}");
    // The acceptance applies only to the given position.
    let (_, opened) = open(&images[1].0, &known(recorded, Some(found)));
    assert!(matches!(opened, Err(OpenError::Older { .. })));
}

/// A control state that is restored from a backup relies on the standings that the disks report.
#[test]
fn an_accepted_copy_reports_its_replicas_as_not_in_sync() {
    let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig.store.tell_standing([(chunk(0, 1), 7)]);
    rig.ask(header(2, 0), Request::Seal);
    rig.close();
    let found = rig.store.position();
    let recorded = Position {
        checkpoint: found.checkpoint + 1,
        journal: found.journal + 1,
    };
    for (options, standing) in [(known(found, None), 7), (known(recorded, Some(found)), 0)] {
        let (_, opened) = open(&rig.disk.live, &options);
        let replicas: Vec<_> = opened.unwrap().0.replicas().collect();
        assert_eq!(replicas, [(chunk(0, 1), Some(standing))]);
    }
}

/// Its damage must not let an older copy pass.
#[test]
fn a_damaged_copy_is_refused_and_supersedes_all_others_once_it_is_accepted() {
    let images = images(5);
    let (mut copy, recorded) = (images[0].0.clone(), images[1].1);
    let layout = Layout::plan(0x1234_5678, 6 << 20, Some(64 << 10)).unwrap();
    // The copy was taken while this header was being written.
    let header = layout.checkpoints[1] as usize;
    copy[header..header + BLOCK].fill(0xff);
    let (store, _) = refused_until_accepted(&copy, recorded);
    let (newest, position) = &images[4];
    assert!(*position > recorded);
    let (_, opened) = open(newest, &known(store.position(), None));
    assert!(matches!(opened, Err(OpenError::Older { .. })));
}

/// Opens an accepted copy, whose only replica had this standing, and which generation 2 has sealed.
fn accept_copy(standing: u32, min_seal: Option<MinSeal>) -> (SimDisk, Store, OpenReport) {
    let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig.store.tell_standing([(chunk(0, 1), standing)]);
    rig.ask(header(2, 0), Request::Seal);
    rig.close();
    let (image, found) = (rig.disk.live.clone(), rig.store.position());
    let (rig, _) = Rig::open(rig.disk, 2);
    let options = OpenOptions {
        min_seals: MinSeals::from_iter(min_seal.map(|min_seal| (VOLUME, min_seal))),
        ..known(rig.store.position(), Some(found))
    };
    let (disk, opened) = open(&image, &options);
    let (store, report) = opened.unwrap();
    (disk, store, report)
}

/// Such an owner counts stale replicas as in sync, or has a guest that has seen later writes.
#[test]
fn an_older_copy_refuses_an_owner_until_it_knows_the_generation_and_the_stamp() {
    let stamp = |config| Stamp { config, digest: 7 };
    let min_seal = MinSeal {
        generation: Generation(3),
        stamp: stamp(5),
    };
    let (disk, store, _) = accept_copy(7, Some(min_seal));
    let mut rig = Rig::with(disk, store);
    let mut seal = |generation, config| rig.ask(header(generation, stamp(config).pack().0), Request::Seal);
    assert_eq!(seal(2, 5), Reply::Refused(Status::NoChunk));
    assert_eq!(seal(3, 4), Reply::Refused(Status::NoChunk));
    assert!(matches!(seal(3, 5), Reply::Sealed(_)));
    let before_an_orphan_is_dropped = rig.ask(header(4, 0), Request::Seal);
    assert!(matches!(before_an_orphan_is_dropped, Reply::Sealed(_)));
}

/// Such a replica may lack writes from long before the copy was taken.
#[test]
fn a_replica_that_was_not_in_sync_in_an_accepted_copy_is_suspect() {
    assert!(accept_copy(0, None).2.suspect);
    assert!(!accept_copy(7, None).2.suspect);
}

#[test]
fn an_accepted_copy_offers_a_bad_block_for_adoption_only_if_a_crash_may_have_torn_it() {
    for (stable, crash, closes) in [
        (1, false, 0),
        (1, false, 2),
        (0, false, 0),
        (0, true, 0),
        (0, true, 2),
    ] {
        let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
        rig.ask(header(1, 0), Request::Seal);
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
        rig.ask(header(1, stable), Request::Flush);
        if !crash {
            rig.close();
        }
        let (mut image, found) = (rig.disk.live.clone(), rig.store.position());
        image[rig.store.layout.block_at(0, 0) as usize + 100] ^= 1;
        let newest = Rig::open(rig.disk, 2).0.store.position();
        let (mut rig, _) = Rig::open_as(SimDisk::holding(&image), &known(newest, Some(found)));
        for boot in 0..closes {
            rig.close();
            rig = Rig::open(rig.disk, 200 + boot).0;
        }
        rig.ask(header(3, 0), Request::Seal);
        let digest = Request::Digest {
            chunk: chunk(0, 1),
            region: 0,
            verify: false,
            epoch: Default::default(),
        };
        let Reply::Digest { suspect, extents, .. } = rig.ask(header(3, 0), digest) else {
            panic!("no digest");
        };
        let extent = extents[0];
        assert_eq!(
            (suspect, extent.bad, extent.unreadable),
            (false, 1, u16::from(!crash)),
            "stable {stable}, crash: {crash}, {closes} closes"
        );
        assert_ne!(
            extent.found[0], 0,
            "the owner has to see that the device returned the block"
        );
    }
}

/// The regions of the only chunk that a new owner is told to compare.
fn doubtful(rig: &mut Rig, generation: u32) -> u64 {
    match rig.ask(header(generation, 0), Request::Seal) {
        Reply::Sealed(sealed) => sealed.chunks[0].doubtful,
        other => panic!("{other:?}"),
    }
}

#[test]
fn marks_that_were_cleared_after_the_last_request_of_an_owner_are_told_to_the_next() {
    let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let write = rig.stamped(0, span(chunk(0, 1), 16, 0, 1), 1);
    rig.ask(header(1, 0), write);
    rig.ask(header(1, u64::MAX), Request::Flush);
    rig.tick(10_000);
    rig.drain();
    assert_eq!((rig.store.stats().dirty_regions, doubtful(&mut rig, 2)), (0, 2));
    rig.ask(header(2, 0), Request::Confirm);
    assert_eq!(doubtful(&mut rig, 3), 2);
    let digest = Request::Digest {
        chunk: chunk(0, 1),
        region: 1,
        verify: false,
        epoch: Version::ZERO,
    };
    rig.ask(header(3, 0), digest);
    assert_eq!(doubtful(&mut rig, 4), 0);
}

#[test]
fn a_copy_from_the_middle_of_a_rebuild_is_compared_everywhere() {
    for (standing, regions) in [(0, u64::MAX), (7, 0)] {
        let (mut rig, _) = Rig::open(formatted(6 << 20, 64 << 10), 1);
        rig.ask(header(1, 0), Request::Seal);
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
        rig.store.tell_standing([(chunk(0, 1), standing)]);
        rig.close();
        let (mut rig, _) = Rig::open(rig.disk, 2);
        rig.store.tell_standing([(chunk(0, 1), 7)]);
        assert_eq!(doubtful(&mut rig, 2), regions);
    }
}
