//! Standbys: copies of another site's VMs, which follow their backups. Since format 22.
//!
//! * A standby's *recovery point* names a snapshot of each volume. One command replaces it as a whole, so it is always one instant
//!   of the VM. Neither its snapshots nor their volumes can be deleted, and no other VM can get them.
//! * The volumes themselves may be between two backups. So a VM with the standby's name does not run, its schedules pause, and
//!   only the standby takes snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    Ancestry, Applied, DEFINITION_MAX, Keep, Point, Refused, State, VM_VOLUMES_MAX, VMS_MAX, check_limit,
    check_range, is_name,
};

/// The beginning of the names of a standby's snapshots. 16 hexadecimal digits follow.
pub const STANDBY_PREFIX: &str = "standby-";
/// The kind of the tasks that users submit for standbys.
pub const STANDBY_TASK: &str = "standby";
/// The kind of those that the leader submits when there is a new backup.
pub const STANDBY_ROUND: &str = "standby-round";

/// How a standby follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbySettings {
    /// The location of the repository.
    pub repository: String,
    /// A recovery point that is older raises an alert. Seconds.
    pub lag_max: u32,
    /// The number of copies of new volumes. Without it, as at the other site.
    pub mirror: Option<u32>,
}

/// One instant of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPoint {
    /// The backup with the same content. Without one, it is the VM as it last ran here.
    pub backup: Option<String>,
    /// The site that has made it.
    pub site: Option<String>,
    /// The instant, seconds since 1970.
    pub time: u64,
    /// The definition of the VM, as TOML.
    pub definition: String,
    /// The snapshot of each volume.
    pub snapshots: BTreeMap<String, String>,
    /// Its place among the backups of its VM. Since format 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestry: Option<Box<Ancestry>>,
}

/// A standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Standby {
    /// How it follows.
    pub settings: StandbySettings,
    /// What a failover would start.
    pub point: Option<RecoveryPoint>,
    /// The volumes that it may overwrite: those of the point, of earlier ones, and of a round that has not finished.
    pub volumes: BTreeSet<String>,
    /// The VM is being handed over to another site. It follows nothing until its last backup is made.
    pub is_leaving: bool,
}

/// A change of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum StandbyCommand {
    /// Creates it, or changes its settings. A VM with its name must be stopped.
    Follow(StandbySettings),
    /// The same for a VM that is being handed over.
    Leave(StandbySettings),
    /// Gives it a new volume, which then outlasts a round that fails.
    Own(String),
    /// Replaces its recovery point.
    Advance(RecoveryPoint),
    /// Gives it the name that its VM has got at the other site. No VM of this site may have either name.
    Rename(String),
    /// Removes it. Its volumes stay.
    End {
        /// Starts its VM.
        start: bool,
    },
}

impl State {
    /// The standby with this name.
    pub fn standby(&self, name: &str) -> Result<&Standby, Refused> {
        let found = self.standbys.get(name).map(Arc::as_ref);
        found.ok_or_else(|| Refused::Absent(format!("standby {name}: see `unibody standby list`")))
    }

    /// Whether a failover could restore all snapshots of a point. A rescue or a salvage can make them doubtful.
    pub fn is_intact(&self, point: &RecoveryPoint) -> bool {
        point.snapshots.iter().all(|(volume, name)| {
            let snapshot = self
                .volumes
                .get(volume)
                .and_then(|volume| volume.past.snapshot(name));
            snapshot.is_some_and(|snapshot| !snapshot.doubtful && snapshot.keep == Keep::Forever)
        })
    }

    /// A volume of a point that has lost data, itself or in a base, if there is one.
    pub fn damaged_in<'a>(&self, point: &'a RecoveryPoint) -> Option<&'a String> {
        // Older formats do not record that a run has written over the damage of a base.
        let judged = if self.format < crate::FORMAT_WITH_SAFE_DEFAULTS {
            1
        } else {
            usize::MAX
        };
        let is_damaged = |name: &&String| {
            self.with_unmended_bases(name)
                .take(judged)
                .any(|(_, volume)| volume.is_damaged())
        };
        point.snapshots.keys().find(is_damaged)
    }

    /// Whether a failover would start a point with all its data.
    pub fn is_ready(&self, point: &RecoveryPoint) -> bool {
        self.is_intact(point) && self.damaged_in(point).is_none()
    }

    /// The standby that may overwrite a volume.
    pub fn follower_of(&self, volume: &str) -> Option<(&str, &Standby)> {
        let found = self
            .standbys
            .iter()
            .find(|(_, standby)| standby.volumes.contains(volume));
        found.map(|(name, standby)| (&**name, &**standby))
    }

    /// The snapshot of a volume that is part of a recovery point.
    pub(crate) fn recovery_snapshot(&self, volume: &str) -> Option<&String> {
        self.follower_of(volume)?.1.point.as_ref()?.snapshots.get(volume)
    }

    /// The volume was deleted.
    pub(crate) fn unfollow(&mut self, volume: &str) {
        if let Some(name) = self.follower_of(volume).map(|(name, _)| name.to_owned()) {
            Arc::make_mut(&mut self.standbys)
                .entry(name)
                .and_modify(|standby| _ = Arc::make_mut(standby).volumes.remove(volume));
        }
    }

    /// Refuses a snapshot that could be between two backups.
    pub(crate) fn check_not_in_round(&self, volume: &str, snapshot: &str) -> Result<(), Refused> {
        match self
            .follower_of(volume)
            .filter(|(_, standby)| !standby.is_leaving && !snapshot.starts_with(STANDBY_PREFIX))
        {
            None => Ok(()),
            Some((name, _)) => Err(Refused::Conflict(format!(
                "volume {volume} belongs to the standby {name}, and may be between two backups: `unibody standby test {name}` makes a consistent clone"
            ))),
        }
    }

    /// Refuses a volume of a standby, unless that has the name `except`.
    pub(crate) fn check_not_followed(&self, volume: &str, except: Option<&str>) -> Result<(), Refused> {
        match self.follower_of(volume).filter(|(name, _)| Some(*name) != except) {
            None => Ok(()),
            Some((name, _)) => Err(Refused::Conflict(format!(
                "volume {volume} belongs to the standby {name}: run `unibody standby delete {name}` first"
            ))),
        }
    }

    pub(crate) fn check_no_recovery_point(&self, volume: &str, version: Point) -> Result<(), Refused> {
        let snapshot = self
            .recovery_snapshot(volume)
            .and_then(|name| self.volumes.get(volume)?.past.snapshot(name));
        match snapshot.is_some_and(|snapshot| snapshot.version == version) {
            true => self.check_not_followed(volume, None),
            false => Ok(()),
        }
    }

    pub(crate) fn check_no_standby(&self, vm: &str) -> Result<(), Refused> {
        match self.standbys.contains_key(vm) {
            false => Ok(()),
            true => Err(Refused::Conflict(format!(
                "VM {vm} is a standby for another site: `unibody standby fail-over {vm}` starts it here"
            ))),
        }
    }

    fn check_may_follow(&self, name: &str, volume: &str) -> Result<(), Refused> {
        self.volume(volume)?;
        self.check_finished(volume)?;
        self.check_not_followed(volume, Some(name))?;
        if self.vm_using(volume).is_some_and(|vm| vm != name) {
            self.check_no_vm(volume)?;
        }
        Ok(())
    }

    fn check_point(&self, name: &str, point: &RecoveryPoint) -> Result<(), Refused> {
        check_range(
            "the length of a definition",
            point.definition.len(),
            1..=DEFINITION_MAX,
        )?;
        check_range("the number of volumes", point.snapshots.len(), 1..=VM_VOLUMES_MAX)?;
        point.ancestry.iter().try_for_each(|ancestry| ancestry.check())?;
        point
            .snapshots
            .keys()
            .try_for_each(|volume| self.check_may_follow(name, volume))?;
        self.is_intact(point)
            .then_some(())
            .ok_or_else(|| Refused::overtaken(name))
    }

    fn rename_standby(&mut self, name: &str, to: &str) -> Result<Applied, Refused> {
        let standby = self.standby(name)?.clone();
        self.check_no_standby(to)?;
        if !is_name(to) {
            return Err(Refused::Name(to.into()));
        }
        // The standby keeps a VM with its name from starting.
        if let Some(vm) = [name, to].into_iter().find(|vm| self.vms.contains_key(*vm)) {
            return Err(Refused::VmExists(vm.into()));
        }
        self.put_standby(name, None);
        self.put_standby(to, Some(standby));
        Ok(Applied::Done)
    }

    fn put_standby(&mut self, name: &str, new: Option<Standby>) {
        let (standbys, is_standby) = (Arc::make_mut(&mut self.standbys), new.is_some());
        standbys.remove(name);
        standbys.extend(new.map(|new| (name.to_owned(), new.into())));
        let schedules = Arc::make_mut(&mut self.backups).schedules.iter_mut();
        for schedule in schedules.filter(|one| one.job.vm && one.job.name == name) {
            (schedule.paused, schedule.last) = (is_standby, None);
        }
    }

    pub(crate) fn apply_standby(&mut self, name: &str, command: &StandbyCommand) -> Result<Applied, Refused> {
        let new = match command {
            StandbyCommand::Rename(to) => return self.rename_standby(name, to),
            StandbyCommand::Follow(settings) | StandbyCommand::Leave(settings) => {
                let old = self.standbys.get(name);
                self.backups.repository(&settings.repository)?;
                self.check_restored(name)?;
                check_limit(
                    self.standbys.len() - usize::from(old.is_some()),
                    VMS_MAX,
                    "standbys",
                )?;
                if !is_name(name) {
                    return Err(Refused::Name(name.into()));
                }
                if self
                    .vms
                    .get(name)
                    .is_some_and(|vm| vm.spec.run || vm.node.is_some())
                {
                    return Err(Refused::Conflict(format!(
                        "VM {name} runs here: stop it first, with `unibody vm stop {name}`"
                    )));
                }
                Some(Standby {
                    settings: settings.clone(),
                    point: old.and_then(|old| old.point.clone()),
                    volumes: old.map(|old| old.volumes.clone()).unwrap_or_default(),
                    is_leaving: old.map_or(matches!(command, StandbyCommand::Leave(_)), |old| old.is_leaving),
                })
            }
            StandbyCommand::Advance(point) => {
                let old = self.standby(name)?;
                self.check_point(name, point)?;
                Some(Standby {
                    settings: old.settings.clone(),
                    point: Some(point.clone()),
                    volumes: old
                        .volumes
                        .iter()
                        .chain(point.snapshots.keys())
                        .cloned()
                        .collect(),
                    is_leaving: old.is_leaving && point.backup.is_none(),
                })
            }
            StandbyCommand::Own(volume) => {
                let mut standby = self.standby(name)?.clone();
                self.check_may_follow(name, volume)?;
                standby.volumes.insert(volume.clone());
                Some(standby)
            }
            StandbyCommand::End { start } => {
                self.standby(name)?;
                if *start {
                    self.check_not_shut_down()?;
                    self.vm(name)?;
                }
                None
            }
        };
        self.put_standby(name, new);
        match command {
            StandbyCommand::End { start: true } => self.run_vm(name, true, None),
            _ => Ok(Applied::Done),
        }
    }
}
