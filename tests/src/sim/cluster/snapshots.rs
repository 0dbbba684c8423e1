//! Snapshots in a cluster. Every owner cuts now and then, also one that has been replaced, and proposes its cuts through the
//! consensus. At the end, each in-sync replica must show every snapshot as the volume was at its cut.
//!
//! Some cuts become restores. In some runs snapshots are cloned.

use std::ops::Range;

use unibody_dataplane::config::ReplicaState;
use unibody_dataplane::ids::{BlockMask, ChunkKey, Generation, Version};
use unibody_dataplane::replica::{ChunkRef, Reply, Request, Span, View};
use unibody_state::{Command, Keep, Part, Point, Purpose, SnapshotCommand};

use super::profile::Profile;
use super::{Cluster, consensus};
use crate::checker::Checker;
use crate::sim::common::SECTOR;
use crate::sim::common::buffer::Buffer;
use crate::sim::common::content::{SECTORS, writer_of};
use crate::sim::common::profile::{Damage, Profile as Base};
use crate::sim::common::run::{Checked, note};
use crate::sim::common::trace::brief;

/// Most cuts of a run. The disks have room for a record of each.
const CUTS_MAX: u64 = 20;
/// The operator keeps so many snapshots.
const KEPT: usize = 2;

/// The profile of a seed, with snapshots, and with room and load for so many volumes.
pub(super) fn profile(seed: u64, volumes: u64) -> Profile {
    let profile = Profile::draw(seed);
    let room = ((profile.base.spread + 1) * (CUTS_MAX + 2) * 2 * volumes) << 16;
    let base = Base {
        disk_bytes: profile.base.disk_bytes.max(room),
        ops: profile.base.ops * volumes,
        damage: Damage::None,
        content: profile.base.content.with_snapshots(),
        ..profile.base
    };
    Profile {
        base,
        older: 0,
        snapshots: true,
        volumes: volumes as usize,
        ..profile
    }
}

impl Cluster {
    /// Perhaps deletes or clones a snapshot, or has the seat's owner cut the volume.
    pub(super) fn operate_snapshots(&mut self, seat: usize) -> Checked {
        let (true, Some(id)) = (self.profile.snapshots, self.seats[seat].owner) else {
            return Ok(());
        };
        let tenant = self.seats[seat].tenant;
        let is_full = self.tenants[tenant].cuts.len() as u64 >= CUTS_MAX;
        if !self.faulty || is_full || !self.random.one_in(1 + self.profile.seed % 5) {
            return Ok(());
        }
        if self.tenants.len() < self.profile.volumes && self.random.one_in(8) {
            self.clone_volume(tenant)?;
        }
        let snapshots = self.record(tenant).past.snapshots();
        let versions: Vec<_> = snapshots.map(|(_, retained)| retained.version).collect();
        if versions.len() > KEPT {
            let version = self.random.pick(&versions);
            self.count("snapshot deleted");
            self.commit_now(Command::Snapshots(SnapshotCommand::Delete {
                volume: self.named(tenant),
                version,
            }));
        }
        self.clock += 1;
        let (checker, mut made) = (self.tenants[tenant].checker.frozen(self.clock), None);
        self.mirror(id, |mirror, out| made = mirror.cut(false, out))?;
        note!(self, "owner {id} cuts {made:x?} at {}", self.clock);
        (self.tenants[tenant].cuts).extend(made.map(|version| (version, checker)));
        Ok(())
    }

    /// A replaced owner may still reach a disk that the new one has not sealed. Such a write is never acknowledged. It comes
    /// before all writes of the new owner, so it may be in the cuts that are not stable yet.
    pub(super) fn allow_in_newer_cuts(&mut self, seat: usize, sectors: Range<u64>, id: u64) {
        let Some(owner) = self.seats[seat].owner else {
            return;
        };
        let tenant = &mut self.tenants[self.seats[seat].tenant];
        let newer = Version::new(Generation(self.owners[&owner].generation + 1), 0);
        for (_, checker) in tenant
            .cuts
            .range_mut(newer.max(Version(tenant.stable_cut.0 + 1))..)
        {
            for sector in sectors.clone() {
                checker.begin(sector, id, self.clock);
                checker.failed(sector, id, self.clock, self.clock);
            }
        }
    }

    /// Proposes a cut that has become stable.
    pub(super) fn propose_cut(&mut self, owner: u64, version: Version) {
        let tenant = self.seats[self.owners[&owner].seat].tenant;
        self.tenants[tenant].stable_cut = self.tenants[tenant].stable_cut.max(version);
        let names: Vec<_> = self.raft.state.volumes[&self.tenants[tenant].name]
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
                volume: self.named(tenant),
                version: Point(version.0),
            }],
            time: 0,
            random: 1,
        };
        self.propose(
            self.seats[self.owners[&owner].seat].node,
            Command::Snapshots(command),
            consensus::Purpose::Cut(owner, version),
        );
    }

    /// Follows a restore that was committed just now. Its guest is gone, but its last requests may still be on their way.
    pub(super) fn restored(&mut self, tenant: usize) -> Checked {
        self.count("snapshot restored");
        let owners = self
            .owners
            .iter()
            .filter(|(_, owner)| self.seats[owner.seat].tenant == tenant);
        for id in owners.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_owner(id, true)?;
        }
        (0..self.sites.len()).for_each(|node| self.guest_dies(self.seat(tenant, node)));
        let forks = &self.record(tenant).past.forks;
        let from = forks.last().ok_or("a restore has left no fork")?.1.version();
        self.clock += 1;
        let tenant = &mut self.tenants[tenant];
        tenant.checker = tenant
            .cuts
            .get(&from)
            .ok_or("a snapshot has no cut")?
            .frozen(self.clock);
        Ok(())
    }

    pub(super) fn cut_refused(&mut self, owner: u64, version: Version) -> Checked {
        self.count("cut refused");
        self.mirror(owner, |mirror, out| mirror.withdraw_cut(version, out))
    }

    /// Reads every retained version of a volume from every in-sync replica.
    pub(super) fn check_snapshots(&mut self, tenant: usize) -> Checked {
        let mut cuts = std::mem::take(&mut self.tenants[tenant].cuts);
        for version in self.record(tenant).to_config().history.retained.clone() {
            let checker = cuts.get_mut(&version).ok_or("a snapshot has no cut")?;
            let mut touched = [self.tenants[tenant].checker.touched(), checker.touched()].concat();
            touched.sort_unstable();
            let mut blocks: Vec<_> = touched.iter().map(|sector| sector / SECTORS / 16 * 16).collect();
            blocks.dedup();
            for block in blocks {
                self.check_extent((tenant, version), checker, block, !0)
                    .map_err(|why| format!("snapshot {version:x?} of volume {tenant}: {why}"))?;
            }
            self.count("snapshot checked");
        }
        Ok(())
    }

    /// Checks the `wanted` blocks of an extent in a view. Those that a clone does not have are read from its base.
    fn check_extent(
        &mut self,
        (tenant, version): (usize, Version),
        checker: &mut Checker,
        block: u64,
        wanted: BlockMask,
    ) -> Checked {
        let (config, origin) = (self.record(tenant).to_config(), &self.record(tenant).past.base);
        let base = (origin.as_ref()).map(|origin| (self.tenant(&origin.volume), origin.version.version()));
        let piece = config.geometry.piece(block, 16);
        let key = ChunkKey {
            volume: config.id,
            layer: config.head,
            chunk: piece.chunk,
        };
        for slot in config.chunks[piece.chunk as usize]
            .iter()
            .filter(|slot| slot.state == ReplicaState::InSync)
        {
            let span = Span {
                chunk: ChunkRef {
                    key,
                    incarnation: slot.incarnation,
                },
                extent: piece.extent,
                first: 0,
                count: 16,
            };
            let column = crate::sim::common::coded::beneath(&config, piece.chunk, piece.extent).flatten();
            let mut below = wanted;
            for (place, is_last) in [(Some((slot.disk, span)), column.is_none()), (column, true)] {
                let Some((disk, span)) = place.filter(|_| below != 0) else {
                    break;
                };
                let (drive, memory) = (
                    self.drive(disk).ok_or("a replica on an unknown disk")?,
                    Buffer::new(16),
                );
                let request = Request::Read {
                    span,
                    raw: false,
                    view: View::Own(config.history.epochs(version)),
                    data: memory.payload(),
                };
                let reply = self.ask_directly(tenant, drive, request)?;
                let Reply::Read {
                    holes,
                    absent,
                    bad: 0,
                    ..
                } = reply
                else {
                    return Err(format!("disk {drive} answers a read with {}", brief(&reply)));
                };
                let here = if is_last && base.is_none() {
                    below
                } else {
                    below & !absent
                };
                below &= !here;
                for (bytes, n) in memory
                    .bytes(0, 16)
                    .chunks(SECTOR)
                    .zip(0..)
                    .filter(|(_, n)| here >> (n / SECTORS) & 1 != 0)
                {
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
            if let Some(base) = base.filter(|_| below != 0) {
                self.check_extent(base, checker, block, below)?;
            }
        }
        Ok(())
    }
}
