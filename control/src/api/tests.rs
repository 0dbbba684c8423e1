//! Tests of the API over HTTP, against a cluster of one node.

mod access;
mod alone;
mod disks;
mod document;
mod fake_vms;
mod hosting;
mod live;
mod metrics;
mod neighbours;
mod node;
mod relay;
mod removal;
mod restored;
mod tasks;
pub(crate) mod tls;
mod vms;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use node::Node;
use serde_json::{Value, json};
use unibody_client::api::ErrorCode;
use unibody_dataplane::store::Position;
use unibody_state::fixtures::{add_disk, add_node, disk_up};
use unibody_state::{Command, NodeId, Refused, ReplicaState, State as Control};

use super::*;
use crate::Stream;
use crate::cluster::handle::{networks, status, volumes};
use crate::failure::{EFFECTS, Effects, busy, explain, explain_timeout};
use crate::raft::ProposeError;

/// An address of a node that does not answer.
const DEAD_ADDRESS: &str = "127.0.0.1:1";

#[test]
fn requests_without_the_token_are_refused() {
    let node = Node::start();
    for path in ["/v1/status", "/metrics", "/v1/openapi.json", "/nothing"] {
        for token in ["", "x", &node.token[1..]] {
            let (status, body) = node.ask("GET", path, token, None);
            assert_eq!(status, 401, "{path}: {body}");
            assert!(body.contains("unibody node token"), "{body}");
        }
    }
    let new = json!({ "name": "v", "size": 1 << 20, "mirror": 1 }).to_string();
    assert_eq!(node.ask("POST", "/v1/volumes", "", Some(&new)).0, 401);
    assert_eq!(node.get("/v1/status")["volumes"], json!([]));
}

/// Clients without the token could otherwise occupy all connections.
#[test]
fn a_connection_without_the_token_is_closed_after_one_request() {
    let node = Node::start();
    let mut client = TcpStream::connect(&node.address).unwrap();
    let request = "GET /v1/status HTTP/1.1\r\nhost: x\r\n\r\n";
    client.write_all(request.repeat(2).as_bytes()).unwrap();
    let mut answers = String::new();
    client.read_to_string(&mut answers).unwrap();
    assert_eq!(answers.matches("HTTP/1.1 401").count(), 1, "{answers}");
}

/// Clients stop in the middle of a request when their network fails.
#[test]
fn clients_that_stop_in_the_middle_of_a_request_do_not_keep_others_out() {
    let node = Node::start();
    let head = |what: &str, length: usize| {
        format!(
            "{what} HTTP/1.1\r\nhost: localhost:1\r\nauthorization: Bearer {}\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {length}\r\n\r\n",
            node.token
        )
    };
    let send = |request: String| {
        let mut client = TcpStream::connect(&node.address).unwrap();
        // The node may close the connection at once.
        client.write_all(request.as_bytes()).ok();
        client
    };
    let _silent: Vec<_> = (0..connections::CONNECTIONS_MAX)
        .map(|_| send(head("POST /v1/volumes", 100) + "{"))
        .collect();
    let end = Instant::now() + Duration::from_secs(60);
    let mut answer = String::new();
    while !answer.starts_with("HTTP/1.1 200") {
        assert!(Instant::now() < end, "the new client gets no answer: {answer}");
        answer.clear();
        send(head("GET /v1/status", 0)).read_to_string(&mut answer).ok();
    }
}

#[test]
fn a_volume_is_created_resized_and_deleted_and_its_changes_are_streamed() {
    let node = Node::start();
    let mut lines = node.watch();
    let first = lines.next().unwrap();
    assert_eq!(
        first["nodes"]["n1"]["id"],
        node.get("/v1/status")["nodes"][0]["id"]
    );
    assert_eq!(first["disks"].as_object().unwrap().len(), 2);
    for disk in first["disks"].as_object().unwrap().values() {
        assert!(disk["capacity"].is_u64() && disk.get("state").is_none(), "{disk}");
    }
    assert!(
        first["nodes"]["n1"].get("alive").is_none(),
        "the stream has no reports of nodes"
    );
    let first: unibody_client::api::Changes = serde_json::from_value(first).unwrap();
    assert!(
        first.nodes.contains_key("n1"),
        "the fields that are left out are optional"
    );

    let new = json!({ "name": "v", "size": 64 << 20, "near": "n1" });
    node.post("/v1/volumes", new.clone());
    let created = lines.find(|line| line["volumes"]["v"].is_object());
    let created = &created.unwrap()["volumes"]["v"];
    assert_eq!((&created["size"], created.get("state")), (&json!(64 << 20), None));
    let (status, problem) = node.send("POST", "/v1/volumes", &new);
    assert_eq!(
        (status, problem["error"].as_str()),
        (409, Some("there is a volume v already"))
    );

    let (status, attached) = node.send("POST", "/v1/volumes/v/attach", &json!({ "node": "n1" }));
    assert_eq!((status, &attached["node"]), (200, &json!("n1")));
    assert!(std::path::Path::new(attached["socket"].as_str().unwrap()).exists());
    node.post("/v1/volumes/v/resize", json!({ "size": 128 << 20 }));
    node.wait("the volume has its new size", |status| {
        status["volumes"][0]["size"] == 128 << 20
    });
    let smaller = json!({ "size": 64 << 20 });
    assert_eq!(node.send("POST", "/v1/volumes/v/resize", &smaller).0, 400);

    assert_eq!(node.status_of("DELETE", "/v1/volumes/v"), 204);
    let deleted = lines.find(|line| line["volumes"]["v"].is_null());
    assert!(deleted.is_some_and(|line| line["volumes"].as_object().unwrap().contains_key("v")));
    assert_eq!(node.status_of("DELETE", "/v1/volumes/v"), 404);
}

#[test]
fn invalid_requests_are_refused_and_change_nothing() {
    let node = Node::start();
    let before = node.get("/v1/status");
    let volumes = [
        (json!({ "name": "v" }), 422),
        (json!({ "name": "v", "size": "1G" }), 422),
        (json!({ "name": "v", "size": 4096, "speed": 9 }), 422),
        (json!({ "name": "v", "size": 0 }), 400),
        (json!({ "name": "v", "size": u64::MAX }), 400),
        (json!({ "name": "v", "size": 1u64 << 50 }), 400),
        (json!({ "name": "v", "size": 4096, "mirror": 0 }), 400),
        (json!({ "name": "v", "size": 4096, "mirror": 3 }), 409),
        (json!({ "name": "v", "size": 4096, "stripe_unit": 5 }), 400),
        (json!({ "name": "v", "size": 4096, "near": "n9" }), 404),
        (json!({ "name": "a/b", "size": 4096 }), 400),
    ];
    let commands = [
        (json!({ "command": "explode" }), 422),
        (json!({ "command": "disk-fail", "disk": "x" }), 409),
        (json!({ "command": "disk-add", "spec": "d.img" }), 409),
    ];
    let others = [
        ("POST", "/v1/volumes/v/attach", json!({}), 404),
        ("PUT", "/v1/vms/m", json!({ "definition": "m" }), 400),
        ("PUT", "/v1/vms/m", json!({ "definition": "other 1" }), 400),
        ("PUT", "/v1/vms/m", json!({ "definition": "m 1 nothing" }), 404),
        ("POST", "/v1/vms/m/start", json!({}), 404),
        ("DELETE", "/v1/nodes/n9", json!({}), 404),
        ("DELETE", "/v1/nodes/n1", json!({}), 409),
        ("DELETE", "/v1/disks/0", json!({}), 404),
        ("POST", "/v1/nothing", json!({}), 404),
    ];
    let volumes = volumes.map(|(body, wanted)| ("POST", "/v1/volumes", body, wanted));
    let commands = commands.map(|(body, wanted)| ("POST", "/v1/nodes/n1/command", body, wanted));
    for (method, path, body, wanted) in volumes.into_iter().chain(others).chain(commands) {
        let (status, problem) = node.send(method, path, &body);
        assert_eq!(status, wanted, "{method} {path} {body}: {problem}");
        assert!(
            problem["error"].as_str().is_some_and(|text| !text.is_empty()),
            "{path}: {problem}"
        );
    }
    let long = "x".repeat(admit::BODY_MAX + 1);
    assert_eq!(node.ask("POST", "/v1/volumes", &node.token, Some(&long)).0, 413);
    assert_eq!(node.ask("POST", "/v1/volumes", &node.token, Some("{")).0, 400);
    let after = node.get("/v1/status");
    for what in ["nodes", "volumes", "vms"] {
        assert_eq!(after[what], before[what]);
    }
    assert_eq!(after["disks"].as_array().unwrap().len(), 2);
}

#[test]
fn a_new_disk_is_kept_only_if_it_can_be_used() {
    let node = Node::start();
    let add = json!({ "command": "disk-add", "spec": "/nonexistent/d.img" });
    let (status, problem) = node.command(add);
    assert_eq!(status, 409, "{problem}");
    assert_eq!(node.get("/v1/status")["disks"].as_array().unwrap().len(), 2);
    let add = json!({ "command": "disk-add", "spec": "mem:128M,domain=c" });
    let (status, disk) = node.command(add);
    assert_eq!((status, &disk["state"]), (200, &json!("online")), "{disk}");
    let path = format!("/v1/disks/{}", disk["uuid"].as_str().unwrap());
    node.done("DELETE", &path, &json!({}));
    node.wait_for_disks("the removed disk is gone", |disks| disks.len() == 2);
}

#[test]
fn refusals_are_explained_with_readable_sizes_and_commands() {
    let state = Control::default();
    let message = |refused| explain(&state, refused).1.error;
    let (node, free, wanted) = (NodeId(7), 36 << 20, 64 << 20);
    let memory = message(Refused::Memory { node, free, wanted });
    assert!(memory.contains("36 MiB") && memory.contains("64 MiB"), "{memory}");
    let (volume, owner) = ("v".into(), node);
    let owned = message(Refused::Owned { volume, owner });
    assert!(owned.contains("unibody volume attach v --on"), "{owned}");
}

#[test]
fn a_change_that_may_still_be_committed_is_not_reported_as_undone() {
    let message =
        |may_be_committed, error| explain_timeout(&Control::default(), may_be_committed, error).error;
    let unknown = || ProposeError::Unknown("leadership changed".into());
    let no_leader = || ProposeError::Unavailable("there is no leader".into());
    assert!(message(true, unknown()).contains("may still happen"));
    assert!(
        message(true, no_leader()).contains("may still happen"),
        "an earlier attempt may still be committed"
    );
    assert!(message(false, no_leader()).contains("nothing was changed"));
    let codes = [true, false].map(|may| explain_timeout(&Control::default(), may, no_leader()).code);
    assert_eq!(codes, [ErrorCode::Undecided, ErrorCode::NoMajority].map(Some));
}

/// Starts a node with three disks. Two of them have a volume `one` with one copy, and a volume `two` with two.
fn node_with_volumes() -> Node {
    let node = Node::start();
    for (name, mirror) in [("one", 1), ("two", 2)] {
        let new = json!({ "name": name, "size": 8 << 20, "mirror": mirror, "stripe_width": 1 });
        node.post("/v1/volumes", new);
    }
    node.add_disk("mem:256M,domain=c");
    node.wait("the volumes are healthy", |status| healthy(status, 2));
    node
}

/// Whether so many volumes are healthy, with all replicas in sync and none that is moving.
fn healthy(status: &Value, volumes: usize) -> bool {
    let all = status["volumes"].as_array().unwrap();
    let is_healthy = |volume: &&Value| {
        volume["state"] == "healthy"
            && volume["in_sync"] == volume["mirror"]
            && volume["replicas"] == volume["mirror"]
    };
    all.iter().filter(is_healthy).count() == volumes
}

#[test]
fn a_disk_in_service_is_removed_after_its_replicas_have_moved() {
    let node = node_with_volumes();
    let disk = node.cluster.view().state.volumes["one"].chunks[0][0].disk;
    let path = format!("/v1/disks/{disk}");
    let (status, problem) = node.send("POST", &format!("{path}/give-up"), &json!(null));
    assert_eq!(status, 409, "its copies can be moved: {problem}");
    node.done("DELETE", &path, &json!({}));
    node.wait("the removed disk is gone", |status| {
        status["disks"].as_array().unwrap().len() == 2 && healthy(status, 2)
    });
}

#[test]
fn a_disk_with_the_only_copies_is_given_up_only_on_request() {
    let node = node_with_volumes();
    let disks = node.cluster.view().state.volumes["two"].chunks[0].to_vec();
    let name_of = |disk: &str| {
        let status = node.get("/v1/status");
        let disks = status["disks"].as_array().unwrap().clone();
        let found = disks.into_iter().find(|found| found["uuid"] == disk).unwrap();
        found["name"].as_str().unwrap().to_owned()
    };
    let fail = |disk: &str, force: bool| {
        let request = json!({ "command": "disk-fail", "disk": name_of(disk), "force": force });
        node.command(request).0
    };
    let [first, second] = [&disks[0], &disks[1]].map(|slot| slot.disk.to_string());
    // The owner may mark the first disk's replica as stale before the second disk fails. Then one in-sync replica is
    // left, otherwise two.
    let name = "two".to_owned();
    node.post("/v1/volumes/two/attach", json!({}));
    assert_eq!(fail(&first, true), 200);
    assert_eq!(fail(&second, false), 409, "the disk has the last copy");
    assert_eq!(fail(&second, true), 200);
    node.wait_for_disks("the disks are out of service", |all| {
        all.iter().filter(|disk| disk["state"] == "failed").count() == 2
    });
    let state = node.cluster.view().state.clone();
    let in_sync = |disk: &str| {
        let mut slots = state.volumes[&name].chunks.iter().flatten();
        slots.any(|slot| slot.disk.to_string() == disk && slot.state == ReplicaState::InSync)
    };
    let (last, other) = match in_sync(&first) {
        true => (&first, &second),
        false => (&second, &first),
    };
    let path = format!("/v1/disks/{last}");
    let (status, problem) = node.ask("DELETE", &path, &node.token, None);
    assert_eq!(status, 409, "{problem}");
    assert!(
        problem.contains("1 chunks of volume two") && problem.contains("--lost"),
        "{problem}"
    );
    assert!(!node.cluster.view().state.disks.values().any(|disk| disk.out));
    let (status, given_up) = node.send("POST", &format!("{path}/give-up"), &json!(null));
    assert_eq!(status, 200, "{given_up}");
    assert_eq!(given_up["unreadable"]["two"], 1);
    node.wait_for_disks("the disk is being emptied", |all| {
        all.iter()
            .any(|disk| disk["uuid"] == **last && disk["leaving"] == true)
    });
    // Once both replicas are given up, the chunk gets new replicas without its content.
    let (status, given_up) = node.send("POST", &format!("/v1/disks/{other}/give-up"), &json!(null));
    assert_eq!(status, 200, "{given_up}");
    node.add_disk("mem:256M,domain=d");
    node.wait("the volume is served again", |status| {
        let mut volumes = status["volumes"].as_array().unwrap().iter();
        volumes
            .any(|volume| volume["name"] == "two" && volume["state"] == "healthy" && volume["in_sync"] == 2)
    });
}

/// The owner according to the control state may not have attached the volume yet. Then it has to be asked again to
/// detach it.
#[test]
fn a_node_answers_whether_the_volume_to_detach_is_attached_to_it() {
    let node = Node::start();
    let detach = json!({ "command": "let-go", "volume": "v", "to": null });
    let answer = node.command(detach);
    assert_eq!(answer, (200, json!(false)));
}

#[test]
fn a_request_is_not_forwarded_in_a_circle_if_an_address_is_wrong() {
    let node = Node::start();
    node.propose(add_node(NodeId(77), "n2", &node.address));
    let (status, problem) = node.send("POST", "/v1/nodes/n2/command", &json!({ "command": "status" }));
    let error = problem["error"].as_str().unwrap();
    assert!(
        status == 409 && error.contains("its address leads to node n1"),
        "{problem}"
    );
    let status = node.get("/v1/status");
    let alive = |name: &str| {
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().find(|node| node["name"] == name).unwrap()["alive"].clone()
    };
    assert_eq!((alive("n1"), alive("n2")), (json!(true), json!(false)));
}

/// Creates the value that the handlers of a node get.
fn api(node: &Node) -> Api {
    api_with(node, node.handle.clone())
}

fn api_with(node: &Node, agent: crate::cluster::MemberHandle) -> Api {
    let (cluster, address) = (Arc::clone(&node.cluster), node.address.clone());
    Api::new(
        ClusterHandle::new(agent, cluster, node.vms.clone(), address, Vec::new()),
        &[],
    )
}

#[test]
fn a_late_node_after_a_committed_step_leaves_the_request_undecided() {
    let node = Node::start();
    let (api, code) = (api(&node), || Effects::current().qualify(busy()).code);
    let request = EFFECTS.scope(Effects::default(), async {
        assert_eq!(code(), Some(ErrorCode::NodeLate));
        let step = Command::Drain {
            node: api.me,
            on: false,
        };
        crate::cluster::handle::any_node::blocking(&api, |any_node| any_node.commit(step))
            .await
            .unwrap();
        assert_eq!(code(), Some(ErrorCode::Undecided));
    });
    tokio::runtime::Runtime::new().unwrap().block_on(request);
}

/// A guest that the cluster does not manage may use the volume.
#[test]
fn a_volume_is_not_deleted_while_its_owner_does_not_answer() {
    let node = Node::start();
    node.post("/v1/volumes", json!({ "name": "v", "size": 8 << 20 }));
    let mut state = (*node.cluster.view().state).clone();
    let dead_node = NodeId(77);
    state.apply(&add_node(dead_node, "n2", DEAD_ADDRESS)).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut check_unused = |owner| {
        Arc::make_mut(state.volumes.get_mut("v").unwrap()).owner = owner;
        runtime.block_on(volumes::check_unused(&api(&node), &state, "v"))
    };
    check_unused(None).unwrap();
    check_unused(Some(node.cluster.identity().node)).unwrap();
    let Failure(status, why) = check_unused(Some(dead_node)).unwrap_err();
    assert_eq!(status, StatusCode::CONFLICT);
    assert_eq!(why.code, Some(ErrorCode::NodeLate));
    assert!(why.error.contains("node n2 can not be reached"), "{why}");
}

#[test]
fn the_stream_of_changes_has_lines_even_without_changes() {
    use futures_util::StreamExt;

    let node = Node::start();
    let api = api(&node);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let lines = watch::lines(api, Duration::from_millis(20))
        .take(20)
        .collect::<Vec<_>>();
    let lines = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(30), lines).await });
    let last = lines.expect("twenty lines").pop().unwrap().unwrap();
    let last: Value = serde_json::from_slice(&last).unwrap();
    assert!(last["applied"].as_u64().unwrap() > 0);
}

#[test]
fn a_disk_that_another_node_has_opened_is_taken_out_of_service() {
    let node = Node::start();
    let disk = node.first_disk().0;
    let other = NodeId(77);
    node.propose(add_node(other, "n2", DEAD_ADDRESS));
    node.propose(add_disk(disk, other, ""));
    node.propose(disk_up(disk, 5, Position::default()));
    node.wait("the disk is out of service", |_| {
        let (status, answer) = node.command(json!({ "command": "status" }));
        assert_eq!(status, 200, "{answer}");
        let disks = answer["disks"].as_array().unwrap();
        let found = disks.iter().find(|found| found["uuid"] == disk.to_string());
        found.unwrap()["state"] == "failed"
    });
    let record = &node.cluster.view().state.disks[&unibody_state::Disk(disk)];
    assert_eq!(
        (record.node, record.boot),
        (other, 5),
        "the node does not overwrite the record of the other node"
    );
}

/// Clients are generated from this document, so every change of it has to be visible in the checked-in file.
#[test]
fn the_checked_in_openapi_document_is_current() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/formats/openapi.json");
    let current = document();
    if std::env::var_os("UNIBODY_WRITE_OPENAPI").is_some() {
        std::fs::write(&path, &current).unwrap();
    }
    let checked_in = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        checked_in == current,
        "docs/formats/openapi.json is out of date: set UNIBODY_WRITE_OPENAPI=1 and run this test"
    );
    let document: Value = serde_json::from_str(&current).unwrap();
    for path in [
        "/v1/status",
        "/v1/volumes/{name}/attach",
        "/v1/nodes/{node}/command",
        "/metrics",
    ] {
        assert!(document["paths"][path].is_object(), "{path}");
    }
}
