//! Tells the disks which of their replicas are in sync, by the rules of [`unibody_state::standing`].

use unibody_dataplane::plane::Plane;
use unibody_state::standing::{missing, of_chunks};
use unibody_state::{State, Volume};

use crate::disks::NodeDisk;

/// Sends the standing of the replicas of these chunks to the disks in service.
pub(super) fn tell<'a>(
    plane: &Plane,
    disks: impl Iterator<Item = &'a NodeDisk>,
    volume: &Volume,
    chunks: &[u32],
) {
    for disk in disks.filter(|disk| disk.up.is_some()) {
        let Some(uuid) = disk.uuid else { continue };
        let standing = of_chunks(volume, chunks, uuid);
        if !standing.is_empty() {
            plane.tell_standing(disk.index, standing);
        }
    }
}

/// Sends a disk the standings that it lacks. Call this only once the state has adopted everything that the disk had
/// recorded, because it discards those records.
pub(super) fn tell_all(plane: &Plane, state: &State, disk: &mut NodeDisk) {
    let contents = std::mem::take(&mut disk.contents);
    if let (Some(uuid), Some(_)) = (disk.uuid, disk.up) {
        let missing = missing(state, uuid, &contents);
        if !missing.is_empty() {
            plane.tell_standing(disk.index, missing);
        }
    }
}
