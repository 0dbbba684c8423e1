//! Tests when replicas move to balance the disks, and when they do not.

use unibody_client::status::{DiskStatus, NodeStatus};
use unibody_dataplane::config::Change;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk_of, attach, create_striped, numbered_node};
use unibody_state::{NodeId, planner};

use super::super::reports::DiskReport;
use super::*;

/// Four nodes with one disk each, and a volume with two copies that was created before the last node was added.
fn cluster() -> State {
    cluster_of(60, 2, 64 << 30)
}

fn cluster_of(chunks: u32, copies: u32, disk_bytes: u64) -> State {
    let mut state = State::default();
    for n in 1..=4 {
        if n == 4 {
            let chunks = planner::plan_chunks(&state, chunks, copies).unwrap();
            state.apply_all([create_striped("v", 3, chunks), attach("v", NodeId(1), 0)]);
        }
        let disk = add_disk_of(DiskUuid(n.into()), NodeId(n), "", disk_bytes);
        state.apply_all([numbered_node(n, 0), disk]);
    }
    state
}

fn disk(n: u128) -> Disk {
    Disk(DiskUuid(n))
}

/// A report in which all disks are in service and empty, except for the given ones: disk, state and free percentage.
fn report(exceptions: &[(u128, &str, u64)]) -> DiskReport {
    let mut report = DiskReport::default();
    update(&mut report, exceptions);
    report
}

fn update(report: &mut DiskReport, exceptions: &[(u128, &str, u64)]) {
    let node_report = |n: u128| {
        let found = exceptions.iter().find(|(disk, ..)| *disk == n);
        let (state, free) = found.map_or(("online", 100), |(_, state, free)| (*state, *free));
        let disk = DiskStatus {
            uuid: disk(n).to_string(),
            state: state.into(),
            capacity: 100,
            free: Some(free),
            ..DiskStatus::default()
        };
        let node = NodeStatus {
            disks: vec![disk],
            ..NodeStatus::default()
        };
        (NodeId(n as u64), node)
    };
    report.update(&cluster(), &[1, 2, 3, 4].map(node_report).into());
}

/// What the leader observes if all nodes answer.
fn observed(report: &DiskReport) -> ObservedState {
    ObservedState {
        nodes: (1..=4).map(|node| (NodeId(node), NodeHealth::Up)).collect(),
        online: report.online.clone(),
        usage: report.usage.clone(),
        ..ObservedState::default()
    }
}

/// What the leader observes if one node does not answer.
fn without(node: u64, health: NodeHealth) -> ObservedState {
    let mut observed = observed(&report(&[]));
    observed.nodes.insert(NodeId(node), health);
    observed.online.remove(&disk(node.into()));
    observed
}

fn run(state: &mut State, commands: &[Command]) {
    state.apply_all(commands.to_vec());
    state.check().unwrap();
}

/// Brings all replicas in sync.
fn heal(state: &mut State) {
    let names: Vec<_> = state.volumes.keys().cloned().collect();
    for (name, n) in names.iter().flat_map(|name| (1..=4).map(move |n| (name, n))) {
        let numbered = (0u32..).zip(&state.volumes[name].chunks);
        let stale = |slots: &[Replica]| {
            slots
                .iter()
                .any(|slot| slot.disk == disk(n) && slot.state != ReplicaState::InSync)
        };
        let chunks: Vec<u32> = numbered
            .filter(|(_, slots)| stale(slots))
            .map(|(n, _)| n)
            .collect();
        state.rebuild(name, DiskUuid(n), chunks);
    }
}

/// Number of replicas on a disk.
fn replicas_on(state: &State, n: u128) -> usize {
    let slots = state.volumes["v"].chunks.iter().flatten();
    slots.filter(|slot| slot.disk == disk(n)).count()
}

/// The number of replicas that commands add or remove.
fn chunks_in<'a>(commands: impl IntoIterator<Item = &'a Command>) -> usize {
    let count = |command: &Command| match command {
        Command::AddReplicas { to, .. } => to.len(),
        Command::RemoveReplicas { chunks, .. } => chunks.len(),
        other => panic!("{other:?}"),
    };
    commands.into_iter().map(count).sum()
}

/// Plans once a second, while the owner copies so many chunks to a disk in each. Returns how many move after each plan.
fn windows(state: &mut State, observed: &ObservedState, to: u128, rates: &[usize]) -> Vec<usize> {
    let (mut window, start, mut moving) = (Window::default(), Instant::now(), Vec::new());
    for (second, &rate) in (0..).zip(rates) {
        let commands = window.plan(state, observed, start + Duration::from_secs(second));
        assert!(commands.len() <= 2 * state.disks.len(), "{commands:?}");
        run(state, &commands);
        moving.push(balance::moving(state));
        let is_new = |slot: &Replica| slot.disk == disk(to) && slot.state != ReplicaState::InSync;
        let numbered = (0u32..).zip(&state.volumes["v"].chunks);
        let new = numbered.filter(|(_, slots)| slots.iter().any(is_new));
        let chunks: Vec<u32> = new.map(|(chunk, _)| chunk).take(rate).collect();
        state.rebuild("v", DiskUuid(to), chunks);
    }
    moving
}

#[test]
fn empty_replicas_move_at_more_than_a_hundred_a_second_in_few_commands() {
    let mut state = cluster_of(2_400, 2, 1 << 40);
    let moving = windows(&mut state, &observed(&report(&[])), 4, &[usize::MAX; 10]);
    assert_eq!((moving.iter().max(), moving[9]), (Some(&WINDOW_MAX), 0));
    assert!((1_150..=1_200).contains(&replicas_on(&state, 4)), "{moving:?}");
    assert_eq!(
        moving.iter().sum::<usize>(),
        replicas_on(&state, 4),
        "none has moved in vain"
    );
}

#[test]
fn no_more_moves_begin_than_the_owners_copy_in_four_seconds() {
    let moving = |rates: &[usize]| {
        windows(
            &mut cluster_of(900, 2, 1 << 40),
            &observed(&report(&[])),
            4,
            rates,
        )
    };
    assert_eq!(moving(&[1; 6]), [WINDOW_MIN; 6]);
    assert_eq!(moving(&[10; 6])[3..], [40; 3]);
    assert_eq!(moving(&[99, 99, 1, 1, 1, 1]), [8, 16, 48, 47, 46, 45]);
}

#[test]
fn refused_removals_do_not_widen_the_window() {
    let (mut state, fine) = (cluster(), observed(&report(&[])));
    windows(&mut state, &fine, 4, &[WINDOW_MIN]);
    let (mut window, now) = (Window::default(), Instant::now());
    let first = window.plan(&state, &fine, now);
    assert_eq!(window.plan(&state, &fine, now), first);
}

#[test]
fn a_new_disk_gets_no_more_between_two_reports_than_would_fit_fully_written() {
    let mut state = cluster_of(600, 2, 4 << 30);
    windows(&mut state, &observed(&report(&[])), 4, &[usize::MAX; 6]);
    assert_eq!(replicas_on(&state, 4), 64 * 95 / 100);
}

#[test]
fn a_small_crowded_disk_is_not_emptied_between_two_reports() {
    let (mut state, crowded) = (
        cluster_of(600, 2, 64 << 30),
        observed(&report(&[(1, "online", 4)])),
    );
    assert_eq!(
        windows(&mut state, &crowded, 4, &[usize::MAX; 4]),
        [WINDOW_MIN; 4]
    );
}

#[test]
fn only_copies_move_a_few_at_a_time() {
    let (mut state, mut fine) = (cluster_of(300, 1, 1 << 40), observed(&report(&[])));
    state.apply_all([add_disk_of(DiskUuid(5), NodeId(1), "", 1 << 40)]);
    fine.online.insert(disk(5));
    assert_eq!(windows(&mut state, &fine, 5, &[6; 4]), [WINDOW_MIN; 4]);
}

#[test]
fn a_new_disk_gets_its_share_a_few_replicas_at_a_time() {
    let mut state = cluster();
    let observed = observed(&report(&[]));
    let mut moved = 0;
    for _ in 0..100 {
        let commands = plan(&state, &observed);
        if commands.is_empty() {
            break;
        }
        let added = commands
            .iter()
            .filter(|command| matches!(command, Command::AddReplicas { .. }));
        moved += chunks_in(added);
        run(&mut state, &commands);
        assert!(balance::moving(&state) <= WINDOW_MIN);
        assert_eq!(
            plan(&state, &observed),
            [],
            "no further replicas move before these have moved"
        );
        heal(&mut state);
    }
    assert!(
        (28..=30).contains(&replicas_on(&state, 4)),
        "{}",
        replicas_on(&state, 4)
    );
    assert!(moved <= replicas_on(&state, 4) + 2, "{moved} have moved");
    assert!((1..=4).all(|n| (28..=32).contains(&replicas_on(&state, n))));
    assert!(state.volumes["v"].chunks.iter().all(|slots| slots.len() == 2));
}

#[test]
fn no_move_begins_while_the_cluster_is_not_healthy() {
    let state = cluster();
    let fine = observed(&report(&[]));
    let starts_moves = |state: &State, observed: &ObservedState| !plan(state, observed).is_empty();
    assert!(starts_moves(&state, &fine));
    assert!(!starts_moves(&state, &observed(&report(&[(2, "failed", 100)]))));
    for bad in [NodeHealth::Suspect, NodeHealth::Down, NodeHealth::Out] {
        assert!(!starts_moves(&state, &without(3, bad)));
    }
    let with = |command: Command| {
        let mut state = state.clone();
        run(&mut state, &[command]);
        state
    };
    let drain = Command::Drain {
        node: NodeId(2),
        on: true,
    };
    assert!(!starts_moves(&with(drain), &fine));
    let leave = Command::DiskLeave { disk: DiskUuid(2) };
    assert!(!starts_moves(&with(leave), &fine));
    let mut degraded = state.clone();
    degraded.miss_write("v", DiskUuid(2), (0..60).collect(), false);
    assert!(!starts_moves(&degraded, &fine));
}

#[test]
fn a_move_is_finished_only_while_the_new_replica_can_be_read() {
    let mut state = cluster();
    let fine = observed(&report(&[]));
    let begun = plan(&state, &fine);
    assert_eq!(chunks_in(&begun), WINDOW_MIN);
    run(&mut state, &begun);
    heal(&mut state);
    assert_eq!(plan(&state, &without(4, NodeHealth::Suspect)), []);
    assert_eq!(plan(&state, &observed(&report(&[(4, "failed", 100)]))), []);
    let mut wrong = fine.clone();
    wrong.nodes.insert(NodeId(3), NodeHealth::Suspect);
    let removed = plan(&state, &wrong);
    assert_eq!(chunks_in(&removed), WINDOW_MIN);
    run(&mut state, &removed);
    assert_eq!(balance::moving(&state), 0);
}

#[test]
fn replicas_leave_a_crowded_disk_and_do_not_return() {
    let mut state = cluster();
    let mut report = report(&[(1, "online", 4), (4, "online", 15)]);
    let before = replicas_on(&state, 1);
    for round in 0..6 {
        // Each round frees some space on the disk.
        update(&mut report, &[(1, "online", 4 + round), (4, "online", 15)]);
        let commands = plan(&state, &observed(&report));
        run(&mut state, &commands);
        heal(&mut state);
    }
    assert!(
        replicas_on(&state, 1) < before && replicas_on(&state, 1) > 0,
        "{}",
        replicas_on(&state, 1)
    );
    for free in [11, 15, 17] {
        update(&mut report, &[(1, "online", free), (4, "online", 15)]);
        let commands = plan(&state, &observed(&report));
        let to_it = |command: &Command| matches!(command, Command::AddReplicas { to, .. } if to.iter().any(|(_, to)| *to == DiskUuid(1)));
        assert!(!commands.iter().any(to_it), "{commands:?}");
        run(&mut state, &commands);
        heal(&mut state);
    }
}

#[test]
fn data_follows_its_owner_and_rebalancing_does_not_undo_that() {
    let mut state = State::default();
    for n in 1..=4 {
        state.apply_all([
            numbered_node(n, 0),
            add_disk_of(DiskUuid(n.into()), NodeId(n), "", 64 << 30),
        ]);
    }
    for (name, chunks, owner) in [("v", 12, 1), ("w", 60, 2)] {
        let chunks = planner::plan_chunks(&state, chunks, 2).unwrap();
        state.apply_all([create_striped(name, 3, chunks), attach(name, NodeId(owner), 0)]);
    }
    let mut observed = observed(&report(&[]));
    assert_eq!((plan(&state, &observed), replicas_on(&state, 1)), (vec![], 6));
    observed.followers.insert("v".into());
    for _ in 0..30 {
        let commands = plan(&state, &observed);
        run(&mut state, &commands);
        heal(&mut state);
    }
    assert_eq!((plan(&state, &observed), replicas_on(&state, 1)), (vec![], 12));
    assert!(
        state.volumes["v"]
            .chunks
            .iter()
            .all(|replicas| replicas.len() == 2)
    );
}

#[test]
fn moves_give_way_to_a_rebuild_and_begin_again_after_it() {
    let (mut state, fine) = (cluster_of(600, 2, 1 << 40), observed(&report(&[])));
    assert_eq!(windows(&mut state, &fine, 4, &[99, 99, 0])[2], 48);
    state.apply_all([
        create_striped("w", 1, vec![vec![DiskUuid(1), DiskUuid(2)]]),
        attach("w", NodeId(2), 0),
    ]);
    state.miss_write("w", DiskUuid(2), vec![0], false);
    assert_eq!(plan(&state, &fine), [], "nothing is rebuilt yet");
    state.owner_proposes(
        "w",
        Change::StartRebuild {
            disk: DiskUuid(2),
            chunks: vec![0],
        },
    );
    assert_eq!(plan(&state, &without(2, NodeHealth::Down)), []);

    let left = |observed: &ObservedState| {
        let mut after = state.clone();
        run(&mut after, &plan(&state, observed));
        balance::moving(&after)
    };
    let crowded = report(&[(1, "online", 4), (2, "online", 4)]);
    assert_eq!(left(&observed(&crowded)), WINDOW_MIN);
    // A successor stays if its chunk has a replica out of reach.
    let chunks = state.volumes["v"].chunks.iter();
    let needed = chunks
        .filter(|slots| slots.len() == 3 && slots.iter().any(|slot| slot.disk == disk(3)))
        .count();
    assert!(needed > 0);
    assert_eq!(left(&without(3, NodeHealth::Down)), needed);

    let commands = plan(&state, &fine);
    run(&mut state, &commands);
    assert!(balance::moving(&state) == 0 && state.volumes["v"].is_full());
    assert_eq!(plan(&state, &fine), []);
    heal(&mut state);
    assert_eq!(chunks_in(&plan(&state, &fine)), WINDOW_MIN);
}
