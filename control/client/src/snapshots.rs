//! The requests for snapshots and clones, and their answers. The control socket and the API use the same ones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_state::{Keep, Named, Point, Schedule};
use utoipa::ToSchema;

/// What a name stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The VM if there is one, or else the volume.
    #[default]
    Any,
    /// A VM: all of its volumes.
    Vm,
    /// A volume.
    Volume,
}

/// A request about the snapshots of a VM or a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRequest {
    /// What the name stands for.
    #[serde(default)]
    pub kind: Kind,
    /// The VM or volume.
    pub name: String,
    /// What to do.
    pub action: Action,
}

/// What a [`SnapshotRequest`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum Action {
    /// List the snapshots. Answer: a [`SnapshotList`].
    List,
    /// Take a snapshot.
    Take(NewSnapshot),
    /// Delete the snapshot with this name.
    Delete(String),
    /// Go back to the snapshot with this name. Answer: the volumes that were restored.
    Restore(String, Restore),
    /// Find where a snapshot of a volume differs from an earlier one, or without that from zeros. Answer: [`Changes`].
    Changes(String, Option<String>),
    /// Set the schedule.
    Schedule(Schedule),
    /// Make clones of a volume.
    Clone(NewClones),
    /// Make a volume an image.
    MakeImage,
    /// Record that an unfinished volume has all its data.
    Finish,
    /// Delete a volume with its snapshots.
    DeleteVolume,
}

/// A snapshot to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// Its name.
    pub name: String,
    /// Delete it after so many seconds.
    #[serde(default)]
    pub seconds: Option<u32>,
}

/// How to restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// Do not keep the present state as the snapshot `before-restore`. This works even if parts of it are unavailable.
    #[serde(default)]
    pub discard: bool,
}

/// Clones to make of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClones {
    /// Their names. If one cannot be made, the earlier ones stay.
    pub names: Vec<String>,
    /// The snapshot that they begin as. Without one they begin as the volume is now.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Make them read-only, and delete them after so many seconds, once nobody uses them.
    #[serde(default)]
    pub seconds: Option<u32>,
    /// For some of the names, the node whose disks should have one copy. Nodes before control format 25 refuse it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub near: BTreeMap<String, String>,
}

/// The snapshots of a VM or a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotList {
    /// The volumes.
    pub volumes: Vec<String>,
    /// The schedule.
    pub schedule: Schedule,
    /// The space of deleted snapshots is still being freed.
    pub freeing: bool,
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotSummary>,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotSummary {
    /// Its name.
    pub name: String,
    /// When it was taken, seconds since 1970.
    pub time: u64,
    /// How long it is kept.
    pub keep: Keep,
    /// The volumes that have it.
    pub volumes: Vec<String>,
    /// The size of these volumes then, bytes.
    pub size: u64,
    /// Bytes of each copy that it holds and no earlier snapshot does. Absent if a node does not answer.
    pub added: Option<u64>,
    /// Bytes of each copy that deleting it would free. Absent if a node does not answer.
    pub frees: Option<u64>,
    /// The number of clones that are based on it.
    pub clones: u32,
    /// It may have been deleted after the backup that the control state was restored from.
    pub doubtful: bool,
    /// It is not of one instant of the VM: its parts were taken separately.
    pub mixed: bool,
}

/// The size of the pieces in [`Changes`], bytes.
pub const CHANGE_BYTES: u64 = 16 << 20;
/// What a bit of [`Changes::parts`] stands for, bytes.
pub const CHANGE_PART_BYTES: u64 = CHANGE_BYTES / u16::BITS as u64;

/// Where a snapshot may differ from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = SnapshotChanges)]
pub struct Changes {
    /// The size of the volume in the snapshot, bytes.
    pub size: u64,
    /// The numbers of the pieces of 16 MiB that may differ, ascending. All others are equal.
    pub pieces: Vec<u64>,
    /// For each of these pieces, a bit for every MiB that may differ; the lowest is the first.
    pub parts: Vec<u16>,
}

impl Changes {
    /// Each piece with its parts that may differ.
    pub fn masks(&self) -> impl Iterator<Item = (u64, u16)> {
        self.pieces.iter().copied().zip(self.parts.iter().copied())
    }
}

/// What the status says about the past of a volume that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumePast {
    /// The number of its snapshots.
    pub snapshots: u32,
    /// The number of its clones.
    pub clones: u32,
    /// The volume that it is a clone of.
    pub base: Option<String>,
    /// It is an image.
    pub image: bool,
    /// It was deleted, and is kept for its clones.
    pub kept: bool,
    /// It is a read-only clone that is deleted when nothing uses it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// The space of deleted snapshots is still being freed.
    pub freeing: bool,
}

impl VolumePast {
    /// The summary of a past, unless there is nothing to say.
    pub fn of(past: &unibody_state::Past) -> Option<Self> {
        let summary = VolumePast {
            snapshots: past.snapshots().count() as u32,
            clones: past.retained.iter().map(|retained| retained.clones).sum(),
            base: past.base.as_ref().map(|origin| origin.volume.clone()),
            image: past.image,
            kept: past.kept,
            temporary: past.until.is_some(),
            freeing: past.unswept.is_some(),
        };
        (summary != VolumePast::default()).then_some(summary)
    }
}

/// A question to a node about its disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Survey {
    /// The volume.
    pub volume: Named,
    /// Find the regions in which this version differs. Without it, count the records.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub version: Option<Point>,
    /// The version that it is compared with. Without one, that is an empty volume.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub since: Option<Point>,
}
