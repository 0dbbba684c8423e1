//! The requests about the repositories and schedules of backups that a node keeps.

use serde::{Deserialize, Serialize};
use unibody_state::{BackupJob, BackupRepository, BackupRule, BackupSchedule, Retention, Timing, Track};
use utoipa::ToSchema;

/// Part of the error of a run that has made a whole backup. Such a run is not repeated before its next period: that would mend
/// nothing, and its backups would displace those that the schedule keeps.
pub const MADE: &str = "the backup was made, but";

/// A run of a schedule that the leader gives to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupOrder {
    /// What it backs up.
    pub job: BackupJob,
    /// When it began by the leader's clock, seconds since 1970.
    pub time: u64,
    /// It only frees the space of forgotten backups.
    pub prune: bool,
}

/// A request about repositories and schedules. The control socket and the API have the same ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum BackupRequest {
    /// Answer: a [`BackupSettings`].
    Settings,
    /// Answer: a [`SureTime`].
    Time,
    /// Answer: the [`BackupRepository`] at this location. No other answer has secrets.
    Secrets(String),
    /// Keep a repository and its secrets.
    Connect(BackupRepository),
    /// Drop the secrets and schedules of the repository at this location.
    Disconnect(String),
    /// Set a schedule.
    Schedule(NewBackupSchedule),
    /// Set the rule for all VMs.
    Rule(BackupRule),
    /// Answer: a [`Site`](crate::ancestry::Site), with the VM and the volume of this name, or with all.
    Site(Option<String>),
    /// Change the ancestry of a VM or volume.
    Track(Box<Track>),
}

/// A schedule to set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBackupSchedule {
    /// What it backs up.
    pub job: BackupJob,
    /// Which backups it keeps. All zeros end the schedule. A VM then inherits the repository's rule again, or becomes an exception to it
    /// if it has had no schedule of its own.
    pub keep: Retention,
    /// When it runs.
    #[serde(default, skip_serializing_if = "Timing::is_empty")]
    pub when: Timing,
}

/// The repositories and schedules, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupSettings {
    /// The locations of the repositories.
    pub repositories: Vec<String>,
    /// The schedules, including the inherited ones.
    pub schedules: Vec<BackupSchedule>,
    /// The rules for all VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<BackupRule>,
}

/// The time by which backups are forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SureTime {
    /// Seconds since 1970. Absent while the node's clock has jumped, or differs from those of the other nodes.
    pub time: Option<u64>,
}

/// What the run of a schedule has done to the older backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tended {
    /// The number of those that it has deleted.
    pub forgotten: usize,
    /// Their space is still to be freed, because another program has used the repository.
    pub unpruned: bool,
}
