//! Tests which replicas move off a disk, where they go, and that evacuation ends.

#[path = "evacuate_dead.rs"]
mod dead;
#[path = "evacuate_early.rs"]
mod early;

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk_of, create_volume};
use unibody_state::planner::evacuate::*;
use unibody_state::planner::{self, NodeHealth, ObservedState, balance};
use unibody_state::{Command, Disk, NodeId, Replica, ReplicaState, State};

use super::super::balancing;
use super::super::failover::tests::{cluster, commands, until_done, volume, volume_of};
use super::super::failover::{self, Action};

/// What the leader observes if the health of the nodes decides about their disks.
fn observed(state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> ObservedState {
    let disks_with = |wanted| {
        let disks = state.disks.iter();
        let found = disks.filter(|(_, record)| health.get(&record.node) == Some(&wanted));
        found.map(|(disk, _)| *disk).collect()
    };
    ObservedState {
        nodes: health.clone(),
        online: disks_with(NodeHealth::Up),
        lost: disks_with(NodeHealth::Out),
        ..ObservedState::default()
    }
}

/// Plans the next actions. Disks are planned only if there is nothing else to do.
fn next_actions(state: &State, health: &BTreeMap<NodeId, NodeHealth>) -> Vec<Action> {
    let actions = failover::tests::plan(state, health);
    if !actions.is_empty() {
        return actions;
    }
    let commands = plan(state, &observed(state, health)).into_iter();
    commands.map(Action::Do).collect()
}

fn settle(state: &mut State, health: &BTreeMap<NodeId, NodeHealth>) {
    until_done(state, |state| next_actions(state, health));
}

#[test]
fn the_data_of_a_lost_node_moves_to_the_others() {
    let mut state = with_volume(4, Some(2));
    let lost = alive_but(4, &[1], NodeHealth::Out);
    settle(&mut state, &lost);
    assert!(chunks_on(&state, &[10, 11]).is_empty());
    assert!(
        state.usable(DiskUuid(10)).is_some(),
        "it is in use again when the node is back"
    );
}

/// Does what the owners do if they reach every disk: brings all replicas in sync.
fn heal(state: &mut State) {
    heal_but(state, &[]);
}

/// The same while some disks are out of service.
fn heal_but(state: &mut State, away: &[u128]) {
    let names: Vec<_> = state.volumes.keys().cloned().collect();
    for name in names {
        let stale: Vec<_> = {
            let chunks = (0u32..).zip(&state.volumes[&name].chunks);
            let slots = chunks.flat_map(|(chunk, slots)| slots.iter().map(move |slot| (chunk, slot)));
            let reachable = slots.filter(|(_, slot)| !away.contains(&slot.disk.0.0));
            let stale = reachable.filter(|(_, slot)| slot.state == ReplicaState::Stale);
            stale.map(|(chunk, slot)| (chunk, slot.disk.0)).collect()
        };
        for (chunk, disk) in stale {
            state.rebuild(&name, disk, vec![chunk]);
        }
    }
}

/// Does what the owner of `v` does if all its replicas on some disks have missed a write.
fn mark_stale(state: &mut State, disks: &[u128], no_space: bool) {
    for &disk in disks {
        let volume = &state.volumes["v"];
        // A disk without room refuses only replicas that have never been in sync.
        let is_meant =
            |slot: &Replica| slot.disk.0.0 == disk && (!no_space || slot.state == ReplicaState::Stale);
        let chunks = (0u32..).zip(&volume.chunks);
        let meant = chunks.filter(|(_, slots)| slots.iter().any(is_meant));
        let chunks = meant.map(|(chunk, _)| chunk).collect();
        state.miss_write("v", DiskUuid(disk), chunks, no_space);
    }
}

/// Has a disk emptied. Returns it.
fn leave(state: &mut State, disk: u128) -> DiskUuid {
    let disk = DiskUuid(disk);
    state.apply_all([Command::DiskLeave { disk }]);
    disk
}

fn drain(state: &mut State, node: u64) {
    let (node, on) = (NodeId(node), true);
    state.apply(&Command::Drain { node, on }).unwrap();
}

fn check_redundancy(state: &State, what: &Command) {
    for (name, volume) in &state.volumes {
        for slots in &volume.chunks {
            let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            let domains: BTreeSet<_> = in_sync.map(|slot| state.domain_of(slot.disk)).collect();
            assert!(
                domains.len() >= volume.mirror as usize,
                "{name} has fewer copies after {what:?}"
            );
        }
    }
}

/// Applies actions until there are none, while the owners heal what they can. Checks that no chunk ever lacks a
/// replica.
fn move_all(state: &mut State, health: &BTreeMap<NodeId, NodeHealth>) {
    for _ in 0..50 {
        let actions = next_actions(state, health);
        if actions.is_empty() {
            return;
        }
        for command in commands(actions) {
            state.apply(&command).unwrap();
            state.check().unwrap();
            check_redundancy(state, &command);
        }
        heal(state);
    }
    panic!("there are still actions after 50 rounds");
}

fn alive(nodes: u64) -> BTreeMap<NodeId, NodeHealth> {
    (1..=nodes).map(|node| (NodeId(node), NodeHealth::Up)).collect()
}

fn alive_but(nodes: u64, others: &[u64], health: NodeHealth) -> BTreeMap<NodeId, NodeHealth> {
    let mut all = alive(nodes);
    all.extend(others.iter().map(|&node| (NodeId(node), health)));
    all
}

/// Applies the next actions in a cluster of four nodes that all answer.
fn step(state: &mut State) {
    state.apply_all(commands(next_actions(state, &alive(4))));
}

/// A cluster with a volume `v` that has two copies.
fn with_volume(nodes: u64, owner: Option<u64>) -> State {
    let mut state = cluster(nodes);
    volume(&mut state, "v", owner);
    state
}

#[test]
fn no_redundancy_is_lost_while_disks_are_emptied() {
    for leaving in [&[10u128][..], &[10, 11], &[10, 20], &[10, 21, 31]] {
        let mut state = cluster(4);
        (1..=3).for_each(|copies| volume_of(&mut state, &format!("v{copies}"), copies, Some(2)));
        for &disk in leaving {
            leave(&mut state, disk);
        }
        move_all(&mut state, &alive(4));
        for &disk in leaving {
            assert!(
                !state.disks.contains_key(&Disk(DiskUuid(disk))),
                "{disk} of {leaving:?}"
            );
        }
        assert_eq!(state.disks.len(), 8 - leaving.len());
    }
}

/// The node of a disk that is being emptied was down for a short time. The disk's replicas have missed writes, but have
/// nearly all data.
#[test]
fn a_stale_replica_stays_on_an_evacuated_disk_until_its_successor_is_in_sync() {
    let disk = DiskUuid(10);
    for has_successor in [false, true] {
        let mut state = with_volume(4, Some(2));
        state.apply(&Command::DiskLeave { disk }).unwrap();
        let before = chunks_on(&state, &[10]).len();
        let next = |state: &mut State| {
            step(state);
            assert_eq!(chunks_on(state, &[10]).len(), before);
        };
        if has_successor {
            next(&mut state);
        }
        mark_stale(&mut state, &[10], false);
        next(&mut state);
        next(&mut state);
        heal(&mut state);
        move_all(&mut state, &alive(4));
        assert!(!state.disks.contains_key(&Disk(disk)));
    }
}

/// The disk to which a replica moves is removed as well, before the new replica has any data.
#[test]
fn a_stale_replica_is_not_stuck_between_two_evacuated_disks() {
    let mut state = with_volume(4, Some(2));
    leave(&mut state, 10);
    step(&mut state);
    mark_stale(&mut state, &[10], false);
    let stale = |slot: &&Replica| slot.state == ReplicaState::Stale && slot.disk.0.0 != 10;
    let next = state.volumes["v"].chunks.iter().flatten().find(stale).unwrap();
    let next = next.disk.0.0;
    leave(&mut state, next);
    let before = chunks_on(&state, &[10]).len();
    step(&mut state);
    assert_eq!(
        chunks_on(&state, &[10]).len(),
        before,
        "the old replica has more data"
    );
    // The disk that was out of service does not return.
    for _ in 0..9 {
        step(&mut state);
        heal_but(&mut state, &[10]);
    }
    assert!(chunks_on(&state, &[10, next]).is_empty());
}

#[test]
fn disks_are_used_again_after_the_draining_of_their_node_has_ended() {
    let mut state = with_volume(4, Some(2));
    drain(&mut state, 1);
    let [begun, removed] = [10, 11].map(DiskUuid);
    state.apply(&Command::DiskLeave { disk: removed }).unwrap();
    // Old commands of the leader may be committed late, or twice.
    state.apply_all([begun, removed, begun].map(|disk| Command::DrainDisk { disk }));
    state.apply_all(plan(&state, &observed(&state, &alive(4))));
    let (node, on) = (NodeId(1), false);
    state.apply(&Command::Drain { node, on }).unwrap();
    state.apply(&Command::DrainDisk { disk: begun }).unwrap();
    assert!(state.usable(begun).is_some());
    assert!(
        state.usable(removed).is_none(),
        "an operator has removed this disk"
    );
    for _ in 0..9 {
        heal(&mut state);
        state.apply_all(plan(&state, &observed(&state, &alive(4))));
        state.apply_all(balancing::plan(&state, &observed(&state, &alive(4))));
    }
    assert!(state.volumes["v"].chunks.iter().all(|slots| slots.len() == 2));
    assert!(state.disks.contains_key(&Disk(begun)) && !state.disks.contains_key(&Disk(removed)));
}

#[test]
fn a_replica_that_found_no_room_does_not_count_as_moving() {
    let mut state = with_volume(3, Some(2));
    let disk = leave(&mut state, 10);
    let mut seen = observed(&state, &alive(3));
    state.apply_all(plan(&state, &seen));
    let can_evacuate =
        |state: &State, seen: &ObservedState| can_evacuate(state, Disk(disk), &seen.online, &seen.usage);
    assert!(can_evacuate(&state, &seen));
    mark_stale(&mut state, &[11, 20, 21, 30, 31], true);
    assert!(can_evacuate(&state, &seen), "other disks may have room");
    let others = state.disks.keys().filter(|other| other.0 != disk);
    others.for_each(|other| seen.usage.update(*other, 100, 3));
    assert!(!can_evacuate(&state, &seen));
}

/// Reports are seconds old, and copying takes longer than planning, so planned replicas have to be counted.
#[test]
fn a_disk_gets_no_more_replicas_than_it_has_room_for() {
    let mut state = cluster(3);
    for n in 0..40 {
        volume(&mut state, &format!("v{n}"), None);
    }
    let (disk, roomy) = (DiskUuid(10), Disk(DiskUuid(20)));
    state.apply(&Command::DiskLeave { disk }).unwrap();
    let mut seen = observed(&state, &alive(3));
    for other in state.disks.keys() {
        seen.usage
            .update(*other, 100, if *other == roomy { 7 } else { 4 });
    }
    seen.usage.complete = balance::complete(&state);
    let fits = state.disks[&roomy].bytes / 100 * 2 / unibody_dataplane::ids::CHUNK;
    let mut sent = 0;
    for _ in 0..3 {
        for command in plan(&state, &seen) {
            let Command::AddReplicas { to, .. } = &command else {
                panic!("{command:?}")
            };
            sent += to.iter().filter(|(_, to)| *to == roomy.0).count() as u64;
            assert!(to.iter().all(|(_, to)| *to == roomy.0));
            state.apply(&command).unwrap();
        }
    }
    assert_eq!(sent, fits);
}

#[test]
fn with_three_copies_on_three_nodes_a_replica_moves_within_its_node() {
    let mut state = cluster(3);
    volume_of(&mut state, "v", 3, Some(2));
    let disk = leave(&mut state, 10);
    move_all(&mut state, &alive(3));
    let mut slots = state.volumes["v"].chunks.iter().flatten();
    assert!(slots.all(|slot| slot.disk != Disk(disk)));
}

#[test]
fn a_drained_node_is_emptied_one_disk_at_a_time() {
    let mut state = cluster(4);
    (1..=3).for_each(|copies| volume_of(&mut state, &format!("v{copies}"), copies, Some(2)));
    drain(&mut state, 1);
    let first = next_actions(&state, &alive(4));
    let leave = |action: &&Action| matches!(action, Action::Do(Command::DrainDisk { .. }));
    assert_eq!(first.iter().filter(leave).count(), 1, "{first:?}");
    move_all(&mut state, &alive(4));
    // This would be refused if anything were left on the node's disks.
    let remove = Command::RemoveNode { node: NodeId(1) };
    state.apply(&remove).unwrap();
}

#[test]
fn replicas_without_another_place_stay_and_the_others_move() {
    let mut state = cluster(3);
    (1..=3).for_each(|copies| volume_of(&mut state, &format!("v{copies}"), copies, Some(2)));
    drain(&mut state, 1);
    move_all(&mut state, &alive(3));
    let on_it = |volume: &str| {
        let mut slots = state.volumes[volume].chunks.iter().flatten();
        slots.any(|slot| state.disks[&slot.disk].node == NodeId(1))
    };
    assert_eq!(["v1", "v2", "v3"].map(on_it), [false, false, true]);
    let remaining: Vec<_> = state
        .disks
        .iter()
        .filter(|(_, disk)| disk.node == NodeId(1))
        .collect();
    let all = observed(&state, &alive(3));
    assert!(
        !remaining.is_empty()
            && remaining
                .iter()
                .all(|(disk, _)| !can_evacuate(&state, **disk, &all.online, &all.usage))
    );
}

#[test]
fn old_replicas_are_kept_while_the_new_ones_can_not_be_reached() {
    let mut state = with_volume(4, Some(1));
    let disk = leave(&mut state, 10);
    step(&mut state);
    heal(&mut state);
    let health = alive_but(4, &[2, 3, 4], NodeHealth::Suspect);
    assert_eq!(next_actions(&state, &health), []);
    move_all(&mut state, &alive(4));
    assert!(!state.disks.contains_key(&Disk(disk)));
}

#[test]
fn chunks_whose_replicas_are_all_lost_are_left_unchanged() {
    let mut state = with_volume(4, None);
    let before = state.volumes["v"].chunks.clone();
    let health = alive_but(4, &[1, 2], NodeHealth::Out);
    settle(&mut state, &health);
    let lost = |slot: &unibody_state::Replica| {
        let record = &state.disks[&slot.disk];
        matches!(record.node, NodeId(1 | 2))
    };
    let mut both = 0;
    for (now, then) in state.volumes["v"].chunks.iter().zip(&before) {
        if then.iter().all(|slot| matches!(slot.disk.0.0, 10..=29)) {
            both += 1;
            assert_eq!(now, then, "either node may return");
        } else {
            assert!(!now.iter().any(lost), "a copy on another node is in service");
        }
    }
    assert!(both > 0);
    heal(&mut state);
    assert_eq!(next_actions(&state, &alive(4)), [], "both nodes are in use again");
}

/// The replicas of a volume on a node.
fn on_node(state: &State, volume: &str, node: u64) -> Vec<Replica> {
    let slots = state.volumes[volume].chunks.iter().flatten();
    let on_it = slots.filter(|slot| state.disks[&slot.disk].node == NodeId(node));
    on_it.cloned().collect()
}

/// Replicas move off a lost node if they have another place. Those of volumes that need every node stay, because no
/// operator has removed the node.
#[test]
fn a_lost_node_that_volumes_need_is_used_again_when_it_returns() {
    for (nodes, all) in [(2, 2), (3, 3)] {
        let mut state = cluster(nodes);
        volume_of(&mut state, "some", 2, Some(1));
        volume_of(&mut state, "all", all, Some(1));
        let health = alive_but(nodes, &[nodes], NodeHealth::Out);
        settle(&mut state, &health);
        let stays = on_node(&state, "all", nodes);
        assert_eq!(stays.len(), 12);
        assert!(stays.iter().all(|slot| slot.state == ReplicaState::Stale));
        assert_eq!(on_node(&state, "some", nodes).is_empty(), nodes > 2);
        heal(&mut state);
        assert_eq!(next_actions(&state, &alive(nodes)), []);
        let new = planner::plan_chunks(&state, 1, all);
        assert!(new.is_ok(), "{new:?}");
    }
}

/// A chunk had an additional replica because it was moving, and then two of its three replicas were lost.
#[test]
fn a_chunk_that_was_moving_gets_its_second_copy_again() {
    let mut state = with_volume(4, Some(1));
    let nodes = |state: &State, chunk: usize| -> BTreeSet<u64> {
        let slots = state.volumes["v"].chunks[chunk].iter();
        slots.map(|slot| state.disks[&slot.disk].node.0).collect()
    };
    let chunk = (0..12)
        .find(|&chunk| nodes(&state, chunk) == [1, 2].into())
        .unwrap();
    let mut slots = state.volumes["v"].chunks[chunk].iter();
    let from = slots.find(|slot| slot.disk.0.0 >= 20).unwrap().disk.0;
    let add = Command::AddReplicas {
        name: "v".into(),
        generation: state.volumes["v"].generation,
        config: state.volumes["v"].config,
        from,
        to: vec![(chunk as u32, DiskUuid(30))],
    };
    state.apply(&add).unwrap();
    let health = alive_but(4, &[2, 3], NodeHealth::Out);
    settle(&mut state, &health);
    heal(&mut state);
    settle(&mut state, &health);
    assert_eq!(nodes(&state, chunk), [1, 4].into());
}

/// Chunks with a replica on one of these disks.
fn chunks_on(state: &State, disks: &[u128]) -> Vec<Vec<Replica>> {
    let chunks = state.volumes["v"].chunks.iter();
    let on = |slots: &&[Replica]| slots.iter().any(|slot| disks.contains(&slot.disk.0.0));
    chunks.filter(on).map(<[_]>::to_vec).collect()
}

/// The site has lost power. One node does not return, and the disks of another cannot be opened.
#[test]
fn a_replica_on_a_lost_node_is_kept_while_no_other_is_in_service() {
    let mut state = with_volume(3, None);
    let before = state.volumes["v"].chunks.clone();
    let health = alive_but(3, &[1], NodeHealth::Out);
    until_done(&mut state, |state| failover::tests::plan(state, &health));
    let closed = [20, 21].map(|disk| Disk(DiskUuid(disk)));
    let plan_without = |state: &State, closed: &[Disk]| {
        let mut observed = observed(state, &health);
        observed.online.retain(|disk| !closed.contains(disk));
        plan(state, &observed).into_iter().map(Action::Do).collect()
    };
    until_done(&mut state, |state| plan_without(state, &closed));
    let mut kept = 0;
    for (now, then) in state.volumes["v"].chunks.iter().zip(&before) {
        if then.iter().all(|slot| slot.disk.0.0 < 30) {
            kept += 1;
            assert_eq!(now, then, "the lost replica may be the only good one");
        }
    }
    assert!(kept > 0);
    until_done(&mut state, |state| plan_without(state, &[]));
    assert!(chunks_on(&state, &[10, 11]).is_empty());
}

#[test]
fn a_lost_disk_of_a_healthy_node_is_emptied_and_forgotten() {
    let mut state = with_volume(3, Some(1));
    let disk = Disk(DiskUuid(10));
    until_done(&mut state, |state| {
        let mut observed = observed(state, &alive(3));
        observed.online.remove(&disk);
        observed.lost.insert(disk);
        plan(state, &observed).into_iter().map(Action::Do).collect()
    });
    assert!(!state.disks.contains_key(&disk));
}

#[test]
fn no_replicas_move_to_disks_that_are_offline_or_full() {
    let mut state = with_volume(4, Some(1));
    leave(&mut state, 10);
    let health = alive_but(4, &[3], NodeHealth::Suspect);
    let mut observed = observed(&state, &health);
    observed.usage.update(Disk(DiskUuid(20)), 100, 3);
    let commands = plan(&state, &observed);
    let added = commands.iter().filter_map(|command| match command {
        Command::AddReplicas { to, .. } => Some(to.iter().map(|(_, disk)| disk.0)),
        _ => None,
    });
    let added: BTreeSet<u128> = added.flatten().collect();
    assert!(
        !added.is_empty() && added.iter().all(|disk| [11, 21, 40, 41].contains(disk)),
        "{added:?}"
    );
}

#[test]
fn a_replica_does_not_move_back_and_forth_between_full_disks() {
    let mut state = with_volume(2, Some(1));
    let mut observed = observed(&state, &alive(2));
    let full = [10, 11].map(|disk| Disk(DiskUuid(disk)));
    mark_stale(&mut state, &[10], false);
    mark_stale(&mut state, &[10], true);
    let moves = plan(&state, &observed);
    assert!(matches!(&moves[..], [Command::Move { .. }]), "{moves:?}");
    full.iter().for_each(|disk| observed.usage.update(*disk, 100, 3));
    assert_eq!(plan(&state, &observed), [], "the other disk is full too");
}

#[test]
fn the_replicas_of_an_evacuated_disk_are_spread_over_the_others() {
    let mut state = cluster(5);
    for n in 0..200 {
        let chunks = planner::plan_chunks(&state, 1, 2).unwrap();
        state.apply_all([create_volume(&format!("v{n}"), chunks)]);
    }
    leave(&mut state, 10);
    let observed = observed(&state, &alive(5));
    let mut received = BTreeMap::new();
    for command in plan(&state, &observed) {
        let Command::AddReplicas { to, .. } = command else {
            panic!("{command:?}")
        };
        for (_, disk) in to {
            *received.entry(disk).or_insert(0) += 1;
        }
    }
    let total: u32 = received.values().sum();
    assert!(
        total >= 30 && received.values().all(|&count| count <= total / 9 + 2),
        "{received:?}"
    );
}

#[test]
fn a_slow_disk_is_emptied_only_in_a_healthy_cluster_and_stays_in_the_state() {
    let mut state = with_volume(4, Some(2));
    let slow = Disk(DiskUuid(10));
    // All disks are equally full.
    let filled = |state: &State, percent: u64| {
        let mut observed = observed(state, &alive(4));
        let disks = state.disks.keys();
        disks.for_each(|disk| observed.usage.update(*disk, 100, 100 - percent));
        observed.slow = vec![slow];
        observed
    };
    let seen = |state: &State| filled(state, 40);
    let mut wrong = seen(&state);
    wrong.online.remove(&Disk(DiskUuid(40)));
    let leaves = |commands: &[Command]| commands == [Command::DiskSlow { disk: slow.0 }];
    assert!(!leaves(&balancing::plan(&state, &wrong)));
    let mut tight = seen(&state);
    tight.usage.full = state
        .disks
        .keys()
        .copied()
        .filter(|disk| disk.0.0 != 20)
        .collect();
    assert!(
        !leaves(&balancing::plan(&state, &tight)),
        "not every replica has another place"
    );
    assert!(
        !leaves(&balancing::plan(&state, &filled(&state, 70))),
        "the other disks would become full"
    );
    let begun = balancing::plan(&state, &seen(&state));
    assert!(leaves(&begun), "{begun:?}");
    state.apply(&begun[0]).unwrap();
    for _ in 0..9 {
        for command in plan(&state, &seen(&state)) {
            state.apply(&command).unwrap();
            check_redundancy(&state, &command);
        }
        heal(&mut state);
    }
    assert!(state.disks.contains_key(&slow) && !state.has_replicas(slow.0));
    // The slow disk does not prevent the rebalancing of the others, and gets no replicas.
    state.apply_all([add_disk_of(DiskUuid(12), NodeId(1), "", 64 << 30)]);
    let moves = balancing::plan(&state, &seen(&state));
    assert!(!moves.is_empty());
    for command in moves {
        let to_it = |to: &[(u32, DiskUuid)]| to.iter().any(|(_, disk)| *disk == slow.0);
        assert!(
            matches!(&command, Command::AddReplicas { to, .. } if !to_it(to)),
            "{command:?}"
        );
    }
    state.apply(&Command::DiskLeave { disk: slow.0 }).unwrap();
    assert_eq!(
        plan(&state, &seen(&state)),
        [Command::ForgetDisk { disk: slow.0 }]
    );
}
