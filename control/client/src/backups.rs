//! The requests about the repositories and schedules of backups that a node keeps.

use serde::{Deserialize, Serialize};
use unibody_state::{BackupJob, BackupRepository, BackupSchedule, Schedule};
use utoipa::ToSchema;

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
