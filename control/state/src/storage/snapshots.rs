//! The rules for snapshots, restores and clones.
//!
//! * A snapshot is a version that the volume's owner has cut and found stable, in the present generation.
//! * A version is retained while it has a name or a clone. A deleted volume is *kept* while it has a retained version.
//! * Whenever a view goes, the volume is marked unswept. A fork is forgotten only after a sweep has removed all that it
//!   skips.
//! * A restore ends the generation, so that the owner starts again with the new fork.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::history::GAPS_MAX;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::planted::{self, Bug};

use crate::BACKUP_PREFIX;
use crate::ids::{hex_u128, placement};
use crate::storage::owners::GENERATIONS_END;
use crate::{
    Applied, Command, FORMAT_WITH_VERIFICATION, Keep, Origin, Past, Point, Refused, Retained, Schedule,
    State, Volume, is_name,
};
use crate::{FORMAT_WITH_SAFE_DEFAULTS, FORMAT_WITH_SNAPSHOTS};

/// Limit on the retained versions of a volume.
pub const SNAPSHOTS_MAX: usize = 250;
/// So many more are allowed for backups, which must be possible whatever the operator keeps. Since format 13.
const BACKUPS_SPARE: usize = 8;
/// Limit on the snapshots that a schedule keeps.
pub const SCHEDULED_MAX: u32 = 200;
/// Limit on the bases of a clone: its base, the base of that one, and so on.
pub const BASES_MAX: usize = 8;
/// The name of the snapshot of what the last restore has left. Those of earlier restores have a number after it.
pub const BEFORE_RESTORE: &str = "before-restore";
/// How long that snapshot is kept, seconds.
pub(crate) const BEFORE_RESTORE_SECONDS: u64 = 7 * 24 * 3600;
/// The name of the snapshot of an image.
pub const IMAGE_SNAPSHOT: &str = "image";

/// A volume, named so that a command is refused if another one has the name by then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Named {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: u32,
}

/// What to do with volumes that are cut at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum Purpose {
    /// Take a snapshot.
    Take {
        /// Its name.
        name: String,
        /// How long it is kept.
        keep: Keep,
    },
    /// Go back to a snapshot.
    Restore {
        /// Its name.
        name: String,
        /// Keep what is left as [`BEFORE_RESTORE`]. If false, nothing is cut.
        keeps_present: bool,
    },
}

impl Purpose {
    /// Whether the volumes have to be cut.
    pub fn needs_cut(&self) -> bool {
        !matches!(
            self,
            Purpose::Restore {
                keeps_present: false,
                ..
            }
        )
    }
}

/// One volume of [`SnapshotCommand::Cut`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    /// The volume.
    pub volume: Named,
    /// The version of its cut. Without a cut, any version of its present generation.
    pub version: Point,
}

/// A change of snapshots or clones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum SnapshotCommand {
    /// Takes a snapshot of volumes, or restores them: all or none. A repetition has no effect.
    Cut {
        /// What to do.
        purpose: Purpose,
        /// The volumes.
        parts: Vec<Part>,
        /// The present time, seconds since 1970.
        time: u64,
        /// A random number, for the instances of restored volumes.
        #[serde(with = "hex_u128")]
        random: u128,
    },
    /// Deletes a snapshot's name. Its version stays while clones need it.
    Delete {
        /// The volume.
        volume: Named,
        /// The version of the snapshot.
        version: Point,
    },
    /// Deletes a volume and its snapshots.
    DeleteVolume(Named),
    /// Creates a clone.
    Clone {
        /// Its name.
        name: String,
        /// Its base.
        base: Named,
        /// The version of the base.
        version: Point,
        /// See [`Past::until`]. A temporary clone is read-only.
        until: Option<u64>,
        /// See [`Volume::instance`].
        #[serde(with = "hex_u128")]
        instance: u128,
        /// The disks of each chunk.
        #[serde(with = "placement")]
        chunks: Vec<Vec<DiskUuid>>,
    },
    /// Makes a volume that has the snapshot [`IMAGE_SNAPSHOT`] an image.
    MakeImage(Named),
    /// Sets the schedule of volumes.
    Schedule {
        /// The volumes.
        volumes: Vec<Named>,
        /// Their schedule.
        schedule: Schedule,
    },
}

impl Volume {
    /// Forgets the versions that have neither a name nor a clone, and the forks that no view passes.
    fn forget_unused(&mut self) {
        self.config += 1;
        let past = Arc::make_mut(&mut self.past);
        let before = past.retained.len();
        past.retained.retain(|retained| {
            retained.name.is_some() || retained.clones > 0 && !planted::on(Bug::BaseDropped)
        });
        if past.retained.len() < before {
            past.unswept = Some(self.config);
        }
        let history = past.history();
        let mut forks = history.forks.iter();
        past.forks
            .retain(|_| forks.next().is_some_and(|&fork| !history.is_unused(fork)));
        self.release_unchanged();
    }

    /// Records that the owner has swept the volume. Ignored if a view has gone since the sweep began.
    pub(crate) fn swept(&mut self, number: u32, keeps_forks: bool) {
        if self.past.unswept == Some(number) {
            match keeps_forks && !self.past.forks.is_empty() {
                true => Arc::make_mut(&mut self.salvage).keeps_forks = true,
                false => self.forget_forks(),
            }
            Arc::make_mut(&mut self.past).unswept = None;
        }
    }

    /// Forgets the forks that have nothing to skip in a volume that is swept.
    pub(crate) fn forget_forks(&mut self) {
        let past = Arc::make_mut(&mut self.past);
        let history = past.history();
        let mut forks = history.forks.iter();
        past.forks
            .retain(|_| forks.next().is_some_and(|&fork| !history.skips_nothing(fork)));
    }

    /// Notes that the disks may not show the snapshots any more. An image's snapshot goes only with its replicas.
    ///
    /// A stale replica may be in sync now, with the records of forks that the others have swept. Writes must not go into those.
    pub(crate) fn doubt_snapshots(&mut self) {
        if self.salvage.keeps_forks {
            Arc::make_mut(&mut self.past).unswept = Some(self.config);
        }
        if !self.past.retained.is_empty() && !self.past.image {
            let retained = &mut Arc::make_mut(&mut self.past).retained;
            retained.iter_mut().for_each(|retained| retained.doubtful = true);
        }
    }

    fn retain(&mut self, version: Point, name: &str, (time, others): (u64, u32), keep: Keep) {
        let past = Arc::make_mut(&mut self.past);
        past.latest = version;
        let (name, size) = (Some(name.to_owned()), self.size);
        past.retained.push(Retained {
            version,
            name,
            time,
            size,
            keep,
            others,
            clones: 0,
            pinned: false,
            doubtful: false,
        });
    }

    fn unname(&mut self, which: impl Fn(&Retained) -> bool) {
        let retained = Arc::make_mut(&mut self.past).retained.iter_mut();
        retained
            .filter(|retained| which(retained))
            .for_each(|retained| retained.name = None);
    }
}

fn no_snapshot(volume: &str, name: &str) -> Refused {
    Refused::NoSnapshot(format!("{name} of volume {volume}"))
}

impl State {
    pub(crate) fn apply_snapshots(&mut self, command: &SnapshotCommand) -> Result<Applied, Refused> {
        match command {
            SnapshotCommand::Cut {
                purpose,
                parts,
                time,
                random,
            } => self.cut(purpose, parts, *time, *random)?,
            SnapshotCommand::Delete { volume, version } => {
                let past = &self.named(volume)?.past;
                if past.image {
                    return Err(Refused::Conflict(format!(
                        "{0} is an image: delete it with `unibody image delete {0}`",
                        volume.name
                    )));
                }
                if past.at(*version).is_none_or(|retained| retained.name.is_none()) {
                    return Err(Refused::overtaken(&volume.name));
                }
                self.check_no_recovery_point(&volume.name, *version)?;
                if let Some(vm) = self.vm_using(&volume.name)
                    && past.at(*version).and_then(|retained| retained.name.as_deref())
                        == self.undo_snapshot(&volume.name)
                {
                    self.check_restored(vm)?;
                }
                self.check_all_reported()?;
                let volume = self.volume_mut(&volume.name)?;
                volume.unpin(|pinned| pinned == *version);
                volume.unname(|retained| retained.version == *version);
                volume.forget_unused();
            }
            SnapshotCommand::DeleteVolume(volume) => {
                self.named(volume)?;
                self.delete_volume(&volume.name, true)?;
            }
            SnapshotCommand::Clone {
                name,
                base,
                version,
                until,
                instance,
                chunks,
            } => {
                let origin = Origin {
                    volume: base.name.clone(),
                    version: *version,
                };
                self.named(base)?;
                self.create_clone(name, origin, *until, *instance, chunks)?;
            }
            SnapshotCommand::MakeImage(volume) => {
                let found = self.named(volume)?.past.snapshot(IMAGE_SNAPSHOT);
                found.ok_or_else(|| no_snapshot(&volume.name, IMAGE_SNAPSHOT))?;
                self.check_no_vm(&volume.name)?;
                let volume = self.volume_mut(&volume.name)?;
                let past = Arc::make_mut(&mut volume.past);
                (past.image, past.schedule, volume.read_only) = (true, Schedule::default(), true);
                volume.unname(|retained| retained.name.as_deref() != Some(IMAGE_SNAPSHOT));
                Arc::make_mut(&mut volume.past)
                    .retained
                    .iter_mut()
                    .for_each(|retained| retained.keep = Keep::Forever);
                volume.forget_unused();
            }
            SnapshotCommand::Schedule { volumes, schedule } => {
                let kept = schedule.periods().map(|(_, count)| u32::from(count)).iter().sum();
                crate::check_range("the number of scheduled snapshots", kept, 0..=SCHEDULED_MAX)?;
                volumes
                    .iter()
                    .try_for_each(|volume| self.changeable(volume).map(drop))?;
                for volume in volumes {
                    Arc::make_mut(&mut self.volume_mut(&volume.name)?.past).schedule = *schedule;
                }
            }
        }
        Ok(Applied::Done)
    }

    pub(crate) fn named(&self, named: &Named) -> Result<&Volume, Refused> {
        let volume = self.volume(&named.name)?;
        (volume.id == named.id)
            .then_some(volume)
            .ok_or_else(|| Refused::overtaken(&named.name))
    }

    /// A volume that can get snapshots.
    pub(crate) fn changeable(&self, named: &Named) -> Result<&Volume, Refused> {
        let volume = self.named(named)?;
        if let Some(why) = self.why_held(&named.name) {
            return Err(Refused::Conflict(format!("volume {}: {why}", named.name)));
        }
        let what = match &*volume.past {
            Past { kept: true, .. } => "was deleted, and is only kept for its clones",
            Past { image: true, .. } => "is an image, which never changes",
            Past { until: Some(_), .. } => "is a temporary copy of a snapshot",
            _ => return Ok(volume),
        };
        Err(Refused::Conflict(format!(
            "volume {} {what}: make a clone of it, and use that",
            named.name
        )))
    }

    /// Checks everything about a snapshot or restore that does not depend on its cuts.
    ///
    /// # Errors
    /// If the command would be refused.
    pub fn check_purpose(&self, purpose: &Purpose, volumes: &[Named]) -> Result<(), Refused> {
        for (n, named) in volumes.iter().enumerate() {
            let (volume, past) = (&named.name, &self.changeable(named)?.past);
            if volumes[..n].contains(named) {
                return Err(Refused::Invalid(format!("volume {volume} is named twice")));
            }
            if let Purpose::Take { name, .. } = purpose {
                self.check_filled(volume)?;
                self.check_not_in_round(volume, name)?;
                self.vm_using(volume)
                    .map_or(Ok(()), |vm| self.check_restored(vm))?;
            }
            match purpose {
                Purpose::Take { name, .. } if !is_name(name) => return Err(Refused::Name(name.clone())),
                Purpose::Take { name, .. } if name == BEFORE_RESTORE => {
                    return Err(Refused::Invalid(format!(
                        "the name {name} is reserved for what a restore leaves: choose another"
                    )));
                }
                Purpose::Take { name, .. } if past.snapshot(name).is_some() => {
                    return Err(Refused::Conflict(format!(
                        "volume {volume} has a snapshot {name} already: choose another name, or delete that one"
                    )));
                }
                Purpose::Take {
                    name,
                    keep: Keep::Until(_),
                } if self.format >= FORMAT_WITH_VERIFICATION && name.starts_with(BACKUP_PREFIX) => {
                    crate::check_limit(
                        past.retained.len(),
                        SNAPSHOTS_MAX + BACKUPS_SPARE,
                        "snapshots of a volume, counting those of backups",
                    )?
                }
                Purpose::Take { .. } => crate::check_limit(
                    past.retained.len(),
                    SNAPSHOTS_MAX,
                    "snapshots of a volume, counting deleted ones that have clones",
                )?,
                Purpose::Restore { name, .. } => self.check_restore(named, name)?,
            }
        }
        Ok(())
    }

    fn check_restore(&self, named: &Named, name: &str) -> Result<(), Refused> {
        let (record, volume) = (self.named(named)?, &named.name);
        let snapshot = record
            .past
            .snapshot(name)
            .ok_or_else(|| no_snapshot(volume, name))?;
        let user = self
            .vm_using(volume)
            .filter(|vm| self.vms[*vm].node.is_some() || self.vms[*vm].spec.run);
        let why = if let Some(vm) = user {
            format!("VM {vm} uses volume {volume}: stop it first, with `unibody vm stop {vm}`")
        } else if snapshot.doubtful {
            format!(
                "snapshot {name} may have changed, because the control state was restored from a backup or older data was accepted: check a clone of it (`unibody volume clone {volume} NEW --snapshot {name}`), and use that"
            )
        } else if record.past.history().path(snapshot.version.version()).count() >= GAPS_MAX {
            format!(
                "snapshot {name} of volume {volume} follows {GAPS_MAX} restores whose abandoned states are still kept: delete the snapshots that these restores have left behind, wait until their space is freed, and try again. A restore with --discard leaves none"
            )
        } else if record.generation + 3 >= GENERATIONS_END {
            return Err(Refused::Generations(volume.clone()));
        } else {
            return crate::check_limit(
                record.past.retained.len(),
                2 * SNAPSHOTS_MAX,
                "retained versions of a volume",
            );
        };
        Err(Refused::Conflict(why))
    }

    fn cut(&mut self, purpose: &Purpose, parts: &[Part], time: u64, random: u128) -> Result<(), Refused> {
        // The proposer withdraws its cuts after a refusal, so a repeated command must not be refused.
        let is_done = |part: &Part| {
            self.named(&part.volume)
                .is_ok_and(|volume| volume.past.at(part.version).is_some())
        };
        if purpose.needs_cut() && parts.iter().any(is_done) {
            return Ok(());
        }
        let volumes: Vec<_> = parts.iter().map(|part| part.volume.clone()).collect();
        self.check_purpose(purpose, &volumes)?;
        for Part {
            volume: named,
            version,
        } in parts
        {
            let volume = self.named(named)?;
            let is_present = version.version().generation().0 == volume.generation;
            if !is_present
                || purpose.needs_cut() && (volume.owner.is_none() || *version <= volume.past.latest)
            {
                return Err(Refused::overtaken(&named.name));
            }
        }
        let instant = (time, parts.len().saturating_sub(1) as u32);
        let earlier = self.name_for_earlier_restore(&volumes);
        for (part, n) in parts.iter().zip(0..) {
            let volume = self.volume_mut(&part.volume.name)?;
            match purpose {
                Purpose::Take { name, keep } => volume.retain(part.version, name, instant, *keep),
                Purpose::Restore { name, keeps_present } => {
                    let from = volume
                        .past
                        .snapshot(name)
                        .expect("the snapshot was checked")
                        .version;
                    if *keeps_present {
                        let all = Arc::make_mut(&mut volume.past).retained.iter_mut();
                        for retained in all.filter(|one| one.name.as_deref() == Some(BEFORE_RESTORE)) {
                            retained.name.clone_from(&earlier);
                        }
                        volume.retain(
                            part.version,
                            BEFORE_RESTORE,
                            instant,
                            Keep::Until(time.saturating_add(BEFORE_RESTORE_SECONDS)),
                        );
                    }
                    // An owner takes the very next generation for a renewal of its own.
                    volume.generation += 2;
                    volume.instance = random.wrapping_add(n);
                    let past = Arc::make_mut(&mut volume.past);
                    past.forks.push((volume.generation, from));
                    past.unswept = Some(volume.config + 1);
                }
            }
            volume.forget_unused();
        }
        if let Purpose::Restore { name, .. } = purpose {
            self.renew_generations(&volumes, name, random);
        }
        Ok(())
    }

    /// The name that [`BEFORE_RESTORE`] gets in these volumes at their next restore. Before format 28 it is deleted.
    fn name_for_earlier_restore(&self, volumes: &[Named]) -> Option<String> {
        let is_free = |name: &String| {
            (volumes.iter()).all(|volume| self.volumes[&volume.name].past.snapshot(name).is_none())
        };
        let mut names = (1..).map(|number| format!("{BEFORE_RESTORE}-{number}"));
        names
            .find(is_free)
            .filter(|_| self.format >= FORMAT_WITH_SAFE_DEFAULTS)
    }

    fn create_clone(
        &mut self,
        name: &str,
        origin: Origin,
        until: Option<u64>,
        instance: u128,
        chunks: &[Vec<DiskUuid>],
    ) -> Result<(), Refused> {
        let base = self.volume(&origin.volume)?;
        let retained = base
            .past
            .at(origin.version)
            .ok_or_else(|| Refused::overtaken(&origin.volume))?;
        // A temporary clone may exceed the depth limit by one, so that the snapshots of every volume can be read.
        if self.bases_of(base).count() >= BASES_MAX + usize::from(until.is_some()) {
            return Err(Refused::Conflict(format!(
                "volume {} is a clone of clones, {BASES_MAX} deep: copy it with `unibody volume export` and `unibody volume create --from`, and clone the copy",
                origin.volume
            )));
        }
        self.create_volume(&Command::CreateVolume {
            name: name.to_owned(),
            size: retained.size,
            mirror: until
                .and(chunks.first())
                .map_or(base.mirror, |disks| disks.len() as u32),
            stripe_unit: base.stripe_unit,
            stripe_width: base.stripe_width,
            read_only: until.is_some(),
            instance,
            chunks: chunks.to_vec(),
        })?;
        let base = self.volume_mut(&origin.volume)?;
        // Further clones change nothing for the owner of the base, or for the other clones.
        base.config += u32::from(!base.past.has_clones());
        let mut retained = Arc::make_mut(&mut base.past).retained.iter_mut();
        retained
            .find(|retained| retained.version == origin.version)
            .expect("the version was checked")
            .clones += 1;
        self.volume_mut(name)?.past = Arc::new(Past {
            base: Some(origin),
            until,
            ..Past::default()
        });
        Ok(())
    }

    /// Removes a volume, or keeps it for its clones. Bases that only it has needed go too.
    pub(crate) fn remove_volume(&mut self, name: &str) {
        self.unfollow(name);
        let mut next = Some(name.to_owned());
        while let Some(name) = next.take()
            && let Some(volume) = self.volumes.remove(&name)
        {
            if volume.past.has_clones() {
                return self.keep_volume(&name, Arc::unwrap_or_clone(volume));
            }
            let Some(origin) = &volume.past.base else { return };
            let Ok(base) = self.volume_mut(&origin.volume) else {
                return;
            };
            let mut retained = Arc::make_mut(&mut base.past).retained.iter_mut();
            let Some(retained) = retained.find(|retained| retained.version == origin.version) else {
                return;
            };
            retained.clones -= 1;
            if retained.clones == 0 {
                base.forget_unused();
            }
            next = (base.past.kept && base.past.retained.is_empty()).then(|| origin.volume.clone());
        }
    }

    fn keep_volume(&mut self, name: &str, mut volume: Volume) {
        let key = format!("#{}", volume.id);
        volume.unname(|_| true);
        let past = Arc::make_mut(&mut volume.past);
        (past.kept, past.image, past.until, past.schedule) = (true, false, None, Schedule::default());
        past.unswept = Some(volume.config + 1);
        volume.read_only = true;
        volume.forget_unused();
        self.volumes.insert(key.clone(), Arc::new(volume));
        self.rebase_clones(name, &key);
    }

    /// Checks the invariants of snapshots and clones.
    pub(crate) fn check_pasts(&self) -> Result<(), String> {
        let mut clones = std::collections::BTreeMap::new();
        for origin in self
            .volumes
            .values()
            .filter_map(|volume| volume.past.base.as_ref())
        {
            *clones.entry((&origin.volume, origin.version)).or_insert(0) += 1;
        }
        for (name, volume) in self
            .volumes
            .iter()
            .filter(|(_, volume)| *volume.past != Past::default())
        {
            let (past, fail) = (&volume.past, |why: &str| Err(format!("volume {name}: {why}")));
            let history = past.history();
            let is_known = |version: Point| {
                version <= past.latest && version.version().generation().0 <= volume.generation
            };
            let is_ordered =
                history.retained.is_sorted_by(|a, b| a < b) && past.forks.is_sorted_by(|a, b| a.0 < b.0);
            let is_fork = |&(start, from): &(u32, Point)| {
                start <= volume.generation && from.version().generation().0 < start
            };
            if self.format < FORMAT_WITH_SNAPSHOTS
                || !is_ordered
                || !is_known(past.latest)
                || !past
                    .retained
                    .iter()
                    .all(|retained| is_known(retained.version) && retained.size <= volume.size)
                || !past.forks.iter().all(is_fork)
                || history.views().any(|view| history.path(view).count() > GAPS_MAX)
            {
                return fail("impossible snapshots or forks");
            }
            for retained in &past.retained {
                let counted =
                    clones.remove(&(name, retained.version)).unwrap_or(0) + u32::from(retained.pinned);
                if counted != retained.clones || retained.name.is_none() && counted == 0 {
                    return fail("a retained version has another number of clones, or is not needed");
                }
            }
            let bases = || self.bases_of(volume).take(BASES_MAX + 2);
            if bases().count() > BASES_MAX + 1
                || bases().any(|(base, _)| base.geometry() != volume.geometry())
            {
                return fail("it has too many bases, or one that is striped differently");
            }
        }
        match clones.first_key_value() {
            Some(((name, _), _)) => Err(format!(
                "a clone is based on a version that volume {name} does not retain"
            )),
            None => Ok(()),
        }
    }
}
