//! Which VM or volume a backup is of, and which backups it continues. Since format 24.
//!
//! The backups of a *subject* form a tree of *branches*. A branch is made at one place, and a new one begins whenever the subject
//! goes on elsewhere: by a failover, a restore or a rescue. The record of a VM or volume has its present place in that tree, and each
//! backup has a copy. `unibody_client::ancestry` has the decisions that follow from it; the state only stores their results.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{BACKUP_ERROR_BYTES_MAX, BackupJob};
use crate::{Refused, State, Vm, check_range, is_default};

/// An ancestry lists so many earlier branches, and as many overruled ones. The backups of those list the rest.
pub const BRANCHES_MAX: usize = 64;
/// The hexadecimal digits of a subject, a branch or a maker.
pub const ANCESTRY_ID_DIGITS: usize = 16;

/// A place in a branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Place {
    /// The branch.
    pub branch: String,
    /// Grows with each backup of the branch. The marker of a failover has 0.
    pub count: u64,
}

/// A place in the tree of a subject, and the way to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ancestry {
    /// Identifies the VM or volume, under every name and at every site.
    pub subject: String,
    /// The place.
    pub at: Place,
    /// The cluster that makes the branch. Unlike its site, this changes in a rescue. Empty for a backup of a release before 0.5.
    #[serde(rename = "home")]
    pub maker: String,
    /// When the branch began, seconds since 1970.
    pub since: u64,
    /// The branch replaces the earlier and the overruled ones. Otherwise it may be a copy that was made for practice.
    pub confirmed: bool,
    /// Where each earlier branch was left, oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub past: Vec<Place>,
    /// The tips that were given up for this branch. Their branches are replaced like the earlier ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overruled: Vec<Place>,
}

/// What a cluster has found in one repository about a VM or volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Findings {
    /// Describes a backup which shows that it is also in use elsewhere.
    #[serde(skip_serializing_if = "is_default")]
    pub rival: Option<String>,
    /// The repository does not show its forced failover yet.
    #[serde(skip_serializing_if = "is_default")]
    pub unannounced: bool,
}

/// What the record of a VM or volume says about its backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Tracking {
    /// That of the last backup that was begun.
    pub ancestry: Ancestry,
    /// By the location of the repository.
    #[serde(default, skip_serializing_if = "is_default")]
    pub findings: BTreeMap<String, Findings>,
}

/// Replaces the ancestry of a VM or volume, and the findings of one repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Track {
    /// The VM or volume, and the repository. Findings are dropped if that is not known.
    pub job: BackupJob,
    /// The number that the volume, or the first volume of the VM, must have.
    pub number: u32,
    /// The place that it must have.
    pub old: Option<Place>,
    /// The new ancestry.
    pub new: Ancestry,
    /// The new findings.
    pub findings: Findings,
}

impl Ancestry {
    /// Whether all identities and lists have their form.
    pub fn is_valid(&self) -> bool {
        let is_id =
            |id: &String| id.len() == ANCESTRY_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let branches = self.past.iter().chain(&self.overruled).chain([&self.at]);
        self.past.len().max(self.overruled.len()) <= BRANCHES_MAX
            && (self.maker.is_empty() || is_id(&self.maker))
            && branches
                .map(|place| &place.branch)
                .chain([&self.subject])
                .all(is_id)
    }

    pub(crate) fn check(&self) -> Result<(), Refused> {
        let refused = || Refused::Invalid("the ancestry of a backup is malformed".into());
        self.is_valid().then_some(()).ok_or_else(refused)
    }
}

impl State {
    /// The number of the VM's volume with the first name, apart from inserted images. Zero if it has none.
    pub fn first_volume(&self, vm: &Vm) -> u32 {
        let own = vm.spec.volumes.iter().filter_map(|name| {
            let volume = self.volumes.get(name)?;
            volume.past.until.is_none().then_some((name, volume.id))
        });
        own.min().map_or(0, |(_, number)| number)
    }

    /// Each VM and volume that has an ancestry: its name, whether it is a VM, and its record. Standbys are left out.
    pub fn tracked(&self) -> impl Iterator<Item = (&String, bool, &Tracking)> {
        let vms = self
            .vms
            .iter()
            .filter(|(name, _)| !self.standbys.contains_key(*name));
        let volumes = self.volumes.iter().filter(|(_, volume)| !volume.past.kept);
        vms.filter_map(|(name, vm)| Some((name, true, vm.tracking.as_ref()?)))
            .chain(volumes.filter_map(|(name, volume)| Some((name, false, volume.past.tracking.as_ref()?))))
    }

    pub(super) fn track(&mut self, track: &Track) -> Result<(), Refused> {
        let BackupJob { name, vm, location } = &track.job;
        track.new.check()?;
        let len = track.findings.rival.as_ref().map_or(0, String::len);
        check_range("the length of a finding", len, 0..=BACKUP_ERROR_BYTES_MAX)?;
        let (number, old) = match vm {
            true => self.vm(name).map(|vm| (self.first_volume(vm), &vm.tracking))?,
            false => self
                .volume(name)
                .map(|volume| (volume.id, &volume.past.tracking))?,
        };
        if number != track.number
            || old.as_ref().map(|old| &old.ancestry.at) != track.old.as_ref()
            || *self.recovery.maker.as_ref().unwrap_or(&track.new.maker) != track.new.maker
            || track.new.maker.is_empty()
        {
            return Err(Refused::overtaken(name));
        }
        let mut findings = old.as_ref().map(|old| old.findings.clone()).unwrap_or_default();
        findings.insert(location.clone(), track.findings.clone());
        findings.retain(|location, found| !is_default(found) && self.backups.repository(location).is_ok());
        let new = Some(Tracking {
            ancestry: track.new.clone(),
            findings,
        });
        match vm {
            true => self.vm_mut(name)?.tracking = new,
            false => Arc::make_mut(&mut self.volume_mut(name)?.past).tracking = new,
        }
        self.recovery.maker = Some(track.new.maker.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use unibody_dataplane::ids::DiskUuid;

    use crate::fixtures::state_with;
    use crate::{Command, FORMAT};

    #[test]
    fn only_a_job_that_has_seen_the_present_record_changes_it() {
        let mut state = state_with([DiskUuid(1)]);
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        state.apply(&Command::small_volume(DiskUuid(1))).unwrap();
        let at = |count: u64| json!({ "branch": "b".repeat(16), "count": count });
        let mut track = |number: u32, old: Option<u64>, new, maker: &str| {
            let new = json!({ "subject": "a".repeat(16), "at": at(new), "home": maker.repeat(16), "since": 0, "confirmed": true });
            let job = json!({ "name": "v", "vm": false, "location": "" });
            let track =
                json!({ "job": job, "number": number, "old": old.map(at), "new": new, "findings": {} });
            let command = serde_json::from_value(json!({ "backups": { "track": track } })).unwrap();
            state.apply(&command).is_ok()
        };
        assert!(!track(2, None, 1, "c"), "another volume");
        assert!(!track(1, None, 1, "x"), "no identity");
        assert!(track(1, None, 1, "c"));
        assert!(!track(1, None, 1, "c"), "a count is drawn twice");
        assert!(!track(1, Some(1), 2, "d"), "another maker");
        assert!(track(1, Some(1), 2, "c"));
    }
}
