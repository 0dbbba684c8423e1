//! Space for volumes: chooses disks for new chunks, refuses volumes that are too large, and calculates the usable space
//! of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_client::api::{ClassSpace, Space};
use unibody_dataplane::ids::{CHUNK, DiskUuid};
use unibody_state::{Disk, NodeId, State, planner};

use super::ClusterHandle;
use super::ask::Reported;
use crate::cluster::DiskReport;
use crate::failure::{Failure, conflict};

/// Tenths of the disks' space that can be used before the cluster counts as full.
const USABLE_TENTHS: u64 = 9;

/// Chooses disks for `count` new chunks. Disks that are nearly full get none. Disks that are out of service are used
/// only if there are too few others, so that a volume can be created while a node is down.
pub(crate) async fn plan(
    handle: &ClusterHandle,
    state: &Arc<State>,
    count: u32,
    copies: u32,
    class: Option<&str>,
    near: Option<NodeId>,
) -> Result<Vec<Vec<DiskUuid>>, Failure> {
    plan_with(
        &handle.disk_reports(state).await,
        state,
        count,
        copies,
        class,
        near,
    )
}

/// [`plan`] with reports that were fetched before.
pub(crate) fn plan_with(
    reported: &Reported,
    state: &Arc<State>,
    count: u32,
    copies: u32,
    class: Option<&str>,
    near: Option<NodeId>,
) -> Result<Vec<Vec<DiskUuid>>, Failure> {
    let mut report = DiskReport::default();
    report.update(state, reported);
    // Otherwise the volume begins spread, and comes home as far as the stored data allows.
    let near = near.filter(|&node| planner::homes::can_hold(state, &report.usage, node, count));
    let full = report.usage.full;
    let offline = state.disks.keys().filter(|disk| !report.online.contains(disk));
    let full_or_offline: BTreeSet<Disk> = full.iter().chain(offline).copied().collect();
    let planned =
        planner::classes::plan_preferring(state, count, copies, class, near, [&full_or_offline, &full])?;
    match check_capacity(state, &planned) {
        Some(why) => Err(conflict(why)),
        None => Ok(planned),
    }
}

/// Checks that no disk gets more chunks than it can hold even if guests write almost nothing to them. Returns why the
/// plan is refused, or `None`.
fn check_capacity(state: &State, planned: &[Vec<DiskUuid>]) -> Option<String> {
    let mut chunks: BTreeMap<Disk, u64> = BTreeMap::new();
    for &disk in planned.iter().flatten() {
        *chunks.entry(Disk(disk)).or_default() += 1;
    }
    for (disk, load) in &state.volumes.counts().disks {
        if let Some(chunks) = chunks.get_mut(disk) {
            *chunks += load.entries();
        }
    }
    let most = |disk| state.disks.get(disk).map_or(0, |record| record.replicas_max());
    let (disk, chunks) = chunks.iter().find(|(disk, chunks)| **chunks > most(disk))?;
    Some(format!(
        "the volume is too large for the disks: disk {disk} would have {chunks} chunks of {} MiB, and has room for {} even \
         if they stay nearly empty. Add disks, or choose a smaller size",
        CHUNK >> 20,
        most(disk)
    ))
}

/// The space for data with two copies on the disks of all nodes but `lost`. The copies are in different failure domains.
fn for_two_copies(state: &State, class: Option<&str>, lost: Option<NodeId>) -> u64 {
    let mut domains: BTreeMap<Option<&str>, u64> = BTreeMap::new();
    for (disk, record) in &state.disks {
        if !record.out && Some(record.node) != lost && class.is_none_or(|class| class == record.class()) {
            *domains.entry(state.domain_of(*disk)).or_default() += record.bytes;
        }
    }
    let all: u64 = domains.values().sum();
    (all / 2).min(all - domains.values().max().unwrap_or(&0))
}

/// The space of the disks of a class, or of all.
fn of_class(state: &State, class: Option<&str>) -> ClassSpace {
    let records = || {
        state
            .disks
            .values()
            .filter(|record| !record.out && class.is_none_or(|class| class == record.class()))
    };
    let nodes: BTreeSet<NodeId> = records().map(|record| record.node).collect();
    let after_loss = nodes
        .iter()
        .map(|node| for_two_copies(state, class, Some(*node)))
        .min();
    // Where the replicas of a lost node could not be made again anyway, no room is kept for them.
    let spared = after_loss.filter(|bytes| *bytes > 0);
    ClassSpace {
        class: class.unwrap_or_default().into(),
        disks: records().map(|record| record.bytes).sum(),
        usable: spared.unwrap_or_else(|| for_two_copies(state, class, None)) / 10 * USABLE_TENTHS,
        spare: spared.is_some(),
    }
}

/// The space of all disks that are not being removed, and how much of it volumes can use.
pub(crate) fn space(state: &State) -> Space {
    let (
        ClassSpace {
            disks, usable, spare, ..
        },
        classes,
    ) = (of_class(state, None), planner::classes::classes(state));
    Space {
        disks,
        usable,
        spare: Some(spare),
        promised: state.volumes.counts().promised.try_into().unwrap_or(u64::MAX),
        classes: classes
            .iter()
            .filter(|_| classes.len() > 1)
            .map(|(class, _)| of_class(state, Some(class)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::{add_disk_of, create_volume, numbered_node};

    use super::*;

    #[test]
    fn usable_space_leaves_room_for_the_loss_of_a_node() {
        let mut state = State::default();
        assert_eq!(space(&state).usable, 0);
        for (node, gigabytes) in [(1, 10), (2, 20), (3, 30), (4, 30)] {
            let add = add_disk_of(DiskUuid(node.into()), NodeId(node), "", gigabytes * 1_000_000_000);
            state.apply_all([numbered_node(node, 0), add]);
            let usable = [0, 9, 9, 27][node as usize - 1] * 1_000_000_000;
            assert_eq!(
                (space(&state).usable, space(&state).spare),
                (usable, Some(node > 2))
            );
        }
        let create = create_volume("v", vec![vec![DiskUuid(1), DiskUuid(2)]]);
        state.apply(&create).unwrap();
        assert_eq!(
            (space(&state).disks, space(&state).promised),
            (90_000_000_000, 2 << 26)
        );
    }

    #[test]
    fn a_disk_can_have_four_times_the_chunks_that_would_fill_it() {
        let mut state = State::default();
        let disk = DiskUuid(1);
        state.apply_all([add_disk_of(disk, NodeId::LOCAL, "a", 20 * CHUNK)]);
        state.apply(&create_volume("v", vec![vec![disk]; 30])).unwrap();
        assert_eq!(check_capacity(&state, &vec![vec![disk]; 50]), None);
        let why = check_capacity(&state, &vec![vec![disk]; 51]).unwrap();
        assert!(why.contains("81 chunks") && why.contains("room for 80"), "{why}");
    }
}
