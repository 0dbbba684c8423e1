//! Renaming, protection, and a restore over the VM itself.

use unibody_client::Client;
use unibody_client::vms::RestoreStep;
use unibody_harness::{each, stamps, words};

use super::common::{Cluster, vm};

#[test]
fn a_backup_goes_over_its_own_vm_and_that_can_be_undone() {
    let cluster = Cluster::start(2, "256M");
    let run = |line: &str| cluster.run_after(1, &words(line), "in use");
    let data = |mode, seed, size| stamps(&cluster.attach(1, "a"), mode, seed, size);
    cluster.share_repository(&cluster);
    run("vm create a --disk-size 16M --memory 64M --network none --no-start");
    data("--fill", "1", "4M");
    run(&format!("volume export a {}", cluster.str("then.raw")));
    run("backup create a");
    run("volume resize a --size 40M");
    data("--fill", "2", "36M");
    run("vm set a --protect on --tags büro,倉庫 --notes=Grüße");
    for line in ["backup restore a --replace", "vm delete a --volumes --snapshots"] {
        cluster.refuses(2, &words(line), "is protected");
    }
    run("vm rename a b");
    run("vm set b --protect off");
    assert_eq!(vm(&cluster.status(2), "b")["tags"][1], "倉庫");
    run("vm create c --disk-size 16M --memory 64M --network none --no-start");
    run("vm rename c a");
    cluster.refuses(1, &words("backup restore a --replace"), "another VM");

    run("backup restore a --replace --name b");
    run(&format!("volume export a {}", cluster.str("now.raw")));
    cluster.shell("truncate -s 40M then.raw; cmp then.raw now.raw");
    let list = cluster.json(1, &words("snapshot list b"));
    let undo = each(&list["snapshots"])
        .filter_map(|one| one["name"].as_str())
        .find(|name| name.starts_with("before-restore-"));
    run(&format!("snapshot restore b {}", undo.unwrap()));
    data("--verify-only", "2", "36M");

    // Damage is found only when it is read.
    cluster.shell("pack=$(ls -S repository/data/*/* | head -1); chmod u+w $pack; dd if=/dev/zero of=$pack bs=1 count=64 seek=$(($(wc -c <$pack) / 2)) conv=notrunc");
    cluster.refuses(
        1,
        &words("backup restore a --replace --name b"),
        "is as it was before",
    );
    data("--verify-only", "2", "36M");
    assert!(vm(&cluster.status(1), "b")["restoring"].is_null());
}

#[test]
fn a_renamed_volume_keeps_its_data_its_place_in_the_vm_and_its_backups() {
    let cluster = Cluster::start(2, "256M");
    let run = |line: &str| cluster.run_after(1, &words(line), "in use");
    let data = |volume, mode, seed| stamps(&cluster.attach(1, volume), mode, seed, "4M");
    cluster.share_repository(&cluster);
    run("vm create a --disk-size 16M --memory 64M --network none --no-start");
    run("volume create logs --size 16M");
    run("vm add-volume a logs");
    data("a", "--fill", "1");
    data("logs", "--fill", "2");
    run("backup create a");
    run("volume clone a copy");
    let definition = || cluster.run(2, &words("vm show a"));
    let before = definition();

    // The two volumes exchange their names.
    for line in ["a spare", "logs a", "spare logs"] {
        run(&format!("volume rename {line}"));
    }
    data("logs", "--verify-only", "1");
    data("copy", "--verify-only", "1");
    assert_eq!(vm(&cluster.status(2), "a")["volumes"][0], "logs");
    data("logs", "--fill", "3");
    run("backup restore a --replace");
    data("logs", "--verify-only", "1");
    data("a", "--verify-only", "2");

    for line in ["a spare", "logs a", "spare logs"] {
        run(&format!("volume rename {line}"));
    }
    assert_eq!(definition(), before);
    run("vm rename a x");
    run("volume rename a x");
    run("vm create a --disk-size 16M --memory 64M --network none --no-start");
}

mod slow {
    use super::*;

    #[test]
    fn a_backup_that_lacks_a_volume_does_not_end_an_unfinished_restore() {
        let cluster = Cluster::start(2, "256M");
        let run = |line: &str| cluster.run_after(1, &words(line), "in use");
        let restoring = || vm(&cluster.status(1), "a")["restoring"].clone();
        // What a restore leaves behind when it is killed.
        let interrupt = |snapshot: &str, volume: &str| {
            run(&format!("snapshot create a {snapshot}"));
            let step = RestoreStep {
                generation: 1,
                snapshot: Some(snapshot.into()),
                volumes: vec![volume.into()],
            };
            Client::new(&cluster.address(1), &cluster.token(&["--for-api"]))
                .mark_restore("a", &step)
                .unwrap();
        };
        cluster.share_repository(&cluster);
        run("vm create a --disk-size 16M --memory 64M --network none --no-start");
        run("backup create a");
        interrupt("first", "a");
        for line in ["volume export a -", "volume attach a"] {
            cluster.refuses(1, &words(line), "has not finished");
        }
        run("backup restore a --replace");
        assert!(restoring().is_null());

        run("volume create later --size 16M");
        run("vm add-volume a later");
        interrupt("second", "later");
        cluster.refuses(
            1,
            &words("backup restore a --replace"),
            "partly written volume later",
        );
        assert_eq!(restoring(), "second");
        run("snapshot restore a second");
        run("backup restore a --replace");
    }

    #[test]
    fn a_restore_that_would_fill_the_disks_is_undone_before_it_costs_a_snapshot() {
        let cluster = Cluster::start(2, "256M");
        let run = |line: &str| cluster.run_after(1, &words(line), "in use");
        // The backup's snapshot, the present data and the restored data each take this part of each disk.
        let mib = cluster.status(1)["disks"][0]["capacity"].as_u64().unwrap() * 32 / 100 / (1 << 20);
        let data = |mode, seed| stamps(&cluster.attach(1, "a"), mode, seed, &format!("{mib}M"));
        cluster.share_repository(&cluster);
        run(&format!(
            "vm create a --disk-size {mib}M --memory 64M --network none --no-start"
        ));
        data("--fill", "1");
        run("backup create a");
        run("snapshot create a healthy --for 1d");
        data("--fill", "2");
        cluster.refuses(1, &words("backup restore a --replace"), "would become 90 % full");
        data("--verify-only", "2");
        run("snapshot restore a healthy --discard");
        data("--verify-only", "1");
    }
}
