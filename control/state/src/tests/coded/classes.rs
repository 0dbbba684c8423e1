//! The classes of the disks that the planner chooses for replicas.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::planner::balance::{self, DiskUsage, Shift};
use crate::planner::classes::{classes, domains, of_mirrors, shifts};
use crate::planner::{Placer, PlanError, plan_chunks_near};

fn in_class(class: &str) -> Layout {
    Layout {
        class: Some(class.into()),
        ..Layout::default()
    }
}

/// Disks 1 to 4 are SSDs. These nodes also have a hard disk each, from 11 on.
fn mixed(nodes: &[u64]) -> State {
    let mut state = cluster(4);
    (11..)
        .zip(nodes)
        .for_each(|(number, &node)| state.plug(number, node, "hdd"));
    state
}

/// Moves replicas until a planner rests. Each move must end by dropping a replica of the class that it began in.
fn follow(state: &mut State, planner: fn(&State, &DiskUsage, usize) -> Vec<Shift>) -> usize {
    let (usage, generation, mut moved) = (DiskUsage::default(), state.v().generation, 0);
    let finished =
        |state: &State| balance::finished(state, &usage, |slot| slot.state == ReplicaState::InSync);
    while let shifts @ [_, ..] = &planner(state, &usage, 3)[..] {
        for shift in shifts {
            let (name, config, from, to) = (
                "v".into(),
                state.v().config,
                shift.from.0,
                vec![(shift.chunk, shift.to.0)],
            );
            state.run(Command::AddReplicas {
                name,
                generation,
                config,
                from,
                to,
            });
        }
        for shift in shifts {
            assert_eq!(finished(state), []);
            state.rebuild("v", shift.to.0, vec![shift.chunk]);
            let [(name, chunk, old)] = finished(state).try_into().unwrap();
            assert_eq!(state.class_of(old), state.class_of(shift.from));
            let (config, disk, chunks) = (state.v().config, old.0, vec![chunk]);
            state.run(Command::RemoveReplicas {
                name,
                generation,
                config,
                disk,
                chunks,
            });
        }
        moved += shifts.len();
        assert!(shifts.len() <= 3 && moved < 500);
    }
    moved
}

#[test]
fn classes_are_listed_fastest_first_with_their_usable_domains() {
    let mut state = mixed(&[1, 1, 2, 3]);
    state.apply_all([
        disk_class(1, "archive"),
        disk_class(2, "nvme"),
        disk_out(DiskUuid(14)),
    ]);
    assert_eq!(
        classes(&state),
        [("nvme", 1), ("ssd", 2), ("hdd", 2), ("archive", 1)]
    );
    assert_eq!(
        [None, Some("hdd"), Some("tape")].map(|class| domains(&state, class)),
        [4, 2, 0]
    );
}

#[test]
fn new_chunks_stay_in_their_class() {
    let state = mixed(&[2, 3]);
    let plan = |copies| plan_chunks_near(&state, 4, copies, Some("hdd"), Some(NodeId(1)), &BTreeSet::new());
    assert_eq!(
        BTreeSet::from_iter(plan(2).unwrap().concat()),
        [11, 12].map(DiskUuid).into()
    );
    assert_eq!(
        plan(3),
        Err(PlanError::Domains {
            copies: 3,
            domains: 2
        })
    );
}

#[test]
fn a_volume_without_a_class_takes_that_of_its_replicas_if_it_can() {
    for (layout, disks, wanted) in [
        (Layout::default(), [11, 12], [Some("hdd"), None]),
        (Layout::default(), [11, 2], [None; 2]),
        (in_class("ssd"), [11, 12], [Some("ssd"); 2]),
    ] {
        let mut state = mixed(&[1, 2]);
        state.create(layout, 1, &disks);
        assert_eq!([2, 3].map(|copies| of_mirrors(&state, state.v(), copies)), wanted);
    }
}

#[test]
fn a_successor_leaves_its_class_only_for_want_of_a_disk() {
    let mut state = mixed(&[1, 2, 3]);
    state.create(Layout::default(), 1, &[11, 12]);
    for (avoid, class) in [(4, "hdd"), (13, "ssd")] {
        let placed =
            Placer::new(&state, [disk(avoid)].into()).plan_successors(state.v(), DiskUuid(11), |_| true);
        assert_eq!(state.class_of(Disk(placed[0].1)), class);
    }
}

#[test]
fn each_class_is_balanced_by_itself() {
    let mut state = mixed(&[2, 3]);
    state.create(Layout::default(), 12, &[1, 11]);
    assert_eq!(follow(&mut state, shifts), 0);
    follow(&mut state, balance::plan);
    assert_eq!(
        [1, 2, 3, 4, 11, 12].map(|n| state.load_of(n).replicas),
        [3, 3, 3, 3, 6, 6]
    );
}

#[test]
fn a_change_of_class_waits_for_room_and_for_stale_replicas() {
    let (mut state, mut usage) = (mixed(&[3]), DiskUsage::default());
    state.create(in_class("hdd"), 300, &[1, 2]);
    state.miss_write("v", DISK, vec![0], false);
    // 15 GiB are left until the disk is crowded.
    usage.update(disk(11), 100, 20);
    assert!(
        shifts(&state, &usage, 999)
            .iter()
            .map(|shift| shift.chunk)
            .eq(1..=240)
    );
    usage.update(disk(11), 100, 10);
    assert_eq!(shifts(&state, &usage, 999), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_change_of_class_moves_each_replica_once(
        nodes in prop::collection::vec(1u64..=4, 1..7), copies in 1usize..=3, chunks in 1usize..10,
    ) {
        let mut state = mixed(&nodes);
        state.create(in_class("hdd"), chunks, &[1, 2, 3][..copies]);
        let fitting = chunks * copies.min(domains(&state, Some("hdd")));
        prop_assert_eq!(follow(&mut state, shifts), fitting);
        follow(&mut state, balance::plan);
        prop_assert_eq!(state.v().count_replicas(|slot| state.class_of(slot.disk) == "hdd"), fitting as u64);
    }
}
