//! Tests of the requests for networks, placement, failover and events. No VM with a NIC is started here, because that
//! would create devices on this machine.

use unibody_state::fixtures::place_vm;

use super::*;
use crate::duties::reports::mtu_corrections;

fn define(node: &Node, definition: &str) -> (u16, Value) {
    let path = format!("/v1/vms/{}", definition.split(' ').next().unwrap());
    node.send("PUT", &path, &json!({ "definition": definition }))
}

#[track_caller]
fn assert_refused((status, problem): (u16, Value), expected: u16, text: &str) {
    assert!(
        status == expected && problem.to_string().contains(text),
        "{status} {problem}"
    );
}

/// Waits for an event with this text, and returns all events as JSON text.
fn wait_for_event(node: &Node, text: &str) -> String {
    let all = || node.get("/v1/events").to_string();
    node.wait(text, |_| all().contains(text));
    all()
}

#[test]
fn networks_are_created_edited_and_deleted() {
    let node = Node::start();
    assert_eq!(node.get("/v1/networks")[0]["name"], "default");
    let create = |new| node.send("POST", "/v1/networks", &new);
    assert_eq!(
        create(json!({ "name": "lab", "subnet": "192.168.77.0/24" })).0,
        204
    );
    for (new, status, text) in [
        (json!({ "name": "lab" }), 409, "already"),
        (json!({ "name": "none" }), 400, "another name"),
        (
            json!({ "name": "x", "subnet": "192.168.0.0/16" }),
            409,
            "of network lab",
        ),
        (
            json!({ "name": "x", "subnet": "192.168.1.1/24" }),
            400,
            "write 192.168.1.0/24",
        ),
        (json!({ "name": "x", "vlan": 5 }), 400, "needs an interface"),
        (
            json!({ "name": "x", "interface": "a b" }),
            400,
            "name of an interface",
        ),
        (
            json!({ "name": "x", "interface": "a", "vlan": 4095 }),
            400,
            "1 to 4094",
        ),
    ] {
        assert_refused(create(new), status, text);
    }
    let port = crate::fixtures::free_address()
        .split_once(':')
        .unwrap()
        .1
        .to_owned();
    assert_eq!(define(&node, &format!("m 1 net=lab publish={port}:22")).0, 204);
    let before = node.get("/v1/vms/m");
    assert_eq!(before["nics"][0]["address"], "192.168.77.2");
    assert_eq!(before["publish"], json!([format!("{port}:22")]));
    let mac = before["nics"][0]["mac"].as_str().unwrap();
    let own = node.address.split_once(':').unwrap().1.to_owned();
    for (words, status, text) in [
        (
            format!("net=lab publish={port}:80"),
            409,
            "VM m already publishes",
        ),
        (format!("net=lab publish={own}:80"), 409, "itself listens"),
        (format!("net=lab,{mac}"), 409, "VM m already has the MAC"),
        ("publish=1:1".into(), 400, "no NAT network"),
        ("net=nothing".into(), 404, "no network nothing"),
    ] {
        assert_refused(define(&node, &format!("other 1 {words}")), status, text);
    }
    node.post("/v1/networks/lab/edit", json!({ "subnet": "192.168.78.0/24" }));
    let status = node.get("/v1/status");
    assert_eq!(status["vms"][0]["nics"][0]["address"], "192.168.78.2");
    assert_eq!(status["vms"][0]["nics"][0]["mac"], mac);
    assert_eq!(status["networks"][1]["vms"], json!(["m"]));
    let deleted = node.send("DELETE", "/v1/networks/lab", &json!(null));
    assert_refused(deleted, 409, "VM m uses");
    assert_eq!(define(&node, "m 1").0, 204);
    node.done("DELETE", "/v1/networks/lab", &json!(null));
}

#[test]
fn the_mtu_of_a_network_is_lowered_to_what_all_nodes_carry() {
    let mut state = Control::default();
    state.apply(&add_node(NodeId(1), "n1", "10.0.0.1:7400")).unwrap();
    state
        .apply(&Command::UseFormat {
            format: unibody_state::FORMAT,
        })
        .unwrap();
    let status = unibody_client::status::NodeStatus {
        mtu: Some(1230),
        ..Default::default()
    };
    let reported = [(NodeId(1), status)].into();
    state.apply_all([mtu_corrections(&state, &reported).remove(0)]);
    assert_eq!(networks::summaries(&state, &reported)[0].mtu, Some(1230));
    assert_eq!(mtu_corrections(&state, &reported), []);
}

#[test]
fn a_definition_replaces_only_the_one_that_the_client_has_read() {
    let node = Node::start();
    let put = |body: &Value| node.send("PUT", "/v1/vms/m", body).0;
    let new = json!({ "definition": "m 1", "only_new": true });
    assert_eq!([put(&new), put(&new)], [204, 409]);
    let edit = json!({ "definition": "m 2", "replaces": node.get("/v1/vms/m")["definition"] });
    assert_eq!([put(&edit), put(&edit)], [204, 409]);
}

#[test]
fn a_waiting_vm_lists_what_the_node_lacks_and_starts_once_that_is_there() {
    let node = Node::start();
    node.vms.lock().lacks = vec!["no VMM".into()];
    node.post("/v1/nodes/n1/maintenance", json!({ "on": true, "force": true }));
    assert_eq!(define(&node, &format!("m {}", 2u64 << 30)).0, 204);
    let refused = node.send("POST", "/v1/vms/m/start", &json!({ "node": "n1" }));
    assert_refused(refused, 409, "2048 MiB are needed");
    assert_eq!(node.get("/v1/vms/m")["state"], "stopped");
    node.post("/v1/vms/m/start", json!({}));
    node.wait("all reasons are listed", |_| {
        let error = node.get("/v1/vms/m")["error"].to_string();
        ["Node n1", "maintenance", "memory", "no VMM"]
            .iter()
            .all(|reason| error.contains(reason))
    });
    let epoch = node.cluster.view().state.vms["m"].epoch;
    node.post("/v1/nodes/n1/maintenance", json!({ "on": false }));
    node.post("/v1/nodes/n1/memory", json!({ "memory": 3u64 << 30 }));
    node.wait("one reason is left", |status| {
        status["vms"][0]["waits_for"] == json!({ "n1": ["no VMM"] })
    });
    node.vms.lock().lacks.clear();
    node.wait("the VM runs", |status| status["vms"][0]["state"] == "running");
    assert_eq!(
        node.cluster.view().state.vms["m"].epoch,
        epoch.wrapping_add(1),
        "it was placed once"
    );
    node.post("/v1/vms/m/pause", json!({}));
    node.wait("the VM is paused", |status| status["vms"][0]["state"] == "paused");
}

#[test]
fn a_start_on_a_chosen_node_outlasts_a_slow_check() {
    let node = Node::start();
    assert_eq!(define(&node, "m 1").0, 204);
    std::thread::scope(|scope| {
        let blocked = node.vms.lock();
        scope.spawn(|| node.post("/v1/vms/m/start", json!({ "node": "n1" })));
        // A single request to a node times out before this.
        std::thread::sleep(Duration::from_secs(4));
        drop(blocked);
    });
}

/// The two other nodes close every connection, and never get a lease.
#[test]
fn a_silent_node_loses_a_vm_after_the_timeout_and_one_without_ha_on_request() {
    let started = Instant::now();
    let node = Node::start();
    node.vms.lock().lacks = vec!["no VMM".into()];
    let set = |seconds| node.send("PUT", "/v1/settings", &json!({ "vm_timeout": seconds }));
    assert_refused(set(5), 400, "6 to 600");
    assert_eq!(set(10).0, 204);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    std::thread::spawn(move || silent.incoming().for_each(drop));
    node.propose(add_node(NodeId(2), "n2", &address));
    node.propose(add_node(NodeId(3), "n3", &address));
    let vm = |name: &str| Arc::clone(&node.cluster.view().state.vms[name]);
    for (name, words) in [("fenced", "net=default"), ("pinned", "ha=false")] {
        assert_eq!(define(&node, &format!("{name} 0 {words}")).0, 204);
        node.post(&format!("/v1/vms/{name}/start"), json!({}));
        node.propose(place_vm(name, Some(NodeId(2)), vm(name).epoch));
    }
    node.wait("the VM is taken", |_| vm("fenced").node.is_none());
    assert!(started.elapsed() >= Duration::from_secs(11));
    let early = Command::TakeVm {
        name: "pinned".into(),
        epoch: 0,
        waited: 600,
        to: None,
    };
    let early = node
        .cluster
        .propose_after_lease(NodeId(2), &Command::Batch(vec![early]));
    assert!(matches!(early, Err(ProposeError::Leased(_))), "{early:?}");
    wait_for_event(&node, "node n2 does not answer");
    assert_eq!(node.get("/v1/vms/pinned")["needs_operator"], true);
    let error = node.get("/v1/vms/pinned")["error"].to_string();
    assert!(
        error.contains("`ha = false`") && error.contains("unibody node fail-over n2"),
        "{error}"
    );
    for (method, path, body, text) in [
        (
            "POST",
            "/v1/vms/pinned/start",
            json!({ "node": "n1" }),
            "fail-over",
        ),
        ("DELETE", "/v1/nodes/n2", json!(null), "fail-over"),
        ("POST", "/v1/nodes/n1/fail-over", json!({}), "answers"),
    ] {
        assert_refused(node.send(method, path, &body), 409, text);
    }
    let moved = node.send("POST", "/v1/nodes/n2/fail-over", &json!({}));
    assert_eq!(moved, (200, json!({ "vms": ["pinned"] })));
    node.wait("the VM is taken", |_| vm("pinned").node.is_none());
}

#[test]
fn changes_and_failed_disks_are_recorded_without_secrets() {
    let node = Node::start();
    let command = |body| node.post("/v1/nodes/n1/command", body);
    command(json!({ "command": "status" }));
    command(json!({ "command": "vm", "name": "secret", "act": { "do": "last-killed" } }));
    assert_eq!(define(&node, "m 1 secret").0, 404);
    assert_eq!(node.send("POST", "/v1/secret", &json!({})).0, 404);
    assert_eq!(node.ask("DELETE", "/v1/volumes/secret", "secret", None).0, 401);
    node.post("/v1/volumes?secret", json!({ "name": "v", "size": 4096 }));
    let all = wait_for_event(
        &node,
        "create a volume (name v, size 4 KiB), asked from 127.0.0.1: done",
    );
    assert!(
        all.contains("define VM m, asked from 127.0.0.1: refused"),
        "{all}"
    );
    assert!(
        ["secret", "status", &node.token]
            .iter()
            .all(|text| !all.contains(text)),
        "{all}"
    );
    let last = node.cluster.view().state.last_event();
    std::thread::scope(|scope| {
        let next = scope.spawn(|| node.get(&format!("/v1/events?after={last}&wait=60")));
        let disk = &node.get("/v1/status")["disks"][0]["name"];
        command(json!({ "command": "disk-fail", "disk": disk, "force": true }));
        assert_eq!(next.join().unwrap()[0]["number"], last + 1);
    });
    wait_for_event(&node, "disk-failed");
    assert_eq!(node.status_of("GET", "/v1/events?wait=61"), 400);
}
