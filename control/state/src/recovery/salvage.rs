//! The rules for chunks whose in-sync replicas are all gone. Since format 19.
//!
//! * Such a chunk *falls back* to its best remaining copy (`old_copies`): the newest old one, or else a partial one. That becomes
//!   the in-sync replica, so it is copied, moved and guarded like any other.
//! * Until an operator agrees, the chunk is *withheld*: nobody reads or writes it.
//! * The stripes beneath a lost or partial mirror are *buried*: they are kept, and not read. Consent *uncovers* them.
//! * No guest that may have seen newer data goes on with older data. That includes the guests of clones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::code::BAND;
use unibody_dataplane::config;

use crate::ids::hex_u128;
use crate::storage::replicas::restart_without_content;
use crate::storage::volume::UNVERIFIED;
use crate::{
    AbsentDisk, Applied, Disk, Named, Point, Refused, Replica, ReplicaState, State, Volume, is_default,
};

/// How old the data of a chunk is that has fallen back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Age {
    /// The copy is partial.
    #[serde(skip_serializing_if = "is_default")]
    pub partial: bool,
    /// About when it went stale, seconds since 1970.
    #[serde(skip_serializing_if = "is_default")]
    pub time: Option<u64>,
    /// It has the snapshots up to this version.
    #[serde(skip_serializing_if = "is_default")]
    pub latest: Point,
}

/// What a volume has lost, and what is left of that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Salvage {
    /// About when old copies went stale, by their configuration.
    #[serde(skip_serializing_if = "is_default")]
    pub dates: BTreeMap<u32, u64>,
    /// A sweep has left its forks for copies that it could not reach.
    #[serde(rename = "keeps_branches", skip_serializing_if = "is_default")]
    pub keeps_forks: bool,
    /// The chunks that are withheld.
    #[serde(skip_serializing_if = "is_default")]
    pub withheld: BTreeMap<u32, Age>,
    /// The chunks whose stripes are buried.
    #[serde(skip_serializing_if = "is_default")]
    pub buried: BTreeSet<u32>,
    /// The chunks whose stripes are uncovered, until they are lifted.
    #[serde(skip_serializing_if = "is_default")]
    pub uncovered: BTreeSet<u32>,
    /// The chunks that may have lost blocks, until an operator acknowledges that.
    #[serde(skip_serializing_if = "is_default")]
    pub lost: BTreeSet<u32>,
    /// The first bytes of extents in which a block had no valid copy, see `damage`. Since format 24.
    #[serde(skip_serializing_if = "is_default")]
    pub damaged: BTreeSet<u64>,
    /// A digest of the damage that its bases had when it was last mended, see `damage`. Since format 28.
    #[serde(skip_serializing_if = "is_default")]
    pub mended_over: Option<crate::DefinitionDigest>,
    /// An import or a restore has not written all of it. Since format 24.
    #[serde(skip_serializing_if = "is_default")]
    pub unfinished: bool,
}

impl Salvage {
    /// What the reader of a version needs of it.
    pub(crate) fn to_config(&self, version: Point) -> Option<Arc<config::Salvage>> {
        let withheld = self.withheld.iter().filter(|(_, age)| age.latest < version);
        let config = config::Salvage {
            withheld: withheld.map(|(chunk, _)| *chunk).collect(),
            buried: self.buried.clone(),
            uncovered: self.uncovered.clone(),
        };
        (!is_default(&config)).then(|| Arc::new(config))
    }

    /// Whether older data waits for an operator's decision.
    pub fn is_open(&self) -> bool {
        !self.withheld.is_empty() || !self.buried.is_empty()
    }

    /// The newest version that stays as it is if that data is served.
    pub fn exact_until(&self) -> Option<Point> {
        let stripes = self.buried.first().map(|_| Point::default());
        self.withheld.values().map(|age| age.latest).chain(stripes).min()
    }
}

/// A change of a [`Salvage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum SalvageCommand {
    /// Gives this time, in seconds since 1970, to the old copies that have none.
    Date(u64),
    /// Serves the newest data that is left. Proposed only when an operator asks for it.
    Serve {
        /// The disks that are out of service. Any newer data on them is given up where an older copy exists.
        absent: Vec<AbsentDisk>,
        /// A random number, for the new identities of the contents.
        #[serde(with = "hex_u128")]
        salt: u128,
    },
    /// Gives up what is withheld or buried.
    Discard,
    /// Forgets which chunks and extents may have lost blocks.
    Acknowledge,
    /// Records that a block in the extent at this byte has no valid copy. Since format 24.
    Damaged(u64),
    /// Ends [`Command::Unfinished`](crate::Command::Unfinished). Since format 24.
    Finish,
}

impl Volume {
    fn has_stripes(&self, chunk: u32) -> bool {
        self.columns
            .group(chunk)
            .is_some_and(|group| !self.columns.is_new(group) && self.columns.whole_on(group, |_| true) != 0)
    }

    /// The chunks that have no in-sync replica on a disk that `can_be_read`.
    pub fn chunks_without(&self, can_be_read: impl Fn(Disk) -> bool) -> Vec<u32> {
        let lacks = |slots: &[Replica]| {
            !slots
                .iter()
                .any(|slot| slot.state == ReplicaState::InSync && can_be_read(slot.disk))
        };
        if !self.chunks.lists().any(|(slots, _)| lacks(slots)) {
            return Vec::new();
        }
        (0..)
            .zip(&self.chunks)
            .filter(|(_, slots)| lacks(slots))
            .map(|(chunk, _)| chunk)
            .collect()
    }

    /// Notes that the mirror of a chunk has lost blocks.
    fn note_loss(&mut self, chunk: u32) {
        let has_stripes = self.has_stripes(chunk);
        let salvage = Arc::make_mut(&mut self.salvage);
        salvage.lost.insert(chunk);
        salvage.uncovered.remove(&chunk);
        salvage.buried.extend(has_stripes.then_some(chunk));
    }

    /// Follows the end of the columns of a band. Old copies stay whole, since a lift needs all replicas in sync.
    pub(crate) fn forget_stripes(&mut self, band: u32) {
        let chunks = band * BAND..(band + 1) * BAND;
        let salvage = Arc::make_mut(&mut self.salvage);
        for chunk in chunks {
            salvage.uncovered.remove(&chunk);
            salvage.buried.remove(&chunk);
        }
    }

    /// Serves the old copies of a kept base that have all that its clones read. Nobody reads its later data, so nothing goes back.
    pub(crate) fn release_unchanged(&mut self) {
        if let Some(newest) = self.past.retained.last()
            && self.past.kept
            && !self.salvage.withheld.is_empty()
        {
            let withheld = &mut Arc::make_mut(&mut self.salvage).withheld;
            withheld.retain(|_, age| age.partial || age.latest < newest.version);
        }
    }

    /// The snapshot of an image is all that there is of it, so it stays usable.
    fn doubt_after(&mut self, version: Point) {
        if self.past.image {
            return;
        }
        let retained = Arc::make_mut(&mut self.past).retained.iter_mut();
        retained.for_each(|retained| retained.doubtful |= retained.version > version);
    }
}

impl State {
    /// The replicas of a chunk with `heir` as the only one in sync. `None` if the failure domains forbid that.
    fn seat(&self, volume: &Volume, slots: &[Replica], heir: Replica) -> Option<Vec<Replica>> {
        let rank = |slot: &Replica| {
            let clashes = self.domain_of(slot.disk) == self.domain_of(heir.disk) && !self.leaves(slot.disk);
            (
                slot.disk == heir.disk,
                clashes,
                slot.state == ReplicaState::InSync,
            )
        };
        let at = (0..slots.len()).max_by_key(|&at| rank(&slots[at]))?;
        let mut slots = slots.to_vec();
        for slot in &mut slots {
            slot.old.take_if(|old| old.disk == heir.disk);
            if slot.state == ReplicaState::InSync {
                *slot = Replica::stale(slot.disk.0, volume.config + 1);
            }
        }
        slots[at] = heir;
        self.has_distinct_domains(volume, &slots).then_some(slots)
    }

    /// The replicas of a chunk after it has fallen back to its best copy on a disk that `is_left`.
    fn best_copy(
        &self,
        volume: &Volume,
        slots: &[Replica],
        is_left: &dyn Fn(Disk) -> bool,
    ) -> Option<(Vec<Replica>, Age)> {
        let behind = || slots.iter().filter(|slot| slot.state != ReplicaState::InSync);
        let old = behind().filter_map(|slot| {
            let old = slot.old?;
            let heir = Replica {
                boot: UNVERIFIED,
                power: UNVERIFIED,
                old: Some(old),
                begun: slot.begun || old.begun,
                ..Replica::fresh(old.disk.0, old.incarnation)
            };
            let time = volume.salvage.dates.get(&old.config).copied();
            Some((
                (old.config, false, 0),
                heir,
                Age {
                    partial: false,
                    time,
                    latest: old.latest,
                },
            ))
        });
        // The owner marks the holes of a `lost` replica, and leaves its data.
        let partial = behind().filter(|slot| slot.is_remnant()).map(|slot| {
            let heir = Replica {
                begun: true,
                ..Replica::lost(slot.disk.0, slot.incarnation)
            };
            (
                (0, slot.boot != 0, !slot.incarnation),
                heir,
                Age {
                    partial: true,
                    ..Age::default()
                },
            )
        });
        let left = old
            .chain(partial)
            .filter(|(_, heir, _)| self.disks.contains_key(&heir.disk) && is_left(heir.disk));
        let seated = left.filter_map(|(rank, heir, age)| Some((rank, self.seat(volume, slots, heir)?, age)));
        seated
            .max_by_key(|(rank, ..)| *rank)
            .map(|(_, slots, age)| (slots, age))
    }

    /// A volume after these chunks have fallen back. For one without a copy, `anew` may give replicas that have no content.
    fn fallen_back(
        &self,
        before: &Volume,
        chunks: Vec<u32>,
        is_left: &dyn Fn(Disk) -> bool,
        anew: impl Fn(u32, &[Replica]) -> Option<Vec<Replica>>,
    ) -> Volume {
        let (mut volume, mut ages) = (before.clone(), Vec::new());
        volume.config += 1;
        volume.chunks.change(chunks, |chunk, slots| {
            let best = self
                .best_copy(before, slots, is_left)
                .map(|(new, age)| (new, Some(age)));
            if let Some((new, age)) = best.or_else(|| Some((anew(chunk, slots)?, None))) {
                *slots = new;
                ages.push((chunk, age));
            }
        });
        for &(chunk, age) in &ages {
            if age.is_none_or(|age| age.partial) {
                volume.note_loss(chunk);
            }
            let withheld = &mut Arc::make_mut(&mut volume.salvage).withheld;
            // If the chunk was already withheld, a copy made since then is no newer than the withheld data.
            let earlier = withheld.remove(&chunk).or(age);
            withheld.extend(age.zip(earlier).map(|(a, b)| {
                (
                    chunk,
                    Age {
                        partial: a.partial || b.partial,
                        time: a.time.min(b.time),
                        latest: a.latest.min(b.latest),
                    },
                )
            }));
        }
        if let Some(latest) = ages
            .iter()
            .filter_map(|(_, age)| Some(age.as_ref()?.latest))
            .min()
        {
            volume.end_generation();
            volume.doubt_after(latest);
            if volume.past.latest != Point::default() {
                Arc::make_mut(&mut volume.past).unswept = Some(volume.config);
            }
        }
        volume
    }

    /// Gives up the last in-sync replicas of these chunks, which are on `disk`.
    pub(crate) fn give_up_chunks(&mut self, name: &str, disk: Disk, chunks: Vec<u32>) {
        if chunks.is_empty() {
            return;
        }
        let (volume, out) = (&*self.volumes[name], self.disks_out());
        let mut volume = self.fallen_back(volume, chunks, &|other| other != disk, |_, slots| {
            let mut slots = slots.to_vec();
            restart_without_content(&mut slots, volume.mirror as usize, disk, &out, volume.config + 1);
            Some(slots)
        });
        volume.release_unchanged();
        self.volumes.insert(name.to_owned(), Arc::new(volume));
    }

    /// Gives up what only this disk has.
    pub(crate) fn give_up_disk(&mut self, disk: Disk) {
        for name in self.alone_on(disk, |_| true).into_keys() {
            let volume = &self.volumes[&name];
            let groups = volume.groups_at_risk(|other| other == disk, |_| true, 0);
            let coded = groups
                .flat_map(|group| group.chunks())
                .filter(|&chunk| (chunk as usize) < volume.chunks.len());
            let (coded, chunks) = (
                Vec::from_iter(coded),
                volume.chunks_without(|other| other != disk),
            );
            self.give_up_chunks(&name, disk, chunks);
            if let Ok(volume) = self.volume_mut(&name) {
                Arc::make_mut(&mut volume.salvage).lost.extend(coded);
            }
        }
    }

    /// A volume as it would be just before a salvage serves it, if only the disks that `can_be_read` are left. Chunks of which
    /// nothing is left are unchanged.
    pub fn before_salvage(&self, volume: &Volume, can_be_read: &dyn Fn(Disk) -> bool) -> Volume {
        self.fallen_back(
            volume,
            volume.chunks_without(can_be_read),
            can_be_read,
            |chunk, slots| {
                let group = volume
                    .columns
                    .group(chunk)
                    .filter(|_| volume.has_stripes(chunk))?;
                let readable = volume.columns.whole_on(group, |&disk| can_be_read(disk));
                let is_enough = readable.count_ones() >= group.scheme.data()
                    || readable == volume.columns.whole_on(group, |_| true);
                let disks = volume.columns.of_group(group).map(|(_, home)| home.disk);
                let disks = slots.iter().map(|slot| slot.disk).chain(disks);
                disks
                    .filter(|&disk| is_enough && can_be_read(disk))
                    .find_map(|disk| self.seat(volume, slots, Replica::lost(disk.0, volume.config + 1)))
            },
        )
    }

    /// The volumes that read a version of a volume above `exact`.
    pub fn clones_after(&self, id: u32, exact: Point) -> impl Iterator<Item = &String> {
        let reads = move |volume: &Volume| {
            self.bases_of(volume)
                .any(|(base, at)| base.id == id && at.version > exact)
        };
        self.volumes
            .iter()
            .filter(move |(_, volume)| reads(volume))
            .map(|(name, _)| name)
    }

    /// A volume that cannot be read, and whose best remaining copy is on this disk.
    pub fn best_copy_on(&self, disk: Disk, can_be_read: impl Fn(Disk) -> bool) -> Option<&String> {
        let found = self.volumes.iter().find(|(_, volume)| {
            volume.chunks.lists().any(|(slots, _)| {
                let is_source = |slot: &Replica| slot.state == ReplicaState::InSync && can_be_read(slot.disk);
                let is_heir = |slot: &Replica| slot.state == ReplicaState::InSync && slot.disk == disk;
                !slots.iter().any(is_source)
                    && self
                        .best_copy(volume, slots, &|_| true)
                        .is_some_and(|(slots, _)| slots.iter().any(is_heir))
            })
        });
        found
            .filter(|_| self.format >= crate::FORMAT_WITH_STAMPS)
            .map(|(name, _)| name)
    }

    /// A disk that cannot be read, and whose copy would displace one that can if `lost` were given up.
    pub fn absent_heir(&self, lost: Disk, can_be_read: impl Fn(Disk) -> bool) -> Option<Disk> {
        self.volumes.values().find_map(|volume| {
            volume.chunks.lists().find_map(|(slots, _)| {
                let is_in_sync = |slot: &&Replica| slot.state == ReplicaState::InSync;
                let is_last = slots.iter().filter(is_in_sync).all(|slot| slot.disk == lost);
                let (new, _) = self.best_copy(volume, slots, &|disk| is_last && disk != lost)?;
                let heir = new.iter().find(is_in_sync)?.disk;
                let is_displaced = |slot: &Replica| {
                    slot.is_remnant() && can_be_read(slot.disk) && new.iter().all(|new| new.disk != slot.disk)
                };
                (!can_be_read(heir) && slots.iter().any(is_displaced)).then_some(heir)
            })
        })
    }

    pub(crate) fn apply_salvage(
        &mut self,
        named: &Named,
        command: &SalvageCommand,
    ) -> Result<Applied, Refused> {
        self.named(named)?;
        let name = &*named.name;
        match command {
            SalvageCommand::Date(time) => self.volume_mut(name)?.date_copies(*time),
            SalvageCommand::Serve { absent, salt } => self.serve_old_data(name, absent, *salt)?,
            SalvageCommand::Discard => self.discard_old_data(name)?,
            SalvageCommand::Acknowledge => self.acknowledge_damage(name)?,
            SalvageCommand::Damaged(offset) => self.record_damage(name, *offset)?,
            SalvageCommand::Finish => Arc::make_mut(&mut self.volume_mut(name)?.salvage).unfinished = false,
        }
        Ok(Applied::Done)
    }

    fn serve_old_data(&mut self, name: &str, absent: &[AbsentDisk], salt: u128) -> Result<(), Refused> {
        absent
            .iter()
            .try_for_each(|absent| self.check_boot(absent.disk, absent.boot))?;
        let absent: BTreeSet<_> = absent.iter().map(|absent| Disk(absent.disk)).collect();
        let mut volume = self.before_salvage(self.volume(name)?, &|disk| !absent.contains(&disk));
        let exact = volume
            .salvage
            .exact_until()
            .ok_or_else(|| Refused::overtaken(name))?;
        let (id, salvage) = (volume.id, Arc::make_mut(&mut volume.salvage));
        salvage.withheld.clear();
        salvage.uncovered.append(&mut salvage.buried);
        self.volumes.insert(name.to_owned(), Arc::new(volume));
        let clones = self
            .clones_after(id, exact)
            .map(|clone| (clone.clone(), Point::default()));
        for (name, exact) in Vec::from_iter(clones.chain([(name.to_owned(), exact)])) {
            let volume = self.volume_mut(&name)?;
            volume.config += 1;
            volume.instance = salt ^ u128::from(volume.id);
            volume.end_generation();
            volume.doubt_after(exact);
            Arc::make_mut(&mut volume.verification).distrusted = volume.past.latest;
            let vm = self
                .vms
                .iter()
                .find(|(_, vm)| vm.node.is_some() && vm.spec.volumes.contains(&name));
            if let Some(vm) = vm.map(|(name, _)| name.clone()) {
                // A node kills the process of an earlier placement, and starts the VM again.
                let vm = self.vm_mut(&vm)?;
                (vm.epoch, vm.drawn) = (vm.next_epoch(), 0);
                vm.keep("its volume was salvaged");
            }
        }
        Ok(())
    }

    fn discard_old_data(&mut self, name: &str) -> Result<(), Refused> {
        let volume = self.volume_mut(name)?;
        if let Some(exact) = volume.salvage.withheld.values().map(|age| age.latest).max() {
            if volume
                .past
                .retained
                .iter()
                .any(|at| at.clones > 0 && at.version <= exact)
            {
                return Err(Refused::Conflict(format!(
                    "clones of volume {name} are intact, and read its older data: salvage it, or delete them first"
                )));
            }
            volume.doubt_snapshots();
        }
        volume.config += 1;
        let (incarnation, salvage) = (volume.config, Arc::make_mut(&mut volume.salvage));
        salvage.buried.clear();
        volume.chunks.change(
            std::mem::take(&mut salvage.withheld).into_keys(),
            |chunk, slots| {
                salvage.lost.insert(chunk);
                salvage.uncovered.remove(&chunk);
                for slot in slots {
                    *slot = match slot.state {
                        ReplicaState::InSync => Replica::lost(slot.disk.0, incarnation),
                        _ => Replica::stale(slot.disk.0, incarnation),
                    };
                }
            },
        );
        Ok(())
    }
}
