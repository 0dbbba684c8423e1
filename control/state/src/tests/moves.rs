//! Tests the rules for moves and witnesses.

use crate::fixtures::*;
use crate::{Balancing, Command, FORMAT, MoveCause, MoveOrder, NodeId, State};

/// Three nodes with 10 bytes of memory. The first runs VM `m`, which has 6 bytes and the volume `v`.
pub(super) fn cluster() -> State {
    let mut state = State::default();
    state.apply_all((1..=3).map(|node| numbered_node(node, 10)));
    state.apply_all([
        Command::UseFormat { format: FORMAT },
        add_disk(DISK, NodeId(1), "d1"),
        Command::small_volume(DISK),
        attach("v", NodeId(1), 0),
        create_vm("m", "{}", 6, &["v"]),
        place_vm("m", Some(NodeId(1)), 0),
    ]);
    state
}

pub(super) fn move_to(state: &State, node: u64) -> Command {
    begin_move(state, "m", MoveOrder::new(NodeId(node), MoveCause::Operator, 1))
}

#[test]
fn a_move_reserves_memory_on_both_nodes_until_the_switch_hands_all_over() {
    let mut state = cluster();
    let free = |state: &State| [1, 2].map(|node| state.memory_free(NodeId(node)));
    state.apply_all([move_to(&state, 2)]);
    assert_eq!(free(&state), [4, 4]);
    assert!(state.apply(&move_to(&state, 3)).is_err());
    state.apply_all([switch(&state, "m")]);
    assert_eq!(free(&state), [10, 4]);
    assert_eq!(
        [state.vms["m"].node, state.volumes["v"].owner],
        [Some(NodeId(2)); 2]
    );
    assert!(state.apply(&keep(&state, "m")).is_err());
}

#[test]
fn a_late_switch_is_refused_after_each_change_of_the_vm_or_its_volume() {
    let mut moving = cluster();
    moving.apply_all([move_to(&moving, 2)]);
    for change in [
        keep(&moving, "m"),
        run_vm("m", false, None),
        place_vm("m", None, 1),
        define_vm("m", &["v"], Default::default(), 0),
        attach("v", NodeId(1), 1),
        Command::RemoveNode { node: NodeId(2) },
    ] {
        let mut state = moving.clone();
        state.apply(&change).unwrap();
        assert!(state.apply(&switch(&moving, "m")).is_err(), "{change:?}");
        assert_eq!((state.check(), state.check_counts()), (Ok(()), Ok(())));
        state.place("m", Some(NodeId(3)));
        assert!(state.vms["m"].epoch > moving.vms["m"].moving().unwrap().number);
    }
}

#[test]
fn a_witness_gets_no_disk_volume_or_vm() {
    let mut state = cluster();
    state.apply_all([add_witness(4)]);
    for command in [
        add_witness(5),
        add_disk(DISKS[1], NodeId(4), "d4"),
        attach("v", NodeId(4), 1),
        place_vm("m", Some(NodeId(4)), 1),
        move_to(&state, 4),
    ] {
        assert!(
            state.apply(&command).unwrap_err().to_string().contains("witness"),
            "{command:?}"
        );
    }
}

#[test]
fn an_upgraded_cluster_only_advises() {
    let mut state = State::default();
    state.apply_all([
        numbered_node(1, 0),
        numbered_node(2, 0),
        Command::UseFormat { format: 14 },
    ]);
    assert!(
        state.apply(&add_witness(3)).is_err(),
        "older nodes could not read it"
    );
    state.apply_all([Command::UseFormat { format: FORMAT }]);
    assert_eq!(state.balancing, Balancing::Advise);
}
