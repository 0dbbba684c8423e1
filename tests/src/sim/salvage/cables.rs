//! The simulator of pulled cables beside bad sectors.
//!
//! A disk is away for longer than an owner tries an unreadable block, and its rebuild begins. Meanwhile another disk has a bad sector,
//! and the guest works on other extents. What must hold:
//! * If the disk returns before it counts as lost, no block is lost.
//! * If it never returns, the volume heals all the same. Only blocks with a bad sector, or with one in their stripe, may fail.
//! * If any other disk fails afterwards, only a sector that nobody has repaired yet excuses an error.

use unibody_dataplane::ids::{BLOCK, BLOCKS_PER_EXTENT, CHUNK};
use unibody_dataplane::mirror::OpKind;
use unibody_state::{Command, Disk, Keep, Purpose, Scheme};

use super::rig::{OUT_AFTER_MS, Rig, uuid};
use super::{CHUNKS, DISKS, NAME, Story, first_blocks};
use crate::sim::common::coded;
use crate::sim::common::run::{Run, guarded, note};

/// Contents count from here. A sector is found by its content, and without this bit the parity of two blocks could equal a third.
const MARK: u64 = 1 << 40;

struct BadSector {
    /// The block of the volume, what it held, and the disk and its block.
    block: u64,
    content: u64,
    place: (usize, u64),
}

impl Story {
    fn is_whole(rig: &mut Rig) -> bool {
        let counts = rig.state.volumes.counts();
        counts.unhealthy.is_empty() && counts.disks.values().all(|load| load.columns_arriving == 0)
    }

    /// Reads everything. Only the blocks in `bad` may fail.
    fn check_all(&mut self, bad: &[u64]) {
        for (block, contents) in self.views[NAME].clone() {
            match self.rig.request(NAME, OpKind::Read, block, 1) {
                Ok(()) => {
                    let content = contents.last().expect("it was written").to_le_bytes();
                    assert!(
                        self.rig.buffer.bytes(0, 1) == content.repeat(BLOCK / 8),
                        "block {block} is wrong"
                    );
                }
                Err(_) if bad.contains(&block) => self.rig.count("block lost"),
                Err(error) => panic!("block {block} is lost: {error:?}"),
            }
        }
    }

    /// The blocks that may fail once a disk is gone: those whose sector on another disk is still bad, and their neighbours in a stripe.
    fn excused(&self, sectors: &[BadSector], gone: usize) -> Vec<u64> {
        let bad = sectors
            .iter()
            .filter(|bad| bad.place.0 != gone && !self.rig.has(bad.place, bad.content));
        let neighbour = u64::from(self.is_coded) * BLOCKS_PER_EXTENT as u64;
        bad.flat_map(|bad| [bad.block, bad.block ^ neighbour]).collect()
    }

    /// Pulls a cable, and adds a bad sector. Returns the blocks that may be lost.
    fn pull_cable(&mut self, is_last: bool, sectors: &mut Vec<BadSector>) -> Vec<u64> {
        let holders = Vec::from_iter((0..DISKS).filter(|&n| self.rig.state.has_replicas(uuid(n))));
        let (away, firsts) = (self.rig.random.pick(&holders), Vec::from_iter(first_blocks()));
        let extent = self.rig.random.pick(&firsts);
        // The first bad sector may still be there. A second one for the same block would be a loss without any cable.
        let block = extent + 2 * self.rig.random.below(BLOCKS_PER_EXTENT as u64 / 2) + u64::from(is_last);
        self.rig.close(away);
        let content = *self.views[NAME][&block].last().expect("it was written");
        if let Some(place) = self.rig.spoil(content) {
            self.rig.count("bad sector");
            sectors.push(BadSector {
                block,
                content,
                place,
            });
        }
        let at_risk = self.excused(sectors, away);
        self.rig.failed.insert(Disk(uuid(away)));
        // The last request may wait for two minutes.
        let (end, last) = (
            self.rig.now + self.rig.random.pick(&[300, 5_000, 30_000, 80_000]),
            self.rig.now + OUT_AFTER_MS - 10_000,
        );
        while self.rig.now < end {
            // A stale copy proves a block only while its extent, or its stripe, has not changed.
            let other = self.rig.random.pick(&firsts);
            let is_apart = at_risk
                .iter()
                .all(|block| block / BLOCKS_PER_EXTENT as u64 != other / BLOCKS_PER_EXTENT as u64);
            match self.rig.random.below(6) {
                0 | 1 if is_apart => self.write(OpKind::Write, other, BLOCKS_PER_EXTENT),
                2 => _ = self.rig.request(NAME, OpKind::Read, block, 1),
                3 => self.rig.replace_owners(),
                _ => {}
            }
            let ms = self
                .rig
                .random
                .range(100, 30_000)
                .min(end.saturating_sub(self.rig.now));
            self.rig.pass(ms);
        }
        if self.rig.random.one_in(4) {
            self.rig.until("it is nearly lost", |rig| rig.now >= last);
        }
        if !Story::is_whole(&mut self.rig) {
            self.rig.count("returned to an unfinished rebuild");
        }
        let stays_away = is_last && self.rig.random.one_in(3);
        if !stays_away {
            self.rig.open(away);
        }
        self.rig.until("the volume heals", Story::is_whole);
        self.rig.pass(3_000);
        if stays_away { at_risk } else { Vec::new() }
    }

    fn with_cables(seed: u64, trace: bool) -> Self {
        let mut rig = Rig::new(seed, DISKS, trace);
        rig.waits_for_old_copies = true;
        Story {
            counter: MARK,
            ..Story::new(rig)
        }
    }

    fn create(&mut self) {
        self.rig.commit(Command::CreateVolume {
            name: NAME.into(),
            size: CHUNKS as u64 * CHUNK,
            mirror: 2,
            stripe_unit: 1 << 20,
            stripe_width: 1,
            read_only: false,
            instance: 1,
            chunks: vec![vec![uuid(0), uuid(1)]; CHUNKS],
        });
        if self.is_coded {
            self.rig
                .commit(coded::set(&self.rig.state, NAME, Some(Scheme::TwoOne)));
        }
        self.fill();
    }

    fn play_cables(&mut self) {
        self.is_coded = self.rig.random.one_in(3);
        note!(self.rig, "coded: {}", self.is_coded);
        self.create();
        if self.rig.random.one_in(2) {
            let (name, keep, version) = ("s".into(), Keep::Forever, self.rig.cut(NAME));
            self.commit_cut(Purpose::Take { name, keep }, version);
            first_blocks()
                .step_by(3)
                .for_each(|first| self.write(OpKind::Write, first, BLOCKS_PER_EXTENT / 2));
        }
        let (mut sectors, mut lost) = (Vec::new(), Vec::new());
        for is_last in [false, true] {
            self.rig.pass(8_000);
            lost = self.pull_cable(is_last, &mut sectors);
            self.check_all(&lost);
        }
        let up = Vec::from_iter((0..DISKS).filter(|&n| self.rig.is_up(Disk(uuid(n)))));
        let last = self.rig.random.pick(&up);
        self.rig.pass(3_000);
        self.rig.close(last);
        lost.extend(self.excused(&sectors, last));
        self.check_all(&lost);
    }
}

/// The source of a rebuild has a bad sector, and the old copy returns. Afterwards the source alone must have the block.
pub fn a_returning_disk_repairs_the_bad_sector_that_was_found(seed: u64) {
    let mut story = Story::with_cables(seed, false);
    story.create();
    story.rig.pass(8_000);
    story.rig.close(1);
    assert!(story.rig.spoil(MARK + 1).is_some());
    story.rig.failed.insert(Disk(uuid(1)));
    story.rig.pass(40_000);
    story.rig.open(1);
    story.rig.until("the volume heals", Story::is_whole);
    story.rig.pass(8_000);
    story.rig.close(1);
    story.check_all(&[]);
}

/// A column is being rebuilt. Another one of its stripe has a bad sector, and is in doubt after a crash.
pub fn a_bad_sector_in_a_row_in_doubt_waits_for_the_old_column(seed: u64) {
    let mut story = Story::with_cables(seed, false);
    story.is_coded = true;
    story.create();
    story.rig.pass(8_000);
    // The second stripe of the row is written anew, and its columns are still dirty.
    story.write(OpKind::Write, 2 * BLOCKS_PER_EXTENT as u64, BLOCKS_PER_EXTENT);
    story.write(OpKind::Write, 3 * BLOCKS_PER_EXTENT as u64, BLOCKS_PER_EXTENT);
    story.rig.pass(600);
    let (source, _) = story.rig.spoil(MARK + 1).expect("it was written");
    let mut homes = story
        .volume()
        .columns
        .all_locations()
        .map(|(home, _)| home.disk.0.0 as usize - 1);
    let away = homes
        .find(|&disk| disk != source && disk > 1)
        .expect("there are three columns");
    drop(homes);
    [away, source]
        .into_iter()
        .for_each(|disk| _ = story.rig.close(disk));
    story.rig.open(source);
    story.rig.failed.insert(Disk(uuid(away)));
    story.rig.pass(100_000);
    story.rig.open(away);
    story.rig.until("the volume heals", Story::is_whole);
    story.check_all(&[]);
}

/// A new owner reads a block, and checks it against a parity that has rotted. Afterwards that parity is needed.
pub fn a_bad_parity_that_a_read_has_met_is_repaired(seed: u64) {
    let mut story = Story::with_cables(seed, false);
    story.is_coded = true;
    story.create();
    story.rig.pass(8_000);
    // This is the parity of the blocks 2575 and 2591, and of no others.
    story.rig.spoil(48 ^ 64).expect("the stripe was written");
    story.rig.replace_owners();
    story
        .rig
        .request(NAME, OpKind::Read, 2575, 1)
        .expect("the block is intact");
    story.rig.pass(3_000);
    let data = story.volume().columns.whole(0).expect("it was built").disk;
    story.rig.close(data.0.0 as usize - 1);
    story.check_all(&[]);
}

/// Runs a seed.
pub fn run(seed: u64, trace: bool) -> Run {
    guarded(|| {
        let mut story = Story::with_cables(seed, trace);
        story.play_cables();
        Run {
            verdict: Ok(()),
            trace: story.rig.random.draw(),
            stats: story.rig.stats,
        }
    })
}
