//! Commands for the nodes, disks and volumes of a cluster, from a node and from another machine.

use std::path::Path;

use serde_json::Value;
use unibody_harness::each;

use crate::vms::common::{Cluster, volume};

/// Waits until a node has disks in these states, in the order of their names.
fn wait_disks(cluster: &Cluster, node: &str, wanted: &[&str]) {
    cluster.wait(1, &format!("the disks of {node} are {wanted:?}"), |status| {
        let disks = each(&status["disks"]);
        let of_node = disks.filter(|disk| disk["node"] == node);
        let states: Vec<&Value> = of_node.map(|disk| &disk["state"]).collect();
        states == wanted
    });
}

#[test]
fn disks_volumes_and_nodes_are_worked_on_from_any_node_and_from_elsewhere() {
    let cluster = Cluster::start(3, "256M");
    cluster.create_volume("data");
    cluster.wait_whole(1);

    let nodes = cluster.status(1)["nodes"].clone();
    let address = nodes[1]["addresses"][0].as_str().unwrap();
    cluster.far(address, &["volume", "resize", "data", "--size", "256M"]);
    cluster.wait(3, "it has its new size", |status| {
        volume(status, "data")["size"] == 256 << 20
    });
    assert!(cluster.far(address, &["status"]).contains("Space: "));

    let more = cluster.new_disk("more.img", "1G");
    cluster.run(1, &["disk", "add", &more, "--on", "n2"]);
    wait_disks(&cluster, "n2", &["online", "online"]);
    cluster.run(1, &["disk", "fail", &more, "--on", "n2"]);
    cluster.run(3, &["disk", "return", &more]);
    wait_disks(&cluster, "n2", &["online", "online"]);

    cluster.run(1, &["volume", "attach", "data", "--on", "n3"]);
    let early = cluster.fails(1, &["node", "remove", "n3"]);
    assert!(
        early.contains("node n3") && early.contains("node drain n3 --wait"),
        "{early}"
    );
    cluster.run(1, &["node", "drain", "n3", "--wait"]);
    wait_disks(&cluster, "n3", &["online"]);
    assert_ne!(volume(&cluster.status(1), "data")["owner"], "n3");
    cluster.run(2, &["node", "drain", "n3", "--off"]);
    wait_disks(&cluster, "n3", &["online"]);
    let socket = cluster.run(1, &["volume", "attach", "data", "--on", "n3"]);
    assert!(Path::new(socket.trim()).exists(), "{socket}");
    cluster.wait_whole(2);
}

/// The missing copy is rebuilt from a disk that takes a second for each I/O.
#[test]
fn it_is_told_how_long_healing_takes() {
    let cluster = Cluster::start(2, "64M");
    cluster.create_volume("data");
    cluster.wait_whole(1);
    let socket = cluster.run(1, &["volume", "attach", "data", "--on", "n1"]);
    let (source, copy) = (cluster.str("d1.img"), cluster.str("d2.img"));
    cluster.run(1, &["disk", "fail", &copy]);
    cluster.run(1, &["bench", socket.trim(), "--fill", "--bs", "64K"]);
    wait_disks(&cluster, "n2", &["failed"]);
    cluster.run(1, &["disk", "fault", &source, "delay=1000"]);
    cluster.run(1, &["disk", "return", &copy]);
    cluster.wait(1, "it is told", |status| {
        let data = volume(status, "data");
        let backlog = &data["backlog"][0];
        data["heal_seconds"].is_u64() && backlog["work"] == "rebuild" && backlog["behind"] == false
    });
    cluster.run(1, &["disk", "fault", &source, "none"]);
    cluster.wait_whole(1);
}

/// A failed `node join` leaves nothing that would prevent the next attempt.
#[test]
fn what_was_wrong_with_a_new_node_can_be_put_right() {
    let cluster = Cluster::start(1, "64M");
    let home = cluster.str("new");
    let taken = cluster.status(1)["nodes"][0]["addresses"][0]
        .as_str()
        .unwrap()
        .to_owned();
    let token = cluster.token(&[]);
    let secret = token.split('-').nth(1).unwrap();
    let foreign = token.replace(secret, &"0".repeat(secret.len()));
    let elsewhere = token.replace(&taken, "192.0.2.1:7400");
    let free = &unibody_harness::free_address();
    let another_port = format!("--listen {}:PORT", taken.split_once(':').unwrap().0);
    let wrong: &[(&[&str], &str)] = &[
        (&["init", "--listen", "foo"], "HOST:PORT"),
        (&["init", "--listen", "0.0.0.0:7400"], "--address"),
        (&["init", "--listen", &taken], "--listen"),
        (&["init", "--listen", free, "--name", "a b"], "not a valid name"),
        (&["join", &foreign, "--listen", free, "--name", "n2"], "token"),
        (
            &["join", &elsewhere, "--listen", free],
            "cluster is at 192.0.2.1:7400",
        ),
        (&["join", &token, "--listen", &taken], &another_port),
        (&["join", &token, "--listen", free, "--name", "n1"], "n1 already"),
    ];
    for (arguments, why) in wrong {
        let said = cluster.fails(1, &[&["node"], *arguments, &["--dir", &home]].concat());
        assert!(said.contains(why), "{arguments:?}: {said}");
        assert!(!Path::new(&home).exists(), "{arguments:?} left something");
    }
}
