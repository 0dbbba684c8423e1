//! Finds out what the disks hold of volumes that a control state restored from a backup lacks.

use std::collections::BTreeSet;

use unibody_dataplane::ids::VolumeId;
use unibody_state::{Command, Disk, Found, State, Volume};

use crate::disks::NodeDisk;

/// The generation of the last owner of a volume that any of these disks has accepted.
fn last_owner(disks: &[&NodeDisk], volume: &Volume) -> Option<u32> {
    let seals = disks
        .iter()
        .filter_map(|disk| Some(disk.contents.last(volume)?.0));
    seals.max()
}

/// What these disks hold of a volume whose last owner is `last`.
fn found(disks: &[&NodeDisk], volume: &Volume, last: u32) -> Vec<Found> {
    let found = disks.iter().filter_map(|disk| {
        let replicas = disk.contents.replicas_of(volume).iter();
        let replicas = replicas.map(|(chunk, in_sync)| (chunk.key.chunk, chunk.incarnation, *in_sync));
        let sealed = disk.contents.last(volume).is_some_and(|(seal, _)| seal == last);
        Some(Found::new(Disk(disk.uuid?), sealed, replicas).with_columns(disk.contents.columns_of(volume)))
    });
    found.collect()
}

/// Whether these disks certainly have the newest data of a volume.
pub(super) fn has_all(state: &State, disks: &[&NodeDisk], volume: &Volume) -> bool {
    let last = last_owner(disks, volume);
    last.is_some_and(|last| state.has_all(volume, &found(disks, volume, last)))
}

/// Whether a volume was coded after the backup, onto disks that are not among these. Its stripes would read as zeros.
pub(super) fn lacks_columns(state: &State, disks: &[&NodeDisk], volume: &Volume) -> bool {
    let guarded = disks
        .iter()
        .filter_map(|disk| disk.contents.guarded.get(&VolumeId(volume.id)))
        .flatten();
    let mut later = guarded
        .filter(|(_, config)| *config > volume.config)
        .map(|(chunk, _)| *chunk)
        .peekable();
    later.peek().is_some() && state.lacks_columns(volume, &found(disks, volume, 0), later)
}

/// The generation of the last owner of a volume, if one of these disks knows a later owner or configuration than the
/// state.
pub(super) fn later_owner(disks: &[&NodeDisk], volume: &Volume) -> Option<u32> {
    let last = last_owner(disks, volume)?;
    // The same owner may have continued after the backup was made. Disks that missed the last owner have no information
    // about this.
    let is_later = |disk: &&NodeDisk| {
        let recorded = disk.contents.last(volume);
        recorded.is_some_and(|(seal, config)| seal == last && config > volume.config)
    };
    let is_behind = last > volume.generation || last == volume.generation && disks.iter().any(is_later);
    is_behind.then_some(last)
}

/// The commands that update the state to what the disks hold.
#[derive(Debug, Default)]
pub(super) struct Updates {
    pub(super) commands: Vec<Command>,
    /// For each command, the name of the volume.
    pub(super) names: Vec<String>,
    /// For each command, the number of the volume and the generation of its last owner.
    pub(super) owners: Vec<(u32, u32)>,
}

impl Updates {
    /// Adds the update of a volume, if these disks know more of it than the state. Returns whether they do.
    pub(super) fn add(&mut self, disks: &[&NodeDisk], name: &str, volume: &Volume) -> bool {
        let later = later_owner(disks, volume);
        if let Some(generation) = later {
            self.commands.push(Command::Raise {
                name: name.to_owned(),
                generation,
                found: found(disks, volume, generation),
            });
            self.names.push(name.to_owned());
            self.owners.push((volume.id, generation));
        }
        later.is_some()
    }
}

/// Whether these disks show that the state was restored: they know a later owner of one of its volumes, or have replicas of
/// a volume whose number it has not assigned.
pub(super) fn is_restored(state: &State, disks: &[&NodeDisk]) -> bool {
    let mut last = disks.iter().filter_map(|disk| disk.contents.replicas.last());
    last.any(|(chunk, _)| !state.has_assigned(chunk.key.volume))
        || state
            .volumes
            .values()
            .any(|volume| later_owner(disks, volume).is_some() || lacks_columns(state, disks, volume))
}

/// The command that skips the numbers which these disks know and the state has not assigned, if there are any.
pub(super) fn skip_numbers(state: &State, disks: &[&NodeDisk]) -> Option<Command> {
    let sealed = disks
        .iter()
        .filter_map(|disk| disk.contents.seals.keys().next_back().copied());
    let held = disks
        .iter()
        .filter_map(|disk| Some(disk.contents.replicas.last()?.0.key.volume));
    let last = sealed
        .chain(held)
        .max()
        .filter(|last| !state.has_assigned(*last))?;
    let next = last.0.saturating_add(1);
    Some(Command::SkipVolumes { next })
}

/// The notice for the operator, if these disks have replicas of volumes that were created after the backup.
pub(super) fn later_volumes(state: &State, disks: &[&NodeDisk]) -> Option<String> {
    let held = disks.iter().flat_map(|disk| disk.contents.configs.keys());
    let later: BTreeSet<_> = held
        .map(|(volume, _)| *volume)
        .filter(|volume| state.is_later(*volume))
        .collect();
    (!later.is_empty()).then(|| {
        format!(
            "the disks hold {} volumes that are newer than the backup from which the control state was restored. They are \
             kept unchanged, and served again if a newer backup is restored. To free their space, replace the disks",
            later.len()
        )
    })
}
