//! An operator who takes, deletes and restores snapshots, and moves the guest to clones, while all faults go on.
//!
//! A snapshot has a checker of its own: that of the guest's volume, frozen at the cut. A restore or a clone gives the guest that
//! checker. The bases of the guest's volume keep their owners, which heal and sweep them.

use std::collections::BTreeMap;

use unibody_dataplane::config::VolumeConfig;
use unibody_dataplane::ids::{BlockMask, Version};
use unibody_dataplane::mirror::{self, Mirror};
use unibody_dataplane::replica::{Reply, Request};
use unibody_state::{Command, Keep, Named, Part, Point, Purpose, SnapshotCommand, planner};

use super::World;
use super::event::{Cut, Event};
use crate::checker::Checker;
use crate::sim::common::buffer::Buffer;
use crate::sim::common::profile::{Damage, Profile};
use crate::sim::common::random::Random;
use crate::sim::common::run::{Checked, note};

/// The owner in the tag of a request that checks a view.
pub(super) const VIEWER: u64 = u64::MAX - 1;
/// Most snapshots of a volume, and most bases.
const SNAPSHOTS_MAX: usize = 4;
const BASES_MAX: usize = 2;
/// The operator stops after so many snapshots.
const TAKEN_MAX: u32 = 25;
/// The disks have room for so many records of each extent.
pub(super) const RECORDS: u64 = 32;

/// The profile of a seed, with snapshots.
pub(super) fn profile(seed: u64) -> Profile {
    let profile = Profile::draw(seed);
    let is_small = profile.disk_bytes < 8 << 20;
    Profile {
        snapshots: Random::new(!seed).pick(&[3, 10, 30, 100, 400]),
        disk_bytes: if is_small {
            profile.disk_bytes
        } else {
            profile.disk_bytes.max(((profile.spread + 1) * RECORDS * 2) << 16)
        },
        older: 0,
        content: profile.content.with_snapshots(),
        ..profile
    }
}

/// What a retained version must show.
pub(super) struct View {
    pub(super) checker: Checker,
    /// The volume's configuration when the first clone of the version was made. The owner of a clone may know no newer one.
    pub(super) cloned: Option<VolumeConfig>,
    /// The write that each sector was found to have, after healing.
    pub(super) found: BTreeMap<u64, u64>,
}

/// A base of the guest's volume.
struct Base {
    name: String,
    mirror: Option<Mirror>,
    rests: Option<u64>,
    /// As [`Snapshots::told`], for its own bases.
    told: Vec<(u32, u32)>,
}

/// The state of the operator and of the checks.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The cuts of the present owner that are not stable yet.
    cuts: Vec<Cut>,
    /// By the number of the volume and the version.
    pub(super) views: BTreeMap<(u32, Version), View>,
    bases: Vec<Base>,
    /// The first snapshot is cloned at once.
    pub(super) clones_early: bool,
    /// The numbers and configurations of the bases that the guest's owner was told of.
    told: Vec<(u32, u32)>,
    names: u32,
    /// The number of the guest's operations at the last request, and the mean time until the next one.
    ops: u64,
    pause: u64,
    /// The reads of views, by their number, and their answers that are not handled yet.
    pub(super) reads: Vec<ViewRead>,
    pub(super) answers: Vec<(u32, Reply)>,
}

/// A read of one extent of a view.
pub(super) struct ViewRead {
    /// The view: the number of its volume, and its version.
    pub(super) view: (u32, Version),
    /// The first block, in the volume.
    pub(super) block: u64,
    /// Which base is read, counted from one, and the blocks that were absent above it.
    pub(super) level: usize,
    pub(super) wanted: BlockMask,
    /// The request for the column beneath the replica that is being read, and its disk if it is whole.
    pub(super) beneath: Option<
        Option<(
            unibody_dataplane::ids::DiskUuid,
            unibody_dataplane::replica::Header,
            Request,
        )>,
    >,
    /// Picks the replica.
    pub(super) choice: usize,
    pub(super) begun: u64,
    /// It is kept until the end of the run, since a disk that was killed may still write to it.
    pub(super) memory: Buffer,
    pub(super) is_over: bool,
}

impl Snapshots {
    pub(super) fn crashed(&mut self) {
        self.cuts.clear();
        self.bases.iter_mut().for_each(|base| base.mirror = None);
    }

    /// The owners of the bases.
    pub(super) fn owners(&self) -> impl Iterator<Item = &Mirror> {
        self.bases.iter().filter_map(|base| base.mirror.as_ref())
    }
}

impl World {
    /// Runs `work` with a base and its owner in the place of the guest's volume and its owner.
    pub(super) fn as_base(&mut self, n: usize, work: impl FnOnce(&mut World) -> Checked) -> Checked {
        let swap = |world: &mut World| {
            let base = &mut world.snapshots.bases[n];
            std::mem::swap(&mut world.name, &mut base.name);
            std::mem::swap(&mut world.mirror, &mut base.mirror);
            std::mem::swap(&mut world.rests, &mut base.rests);
            world.owner ^= (n as u64 + 1) << 32;
        };
        swap(self);
        let checked = work(self);
        swap(self);
        checked
    }

    pub(super) fn is_base(&self) -> bool {
        self.owner >> 32 != 0
    }

    /// Runs `work` for each volume.
    pub(super) fn for_owners(&mut self, work: impl Fn(&mut World) -> Checked) -> Checked {
        (0..self.snapshots.bases.len()).try_for_each(|n| self.as_base(n, &work))?;
        work(self)
    }

    /// Calls all owners.
    pub(super) fn mirrors(&mut self, call: impl Fn(&mut Mirror, &mut Vec<mirror::Effect>)) -> Checked {
        self.for_owners(|world| world.mirror(&call))
    }

    /// The configurations of all volumes.
    pub(super) fn configs(&self) -> Vec<VolumeConfig> {
        self.control
            .volumes
            .values()
            .map(|volume| volume.to_config())
            .collect()
    }

    fn named(&self) -> Named {
        Named {
            name: self.name.clone(),
            id: self.control.volumes[&self.name].id,
        }
    }

    /// Applies a command. Returns whether it was accepted.
    fn apply(&mut self, command: SnapshotCommand) -> Result<bool, String> {
        let outcome = self.control.apply(&Command::Snapshots(command.clone()));
        note!(self, "{command:x?}: {outcome:?}");
        self.control.check()?;
        self.forget_views();
        Ok(outcome.is_ok())
    }

    /// Forgets the views of versions that are not retained.
    pub(super) fn forget_views(&mut self) {
        let is_retained = |&(id, version): &(u32, Version)| {
            let mut volumes = self.control.volumes.values();
            volumes.any(|volume| {
                volume.id == id
                    && volume
                        .past
                        .retained
                        .iter()
                        .any(|there| there.version.0 == version.0)
            })
        };
        self.snapshots.views.retain(|key, _| is_retained(key));
    }

    pub(super) fn reconfigure(&mut self) -> Checked {
        let config = self.config();
        // A renewal of the generation brings the configuration along.
        self.mirror(|mirror, out| {
            if config.generation == mirror.config().generation {
                mirror.reconfigured(config, out);
            }
        })
    }

    fn reconfigure_soon(&mut self) {
        let (delay, owner) = (self.random.below(self.profile.decision), self.owner);
        self.after(delay, Event::Reconfigure { owner });
    }

    /// Tells the guest's owner of its bases: with `now` at once, or else some time after they have changed.
    pub(super) fn tell_bases(&mut self, now: bool) -> Checked {
        (1..self.snapshots.bases.len()).try_for_each(|n| self.tell_base(n, now))?;
        let volume = &self.control.volumes[&self.name];
        let numbers = self.control.base_numbers(volume);
        if numbers.is_empty() || !now && (numbers == self.snapshots.told || !self.random.one_in(10)) {
            return Ok(());
        }
        self.snapshots.told = numbers;
        let bases = self.control.base_configs(volume);
        self.mirror(|mirror, out| mirror.set_bases(bases, out))
    }

    /// Tells the owner of a base of its own bases, if they have changed or it `is_new`.
    fn tell_base(&mut self, n: usize, is_new: bool) -> Checked {
        let base = &mut self.snapshots.bases[n];
        let volume = &self.control.volumes[&base.name];
        let told = std::mem::replace(&mut base.told, self.control.base_numbers(volume));
        if told == base.told && !is_new {
            return Ok(());
        }
        let bases = self.control.base_configs(volume);
        self.as_base(n, |world| {
            world.mirror(|mirror, out| mirror.set_bases(bases, out))
        })
    }

    /// The operator's next request.
    pub(super) fn operate(&mut self) -> Checked {
        self.make_room()?;
        if !self.faulty {
            self.after(2_000_000, Event::Snapshots);
            return Ok(());
        }
        // The operator slows down while the guest pauses.
        let is_idle = std::mem::replace(&mut self.snapshots.ops, self.stats.ops) == self.stats.ops;
        self.snapshots.pause = if is_idle {
            (2 * self.snapshots.pause).clamp(1, 400)
        } else {
            self.profile.snapshots
        };
        let delay = self.random.below(2_000 * self.snapshots.pause);
        self.after(delay, Event::Snapshots);
        self.read_some_view()?;
        let past = &self.control.volumes[&self.name].past;
        let names: Vec<_> = past
            .snapshots()
            .map(|(name, retained)| (name.to_owned(), retained.version))
            .collect();
        let chosen = names.get(self.random.below(names.len() as u64) as usize).cloned();
        // A guest that is restarted all the time does little.
        // It is killed for that, and after a kill rot in all copies cannot be told from a torn write.
        let is_rare =
            self.random.one_in(1 + 200 / self.snapshots.pause) && self.profile.damage != Damage::Beyond;
        let wants_clone = self.snapshots.clones_early
            && self.snapshots.bases.is_empty()
            && self.profile.damage != Damage::Beyond;
        match (self.random.below(12), chosen) {
            (_, Some((_, version))) if wants_clone => self.go_to_clone(version),
            _ if self.snapshots.names >= TAKEN_MAX => Ok(()),
            (0..=4, _) if names.len() + self.snapshots.cuts.len() < SNAPSHOTS_MAX => self.take(),
            (5..=7, Some((_, version))) => self.delete(version),
            (8, Some((name, _))) if is_rare => self.cut(Purpose::Restore {
                name,
                keeps_present: true,
            }),
            (9, Some((name, _))) if is_rare => {
                let version = Version::new(self.config().generation, 0);
                let (purpose, checker) = (
                    Purpose::Restore {
                        name,
                        keeps_present: false,
                    },
                    Checker::default(),
                );
                self.commit(
                    self.owner,
                    Cut {
                        volume: self.named(),
                        version,
                        purpose,
                        checker,
                    },
                )
            }
            (10, Some((_, version))) if is_rare && self.snapshots.bases.len() < BASES_MAX => {
                self.go_to_clone(version)
            }
            (11, _) if !self.snapshots.bases.is_empty() => {
                let n = self.random.below(self.snapshots.bases.len() as u64) as usize;
                self.as_base(n, |world| {
                    let first = world.control.volumes[&world.name]
                        .past
                        .snapshots()
                        .next()
                        .map(|(_, first)| first.version);
                    first.map_or(Ok(()), |version| world.delete(version))?;
                    world.reconfigure()
                })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn take(&mut self) -> Checked {
        self.snapshots.names += 1;
        let keep = self.random.pick(&[Keep::Forever, Keep::Forever, Keep::Until(1)]);
        self.cut(Purpose::Take {
            name: format!("s{}", self.snapshots.names),
            keep,
        })
    }

    /// Makes a cut whose commit gets lost. The volume must have unflushed writes, or the cut is stable at once.
    pub(super) fn take_in_vain(&mut self) -> Checked {
        self.take()?;
        self.snapshots
            .cuts
            .iter_mut()
            .for_each(|cut| cut.volume.name.clear());
        Ok(())
    }

    pub(super) fn delete(&mut self, version: Point) -> Checked {
        self.count("snapshot deleted");
        self.apply(SnapshotCommand::Delete {
            volume: self.named(),
            version,
        })?;
        if !self.is_base() {
            self.reconfigure_soon();
        }
        Ok(())
    }

    fn cut(&mut self, purpose: Purpose) -> Checked {
        self.clock += 1;
        let (volume, checker) = (self.named(), self.checker.frozen(self.clock));
        self.snapshots.cuts.push(Cut {
            volume,
            version: Version::ZERO,
            purpose,
            checker,
        });
        let (door, clock, mut made) = (self.random.one_in(4), self.clock, None);
        self.mirror(|mirror, out| made = mirror.cut(door, out))?;
        note!(self, "cut {made:x?} at {}", self.clock);
        if let Some(version) = made.filter(|_| door) {
            let (owner, limit) = (self.owner, self.random.pick(&[1_000, 200_000]));
            let delay = self.random.below(limit);
            self.after(
                delay,
                Event::OpenDoor {
                    owner,
                    version,
                    clock,
                },
            );
        }
        // It is gone if it was stable at once.
        match (
            self.snapshots
                .cuts
                .last_mut()
                .filter(|cut| cut.version == Version::ZERO),
            made,
        ) {
            (Some(cut), Some(version)) => cut.version = version,
            (Some(_), None) => drop(self.snapshots.cuts.pop()),
            (None, _) => {}
        }
        Ok(())
    }

    /// Opens a door. If it has stayed closed, no write that followed its cut may have been acknowledged: the guest could
    /// have written to another volume of the same snapshot since.
    pub(super) fn open_door(&mut self, version: Version, clock: u64) -> Checked {
        let (has_passed, mut was_closed) = (self.checker.has_acked_since(clock), false);
        self.mirror(|mirror, out| was_closed = mirror.open_door(version, out))?;
        self.count(if was_closed {
            "door stayed closed"
        } else {
            "door opened by itself"
        });
        match was_closed && has_passed {
            true => Err(format!("a write has passed the door of cut {version:x?}")),
            false => Ok(()),
        }
    }

    /// Deletes the expiring snapshots if writes wait for room, as the leader does.
    fn make_room(&mut self) -> Checked {
        if !self.mirror.as_ref().is_some_and(Mirror::waits_for_room) {
            return Ok(());
        }
        self.count("write waited for room");
        let past = &self.control.volumes[&self.name].past;
        let expiring = past
            .snapshots()
            .rfind(|(_, retained)| retained.keep != Keep::Forever);
        let version = expiring.map(|(_, retained)| retained.version);
        version.map_or(Ok(()), |version| self.delete(version))
    }

    /// Sends a cut that the owner has reported on its way.
    pub(super) fn stable(&mut self, version: Version) {
        let mut cuts = self.snapshots.cuts.iter();
        let at = cuts.position(|cut| cut.version == version || cut.version == Version::ZERO);
        let cut = Box::new(Cut {
            version,
            ..self
                .snapshots
                .cuts
                .remove(at.expect("the cut should have been made"))
        });
        let (delay, owner) = (
            self.message_delay() + self.random.below(self.profile.decision),
            self.owner,
        );
        self.after(delay, Event::Commit { owner, cut });
    }

    /// Commits a cut. Its owner may have ended.
    pub(super) fn commit(&mut self, owner: u64, cut: Cut) -> Checked {
        let Cut {
            volume,
            version,
            purpose,
            checker,
        } = cut;
        if volume.name != self.name {
            return Ok(());
        }
        let restored = match &purpose {
            Purpose::Take { .. } => None,
            Purpose::Restore { name, .. } => self.control.volumes[&self.name]
                .past
                .snapshot(name)
                .map(|snapshot| snapshot.version),
        };
        let restored = restored.map(|version| {
            self.snapshots.views[&(volume.id, version.version())]
                .checker
                .clone()
        });
        let (id, is_cut, parts) = (
            volume.id,
            purpose.needs_cut(),
            vec![Part {
                volume,
                version: Point(version.0),
            }],
        );
        let is_given_up = is_cut && self.faulty && self.random.one_in(8);
        if is_given_up
            || !self.apply(SnapshotCommand::Cut {
                purpose,
                parts,
                time: 0,
                random: 1,
            })?
        {
            self.count("cut withdrawn");
            return match owner == self.owner {
                true => self.mirror(|mirror, out| mirror.withdraw_cut(version, out)),
                false => Ok(()),
            };
        }
        if is_cut {
            self.count("snapshot taken");
            self.snapshots.views.insert(
                (id, version),
                View {
                    checker,
                    cloned: None,
                    found: BTreeMap::new(),
                },
            );
        }
        match restored {
            Some(checker) => {
                self.count("snapshot restored");
                self.restart_guest(&checker)
            }
            None => {
                self.reconfigure_soon();
                Ok(())
            }
        }
    }

    /// Ends the data plane and the guest. The next guest expects what a snapshot shows.
    fn restart_guest(&mut self, checker: &Checker) -> Checked {
        self.crash(false, true)?;
        self.clock += 1;
        self.checker = checker.frozen(self.clock);
        Ok(())
    }

    /// Clones a snapshot, and moves the guest to the clone. The base may be deleted, and is kept then.
    fn go_to_clone(&mut self, version: Point) -> Checked {
        let Ok(chunks) = planner::plan_chunks(&self.control, self.profile.chunks(), self.profile.mirror)
        else {
            return Ok(());
        };
        let (base, name) = (self.named(), format!("{}c", self.name));
        let clone = SnapshotCommand::Clone {
            name: name.clone(),
            base: base.clone(),
            version,
            until: None,
            instance: 1,
            chunks,
        };
        if !self.apply(clone)? {
            return Err("the control state refused a clone".into());
        }
        self.count("guest moved to a clone");
        let config = self.config();
        let view = self
            .snapshots
            .views
            .get_mut(&(base.id, version.version()))
            .expect("a snapshot has a view");
        view.cloned = Some(config);
        let checker = view.checker.clone();
        self.restart_guest(&checker)?;
        let mut key = std::mem::replace(&mut self.name, name);
        if self.random.one_in(2) {
            self.count("base kept");
            key = format!("#{}", base.id);
            self.apply(SnapshotCommand::DeleteVolume(base))?;
        }
        self.snapshots.bases.push(Base {
            name: key,
            mirror: None,
            rests: None,
            told: Vec::new(),
        });
        self.code_new_volume()
    }
}
