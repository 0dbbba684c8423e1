//! The directories of all nodes of a cluster are restored from backups.

use std::fs;

use serde_json::Value;
use unibody_harness::{Cluster, Plan, each, stamps, wait, words};

/// Kills all nodes, saves their states under one name, and starts them with those of another.
fn swap_states(cluster: &mut Cluster, save: &str, load: &str) {
    (1..=3).for_each(|node| cluster.kill(node));
    for node in 1..=3 {
        let file = format!("{}/cluster.redb", cluster.home(node));
        fs::copy(&file, format!("{file}.{save}")).unwrap();
        fs::copy(format!("{file}.{load}"), &file).unwrap();
    }
    (1..=3).for_each(|node| cluster.restart(node));
}

fn wait_for(cluster: &Cluster, name: &str, is: impl Fn(&Value) -> bool) -> Value {
    wait(name, || {
        each(&cluster.try_status(1)?["volumes"])
            .find(|volume| volume["name"] == name && is(volume))
            .cloned()
    })
}

fn load(cluster: &Cluster, name: &str, mode: &str, seed: &str) {
    let volume = wait_for(cluster, name, |volume| {
        volume["socket"].is_string() && volume["state"] == "healthy"
    });
    stamps(volume["socket"].as_str().unwrap(), mode, seed, "4M");
}

#[test]
fn each_volume_is_right_or_held_back_and_the_newer_states_bring_all_back() {
    let mut cluster = Plan::with(&[]).start(3, 3);
    for name in ["plain", "base"] {
        cluster.run(1, &["volume", "create", name, "--size=4M", "--copies=3"]);
        load(&cluster, name, "--fill", "1");
    }
    swap_states(&mut cluster, "backup", "backup");
    cluster.wait_whole(1);
    cluster.run(1, &words("volume clone base clone"));
    load(&cluster, "clone", "--verify-only", "1");
    let socket = cluster.attach(1, "plain");
    cluster.run(1, &["disk", "fail", &cluster.disk_id(1)]);
    stamps(&socket, "--fill", "2", "4M");

    swap_states(&mut cluster, "newer", "backup");
    let held = wait_for(&cluster, "base", |volume| {
        volume.to_string().contains("unibody volume salvage base")
    });
    assert!(held["socket"].is_null(), "{held}");
    load(&cluster, "plain", "--verify-only", "2");
    load(&cluster, "plain", "--fill", "3");

    swap_states(&mut cluster, "restored", "newer");
    for (name, seed) in [("plain", "3"), ("base", "1"), ("clone", "1")] {
        load(&cluster, name, "--verify-only", seed);
    }
}

#[test]
fn a_disk_that_returns_soon_after_a_restart_is_not_taken_for_newer_than_the_state() {
    let cluster = Plan::with(&[]).start(1, 1);
    cluster.run(1, &words("volume create v --size 8M --copies 1"));
    let disk = cluster.disk(1);
    for seed in ["1", "2", "3"] {
        load(&cluster, "v", "--fill", seed);
        cluster.run(1, &words("node upgrade n1"));
        load(&cluster, "v", "--verify-only", seed);
        cluster.run(1, &["disk", "fail", &disk, "--force", "--on", "n1"]);
        cluster.run(1, &["disk", "return", &disk, "--on", "n1"]);
        wait_for(&cluster, "v", |volume| volume["state"] == "healthy");
    }
    assert!(!cluster.log(1).contains("restored"), "{}", cluster.log(1));
}
