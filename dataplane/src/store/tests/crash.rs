//! Crashes the store at every device write, and compares each block with a model of its allowed contents.
//!
//! Each block is stamped with its address and version. The model keeps the block's last flushed version and all
//! versions submitted since. After a crash the block must hold one of these, or fail its checksum within a region in
//! doubt. Flushed data must survive.

use std::collections::BTreeMap;

use super::disk::*;
use crate::ids::*;
use crate::replica::*;
use crate::store::check::{Verdict, check};
use crate::store::codec::{CheckpointHeader, Seed};
use crate::store::layout::Layout;
use crate::store::tables::{ABSENT, EMPTY};
use crate::store::{OpenError, OpenOptions, Position, Store, Tag};

type Address = (u32, u16, u8);

/// The allowed contents of a block: the flushed version (0 for zeros), and the versions submitted since, each with
/// whether it was acknowledged.
#[derive(Clone, Default)]
struct Block {
    flushed: u64,
    since: Vec<(u64, Tag, bool)>,
}

struct World {
    seed: u64,
    rng: Rng,
    blocks: BTreeMap<Address, Block>,
    /// Requests in flight, with their span, version and buffer page.
    asked: BTreeMap<Tag, (Option<(Span, u64)>, usize)>,
    /// Flushes in flight, each with the requests that were acknowledged before it was submitted.
    flushes: BTreeMap<Tag, Vec<Tag>>,
    answered: Vec<Tag>,
    pages: Vec<usize>,
    version: u64,
    generation: u32,
    boot: u128,
    stable: u64,
    incarnation: [u32; 2],
    now: u64,
    /// The highest durable position seen.
    recorded: Position,
}

const EXTENTS: u64 = 40;
/// Seeds from this one on use format 3. The odd ones raise the disk after its first boot.
const UPGRADED: u64 = 1_000_000;

impl World {
    fn new(seed: u64) -> Self {
        World {
            rng: Rng(seed),
            seed,
            blocks: BTreeMap::new(),
            asked: BTreeMap::new(),
            flushes: BTreeMap::new(),
            answered: Vec::new(),
            pages: (0..8).map(|n| n * 16).collect(),
            version: 0,
            generation: 0,
            boot: 0,
            stable: 0,
            incarnation: [1, 1],
            now: 0,
            recorded: Position::default(),
        }
    }

    /// The options for the next boot, including the recorded position.
    fn next_boot(&mut self) -> OpenOptions {
        self.boot += 1;
        OpenOptions {
            recorded: self.recorded,
            upgrade: self.seed >= UPGRADED && u64::from(self.generation) >= self.seed % 2,
            ..options(self.boot)
        }
    }

    /// Asserts that an image from an earlier boot is not accepted as current, and is not modified if refused.
    fn refuses(&mut self, image: &[u8]) {
        let mut disk = SimDisk::holding(image);
        match Store::open(&mut disk, &self.next_boot()) {
            Err(OpenError::Older { found, recorded }) => {
                assert!(found < recorded && recorded == self.recorded);
                assert!(disk.live == image, "the refused image was modified");
            }
            // A crash tore the image's other checkpoint header, which could have been the newest. This counts as
            // damage.
            Ok((_, report)) => assert!(report.suspect && !report.damage.is_empty(), "no damage reported"),
            Err(error) => panic!("{error}"),
        }
    }

    fn attach(&mut self, rig: &mut Rig) -> bool {
        self.generation += 1;
        let Reply::Sealed(sealed) = rig.ask(header(self.generation, 0), Request::Seal) else {
            panic!()
        };
        assert!(
            sealed.chunks.iter().all(|held| !held.suspect),
            "a crash should not make chunks suspect"
        );
        for c in 0..2 {
            let r = chunk(c, self.incarnation[c as usize]);
            assert_eq!(
                rig.ask(header(self.generation, 0), Request::CreateChunk(r)),
                Reply::Done
            );
        }
        true
    }

    fn submit(&mut self, rig: &mut Rig) {
        let h = header(self.generation, self.stable);
        if self.rng.below(10) == 0 {
            let tag = rig.submit(h, Request::Flush);
            self.flushes.insert(tag, self.answered.clone());
            return;
        }
        let Some(page) = self.pages.pop() else { return };
        let c = self.rng.below(2) as u32;
        let extent = (self.rng.below(EXTENTS) * 3) as u16;
        let (first, count) = match self.rng.below(3) {
            0 => (0, 16),
            1 => (self.rng.below(16) as u8, 1),
            _ => {
                let first = self.rng.below(12) as u8;
                (first, 1 + self.rng.below(4) as u8)
            }
        };
        let s = span(chunk(c, self.incarnation[c as usize]), extent, first, count);
        self.version += 1;
        let zero = self.rng.below(3) == 0;
        let request = if zero {
            zeroing(s, self.version)
        } else {
            rig.stamped(page, s, self.version)
        };
        let tag = rig.submit(h, request);
        let holds = if zero { 0 } else { self.version };
        self.asked.insert(tag, (Some((s, holds)), page));
        for b in first..first + count {
            let block = self.blocks.entry((c, extent, b)).or_default();
            block.since.push((holds, tag, false));
        }
    }

    fn collect(&mut self, rig: &mut Rig) {
        for (tag, reply) in std::mem::take(&mut rig.replies) {
            if let Some(covered) = self.flushes.remove(&tag) {
                assert_eq!(reply, Reply::Done);
                for block in self.blocks.values_mut() {
                    if let Some(n) = block.since.iter().rposition(|s| covered.contains(&s.1)) {
                        block.flushed = block.since[n].0;
                        block.since.drain(..=n);
                    }
                }
                self.answered.retain(|t| !covered.contains(t));
                continue;
            }
            let (about, page) = self.asked.remove(&tag).expect("the request should be in flight");
            self.pages.push(page);
            let (s, _) = about.unwrap();
            let done = match reply {
                Reply::Done => true,
                Reply::Refused(Status::NoSpace) => false,
                other => panic!("{other:?}"),
            };
            for b in s.first..s.first + s.count {
                let block = self.blocks.get_mut(&(s.chunk.key.chunk, s.extent, b)).unwrap();
                if done {
                    block
                        .since
                        .iter_mut()
                        .filter(|s| s.1 == tag)
                        .for_each(|s| s.2 = true);
                } else {
                    block.since.retain(|s| s.1 != tag);
                }
            }
            if done {
                self.answered.push(tag);
            }
        }
        if self.asked.is_empty() && self.answered.is_empty() {
            self.stable = self.version;
        }
    }

    /// Compares every block with the model, then updates the model to the contents found.
    fn compare(&mut self, rig: &mut Rig, crashed: bool) {
        self.flushes.clear();
        self.asked.clear();
        self.answered.clear();
        self.pages = (0..8).map(|n| n * 16).collect();
        let mut doubtful = BTreeMap::new();
        for c in 0..2 {
            for region in 0..(EXTENTS as u8 * 3).div_ceil(16) {
                let r = chunk(c, self.incarnation[c as usize]);
                let h = header(self.generation, 0);
                let Reply::Digest {
                    in_doubt, extents, ..
                } = rig.ask(
                    h,
                    Request::Digest {
                        chunk: r,
                        region,
                        verify: false,
                        epoch: Default::default(),
                    },
                )
                else {
                    panic!()
                };
                doubtful.insert((c, region), in_doubt);
                let bad = extents.iter().any(|e| e.bad != 0);
                assert!(!bad || in_doubt, "mismatch outside a region in doubt");
            }
        }
        let blocks = self.blocks.clone();
        for ((c, extent, b), block) in blocks {
            let s = span(chunk(c, self.incarnation[c as usize]), extent, b, 1);
            let (holes, bad, bytes) = rig.read(self.generation, s);
            let found = version_of(&bytes, c, extent, b);
            let mut now = 0;
            if bad != 0 {
                assert!(
                    doubtful[&(c, (extent / 16) as u8)] && crashed,
                    "bad block outside a region in doubt: {c} {extent} {b}"
                );
                assert!(
                    !block.since.is_empty(),
                    "a flushed block is gone: {c} {extent} {b}"
                );
                self.version += 1;
                now = self.version;
                let write = rig.stamped(0, s, now);
                assert_eq!(rig.ask(header(self.generation, 0), write), Reply::Done);
            } else if holes == 0 {
                now = found.expect("a verified block should not be torn");
            }
            if bad == 0 {
                let mut allowed = vec![block.flushed];
                allowed.extend(block.since.iter().map(|s| s.0));
                if !crashed {
                    allowed = vec![block.since.last().map_or(block.flushed, |s| s.0)];
                }
                assert!(
                    allowed.contains(&now),
                    "{c} {extent} {b}: {now} is none of {allowed:?}"
                );
            }
            *self.blocks.get_mut(&(c, extent, b)).unwrap() = Block {
                flushed: now,
                since: Vec::new(),
            };
        }
        for (&(c, region), &in_doubt) in &doubtful {
            let r = chunk(c, self.incarnation[c as usize]);
            let settle = Request::Settle { chunk: r, region };
            assert_eq!(rig.ask(header(self.generation, 0), settle), Reply::Done);
            if in_doubt {
                self.holes_are_zero(rig, c, region);
            }
        }
        assert_eq!(rig.ask(header(self.generation, 0), Request::Flush), Reply::Done);
        // Nothing is in flight and everything is flushed, so trimmed extents may now be freed.
        self.stable = self.version;
        for (c, region) in doubtful.into_keys() {
            self.holes_are_zero(rig, c, region);
        }
    }

    /// Asserts that the holes of a settled region are durably zero. A crash may keep a record that makes a hole valid,
    /// but lose the data.
    fn holes_are_zero(&mut self, rig: &mut Rig, c: u32, region: u8) {
        let r = chunk(c, self.incarnation[c as usize]);
        let digest = Request::Digest {
            chunk: r,
            region,
            verify: false,
            epoch: Default::default(),
        };
        let Reply::Digest {
            in_doubt, extents, ..
        } = rig.ask(header(self.generation, 0), digest)
        else {
            panic!()
        };
        assert!(!in_doubt, "the region should be settled");
        for (n, extent) in (u16::from(region) * 16..).zip(extents.iter()) {
            let tables = &rig.store.tables;
            let place = tables.chunk(r.key).expect("the chunk should exist");
            let slot = tables.chunks[place as usize].slot(n);
            if slot == ABSENT {
                continue;
            }
            for b in (0..16u8).filter(|b| extent.image.valid >> b & 1 == 0) {
                let at = rig.store.layout.block_at(slot & !EMPTY, b) as usize;
                let zero = rig.disk.durable[at..at + BLOCK].iter().all(|&byte| byte == 0);
                assert!(zero, "a hole holds data: {c} {n} {b}");
            }
        }
    }

    /// Runs up to `steps` random steps. The power fails after `fuse` device writes.
    fn run(&mut self, rig: &mut Rig, steps: u64, fuse: u64) -> bool {
        rig.disk.fuse = Some(fuse);
        for _ in 0..steps {
            match self.rng.below(12) {
                0..4 => self.submit(rig),
                4..9 if !rig.flying.is_empty() => {
                    let n = self.rng.below(rig.flying.len() as u64) as usize;
                    if !rig.complete(n) {
                        return true;
                    }
                }
                9 => {
                    self.now += self.rng.below(4000);
                    rig.tick(self.now);
                }
                _ => rig.batch(),
            }
            self.collect(rig);
            self.recorded = self.recorded.max(rig.store.position());
        }
        false
    }
}

/// A disk that lost all its records: every slot is free, and holds blocks of another chunk.
fn littered() -> SimDisk {
    let mut disk = formatted(6 << 20, 64 << 10);
    let layout = Layout::plan(0x1234_5678, 6 << 20, Some(64 << 10)).unwrap();
    let seed = Seed::new(layout.superblock.uuid);
    let at = layout.checkpoints[0] as usize;
    let header = CheckpointHeader::decode(&seed, 0, &disk.live[at..at + BLOCK]).unwrap();
    let header = CheckpointHeader { zeroed: 0, ..header };
    header.encode(&seed, 0, &mut disk.live[at..at + BLOCK]);
    for block in disk.live[layout.data as usize..layout.mark as usize].chunks_mut(BLOCK) {
        stamp(block, 9, 9, 9, 9);
    }
    disk.durable.copy_from_slice(&disk.live);
    disk
}

/// Runs several boots of one disk, each ending in a crash or a close.
fn lives(seed: u64, fuse: Option<u64>, lives: u64, steps: u64) {
    lives_of(formatted(6 << 20, 64 << 10), seed, fuse, lives, steps);
}

fn lives_of(mut disk: SimDisk, seed: u64, fuse: Option<u64>, lives: u64, steps: u64) {
    let mut world = World::new(seed);
    let mut image = None;
    for life in 0..lives {
        let boot = world.next_boot();
        let earlier = image.replace(disk.live.clone());
        // Opening is interrupted too.
        if fuse.is_none() && world.rng.below(3) == 0 {
            disk.fuse = Some(world.rng.below(if seed < UPGRADED { 12 } else { 40 }));
            if Store::open(&mut disk, &boot).is_err() {
                disk.crash(&mut world.rng, Vec::new());
            }
            disk.fuse = None;
        }
        let (mut rig, report) = Rig::open_as(disk, &world.next_boot());
        assert!(report.damage.is_empty(), "{:?}", report.damage);
        world.recorded = world.recorded.max(rig.store.position());
        if let Some(earlier) = earlier.filter(|_| fuse.is_none()) {
            world.refuses(&earlier);
        }
        world.attach(&mut rig);
        world.compare(&mut rig, life > 0);
        let until = fuse.unwrap_or_else(|| world.rng.below(400));
        let crashed = world.run(&mut rig, steps, until);
        rig.disk.fuse = None;
        if !crashed && fuse.is_none() && world.rng.below(2) == 0 {
            rig.drain();
            world.collect(&mut rig);
            world.compare(&mut rig, false);
            rig.close();
            assert!(rig.closed && rig.store.idle());
            world.recorded = world.recorded.max(rig.store.position());
            disk = rig.disk;
            let report = check(&mut disk, &mut |_, _| {});
            assert_eq!(report.verdict, Verdict::Clean, "{:?}", report.findings);
            assert!(report.closed && report.journal_blocks == 0);
        } else {
            disk = rig.crash(&mut world.rng);
            let report = check(&mut disk, &mut |_, _| {});
            assert_eq!(report.verdict, Verdict::Clean, "{:?}", report.findings);
        }
    }
}

#[test]
fn crash_after_every_device_write() {
    for seed in (0..6).chain(UPGRADED..UPGRADED + 2) {
        for fuse in 0..120 {
            lives(seed, Some(fuse), 2, 400);
        }
    }
}

#[test]
fn crashes_and_closes_over_many_boots() {
    for seed in (100..220).chain(UPGRADED..UPGRADED + 100) {
        lives(seed, None, 8, 1500);
    }
}

#[test]
fn crashes_on_an_encrypted_disk() {
    let xts = crate::disk::xts::Xts::new(&std::array::from_fn(|n| n as u8));
    assert!(super::disk::CIPHER.with(|cipher| cipher.set(xts).is_ok()));
    for seed in (100..110).chain(UPGRADED..UPGRADED + 20) {
        lives(seed, None, 8, 1500);
    }
    for fuse in 0..120 {
        lives(UPGRADED, Some(fuse), 2, 400);
    }
}

/// Free slots with old data are zeroed before reuse, even across crashes.
#[test]
fn data_of_lost_records_never_reappears() {
    for seed in (0..40).chain(UPGRADED..UPGRADED + 10) {
        lives_of(littered(), seed, None, 5, 1000);
    }
    for fuse in 0..60 {
        lives_of(littered(), 0, Some(fuse), 2, 400);
    }
}

/// The process is killed, leaving its writes only in the device's cache. Then the power fails while the disk is being
/// reopened.
#[test]
fn power_loss_while_reopening_after_a_kill() {
    for seed in (0..150).chain(UPGRADED..UPGRADED + 80) {
        let mut world = World::new(seed);
        let mut disk = formatted(6 << 20, 64 << 10);
        for life in 0..5 {
            world.recorded = Position::default();
            let (mut rig, report) = Rig::open_as(disk, &world.next_boot());
            assert!(report.damage.is_empty(), "seed {seed}: {:?}", report.damage);
            world.attach(&mut rig);
            world.compare(&mut rig, life > 0);
            let until = world.rng.below(400);
            world.run(&mut rig, 1500, until);
            disk = rig.disk;
            disk.fuse = Some(world.rng.below(if seed < UPGRADED { 16 } else { 40 }));
            Store::open(&mut disk, &world.next_boot()).ok();
            disk.crash(&mut world.rng, Vec::new());
        }
    }
}

/// The opening that raises the format and makes the log is stopped at each of its writes, and so is the next one.
#[test]
fn power_loss_at_every_write_of_an_upgrade() {
    for fuse in 0.. {
        let mut world = World::new(UPGRADED + 1);
        let mut disk = formatted(6 << 20, 64 << 10);
        let mut has_opened = true;
        for life in 0..3 {
            if life > 0 {
                disk.fuse = Some(fuse);
                has_opened &= Store::open(&mut disk, &world.next_boot()).is_ok();
                disk.crash(&mut Rng(fuse), Vec::new());
                let report = check(&mut disk, &mut |_, _| {});
                assert_eq!(report.verdict, Verdict::Clean, "{fuse}: {:?}", report.findings);
            }
            let (mut rig, report) = Rig::open_as(disk, &world.next_boot());
            assert!(
                report.damage.is_empty() && report.has_log == (life > 0),
                "{fuse}: {report:?}"
            );
            world.attach(&mut rig);
            world.compare(&mut rig, life > 0);
            world.run(&mut rig, 600, 150);
            disk = rig.crash(&mut world.rng);
        }
        if has_opened {
            return assert!(fuse > 10);
        }
    }
}

/// Each planted bug of the store that one disk alone can show is found within this many seeds.
#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use crate::planted::{self, Bug};
    let mut missed = Vec::new();
    // These bugs show only with two disks. `idle_chunks_become_clean` and `tests/loss_mark.rs` test their rules
    // directly.
    let alone = |bug: &&Bug| !matches!(bug, Bug::CleanAboveStable | Bug::ForgetFailedFlush);
    // The simulator of a node finds the other bugs of format 3.
    let carried = [
        Bug::HomeBeforeFlush,
        Bug::ReleasedBeforeHomeFlushed,
        Bug::TailPassesCarried,
        Bug::CarriedUnchecked,
    ];
    for &bug in Bug::STORE.iter().filter(alone).chain(&carried) {
        let base = if carried.contains(&bug) { UPGRADED } else { 0 };
        // The search for a rare bug begins at its known seed. The first seed finds the others.
        let known = match bug {
            Bug::ReuseEarly => 656,
            Bug::ReleasedBeforeHomeFlushed => 74,
            Bug::TailPassesCarried => 741,
            Bug::CleanMarkRace => 14,
            Bug::CarriedUnchecked => 40,
            _ => 0,
        };
        let found = (known..1000)
            .chain(0..known)
            .map(|seed| base + seed)
            .find(|&seed| {
                planted::set(Some(bug));
                let run = std::panic::catch_unwind(|| lives(seed, None, 8, 1500));
                planted::set(None);
                run.is_err()
            });
        match found {
            // The same seed must pass without the bug.
            Some(seed) => {
                lives(seed, None, 8, 1500);
                println!("{bug:?}: seed {seed}");
            }
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// The bytes stored for a lost block are meaningless. A power loss must not leave them under the record of a new write.
#[test]
fn a_lost_block_stays_lost_until_new_data_is_durable() {
    let s = span(chunk(0, 1), 0, 4, 1);
    let mut written = 0;
    for seed in 0..40 {
        let (mut rig, _) = Rig::open(formatted(8 << 20, 64 << 10), 1);
        rig.ask(header(1, 0), Request::Seal);
        rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
        let image = ExtentImage {
            version: Version(1),
            lost: s.mask(),
            ..ExtentImage::default()
        };
        let install = Request::Install {
            chunk: chunk(0, 1),
            extent: 0,
            image,
            write: 0,
            data: rig.memory.payload(0),
            bad: 0,
            epoch: Default::default(),
            ordered: false,
        };
        assert_eq!(rig.ask(header(1, 0), install), Reply::Done);
        rig.ask(header(1, 0), Request::Flush);
        let write = rig.stamped(0, s, 2);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
        let disk = rig.crash(&mut Rng(seed));
        let (mut rig, _) = Rig::open(disk, 2);
        rig.ask(header(2, 0), Request::Seal);
        let digest = Request::Digest {
            chunk: chunk(0, 1),
            region: 0,
            verify: true,
            epoch: Default::default(),
        };
        let Reply::Digest { extents, .. } = rig.ask(header(2, 0), digest) else {
            panic!()
        };
        let there = &extents[0];
        assert_eq!(there.bad, 0, "seed {seed}");
        assert_eq!(there.image.valid | there.image.lost, s.mask());
        written += u32::from(there.image.valid != 0);
    }
    assert!((1..40).contains(&written));
}
