//! The requests about the repositories and schedules of backups that a node keeps.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use unibody_state::{BackupJob, BackupRepository, BackupSchedule, Schedule};
use utoipa::ToSchema;

/// How long a scheduled run may take to end when its node asks for that.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// What a scheduled run prints if it has forgotten backups, but could not prune beside another program.
pub const UNPRUNED: &str = "unpruned";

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
    /// Answer: the [`BackupRepository`] at this location. No other answer has secrets.
    Secrets(String),
    /// Keep a repository and its secrets.
    Connect(BackupRepository),
    /// Drop the secrets and schedules of the repository at this location.
    Disconnect(String),
    /// Set a schedule.
    Schedule(NewBackupSchedule),
}

/// A schedule to set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBackupSchedule {
    /// What it backs up.
    pub job: BackupJob,
    /// How many backups it keeps. All zeros end the schedule.
    pub keep: Schedule,
}

/// The repositories and schedules, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupSettings {
    /// The locations of the repositories.
    pub repositories: Vec<String>,
    /// The schedules.
    pub schedules: Vec<BackupSchedule>,
}
