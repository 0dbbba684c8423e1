//! `bench` and `top --disks` name what requests wait for, and `bench --cluster` loads every reactor.

use unibody_harness::net::{self, Net};
use unibody_harness::{each, words};

use super::*;

/// Reads volume `v` on node 1. Returns the verdict.
fn verdict(cluster: &Cluster, flags: &str) -> String {
    let text = cluster.run(1, &words(&format!("bench v --runtime 4 {flags}")));
    println!("{text}");
    text.lines().last().unwrap().to_owned()
}

fn assert_names(verdict: &str, what: &str) {
    assert!(
        verdict.ends_with(&format!("spent waiting for {what}")),
        "{verdict}"
    );
}

fn filled(plan: Plan) -> Cluster {
    let cluster = with_volume(plan.start(3, 3));
    cluster.attach(1, "v");
    cluster.run(1, &words("bench v --fill --bs 1M --iodepth 4"));
    cluster
}

#[test]
fn a_slow_disk_and_a_limit_are_named() {
    let cluster = filled(Plan::with(&["--faults"]));
    let (id, disk) = (cluster.disk_id(3), format!("disk {} of n3", cluster.disk(3)));
    cluster.run(3, &["disk", "fault", &id, "delay=100"]);
    assert_names(&verdict(&cluster, "--rw randwrite --iodepth 4"), &disk);

    let mut load = cluster.begin(1, &words("bench v --rw randwrite --iodepth 4 --runtime 600"));
    let top = wait_within(Duration::from_secs(60), "top sees the load", || {
        Some(cluster.json(2, &["top", "--disks"]))
            .filter(|top| top["disks"][0]["waiting"].as_f64() > Some(1.0))
    });
    load.kill().and_then(|()| load.wait()).unwrap();
    assert_names(top["waits"]["verdict"].as_str().unwrap(), &disk);
    assert_eq!(top["disks"][0]["node"], "n3");
    assert_eq!(
        ["links", "reactors"].map(|kind| each(&top[kind]).count() >= 3),
        [true; 2]
    );

    cluster.run(3, &["disk", "fault", &id, "none"]);
    cluster.run(1, &words("volume limit v --iops 100"));
    assert_names(&verdict(&cluster, "--iodepth 128"), "the limit of volume v");
    cluster.end();
}

#[test]
fn a_slow_link_is_named_and_then_a_rebuild_that_fills_it() {
    let Some(net) = Net::new(3) else { return };
    // With a third disk, the rebuild could fetch its data from there, and leave the slow link free.
    let cluster = with_volume(Plan::on(net).start(3, 2));
    cluster.attach(1, "v");
    cluster.run(1, &words("volume create single --size 256M --copies 1 --near n1"));
    for volume in ["v", "single"] {
        cluster.run(1, &words(&format!("bench {volume} --fill --bs 1M --iodepth 4")));
    }
    let (space, peer) = (cluster.space(1), net::address(2));
    for rule in [
        "qdisc add dev eth0 root handle 1: htb".to_owned(),
        "class add dev eth0 parent 1: classid 1:1 htb rate 20mbit".into(),
        format!("filter add dev eth0 parent 1: u32 match ip dst {peer} flowid 1:1"),
    ] {
        if let Err(error) = net::run(&format!("ip netns exec {space} tc {rule}")) {
            return unibody_harness::skip(format!("it needs the kernel's htb: {error}"));
        }
    }
    assert_names(
        &verdict(&cluster, "--rw randwrite --bs 256K --iodepth 2"),
        "the link from n1 to n2",
    );

    cluster.run(1, &words("volume set single --copies 2"));
    wait_within(Duration::from_secs(120), "the rebuild is named", || {
        let verdict = verdict(&cluster, "--rw randwrite --rate 2 --iodepth 1");
        verdict.find("spent waiting for a rebuild or move that uses the same disks")
    });
}

#[test]
fn the_volume_of_a_vm_is_read_by_name_but_not_overwritten() {
    let mut cluster = Plan::with(&[]).start(1, 1);
    cluster.run(
        1,
        &words("vm create m --disk-size 64M --copies 1 --no-start --cloud-init=off --network none"),
    );
    cluster.refuses(1, &words("bench m --rw randwrite"), "it belongs to VM m");
    cluster.join(2, false);
    cluster.refuses(2, &words("bench m"), "its home is node n1");
    cluster.refuses(1, &words("bench other"), "other is no socket");
    let report = cluster.json(1, &words("bench m --runtime 0.2"));
    assert!(report["jobs"][0]["waits"]["verdict"].is_string(), "{report}");
    cluster.end();
}

#[test]
fn the_cluster_is_measured_on_all_nodes_and_no_volume_is_left() {
    let mut cluster = Plan::with(&["--faults"]).start(3, 3);
    cluster.run(2, &["disk", "fault", &cluster.disk_id(2), "delay=50"]);
    cluster.refuses(1, &words("bench --cluster --size 1G"), "use --size 64M");
    let page = cluster.str("all.html");
    let report = cluster.json(3, &["bench", "--cluster", "--runtime", "1", "--html", &page]);
    assert_eq!(["nodes", "loads"].map(|kind| each(&report[kind]).count()), [3, 5]);
    for load in each(&report["loads"]) {
        assert!(load["iops"].as_f64() > Some(0.0), "{load}");
        assert!(
            each(&load["disks"]).all(|disk| disk["operations_per_s"].as_f64() > Some(0.0)),
            "{load}"
        );
    }
    let slow = format!("disk {} of n2", cluster.disk(2));
    assert_names(report["loads"][2]["waits"]["verdict"].as_str().unwrap(), &slow);
    let page = std::fs::read_to_string(page).unwrap();
    assert!(
        [&slow, "link from n1 to n3", "of n3<td class=\"bar\""]
            .iter()
            .all(|part| page.contains(*part))
    );
    assert_eq!(cluster.status(1)["volumes"], serde_json::json!([]));

    let run = cluster.begin(1, &words("bench --cluster --runtime 600"));
    cluster.wait(1, "all nodes have volumes", |status| {
        each(&status["volumes"])
            .filter(|one| one["owner"] == "n3")
            .count()
            > 0
    });
    cluster.refuses(2, &words("bench --cluster"), "another benchmark");
    cluster.kill(3);
    assert!(!run.wait_with_output().unwrap().status.success());
    cluster.wait(1, "the scratch volumes are deleted", |status| {
        each(&status["volumes"]).count() == 0
    });
}
