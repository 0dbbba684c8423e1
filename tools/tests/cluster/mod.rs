//! Nodes of a cluster are killed, stopped, disconnected and replaced under a load that checks every read. The nodes are
//! real processes, each in a network namespace of its own. `UNIBODY_DRILL_SECONDS` makes the first test longer.

mod coded;
mod disaster;
pub(crate) mod drills;
pub(crate) mod fake_guest;
mod fencing;
mod filters;
mod guest;
mod homes;
mod isolation;
pub(crate) mod linux_life;
mod load;
pub(crate) mod moves;
mod networks;
mod rebuilds;
mod restored;
mod room;
mod security;
mod sick;
mod slow_links;
mod tasks;
mod upgrade;
mod upkeep;
mod vm;
pub(crate) mod vmm_drills;
mod waits;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use load::Load;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, wait_within};

/// Waits until `condition` is true. `name` describes it in the panic after a timeout.
fn wait_until(name: &str, mut condition: impl FnMut() -> bool) {
    wait_within(Duration::from_secs(90), name, || condition().then_some(()));
}

/// A cluster that serves one mirrored volume.
fn begin(nodes: usize, disks: usize) -> Option<Cluster> {
    Some(with_volume(Plan::on(Net::new(nodes + 1)?).start(nodes, disks)))
}

fn with_volume(cluster: Cluster) -> Cluster {
    cluster.run(1, &["volume", "create", "v", "--size", "256M", "--copies", "2"]);
    cluster.wait_until_healthy();
    cluster
}

/// A shared cluster that needs no root, for tests that cut no link.
fn begin_on_loopback(nodes: usize, disks: usize) -> Arc<Mutex<Cluster>> {
    Arc::new(Mutex::new(with_volume(
        Plan::with(&["--out-after", "3600"]).start(nodes, disks),
    )))
}

/// One in network namespaces, to be shared with a [`Load`].
fn begin_shared(nodes: usize, disks: usize) -> Option<Arc<Mutex<Cluster>>> {
    Some(Arc::new(Mutex::new(begin(nodes, disks)?)))
}

fn end(cluster: Arc<Mutex<Cluster>>) {
    let cluster = Arc::into_inner(cluster).expect("the load should have ended");
    let cluster = cluster
        .into_inner()
        .expect("no thread should have panicked with the cluster");
    cluster.wait_until_healthy();
    cluster.end();
}

fn pause(seconds: f64) {
    std::thread::sleep(Duration::from_secs_f64(seconds));
}

#[test]
fn nodes_are_killed_at_random_under_load() {
    let cluster = begin_on_loopback(3, 3);
    let seconds = std::env::var("UNIBODY_DRILL_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let over = Instant::now() + Duration::from_secs(seconds.unwrap_or(25));
    let load = Load::start(&cluster);
    load.answers(1000);
    let mut random = match std::env::var("UNIBODY_DRILL_SEED").as_deref() {
        Ok("any") => std::process::id() as usize,
        seed => seed.map_or(1, |seed| seed.parse().unwrap()),
    };
    println!("UNIBODY_DRILL_SEED={random}");
    while Instant::now() < over {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let node = (random >> 33) % 3 + 1;
        cluster.lock().unwrap().kill(node);
        pause((random >> 40 & 0xff) as f64 / 100.0);
        cluster.lock().unwrap().launch(node);
        pause((random >> 48 & 0xff) as f64 / 60.0);
    }
    load.answers(1000);
    load.end();
    end(cluster);
}

#[test]
fn an_owner_that_was_stopped_past_its_lease_answers_nothing() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    let load = Load::start(&cluster);
    load.answers(1000);
    let zombie = cluster.lock().unwrap().owner().unwrap();
    cluster.lock().unwrap().stop(zombie);
    wait_until("another node owns the volume", || {
        let owner = cluster.lock().unwrap().owner();
        owner.is_some_and(|owner| owner != zombie)
    });
    // Most blocks have newer data by now. The stopped node gets these requests when it continues, before it can learn
    // of another owner. Only the end of its lease keeps it from answering with old data.
    load.answers(1000);
    cluster.lock().unwrap().net().isolate(zombie, 1..=3);
    load.use_former_owner();
    cluster.lock().unwrap().resume(zombie);
    load.answers(3000);
    pause(1.0);
    cluster.lock().unwrap().net().reconnect();
    load.answers(3000);
    let done = load.end();
    assert_eq!(done.moves, 1);
    assert!(
        done.refused > 0,
        "the former owner should have refused requests: {done:?}"
    );
    end(cluster);
}

#[test]
fn partitions_lose_no_data() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    let load = Load::start(&cluster);
    load.answers(1000);
    let owner = cluster.lock().unwrap().owner().unwrap();
    // Disconnected in both directions, the node loses the volume to another one.
    cluster.lock().unwrap().net().isolate(owner, 1..=3);
    wait_until("another node owns the volume", || {
        let now = cluster.lock().unwrap().owner();
        now.is_some_and(|now| now != owner)
    });
    load.answers(1000);
    cluster.lock().unwrap().net().reconnect();
    load.answers(1000);
    cluster.lock().unwrap().wait_until_healthy();
    // Disconnected in one direction only, between the owner and a node with replicas; then in the other direction.
    let owner = cluster.lock().unwrap().owner().unwrap();
    let other = owner % 3 + 1;
    for (from, to) in [(owner, other), (other, owner)] {
        cluster.lock().unwrap().net().cut(from, to);
        pause(5.0);
        cluster.lock().unwrap().net().reconnect();
        load.answers(1000);
    }
    load.end();
    end(cluster);
}

#[test]
fn a_volume_gains_a_copy_under_load_and_any_node_has_it_verified() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    let load = Load::start(&cluster);
    load.answers(1000);
    let all = || cluster.lock().unwrap();
    let other = all().owner().unwrap() % 3 + 1;
    for copies in [3, 1] {
        all().run(other, &["volume", "set", "v", "--copies", &copies.to_string()]);
        wait_until("the owner has the new number of copies", || {
            all().volume().is_some_and(|volume| volume["mirror"] == copies)
        });
        all().wait_until_healthy();
        let verdict = all().run(other, &["volume", "verify", "v"]);
        assert_eq!(verdict.contains("no copies differ"), copies > 1, "{verdict}");
        load.answers(1000);
    }
    assert_eq!(load.end().errors, 0);
    end(cluster);
}

#[test]
fn the_code_of_an_error_says_whether_the_command_has_changed_something() {
    use unibody_client::api::ErrorCode;
    let mut cluster = Plan::with(&[]).start(1, 0);
    let client = unibody_client::Client::new(&cluster.address(1), &cluster.token(&["--for-api"]));
    client.drain_node("n1", false, false).unwrap();
    cluster.kill(1);
    let error = client.status().unwrap_err();
    assert_eq!(ErrorCode::of(&error), Some(ErrorCode::NodeLate));
    assert_eq!(ErrorCode::of_process(&error), Some(ErrorCode::Undecided));
    let output = cluster.command(1, &["status", "--json"]).output().unwrap();
    let problem: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(problem["code"], "node-late");
}

#[test]
fn all_nodes_are_killed_at_once() {
    let cluster = begin_on_loopback(3, 3);
    let load = Load::start(&cluster);
    for _ in 0..2 {
        load.answers(2000);
        let mut all = cluster.lock().unwrap();
        (1..=3).for_each(|node| all.kill(node));
        (1..=3).for_each(|node| all.launch(node));
    }
    load.answers(2000);
    load.end();
    end(cluster);
}

#[test]
fn reads_and_writes_continue_without_a_majority() {
    let Some(cluster) = begin_shared(5, 2) else {
        return;
    };
    {
        let cluster = cluster.lock().unwrap();
        cluster.run(1, &["volume", "attach", "v", "--on", "n1"]);
        cluster.wait_until_healthy();
    }
    let load = Load::start(&cluster);
    load.answers(1000);
    (3..=5).for_each(|node| cluster.lock().unwrap().kill(node));
    // This takes a minute, which is much longer than a lease.
    pause(10.0);
    let before = load.answered();
    pause(50.0);
    assert!(
        load.answered() > before + 5000,
        "I/O should continue without a majority"
    );
    (3..=5).for_each(|node| cluster.lock().unwrap().launch(node));
    load.answers(1000);
    let done = load.end();
    assert_eq!(done.moves, 0, "{done:?}");
    end(cluster);
}

#[test]
fn a_node_is_replaced_by_one_with_empty_disks() {
    let cluster = begin_on_loopback(3, 3);
    let load = Load::start(&cluster);
    load.answers(1000);
    {
        let mut cluster = cluster.lock().unwrap();
        let lost = cluster.disk_id(3);
        cluster.kill(3);
        std::fs::remove_dir_all(cluster.home(3)).unwrap();
        std::fs::remove_file(cluster.disk(3)).unwrap();
        cluster.join(4, true);
        cluster.remove_disk(&lost);
    }
    load.answers(1000);
    wait_until("the lost node can be removed", || {
        let cluster = cluster.lock().unwrap();
        let status = cluster.try_status(1);
        let without = |status: &serde_json::Value| {
            let disks = status["disks"].as_array().unwrap();
            disks.len() == 3 && disks.iter().all(|disk| disk["node"] != "n3")
        };
        status.as_ref().is_some_and(without)
    });
    cluster
        .lock()
        .unwrap()
        .run(1, &["node", "remove", "n3", "--force"]);
    load.answers(1000);
    load.end();
    end(cluster);
}

/// n1 ran `node init`. After it has lost its state, it must not found a new cluster.
#[test]
fn a_node_without_its_state_joins_under_another_name_and_keeps_its_disk() {
    let Some(mut cluster) = begin(3, 3) else {
        return;
    };
    cluster.wait_until_healthy();
    cluster.kill(1);
    std::fs::remove_file(Path::new(&cluster.home(1)).join("cluster.redb")).unwrap();
    cluster.launch(1);
    cluster.wait_end(1);
    let config = Path::new(&cluster.home(1)).join("node.json");
    let text = std::fs::read_to_string(&config).unwrap();
    let renamed = text.replace("\"name\": \"n1\"", "\"name\": \"again\"");
    assert_ne!(text, renamed);
    std::fs::write(config, renamed).unwrap();
    cluster.launch(1);
    wait_until("the disk belongs to the new node", || {
        let has_moved = |status: &serde_json::Value| {
            let disks = status["disks"].as_array().unwrap();
            let volumes = status["volumes"].as_array().unwrap();
            let is_moved = |disk: &&serde_json::Value| disk["node"] == "again" && disk["state"] == "online";
            disks.len() == 3
                && disks.iter().filter(is_moved).count() == 1
                && volumes.iter().all(|volume| volume["owner"] != "n1")
        };
        cluster.try_status(2).as_ref().is_some_and(has_moved)
    });
    cluster.run(2, &["node", "remove", "n1", "--force"]);
    wait_until("full redundancy is back", || {
        let is_healthy = |volume: serde_json::Value| volume["in_sync"] == volume["replicas"];
        cluster.volume().is_some_and(is_healthy)
    });
    cluster.wait_until_healthy();
    cluster.end();
}

#[test]
fn a_node_that_joins_gets_its_share_of_replicas_under_load() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    {
        // There are twelve replicas: four on each disk, or three if there are four disks.
        let cluster = cluster.lock().unwrap();
        cluster.run(1, &["volume", "delete", "v"]);
        cluster.run(
            1,
            &["volume", "create", "v", "--size", "256M", "--stripe-width", "6"],
        );
        cluster.wait_until_healthy();
    }
    let load = Load::start(&cluster);
    load.answers(1000);
    cluster.lock().unwrap().join(4, true);
    wait_until("every disk has its share", || {
        let status = cluster.lock().unwrap().try_status(1);
        let even = |status: &serde_json::Value| {
            let disks = status["disks"].as_array().unwrap();
            disks.len() == 4 && disks.iter().all(|disk| disk["replicas"] == 3)
        };
        status.as_ref().is_some_and(even)
    });
    load.answers(1000);
    let done = load.end();
    assert_eq!(done.moves, 0, "{done:?}");
    end(cluster);
}
