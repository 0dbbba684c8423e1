//! Tests a node that restarts while no majority answers. Its control state may be out of date.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use unibody_client::local_request::LocalRequest;

use super::fake_vms::{FakeVms, Running};
use crate::cluster::{AgentError, Member, NodeConfig, NodeSetup};
use crate::fixtures::node_setup;
use crate::raft::tests::cluster::{Cuts, cluster};
use crate::raft::{ClusterError, Start, StoreError};

/// According to the newest state the VM may belong on this node, and another node may have opened the disk.
#[test]
fn disks_and_vms_are_left_alone_until_a_majority_confirms_the_state() {
    let mut members = cluster(3, &Cuts::default());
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
    let agent = loop {
        match Member::start(&dir, config.clone(), &Start::Resume(Vec::new()), vms.clone()) {
            // The stopped member has not closed the file yet.
            Err(AgentError::Cluster(ClusterError::Store(StoreError::InUse(_)))) => {
                std::thread::sleep(Duration::from_millis(20));
            }
            started => break started.unwrap(),
        }
    };
    let (runtime, handle) = (agent.runtime(), agent.handle());
    let running = std::thread::spawn(move || agent.run());
    let status = || -> Value { runtime.block_on(handle.ask(LocalRequest::Status)).unwrap() };
    while status()["vms"] != serde_json::json!(["stray"]) {
        std::thread::sleep(Duration::from_millis(20));
    }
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
