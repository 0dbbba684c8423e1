//! Carried writes and durable answers, step by step. `crash.rs` and the simulators try them under faults.

use super::disk::*;
use crate::checksum::Crc;
use crate::ids::BLOCK;
use crate::planted::{Bug, holds_without};
use crate::replica::{Reply, Request};
use crate::store::Store;
use crate::store::codec::FORMAT_LOG;
use crate::store::layout::Layout;

fn rig(is_write_through: bool) -> Rig {
    let mut rig = upgraded(formatted(16 << 20, 256 << 10), 1, 0).0;
    rig.store.set_write_through(is_write_through);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    // The first slot waits for the announcement of its window.
    assert!(matches!(write(&mut rig, 1000, 1), Reply::Done | Reply::Durable));
    rig
}

fn write(rig: &mut Rig, extent: u16, version: u64) -> Reply {
    let write = rig.stamped(0, span(chunk(0, 1), extent, 3, 1), version);
    rig.ask(header(1, 0), write)
}

fn read(rig: &mut Rig, generation: u32, extent: u16) -> Result<u64, ()> {
    let (_, bad, bytes) = rig.read(generation, span(chunk(0, 1), extent, 3, 1));
    assert_eq!(bad, 0);
    version_of(&bytes, 0, extent, 3)
}

#[test]
fn a_write_to_a_clean_region_is_one_device_write_and_survives_with_one_flush() {
    let mut rig = rig(false);
    let before = rig.disk.writes;
    assert_eq!(
        (write(&mut rig, 20, 2), write(&mut rig, 20, 3)),
        (Reply::Done, Reply::Done)
    );
    assert_eq!((rig.disk.writes - before, read(&mut rig, 1, 20)), (2, Ok(3)));
    rig.ask(header(1, 0), Request::Flush);
    rig.disk.forget();
    let mut rig = upgraded(rig.disk, 2, 0).0;
    assert_eq!(read(&mut rig, 2, 20), Ok(3));
}

#[test]
fn the_store_releases_carried_writes_without_an_owner() {
    let mut rig = rig(false);
    assert!(!rig.store.idle() && !rig.store.is_busy());
    rig.tick(2_000);
    rig.drain();
    assert!(rig.store.idle());
}

#[test]
fn a_large_write_waits_for_the_release_of_a_carried_one() {
    let mut rig = rig(false);
    let large = rig.stamped(0, span(chunk(0, 1), 1000, 0, 16), 2);
    assert_eq!(rig.ask(header(1, 0), large), Reply::Done);
    assert!(rig.store.idle());
    assert_eq!(read(&mut rig, 1, 1000), Ok(2));
}

#[test]
fn a_guest_cannot_put_a_header_into_the_journal() {
    holds_without(Bug::HeaderCarried, || {
        let mut rig = rig(false);
        let mut request = rig.stamped(0, span(chunk(0, 1), 20, 0, 1), 2);
        let block = rig.memory.bytes_mut(0, 1);
        block[..8].copy_from_slice(b"UniBodyJ");
        let (forged, Request::Write { crcs, .. }) = (block.to_vec(), &mut request) else {
            unreachable!()
        };
        crcs[0] = Crc::U.of(&forged);
        assert_eq!(rig.ask(header(1, 0), request), Reply::Done);
        let ring = &rig.disk.live[rig.store.layout.journal as usize..rig.store.layout.records as usize];
        ring.chunks(BLOCK).all(|block| block != forged)
    });
}

#[test]
fn only_a_device_without_a_cache_answers_durable_and_gets_no_flush() {
    holds_without(Bug::DurableWithCache, || {
        write(&mut rig(false), 20, 2) == Reply::Done
    });
    let mut rig = rig(true);
    assert_eq!(write(&mut rig, 20, 2), Reply::Durable);
    assert_eq!(rig.ask(header(1, 0), Request::Flush), Reply::Done);
    let flushes = rig.store.stats().device_flushes;
    assert!(rig.store.idle());
    // An owner of an older program does not know that answer.
    rig.crc = Crc::C;
    assert_eq!(write(&mut rig, 40, 3), Reply::Done);
    assert_eq!(rig.store.stats().device_flushes, flushes);
    rig.crc = Crc::U;
    rig.store.set_write_through(false);
    rig.drain();
    assert!(
        rig.disk.live == rig.disk.durable,
        "a cache that appears is flushed"
    );
    assert_eq!(write(&mut rig, 20, 4), Reply::Done);
}

#[test]
fn the_first_crc_32u_raises_the_format_and_both_checksums_share_a_record() {
    let (mut rig, _) = Rig::open(formatted(16 << 20, 256 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let whole = span(chunk(0, 1), 0, 0, 16);
    let old = rig.stamped(0, whole, 1);
    rig.ask(header(1, 0), old);
    assert_eq!(rig.disk.durable[8], 1);
    rig.crc = Crc::U;
    write(&mut rig, 0, 2);
    assert_eq!(u32::from(rig.disk.durable[8]), FORMAT_LOG);
    rig.close();
    let (mut rig, report) = Rig::open(rig.disk, 2);
    assert!(report.has_log);
    rig.ask(header(2, 0), Request::Seal);
    let (holes, bad, _) = rig.read(2, whole);
    assert_eq!((holes, bad, read(&mut rig, 2, 0)), (0, 0, Ok(2)));
}

/// A disk that lost power after a carried write of version 2 was flushed, with its layout and the place of that data.
fn with_flushed_write() -> (SimDisk, Layout, u64) {
    let mut rig = rig(false);
    write(&mut rig, 20, 2);
    let data = rig.store.layout.journal_at(rig.store.journal.next() - 1);
    rig.ask(header(1, 0), Request::Flush);
    rig.disk.forget();
    (rig.disk, rig.store.layout, data)
}

#[test]
fn carried_data_is_written_although_the_older_header_is_unreadable() {
    let (mut disk, layout, _) = with_flushed_write();
    // Formatting wrote area A, and the opening that made the log B and then A.
    disk.unreadable.push(layout.checkpoints[1]);
    let mut rig = Rig::open(disk, 2).0;
    rig.ask(header(2, 0), Request::Seal);
    assert_eq!(read(&mut rig, 2, 20), Ok(2));
}

#[test]
fn one_wrong_read_of_carried_data_loses_nothing() {
    let (mut disk, _, data) = with_flushed_write();
    disk.stale = Some((0, data, [7; BLOCK]));
    assert!(Store::open(&mut disk, &options(2)).is_err());
    assert_eq!(read(&mut upgraded(disk, 3, 0).0, 3, 20), Ok(2));
}

#[test]
fn before_the_upgrade_a_snapshot_raises_the_format_only_to_2() {
    let (mut rig, _) = Rig::open(formatted(16 << 20, 256 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    write(&mut rig, 0, 1);
    assert_eq!(rig.disk.durable[8], 1);
    let mut upper = rig.stamped(0, span(chunk(0, 1), 0, 3, 1), 3);
    let Request::Write { epoch, .. } = &mut upper else {
        unreachable!()
    };
    epoch.0 = 2;
    assert_eq!(rig.ask(header(1, 0), upper), Reply::Done);
    assert_eq!(rig.disk.durable[8], 2);
}

#[test]
fn without_a_cache_steady_load_does_not_delay_the_release() {
    let mut rig = rig(true);
    for n in 0..60 {
        let write = rig.stamped(n.into(), span(chunk(0, 1), 16 * n, 3, 1), 2);
        rig.submit(header(1, 0), write);
        rig.batch();
        // The newest first, so that the next write is ready to go home when the last one arrives.
        for newest in (0..rig.flying.len()).rev() {
            rig.complete(newest);
        }
        assert!(rig.store.carry.len() < 5, "after {n} writes");
    }
}
