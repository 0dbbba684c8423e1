//! Tells the operator that guests wait for room or copies, and how to end that.

use std::cmp::Reverse;

use unibody_client::status::{DiskStatus, VolumeStatus, WaitingStatus};
use unibody_state::{CRITICAL_PERCENT, Keep, State};

use super::snapshots::{fills, fullest};
use crate::unprotected::some_of;

/// Most snapshots whose deletion is proposed.
const PROPOSED_MAX: usize = 3;

/// A title and a text, if requests of any of these volumes wait.
pub(crate) fn describe<'a>(
    state: &State,
    volumes: impl Iterator<Item = &'a VolumeStatus>,
    disks: impl Iterator<Item = &'a DiskStatus>,
) -> Option<(String, String)> {
    let waiting = Vec::from_iter(volumes.filter_map(|one| Some((&*one.name, one.waiting?))));
    let names = some_of(waiting.iter().map(|(name, _)| name))?;
    let (lack, advice) = match waiting.iter().any(|(_, waiting)| waiting.for_room > 0) {
        true => ("room", how_to_make_room(state, &waiting, disks)),
        false => (
            "their data",
            "Bring back the disks and nodes that are missing".into(),
        ),
    };
    Some((
        format!("Guests wait for {lack}"),
        format!("Nothing is lost, and they go on by themselves. {advice}. Volumes: {names}"),
    ))
}

fn how_to_make_room<'a>(
    state: &State,
    waiting: &[(&str, WaitingStatus)],
    disks: impl Iterator<Item = &'a DiskStatus>,
) -> String {
    let fills = fills(disks);
    let is_crowded = |volume| fullest(&fills, volume, CRITICAL_PERCENT).is_some();
    let mut crowded = Vec::from_iter(
        state
            .volumes
            .iter()
            .filter(|(_, volume)| is_crowded(volume) && !volume.past.kept),
    );
    // A volume may wait only because of its own snapshots.
    crowded.sort_by_key(|(name, _)| !waiting.iter().any(|(waits, _)| waits == name));
    let snapshots = crowded
        .iter()
        .filter(|(name, volume)| !volume.past.image && state.follower_of(name).is_none());
    let commands = snapshots.filter_map(|(name, volume)| {
        let deletable = volume
            .past
            .snapshots()
            .filter(|(_, retained)| retained.clones == 0);
        let (snapshot, _) = deletable.min_by_key(|(_, retained)| retained.keep == Keep::Forever)?;
        Some(format!("`unibody snapshot delete --is-volume {name} {snapshot}`"))
    });
    let commands = Vec::from_iter(commands.take(PROPOSED_MAX));
    let snapshots = (!commands.is_empty()).then(|| {
        let commands = commands.join(" or ");
        format!(
            "delete snapshots of which `unibody snapshot list` says that they free much, as by {commands}"
        )
    });
    crowded.sort_by_key(|(_, volume)| Reverse(volume.size));
    let volumes = some_of(crowded.iter().map(|(name, _)| name)).map(|names| {
        format!(
            "delete one of the volumes on the full disks (by size: {names}) with `unibody volume delete --snapshots`, or its whole VM with \
             `unibody vm kill` and `unibody vm delete --volumes --snapshots`"
        )
    });
    // A standalone node moves no data to an added disk.
    let disk = match state.nodes.is_empty() {
        true => "Put a larger disk in the place of the full one with `unibody disk replace`",
        false => "Add a disk with `unibody disk add`",
    };
    let ways = [disk.into()].into_iter().chain(snapshots).chain(volumes);
    Vec::from_iter(ways).join(", or ")
}
