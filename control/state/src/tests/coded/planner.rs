//! The homes that the planner chooses for columns.

use proptest::prelude::*;

use super::*;
use crate::planner::columns::{plan, shifts, without};
use crate::planner::{ObservedState, evacuate};

/// All disks are in service but these, which are lost.
fn seen(state: &State, lost: &[u128]) -> ObservedState {
    let (lost, online) = state.disks.keys().partition(|disk| lost.contains(&disk.0.0));
    ObservedState {
        online,
        lost,
        ..ObservedState::default()
    }
}

/// Follows a planner until it rests. Returns the number of columns that it has placed.
fn follow(
    state: &mut State,
    observed: &ObservedState,
    planner: fn(&State, &ObservedState) -> Vec<Command>,
) -> u64 {
    let mut placed = 0;
    for _ in 0..200 {
        let commands = planner(state, observed);
        if commands.is_empty() {
            return placed;
        }
        for command in commands {
            if let Command::Layout(LayoutCommand::Place { homes, .. }) = &command {
                placed += homes.len() as u64;
            }
            state.run(command);
        }
        state.build();
    }
    panic!("the plans do not end");
}

fn settle(state: &mut State, lost: &[u128]) -> u64 {
    let observed = seen(state, lost);
    follow(state, &observed, plan) + follow(state, &observed, shifts)
}

/// The number of columns on each disk.
fn shares(state: &State) -> Vec<u64> {
    state
        .disks
        .keys()
        .map(|disk| state.load_of(disk.0.0).columns)
        .collect()
}

#[test]
fn new_groups_give_each_disk_its_share_of_columns_and_some_parity() {
    for scheme in Scheme::ALL {
        let mut state = cluster(6);
        (1..=6).for_each(|node| state.plug(u128::from(node) + 10, node, "ssd"));
        state.create(code(scheme), 480, &[1, 2]);
        let columns = u64::from(480 / scheme.data() * scheme.width());
        assert_eq!(settle(&mut state, &[]), columns, "each is placed once");
        assert!(
            shares(&state)
                .iter()
                .all(|share| share.abs_diff(columns / 12) <= 1)
        );
        let parity = state
            .v()
            .columns
            .groups()
            .flat_map(|group| state.locations(group.first + scheme.data()));
        assert_eq!(std::collections::BTreeSet::from_iter(parity).len(), 12);
    }
}

#[test]
fn a_disk_of_twice_the_size_gets_twice_the_columns() {
    let mut state = cluster(7);
    state.run(numbered_node(8, 0));
    state.run(add_disk_of(DiskUuid(8), NodeId(8), "", 200 << 30));
    state.create(code(TwoOne), 60, &[1, 2]);
    settle(&mut state, &[]);
    assert_eq!(shares(&state), [10, 10, 10, 10, 10, 10, 10, 20]);
}

#[test]
fn a_new_group_waits_for_enough_domains_in_its_class() {
    let mut state = cluster(4);
    let cold_class = Some("hdd".into());
    state.create(
        Layout {
            cold_class,
            ..code(TwoOne)
        },
        1,
        &[1, 2],
    );
    for (number, node, placed) in [(11, 1, 0), (12, 2, 0), (13, 2, 0), (14, 4, 3)] {
        state.plug(number, node, "hdd");
        assert_eq!(settle(&mut state, &[]), placed);
    }
    assert_eq!(shares(&state)[..4], [0; 4]);
}

#[test]
fn a_column_is_rebuilt_once_its_disk_is_lost_and_k_others_can_be_read() {
    let mut state = coded(2);
    let mut away = seen(&state, &[1]);
    away.lost.clear();
    assert_eq!(plan(&state, &away), []);
    assert_eq!(plan(&state, &seen(&state, &[1, 2])), []);
    let lost = seen(&state, &[1, 5, 6]);
    state.apply_all(plan(&state, &lost));
    assert_eq!(state.locations(0), [(1, Whole), (4, Unbuilt)]);
    assert_eq!(plan(&state, &lost), []);
    state.apply_all(plan(&state, &seen(&state, &[1, 4, 6])));
    assert_eq!(state.locations(0), [(1, Whole), (5, Unbuilt)]);
    // The old disk is back, and the successor's is lost.
    state.apply_all(plan(&state, &seen(&state, &[5])));
    assert_eq!(state.locations(0), [(1, Whole)]);
}

#[test]
fn a_rebuild_needs_room_and_prefers_the_class_of_the_column() {
    for ssd in 4..=6 {
        let mut state = coded(2);
        state.apply_all((4..=6).filter(|&n| n != ssd).map(|n| disk_class(n, "hdd")));
        let mut observed = seen(&state, &[1]);
        assert_eq!(plan(&state, &observed), [state.placing(TwoOne, &[(0, ssd)])]);
        let hdd = 4 + ssd % 3;
        (4..=6).for_each(|n| observed.usage.update(disk(n), 100, 1));
        assert_eq!(without(&state, &observed, disk(1)), (0, 1));
        observed.usage.update(disk(hdd), 100, 50);
        assert_eq!(plan(&state, &observed), [state.placing(TwoOne, &[(0, hdd)])]);
    }
}

#[test]
fn a_drain_moves_the_columns_of_its_node_and_no_others() {
    let mut state = cluster(4);
    state.create(code(TwoOne), 16, &[1, 2]);
    settle(&mut state, &[]);
    let (observed, node) = (seen(&state, &[]), NodeId(4));
    let can_empty =
        |state: &State, n| evacuate::can_evacuate(state, disk(n), &observed.online, &observed.usage);
    assert_eq!(
        (without(&state, &observed, disk(4)), can_empty(&state, 4)),
        ((6, 0), true)
    );
    state.run(Command::Drain { node, on: true });
    assert_eq!(follow(&mut state, &observed, evacuate::plan), 6);
    assert_eq!(shares(&state), [8, 8, 8, 0]);
    assert_eq!(
        (without(&state, &observed, disk(3)), can_empty(&state, 3)),
        ((0, 8), false)
    );
}

#[test]
fn a_new_disk_gets_its_share_in_batches_unless_it_is_full() {
    let mut state = cluster(3);
    state.create(code(TwoOne), 40, &[1, 2]);
    settle(&mut state, &[]);
    state.run(numbered_node(4, 0));
    state.plug(4, 4, "ssd");
    let mut observed = seen(&state, &[]);
    observed.usage.update(disk(4), 100, 10);
    assert_eq!(shifts(&state, &observed), []);
    observed.usage.update(disk(4), 100, 90);
    for _ in 0..2 {
        state.apply_all(shifts(&state, &observed));
        assert_eq!(state.load_of(4).columns_arriving, 8);
    }
    state.build();
    settle(&mut state, &[]);
    assert_eq!(shares(&state), [15; 4]);
    observed.usage.update(disk(1), 100, 1);
    follow(&mut state, &observed, shifts);
    assert_eq!(shares(&state), [0, 20, 20, 20], "a crowded disk is relieved");
}

#[test]
fn columns_begin_in_the_class_of_the_mirrors_and_follow_the_layout() {
    let mut state = cluster(3);
    (1..=3).for_each(|node| state.plug(u128::from(node) + 10, node, "hdd"));
    state.create(code(TwoOne), 18, &[1, 2]);
    let (ssd, hdd) = ([9, 9, 9, 0, 0, 0], [0, 0, 0, 9, 9, 9]);
    for (classes, moves, then) in [
        ([None, None], 27, ssd),
        ([Some("ssd"), Some("hdd")], 27, hdd),
        ([Some("ssd"), Some(ANY_CLASS)], 0, hdd),
        ([Some("ssd"), None], 27, ssd),
    ] {
        let [class, cold_class] = classes.map(|class| class.map(String::from));
        state.run(state.setting(Layout {
            class,
            cold_class,
            ..code(TwoOne)
        }));
        assert_eq!((settle(&mut state, &[]), shares(&state)), (moves, then.into()));
    }
}

#[test]
fn an_old_scheme_is_healed_but_gets_no_new_group() {
    let mut state = coded(8);
    state.run(state.setting(code(FourOne)));
    assert_eq!(settle(&mut state, &[1]), 1 + 5);
    assert_eq!(state.locations(3), []);
    state.owner_proposes("v", Change::Lifted(vec![0]));
    settle(&mut state, &[1]);
    assert_eq!(shares(&state), [0, 2, 2, 2, 2, 2]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn shifts_end_with_all_columns_whole_and_in_their_class(
        scheme in 0usize..3, chunks in 1usize..40, lost in 1u128..=7,
        added in prop::collection::vec((1u64..=7, 20u64..400, any::<bool>()), 0..12),
    ) {
        let (mut state, scheme) = (cluster(7), Scheme::ALL[scheme]);
        state.create(code(scheme), chunks, &[1, 2]);
        let columns = settle(&mut state, &[]);
        for (number, (node, gib, is_hdd)) in (11..).zip(added) {
            state.run(add_disk_of(DiskUuid(number), NodeId(node), "", gib << 30));
            state.run(disk_class(number, if is_hdd { "hdd" } else { "ssd" }));
        }
        for class in ["ssd", "hdd"] {
            state.run(state.setting(Layout { cold_class: Some(class.into()), ..code(scheme) }));
            settle(&mut state, &[lost]);
            prop_assert_eq!((shares(&state).iter().sum::<u64>(), state.load_of(lost).columns), (columns, 0));
            let fits = crate::planner::classes::domains(&state, Some(class)) >= scheme.width() as usize;
            for (home, _) in state.v().columns.all_locations() {
                prop_assert!(home.is_whole() && (!fits || state.class_of(home.disk) == class));
            }
        }
    }
}
