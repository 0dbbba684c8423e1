//! Changes of the control state that take long to reach the other nodes.

use unibody_harness::net::{Net, run};
use unibody_harness::{Plan, words};

/// The placement of this volume takes half a megabyte, and so much longer than a heartbeat.
#[test]
fn a_large_change_is_committed_over_slow_links_and_others_follow() {
    let Some(net) = Net::new(3) else { return };
    let mut plan = Plan::on(net);
    // The files are sparse. Their chunk tables must have room.
    plan.disk = "64G";
    let cluster = plan.start(3, 3);
    for node in 1..=3 {
        let space = cluster.space(node);
        run(&format!(
            "tc -n {space} qdisc add dev eth0 root tbf rate 10mbit burst 64k latency 100ms"
        ))
        .unwrap();
    }
    cluster.run(2, &words("volume create large --size 16T"));
    cluster.run(3, &words("volume create small --size 4M"));
    cluster.run(1, &words("volume delete large"));
}
