//! What "protected", "unfinished" and the events promise.

use std::io::Write;
use std::process::Stdio;

use unibody_harness::{each, wait, words};

use super::common::Cluster;

fn await_event(cluster: &Cluster, text: &str) {
    wait(text, || cluster.run(1, &["events"]).contains(text).then_some(()));
}

#[test]
fn a_protected_vm_keeps_its_data_and_events_say_what_has_changed() {
    let cluster = Cluster::start(1, "256M");
    let run = |line: &str| cluster.run(1, &words(line));
    cluster.share_repository(&cluster);
    run("vm create db --disk-size 4M --copies 1 --memory 64M --network none --no-start");
    let define = |name: &str| {
        std::fs::write(cluster.str(name), run("vm show db --toml")).unwrap();
        format!("vm define {} --force", cluster.str(name))
    };
    run("vm set db --protect on");
    let without_disk = define("small.toml");
    run("volume create data --size 4M --copies 1");
    run("vm add-volume db data");
    run("vm set db --protect off");
    let unprotected = define("open.toml");
    run("snapshot create db old");
    run("vm set db --protect on --cpus 2");
    for line in [
        "snapshot restore db old --discard",
        "snapshot restore db old",
        "snapshot restore data old --is-volume",
        "vm remove-volume db data",
        &without_disk,
        &unprotected,
    ] {
        cluster.refuses(1, &words(line), "is protected");
    }
    let (same, file) = (define("same.toml"), cluster.str("same.toml"));
    run(&same);
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text.replace("protected = true", "protected = false")).unwrap();
    run(&same);
    run("vm remove-volume db data");
    run("volume resize data --size 8M");
    run("backup schedule db --daily 3 --at 02:00");
    run("backup schedule db --off");
    let repository = cluster.str("repository");
    run(&format!("backup disconnect --repository {repository}"));
    for change in [
        "VM db: protected false → true, vcpus 1 → 2",
        "VM db: protected true → false",
        "VM db: volume data removed",
        "volume data: size 4 MiB → 8 MiB",
        &format!("backups of VM db to {repository}: removed, keep.daily 3 → none"),
        &format!("remove the backup repository {repository:?}"),
    ] {
        await_event(&cluster, change);
    }
}

#[test]
fn a_killed_import_leaves_a_volume_that_nothing_takes_for_whole() {
    let cluster = Cluster::start(1, "256M");
    let mut import = cluster.command(
        1,
        &words("volume create half --from - --format raw --size 64M --copies 1"),
    );
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    import
        .stdin
        .as_mut()
        .unwrap()
        .write_all(&vec![7; 24 << 20])
        .unwrap();
    import.kill().unwrap();
    import.wait().unwrap();
    let status = cluster.status(1);
    assert!(each(&status["volumes"]).any(|one| one["name"] == "half" && one["unfinished"] == true));
    cluster.run(
        1,
        &words("vm create a --disk-size 4M --copies 1 --memory 64M --network none --no-start"),
    );
    for line in [
        "vm add-volume a half",
        "snapshot create half s",
        "volume clone half c",
        "volume attach half",
        "volume export half -",
    ] {
        cluster.refuses(1, &words(line), "is unfinished");
    }
    assert!(cluster.run(1, &words("alert list")).contains("unfinished: half"));
    cluster.run(1, &words("volume salvage half --acknowledge"));
    cluster.run(1, &words("vm add-volume a half"));
}

#[test]
fn what_a_cluster_lacks_is_listed_until_it_has_it() {
    let cluster = Cluster::start(1, "256M");
    let lacks = |what: &str| cluster.run(1, &words("alert list")).contains(what);
    cluster.share_repository(&cluster);
    assert!(lacks("No backups") && lacks("Nobody receives") && lacks("key is not exported"));
    for name in ["a", "b"] {
        cluster.run(
            1,
            &words(&format!(
                "vm create {name} --disk-size 4M --copies 1 --memory 64M --network none --no-start"
            )),
        );
    }
    cluster.run(1, &words("backup schedule a --daily 1 --at 02:00"));
    assert!(!lacks("No backups") && lacks("their own schedules: b"));
    cluster.run(1, &words("backup schedule --all --daily 1 --at 02:00"));
    cluster.export_key();
    assert!(!lacks("scheduled backups") && !lacks("key is not exported"));
}
