//! What the cluster would lose with each failure domain.

use std::collections::{BTreeMap, BTreeSet};

use super::hosts::{Hosts, vms_on};
use crate::{NodeId, ReplicaState, State};

/// The VMs that the failover would find no room for, by the failure domain that is lost.
pub fn homeless(state: &State, is_up: impl Fn(NodeId) -> bool) -> BTreeMap<&str, Vec<&String>> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for domain in domains(state, &is_up) {
        let is_lost = |node: &NodeId| state.nodes[node].domain == domain;
        let mut hosts = Hosts::new(state, |node| is_up(node) && !is_lost(&node));
        for (name, vm) in vms_on(state, state.nodes.keys().copied().filter(is_lost)) {
            if vm.spec.run
                && vm.ha
                && hosts
                    .reserve(name, vm, vm.spec.memory, |node| {
                        Some((true, Some(node) == state.home_of(vm)))
                    })
                    .is_none()
            {
                found.entry(domain).or_default().push(name);
            }
        }
    }
    found
}

fn domains(state: &State, is_up: impl Fn(NodeId) -> bool) -> BTreeSet<&str> {
    let up = state.nodes.iter().filter(|(id, _)| is_up(**id));
    up.map(|(_, node)| node.domain.as_str()).collect()
}

/// The volumes with a chunk whose reachable in-sync replicas are all on the nodes of one failure domain, or with a group that
/// needs a column there, by that domain.
fn exposed(state: &State, is_up: impl Fn(NodeId) -> bool) -> BTreeMap<&str, Vec<&String>> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    // A temporary clone has no data of its own.
    for (name, volume) in state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.past.until.is_none())
    {
        for (replicas, _) in volume.chunks.lists() {
            let in_sync = replicas
                .iter()
                .filter(|replica| replica.state == ReplicaState::InSync);
            let nodes = in_sync.filter_map(|replica| Some(state.disks.get(&replica.disk)?.node));
            let mut domains = nodes
                .filter(|node| is_up(*node))
                .map(|node| state.nodes[&node].domain.as_str());
            if let Some(domain) = domains
                .next()
                .filter(|first| domains.all(|other| other == *first))
            {
                let names = found.entry(domain).or_default();
                if names.last() != Some(&name) {
                    names.push(name);
                }
            }
        }
        let node = |disk| {
            state
                .disks
                .get(&disk)
                .map(|record| record.node)
                .filter(|node| is_up(*node))
        };
        let domain_of = |disk| Some(state.nodes[&node(disk)?].domain.as_str());
        let domains: BTreeMap<_, _> = volume
            .columns
            .all_locations()
            .filter_map(|(home, _)| Some((home.disk, domain_of(home.disk)?)))
            .collect();
        // The groups need no look if each has all its columns, in distinct domains of nodes.
        let is_spread = volume
            .columns
            .all_locations()
            .all(|(home, _)| domains.get(&home.disk).copied() == state.domain_of(home.disk));
        for domain in BTreeSet::from_iter(domains.values().filter(|_| !is_spread || !volume.is_full())) {
            let mut groups = volume.groups_at_risk(
                |disk| domains.get(&disk) == Some(domain),
                |disk| domains.contains_key(&disk),
                0,
            );
            if groups.next().is_some() && found.get(domain).is_none_or(|names| names.last() != Some(&name)) {
                found.entry(domain).or_default().push(name);
            }
        }
    }
    found
}

/// Why a failure domain may not fail, for each that may not.
pub fn risks(
    state: &State,
    voters: &[NodeId],
    is_up: impl Fn(NodeId) -> bool,
) -> BTreeMap<String, Vec<String>> {
    let mut risks: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut add = |domain: &str, why| risks.entry(domain.to_owned()).or_default().push(why);
    let and_more = |names: &[&String]| match names.len() {
        1 => String::new(),
        count => format!(" and {} more", count - 1),
    };
    for domain in domains(state, &is_up) {
        let stays =
            |id: &&NodeId| is_up(**id) && state.nodes.get(*id).is_some_and(|node| node.domain != domain);
        if 2 * voters.iter().filter(stays).count() <= voters.len() {
            add(domain, "the other nodes would have no majority".into());
        }
    }
    for (domain, names) in exposed(state, &is_up) {
        add(
            domain,
            format!(
                "it has the only current copy of data of volume {}{}",
                names[0],
                and_more(&names)
            ),
        );
    }
    for (domain, names) in homeless(state, &is_up) {
        let mib = state.vms[names[0]].spec.memory.div_ceil(1 << 20);
        add(
            domain,
            format!(
                "VM {} ({mib} MiB){} would find no room",
                names[0],
                and_more(&names)
            ),
        );
    }
    let mut waiting: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for (name, vm) in state
        .vms
        .iter()
        .filter(|(_, vm)| vm.spec.run && vm.ha && vm.failover_wait().is_none())
    {
        if let Some(node) = vm.node.filter(|node| is_up(*node)) {
            waiting.entry(&state.nodes[&node].domain).or_default().push(name);
        }
    }
    for (domain, names) in waiting {
        add(
            domain,
            format!(
                "VM {}{} would wait for `unibody node fail-over`",
                names[0],
                and_more(&names)
            ),
        );
    }
    risks
}
