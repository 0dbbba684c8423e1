//! Finds out what the disks hold of volumes that a control state restored from a backup lacks.

use std::collections::BTreeSet;

use unibody_state::{Disk, Found, State, Volume};

use crate::disks::NodeDisk;

/// Whether these disks certainly have the newest data of a volume.
pub(super) fn has_all(state: &State, disks: &[&NodeDisk], volume: &Volume) -> bool {
    let reports = Vec::from_iter(
        disks
            .iter()
            .filter_map(|disk| Some(disk.contents.report(Disk(disk.uuid?), volume))),
    );
    let last = reports.iter().map(|report| report.seal).max().unwrap_or(0);
    let found = reports.into_iter().map(|report| Found {
        sealed: report.seal == last,
        ..report.found
    });
    last > 0 && state.has_all(volume, &Vec::from_iter(found))
}

/// Whether one of these disks knows more of a volume than the state.
pub(super) fn is_behind(disks: &[&NodeDisk], volume: &Volume) -> bool {
    disks.iter().any(|disk| disk.contents.is_ahead(volume))
}

/// Whether a volume is held back until further disks have reported.
pub(super) fn awaits_reports(volume: &Volume) -> bool {
    volume.held.as_ref().is_some_and(|held| held.mismatch.is_none())
}

/// Whether these disks show that the state was restored: they know more of one of its volumes, or have replicas of a volume
/// whose number it has not assigned.
pub(super) fn is_restored(state: &State, disks: &[&NodeDisk]) -> bool {
    let mut last = disks.iter().filter_map(|disk| disk.contents.replicas.last());
    last.any(|(chunk, _)| !state.has_assigned(chunk.key.volume))
        || state
            .volumes
            .values()
            .any(|volume| awaits_reports(volume) || is_behind(disks, volume))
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
