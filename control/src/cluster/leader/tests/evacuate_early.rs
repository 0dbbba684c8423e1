//! Tests the rebuild of a disk that has failed on a node that answers, before it counts as lost.

use unibody_dataplane::config::Change;
use unibody_dataplane::ids::{BootId, PowerId};
use unibody_state::fixtures::attach;

use super::*;

/// Four nodes with 200 small volumes.
fn filled() -> State {
    let mut state = cluster(4);
    for n in 0..200 {
        let chunks = planner::plan_chunks(&state, 1, 2).unwrap();
        let (name, disks) = (format!("v{n}"), chunks.concat());
        state.apply_all([create_volume(&name, chunks), attach(&name, NodeId(1), 0)]);
        for disk in disks {
            let (chunks, boot, power) = (vec![0], BootId(1), PowerId(1));
            state.owner_proposes(
                &name,
                Change::MarkInSync {
                    disk,
                    chunks,
                    boot,
                    power,
                },
            );
        }
    }
    state
}

fn with_failed(state: &State, failed: &[u128]) -> ObservedState {
    let mut observed = observed(state, &alive(4));
    observed.failed = failed.iter().map(|&disk| Disk(DiskUuid(disk))).collect();
    observed.online = &observed.online - &observed.failed;
    observed.missing = observed.failed.clone();
    observed
}

/// Applies all that is planned. Returns how many replicas each disk has got.
fn carry_out(state: &mut State, observed: &ObservedState) -> BTreeMap<u128, u32> {
    let mut received = BTreeMap::new();
    until_done(state, |state| {
        let commands = plan(state, observed);
        for command in &commands {
            if let Command::Move { to, .. } = command {
                to.iter()
                    .for_each(|(_, disk)| *received.entry(disk.0).or_default() += 1);
            }
        }
        commands.into_iter().map(Action::Do).collect()
    });
    received
}

#[test]
fn a_failed_disk_is_spread_over_all_others_although_one_is_new() {
    let mut state = filled();
    let new = Command::AddDisk {
        disk: DiskUuid(12),
        node: NodeId(1),
        domain: state.domain_of(Disk(DiskUuid(10))).unwrap().into(),
        bytes: state.disks[&Disk(DiskUuid(10))].bytes,
    };
    state.apply_all([new]);
    let observed = with_failed(&state, &[10]);
    let received = carry_out(&mut state, &observed);
    let total: u32 = received.values().sum();
    assert!(
        total == 50 && received.len() == 8 && received[&12] <= total / 8 + 2,
        "{received:?}"
    );
    heal_but(&mut state, &[10]);
    carry_out(&mut state, &observed);
    assert!(state.usable(DiskUuid(10)).is_some(), "it may return");
}

#[test]
fn what_is_not_rebuilt_goes_back_to_a_disk_that_returns() {
    let mut state = filled();
    let observed = with_failed(&state, &[10]);
    let before = carry_out(&mut state, &observed);
    heal_but(&mut state, &[10, 11, 20, 21]);
    let observed = with_failed(&state, &[]);
    let unfinished = before[&11] + before[&20] + before[&21];
    assert_eq!(carry_out(&mut state, &observed), [(10, unfinished)].into());
}

#[test]
fn several_disks_of_a_node_and_full_targets_wait_until_the_disk_is_lost() {
    let targets = |failed: &[u128], used: u64, is_lost: bool| {
        let mut state = filled();
        let mut observed = with_failed(&state, failed);
        for &disk in &observed.online {
            observed.usage.update(disk, 100 << 30, (100 - used) << 30);
        }
        if is_lost {
            observed.lost = observed.failed.clone();
        }
        carry_out(&mut state, &observed).len()
    };
    assert!(targets(&[10, 20], 70, false) > 0);
    for (failed, used) in [(&[10, 11][..], 70), (&[10], 86)] {
        assert_eq!(
            [false, true].map(|is_lost| targets(failed, used, is_lost) > 0),
            [false, true],
            "{failed:?} {used}"
        );
    }
}

#[test]
fn a_failed_disk_does_not_wait_for_another_that_is_being_emptied() {
    let mut state = filled();
    leave(&mut state, 40);
    let commands = plan(&state, &with_failed(&state, &[10]));
    state.apply_all(commands.clone());
    assert!(
        commands
            .iter()
            .any(|command| matches!(command, Command::AddReplicas { .. }))
    );
    assert!(commands.iter().any(|command| matches!(
        command,
        Command::Move {
            from: DiskUuid(10),
            ..
        }
    )));
}

#[test]
fn a_forecast_counts_what_finds_no_room() {
    let state = filled();
    let (mut observed, victims) = (with_failed(&state, &[]), [Disk(DiskUuid(10))].into());
    let mut forecast = |used: u64| {
        (observed.online.clone().into_iter()).for_each(|disk| observed.usage.update(disk, 100, 100 - used));
        let size = state.disks[&Disk(DiskUuid(10))].bytes;
        let traffic = planner::forecast::traffic(&state, &observed, &victims, |_| [size / 100, 0]);
        (
            planner::forecast::is_early(&state, &observed, &victims, &traffic),
            traffic.without_room > 0,
        )
    };
    assert_eq!(
        [50, 82, 94].map(&mut forecast),
        [(true, false), (false, false), (false, true)]
    );
}
