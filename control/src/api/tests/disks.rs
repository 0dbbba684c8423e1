//! Tests of the requests for disks, and of the space for volumes.

use axum::extract::State;

use super::*;
use crate::api::disks::{give_up_disk, remove_disk};
use crate::api::extract::Path;

/// On such a disk the volume would be degraded until the disk returns or is given up.
#[test]
fn a_new_volume_is_not_placed_on_a_disk_that_is_out_of_service() {
    let node = Node::start();
    node.add_disk("mem:256M,domain=c");
    let fail = |name: &str| {
        let fail = json!({ "command": "disk-fail", "disk": name });
        assert_eq!(node.command(fail).0, 200);
    };
    let create = |name: &str| {
        let new = json!({ "name": name, "size": 512 << 20, "mirror": 2 });
        node.post("/v1/volumes", new);
        let view = node.cluster.view();
        let slots = view.state.volumes[name].chunks.iter().flatten();
        let domains = slots.map(|slot| view.state.domain_of(slot.disk).unwrap().to_owned());
        domains.collect::<std::collections::BTreeSet<_>>()
    };
    fail("mem0");
    assert_eq!(create("v"), ["b", "c"].map(str::to_owned).into());
    fail("mem1");
    assert_eq!(create("w").len(), 3, "there are too few other disks");
}

#[test]
fn a_volume_that_the_disks_can_never_hold_is_refused() {
    let node = Node::start();
    let new = json!({ "name": "v", "size": 1u64 << 40 });
    let (status, problem) = node.send("POST", "/v1/volumes", &new);
    assert_eq!(status, 409, "{problem}");
    assert!(
        problem["error"].as_str().unwrap().contains("Add disks"),
        "{problem}"
    );
    let new = json!({ "name": "v", "size": 1u64 << 30 });
    node.post("/v1/volumes", new);
    let space = node.get("/v1/status")["space"].clone();
    assert!(
        space["promised"].as_u64() > space["disks"].as_u64(),
        "volumes can be larger than the disks: {space}"
    );
    node.post("/v1/volumes/v/resize", json!({ "size": 2u64 << 30 }));
    let resized = node.send("POST", "/v1/volumes/v/resize", &json!({ "size": 1u64 << 40 }));
    assert_eq!(resized.0, 409, "{}", resized.1);
}

#[test]
fn the_disks_of_a_drained_node_are_used_again_after_the_draining() {
    let node = Node::start();
    let disks = |count: usize, leaving: bool| {
        node.wait_for_disks(&format!("the node has {count} disks"), |disks| {
            let matches = |disk: &Value| disk["state"] == "online" && disk["leaving"] == leaving;
            disks.len() == count && disks.iter().all(matches)
        });
    };
    node.post("/v1/nodes/n1/drain", json!({ "on": true }));
    disks(2, true);
    node.post("/v1/nodes/n1/drain", json!({ "on": false }));
    disks(2, false);
    // A disk that an operator removes is not used again.
    let disk = node.first_disk();
    node.done("DELETE", &format!("/v1/disks/{disk}"), &json!({}));
    disks(1, false);
}

#[test]
fn the_removal_of_a_disk_can_be_undone() {
    let node = Node::start();
    // The replica has no other failure domain to move to, so the disk cannot be emptied.
    let new = json!({ "name": "v", "size": 1 << 20, "mirror": 2 });
    node.post("/v1/volumes", new);
    let disk = node.first_disk();
    node.done("DELETE", &format!("/v1/disks/{disk}"), &json!({}));
    let wait_for_leaving = |leaving: bool| {
        let is_so = |found: &Value| found["uuid"] == disk.to_string() && found["leaving"] == leaving;
        node.wait_for_disks("the status shows the change", |disks| disks.iter().any(is_so));
    };
    wait_for_leaving(true);
    let return_disk = || json!({ "command": "disk-return", "disk": disk.to_string() });
    assert_eq!(node.command(return_disk()).0, 200);
    wait_for_leaving(false);
    let (status, problem) = node.command(return_disk());
    assert_eq!(status, 409, "{problem}");
}

/// The disk's replica cannot move until the volume is deleted.
#[test]
fn a_disk_that_is_removed_while_its_node_is_drained_is_not_used_again() {
    let node = Node::start();
    let new = json!({ "name": "v", "size": 1 << 20, "mirror": 2 });
    node.post("/v1/volumes", new);
    node.post("/v1/nodes/n1/drain", json!({ "on": true }));
    let disk = node.first_disk();
    node.done("DELETE", &format!("/v1/disks/{disk}"), &json!({}));
    // The node has to know of the removal before the volume is deleted.
    node.wait_for_disks("the disk is being emptied", |disks| {
        disks.iter().any(|disk| disk["leaving"] == true)
    });
    node.done("DELETE", "/v1/volumes/v", &json!({}));
    node.wait_for_disks("the disk is gone", |disks| disks.len() == 1);
    node.post("/v1/nodes/n1/drain", json!({ "on": false }));
    node.wait_for_disks("the other disk is in use again", |disks| {
        disks[0]["leaving"] == false
    });
    let disks = node.get("/v1/status")["disks"].clone();
    assert_eq!(disks.as_array().unwrap().len(), 1, "{disks}");
}

/// The disk's node still lists it, because the disk may only have been unplugged.
#[test]
fn a_dead_disk_that_the_cluster_has_forgotten_can_be_removed_from_the_list() {
    let node = Node::start();
    let disk = node.get("/v1/status")["disks"][0].clone();
    let (name, uuid) = (disk["name"].as_str().unwrap(), disk["uuid"].as_str().unwrap());
    let fail = json!({ "command": "disk-fail", "disk": name });
    assert_eq!(node.command(fail).0, 200);
    node.wait_for_disks("the disk is out of service", |disks| {
        disks[0]["state"] == "failed"
    });
    node.done("DELETE", &format!("/v1/disks/{name}"), &json!({}));
    node.wait("the cluster forgets the disk", |_| {
        node.cluster.view().state.disks.len() != 2
    });
    assert_eq!(node.get("/v1/status")["disks"].as_array().unwrap().len(), 2);
    node.done("DELETE", &format!("/v1/disks/{uuid}"), &json!({}));
    assert_eq!(node.get("/v1/status")["disks"].as_array().unwrap().len(), 1);
    assert_eq!(node.status_of("DELETE", &format!("/v1/disks/{uuid}")), 404);
}

/// The disk may be in service, and only the answer of its node may be late.
#[test]
fn a_disk_whose_node_does_not_answer_is_neither_removed_nor_given_up() {
    let node = Node::start();
    let disk = node.first_disk();
    // This agent belongs to a node that has ended, so it does not answer.
    let agent = Node::start().handle.clone();
    let (api, name) = (api_with(&node, agent), || Path(disk.to_string()));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let removed = runtime.block_on(remove_disk(State(api.clone()), name()));
    let given_up = runtime.block_on(give_up_disk(State(api), name()));
    for Failure(status, why) in [removed.unwrap_err(), given_up.map(drop).unwrap_err()] {
        assert_eq!(status, StatusCode::CONFLICT);
        assert_eq!(why.code, Some(ErrorCode::NodeLate));
        assert!(why.error.contains("node n1 does not answer"), "{why}");
    }
    assert!(!node.cluster.view().state.disks[&disk].out);
}

/// A dead node cannot report that its disk is out of service.
#[test]
fn a_disk_of_a_dead_node_can_be_removed() {
    let node = Node::start();
    let (dead_node, disk) = (NodeId(77), unibody_dataplane::ids::DiskUuid(77));
    node.propose(add_node(dead_node, "n2", DEAD_ADDRESS));
    node.propose(add_disk(disk, dead_node, ""));
    node.wait("the node counts as dead", |_| {
        let (status, problem) = node.ask("DELETE", &format!("/v1/disks/{disk}"), &node.token, None);
        assert!(
            status == 204 || problem.contains("node n2 does not answer"),
            "{problem}"
        );
        status == 204
    });
}

/// If an old image of the disk is restored later, a replica that was being rebuilt at that time must not be used,
/// because it lacks data.
#[test]
fn a_disk_records_which_of_its_replicas_are_in_sync() {
    let dir = tempfile::tempdir().unwrap();
    let [path, image] = ["disk", "image"].map(|name| dir.path().join(name));
    crate::disks::format_disk(&path, Some(256 << 20), None, false).unwrap();
    let node = Node::start();
    let ask = |command: &str, disk: &str, force: bool| {
        let request = match command {
            "disk-fail" => json!({ "command": command, "disk": disk, "force": force }),
            _ => json!({ "command": command, "disk": disk }),
        };
        let (status, answer) = node.command(request);
        assert_eq!(status, 200, "{command} {disk}: {answer}");
    };
    let name = path.to_str().unwrap();
    node.add_disk(&format!("{name},domain=c"));
    node.wait_for_disks("the node has three disks", |disks| {
        disks.len() == 3 && disks.iter().all(|disk| disk["state"] == "online")
    });
    let new = json!({ "name": "v", "size": 8 << 20, "mirror": 3, "stripe_width": 1 });
    node.post("/v1/volumes", new);
    node.post("/v1/volumes/v/attach", json!({}));
    node.wait("the volume is healthy", |status| healthy(status, 1));
    let wait_for_in_sync = |count: usize| {
        node.wait("the state has the expected number of replicas in sync", |_| {
            let view = node.cluster.view();
            let slots = view.state.volumes["v"].chunks[0].iter();
            let in_sync = slots.filter(|slot| slot.state == ReplicaState::InSync);
            in_sync.count() == count
        });
    };
    // Waits until a new image of the disk records that the replica is in sync, or that it is not.
    let wait_for_record = |wanted: bool| {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            std::fs::copy(&path, &image).unwrap();
            let spec = image.to_str().unwrap().parse().unwrap();
            // An image that was taken during a checkpoint may not open.
            let opened = crate::disks::open(
                "image",
                &spec,
                1 << 20,
                false,
                &|_| None,
                crate::disks::Keying::PLAIN,
            );
            let replicas = opened.map(|opened| opened.contents.replicas).unwrap_or_default();
            match replicas[..] {
                [(_, Some(config))] if (config > 0) == wanted => return,
                _ => assert!(
                    Instant::now() < end,
                    "the record of the replica is not {wanted}: {replicas:?}"
                ),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    ask("disk-fail", "mem0", false);
    wait_for_in_sync(2);
    wait_for_record(true);
    // The disk returns when no other replica is left from which its own could be rebuilt.
    ask("disk-fail", name, false);
    wait_for_in_sync(1);
    ask("disk-fail", "mem1", true);
    ask("disk-return", name, false);
    wait_for_record(false);
}
