//! Tests of the requests for VMs.

use std::thread::Scope;

use unibody_client::vm_control::VmAct;

use super::*;

fn define(node: &Node, definition: &str) {
    node.done("PUT", "/v1/vms/m", &json!({ "definition": definition }));
}

fn wait_for_state(node: &Node, wanted: &str) {
    let what = format!("the VM is {wanted}");
    node.wait(&what, |status| status["vms"][0]["state"] == wanted);
}

fn start(node: &Node) {
    node.post("/v1/vms/m/start", json!({}));
    wait_for_state(node, "running");
}

fn stop(node: &Node) {
    node.post("/v1/vms/m/stop", json!({}));
    wait_for_state(node, "stopped");
}

/// Waits until the fake host satisfies a condition.
fn wait_for_host(node: &Node, what: &str, is_so: impl Fn(&fake_vms::Behaviour) -> bool) {
    node.wait(what, |_| is_so(&node.vms.lock()));
}

/// Starts a node with these volumes and a stopped VM `m`, which has the first of them.
fn node_with_volumes(names: &[&str]) -> Node {
    let node = Node::start();
    for name in names {
        node.post("/v1/volumes", json!({ "name": name, "size": 8 << 20 }));
    }
    define(&node, &format!("m 1000000 {}", names[0]));
    node
}

/// Like [`node_with_volumes`], but the VM runs.
fn node_with_running_vm(names: &[&str]) -> Node {
    let node = node_with_volumes(names);
    start(&node);
    node
}

/// The volumes in the definition of the VM, and the volumes of its process.
fn volumes(node: &Node) -> (Value, Vec<String>) {
    let defined = node.get("/v1/vms/m")["definition"]["volumes"].clone();
    let running = node.vms.lock().running.get("m").cloned();
    (defined, running.map(|vm| vm.volumes).unwrap_or_default())
}

/// Sends a request that takes long, on a thread of its own.
fn send_in_background<'scope>(
    scope: &'scope Scope<'scope, '_>,
    node: &'scope Node,
    path: &'scope str,
    body: Value,
) -> std::thread::ScopedJoinHandle<'scope, (u16, Value)> {
    scope.spawn(move || node.send("POST", path, &body))
}

/// A start or a stop must not undo a concurrent change of the definition.
#[test]
fn starting_and_stopping_a_vm_does_not_change_its_definition() {
    let node = Node::start();
    define(&node, "m 1");
    std::thread::scope(|scope| {
        for what in ["start", "stop"] {
            let node = &node;
            let path = format!("/v1/vms/m/{what}");
            scope.spawn(move || (0..60).for_each(|_| node.post(&path, json!({}))));
        }
        for memory in 2..60 {
            define(&node, &format!("m {memory}"));
            assert_eq!(node.cluster.view().state.vms["m"].spec.memory, memory);
        }
    });
    assert_eq!(node.cluster.view().state.vms["m"].spec.memory, 59);
}

/// A new definition neither stops a VM nor changes the memory of its process.
#[test]
fn a_running_vm_keeps_its_memory_until_its_next_start() {
    let node = Node::start();
    define(&node, &format!("m {}", 1 << 29));
    start(&node);
    define(&node, &format!("m {}", 1 << 20));
    let free = || node.get("/v1/status")["nodes"][0]["memory_free"].clone();
    assert_eq!(free(), json!(1 << 29));
    assert!(node.cluster.view().state.vms["m"].spec.run);
    stop(&node);
    start(&node);
    assert_eq!(free(), json!((1 << 30) - (1 << 20)));
}

#[test]
fn a_vm_runs_until_it_is_stopped() {
    let node = node_with_volumes(&["root"]);
    wait_for_state(&node, "stopped");
    node.post("/v1/vms/m/start", json!({ "node": "n1" }));
    wait_for_state(&node, "running");
    assert_eq!(node.status_of("DELETE", "/v1/vms/m"), 409);
    assert_eq!(node.status_of("DELETE", "/v1/volumes/root"), 409);
    assert_eq!(node.status_of("POST", "/v1/vms/m/stop"), 204);
    wait_for_state(&node, "stopped");
    assert_eq!(node.status_of("DELETE", "/v1/vms/m"), 204);
    let huge = format!("big {} root", 2u64 << 30);
    node.done("PUT", "/v1/vms/big", &json!({ "definition": huge }));
    let started = node.send("POST", "/v1/vms/big/start", &json!({ "node": "n1" }));
    assert_eq!(started.0, 409);
    node.post("/v1/vms/big/start", json!({}));
    wait_for_state(&node, "waiting");
}

#[test]
fn changes_to_a_running_vm_are_saved_in_its_definition() {
    let node = node_with_volumes(&["root", "data"]);
    assert_eq!(
        node.send("POST", "/v1/vms/m/pause", &json!({})).0,
        409,
        "the VM does not run"
    );
    start(&node);
    let paused = || node.vms.lock().running["m"].paused;
    node.post("/v1/vms/m/pause", json!({}));
    assert!(paused());
    node.post("/v1/vms/m/resume", json!({}));
    assert!(!paused());

    let data = json!({ "volume": "data" });
    node.post("/v1/vms/m/volumes", data.clone());
    let both = ["root", "data"].map(str::to_owned).to_vec();
    assert_eq!(volumes(&node), (json!(both), both.clone()));
    assert_eq!(node.get("/v1/status")["vms"][0]["volumes"], json!(both));
    let restart = || {
        stop(&node);
        start(&node);
    };
    restart();
    assert_eq!(
        volumes(&node),
        (json!(both), both),
        "the VM still has the volume after a restart"
    );
    node.post("/v1/vms/m/volumes/remove", data.clone());
    let root = vec!["root".to_owned()];
    assert_eq!(volumes(&node), (json!(root), root.clone()));
    restart();
    assert_eq!(volumes(&node), (json!(root), root));
    assert_eq!(node.send("POST", "/v1/vms/m/volumes/remove", &data).0, 404);

    node.post("/v1/vms/m/kill", json!({}));
    wait_for_state(&node, "stopped");
    assert_eq!(node.get("/v1/vms/m")["process"], json!(null));
    assert_eq!(node.status_of("GET", "/v1/vms/x"), 404);
}

#[test]
fn a_volume_that_failed_to_attach_is_not_saved() {
    let node = node_with_running_vm(&["root", "data"]);
    node.vms.lock().refuses = true;
    let (status, problem) = node.send("POST", "/v1/vms/m/volumes", &json!({ "volume": "data" }));
    assert_eq!(status, 409, "{problem}");
    assert!(
        problem["error"]
            .as_str()
            .unwrap()
            .starts_with("the action was refused"),
        "{problem}"
    );
    assert_eq!(volumes(&node), (json!(["root"]), vec!["root".to_owned()]));
}

#[test]
fn concurrent_volume_changes_are_all_kept() {
    let names = ["root", "a", "b", "c", "d", "e", "f"];
    let node = node_with_volumes(&names);
    let request_for_each = |path: &str| {
        std::thread::scope(|scope| {
            for name in &names[1..] {
                let node = &node;
                scope.spawn(move || node.post(path, json!({ "volume": name })));
            }
        });
        let (defined, running) = volumes(&node);
        let defined: std::collections::BTreeSet<_> = serde_json::from_value::<Vec<String>>(defined)
            .unwrap()
            .into_iter()
            .collect();
        (defined, running.into_iter().collect())
    };
    let every: std::collections::BTreeSet<_> = names.map(str::to_owned).into();
    assert_eq!(request_for_each("/v1/vms/m/volumes"), (every.clone(), [].into()));
    assert_eq!(
        request_for_each("/v1/vms/m/volumes/remove"),
        (["root".to_owned()].into(), [].into())
    );
    start(&node);
    assert_eq!(
        request_for_each("/v1/vms/m/volumes"),
        (every.clone(), every),
        "the VM runs"
    );
}

#[test]
fn an_uncertain_change_is_checked_before_rollback() {
    let node = node_with_running_vm(&["root", "a", "b"]);
    node.vms.lock().loses_answers = true;
    let (status, problem) = node.send("POST", "/v1/vms/m/volumes", &json!({ "volume": "a" }));
    assert_eq!(status, 204, "the VM has the volume: {problem}");
    let both = ["root", "a"].map(str::to_owned).to_vec();
    assert_eq!(volumes(&node), (json!(both), both));

    node.vms.lock().status_fails = true;
    let (status, problem) = node.send("POST", "/v1/vms/m/volumes", &json!({ "volume": "b" }));
    assert_eq!(status, 503, "the outcome is unknown: {problem}");
    let all = ["root", "a", "b"].map(str::to_owned).to_vec();
    assert_eq!(volumes(&node), (json!(all), all));
}

#[test]
fn volumes_can_be_added_and_removed_while_a_vm_starts() {
    let node = node_with_volumes(&["root", "old", "new"]);
    define(&node, "m 1000000 root old");
    node.vms.lock().hold_starts = true;
    node.post("/v1/vms/m/start", json!({}));
    wait_for_host(&node, "the start has begun", |vms| vms.starts == 1);
    std::thread::scope(|scope| {
        let new = json!({ "volume": "new" });
        let added = send_in_background(scope, &node, "/v1/vms/m/volumes", new);
        node.wait("the definition has the new volume", |status| {
            status["vms"][0]["volumes"] == json!(["root", "old", "new"])
        });
        let old = json!({ "volume": "old" });
        let removed = send_in_background(scope, &node, "/v1/vms/m/volumes/remove", old);
        node.vms.lock().hold_starts = false;
        for done in [added, removed] {
            assert_eq!(done.join().unwrap().0, 204);
        }
    });
    let expected = ["root", "new"].map(str::to_owned).to_vec();
    assert_eq!(volumes(&node), (json!(expected), expected));
    assert_eq!(node.vms.lock().starts, 1);
}

/// When dropped, makes guests obey again, so that a failed test does not wait for them.
struct ObeyOnDrop<'a>(&'a Node);

impl Drop for ObeyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.vms.lock().stubborn = false;
    }
}

/// An earlier request that waits for the guest may take an hour.
#[test]
fn a_stop_or_kill_does_not_wait_for_an_earlier_request() {
    for what in ["stop", "kill"] {
        let node = node_with_running_vm(&["root"]);
        node.vms.lock().stubborn = true;
        std::thread::scope(|scope| {
            let _obey = ObeyOnDrop(&node);
            let body = json!({ "volume": "root", "seconds": 3600 });
            let removed = send_in_background(scope, &node, "/v1/vms/m/volumes/remove", body);
            wait_for_host(&node, "the guest is asked", |vms| vms.waiting == 1);
            node.post(&format!("/v1/vms/m/{what}"), json!({ "seconds": 0 }));
            wait_for_state(&node, "stopped");
            removed.join().unwrap();
        });
        assert!(node.vms.lock().running.is_empty());
    }
}

#[test]
fn a_vm_that_is_killed_while_it_starts_does_not_keep_running() {
    let node = node_with_volumes(&["root"]);
    let mut host = node.vms.lock();
    (host.hold_starts, host.stubborn) = (true, true);
    drop(host);
    node.post("/v1/vms/m/start", json!({}));
    wait_for_host(&node, "the start has begun", |vms| vms.starts == 1);
    node.post("/v1/vms/m/kill", json!({}));
    node.vms.lock().hold_starts = false;
    wait_for_state(&node, "stopped");
    let host = node.vms.lock();
    assert!(host.running.is_empty() && host.starts == 1);
}

#[test]
fn a_stop_uses_the_requested_timeout_and_a_later_stop_can_shorten_it() {
    let node = node_with_running_vm(&["root"]);
    let stop = |body| node.post("/v1/vms/m/stop", body);
    node.vms.lock().stubborn = true;
    for seconds in [1234, 1000] {
        stop(json!({ "seconds": seconds }));
        wait_for_host(&node, "its guest is asked", |vms| {
            vms.waiting == 1 && vms.stop_timeout == Some(Duration::from_secs(seconds))
        });
    }
    stop(json!({ "seconds": 0 }));
    wait_for_state(&node, "stopped");
    let long = node.send("POST", "/v1/vms/m/stop", &json!({ "seconds": 3601 }));
    assert_eq!(long.0, 400, "{long:?}");
}

#[test]
fn without_a_timeout_no_request_kills_a_guest() {
    let node = node_with_running_vm(&["root"]);
    node.vms.lock().stubborn = true;
    for (verb, body) in [
        ("reboot", json!({ "wait": 0 })),
        ("swap", json!({ "to": "other", "wait": 0 })),
    ] {
        let (status, problem) = node.send("POST", &format!("/v1/vms/m/{verb}"), &body);
        assert!(
            status == 409 && problem.to_string().contains("has not shut down"),
            "{problem}"
        );
    }
    assert_eq!(
        node.get("/v1/vms/m")["definition"]["vmm"],
        "other",
        "the wish stays"
    );
    node.post("/v1/vms/m/stop", json!(null));
    wait_for_host(&node, "its guest is asked", |vms| vms.asked == 3);
    wait_for_state(&node, "stopping");
    node.vms.lock().stubborn = false;
    wait_for_state(&node, "stopped");
    let host = node.vms.lock();
    assert_eq!((host.stop_timeout, host.starts), (None, 1));
}

#[test]
fn a_paused_guest_is_not_asked_to_leave_its_node() {
    let node = node_with_running_vm(&["root"]);
    node.post("/v1/vms/m/pause", json!({}));
    let (name, epoch) = ("m".to_owned(), node.cluster.view().state.vms["m"].epoch);
    node.propose(Command::LeaveVm { name, epoch });
    node.wait("the VM stays", |status| status["vms"][0]["unmovable"] == true);
    assert_eq!(node.vms.lock().asked, 0);
    node.post("/v1/vms/m/resume", json!({}));
    wait_for_host(&node, "it starts again", |vms| vms.starts == 2);
    assert_eq!(node.vms.lock().stop_timeout, None);
}

/// A single such VM must not hold up the draining of its node.
#[test]
fn a_vm_whose_guest_can_not_be_asked_to_shut_down_is_killed_after_the_timeout() {
    let node = node_with_running_vm(&["root"]);
    node.vms.lock().unreachable = true;
    let started = Instant::now();
    node.post("/v1/vms/m/stop", json!({ "seconds": 3 }));
    wait_for_state(&node, "stopped");
    assert!(started.elapsed() >= Duration::from_secs(3));
}

#[test]
fn a_vm_is_swapped_only_if_it_can_run_under_the_other_vmm() {
    let node = node_with_running_vm(&["root"]);
    let swap = |to: &str| node.send("POST", "/v1/vms/m/swap", &json!({ "to": to }));
    let current_vmm = || {
        let vm = node.get("/v1/vms/m");
        (vm["process"]["vmm"].clone(), vm["definition"]["vmm"].clone())
    };
    let (status, problem) = swap("broken");
    assert!(
        status == 409 && problem["error"].as_str().unwrap().contains("is broken"),
        "{problem}"
    );
    assert_eq!(
        current_vmm(),
        (json!("fake"), json!(null)),
        "the VM was not stopped"
    );

    node.vms.lock().refuses = true;
    assert_eq!(swap("other").0, 409);
    assert_eq!(
        current_vmm(),
        (json!("fake"), json!(null)),
        "the definition has the former VMM again"
    );
    node.vms.lock().refuses = false;

    assert_eq!(swap("fake").0, 204);
    assert_eq!(current_vmm(), (json!("fake"), json!("fake")));
    assert_eq!(node.vms.lock().starts, 1, "the VM already runs under this VMM");

    assert_eq!(swap("other").0, 204);
    node.wait("the VM runs under the other VMM", |_| {
        current_vmm() == (json!("other"), json!("other"))
    });
    assert_eq!(node.vms.lock().starts, 2);
}

/// The other node accepts connections but does not answer.
#[test]
fn a_request_for_a_vm_on_a_node_that_hangs_fails_soon() {
    let node = node_with_running_vm(&["root"]);
    let hanging_node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut state = (*node.cluster.view().state).clone();
    let other = NodeId(77);
    let add = Command::AddNode {
        node: other,
        store: 77,
        name: "n2".into(),
        addresses: vec![hanging_node.local_addr().unwrap().to_string()],
        domain: "n2".into(),
        memory: 1 << 30,
        incarnation: 1,
        witness: false,
    };
    state.apply(&add).unwrap();
    state.place("m", Some(other));
    let api = api(&node);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let status = LocalRequest::Vm {
        name: "m".into(),
        act: VmAct::Status,
    };
    let answer = runtime.block_on(async {
        let answer = api.ask(&state, other, status);
        tokio::time::timeout(Duration::from_secs(30), answer).await
    });
    assert!(answer.expect("an answer within 30 s").is_err());
    let no_reports = Default::default();
    let vm_state = |reported| status::vms(&state, reported).pop().unwrap().state;
    assert_eq!(vm_state(Some(&no_reports)), "unknown");
    assert_eq!(
        vm_state(None),
        "starting",
        "the state according to the control state"
    );
}

/// The node gives up the placement after some attempts. The other node is silent, so it gets the VM again.
#[test]
fn a_vm_that_does_not_start_is_placed_again_and_its_status_has_the_error() {
    let node = Node::start();
    node.vms.lock().starts_fail = true;
    define(&node, "m 1");
    let epoch = || node.cluster.view().state.vms["m"].epoch;
    let first = epoch();
    node.post("/v1/vms/m/start", json!({}));
    node.wait("the status says why the VM does not run", |status| {
        let vm = &status["vms"][0];
        vm["state"] == "starting" && vm["error"] == "on node n1: there is no kernel"
    });
    node.propose(add_node(NodeId(77), "n2", &crate::fixtures::free_address()));
    node.post("/v1/nodes/n2/memory", json!({ "memory": 1 << 30 }));
    node.wait("the node gives the VM up", |_| epoch().wrapping_sub(first) > 1);
    node.vms.lock().starts_fail = false;
    node.wait("the VM runs", |status| {
        let vm = &status["vms"][0];
        vm["state"] == "running" && vm["error"].is_null()
    });
}
