//! Tests that the work for one volume does not grow with the number of volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use unibody_dataplane::plane::Plane;
use unibody_state::fixtures::{attach, create_volume};
use unibody_state::planner::{NodeHealth, ObservedState, evacuate};
use unibody_state::{Changed, Command, NodeId, ROWS_VISITED, State, planner};

use super::leader::failover::tests::cluster;
use super::leader::{balancing, failover};
use crate::agent::volumes::{TICKS_PER_ROUND, Volumes};

const ME: NodeId = NodeId(1);

fn create(state: &State, name: &str) -> Command {
    create_volume(name, planner::plan_chunks(state, 1, 2).unwrap())
}

/// A cluster of three nodes, with so many volumes that are attached to them in turn.
fn cluster_with(volumes: usize) -> State {
    let mut state = cluster(3);
    for number in 0..volumes {
        let name = format!("v{number}");
        let owner = NodeId(number as u64 % 3 + 1);
        state.apply_all([create(&state, &name), attach(&name, owner, 0)]);
    }
    state
}

/// Runs `work`. Returns how many records of the state it reads, and its result.
fn count_reads<T>(work: impl FnOnce() -> T) -> (usize, T) {
    ROWS_VISITED.set(0);
    let result = work();
    (ROWS_VISITED.get(), result)
}

const SIZES: [usize; 3] = [100, 1_000, 10_000];

#[test]
fn the_cost_of_a_new_volume_does_not_depend_on_the_number_of_volumes() {
    let nodes = [1, 2, 3].map(|node| (NodeId(node), NodeHealth::Up));
    let costs = SIZES.map(|size| {
        let mut state = cluster_with(size);
        let observed = ObservedState {
            nodes: nodes.into(),
            online: state.disks.keys().copied().collect(),
            ..ObservedState::default()
        };
        let (creation, ()) = count_reads(|| state.apply_all([create(&state, "new")]));
        let (failover, actions) = count_reads(|| failover::tests::plan(&state, &observed.nodes));
        assert_eq!(actions.len(), 1, "the new volume gets an owner");
        let (planning, actions) = count_reads(|| {
            let mut actions = evacuate::plan(&state, &observed);
            actions.extend(balancing::plan(&state, &observed));
            actions
        });
        assert_eq!(actions, []);
        (creation, failover, planning)
    });
    assert!(costs[0] == costs[1] && costs[1] == costs[2], "{costs:?}");
}

#[test]
fn the_agent_compares_changed_volumes_at_once_and_all_others_in_turn() {
    for size in SIZES {
        let state = cluster_with(size);
        let mut volumes = Volumes::new(Arc::new(Plane::start(&[]).unwrap().0), None);
        let ours = volumes.names_to_compare(ME, &state, None, false, false);
        assert_eq!(ours.len(), size.div_ceil(3), "everything may have changed");
        let no_changes = Changed::default();
        assert!(
            volumes
                .names_to_compare(ME, &state, Some(&no_changes), false, false)
                .is_empty()
        );
        let one = Changed {
            volumes: ["v0".to_owned()].into(),
            ..Changed::default()
        };
        assert_eq!(
            volumes.names_to_compare(ME, &state, Some(&one), false, false),
            one.volumes
        );
        let mut seen = BTreeSet::new();
        for _ in 0..=TICKS_PER_ROUND {
            let part = volumes.names_to_compare(ME, &state, Some(&no_changes), true, false);
            assert!(part.len() <= size / TICKS_PER_ROUND + 1);
            seen.extend(part);
        }
        assert_eq!(seen.len(), size, "some volumes are never compared");
    }
}
