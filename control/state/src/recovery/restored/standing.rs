//! Records on the disks which of their replicas are in sync. The standing of a replica is the last configuration in
//! which the control state had it in sync, or 0 if it is not in sync.
//!
//! The records are needed when the control state or a disk is replaced by an older copy. A replica on an accepted older
//! copy may have been half rebuilt; without its standing, the missing parts would be read as zeros.
//!
//! Whenever the set of in-sync replicas of a chunk changes, the new standing is sent to all disks in service that have
//! a replica of it. So a replica with an older standing has missed writes. A disk that comes into service first gets
//! the changes that it missed.

use std::collections::BTreeMap;

use unibody_dataplane::code::is_column;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::replica::ChunkRef;

use super::DiskContents;
use crate::{Disk, ReplicaState, State, Volume};

fn standing_of(volume: &Volume, (chunk, in_sync): (ChunkRef, bool)) -> (ChunkRef, u32) {
    (chunk, if in_sync { volume.config } else { 0 })
}

/// The standing of each replica on a disk, in the order of `contents`. A replica that the state does not place there is
/// not in sync. Those of later volumes are left out.
fn all(state: &State, disk: DiskUuid, contents: &DiskContents) -> Vec<(ChunkRef, u32)> {
    if contents.replicas.is_empty() {
        return Vec::new();
    }
    let volumes = state.volumes.values();
    let volumes: BTreeMap<u32, &Volume> = volumes.map(|volume| (volume.id, &**volume)).collect();
    let in_sync = |chunk: ChunkRef| {
        let volume = volumes.get(&chunk.key.volume.0)?;
        let replica = volume.replica(chunk.key.chunk, Disk(disk))?;
        (replica.0 == chunk).then(|| standing_of(volume, replica).1)
    };
    not_later(state, contents)
        .map(|&(chunk, _)| (chunk, in_sync(chunk).unwrap_or(0)))
        .collect()
}

/// The replicas on a disk and their recorded standings, except those of volumes that are newer than the state or held back.
fn not_later<'a>(
    state: &State,
    contents: &'a DiskContents,
) -> impl Iterator<Item = &'a (ChunkRef, Option<u32>)> {
    let replicas = contents.replicas.iter();
    let counts = state.volumes.counts();
    replicas.filter(move |(chunk, _)| {
        !state.is_later(chunk.key.volume)
            && !counts.held.contains_key(&chunk.key.volume.0)
            && !is_column(chunk.key.layer)
    })
}

/// The standings that the disk lacks; at most starts there are none. A standing with only a later configuration number
/// is left out, unless the disk has recorded a later one than the state's: then the next start would take the state for
/// a restored one.
pub fn missing(state: &State, disk: DiskUuid, contents: &DiskContents) -> Vec<(ChunkRef, u32)> {
    let current = all(state, disk, contents)
        .into_iter()
        .zip(not_later(state, contents));
    let is_missing = |current: u32, recorded: Option<u32>| {
        recorded.is_none_or(|recorded| recorded > current || recorded == 0 && current > 0)
    };
    let missing = current.filter(|((_, current), (_, recorded))| is_missing(*current, *recorded));
    missing.map(|(current, _)| current).collect()
}

/// The chunks whose standing is to be sent. In a new volume all replicas start in sync, so only chunks
/// with other replicas are listed.
pub fn changed(before: Option<&Volume>, now: &Volume) -> Vec<u32> {
    let before = before.filter(|before| before.id == now.id);
    if now.held.is_some() {
        return Vec::new();
    }
    if before.is_some_and(|before| before.held.is_some()) {
        return (0..now.chunks.len() as u32).collect();
    }
    let is_new = |chunk: usize| {
        let slots = &now.chunks[chunk];
        let Some(before) = before.filter(|before| chunk < before.chunks.len()) else {
            return slots.iter().any(|slot| slot.state != ReplicaState::InSync);
        };
        let before = &before.chunks[chunk];
        let same = slots
            .iter()
            .zip(before.iter())
            .all(|(slot, before)| (slot.disk, slot.state) == (before.disk, before.state));
        slots.len() != before.len() || !same
    };
    let mut chunks = candidates(before, now);
    chunks.retain(|&chunk| (chunk as usize) < now.chunks.len() && is_new(chunk as usize));
    chunks
}

/// The chunks that [`changed`] has to check.
fn candidates(before: Option<&Volume>, now: &Volume) -> Vec<u32> {
    let mut replicas = now.chunks.lists().flat_map(|(slots, _)| slots);
    match before {
        Some(before) => before.chunks.differences(&now.chunks).collect(),
        None if replicas.all(|slot| slot.state == ReplicaState::InSync) => Vec::new(),
        None => (0..now.chunks.len() as u32).collect(),
    }
}

/// The standings of the replicas that these chunks have on a disk.
pub fn of_chunks(volume: &Volume, chunks: &[u32], disk: DiskUuid) -> Vec<(ChunkRef, u32)> {
    let replicas = chunks
        .iter()
        .filter_map(|&chunk| volume.replica(chunk, Disk(disk)));
    replicas.map(|replica| standing_of(volume, replica)).collect()
}

#[cfg(test)]
mod tests {
    use crate::fixtures::{create_volume, state_with};

    use super::*;

    #[test]
    fn only_chunks_with_other_replicas_are_checked() {
        let disks = [1, 2].map(DiskUuid);
        let mut state = state_with(disks);
        state.apply(&create_volume("v", vec![disks.to_vec(); 8])).unwrap();
        let before = &*state.volumes["v"];
        assert!(candidates(None, before).is_empty());
        let mut now = before.clone();
        now.chunks.edit(2)[0].boot = 9;
        now.chunks.edit(5)[1].state = ReplicaState::Stale;
        assert_eq!(candidates(Some(before), &now), [2, 5]);
        assert_eq!(changed(Some(before), &now), [5]);
        assert_eq!(changed(None, &now), [5]);
    }
}
