//! Tests what the leader does when nodes fail, are drained or have no room, and that it finishes.

use std::collections::BTreeSet;

use unibody_client::status::Lacks;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{
    Fixture, add_disk_of, attach, create_striped, create_vm, named, numbered_node, run_vm,
};
use unibody_state::{FORMAT, SnapshotCommand, planner};

use super::super::fit;
use super::*;

const GIB: u64 = 1 << 30;

/// Plans for a cluster in which each node that answers has all that any VM needs.
pub(in crate::cluster) fn plan(state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> Vec<Action> {
    let question = fit::question(state, |node| health.get(&node) == Some(&NodeHealth::Up));
    let lacks = || {
        question
            .vms
            .keys()
            .map(|vm| (vm.clone(), Lacks::default()))
            .collect()
    };
    let answers = question.nodes.iter().map(|&node| (node, lacks())).collect();
    let facts = VmFacts {
        survey: Arc::new(Survey { question, answers }),
        ..VmFacts::default()
    };
    super::plan(state, health, &facts)
}

/// A cluster with two disks in each node.
pub(in crate::cluster) fn cluster(nodes: u64) -> State {
    let mut state = State::default();
    state.apply_all([Command::UseFormat { format: FORMAT }]);
    for n in 1..=nodes {
        let disk = |d| add_disk_of(DiskUuid(u128::from(n * 10 + d)), NodeId(n), "", 64 * GIB);
        state.apply_all([numbered_node(n, 4 * GIB), disk(0), disk(1)]);
    }
    state
}

pub(in crate::cluster) fn volume(state: &mut State, name: &str, owner: Option<u64>) {
    volume_of(state, name, 2, owner);
}

pub(in crate::cluster) fn volume_of(state: &mut State, name: &str, mirror: u32, owner: Option<u64>) {
    let chunks = planner::plan_chunks(state, 12, mirror).unwrap();
    state.apply_all([create_striped(name, 4, chunks)]);
    state.apply_all(owner.map(|owner| attach(name, NodeId(owner), 0)));
}

fn vm(state: &mut State, name: &str, volumes: &[&str], node: Option<u64>) {
    state.apply_all([create_vm(name, "{}", 3 * GIB, volumes)]);
    if let Some(node) = node {
        state.place(name, Some(NodeId(node)));
    }
}

pub(in crate::cluster) fn health(nodes: &[(u64, NodeHealth)]) -> BTreeMap<NodeId, NodeHealth> {
    nodes
        .iter()
        .map(|&(node, health)| (NodeId(node), health))
        .collect()
}

pub(in crate::cluster) fn commands(actions: Vec<Action>) -> impl Iterator<Item = Command> {
    actions
        .into_iter()
        .map(|(Action::Take(_, command) | Action::Do(command))| command)
}

/// Applies the planned actions until there are none.
pub(in crate::cluster) fn until_done(state: &mut State, mut plan: impl FnMut(&State) -> Vec<Action>) {
    for _ in 0..50 {
        let actions = plan(state);
        if actions.is_empty() {
            return;
        }
        state.apply_all(commands(actions));
        state.check().unwrap();
    }
    panic!("there are still actions after 50 rounds");
}

fn settle(state: &mut State, health: &BTreeMap<NodeId, NodeHealth>) {
    until_done(state, |state| plan(state, health));
}

#[test]
fn volumes_and_vms_leave_a_dead_node_only_after_its_lease_is_over() {
    let mut state = cluster(3);
    volume(&mut state, "v", Some(1));
    vm(&mut state, "m", &["v"], Some(1));
    let alive = health(&[(1, NodeHealth::Up), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    assert_eq!(plan(&state, &alive), []);
    let silent = health(&[(1, NodeHealth::Suspect), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    assert_eq!(plan(&state, &silent), []);
    let node_1_down = health(&[(1, NodeHealth::Down), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    let first = plan(&state, &node_1_down);
    assert!(
        matches!(&first[..], [Action::Take(NodeId(1), Command::Batch(taken))] if matches!(taken[..], [Command::TakeVm { .. }])),
        "{first:?}"
    );
    settle(&mut state, &node_1_down);
    let new = state.vms["m"].node.unwrap();
    assert_ne!(new, NodeId(1));
    assert_eq!(state.volumes["v"].owner, Some(new), "the volume follows the VM");
}

#[test]
fn free_memory_is_given_to_only_one_vm() {
    let mut state = cluster(3);
    for name in ["a", "b", "c", "d"] {
        vm(&mut state, name, &[], None);
    }
    let alive = health(&[(1, NodeHealth::Up), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    settle(&mut state, &alive);
    let placed: Vec<_> = state.vms.values().filter_map(|vm| vm.node).collect();
    assert_eq!(
        placed.len(),
        3,
        "each node has room for one VM, and the fourth waits"
    );
    assert_eq!(placed.iter().collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn a_volume_without_an_owner_gets_one() {
    let mut state = cluster(3);
    volume(&mut state, "v", None);
    let no_nodes = health(&[]);
    assert_eq!(plan(&state, &no_nodes), [], "no node can become the owner");
    let only_node_2 = health(&[(2, NodeHealth::Up)]);
    settle(&mut state, &only_node_2);
    assert_eq!(state.volumes["v"].owner, Some(NodeId(2)));
}

#[test]
fn a_vm_of_a_dead_node_that_fits_nowhere_else_gets_no_node() {
    let mut state = cluster(3);
    volume(&mut state, "v", Some(1));
    volume(&mut state, "w", Some(1));
    // The other nodes have no memory left.
    vm(&mut state, "b", &[], Some(2));
    vm(&mut state, "c", &[], Some(3));
    let mut large = state.clone();

    vm(&mut state, "stopping", &["v"], Some(1));
    state.apply_all([run_vm("stopping", false, None)]);
    let node_1_down = health(&[(1, NodeHealth::Down), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    settle(&mut state, &node_1_down);
    assert_eq!(
        state.vms["stopping"].node, None,
        "the VM has stopped with its node"
    );
    assert!(matches!(state.volumes["v"].owner, Some(NodeId(2 | 3))));

    vm(&mut large, "large", &["w"], Some(1));
    settle(&mut large, &node_1_down);
    assert_eq!(large.vms["large"].node, None);
    assert!(matches!(large.volumes["w"].owner, Some(NodeId(2 | 3))));
    // The VM is placed as soon as there is room, and its volume can follow it.
    large.apply_all([run_vm("b", false, None)]);
    large.place("b", None);
    settle(&mut large, &node_1_down);
    assert_eq!(large.vms["large"].node, Some(NodeId(2)));
}

#[test]
fn a_vm_leaves_a_drained_node_only_if_memory_is_reserved_for_it() {
    let mut state = cluster(3);
    let large = |node| Command::NodeUp {
        node: NodeId(node),
        addresses: vec!["127.0.0.1:1".into()],
        memory: 8 * GIB,
        incarnation: 1,
    };
    state.apply(&large(1)).unwrap();
    vm(&mut state, "a", &[], Some(1));
    vm(&mut state, "b", &[], Some(1));
    vm(&mut state, "c", &[], Some(2));
    let (node, on) = (NodeId(1), true);
    state.apply(&Command::Drain { node, on }).unwrap();
    let alive = health(&[(1, NodeHealth::Up), (2, NodeHealth::Up), (3, NodeHealth::Up)]);
    let node_3_silent = health(&[(1, NodeHealth::Up), (2, NodeHealth::Up), (3, NodeHealth::Suspect)]);
    assert_eq!(
        plan(&state, &node_3_silent),
        [],
        "the only node with room does not answer"
    );
    let leaving = |state: &State| -> Vec<(String, NodeId)> {
        let moves = state.open_moves().into_iter();
        moves
            .map(|(name, moving)| (name.clone(), moving.order.to))
            .collect()
    };
    let only_a = [("a".to_owned(), NodeId(3))];
    let mut roomy = state.clone();
    roomy.apply(&large(3)).unwrap();
    settle(&mut roomy, &alive);
    assert_eq!(leaving(&roomy), only_a, "VMs leave one at a time");
    settle(&mut state, &alive);
    assert_eq!(leaving(&state), only_a);
    let mut crowded = state.clone();
    vm(&mut crowded, "new", &[], None);
    assert_eq!(
        plan(&crowded, &alive),
        [],
        "the memory is reserved for the VM that leaves"
    );
}

#[test]
fn a_node_owns_no_more_volumes_than_its_data_plane_supports() {
    let mut state = cluster(2);
    volume(&mut state, "v", Some(1));
    let most = VOLUMES_MAX;
    let volumes = &mut state.volumes;
    let one = volumes["v"].clone();
    for n in 1..most {
        volumes.insert(format!("v{n}"), one.clone());
    }
    let mut free = one;
    std::sync::Arc::make_mut(&mut free).owner = None;
    volumes.insert("free".into(), free);
    let mut health = health(&[(1, NodeHealth::Up), (2, NodeHealth::Up)]);
    let new_owners = |state: &State, health: &BTreeMap<NodeId, NodeHealth>| -> Vec<NodeId> {
        let attached = plan(state, health).into_iter().filter_map(|action| match action {
            Action::Do(Command::Attach { node, .. }) => Some(node),
            _ => None,
        });
        attached.collect()
    };
    assert_eq!(new_owners(&state, &health), [NodeId(2)]);
    health.insert(NodeId(2), NodeHealth::Suspect);
    assert_eq!(new_owners(&state, &health), []);
}

#[test]
fn a_temporary_clone_goes_to_the_owner_of_its_base() {
    let mut fixture = Fixture::new();
    fixture.state = cluster(3);
    volume(&mut fixture.state, "v", Some(2));
    fixture.take("v", "s").unwrap();
    for (name, until, owner) in [("temporary", Some(9), 2), ("lasting", None, 1)] {
        let clone = SnapshotCommand::Clone {
            name: name.into(),
            base: named(&fixture.state, "v"),
            version: fixture.version("v", "s"),
            until,
            instance: 3,
            chunks: vec![vec![DiskUuid(10), DiskUuid(30)]; 12],
        };
        fixture.apply(clone).unwrap();
        let commands = assign_owners(&fixture.state, &|_| NodeHealth::Up);
        fixture.state.apply_all(commands);
        assert_eq!(fixture.state.volumes[name].owner, Some(NodeId(owner)));
    }
}
