//! Work that does not fit: into chunk tables, into a class of disks, or into the default code.

use unibody_client::api::NewVolume;
use unibody_client::{Client, Serving, Target};
use unibody_harness::{Cluster, Plan, each, stamps, words};

/// One node with these disks, each a failure domain: their sizes and classes. It has a repository for backups.
fn node_with(disks: &[(&str, &str)]) -> Cluster {
    let cluster = Plan::with(&[]).start(1, 0);
    for (n, (size, class)) in disks.iter().enumerate() {
        let path = cluster.new_disk(&format!("d{n}"), size);
        cluster.run(1, &["disk", "add", &format!("{path},domain=d{n},class={class}")]);
    }
    std::fs::write(cluster.str("password"), "open sesame").unwrap();
    says(
        &cluster,
        "backup init ./repository --password-file password",
        true,
        "",
    );
    cluster
}

/// Runs a command in the directory of the cluster, and checks its outcome and what it tells the operator.
#[track_caller]
fn says(cluster: &Cluster, line: &str, succeeds: bool, text: &str) {
    let output = cluster
        .command(1, &words(line))
        .current_dir(cluster.str(""))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() == succeeds && said.contains(text),
        "{line} does not say {text:?}: {said}"
    );
}

#[test]
fn concurrent_requests_do_not_overfill_a_chunk_table() {
    let cluster = node_with(&[("16M", "ssd")]);
    cluster.run(1, &words("volume create v --size 1G --mirror 1"));
    stamps(&cluster.attach(1, "v"), "--fill", "1", "1M");
    cluster.run(1, &words("snapshot take v s"));
    let (target, names) = (
        Target::Cluster(Client::new(&cluster.address(1), &cluster.token(&["--api"]))),
        Vec::from_iter((0..24).map(|n| format!("w{n}"))),
    );
    let create = |name: &String| {
        target
            .create_volume(&NewVolume::new(name, 1 << 30, 1), &Serving::default())
            .is_ok()
    };
    let clone = |name: &String| {
        target
            .clone_volume("v", vec![name.clone()], Some("s"), None)
            .is_ok()
    };
    let fitting = names.iter().take_while(|name| create(name)).count();
    assert!((1..names.len()).contains(&fitting), "{fitting}");
    for make in [&create as &(dyn Fn(&String) -> bool + Sync), &clone] {
        names
            .iter()
            .for_each(|name| drop(target.delete_volume(name, false)));
        std::thread::scope(|scope| {
            names
                .iter()
                .for_each(|name| drop(scope.spawn(move || make(name))))
        });
        assert_eq!(each(&cluster.status(1)["volumes"]).len(), 1 + fitting);
    }
    says(&cluster, "backup run v", true, "");
}
