//! A volume's committed configuration, as the control state hands it to the owner, and what the owner may propose.
//!
//! The owner follows the last committed configuration that it knows and never changes it itself. It proposes a change
//! and waits for the commit. The control state decides; its rules are in the `control` crate.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::code::Scheme;
use crate::columns::{Columns, LocationState};
use crate::geometry::Geometry;
use crate::history::{Epochs, History};
use crate::ids::{BootId, DiskUuid, Generation, LayerId, PowerId, VolumeId};
use crate::placement::Placement;
use crate::stamp::Stamp;

/// Most copies a chunk can have (and one more while a replica is being moved).
pub const REPLICAS_MAX: usize = 4;

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaState {
    /// Has every acknowledged write; reads may come from it.
    InSync,
    /// It missed a write, and is neither read nor written.
    Stale,
    /// Being brought up to date. It receives writes to regions that are already copied, and is never read.
    Rebuilding,
}

/// One replica of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The disk it is on.
    pub disk: DiskUuid,
    /// Its state.
    pub state: ReplicaState,
    /// Configuration number at which the replica was given to this disk.
    pub incarnation: u32,
    /// Boot of the disk with which the replica was last known in sync.
    pub boot: BootId,
    /// Power cycle of the disk with which the replica was last known in sync.
    pub power: PowerId,
    /// No replica has the chunk's contents any more. The replica is created with all blocks marked lost; a write clears
    /// the mark of its blocks.
    pub lost: bool,
    /// What has happened to it since it was last in sync.
    pub past: ReplicaPast,
}

/// What the control state knows of a replica that is not in sync, or that its chunk has just fallen back to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaPast {
    /// It has all of its chunk, as of an earlier time.
    pub is_old: bool,
    /// Its old copy is kept on another disk.
    pub has_left_old: bool,
    /// A rebuild may have changed it.
    pub is_begun: bool,
}

/// The chunks of a volume that have lost their newest data, and have older data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Salvage {
    /// Their replicas have the older data. All requests fail.
    pub withheld: BTreeSet<u32>,
    /// Their stripes have it, so their columns must stay.
    pub buried: BTreeSet<u32>,
    /// What their mirror has lost is read from their stripes, which are to be lifted.
    pub uncovered: BTreeSet<u32>,
}

impl Salvage {
    /// Whether requests to a chunk fail.
    #[cold]
    #[inline(never)]
    pub fn withholds(&self, chunk: u32) -> bool {
        self.withheld.contains(&chunk)
    }
}

/// A volume as committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeConfig {
    /// The volume.
    pub id: VolumeId,
    /// The layer that takes writes.
    pub head: LayerId,
    /// Bytes, a multiple of 4 KiB.
    pub size: u64,
    /// Stripe geometry.
    pub geometry: Geometry,
    /// The present owner's generation.
    pub generation: Generation,
    /// Grows with every change of the volume.
    pub config: u32,
    /// The replicas of each chunk, at most [`REPLICAS_MAX`].
    pub chunks: Placement<Replica>,
    /// Its snapshots and forks.
    pub history: Arc<History>,
    /// Its coded layer.
    pub code: Code,
    /// What the owner stores on each disk before it acts on this configuration.
    pub stamp: Stamp,
    /// Its chunks with older data, if it has any.
    pub salvage: Option<Arc<Salvage>>,
}

/// The coded layer of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Code {
    /// The scheme that all bands should have. Bands with another one are lifted.
    pub scheme: Option<Scheme>,
    /// A region is cold once it was not written for so long.
    pub cold_ms: u64,
    /// The locations of each column.
    pub columns: Columns,
}

/// A volume that a clone reads the blocks from that it never wrote. It is striped as the clone is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The volume.
    pub id: VolumeId,
    /// The layer of its chunks.
    pub layer: LayerId,
    /// What the clone sees of it.
    pub epochs: Epochs,
    /// The number of chunks that the volume had at that version.
    pub shown: u32,
    /// Its configuration number.
    pub config: u32,
    /// The locations of each column.
    pub columns: Columns,
    /// The replicas of each chunk.
    pub chunks: Placement<Replica>,
    /// Its chunks with data that is older than that version, if it has any.
    pub salvage: Option<Arc<Salvage>>,
}

/// A change the owner asks for. It is committed only if `generation` and `config` are still the present ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The owner's generation.
    pub generation: Generation,
    /// The configuration the proposal was made from.
    pub config: u32,
    /// What to change.
    pub change: Change,
}

/// The changes that an owner can propose. `chunks` are indexes into [`VolumeConfig::chunks`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// These replicas on `disk` missed a write. Refused for the last in-sync replica of a chunk.
    MarkStale {
        /// The disk.
        disk: DiskUuid,
        /// The chunks.
        chunks: Vec<u32>,
        /// The disk is full or does not retain written data, so the replicas should move to another disk.
        no_space: bool,
    },
    /// Begin to bring these stale replicas on `disk` up to date.
    StartRebuild {
        /// The disk.
        disk: DiskUuid,
        /// The chunks.
        chunks: Vec<u32>,
    },
    /// These rebuilding replicas are equal to the in-sync ones, durably, and had every write since. Also renews the
    /// boot recorded for replicas that are in sync already.
    MarkInSync {
        /// The disk.
        disk: DiskUuid,
        /// The chunks.
        chunks: Vec<u32>,
        /// The boot the replicas were brought up to date in.
        boot: BootId,
        /// The disk's power cycle.
        power: PowerId,
    },
    /// The disk does not have these replicas, which count as [old copies](ReplicaPast::is_old).
    Missing(DiskUuid, Vec<u32>),
    /// No in-sync replica has a record that no view shows.
    Swept {
        /// The value of [`History::unswept`] when the sweep began.
        number: u32,
    },
    /// New states of columns. `Whole` and `Refused` are for the location that was being built, `Unbuilt` for a whole one that is gone
    /// from its disk.
    Columns(Vec<(u32, LocationState)>),
    /// The mirror durably hides all stripes of these bands, so their columns can go.
    Lifted(Vec<u32>),
}

/// How a proposal ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Committed; this is the configuration now. Chunks for which a rule forbade the change are unchanged in it.
    Committed(VolumeConfig),
    /// Rejected because the generation or configuration had changed. Holds the current configuration, from which the
    /// owner may propose again.
    Moved(VolumeConfig),
    /// Another owner has the volume: stop.
    Fenced,
}
