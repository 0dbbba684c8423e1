//! Protects the owners of volumes from an older copy of a disk that is opened.
//!
//! The control state has decided what the copy's data is worth, but an owner on another node may hear that only later. So the
//! disk itself must keep such an owner from trusting it.

use std::collections::BTreeMap;

use crate::ids::{Generation, VolumeId};

/// What was decided about a volume's data on an older copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OlderData {
    /// It is only to be rebuilt. Its replicas become suspect, so that an owner prefers the others.
    Stale,
    /// An operator has accepted it, and the volume has this generation. Earlier owners know later writes, and are refused.
    Accepted(Generation),
}

/// The decision for each volume.
pub type OlderVolumes = BTreeMap<VolumeId, OlderData>;

impl OlderData {
    /// Whether an owner's seal is refused. The disk does not store this, because its stored seals must tell which owners have used it.
    pub(super) fn refuses(self, owner: Generation) -> bool {
        matches!(self, OlderData::Accepted(generation) if owner < generation)
    }
}
