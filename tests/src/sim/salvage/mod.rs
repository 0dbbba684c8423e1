//! The simulator of salvage: a volume loses more than it can bear, and an operator asks for what is left.
//!
//! The second disk leaves, the guest goes on, and then the first disk dies. What must hold:
//! * Without consent, each block reads as its newest content or fails.
//! * With consent, it reads as a content that its view has had since the best copy was whole. Never as zeros in place of data.
//! * No block fails that an untouched old copy or a stripe has. A snapshot that is not doubtful is exact.
//! * Healing changes nothing of that, and ends with full redundancy.

pub mod cables;
pub mod older;
mod rig;

use std::collections::BTreeMap;

use unibody_dataplane::ids::{BLOCK, BLOCKS_PER_EXTENT, CHUNK, EXTENTS_PER_CHUNK, Generation, Version};
use unibody_dataplane::mirror::{OpError, OpKind};
use unibody_state::{
    AbsentDisk, Command, Disk, Keep, Named, Part, Point, Purpose, ReplicaState, SalvageCommand, Scheme,
    SnapshotCommand, Volume,
};

use self::rig::{Rig, uuid};
use super::common::coded;
use super::common::run::{Run, guarded, note};

const NAME: &str = "v";
const CHUNKS: usize = 2;
/// The extents of each chunk that have data. The last has no neighbour, so it never gets into a stripe.
const EXTENTS: [u64; 5] = [0, 1, 160, 161, 800];
/// The first three disks have the mirror, the others the columns and the clones.
const DISKS: usize = 6;

/// What becomes of the second disk before the first dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// It returns only afterwards.
    Away,
    /// It returns, and its resync begins.
    Resynced,
    /// A rebuild on another disk begins, and it returns afterwards.
    Reassigned,
    /// It returns without its replicas, and their rebuild begins.
    Emptied,
    /// It is gone for good, and a rebuild on another disk begins.
    Replaced,
    /// It is gone for good.
    Gone,
}

/// For each block the contents that it may go back to, the newest last. A content is a number that fills the block.
type View = BTreeMap<u64, Vec<u64>>;
/// What each block of each view has read as, or `None` for an error.
type Seen = BTreeMap<(String, u64), Option<u64>>;

struct Story {
    rig: Rig,
    /// The volume and its snapshots. A snapshot is read through a clone of its name.
    views: BTreeMap<String, View>,
    counter: u64,
    is_coded: bool,
}

fn first_blocks() -> impl Iterator<Item = u64> {
    (0..CHUNKS).flat_map(|chunk| {
        EXTENTS.map(|extent| ((chunk * EXTENTS_PER_CHUNK) as u64 + extent) * BLOCKS_PER_EXTENT as u64)
    })
}

impl Story {
    fn new(rig: Rig) -> Self {
        Story {
            rig,
            views: BTreeMap::new(),
            counter: 0,
            is_coded: false,
        }
    }

    fn volume(&self) -> &Volume {
        &self.rig.state.volumes[NAME]
    }

    fn named(&self) -> Named {
        Named {
            name: NAME.into(),
            id: self.volume().id,
        }
    }

    fn write(&mut self, kind: OpKind, first: u64, count: usize) {
        note!(self.rig, "{kind:?} {first}+{count} from {}", self.counter + 1);
        for page in 0..count {
            self.counter += 1;
            let content = if kind == OpKind::Write { self.counter } else { 0 };
            self.rig
                .buffer
                .bytes_mut(page, 1)
                .copy_from_slice(&content.to_le_bytes().repeat(BLOCK / 8));
            self.views
                .entry(NAME.into())
                .or_default()
                .entry(first + page as u64)
                .or_default()
                .push(content);
        }
        self.rig
            .request(NAME, kind, first, count)
            .expect("the write should succeed");
        self.rig
            .request(NAME, OpKind::Flush, 0, 0)
            .expect("the flush should succeed");
    }

    fn fill(&mut self) {
        first_blocks().for_each(|first| self.write(OpKind::Write, first, BLOCKS_PER_EXTENT));
    }

    fn commit_cut(&mut self, purpose: Purpose, version: Version) {
        let parts = vec![Part {
            volume: self.named(),
            version: Point(version.0),
        }];
        self.rig.commit(Command::Snapshots(SnapshotCommand::Cut {
            purpose,
            parts,
            time: 0,
            random: 0,
        }));
    }

    fn snapshots(&self) -> Vec<(String, Point)> {
        self.volume()
            .past
            .snapshots()
            .map(|(name, at)| (name.to_owned(), at.version))
            .collect()
    }

    /// The guest writes, and the operator takes, restores and deletes snapshots.
    fn work(&mut self, has_snapshots: bool) {
        for _ in 0..self.rig.random.range(2, 12) {
            let (snapshots, random) = (self.snapshots(), &mut self.rig.random);
            let snapshot = snapshots
                .get(random.below(snapshots.len() as u64) as usize)
                .cloned();
            let (extent, skipped) = (
                random.pick(&Vec::from_iter(first_blocks())),
                random.pick(&[0, 0, 3, 15]),
            );
            let count = BLOCKS_PER_EXTENT - skipped as usize;
            match (random.below(10), snapshot) {
                (0 | 1, _) if has_snapshots => {
                    self.counter += 1;
                    let (name, version) = (format!("s{}", self.counter), self.rig.cut(NAME));
                    self.views.insert(name.clone(), self.views[NAME].clone());
                    self.commit_cut(
                        Purpose::Take {
                            name,
                            keep: Keep::Forever,
                        },
                        version,
                    );
                }
                (2, Some((name, _))) if self.volume().past.forks.len() < 4 => {
                    self.views.insert(NAME.into(), self.views[&name].clone());
                    let version = Version::new(Generation(self.volume().generation), 1);
                    self.commit_cut(
                        Purpose::Restore {
                            name,
                            keeps_present: false,
                        },
                        version,
                    );
                    self.rig.pass(3_000);
                }
                (3, Some((name, version))) => {
                    self.views.remove(&name);
                    self.rig.commit(Command::Snapshots(SnapshotCommand::Delete {
                        volume: self.named(),
                        version,
                    }));
                }
                (4, _) if !self.is_coded => self.write(OpKind::Zero { unmap: true }, extent + skipped, count),
                (5, _) => self.rig.pass(1_000),
                _ => self.write(OpKind::Write, extent + skipped, count),
            }
        }
    }

    fn read_all(&mut self) -> Seen {
        let mut seen = Seen::new();
        for (name, view) in &self.views {
            for &block in view.keys().step_by(3) {
                let result = self.rig.request(name, OpKind::Read, block, 1);
                assert!(
                    matches!(result, Ok(()) | Err(OpError::Io)),
                    "{name} {block}: {result:?}"
                );
                let bytes = self.rig.buffer.bytes(0, 1);
                assert!(
                    result.is_err() || bytes[8..] == bytes[..BLOCK - 8],
                    "{name} {block} is torn"
                );
                let content = bytes.first_chunk().copied().map(u64::from_le_bytes);
                seen.insert((name.clone(), block), result.ok().and(content));
            }
        }
        seen
    }

    /// Lets the second disk meet its fate, and the first die. Returns whether a copy to the second may be torn.
    fn strike(&mut self, fate: Fate) -> bool {
        let rig = &mut self.rig;
        match fate {
            Fate::Away | Fate::Gone => {}
            Fate::Resynced => rig.open(1),
            Fate::Emptied => {
                rig.empty(1);
                rig.open(1);
            }
            Fate::Reassigned => _ = rig.lost.insert(Disk(uuid(1))),
            Fate::Replaced => rig.commit(Command::DiskOut {
                disk: uuid(1),
                lost: false,
            }),
        }
        if !matches!(fate, Fate::Away | Fate::Gone) {
            rig.until("a rebuild begins", |rig| {
                rig.state.volumes[NAME].has_replica(|slot| slot.state == ReplicaState::Rebuilding)
            });
            (0..rig.random.below(60)).for_each(|_| rig.step());
        }
        rig.close(0);
        let crashes = matches!(fate, Fate::Resynced | Fate::Emptied) && rig.random.one_in(2);
        let is_torn = crashes && rig.close(1);
        if rig.random.one_in(2) {
            rig.replace_owners();
        }
        if fate == Fate::Away && rig.random.one_in(2) {
            rig.lost.insert(Disk(uuid(1)));
        }
        rig.pass(1_000);
        rig.lost.clear();
        if crashes || matches!(fate, Fate::Away | Fate::Reassigned) {
            rig.open(1);
        }
        is_torn
    }

    fn absent(&self) -> Vec<AbsentDisk> {
        let absent = self
            .rig
            .state
            .disks
            .iter()
            .filter(|(disk, _)| !self.rig.is_up(**disk));
        absent
            .map(|(disk, record)| AbsentDisk {
                disk: disk.0,
                boot: record.boot,
            })
            .collect()
    }

    fn give_up_disks(&mut self) {
        for AbsentDisk { disk, .. } in self.absent() {
            self.rig.commit(Command::DiskOut { disk, lost: true });
        }
        self.rig.pass(3_000);
    }

    fn play(&mut self) {
        use Fate::*;
        let random = &mut self.rig.random;
        let (fate, has_snapshots) = (
            random.pick(&[Away, Resynced, Reassigned, Emptied, Replaced, Gone]),
            !random.one_in(3),
        );
        let has_old_copy = matches!(fate, Away | Resynced | Reassigned);
        self.is_coded = fate == Gone || random.one_in(3);
        let copies = 2 + usize::from(has_old_copy && !self.is_coded && random.one_in(3));
        note!(self.rig, "{fate:?}, {copies} copies");
        self.rig.commit(Command::CreateVolume {
            name: NAME.into(),
            size: CHUNKS as u64 * CHUNK,
            mirror: copies as u32,
            stripe_unit: 1 << 20,
            stripe_width: 1,
            read_only: false,
            instance: 1,
            chunks: vec![(0..copies).map(uuid).collect(); CHUNKS],
        });
        self.rig.hidden = (0..3).map(uuid).map(Disk).collect();
        if self.is_coded {
            self.rig
                .commit(coded::set(&self.rig.state, NAME, Some(Scheme::TwoOne)));
        }
        self.fill();
        self.rig.pass(5_000);
        self.rig.hidden.clear();
        if copies == 3 {
            self.rig.close(2);
        }
        self.work(has_snapshots);
        self.rig.pass(3_000);
        self.rig.close(1);
        for contents in self
            .views
            .values_mut()
            .flat_map(View::values_mut)
            .filter(|_| has_old_copy || !self.is_coded)
        {
            contents.drain(..contents.len() - 1);
        }
        self.work(has_snapshots);
        for (name, version) in self.snapshots() {
            let chunks = vec![(3..3 + copies).map(uuid).collect(); CHUNKS];
            self.rig.commit(Command::Snapshots(SnapshotCommand::Clone {
                name,
                base: self.named(),
                version,
                until: None,
                instance: 1,
                chunks,
            }));
        }
        let is_torn = self.strike(fate);
        if copies == 3 {
            self.rig.open(2);
        }
        self.rig.pass(3_000);
        if self.rig.random.one_in(2) {
            self.check_without_consent();
        }
        self.salvage();
        let seen = self.read_all();
        for ((name, block), content) in &seen {
            let contents = &self.views[name][block];
            let is_sure = self
                .volume()
                .past
                .snapshot(name)
                .is_some_and(|snapshot| !snapshot.doubtful);
            let is_striped = block / BLOCKS_PER_EXTENT as u64 % EXTENTS_PER_CHUNK as u64 != EXTENTS[4];
            let (what, is_right) = match content {
                None => (
                    "block lost",
                    is_torn || !(has_old_copy || self.is_coded && is_striped),
                ),
                Some(content) if Some(content) == contents.last() => ("block is the newest", true),
                Some(content) => ("block went back", !is_sure && contents.contains(content)),
            };
            assert!(
                is_right,
                "{fate:?}: {name} {block} reads as {content:?}, and has had {contents:?}"
            );
            self.rig.count(what);
        }
        self.heal(&seen, is_torn);
    }

    fn check_without_consent(&mut self) {
        self.rig.count("given up before the salvage");
        self.give_up_disks();
        if self.is_coded && self.rig.random.one_in(2) {
            self.rig.commit(coded::set(&self.rig.state, NAME, None));
            self.rig.pass(3_000);
        }
        for ((name, block), content) in self.read_all() {
            assert!(
                content.is_none() || content.as_ref() == self.views[&name][&block].last(),
                "{name} {block} went back by itself"
            );
        }
        if self.volume().salvage.withheld.contains_key(&0) {
            assert_eq!(self.rig.request(NAME, OpKind::Write, 0, 1), Err(OpError::Io));
        }
    }

    fn salvage(&mut self) {
        let before = self
            .rig
            .state
            .before_salvage(self.volume(), &|disk| self.rig.is_up(disk));
        if before.salvage.is_open() {
            for age in before.salvage.withheld.values() {
                self.rig.count(if age.partial {
                    "partial copy served"
                } else {
                    "old copy served"
                });
            }
            before
                .salvage
                .buried
                .iter()
                .for_each(|_| self.rig.count("stripes served"));
            self.rig.commit(Command::Salvage(
                self.named(),
                SalvageCommand::Serve {
                    absent: self.absent(),
                    salt: 2,
                },
            ));
        }
        // Of a chunk whose rebuild had not begun, nothing may be left.
        if !self
            .volume()
            .chunks_without(|disk| self.rig.is_up(disk))
            .is_empty()
        {
            self.give_up_disks();
        }
    }

    fn heal(&mut self, seen: &Seen, is_torn: bool) {
        self.give_up_disks();
        self.rig.until("the volume heals", |rig| {
            let volume = &rig.state.volumes[NAME];
            volume.is_full() && volume.salvage.uncovered.is_empty() && !volume.salvage.keeps_forks
        });
        self.rig.replace_owners();
        for (place, content) in self.read_all() {
            // A torn copy is an error until it is recorded as lost. Then its stripe takes its place.
            let is_regained = self.is_coded
                && is_torn
                && seen[&place].is_none()
                && content.is_some_and(|content| self.views[&place.0][&place.1].contains(&content));
            assert!(
                content == seen[&place] || is_regained,
                "healing has changed {place:?} from {:?} to {content:?}",
                seen[&place]
            );
        }
        self.fill();
        self.views.retain(|name, _| name == NAME);
        for ((name, block), content) in self.read_all() {
            assert_eq!(
                content.as_ref(),
                self.views[&name][&block].last(),
                "block {block} after a write"
            );
        }
    }
}

/// Runs a seed.
pub fn run(seed: u64, trace: bool) -> Run {
    guarded(|| {
        let mut story = Story::new(Rig::new(seed, DISKS, trace));
        story.play();
        Run {
            verdict: Ok(()),
            trace: story.rig.random.draw(),
            stats: story.rig.stats,
        }
    })
}
