//! What would stop working while a node is down.

use std::collections::BTreeSet;

use unibody_state::{Disk, NodeId, State};

use super::ask::Reported;
use super::outage::online;
use crate::failure::name_of;
use crate::unprotected::some_of;

/// Why the cluster cannot do without a node. Other nodes in maintenance count as down, since they may be at any time.
pub(crate) fn why_needed(state: &State, voters: &[NodeId], reported: &Reported, node: NodeId) -> Vec<String> {
    let stays = |other: NodeId| {
        other != node
            && reported.contains_key(&other)
            && state.nodes.get(&other).is_some_and(|one| !one.maintenance)
    };
    let mut reasons = Vec::new();
    if voters.contains(&node) && 2 * voters.iter().filter(|voter| stays(**voter)).count() <= voters.len() {
        let away = voters.iter().filter(|voter| **voter != node && !stays(**voter));
        let away = some_of(away.map(|voter| name_of(state, *voter)));
        reasons.push(format!(
            "without it the cluster has no majority{}",
            away.map(|names| format!(" (down or in maintenance: {names})"))
                .unwrap_or_default()
        ));
    }
    let online = online(reported);
    let can_be_read = |disk: Disk| {
        online.contains(&disk.to_string()) && state.disks.get(&disk).is_some_and(|one| stays(one.node))
    };
    let own = state.disks.iter().filter(|(_, record)| record.node == node);
    let exposed: BTreeSet<String> = own
        .flat_map(|(disk, _)| state.alone_on(*disk, can_be_read).into_keys())
        // A temporary clone has no data of its own.
        .filter(|name| state.volumes[name].past.until.is_none())
        .collect();
    let exposed = some_of(exposed.iter());
    reasons.extend(
        exposed.map(|names| format!("it has the only current copy of data of these volumes: {names}")),
    );
    reasons
}
