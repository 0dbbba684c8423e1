//! Disks that were formatted over junk, and openings that leave out unused records.

use super::disk::*;
use crate::disk::BlockIo;
use crate::ids::*;
use crate::store::codec::{CheckpointHeader, get_u64};
use crate::store::slots::WINDOW;
use crate::store::*;

const JUNK: [u8; 512] = [0xa5; 512];
const MIB: usize = 1 << 20;

fn lazily_formatted(mut disk: SimDisk) -> SimDisk {
    let options = FormatOptions {
        uuid: DiskUuid(3),
        journal_bytes: Some(256 << 10),
        force: true,
        already_zero: false,
    };
    Store::format(&mut disk, &options).unwrap();
    disk
}

fn has_junk(bytes: &[u8]) -> bool {
    bytes.chunks(JUNK.len()).any(|sector| sector == JUNK)
}

fn assert_clean(disk: &mut SimDisk) {
    assert_eq!(check(disk, &mut |_, _| {}).findings, []);
}

/// The first blocks of the n-th extent of the volume.
fn nth(n: u32) -> crate::replica::Span {
    span(chunk(n / 1024, 1), (n % 1024) as u16, 0, [1, 5][n as usize % 2])
}

/// Opens a disk, with chunks for two windows.
fn served(disk: SimDisk, boot: u32) -> Rig {
    let (mut rig, report) = upgraded(disk, boot, MIB);
    assert!(report.has_log && report.damage.is_empty(), "{report:?}");
    for number in 0..2 {
        assert_eq!(
            rig.ask(header(boot, 0), Request::CreateChunk(chunk(number, 1))),
            Reply::Done
        );
    }
    rig
}

/// Writes new extents while the disk is erased. Each boot ends in a loss of power, a kill or a close.
fn lives_on_junk(bytes: usize, seed: u64, boots: u32, writes: u32) {
    let mut disk = lazily_formatted(SimDisk::holding(&vec![JUNK[0]; bytes]));
    let (mut rng, mut flushed) = (Rng(seed), Vec::new());
    for boot in 1..=boots {
        let mut rig = served(disk, boot);
        rig.store.erase_in_background();
        rig.tick(0);
        let (mut asked, mut flush) = (Vec::new(), None);
        for n in (boot - 1) * writes..boot * writes {
            let write = rig.stamped((n % writes) as usize * 5, nth(n), 1);
            asked.push((rig.submit(header(boot, 0), write), n));
            if n % writes == writes * 3 / 4 {
                let done = asked
                    .iter()
                    .filter(|(tag, _)| rig.replies.contains(&(*tag, Reply::Done)));
                let done = Vec::from_iter(done.map(|&(_, n)| n));
                flush = Some((rig.submit(header(boot, 0), Request::Flush), done));
            }
            for _ in 0..rng.below(8) {
                rig.batch();
                if !rig.flying.is_empty() {
                    rig.complete(rng.below(rig.flying.len() as u64) as usize);
                }
            }
            if rng.below(40) == 0 {
                rig.tick(n.into());
            }
        }
        flushed.extend(
            flush
                .filter(|(tag, _)| rig.replies.contains(&(*tag, Reply::Done)))
                .into_iter()
                .flat_map(|(_, done)| done),
        );
        let layout = rig.store.layout;
        let chunks = rig.store.tables.in_use().iter();
        let slots = chunks.flat_map(|chunk| (0..1024).map(move |extent| chunk.slot(extent)));
        for slot in slots.filter(|&slot| slot != tables::ABSENT) {
            let at = layout.block_at(slot & !tables::EMPTY, 0) as usize;
            assert!(
                !has_junk(&rig.disk.durable[at..at + EXTENT]),
                "seed {seed}: slot {slot} could be adopted"
            );
        }
        disk = match rng.below(4) {
            0 => {
                rig.close();
                assert!(rig.closed);
                rig.disk
            }
            1 => rig.disk,
            _ => rig.crash(&mut rng),
        };
        assert_clean(&mut disk);
    }
    let mut rig = served(disk, boots + 1);
    rig.store.erase_in_background();
    for now in 0..2 {
        rig.tick(now);
        rig.drain();
    }
    assert!(!has_junk(&rig.disk.durable), "seed {seed}");
    let mut rig = served(rig.crash(&mut rng), boots + 2);
    assert_eq!(rig.store.stats().unerased_bytes, 0, "the end is recorded");
    assert!(writes < 100 || flushed.len() > 100);
    for n in flushed {
        let (_, bad, bytes) = rig.read(boots + 2, nth(n));
        assert_eq!(
            (bad, version_of(&bytes[..BLOCK], n / 1024, nth(n).extent, 0)),
            (0, Ok(1))
        );
    }
}

#[test]
fn former_contents_reach_no_extent_and_are_gone_in_the_end() {
    for is_encrypted in [false, true] {
        if is_encrypted {
            let xts = crate::disk::xts::Xts::new(&std::array::from_fn(|n| n as u8));
            assert!(CIPHER.with(|cipher| cipher.set(xts).is_ok()));
        }
        for seed in 0..24 {
            lives_on_junk(8 * MIB, seed, 4, 1 + seed as u32);
        }
        lives_on_junk(140 * MIB, is_encrypted.into(), 6, 250);
    }
}

/// Ticks, and completes all I/O, but leaves out the zeros. Returns their MiB.
fn erased_by_tick(store: &mut Store, now: u64, unflushed: &mut u32) -> u32 {
    let (mut out, mut erased) = (Vec::new(), 0);
    store.tick(now, &mut out);
    store.flush_batch(&mut out);
    while let Some(Effect::Io { token, io }) = out.pop() {
        match io {
            Io::WriteZeroes { len, .. } => {
                (erased, *unflushed) = (erased + 1, *unflushed + 1);
                assert_eq!(len as usize, MIB);
                assert!(*unflushed <= 4);
                assert!(out.is_empty(), "{out:?}");
            }
            Io::Flush => *unflushed = 0,
            _ => {}
        }
        store.completed(&Completion::new(token, Ok(())), &mut out);
        store.flush_batch(&mut out);
    }
    erased
}

#[test]
fn erasing_runs_ahead_and_then_yields_to_requests() {
    let mut rig = served(lazily_formatted(SimDisk::new(1024 * MIB)), 1);
    // This write is not carried, so it leaves no I/O for later.
    let write = rig.stamped(0, nth(1), 1);
    rig.ask(header(1, 0), write);
    rig.store.erase_in_background();
    let mut unflushed = 0;
    assert_eq!(erased_by_tick(&mut rig.store, 0, &mut unflushed), 256);
    let mut second = |from: u64, is_busy: bool| -> u32 {
        let tick = |n: u64| {
            if is_busy {
                rig.read(1, nth(1));
            }
            erased_by_tick(&mut rig.store, from + 50 * n, &mut unflushed)
        };
        (1..=20).map(tick).sum()
    };
    assert_eq!(
        [second(0, true), second(1000, false), second(2000, true)],
        [5, 120, 5]
    );
}

#[test]
fn a_flush_and_a_close_wait_for_no_window_and_the_progress_stays() {
    let mut rig = served(lazily_formatted(SimDisk::new(512 * MIB)), 1);
    rig.store.erase_in_background();
    rig.tick(0);
    let step = rig.flying.pop().unwrap();
    assert_eq!(rig.ask(header(1, 0), Request::Flush), Reply::Done);
    rig.flying.push(step);
    let left = rig.store.stats().unerased_bytes - 64 * MIB as u64;
    while rig.store.stats().unerased_bytes > left {
        rig.complete(0);
        rig.batch();
    }
    let before = rig.disk.writes;
    rig.close();
    assert!(rig.closed && rig.disk.writes - before < 12);
    assert_eq!(served(rig.disk, 2).store.stats().unerased_bytes, left);
}

/// A disk with four strides of records, whose only extent is in the third. Not closed.
fn with_a_far_extent() -> Rig {
    let mut rig = served(formatted(2048 * MIB, 64 << 10), 1);
    rig.store
        .windows
        .use_up(codec::ALL_ZEROED, |slot| slot != 20 * WINDOW);
    let write = rig.stamped(0, nth(1), 1);
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    rig
}

/// Opens a disk. Returns its extents, and whether the last page of records was read.
fn opened(disk: &mut SimDisk, layout: &Layout, boot: u128, recorded: Position) -> (u64, bool) {
    disk.stale = Some((0, layout.page_at(layout.record_pages as u32 - 1), [0; BLOCK]));
    let (_, report) = Store::open(
        disk,
        &OpenOptions {
            recorded,
            ..options(boot)
        },
    )
    .unwrap();
    (report.extents, disk.stale.take().is_none())
}

#[test]
fn an_opening_reads_all_records_only_if_the_reach_is_in_doubt() {
    let Rig { mut disk, store, .. } = with_a_far_extent();
    let (layout, none) = (&store.layout, Position::default());
    assert_eq!(
        opened(&mut disk, layout, 2, none),
        (1, false),
        "the journal has the reach"
    );
    assert_eq!(
        opened(&mut disk, layout, 3, none),
        (1, false),
        "the header has it"
    );

    let places = layout.checkpoints.map(|at| at as usize);
    let newest = |disk: &SimDisk| {
        usize::from(get_u64(&disk.live, places[1] + 16) > get_u64(&disk.live, places[0] + 16))
    };
    // An older program has written the header; it is too low; the same after the record has left the log.
    for (boot, reach) in [(4, None), (6, Some(0)), (8, Some(0))] {
        let area = newest(&disk);
        let block = &mut disk.live[places[area]..][..BLOCK];
        let header = CheckpointHeader::decode(&store.seed, area as u32, block).unwrap();
        assert_eq!(header.reach, Some(21));
        CheckpointHeader { reach, ..header }.encode(&store.seed, area as u32, block);
        if boot == 6 {
            // After damage to its first copy, the log begins anew.
            let log = header.log.unwrap();
            disk.live[layout.log_at(&log, 0, log.tail).0 as usize] ^= 1;
        }
        assert_eq!(opened(&mut disk, layout, boot, none), (1, true));
        assert_eq!(opened(&mut disk, layout, boot + 1, none), (1, false));
    }
    let other = places[1 - newest(&disk)];
    disk.live[other + 300] ^= 1;
    assert_eq!(
        opened(&mut disk, layout, 10, none),
        (1, true),
        "a newer header may be lost"
    );
    let later = Position {
        checkpoint: 99,
        journal: 0,
    };
    assert_eq!(opened(&mut disk, layout, 11, later), (1, true), "one is lost");
}

#[test]
fn rot_in_records_that_were_never_used_does_no_harm() {
    let mut rig = served(formatted(1024 * MIB, 64 << 10), 1);
    let page = rig
        .store
        .layout
        .page_at(12 * WINDOW / codec::RECORDS_PER_PAGE as u32);
    rig.disk.write(page, &[1; BLOCK]).unwrap();
    assert_clean(&mut rig.disk);
    let mut rig = served(rig.disk, 2);
    rig.store
        .windows
        .use_up(codec::ALL_ZEROED, |slot| slot / WINDOW != 12);
    let write = rig.stamped(0, nth(1), 1);
    assert_eq!(rig.ask(header(2, 0), write), Reply::Done);
    rig.close();
    let (mut rig, report) = upgraded(rig.disk, 3, MIB);
    assert!(!report.suspect, "{report:?}");
    assert_eq!(version_of(&rig.read(3, nth(1)).2[..BLOCK], 0, 1, 0), Ok(1));
}

#[test]
fn the_data_of_a_missing_record_is_erased_only_when_its_replica_is_whole_again() {
    let mut rig = Rig::open(formatted(8 * MIB, 64 << 10), 1).0;
    let chunk = chunk(0, 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk));
    let write = rig.stamped(0, nth(1), 1);
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    let (layout, slot) = (rig.store.layout, rig.store.tables.chunks[0].slot(1));
    rig.close();
    let page = layout.page_at(slot / codec::RECORDS_PER_PAGE as u32);
    rig.disk.write(page, &[0; BLOCK]).unwrap();
    let (mut rig, report) = Rig::open(rig.disk, 2);
    assert!(report.suspect);
    rig.store.erase_in_background();
    let has_data = |rig: &mut Rig| {
        rig.tick(rig.store.background.now_ms() + 1_000);
        rig.drain();
        rig.disk.live[layout.block_at(slot, 0) as usize..][..BLOCK] != [0; BLOCK]
    };
    assert!(has_data(&mut rig));
    let give_up = |undo| Request::GiveUp {
        chunk,
        region: 0,
        undo,
    };
    rig.ask(header(1, 0), give_up(false));
    for region in 0..64 {
        rig.ask(header(1, 0), Request::Settle { chunk, region });
    }
    assert!(has_data(&mut rig));
    rig.ask(header(1, 0), give_up(true));
    assert!(!has_data(&mut rig));
}

/// A rebuild copies the mark to a disk that has lost nothing.
#[test]
fn a_region_that_was_given_up_elsewhere_does_not_stop_the_erasing() {
    let mut rig = served(lazily_formatted(SimDisk::new(140 * MIB)), 1);
    let give_up = Request::GiveUp {
        chunk: chunk(0, 1),
        region: 0,
        undo: false,
    };
    assert_eq!(rig.ask(header(1, 0), give_up), Reply::Done);
    rig.close();
    let mut rig = served(rig.disk, 2);
    assert_eq!(rig.store.tables.chunks[0].entry.given_up, 1);
    assert_ne!(rig.store.stats().unerased_bytes, 0);
    rig.store.erase_in_background();
    rig.tick(0);
    rig.drain();
    assert_eq!(rig.store.stats().unerased_bytes, 0);
}
