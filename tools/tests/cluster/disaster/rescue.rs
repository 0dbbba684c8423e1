//! `unibody cluster rescue` for clusters. `node::rescue` has its refusals.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use serde_json::json;
use unibody_harness::{Cluster, Owned, Plan, bench, can_run, each, free_address, stamps, wait, words};
use unibody_vmm_adapter::VmmKind;

use super::{ALL, fill, start_guest, verify};
use crate::cluster::coded::wait_coded;

/// Begins a rescue, and kills it once it has said this.
fn kill_after(cluster: &Cluster, node: usize, flags: &[&str], text: &str) {
    let mut child = cluster
        .rescue_command(node, flags)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (said, _child) = (BufReader::new(child.stderr.take().unwrap()), Owned::new(child));
    assert!(
        said.lines()
            .map(Result::unwrap)
            .inspect(|line| eprintln!("{line}"))
            .any(|line| line.contains(text))
    );
}

#[test]
fn the_data_disks_bring_everything_back() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut cluster = Cluster::start(3, "256M");
    let asks = |cluster: &Cluster| cluster.run(1, &["status"]).contains("cluster recovery-key");
    assert!(asks(&cluster));
    let key = cluster.export_key();
    assert!(!asks(&cluster));
    start_guest(&cluster, 2, "web");
    cluster.run(
        1,
        &words("volume create coded --size 64M --code 2+1 --cold-after 1"),
    );
    stamps(&cluster.attach(1, "coded"), "--fill", "1", "16M");
    wait_coded(&cluster, "coded", 16);
    cluster.run(1, &words("volume create plain --size 4M"));
    fill(&cluster, "plain", "2");
    cluster.run(1, &words("snapshot create plain before"));
    fill(&cluster, "plain", "3");
    cluster.run(1, &words("volume clone plain clone"));
    fill(&cluster, "plain", "4");
    // The directories are lost right after the answer.
    cluster.run(2, &words("user create ada --role viewer"));
    cluster.lose(&ALL);

    kill_after(&cluster, 1, &["--key", &key, "--yes"], "--without n2,n3");
    assert!(!Path::new(&cluster.home(1)).join("node.json").exists());
    cluster.rescue_all(&key);
    // As if that rescue was killed: one machine has not begun to write, and one has not finished.
    fs::remove_dir_all(cluster.home(2)).unwrap();
    fs::remove_file(cluster.home(3) + "/node.json").unwrap();
    let moved = free_address();
    let report = cluster.rescue(&[
        (1, &["--key", &key]),
        (2, &["--key", &key, "--listen", &moved]),
        (3, &["--key", &key, "--yes"]),
    ]);
    let exact = json!({ "condition": "exact", "held_back": false });
    assert_eq!(
        report["volumes"],
        json!({ "web": exact, "coded": exact, "plain": exact, "clone": exact })
    );
    assert_eq!(report["nodes"]["n2"], moved);

    cluster.come_back(&ALL);
    assert_eq!(cluster.guest_says("web"), "verified");
    assert!(cluster.vmm(2, "web").is_some());
    stamps(&cluster.attach(1, "coded"), "--verify-only", "1", "16M");
    cluster.run(1, &words("volume clone plain old --snapshot before"));
    for (volume, seed) in [("old", "2"), ("clone", "3"), ("plain", "4")] {
        verify(&cluster, volume, seed);
    }
    assert!(cluster.run(1, &words("user list")).contains("ada"));
    cluster.wait(1, "all nodes vote", |status| {
        each(&status["nodes"]).all(|node| node["role"] == "voter" || node["role"] == "leader")
    });

    // The same key serves for the next disaster.
    fill(&cluster, "plain", "5");
    cluster.lose(&ALL);
    cluster.rescue_all(&key);
    cluster.come_back(&ALL);
    verify(&cluster, "plain", "5");
    cluster.wait_whole(1);
}

#[test]
fn a_survivor_goes_on_alone_and_the_old_majority_changes_nothing() {
    let mut cluster = Plan::with(&[]).start(3, 3);
    cluster.run(1, &words("volume create whole --size 8M --copies 3"));
    cluster.run(1, &words("volume create spread --size 512M --copies 1"));
    stamps(&cluster.attach(2, "whole"), "--fill", "1", "8M");
    assert!(
        String::from_utf8_lossy(&cluster.rescue_command(1, &["--yes"]).output().unwrap().stdout)
            .contains("still runs here")
    );
    cluster.kill(1);
    kill_after(
        &cluster,
        1,
        &["--without", "n2,n3", "--yes"],
        "a node still runs there",
    );
    ALL.into_iter().for_each(|node| cluster.kill(node));

    let state = || fs::read(cluster.home(1) + "/node.json").unwrap();
    let (before, unasked) = (
        state(),
        cluster
            .rescue_command(1, &["--without", "n2,n3"])
            .output()
            .unwrap(),
    );
    let plan = String::from_utf8_lossy(&unasked.stderr);
    assert!(
        !unasked.status.success()
            && plan.contains("0 exact, 1 perhaps behind, 1 incomplete")
            && state() == before,
        "{plan}"
    );
    let report = cluster.rescue(&[(1, &["--without", "n2,n3", "--yes"])]);
    assert_eq!(report["volumes"]["spread"]["condition"], "incomplete");
    cluster.come_back(&[1]);
    verify(&cluster, "whole", "1");
    fill(&cluster, "whole", "2");

    cluster.launch(2);
    cluster.launch(3);
    wait("the old nodes have a leader", || {
        cluster.leader(2).filter(|leader| *leader != 1)
    });
    let socket = wait("they serve the volume", || {
        cluster.try_run(2, &words("volume attach whole --on n2")).ok()
    });
    stamps(socket.trim(), "--fill", "3", "8M");
    verify(&cluster, "whole", "2");
    assert_eq!(
        each(&cluster.status(1)["disks"])
            .filter(|disk| disk["state"] == "online")
            .count(),
        1
    );

    // One of their disks returns, and loses what they have written.
    cluster.kill(2);
    cluster.kill(3);
    let own = cluster.disk_id(1);
    cluster.run(1, &["disk", "add", &format!("{},domain=n2", cluster.disk(2))]);
    cluster.wait(1, "it is in sync", |status| {
        each(&status["volumes"]).any(|one| one["name"] == "whole" && one["in_sync"] == 6)
    });
    cluster.run(1, &["disk", "fail", &own, "--force"]);
    verify(&cluster, "whole", "2");
    bench(
        &cluster.attach(1, "whole"),
        "--verify-only --seed 1 --bs 64K --offset 4M",
    );
}

#[test]
fn one_directory_stands_in_for_a_key_that_was_never_exported() {
    let mut cluster = Plan::with(&[]).start(3, 3);
    cluster.run(1, &words("volume create v --size 64M"));
    fill(&cluster, "v", "1");
    let addresses = ALL.map(|node| cluster.address(node));
    cluster.lose(&[2, 3]);
    cluster.kill(1);
    kill_after(&cluster, 1, &[], "need --key with a copy");
    let key = cluster.str("key");
    fs::copy(cluster.home(1) + "/recovery-key", &key).unwrap();
    let flags = |node: usize| ["--key", &key, "--listen", &addresses[node - 1]];
    let report = cluster.rescue(&[(1, &["--yes"]), (2, &flags(2)), (3, &flags(3))]);
    assert_eq!(report["volumes"]["v"]["condition"], "exact");
    cluster.come_back(&ALL);
    verify(&cluster, "v", "1");
    cluster.wait_whole(1);
    cluster.end();
}

#[test]
fn the_key_in_the_safe_stays_valid_until_the_new_one_is_stored() {
    let mut cluster = Cluster::start(1, "256M");
    let export = words("cluster recovery-key");
    let in_use = |cluster: &Cluster| cluster.status(1)["recovery_key"].as_str().map(str::to_owned);
    let into = |cluster: &Cluster, path: &str| {
        let file = fs::File::create(path).unwrap();
        cluster
            .command(1, &export)
            .stdout(file)
            .status()
            .unwrap()
            .success()
    };
    assert!(!into(&cluster, "/dev/full") && in_use(&cluster).is_none());
    let (old, new) = (cluster.export_key(), cluster.str("new"));
    let first = in_use(&cluster);
    assert!(
        fs::read_to_string(&old)
            .unwrap()
            .trim()
            .ends_with(first.as_ref().unwrap())
    );
    cluster.run(1, &words("cluster rotate"));
    assert!(!into(&cluster, "/dev/full"));
    // The reader of a pipe may not have stored it.
    let pipe = |cluster: &Cluster| {
        let output = cluster.command(1, &export).arg("--json").output().unwrap();
        assert!(!output.status.success());
        fs::write(&new, output.stdout).unwrap();
    };
    pipe(&cluster);
    cluster.refuses(
        1,
        &["cluster", "recovery-key", "--confirm", &old],
        "not the newest",
    );
    assert!(in_use(&cluster) == first && cluster.run(1, &["status"]).contains("cluster recovery-key"));
    cluster.lose(&[1]);
    cluster.rescue(&[(1, &["--key", &old, "--yes"])]);
    cluster.come_back(&[1]);

    pipe(&cluster);
    cluster.run(1, &["cluster", "recovery-key", "--confirm", &new]);
    let second = in_use(&cluster);
    assert!(second != first && !cluster.run(1, &["status"]).contains("cluster recovery-key"));
    cluster.run(1, &words("cluster rotate"));
    assert!(into(&cluster, &new) && in_use(&cluster) != second);
}
