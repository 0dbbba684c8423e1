//! Tests when the leader takes VMs from a node, where it places them, and which events it records.

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_client::status::Lacks;
use unibody_state::fixtures::{add_node, define_vm, event, keep, nic, place_vm, run_vm, switch};
use unibody_state::planner::NodeHealth;
use unibody_state::{Command, EventKind, MigrationCommand, NodeId, ROWS_VISITED, State, VmOptions};

use super::super::events::Recorded;
use super::super::failover::tests::{cluster, until_done, volume};
use super::super::failover::{self, VmFacts};
use super::super::fit::{self, Survey};

const FIRST: NodeId = NodeId(1);
const NOW: u64 = 1_800_000_000;

/// A cluster whose first node runs three VMs, each with a volume of its name, and owns the volume `plain`.
fn cluster_with_vms(nodes: u64) -> State {
    let mut state = cluster(nodes);
    volume(&mut state, "plain", Some(1));
    for (name, nics, ha) in [("fenced", 1, true), ("isolated", 0, true), ("pinned", 0, false)] {
        volume(&mut state, name, Some(1));
        let options = VmOptions {
            nics: vec![nic("default"); nics],
            ha,
            ..VmOptions::default()
        };
        state.apply_all([
            define_vm(name, &[name], options, 0),
            place_vm(name, Some(FIRST), 0),
            run_vm(name, true, None),
        ]);
    }
    state
}

fn abandon(name: &str) -> Command {
    Command::AbandonVm {
        name: name.into(),
        epoch: 1,
    }
}

/// The first node is down if it has had no lease for any seconds. All others answer.
fn health(state: &State, seconds: u64) -> BTreeMap<NodeId, NodeHealth> {
    let of = |node| {
        if node == FIRST && seconds > 0 {
            NodeHealth::Down
        } else {
            NodeHealth::Up
        }
    };
    state.nodes.keys().map(|&node| (node, of(node))).collect()
}

/// Runs the leader while each node gives one answer about all VMs.
fn settle_with(state: &mut State, seconds: u64, lacks: impl Fn(u64) -> Option<Lacks>) {
    settle_at(state, seconds, NOW, lacks);
}

fn settle_at(state: &mut State, seconds: u64, now: u64, lacks: impl Fn(u64) -> Option<Lacks>) {
    let health = health(state, seconds);
    until_done(state, |state| {
        let question = fit::question(state, |node| health[&node] == NodeHealth::Up);
        let answer = |node: NodeId| {
            question
                .vms
                .keys()
                .filter_map(|vm| Some((vm.clone(), lacks(node.0)?)))
                .collect()
        };
        let answers = question.nodes.iter().map(|&node| (node, answer(node))).collect();
        let facts = VmFacts {
            waited: [(FIRST, seconds)].into(),
            survey: Arc::new(Survey { question, answers }),
            now,
        };
        failover::plan(state, &health, &facts)
    });
}

/// Runs the leader. Returns the volumes that the first node still owns, and checks that they are with their VMs.
fn left_after(state: &mut State, seconds: u64) -> Vec<String> {
    settle_with(state, seconds, |_| Some(Lacks::default()));
    for (name, vm) in state.vms.iter().filter(|(_, vm)| vm.spec.run) {
        assert_eq!(state.volumes[name].owner, vm.node, "{name}");
    }
    let owned = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.owner == Some(FIRST));
    owned.map(|(name, _)| name.clone()).collect()
}

#[test]
fn only_a_vm_with_nics_waits_for_the_timeout_and_one_without_ha_for_the_operator() {
    let mut state = cluster_with_vms(3);
    assert_eq!(left_after(&mut state, 6), ["fenced", "pinned"]);
    assert_eq!(left_after(&mut state, 19), ["fenced", "pinned"]);
    assert_eq!(left_after(&mut state, 20), ["pinned"]);
    assert_eq!(left_after(&mut state, 10_000), ["pinned"]);
    state.apply_all([abandon("pinned")]);
    assert!(left_after(&mut state, 6).is_empty());
    assert_eq!(
        state.vms["pinned"].failover_wait(),
        None,
        "the permission is for one move"
    );
}

#[test]
fn vms_that_stay_on_a_node_that_is_out_lose_their_volumes() {
    // With two nodes, a VM with NICs stays too.
    let mut state = cluster_with_vms(2);
    assert_eq!(left_after(&mut state, 6), ["fenced", "pinned"]);
    let mut recorded = Recorded::new(&state);
    let out = [(FIRST, NodeHealth::Out), (NodeId(2), NodeHealth::Up)].into();
    until_done(&mut state, |state| failover::tests::plan(state, &out));
    assert_eq!(recorded.vms(&state, None).len(), 2);
    assert_eq!(recorded.vms(&state, None), []);
    // For a new leader, the node is only down at first.
    settle_with(&mut state, 6, |_| Some(Lacks::default()));
    for name in ["fenced", "pinned"] {
        assert_eq!(state.vms[name].node, Some(FIRST));
        assert_eq!(state.volumes[name].owner, Some(NodeId(2)));
        assert_eq!(state.node_using(name), None, "the owner keeps the volume");
    }

    let (name, epoch) = ("pinned".to_owned(), 1);
    let mut returned = state.clone();
    returned.apply_all([place_vm(&name, Some(FIRST), epoch)]);
    assert!(returned.apply(&Command::StrandVm { name, epoch }).is_err());
    assert_eq!(returned.node_using("pinned"), Some(FIRST));

    state.apply_all([abandon("pinned")]);
    settle_with(&mut state, 6, |_| Some(Lacks::default()));
    assert_eq!(state.node_using("pinned"), Some(NodeId(2)));
}

#[test]
fn the_volumes_of_a_lost_node_add_no_events_no_questions_and_no_idle_work() {
    let costs = [0, 50].map(|volumes| {
        let mut state = cluster_with_vms(3);
        (0..volumes).for_each(|number| volume(&mut state, &format!("v{number}"), Some(1)));
        let (mut recorded, down) = (Recorded::new(&state), health(&state, 20));
        state.take_changed();
        assert_eq!(left_after(&mut state, 20), ["pinned"]);
        let changed = state.take_changed();
        ROWS_VISITED.set(0);
        let events = recorded.nodes(&state, &down).len() + recorded.vms(&state, Some(changed)).len();
        assert!(fit::question(&state, |node| node != FIRST).vms.is_empty());
        assert_eq!(failover::tests::plan(&state, &down), []);
        (events, ROWS_VISITED.get())
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn no_command_shortens_the_wait_for_a_silent_node() {
    for command in [
        run_vm("fenced", false, None),
        Command::SetVmTimeout { seconds: 6 },
        define_vm("fenced", &["fenced"], VmOptions::default(), 0),
        abandon("fenced"),
        Command::Release {
            name: "fenced".into(),
            node: FIRST,
            generation: 1,
        },
        Command::Drain {
            node: FIRST,
            on: true,
        },
        Command::Maintenance {
            node: FIRST,
            on: true,
        },
    ] {
        let mut state = cluster_with_vms(3);
        state.apply(&command).unwrap();
        assert_eq!(left_after(&mut state, 19), ["fenced", "pinned"], "{command:?}");
        assert!(state.apply(&Command::RemoveNode { node: FIRST }).is_err());
        assert_eq!(left_after(&mut state, 20), ["pinned"], "{command:?}");
    }
}

#[test]
fn a_third_node_enables_failover_only_once_the_timeouts_are_confirmed() {
    let mut state = cluster_with_vms(2);
    assert_eq!(left_after(&mut state, 10_000), ["fenced", "pinned"]);
    state.apply(&add_node(NodeId(3), "n3", "127.0.0.1:3")).unwrap();
    assert_eq!(left_after(&mut state, 10_000), ["fenced", "pinned"]);
    state.apply(&state.confirm_timeouts(FIRST).unwrap()).unwrap();
    assert_eq!(left_after(&mut state, 20), ["pinned"]);
}

#[test]
fn a_vm_is_placed_only_on_a_node_that_has_answered_that_it_lacks_nothing() {
    let fine = Some(Lacks::default());
    let missing = Some(Lacks {
        missing: vec!["no VMM".into()],
        failed: None,
    });
    let failed = Some(Lacks {
        missing: Vec::new(),
        failed: Some("it crashed".into()),
    });
    for (answers, expected) in [
        ([&fine, &fine], Some(2)),
        ([&missing, &fine], Some(3)),
        ([&failed, &fine], Some(3)),
        ([&missing, &failed], Some(3)),
        ([&missing, &None], None),
    ] {
        let mut state = cluster_with_vms(3);
        settle_with(&mut state, 6, |node| answers[node as usize - 2].clone());
        assert_eq!(state.vms["isolated"].node, expected.map(NodeId), "{answers:?}");
    }
}

#[test]
fn in_maintenance_vms_leave_if_they_fit_elsewhere_and_data_stays() {
    let mut state = cluster_with_vms(3);
    assert!(
        fit::question(&state, |_| true).vms.is_empty(),
        "an idle cluster asks nothing"
    );
    let (node, on) = (FIRST, true);
    state.apply_all([Command::Maintenance { node, on }]);
    settle_with(&mut state, 0, |_| None);
    assert!(state.vms.counts().leaving.is_empty());
    for name in ["fenced", "isolated", "pinned"] {
        settle_with(&mut state, 0, |_| Some(Lacks::default()));
        assert_eq!(state.moving_on(FIRST).unwrap(), name);
        state.apply_all([switch(&state, name)]);
    }
    settle_with(&mut state, 0, |_| Some(Lacks::default()));
    assert!(
        state
            .vms
            .values()
            .all(|vm| vm.node.is_some_and(|node| node != FIRST))
    );
    let observed = super::ObservedState {
        nodes: health(&state, 0),
        online: state.disks.keys().copied().collect(),
        ..Default::default()
    };
    assert_eq!(unibody_state::planner::evacuate::plan(&state, &observed), []);
}

#[test]
fn a_failover_is_recorded_once_also_if_the_leader_changes() {
    let mut state = cluster_with_vms(3);
    let mut recorded = Recorded::new(&state);
    let (up, down) = (health(&state, 0), health(&state, 6));
    assert_eq!(recorded.nodes(&state, &up), []);
    let (kind, subject, text) = recorded.nodes(&state, &down).remove(0);
    let lost = unibody_state::Event {
        subject,
        ..event(kind, &text)
    };
    state.apply(&Command::RecordEvents(vec![lost])).unwrap();
    let mut recorded = Recorded::new(&state);
    assert_eq!(recorded.nodes(&state, &down), []);
    left_after(&mut state, 20);
    let texts: Vec<_> = recorded
        .vms(&state, None)
        .into_iter()
        .map(|found| found.2)
        .collect();
    let expected = [
        "VM fenced is cut off on node n1, which has had no lease for 20 s",
        "VM fenced moved from node n1 to node n2",
        "VM isolated moved from node n1 to node n3",
    ];
    assert_eq!(texts, expected);
    assert_eq!(recorded.vms(&state, None), []);
    assert_eq!(recorded.nodes(&state, &up)[0].0, EventKind::NodeBack);
}

#[test]
fn a_vm_is_shut_down_after_three_failed_moves_unless_the_maintenance_is_live_only() {
    let (mut state, node) = (cluster_with_vms(3), FIRST);
    state.apply_all(["isolated", "pinned"].map(|name| run_vm(name, false, None)));
    // The second maintenance begins with all attempts again.
    for (on, began, expected) in [(true, NOW, &[0, 5, 25, 325][..]), (false, NOW + 400, &[0, 5, 25])] {
        state.apply_all([false, true].map(|on| Command::Maintenance { node, on }));
        state.apply_all([Command::Migration(MigrationCommand::LiveOnly { node, on })]);
        let attempts: Vec<_> = (0..400)
            .filter(|second| {
                settle_at(&mut state, 0, began + second, |_| Some(Lacks::default()));
                state.apply(&keep(&state, "fenced")).is_ok()
            })
            .collect();
        assert_eq!((&*attempts, state.vms["fenced"].leaves), (expected, !on));
    }
}

#[test]
fn a_vm_whose_moves_lack_memory_is_not_shut_down() {
    stays_after_refusals("of memory, more than the machine can spare");
}

#[test]
fn a_paused_vm_is_not_shut_down() {
    stays_after_refusals("it is paused: `unibody vm resume fenced` lets it run");
}

#[test]
fn a_guest_that_does_not_shut_down_holds_up_no_other_and_stays_after_the_maintenance() {
    let (mut state, node) = (cluster_with_vms(3), FIRST);
    state.apply_all(["isolated", "pinned"].map(|name| run_vm(name, false, None)));
    state.apply_all([Command::Maintenance { node, on: true }]);
    for second in 0..30 {
        settle_at(&mut state, 0, NOW + second, |_| Some(Lacks::default()));
        state.apply(&keep(&state, "fenced")).ok();
    }
    assert!(state.vms["fenced"].leaves);
    state.apply_all([run_vm("pinned", true, None)]);
    for (second, moving) in [(30, None), (200, Some("pinned"))] {
        settle_at(&mut state, 0, NOW + second, |_| Some(Lacks::default()));
        assert_eq!(state.moving_on(FIRST).map(String::as_str), moving);
    }
    state.apply_all([Command::Maintenance { node, on: false }]);
    assert!(!state.vms["fenced"].leaves);
}

/// `reason` is a literal, because released versions store and read it.
fn stays_after_refusals(reason: &str) {
    let (mut state, node) = (cluster_with_vms(3), FIRST);
    state.apply_all(["isolated", "pinned"].map(|name| run_vm(name, false, None)));
    state.apply_all([Command::Maintenance { node, on: true }]);
    let attempts: Vec<_> = (0..400)
        .filter(|second| {
            settle_at(&mut state, 0, NOW + second, |_| Some(Lacks::default()));
            let mut refusal = keep(&state, "fenced");
            if let Command::Migration(MigrationCommand::Keep { why, .. }) = &mut refusal {
                *why = format!("node n2: 4 GiB {reason} 1 GiB");
            }
            state.apply(&refusal).is_ok()
        })
        .collect();
    let vm = &state.vms["fenced"];
    assert_eq!((&*attempts, vm.leaves), (&[0, 5, 25, 325][..], false));
    assert!(crate::cluster::leader::vacate::is_unmovable(
        &state,
        vm.last_move.as_ref().unwrap()
    ));
    // Only its definition fits elsewhere, and not the guest that runs.
    let mut edited = state.clone();
    Arc::make_mut(edited.vms.get_mut("fenced").unwrap()).held = 1 << 50;
    settle_at(&mut edited, 0, NOW + 625, |_| Some(Lacks::default()));
    let vm = &edited.vms["fenced"];
    assert!(!vm.leaves && vm.moving().is_none());
    // Once that reason is gone, it has all its attempts.
    let attempts = (400..2000).filter(|second| {
        settle_at(&mut state, 0, NOW + second, |_| Some(Lacks::default()));
        state.apply(&keep(&state, "fenced")).is_ok()
    });
    assert_eq!((attempts.count(), state.vms["fenced"].leaves), (3, true));
}

#[test]
fn the_headroom_names_the_vms_for_which_a_failover_finds_no_room() {
    for memory in 0..4 {
        let mut state = cluster_with_vms(3);
        state.apply_all(
            [(2, memory / 2), (3, memory % 2)].map(|(node, bytes)| Command::SetMemory {
                node: NodeId(node),
                memory: Some(bytes),
            }),
        );
        let foreseen = unibody_state::planner::headroom::homeless(&state, |_| true)
            .into_values()
            .flatten()
            .cloned()
            .collect();
        settle_with(&mut state, 20, |_| Some(Lacks::default()));
        assert_eq!(state.vms.counts().waiting, foreseen, "{memory}");
    }
}
