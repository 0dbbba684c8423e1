//! Tests what the leader does when nodes fail, are drained or have no room, and that it finishes.

use std::collections::BTreeSet;

use unibody_dataplane::ids::DiskUuid;
use unibody_state::{VmSpec, planner};

use super::*;

const GIB: u64 = 1 << 30;

/// Plans for a state whose format needs no facts about VMs.
pub(in crate::cluster) fn plan(state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> Vec<Action> {
    super::plan(state, health, &VmFacts::default())
}

/// A cluster with two disks in each node.
pub(in crate::cluster) fn cluster(nodes: u64) -> State {
    let mut state = State::default();
    for n in 1..=nodes {
        let run = |state: &mut State, command| state.apply(&command).unwrap();
        run(
            &mut state,
            Command::AddNode {
                node: NodeId(n),
                store: u128::from(n),
                name: format!("n{n}"),
                addresses: vec![format!("127.0.0.1:{n}")],
                domain: format!("d{n}"),
                memory: 4 * GIB,
                incarnation: 1,
            },
        );
        for d in 0..2 {
            run(
                &mut state,
                Command::AddDisk {
                    disk: DiskUuid(u128::from(n * 10 + d)),
                    node: NodeId(n),
                    domain: String::new(),
                    bytes: 64 * GIB,
                },
            );
        }
    }
    state
}

pub(in crate::cluster) fn volume(state: &mut State, name: &str, owner: Option<u64>) {
    volume_of(state, name, 2, owner);
}

pub(in crate::cluster) fn volume_of(state: &mut State, name: &str, mirror: u32, owner: Option<u64>) {
    let count = 12;
    let chunks = planner::plan_chunks(state, count, mirror).unwrap();
    let create = Command::CreateVolume {
        name: name.into(),
        size: u64::from(count) << 26,
        mirror,
        stripe_unit: 256 << 10,
        stripe_width: 4,
        read_only: false,
        instance: 1,
        chunks,
    };
    state.apply(&create).unwrap();
    if let Some(owner) = owner {
        let attach = Command::Attach {
            name: name.into(),
            node: NodeId(owner),
            generation: 0,
        };
        state.apply(&attach).unwrap();
    }
}

fn vm(state: &mut State, name: &str, volumes: &[&str], node: Option<u64>) {
    let vm = VmSpec {
        definition: "{}".into(),
        memory: 3 * GIB,
        volumes: volumes.iter().map(|name| (*name).to_owned()).collect(),
        run: true,
    };
    let create = Command::CreateVm {
        name: name.into(),
        vm,
        epoch: 0,
    };
    state.apply(&create).unwrap();
    if let Some(node) = node {
        let place = Command::PlaceVm {
            name: name.into(),
            node: Some(NodeId(node)),
            epoch: 0,
        };
        state.apply(&place).unwrap();
    }
}

pub(in crate::cluster) fn health(nodes: &[(u64, NodeHealth)]) -> BTreeMap<NodeId, NodeHealth> {
    nodes
        .iter()
        .map(|&(node, health)| (NodeId(node), health))
        .collect()
}

/// Applies the planned actions until there are none.
pub(in crate::cluster) fn until_done(state: &mut State, plan: impl Fn(&State) -> Vec<Action>) {
    for _ in 0..50 {
        let actions = plan(state);
        if actions.is_empty() {
            return;
        }
        for action in actions {
            let (Action::Take(_, command) | Action::Do(command)) = action;
            state.apply(&command).unwrap();
        }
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
        matches!(&first[..], [Action::Take(NodeId(1), Command::Batch(taken))] if taken.len() == 2),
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
    let stop = Command::RunVm {
        name: "stopping".into(),
        run: false,
        seconds: None,
    };
    state.apply(&stop).unwrap();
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
    let stop = Command::RunVm {
        name: "b".into(),
        run: false,
        seconds: None,
    };
    large.apply(&stop).unwrap();
    let ended = Command::PlaceVm {
        name: "b".into(),
        node: None,
        epoch: large.vms["b"].epoch,
    };
    large.apply(&ended).unwrap();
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
    let leaving = |state: &State| -> Vec<String> {
        let vms = state.vms.iter().filter(|(_, vm)| vm.leaves);
        vms.map(|(name, _)| name.clone()).collect()
    };
    let mut roomy = state.clone();
    roomy.apply(&large(3)).unwrap();
    settle(&mut roomy, &alive);
    assert_eq!(leaving(&roomy), ["a"], "VMs leave one at a time");
    settle(&mut state, &alive);
    assert_eq!(leaving(&state), ["a"]);
    let mut crowded = state.clone();
    vm(&mut crowded, "new", &[], None);
    assert_eq!(
        plan(&crowded, &alive),
        [],
        "the memory is reserved for the VM that leaves"
    );
    // The VM has ended on the drained node.
    let ended = Command::PlaceVm {
        name: "a".into(),
        node: None,
        epoch: state.vms["a"].epoch,
    };
    state.apply(&ended).unwrap();
    settle(&mut state, &alive);
    let places = ["a", "b", "c"].map(|name| (state.vms[name].node, state.vms[name].leaves));
    assert_eq!(places, [3, 1, 2].map(|node| (Some(NodeId(node)), false)));
}

#[test]
fn a_node_owns_no_more_volumes_than_its_data_plane_supports() {
    let mut state = cluster(2);
    volume(&mut state, "v", Some(1));
    let most = owned_max(&state);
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
    // With this format, every node supports more volumes.
    state.apply(&Command::UseFormat { format: 7 }).unwrap();
    assert_eq!(new_owners(&state, &health), [NodeId(1)]);
}
