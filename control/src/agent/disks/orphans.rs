//! Frees the space of replicas and columns that are on a disk of this node, and that the control state does not have there.

use std::sync::Arc;

use unibody_dataplane::ids::{Generation, VolumeId};
use unibody_dataplane::replica::ChunkRef;
use unibody_state::{Changed, Disk, State};

use super::Disks;
use crate::agent::context::Context;

impl Disks {
    /// Collects the replicas that the state had on a disk of this node when the disks last followed it, and no
    /// longer has. `changes`: what has changed since then, or `None` if everything may have changed.
    pub(super) fn collect_orphans(&mut self, state: &State, changes: Option<&Changed>) {
        let last_state = Arc::clone(&self.last_state);
        let names: Box<dyn Iterator<Item = &String>> = match changes {
            Some(changes) => Box::new(changes.volumes.iter()),
            None => Box::new(last_state.volumes.keys()),
        };
        for (name, before) in names.filter_map(|name| last_state.volumes.get_key_value(name)) {
            let current = state.volumes.get(name);
            if current.is_some_and(|current| Arc::ptr_eq(current, before)) {
                continue;
            }
            let current = current.filter(|current| current.id == before.id);
            let chunks: Vec<u32> = match current.filter(|current| current.head == before.head) {
                Some(current) => before.chunks.differences(&current.chunks).collect(),
                None => (0..before.chunks.len() as u32).collect(),
            };
            let columns: Vec<u32> = match current {
                Some(current) => before.columns.differences(&current.columns).collect(),
                None => (0..before.columns.len() as u32).collect(),
            };
            for entry in self.entries.iter_mut().filter(|entry| entry.disk.up.is_some()) {
                if let Some(uuid) = entry.disk.uuid {
                    let placed = chunks
                        .iter()
                        .filter_map(|&chunk| Some(before.replica(chunk, Disk(uuid))?.0));
                    let old = chunks
                        .iter()
                        .filter_map(|&chunk| before.old_copy(chunk, Disk(uuid)));
                    let locations = columns.iter().filter_map(|&column| {
                        let location = before
                            .columns
                            .locations(column)
                            .iter()
                            .find(|location| location.disk.0 == uuid)?;
                        Some(location.chunk_ref(VolumeId(before.id), column))
                    });
                    entry.disk.found.extend(
                        placed
                            .chain(old)
                            .chain(locations)
                            .filter(|chunk| current.is_none_or(|current| !current.holds(uuid, chunk))),
                    );
                }
            }
        }
    }

    /// Deletes the orphans of deleted volumes, and those of the volumes for which `can_do_without` is true.
    pub(in crate::agent) fn drop_orphans(
        &mut self,
        context: &Context,
        state: &State,
        can_do_without: impl Fn(VolumeId) -> bool,
    ) {
        if self.catching_up.is_adopting() {
            return;
        }
        for disk in self.entries.iter_mut().map(|entry| &mut entry.disk) {
            let Some(up) = disk.up else { continue };
            for (generation, chunks) in state.orphans(up.uuid, std::mem::take(&mut disk.found)) {
                let is_free =
                    |chunk: &ChunkRef| generation == Generation::LAST || can_do_without(chunk.key.volume);
                let (free, kept): (Vec<_>, Vec<_>) = chunks.into_iter().partition(is_free);
                disk.found.extend(kept);
                if !free.is_empty() {
                    context.plane.drop_chunks(disk.index, free, generation);
                }
            }
        }
    }
}
