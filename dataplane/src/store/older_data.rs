//! Protects the owners of volumes from an older copy of a disk that is opened.
//!
//! The control state has decided what the copy's data is worth, but an owner on another node may hear that only later. So the
//! disk itself must keep such an owner from trusting it.

use std::collections::BTreeMap;

use super::tables::Tables;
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

/// Seals a copy that is being opened against the earlier owners of the accepted volumes. Its first checkpoint makes that durable.
pub(super) fn fence(volumes: &OlderVolumes, tables: &mut Tables) {
    for (&volume, &data) in volumes {
        if let OlderData::Accepted(generation) = data
            && let Some(place) = tables.volume(volume)
        {
            let entry = &mut tables.volumes[place as usize].entry;
            entry.sealed = entry.sealed.max(generation.0);
            tables.changed_volumes.note(place);
        }
    }
}
