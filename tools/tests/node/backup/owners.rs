//! Scheduled backups on several nodes.

use std::process::Command;

use serde_json::json;
use unibody_harness::{Cluster, Plan, each, stamps, stdout, words};

use super::cipher::Cipher;
use super::wait;

/// The processes of a node's scheduled runs.
fn runs(cluster: &Cluster, node: usize) -> usize {
    let parent = format!("PPid:\t{}\n", cluster.process(node).pid());
    let is_run = |process: &std::fs::DirEntry| {
        let read = |file| std::fs::read_to_string(process.path().join(file)).unwrap_or_default();
        read("status").contains(&parent) && read("cmdline").contains("scheduled")
    };
    std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter(is_run)
        .count()
}

#[test]
fn scheduled_backups_run_on_their_owners_side_by_side() {
    let cluster = Plan::with(&[]).start(2, 2);
    let (repository, password) = (cluster.str("repository"), cluster.str("password"));
    std::fs::write(&password, "secret").unwrap();
    cluster.run(
        1,
        &[
            "backup",
            "connect",
            "--to",
            &repository,
            "--password-file",
            &password,
        ],
    );
    let mut restic = Command::new("restic");
    restic.args([
        "--no-cache",
        "-q",
        "-r",
        &repository,
        "-p",
        &password,
        "cat",
        "masterkey",
    ]);
    let cipher = Cipher::new(&serde_json::from_str(&stdout(&mut restic)).unwrap());
    let lock = format!("{repository}/locks/{}", "1".repeat(64));
    std::fs::write(
        &lock,
        cipher
            .seal_json(&json!({ "time": "", "exclusive": true }))
            .unwrap(),
    )
    .unwrap();
    let volumes = [("a", 2), ("b", 2), ("c", 2), ("d", 1)];
    for (name, node) in volumes {
        cluster.run(1, &["volume", "create", name, "--size", "1M"]);
        stamps(&cluster.attach(node, name), "--fill", "1", "1M");
    }
    for (name, _) in volumes {
        cluster.run(1, &["backup", "schedule", name, "--weekly", "1"]);
    }
    wait("three runs wait for the lock", || {
        ([1, 2].map(|node| runs(&cluster, node)) == [1, 2]).then_some(())
    });
    std::fs::remove_file(lock).unwrap();
    wait("the schedules have run", || {
        let settings = cluster.json(1, &["backup", "schedule"]);
        let last = || each(&settings["schedules"]).map(|schedule| &schedule["last"]);
        assert!(last().all(|run| run["error"].is_null()), "{settings}");
        last().all(|run| run.is_object()).then_some(())
    });
    assert_eq!(cluster.json(1, &words("backup verify"))["backups"], 4);
}
