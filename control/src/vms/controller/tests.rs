//! Tests of the decisions of the VM controller.

use unibody_client::api::Problem;
use unibody_client::vm_control::{VmChange, VmNeeds};
use unibody_state::VmSpec;
use unibody_state::fixtures::{numbered_node, run_vm};

use super::*;
use crate::vm_host::VmNic;
use crate::vms::placed::record_placement;
use crate::vms::wishes::End;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const AT_ONCE: Option<End> = Some(End::Within(Duration::ZERO));

/// Two nodes, and a VM that runs on the first.
fn state() -> State {
    let mut state = State::default();
    state.apply_all([A, B].map(|node| numbered_node(node.0, 1 << 30)));
    let vm = VmSpec {
        definition: "{}".into(),
        memory: 1 << 29,
        volumes: Vec::new(),
        run: true,
    };
    let name = "m".to_owned();
    let epoch = 7;
    state.apply(&Command::CreateVm { name, vm, epoch }).unwrap();
    state.place("m", Some(A));
    state
}

#[test]
fn a_vm_keeps_running_only_under_the_placement_for_which_it_was_started() {
    let mut state = state();
    let first = Some(state.vms["m"].epoch);
    assert_eq!(end_of(&state, A, "m", first), None);
    assert_eq!(
        end_of(&state, A, "m", None),
        AT_ONCE,
        "started by a process that ended during the start"
    );
    assert_eq!(end_of(&state, A, "other", first), AT_ONCE, "the VM was deleted");
    state.place("m", Some(B));
    assert_eq!(end_of(&state, A, "m", first), AT_ONCE, "the VM was moved");
    state.place("m", Some(A));
    assert_eq!(
        end_of(&state, A, "m", first),
        AT_ONCE,
        "the VM was moved away and back, so it does not know what was written in the meantime"
    );
    assert_eq!(end_of(&state, A, "m", Some(state.vms["m"].epoch)), None);
}

#[test]
fn a_deleted_vm_does_not_keep_running_as_a_new_one_with_its_name() {
    let mut state = state();
    let first = Some(state.vms["m"].epoch);
    state.place("m", None);
    let (name, vm) = ("m".to_owned(), state.vms["m"].spec.clone());
    state.apply(&Command::DeleteVm { name: name.clone() }).unwrap();
    let epoch = 1 << 20;
    state.apply(&Command::CreateVm { name, vm, epoch }).unwrap();
    state.place("m", Some(A));
    assert_eq!(end_of(&state, A, "m", first), AT_ONCE);
    assert_eq!(end_of(&state, A, "m", Some(state.vms["m"].epoch)), None);
}

#[test]
fn a_vm_that_should_stop_or_leave_is_killed_only_after_a_timeout_that_was_asked_for() {
    let mut state = state();
    let epoch = state.vms["m"].epoch;
    let placement = Some(epoch);
    let (node, on) = (A, true);
    state.apply(&Command::Drain { node, on }).unwrap();
    assert_eq!(
        end_of(&state, A, "m", placement),
        None,
        "another node may not have room"
    );
    let mut leaving = state.clone();
    let leave = |epoch| Command::LeaveVm {
        name: "m".into(),
        epoch,
    };
    assert!(
        leaving.apply(&leave(epoch - 1)).is_err(),
        "the VM has a newer placement"
    );
    leaving.apply(&leave(epoch)).unwrap();
    assert_eq!(end_of(&leaving, A, "m", placement), Some(End::Leave));
    leaving.place("m", Some(B));
    assert_eq!(
        end_of(&leaving, B, "m", Some(leaving.vms["m"].epoch)),
        None,
        "the VM has moved"
    );
    let mut stop = |seconds| {
        state.apply_all([run_vm("m", false, seconds)]);
        end_of(&state, A, "m", placement)
    };
    assert_eq!(stop(None), Some(End::Stop));
    assert_eq!(
        stop(Some(300)),
        Some(End::Within(Duration::from_secs(300))),
        "the requested timeout"
    );
    assert_eq!(stop(Some(0)), AT_ONCE, "the VM is killed at once");
}

#[test]
fn the_other_node_has_room_and_is_not_being_drained() {
    let mut state = state();
    assert!(fits_elsewhere(&state, A, 1 << 29));
    assert!(!fits_elsewhere(&state, A, 1 << 31));
    let drain = Command::Drain { node: B, on: true };
    state.apply(&drain).unwrap();
    assert!(!fits_elsewhere(&state, A, 1 << 29));
}

#[test]
fn a_placement_is_remembered_from_one_process_to_the_next() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(placement(dir.path(), "m"), None);
    forget_placement(dir.path(), "m").unwrap();
    record_placement(dir.path(), "m", 7).unwrap();
    assert_eq!(placement(dir.path(), "m"), Some(7));
    forget_placement(dir.path(), "m").unwrap();
    assert_eq!(placement(dir.path(), "m"), None);
}

struct Nothing;

impl VmHost for Nothing {
    fn check(&self, _: &str) -> Result<(VmNeeds, String), String> {
        Err("there is none".into())
    }

    fn start(&self, _: &str, _: &[(String, PathBuf)], _: &[VmNic], _: u64) -> Result<(), String> {
        Ok(())
    }

    fn stop(&self, _: &str, _: Duration, _: &AtomicBool) -> Result<(), String> {
        Ok(())
    }

    fn ask_to_stop(&self, _: &str, _: Duration, _: &AtomicBool) -> Result<(), String> {
        Ok(())
    }

    fn amend(&self, _: &str, _: &VmChange) -> Result<(VmNeeds, String), String> {
        Err("there is none".into())
    }

    fn act(
        &self,
        _: &str,
        _: &VmAct,
        _: Option<&std::path::Path>,
        _: &AtomicBool,
    ) -> Result<serde_json::Value, Problem> {
        Err("there is none".into())
    }

    fn vmms(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    fn running(&self) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }
}

#[test]
fn a_listing_that_began_before_a_change_is_discarded() {
    let mut vms = VmController::new(Arc::new(Nothing), BTreeSet::new());
    vms.is_listing = true;
    vms.work_done("m", Ok(()));
    vms.listed(Ok((Running::new(), Vec::new())));
    assert!(vms.running.is_none(), "the VM would be started a second time");
    vms.is_listing = true;
    vms.listed(Ok((Running::from([("m".to_owned(), None)]), Vec::new())));
    assert_eq!(vms.running(), ["m"]);
    vms.work_done("m", Ok(()));
    assert_eq!(vms.running(), ["m"], "the names are kept until the next listing");
}
