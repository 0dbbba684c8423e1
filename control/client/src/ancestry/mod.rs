//! Decides whose a backup is, and which backup is the current one. Schedules, restores, standbys and rescues share these rules. They
//! are pure: jobs and the leader bring the listing of a repository, and commit the results.
//!
//! * `tree`: the branches of one VM or volume; `names`: which one a name stands for; `follow`: what a standby should have
//! * `released`: backups that have no ancestry
//! * `model`: runs the rules at three sites

mod follow;
#[cfg(test)]
mod model;
mod names;
mod released;
mod tree;

pub use follow::{place_of, replacement, wanted};
pub use names::subject_named;
pub use released::complete;
use serde::{Deserialize, Serialize};
pub use tree::{Tree, Unclear};
use unibody_state::{
    ANCESTRY_ID_DIGITS, Ancestry, BRANCHES_MAX, BackupJob, Findings, Place, State, Track, Tracking,
};
use utoipa::ToSchema;

use crate::definition::Definition;

/// A backup in a listing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Listed {
    /// Its identity.
    pub id: String,
    /// The name that its VM or volume had then.
    pub name: String,
    /// Whether that is a VM.
    pub vm: bool,
    /// The instant of its data, seconds since 1970.
    pub time: u64,
    /// The cluster that has made it, if that is known.
    pub site: Option<String>,
    /// A schedule may forget it.
    pub scheduled: bool,
    /// It ends its branch: the VM was stopped, so that another site can start it.
    pub handed_over: bool,
    /// It is a *marker*: it repeats the backup that a failover has started, and begins a branch.
    pub taken_over: bool,
    /// A later backup has a larger number.
    pub order: i64,
    /// Its place. [`complete`] derives that for a backup which has none.
    pub ancestry: Ancestry,
    /// For such a backup: the subject that follows from its files and the number of its first volume, if they were read.
    pub key: Option<(String, u64)>,
}

/// What a standby leaves in the repository about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Receipt {
    /// Its site.
    pub site: String,
    /// Its VM.
    pub subject: String,
    /// The backup that it has applied, is applying, or has failed to apply.
    pub backup: String,
    /// It is applying that backup.
    pub is_busy: bool,
    /// Why it could not run the VM with that backup.
    pub obstacle: Option<String>,
    /// Where its site's own copy of the VM has ended.
    pub ended: Option<Place>,
}

/// A VM or volume of this cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Subject {
    /// Its present name.
    pub name: String,
    /// Whether it is a VM.
    pub vm: bool,
    /// The number of the volume, or of the VM's first one.
    pub number: u32,
    /// What its backups have as their `subject`.
    pub id: String,
    /// Null until its first backup.
    pub tracking: Option<Tracking>,
}

/// A cluster or standalone node, as far as the ancestry of backups goes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Site {
    /// The `site` of its backups.
    pub id: Option<String>,
    /// The `maker` of its branches. Null until the first one.
    #[serde(rename = "home")]
    pub maker: Option<String>,
    /// How often it was rescued.
    pub rescues: u32,
    /// A node has told this. The default site, which stands in while none answers, has no subjects.
    pub tracks: bool,
    /// Its VMs and volumes, or those that were asked for.
    pub subjects: Vec<Subject>,
}

/// What a new branch needs from outside of these rules.
#[derive(Clone, Debug)]
pub struct Fresh {
    /// A random identity for the branch.
    pub branch: String,
    /// This cluster's maker, or a random one.
    pub maker: String,
    /// The present time, seconds since 1970.
    pub time: u64,
}

/// An identity that follows from these words. Repositories have such identities, so this must never change.
pub fn id_of(words: &[&str]) -> String {
    let digest = blake3::derive_key("unibody 2027-01 ancestry", words.join("\n").as_bytes());
    blake3::Hash::from(digest).to_hex()[..ANCESTRY_ID_DIGITS].to_owned()
}

/// The subject of a VM or volume at its first backup, which it then keeps. The name counts, because imports of one template share
/// their UUID. A volume and a VM without a UUID have the number of their first volume instead.
pub fn subject_of(name: &str, vm: bool, uuid: Option<&str>, number: u64) -> String {
    let own = uuid.map_or_else(|| number.to_string(), str::to_lowercase);
    id_of(&[if vm { "vm" } else { "volume" }, name, &own])
}

/// Whether the data at a place has gone into that of an ancestry.
pub fn continues(ancestry: &Ancestry, place: &Place) -> bool {
    let has = |left: &Place| left.branch == place.branch && left.count >= place.count;
    ancestry.at.branch == place.branch || ancestry.past.iter().any(has)
}

/// Whether an ancestry has left or overruled a branch.
fn follows(ancestry: &Ancestry, branch: &String) -> bool {
    (ancestry.past.iter().chain(&ancestry.overruled)).any(|place| place.branch == *branch)
}

/// Whether the first branch is the valid successor of the second.
fn replaces(ancestry: &Ancestry, branch: &String) -> bool {
    ancestry.confirmed && follows(ancestry, branch)
}

/// Whether two ancestries have a branch in common. Two sites that have imported one template under one name have none.
pub fn is_related(one: &Ancestry, other: &Ancestry) -> bool {
    let branches = one.past.iter().chain(&one.overruled).chain([&one.at]);
    let mut branches = branches.map(|place| &place.branch);
    one.subject == other.subject
        && branches.any(|branch| *branch == other.at.branch || follows(other, branch))
}

fn trim<T>(list: &mut Vec<T>) {
    list.drain(..list.len().saturating_sub(BRANCHES_MAX));
}

/// Begins a branch.
pub fn fork(from: &Ancestry, fresh: &Fresh, confirmed: bool) -> Ancestry {
    let mut past = Vec::from_iter(from.past.iter().chain([&from.at]).cloned());
    trim(&mut past);
    Ancestry {
        subject: from.subject.clone(),
        at: Place {
            branch: fresh.branch.clone(),
            count: 0,
        },
        maker: fresh.maker.clone(),
        since: fresh.time,
        confirmed,
        past,
        overruled: from.overruled.clone(),
    }
}

impl Site {
    /// Describes a state, with the VMs and volumes that `is_wanted` by their names.
    pub fn of(state: &State, is_wanted: impl Fn(&str) -> bool) -> Self {
        let subject = |name: &String, vm, number: u32, tracking: &Option<Tracking>| {
            let first = || {
                let definition = state.vms.get(name).filter(|_| vm);
                let definition = definition.and_then(|vm| Definition::parse(&vm.spec.definition).ok());
                let uuid = definition.and_then(|definition| definition.spec.machine.uuid);
                subject_of(name, vm, uuid.as_deref(), number.into())
            };
            Subject {
                name: name.clone(),
                vm,
                number,
                id: (tracking.as_ref()).map_or_else(first, |known| known.ancestry.subject.clone()),
                tracking: tracking.clone(),
            }
        };
        let vms = state.vms.iter().filter(|(name, _)| is_wanted(name));
        let vms = vms.map(|(name, vm)| subject(name, true, state.first_volume(vm), &vm.tracking));
        let volumes = (state.volumes.iter()).filter(|(name, volume)| !volume.past.kept && is_wanted(name));
        let volumes = volumes.map(|(name, volume)| subject(name, false, volume.id, &volume.past.tracking));
        Site {
            id: state.keys.site(),
            maker: state.recovery.maker.clone(),
            rescues: state.recovery.revision().rescues,
            tracks: true,
            subjects: vms.chain(volumes).collect(),
        }
    }

    /// Its VM or volume with this name.
    pub fn named(&self, name: &str, vm: bool) -> Option<&Subject> {
        self.subjects.iter().find(|one| one.name == name && one.vm == vm)
    }

    /// Its VM or volume with this identity.
    pub fn subject(&self, id: &str) -> Option<&Subject> {
        self.subjects.iter().find(|one| one.id == id)
    }

    /// What a new branch of it needs.
    pub fn fresh(&self, random: u128, time: u64) -> Fresh {
        let id = |purpose| id_of(&[purpose, &random.to_string()]);
        Fresh {
            branch: id("branch"),
            maker: self.maker.clone().unwrap_or_else(|| id("home")),
            time,
        }
    }

    /// Whether a backup is the marker of its own attempt to take a handover.
    pub fn has_tried(&self, backup: &Listed, handover: &Listed) -> bool {
        backup.taken_over
            && match backup.is_released() {
                true => backup.site == self.id && backup.order > handover.order,
                false => backup.ancestry.at.branch == self.taking(handover),
            }
    }

    /// The branch that it begins if it takes this handover.
    pub fn taking(&self, handover: &Listed) -> String {
        let site = self.id.as_deref().unwrap_or_default();
        // Its first maker may be drawn between two attempts.
        let rescued = self.maker.as_deref().filter(|_| self.rescues > 0);
        id_of(&["takeover", &handover.id, site, rescued.unwrap_or_default()])
    }

    /// Whether it has made a backup itself, and no other cluster with its disks has.
    pub fn has_made(&self, backup: &Listed) -> bool {
        match backup.is_released() {
            true => backup.site.is_some() && backup.site == self.id && self.rescues == 0,
            false => Some(&backup.ancestry.maker) == self.maker.as_ref(),
        }
    }
}

impl Subject {
    /// What is known of a repository.
    pub fn findings(&self, location: &str) -> Findings {
        let found = self
            .tracking
            .as_ref()
            .and_then(|known| known.findings.get(location));
        found.cloned().unwrap_or_default()
    }

    /// The command that gives it an ancestry, unless another was faster.
    pub fn track(&self, location: &str, new: Ancestry, findings: Findings) -> Track {
        Track {
            job: BackupJob {
                name: self.name.clone(),
                vm: self.vm,
                location: location.into(),
            },
            number: self.number,
            old: self.tracking.as_ref().map(|old| old.ancestry.at.clone()),
            new,
            findings,
        }
    }
}

impl Listed {
    /// Whether it has no ancestry of its own, like the backups of releases before 0.5.
    pub fn is_released(&self) -> bool {
        self.ancestry.maker.is_empty()
    }
}

/// As in `web@3fa9c2d1 (site 51c0ffee, 2027-01-04 12:00 UTC)`.
impl std::fmt::Display for Listed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let time = crate::text::timestamp(self.time);
        let (site, time) = (
            self.site.as_deref().unwrap_or("unknown"),
            time.strftime("%Y-%m-%d %H:%M UTC"),
        );
        write!(f, "{}@{:.8} (site {site:.8}, {time})", self.name, self.id)
    }
}
