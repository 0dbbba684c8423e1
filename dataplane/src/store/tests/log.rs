//! The log: its tables, its pages under any cache, its place, and its damage.

use std::collections::BTreeMap;

use super::disk::*;
use crate::ids::{BLOCK, EXTENT};
use crate::replica::{Reply, Request, Status};
use crate::store::OpenOptions;
use crate::store::check::{Verdict, check};

/// The last version of a block in each extent of two chunks.
type Versions = BTreeMap<(u32, u16), u64>;

fn write_some(rig: &mut Rig, generation: u32, count: u64, extents: u64, versions: &mut Versions) {
    let mut rng = Rng(generation.into());
    for c in 0..2 {
        rig.ask(header(generation, 0), Request::CreateChunk(chunk(c, 1)));
    }
    for n in 0..count {
        let (c, extent, version) = (
            rng.below(2) as u32,
            rng.below(extents) as u16,
            u64::from(generation) << 32 | n,
        );
        let write = rig.stamped(n as usize % 16, span(chunk(c, 1), extent, 3, 1), version);
        rig.submit(header(generation, 0), write);
        versions.insert((c, extent), version);
        if n % 16 == 15 {
            rig.drain();
        }
    }
    rig.drain();
    rig.ask(header(generation, 0), Request::Flush);
    assert!(rig.replies.drain(..).all(|(_, reply)| reply == Reply::Done));
}

fn assert_has(rig: &mut Rig, generation: u32, versions: &Versions) {
    for (&(c, extent), &version) in versions {
        let (holes, bad, bytes) = rig.read(generation, span(chunk(c, 1), extent, 3, 1));
        assert_eq!(
            (holes, bad, version_of(&bytes, c, extent, 3)),
            (0, 0, Ok(version))
        );
    }
}

#[test]
fn records_survive_crashes_while_the_cache_changes_its_size() {
    let (mut disk, mut versions) = (formatted(128 << 20, 256 << 10), Versions::new());
    for (boot, frames) in (1..).zip([64, 64, 8, 40, 64, 40, 8, 64]) {
        let (mut rig, report) = upgraded(disk, boot, frames * BLOCK);
        assert!(report.damage.is_empty(), "{:?}", report.damage);
        assert_has(&mut rig, boot, &versions);
        write_some(&mut rig, boot, 800, 800, &mut versions);
        let stats = rig.store.stats();
        assert!(
            frames < 64 || stats.log_blocks > 16,
            "the log should have passed a lap: {stats:?}"
        );
        // A page that has records is never read while all fit.
        assert!(frames < 64 || boot == 1 || stats.cache_misses < 20, "{stats:?}");
        disk = rig.crash(&mut Rng(boot.into()));
    }
    assert_eq!(check(&mut disk, &mut |_, _| {}).verdict, Verdict::Clean);
}

#[test]
fn the_chunk_table_is_64_times_as_large() {
    let (mut rig, report) = upgraded(formatted(128 << 20, 256 << 10), 1, 1 << 20);
    assert_eq!(report.replicas_max, 2 * 4 * 64);
    for c in 0..512 {
        assert_eq!(
            rig.ask(header(1, 0), Request::CreateChunk(chunk(c, 1))),
            Reply::Done
        );
    }
    assert_eq!(
        rig.ask(header(1, 0), Request::CreateChunk(chunk(512, 1))),
        Reply::Refused(Status::NoSpace)
    );
    let mut versions = Versions::new();
    write_some(&mut rig, 1, 500, 800, &mut versions);
    let (mut rig, report) = upgraded(rig.crash(&mut Rng(1)), 2, 1 << 20);
    assert_eq!((report.chunks, report.damage.len()), (512, 0));
    assert_has(&mut rig, 2, &versions);
}

#[test]
fn one_damaged_copy_of_the_log_is_mended_and_two_make_all_chunks_suspect() {
    for copies in 1..=2 {
        let (mut rig, mut versions) = (upgraded(formatted(16 << 20, 256 << 10), 1, 0).0, Versions::new());
        write_some(&mut rig, 1, 200, 100, &mut versions);
        rig.close();
        let log = rig.store.log.as_ref().unwrap().place;
        for copy in 0..copies {
            rig.disk
                .apply(rig.store.layout.log_at(&log, copy, log.tail + 1).0, &[7; BLOCK]);
        }
        assert_eq!(check(&mut rig.disk, &mut |_, _| {}).verdict, Verdict::Damaged);
        let (mut rig, report) = upgraded(rig.disk, 2, 0);
        assert!(
            report.damage.iter().any(|line| line.contains("log block")),
            "{report:?}"
        );
        assert_eq!(report.suspect, copies == 2);
        rig.close();
        let (mut rig, report) = upgraded(rig.disk, 3, 0);
        assert!(
            !report.damage.iter().any(|line| line.contains("log block")),
            "{report:?}"
        );
        if copies == 1 {
            assert_has(&mut rig, 3, &versions);
        }
    }
}

#[test]
fn a_full_disk_gets_its_log_in_scattered_slots_once_there_are_some() {
    let (mut rig, _) = Rig::open(formatted(8 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let slots = rig.store.layout.superblock.slots as u16;
    for extent in 0..slots {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 3, 1), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    }
    rig.ask(header(1, 1), Request::Flush);
    rig.close();
    let (mut rig, report) = upgraded(rig.disk, 2, 0);
    assert!(!report.has_log && report.replicas_max == 64);
    let trimmed = [10, 20, 30, 40];
    for extent in trimmed {
        rig.ask(header(2, 0), zeroing(span(chunk(0, 1), extent, 0, 16), 2));
    }
    rig.ask(header(2, 2), Request::Flush);
    rig.tick(10);
    rig.drain();
    rig.close();
    let (mut rig, report) = upgraded(rig.disk, 3, 0);
    assert!(report.has_log && rig.store.stats().free_bytes == 2 * EXTENT as u64);
    assert_eq!(rig.store.log.as_ref().unwrap().place.used_runs().count(), 2);
    let kept = (0..slots).filter(|extent| !trimmed.contains(extent));
    let mut versions = kept.map(|extent| ((0, extent), 1)).collect();
    for version in 3..400 {
        let write = rig.stamped(0, span(chunk(0, 1), 0, 3, 1), version);
        rig.ask(header(3, 0), write);
        Versions::insert(&mut versions, (0, 0), version);
    }
    rig.close();
    assert_eq!(check(&mut rig.disk, &mut |_, _| {}).verdict, Verdict::Clean);
    assert_has(&mut upgraded(rig.disk, 4, 0).0, 4, &versions);
}

/// With a journal of 16 blocks, more than 32 dirty pages are too many to begin the log anew.
#[test]
fn a_crowded_cache_is_relieved_after_the_opening_and_loses_nothing() {
    let (mut disk, mut versions) = (formatted(256 << 20, 64 << 10), Versions::new());
    let mut crowded_openings = 0;
    for (boot, frames) in (1..).zip([128, 128, 64, 68, 128, 70, 64, 128]) {
        let options = OpenOptions {
            upgrade: true,
            cache_bytes: frames * BLOCK,
            ..options(boot.into())
        };
        let (mut rig, report) = Rig::open_as(disk, &options);
        assert!(report.damage.is_empty(), "{:?}", report.damage);
        crowded_openings += u32::from(rig.store.cache.is_scarce());
        rig.ask(header(boot, 0), Request::Seal);
        assert!(!rig.store.cache.is_scarce());
        assert_has(&mut rig, boot, &versions);
        write_some(&mut rig, boot, 2_500, 1024, &mut versions);
        disk = rig.crash(&mut Rng(boot.into()));
    }
    assert!(crowded_openings > 0);
    assert_eq!(check(&mut disk, &mut |_, _| {}).verdict, Verdict::Clean);
}

#[test]
fn an_opening_reads_the_journal_and_writes_pages_in_runs() {
    let (mut rig, mut versions) = (
        upgraded(formatted(128 << 20, 8 << 20), 1, 1 << 20).0,
        Versions::new(),
    );
    write_some(&mut rig, 1, 2_000, 800, &mut versions);
    // The next journal block then says that all carried data is home.
    rig.tick(2_000);
    rig.drain();
    rig.ask(header(1, 0), Request::CreateChunk(chunk(2, 1)));
    let mut disk = rig.crash(&mut Rng(1));
    (disk.reads, disk.writes) = (0, 0);
    let (mut rig, report) = Rig::open(disk, 2);
    assert!(
        report.replayed_blocks > 200 && report.pages_home > 30,
        "{report:?}"
    );
    let (reads, writes) = (rig.disk.reads, rig.disk.writes);
    assert!(reads < 30 && writes < 30, "{reads} reads, {writes} writes");
    rig.ask(header(2, 0), Request::Seal);
    assert_has(&mut rig, 2, &versions);
}

#[test]
fn a_log_takes_at_most_half_of_the_room_under_a_thin_file() {
    for (room, left) in [(63, 63), (64, 32)] {
        let mut rig = Rig::open(formatted(16 << 20, 256 << 10), 1).0;
        rig.close();
        let layout = rig.store.layout;
        let blocks = (0..rig.disk.live.len() as u64).step_by(BLOCK);
        rig.disk.room = Some((
            room,
            blocks.map(|at| at < layout.data || at >= layout.mark).collect(),
        ));
        let (rig, report) = upgraded(rig.disk, 2, 0);
        assert_eq!((report.has_log, rig.disk.room.unwrap().0), (left < room, left));
    }
}

#[test]
fn a_small_cache_does_not_append_the_tables_at_each_checkpoint() {
    let mut rig = upgraded(formatted(128 << 20, 256 << 10), 1, 0).0;
    for c in 0..500 {
        rig.ask(header(1, 0), Request::CreateChunk(chunk(c, 1)));
    }
    write_some(&mut rig, 1, 2_000, 800, &mut Versions::new());
    let stats = rig.store.stats();
    assert!(stats.log_blocks < 4 * stats.checkpoints, "{stats:?}");
}

#[test]
fn a_cache_that_holds_nearly_all_pages_writes_hardly_more_of_them() {
    let [all, nearly_all] = [64, 62].map(|frames| {
        let mut rig = upgraded(formatted(128 << 20, 256 << 10), 1, frames * BLOCK).0;
        write_some(&mut rig, 1, 5_000, 800, &mut Versions::new());
        rig.store.stats().pages_home
    });
    assert!(nearly_all * 10 <= all * 11, "{nearly_all} against {all}");
}

#[test]
fn the_log_mends_a_record_that_has_rotted_in_its_page() {
    // Each new seal gives the log a block. The first ones have the page in their share, and so has one of the next lap.
    let mut rig = upgraded(formatted(16 << 20, 256 << 10), 1, 0).0;
    for boot in 2..=4 {
        rig.close();
        rig = upgraded(rig.disk, boot, 0).0;
    }
    rig.ask(header(4, 0), Request::CreateChunk(chunk(0, 1)));
    let write = rig.stamped(0, span(chunk(0, 1), 0, 3, 1), 1);
    rig.ask(header(4, 0), write);
    let (versions, page, mut boot) = (Versions::from([((0, 0), 1)]), rig.store.layout.page_at(0), 5);
    rig.close();
    while rig.disk.live[page as usize] == 0 {
        (rig, boot) = (upgraded(rig.disk, boot, 0).0, boot + 1);
        rig.close();
    }
    rig.disk.apply(page, &[7; 128]);
    let (mut rig, report) = upgraded(rig.disk, boot, 0);
    assert!(
        !report.suspect && rig.disk.durable[page as usize] == 1,
        "{report:?}"
    );
    assert_has(&mut rig, boot, &versions);
}
