//! Tells the operator that guests wait for room or copies, and how to end that.

use unibody_client::status::{DiskStatus, VolumeStatus};
use unibody_state::{CRITICAL_PERCENT, State};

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
        true => ("room", how_to_make_room(state, disks)),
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

fn how_to_make_room<'a>(state: &State, disks: impl Iterator<Item = &'a DiskStatus>) -> String {
    let fills = fills(disks);
    let is_crowded = |volume| fullest(&fills, volume, CRITICAL_PERCENT).is_some();
    let crowded = Vec::from_iter(
        state
            .volumes
            .iter()
            .filter(|(_, volume)| is_crowded(volume) && !volume.past.kept),
    );
    let snapshots = crowded
        .iter()
        .filter(|(name, volume)| !volume.past.image && state.follower_of(name).is_none());
    let commands = snapshots.filter_map(|(name, volume)| {
        let (snapshot, _) = volume
            .past
            .snapshots()
            .find(|(_, retained)| retained.clones == 0)?;
        Some(format!("`unibody snapshot delete --is-volume {name} {snapshot}`"))
    });
    let commands = Vec::from_iter(commands.take(PROPOSED_MAX));
    let snapshots =
        (!commands.is_empty()).then(|| format!("delete snapshots, as by {}", commands.join(" or ")));
    let volumes = some_of(crowded.iter().map(|(name, _)| name))
        .map(|names| format!("delete one of the volumes on the full disks ({names}) with `unibody vm kill` and `unibody volume delete`"));
    let ways = ["Add a disk with `unibody disk add`".into()]
        .into_iter()
        .chain(snapshots)
        .chain(volumes);
    Vec::from_iter(ways).join(", or ")
}
