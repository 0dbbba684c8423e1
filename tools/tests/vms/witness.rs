//! Two servers and a witness.

use serde_json::json;
use unibody_harness::each;
use unibody_vmm_adapter::VmmKind;

use super::common::{Cluster, can_run, vm};

#[test]
fn two_servers_with_a_witness_survive_the_loss_of_their_leader() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(2, "100M");
    assert!(
        cluster
            .run(2, &["status"])
            .contains("Headroom: n1 may not fail: the other nodes would have no majority")
    );
    cluster.join_witness();
    cluster.create_volume("web");
    cluster.run(
        3,
        &["vm", "define", &cluster.definition("web", "64M"), "--vmm", "qemu"],
    );
    cluster.refuses(1, &["vm", "start", "web", "--on", "n3"], "witness");
    cluster.refuses(1, &["volume", "attach", "web", "--on", "n3"], "witness");
    cluster.refuses(3, &["disk", "add", "mem:64M"], "witness");
    cluster.start_vm(1, "web").unwrap();
    assert_eq!(cluster.guest_says("web"), "wrote");
    cluster.wait(3, "any node may fail", |status| status["risks"] == json!({}));
    assert!(
        cluster
            .run(3, &["status"])
            .contains("Headroom: any one node may fail")
    );
    cluster.run(1, &["node", "set", "n2", "--memory", "32M"]);
    assert_eq!(
        cluster.status(3)["risks"],
        json!({ "n1": ["VM web (64 MiB) would find no room"] })
    );

    // Only the witness gets the last commit of the leader, so it has to lead.
    cluster.kill(2);
    cluster.run(1, &["node", "set", "n2", "--memory", "default"]);
    cluster.kill(1);
    cluster.kill_vmm(1, "web");
    cluster.launch(2);
    assert_eq!(cluster.guest_says("web"), "verified");
    let status = cluster.wait(3, "the server leads", |status| status["leader"] == "n2");
    assert_eq!(vm(&status, "web")["node"], "n2");
    assert!(each(&status["nodes"]).any(|node| node["witness"] == true && node["role"] == "voter"));
}
