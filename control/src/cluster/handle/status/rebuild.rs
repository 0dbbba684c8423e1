//! The cluster's rebuild, and what a second failure before its end would cost.

use std::collections::BTreeSet;

use unibody_client::api::DiskSummary;
use unibody_client::rebuild::RebuildStatus;
use unibody_state::planner::ObservedState;
use unibody_state::planner::balance::FULL;
use unibody_state::planner::evacuate::early;
use unibody_state::{Disk, ReplicaState, State};

use crate::cluster::handle::ask::Reported;
use crate::cluster::leader::out_for;
use crate::failure::name_of;
use crate::volumes::layout::MANY_DISKS;

pub(super) fn status(state: &State, reported: &Reported, disks: &[DiskSummary]) -> Option<RebuildStatus> {
    let out_of_service = |(&disk, _)| {
        let uuid = Disk::to_string(&disk);
        let summary = disks.iter().find(|summary| summary.disk.uuid == uuid)?;
        let is_out = !matches!(&*summary.disk.state, "online" | "unreachable");
        (is_out && !summary.leaving && summary.replicas > 0).then_some((disk, summary))
    };
    let missing: Vec<_> = state.disks.iter().filter_map(out_of_service).collect();
    let observed = ObservedState {
        missing: missing.iter().map(|(disk, _)| *disk).collect(),
        ..ObservedState::default()
    };
    let counts = state.volumes.counts();
    let wait = |(disk, summary): &(Disk, &DiskSummary)| {
        let load = counts.disks.get(disk)?;
        let unplaced = load.entries() - load.columns_leaving;
        let node = reported.get(&state.disks[disk].node)?;
        let left = out_for(node, &summary.disk.uuid).and_then(|time| early::FAILED_AFTER.checked_sub(time));
        let why = match (early::hindrance(state, &observed, *disk), left) {
            _ if unplaced == 0 || matches!(&*summary.disk.state, "opening" | "older") => return None,
            (Some(why), _) => {
                format!("waits for `--out-after`, because {why}, and then for room on other disks")
            }
            (None, Some(left)) => format!("is rebuilt in {} s, unless it returns", left.as_secs()),
            (None, None) => format!(
                "has {unplaced} chunks that wait for another copy to be in service, or for a disk in another failure domain with room. \
                 Until `--out-after`, that must be less than {} % full",
                FULL.0
            ),
        };
        let name = Some(&summary.disk.name)
            .filter(|name| !name.is_empty())
            .unwrap_or(&summary.disk.uuid);
        Some(format!("disk {name} of node {} {why}", summary.node))
    };
    let nodes = (reported.iter())
        .filter_map(|(node, status)| Some((name_of(state, *node), status.rebuild.as_ref()?)));
    RebuildStatus::of(nodes, missing.iter().filter_map(wait).collect())
}

/// What the failure of two disks would destroy, if volumes have two copies on many disks. Wide striping makes that likely.
pub(super) fn double_failure(state: &State) -> Option<String> {
    let (mut pairs, mut hits) = (BTreeSet::new(), 0);
    for volume in state.volumes.values().filter(|volume| volume.mirror == 2) {
        let pair = |(slots, _): (&[unibody_state::Replica], _)| match slots {
            [a, b] if [a.state, b.state] == [ReplicaState::InSync; 2] => {
                Some((a.disk.min(b.disk), a.disk.max(b.disk)))
            }
            _ => None,
        };
        let own: BTreeSet<_> = volume.chunks.lists().filter_map(pair).collect();
        hits += own.len();
        pairs.extend(own);
    }
    let (disks, count) = (state.disks.len(), pairs.len());
    (disks >= MANY_DISKS && count > 0).then(|| {
        let percent = (100 * count).div_ceil(disks * (disks - 1) / 2);
        let volumes = match (hits + count / 2) / count {
            1 => "one volume".into(),
            many => format!("{many} volumes"),
        };
        format!(
            "if a second of the {disks} disks fails before the first is rebuilt, data is lost in {percent} % of the cases, of {volumes} on \
             average. Three copies survive that: `unibody volume set NAME --copies 3`, or `--code 4+2`"
        )
    })
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::fixtures::{create_volume, state_with};

    use super::*;

    #[test]
    fn only_the_pairs_of_volumes_with_two_copies_on_many_disks_count() {
        let notice = |disks: u128, volumes: &[&[&[u128]]]| {
            let mut state = state_with((1..=disks).map(DiskUuid));
            for (n, chunks) in volumes.iter().enumerate() {
                let chunks = chunks
                    .iter()
                    .map(|disks| disks.iter().copied().map(DiskUuid).collect());
                state.apply_all([create_volume(&format!("v{n}"), chunks.collect())]);
            }
            double_failure(&state)
        };
        let (two, three): (&[&[u128]], &[&[u128]]) = (&[&[1, 2], &[2, 1], &[3, 4], &[5, 6]], &[&[7, 8, 9]]);
        let text = notice(12, &[two, two, three]).unwrap();
        assert!(text.contains("in 5 % of the cases, of 2 volumes on"), "{text}");
        assert_eq!([notice(11, &[two]), notice(12, &[three])], [None, None]);
    }
}
