//! Standbys: their status, and the work of their tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A copy of another site's VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbySummary {
    /// The name of the VM.
    pub name: String,
    /// The repository that it follows.
    pub repository: String,
    /// Whether it can fail over.
    pub ready: bool,
    /// The backup that a failover would start.
    pub backup: Option<String>,
    /// The instant of that, seconds since 1970. Null until the first round has ended.
    pub time: Option<u64>,
    /// The seconds since then.
    pub lag: Option<u64>,
    /// A longer lag is a problem.
    pub lag_max: u32,
    /// Its volumes.
    pub volumes: Vec<String>,
    /// The task that works on it.
    pub task: Option<String>,
    /// What is wrong, and what to do.
    pub problem: Option<String>,
}

/// The subcommands of `unibody standby`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StandbyAction {
    /// Creates a standby or changes its settings, and applies the newest backup.
    Follow,
    /// Applies the newest backup.
    #[default]
    Sync,
    /// Starts a clone of the recovery point.
    Test,
    /// Stops a VM of this site, backs it up, and makes it a standby.
    HandOver,
    /// Starts the VM here.
    FailOver,
    /// Stops following.
    Remove,
}

impl StandbyAction {
    /// Whether it includes a round.
    pub fn applies_backups(self) -> bool {
        matches!(self, Self::Follow | Self::Sync | Self::FailOver)
    }
}

/// Work on a standby. The keys are the flags of `unibody standby`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbyWork {
    /// The VM.
    pub name: String,
    /// What to do.
    pub action: StandbyAction,
    /// For `follow` and `hand-over`: a repository that the cluster knows. Without it, the present or only one.
    pub repository: Option<String>,
    /// For the same: the lag that raises an alert, seconds.
    pub lag_max: Option<u32>,
    /// For `hand-over`: the seconds that the guest has to shut down before it is killed. Without this it is never killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u64>,
    /// For `follow`: the number of copies of new volumes.
    pub mirror: Option<u32>,
    /// For `follow`: a stopped VM with this name becomes the standby, or the standby follows another branch.
    #[serde(default)]
    pub replace: bool,
    /// For `fail-over`: the other site has not handed the VM over, and does not run it. For `hand-over`: do not ask whether another
    /// site is ready. For `follow`: overwrite the standby with another VM. For `remove`: keep the VM even if another site may have it.
    #[serde(default)]
    pub force: bool,
    /// For `test` and `fail-over`: this site's network for each of the other's.
    #[serde(default)]
    pub networks: BTreeMap<String, String>,
    /// For `test`: the name of the clone.
    pub clone: Option<String>,
    /// For `remove`: delete the volumes too.
    #[serde(default)]
    pub volumes: bool,
}
