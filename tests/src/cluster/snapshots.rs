//! Snapshots in a cluster. Every owner cuts now and then, also one that has been replaced, and proposes its cuts through the
//! consensus. At the end, each in-sync replica must show every snapshot as the volume was at its cut.
//!
//! Some cuts become restores. Clones are simulated on one node only.

use std::collections::BTreeMap;
use std::ops::Range;

use unibody_control::state::{Command, Keep, Named, Part, Point, Purpose, SnapshotCommand};
use unibody_dataplane::config::SlotState;
use unibody_dataplane::ids::{ChunkKey, Generation, Version};
use unibody_dataplane::replica::{ChunkRef, Reply, Request, Span, View};

use super::consensus;
use super::profile::Profile;
use super::world::{Cluster, NAME};
use crate::checker::Checker;
use crate::sim::buffer::Buffer;
use crate::sim::content::{SECTORS, writer_of};
use crate::sim::disk::SECTOR;
use crate::sim::profile::{Damage, Profile as Base};
use crate::sim::trace::brief;
use crate::sim::world::{Checked, note};

/// Most cuts of a run. The disks have room for a record of each.
const CUTS_MAX: u64 = 20;
/// The operator keeps so many snapshots.
const KEPT: usize = 2;

/// What the volume showed at each cut. `None` in a run without snapshots.
pub(super) type Cuts = Option<BTreeMap<Version, Checker>>;

/// The profile of a seed, with room for snapshots.
pub(super) fn profile(seed: u64) -> Profile {
    let profile = Profile::draw(seed);
    let room = ((profile.base.spread + 1) * (CUTS_MAX + 2) * 2) << 16;
    let base = Base {
        disk_bytes: profile.base.disk_bytes.max(room),
        damage: Damage::None,
        content: profile.base.content.with_snapshots(),
        ..profile.base
    };
    Profile {
        base,
        older: 0,
        ..profile
    }
}

impl Cluster {
    fn named(&self) -> Named {
        Named {
            name: NAME.into(),
            id: self.raft.state.volumes[NAME].id,
        }
    }

    /// Perhaps deletes a snapshot, or has the node's owner cut the volume.
    pub(super) fn operate_snapshots(&mut self, node: usize) -> Checked {
        let (Some(cuts), Some(id)) = (&self.cuts_made, self.sites[node].owner) else {
            return Ok(());
        };
        if !self.faulty || cuts.len() as u64 >= CUTS_MAX || !self.random.one_in(1 + self.profile.seed % 5) {
            return Ok(());
        }
        let retained = &self.raft.state.volumes[NAME].past.retained;
        if retained.len() > KEPT {
            let version = retained[self.random.below(retained.len() as u64) as usize].version;
            self.count("snapshot deleted");
            self.commit_now(Command::Snapshots(SnapshotCommand::Delete {
                volume: self.named(),
                version,
            }));
        }
        self.clock += 1;
        let (checker, mut made) = (self.checker.frozen(self.clock), None);
        self.mirror(id, |mirror, out| made = mirror.cut(false, out))?;
        note!(self, "owner {id} cuts {made:x?} at {}", self.clock);
        self.cuts_made
            .get_or_insert_default()
            .extend(made.map(|version| (version, checker)));
        Ok(())
    }

    /// A replaced owner may still reach a disk that the new one has not sealed. Such a write is never acknowledged. It comes
    /// before all writes of the new owner, so it may be in the cuts that are not stable yet.
    pub(super) fn allow_in_newer_cuts(&mut self, node: usize, sectors: Range<u64>, id: u64) {
        let (Some(cuts), Some(owner)) = (&mut self.cuts_made, self.sites[node].owner) else {
            return;
        };
        let newer = Version::new(Generation(self.owners[&owner].generation + 1), 0);
        for (_, checker) in cuts.range_mut(newer.max(Version(self.stable_cut.0 + 1))..) {
            for sector in sectors.clone() {
                checker.begin(sector, id, self.clock);
                checker.failed(sector, id, self.clock, self.clock);
            }
        }
    }

    /// Proposes a cut that has become stable.
    pub(super) fn propose_cut(&mut self, owner: u64, version: Version) {
        self.stable_cut = self.stable_cut.max(version);
        let names: Vec<_> = self.raft.state.volumes[NAME]
            .past
            .snapshots()
            .map(|(name, _)| name)
            .collect();
        let purpose = match names.get(self.random.below(16) as usize) {
            Some(&name) => Purpose::Restore {
                name: name.to_owned(),
                keeps_present: self.random.one_in(2),
            },
            None => Purpose::Take {
                name: format!("s{}", version.0),
                keep: Keep::Forever,
            },
        };
        let command = SnapshotCommand::Cut {
            purpose,
            parts: vec![Part {
                volume: self.named(),
                version: Point(version.0),
            }],
            time: 0,
            random: 1,
        };
        self.propose(
            self.owners[&owner].node,
            Command::Snapshots(command),
            consensus::Purpose::Cut(owner, version),
        );
    }

    /// Follows a restore that was committed just now. Its guest is gone, but its last requests may still be on their way.
    pub(super) fn restored(&mut self) -> Checked {
        self.count("snapshot restored");
        for id in self.owners.keys().copied().collect::<Vec<_>>() {
            self.end_owner(id, true)?;
        }
        (0..self.sites.len()).for_each(|node| self.guest_dies(node));
        let branches = &self.raft.state.volumes[NAME].past.branches;
        let (_, from) = branches.last().ok_or("a restore has left no branch")?;
        let cut = self.cuts_made.as_ref().and_then(|cuts| cuts.get(&from.version()));
        self.clock += 1;
        self.checker = cut.ok_or("a snapshot has no cut")?.frozen(self.clock);
        Ok(())
    }

    pub(super) fn cut_refused(&mut self, owner: u64, version: Version) -> Checked {
        self.count("cut refused");
        self.mirror(owner, |mirror, out| mirror.withdraw_cut(version, out))
    }

    /// Reads every snapshot from every in-sync replica.
    pub(super) fn check_snapshots(&mut self) -> Checked {
        let Some(mut cuts) = self.cuts_made.take() else {
            return Ok(());
        };
        let memory = Buffer::new(16);
        for version in self.raft.state.volumes[NAME].to_config().history.retained.clone() {
            let checker = cuts.get_mut(&version).ok_or("a snapshot has no cut")?;
            let mut touched = [self.checker.touched(), checker.touched()].concat();
            touched.sort_unstable();
            let mut blocks: Vec<_> = touched.iter().map(|sector| sector / SECTORS / 16 * 16).collect();
            blocks.dedup();
            for block in blocks {
                self.check_extent(version, checker, block, &memory)
                    .map_err(|why| format!("snapshot {version:x?}: {why}"))?;
            }
            self.count("snapshot checked");
        }
        Ok(())
    }

    fn check_extent(
        &mut self,
        version: Version,
        checker: &mut Checker,
        block: u64,
        memory: &Buffer,
    ) -> Checked {
        let config = self.raft.state.volumes[NAME].to_config();
        let piece = config.geometry.piece(block, 16);
        let key = ChunkKey {
            volume: config.id,
            layer: config.head,
            chunk: piece.chunk,
        };
        for slot in config.chunks[piece.chunk as usize]
            .iter()
            .filter(|slot| slot.state == SlotState::InSync)
        {
            let drive = self.drive(slot.disk).ok_or("a replica on an unknown disk")?;
            let chunk = ChunkRef {
                key,
                incarnation: slot.incarnation,
            };
            let request = Request::Read {
                span: Span {
                    chunk,
                    extent: piece.extent,
                    first: 0,
                    count: 16,
                },
                raw: false,
                view: View::Own(config.history.epochs(version)),
                data: memory.payload(),
            };
            let reply = self.ask_directly(drive, request)?;
            let Reply::Read { holes, bad: 0, .. } = reply else {
                return Err(format!("disk {drive} answers a read with {}", brief(&reply)));
            };
            for (bytes, n) in memory.bytes(0, 16).chunks(SECTOR).zip(0..) {
                let sector = block * SECTORS + n;
                let id = if holes >> (n / SECTORS) & 1 == 0 {
                    writer_of(bytes, sector)?
                } else {
                    0
                };
                self.clock += 2;
                checker.read(sector, id, self.clock - 1, self.clock)?;
            }
        }
        Ok(())
    }
}
