//! One copy of a VM's disks lies on its node, and that saves the network.

use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, bench, each, words};

const MIB: u64 = 256;

/// The MiB that all nodes send for each MiB of a load, beyond what they send in the same time without it.
fn sent(cluster: &Cluster, socket: &str, load: &str) -> f64 {
    let total = || {
        let links = std::fs::read_to_string(format!("/proc/{}/net/dev", cluster.process(1).pid())).unwrap();
        words(links.split_once("lo:").unwrap().1)[0]
            .parse::<f64>()
            .unwrap()
    };
    let (before, began) = (total(), std::time::Instant::now());
    bench(socket, &format!("{load} --bs 1M --iodepth 8 --size {MIB}M"));
    let after = total();
    std::thread::sleep(began.elapsed());
    (after - before - (total() - after)) / (MIB << 20) as f64
}

fn new_vms_read_at_home_and_send_each_write_once(nodes: usize) {
    let Some(net) = Net::new(1) else { return };
    let plan = Plan {
        is_shared: true,
        disk: "4G",
        ..Plan::on(net)
    };
    let mut cluster = plan.start(3, 3);
    (4..=nodes).for_each(|node| cluster.join(node, true));
    cluster.wait(1, "all disks are online", |status| {
        each(&status["disks"])
            .filter(|disk| disk["state"] == "online")
            .count()
            == nodes
    });
    let image = cluster.str("image.raw");
    std::fs::write(&image, [1; 4096]).unwrap();
    cluster.run(1, &["image", "create", "base", "--from", &image]);
    let create = |name, image| {
        let flags = words("--disk-size 512M --no-start --cloud-init=off --network none");
        cluster.run(
            1,
            &[&["vm", "create", name, "--image", image][..], &flags].concat(),
        );
    };
    create("a", &image);
    create("b", "base");
    cluster.run(1, &["vm", "clone", "a", "c"]);
    let status = cluster.status(1);
    let homes = Vec::from_iter(each(&status["vms"]).map(|vm| &vm["home"]));
    let nodes = std::collections::BTreeSet::from_iter(homes.iter().filter_map(|home| home["node"].as_str()));
    assert!(
        nodes.len() == 3 && homes.iter().all(|home| home["percent"] == 100),
        "{homes:?}"
    );
    assert!(cluster.run(1, &["vm", "list"]).contains("100 % on n"));

    let home = homes[1]["node"].as_str().unwrap()[1..].parse().unwrap();
    let socket = cluster.attach(home, "b");
    cluster.wait(1, "the balancer rests", |status| {
        status["balance"]["moving"] == 0 && status["balance"]["left"] == 0
    });
    let [written, read] = ["--fill", "--verify-only"].map(|load| sent(&cluster, &socket, load));
    println!("sent for a MiB: {written:.3} written, {read:.3} read");
    assert!((0.9..=1.05).contains(&written) && read <= 0.02);
}

#[test]
fn on_three_nodes() {
    new_vms_read_at_home_and_send_each_write_once(3);
}

#[test]
fn on_eight_nodes() {
    new_vms_read_at_home_and_send_each_write_once(8);
}
