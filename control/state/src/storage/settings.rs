//! The cluster's settings for volumes and snapshots. Since format 28.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Applied, FORMAT_WITH_SAFE_DEFAULTS, MIRROR_MAX, Refused, State};

/// How a cluster keeps new volumes, and what it does when disks fill up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct StorageSettings {
    /// The copies of new volumes that ask for nothing, 1 to 3. Without it, 3 if their class has 12 disks in four failure domains, and
    /// otherwise 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// Scheduled and expiring snapshots are deleted before their time when a disk is 90 % full. Otherwise overwrites wait.
    pub delete_snapshots_early: bool,
}

impl State {
    pub(crate) fn set_storage(&mut self, settings: StorageSettings) -> Result<Applied, Refused> {
        if let Some(copies) = settings
            .copies
            .filter(|copies| !(1..=MIRROR_MAX).contains(copies))
        {
            return Err(Refused::Mirror(copies));
        }
        self.storage = settings;
        Ok(Applied::Done)
    }

    /// Whether snapshots go before their time on nearly full disks. The owners of older formats fail the writes that find no room.
    pub fn deletes_snapshots_early(&self) -> bool {
        self.storage.delete_snapshots_early || self.format < FORMAT_WITH_SAFE_DEFAULTS
    }
}
