//! Tests a node that restarts while no majority answers. Its control state may be out of date.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use unibody_client::local_request::LocalRequest;

use super::fake_vms::{FakeVms, Running};
use crate::cluster::{AgentError, Member, NodeConfig, NodeSetup};
use crate::fixtures::{node_setup, wait_for, wait_until};
use crate::raft::tests::cluster::cluster;
use crate::raft::{ClusterError, Start, StoreError};

/// According to the newest state the VM may belong on this node, and another node may have opened the disk.
#[test]
fn disks_and_vms_are_left_alone_until_a_majority_confirms_the_state() {
    let mut members = cluster(3);
    // These members have no agents, which would raise the format of a new cluster.
    for member in &members {
        let cluster = member.cluster.as_ref().unwrap();
        cluster.pass_barrier(&[], || ()).unwrap();
    }
    for member in &mut members {
        member.cluster.take().unwrap().stop();
    }
    let dir = members[0].options.dir.clone();
    let setup = NodeSetup {
        address: members[0].options.addresses[0].clone(),
        ..node_setup("n0", "127.0.0.1:0", &["mem:64M"])
    };
    let elsewhere = tempfile::tempdir().unwrap();
    let config = NodeConfig::make(elsewhere.path(), setup, None).unwrap();
    let vms = Arc::new(FakeVms::default());
    vms.lock().running.insert("stray".into(), Running::default());
    let agent = wait_for("the stopped member closes its file", || {
        match Member::start(&dir, config.clone(), &Start::Resume(Vec::new()), &[], vms.clone()) {
            Err(AgentError::Cluster(ClusterError::Store(StoreError::InUse(_)))) => None,
            started => Some(started.unwrap()),
        }
    });
    let (runtime, handle) = (agent.runtime(), agent.handle());
    let running = std::thread::spawn(move || agent.run());
    let status = || -> Value {
        runtime
            .block_on(handle.ask(LocalRequest::Status))
            .unwrap()
            .unwrap()
    };
    wait_until("the VM is listed", || status()["vms"] == json!(["stray"]));
    // No other node answers.
    let notices = status()["notices"].to_string();
    assert!(notices.contains("this node is not at"), "{notices}");
    // The agent reconciles after each request.
    for _ in 0..20 {
        assert_eq!(status()["disks"][0]["uuid"], "", "the disk was opened");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(vms.lock().running.contains_key("stray"), "the VM was ended");
    handle.stop();
    running.join().unwrap().unwrap();
}
