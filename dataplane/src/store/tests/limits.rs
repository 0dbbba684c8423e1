//! Tests of a store that runs out of free slots, journal space or table entries.

use super::disk::*;
use crate::ids::*;
use crate::store::slots::WINDOW;
use crate::store::*;

/// A disk of `bytes` with a chunk.
fn rig(bytes: usize) -> Rig {
    let (mut rig, _) = Rig::open(formatted(bytes, 64 << 10), 1);
    assert!(matches!(rig.ask(header(1, 0), Request::Seal), Reply::Sealed(_)));
    assert_eq!(
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1))),
        Reply::Done
    );
    rig
}

/// An operation that took one of the last slots keeps it while its record page is being read, however many windows are
/// announced meanwhile. This also holds if each window must be zeroed first.
#[test]
fn the_last_slots_of_a_disk_are_all_used() {
    fill_up(codec::ALL_ZEROED);
    fill_up(0);
}

fn fill_up(zeroed: u32) {
    let mut rig = rig(900 << 20);
    // One free slot in each window.
    rig.store.windows.use_up(zeroed, |slot| slot % WINDOW != 500);
    let free = rig.store.windows.free();
    for n in 0..free as u16 {
        let write = rig.stamped(usize::from(n), span(chunk(0, 1), n * 16, 0, 1), 1);
        rig.submit(header(1, 0), write);
    }
    rig.batch();
    let mut steps = 0;
    while !rig.flying.is_empty() {
        // Complete reads last.
        let n = rig.flying.iter().position(|io| !io.reads()).unwrap_or(0);
        rig.complete(n);
        rig.batch();
        steps += 1;
        assert!(steps < 10_000, "{} of {free} are answered", rig.replies.len());
    }
    assert_eq!(rig.replies.len() as u64, free);
    assert!(rig.replies.iter().all(|reply| reply.1 == Reply::Done));
    assert_eq!(rig.store.windows.free(), 0);
}

/// Writes more records than the journal has room for before a block of it completes. Returns how many requests are
/// open.
fn fill_journal(rig: &mut Rig) -> usize {
    const EXTENTS: u16 = 40;
    for extent in 0..EXTENTS {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    }
    let mut asked = 0;
    for extent in 0..EXTENTS {
        for block in 0..16 {
            let write = rig.stamped(0, span(chunk(0, 1), extent, block, 1), 1);
            rig.submit(header(1, 0), write);
            asked += 1;
        }
    }
    assert!(rig.store.ops.is_journal_awaited());
    asked
}

/// A seal that waited for journal space may be overtaken by a newer one. The older seal is refused, and the newer one
/// is still answered.
#[test]
fn an_outdated_seal_does_not_block_a_newer_one() {
    let mut rig = rig(16 << 20);
    let asked = fill_journal(&mut rig);
    rig.submit(header(3, 0), Request::Seal);
    rig.submit(header(2, 0), Request::Seal);
    assert_eq!(rig.store.ops.seals(), 0, "both seals should wait for the journal");
    rig.drain();
    assert_eq!(rig.replies.len(), asked + 2, "every request is answered");
}

/// The drop of an orphan is requested only once, so it must not get lost while the journal is full.
#[test]
fn an_orphan_is_dropped_when_the_journal_has_room() {
    let mut rig = rig(16 << 20);
    fill_journal(&mut rig);
    assert!(!rig.drop_orphan(chunk(0, 1), 2));
    rig.drain();
    assert!(rig.drop_orphan(chunk(0, 1), 2));
    rig.drain();
    assert_eq!(rig.store.stats().chunks, 0);
}

/// Trimmed space comes back as fast as the disk frees it, not a few extents a tick.
#[test]
fn one_tick_frees_all_trimmed_extents() {
    let mut rig = rig(80 << 20);
    let free = rig.store.windows.free();
    assert!(free > EXTENTS_PER_CHUNK as u64);
    for extent in 0..EXTENTS_PER_CHUNK as u16 {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
        let zero = zeroing(span(chunk(0, 1), extent, 0, 16), 2);
        assert_eq!(rig.ask(header(1, 0), zero), Reply::Done);
    }
    rig.ask(header(1, 2), Request::Flush);
    rig.tick(10);
    rig.drain();
    assert_eq!(rig.store.windows.free(), free);
}

/// However many volumes are sealed, a recently sealed one can still create its first chunk.
#[test]
fn a_full_volume_table_evicts_the_oldest_seal() {
    let mut rig = rig(16 << 20);
    let seal = |rig: &mut Rig, volume, generation| {
        let header = Header {
            volume: VolumeId(volume),
            generation,
            ..header(1, 0)
        };
        assert!(matches!(rig.ask(header, Request::Seal), Reply::Sealed(_)));
        header
    };
    let room = rig.store.tables.volumes.len() as u32;
    // Fill the table, including one deleted volume. Then seal two more volumes back to back.
    let mut old = Vec::new();
    for volume in 100..100 + room {
        let last = volume == 110;
        let generation = if last { Generation::LAST } else { Generation(1) };
        old.push(seal(&mut rig, volume, generation));
    }
    let a = seal(&mut rig, 1000, Generation(1));
    let b = seal(&mut rig, 1001, Generation(1));
    for header in [a, b, old[2]] {
        let mut there = chunk(0, 1);
        there.key.volume = header.volume;
        let created = rig.ask(header, Request::CreateChunk(there));
        assert_eq!(created, Reply::Done, "{header:?}");
    }
    assert!(rig.store.tables.volume(VolumeId(110)).is_none());
    assert!(
        rig.store.tables.volume(VOLUME).is_some(),
        "evicted a volume that has a chunk"
    );
}
