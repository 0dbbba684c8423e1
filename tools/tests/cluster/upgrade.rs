//! A cluster of a released version is upgraded node by node. The suite `upgrades` builds the releases.

use std::process::Command;
use std::sync::{Arc, Mutex};

use unibody_harness::guest::small_boot_files;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, Signal, can_run, each, install, program_path, run, stamps, words};
use unibody_vmm_adapter::{VmmKind, guest};

use super::load::Load;
use super::wait_until;

fn release(commit: &str) -> Option<std::path::PathBuf> {
    std::env::split_paths(&std::env::var_os("UNIBODY_RELEASES")?)
        .find(|path| path.to_string_lossy().contains(commit))
}

#[test]
fn a_cluster_of_each_release_keeps_its_data_while_it_is_upgraded() {
    let Some(releases) = std::env::var_os("UNIBODY_RELEASES") else {
        return eprintln!("SKIPPED the upgrade from releases: UNIBODY_RELEASES must list their programs");
    };
    for program in std::env::split_paths(&releases).map(Some) {
        println!("from {program:?}");
        let mut cluster = Plan {
            lacks_tls: program == release("548359f"),
            program,
            ..Plan::with(&[])
        }
        .start(3, 3);
        cluster.run(1, &["volume", "create", "v", "--size", "64M", "--mirror", "2"]);
        // Each node reads what the one before it has written, and then writes something else.
        for (seed, node) in [1, 1, 2, 3].into_iter().enumerate() {
            if seed > 0 {
                cluster.process(node).signal(Signal::TERM);
                assert!(cluster.wait_end(node).success());
                cluster.restart(node);
            }
            cluster.wait_until_healthy();
            let socket = cluster.attach(node, "v");
            let stamps = |mode, seed: usize| stamps(&socket, mode, &seed.to_string(), "16M");
            if seed > 0 {
                stamps("--verify-only", seed);
            }
            stamps("--fill", seed + 1);
        }
        cluster.wait(1, "the format is raised", |status| {
            status["format"] == unibody_state::FORMAT
        });
        cluster.wait_until_healthy();
        stamps(&cluster.attach(1, "v"), "--verify-only", "4", "16M");
        cluster.end();
    }
}

/// Each round writes its number to a sector of its own, and reads all sectors back from the disk.
const APPENDING: &str = r#"while n=$((n + 1)) && echo $n | dd of=/dev/vda bs=512 seek=$n conv=sync,fsync 2>/dev/null; do
[ "$(dd if=/dev/vda bs=512 skip=1 count=$n iflag=direct 2>/dev/null | tr -d '\0')" = "$(seq $n)" ] || break
printf 'UNIBODY-GUEST OK round %x\n' $n; done; echo UNIBODY-GUEST FAIL"#;

#[test]
fn a_linux_guest_keeps_its_data_while_the_last_release_is_upgraded_in_place() {
    let Some(old) = release("926050ee").filter(|_| can_run(VmmKind::Qemu)) else {
        return eprintln!("SKIPPED the upgrade under Linux: it needs QEMU, and 926050ee in UNIBODY_RELEASES");
    };
    let Some(net) = Net::new(3) else { return };
    let mut plan = Plan::on(net);
    let (kernel, initramfs) = small_boot_files(&crate::guest::cache(), &plan.place.path("")).unwrap();
    let installed = plan.place.path("unibody");
    std::fs::copy(old, &installed).unwrap();
    plan.flags.push("--memory=2G".into());
    plan.program = Some(installed.clone());
    let cluster = plan.start(3, 3);
    super::linux_life::start(&cluster, VmmKind::Qemu, (&kernel, &initramfs), APPENDING);
    assert_eq!(cluster.boots_after_work("web"), 1);

    cluster.run(1, &words("node maintenance n3 --force"));
    cluster.refuses(1, &words("node maintenance n2"), "no majority");
    cluster.run(1, &words("node maintenance n3 --off"));

    std::fs::remove_file(&installed).unwrap();
    install(&installed, 1);
    cluster.run(1, &words("cluster upgrade --pause-max 100000"));
    cluster.wait(1, "the format is raised", |status| {
        status["format"] == unibody_state::FORMAT
    });
    assert_eq!(cluster.boots_after_work("web"), 1);
    cluster.wait_whole(1);
    cluster.move_vm("web", 3);
    assert_eq!(cluster.boots_after_work("web"), 1);
    assert!(cluster.run(1, &["cluster", "show"]).contains("copies: 2"));
}

#[test]
fn a_guest_works_through_an_upgrade_and_the_way_back_and_then_moves() {
    let Some(old) = release("382bbf0").filter(|_| can_run(VmmKind::Qemu)) else {
        return eprintln!(
            "SKIPPED the upgrade under a guest: it needs QEMU, and 382bbf0 in UNIBODY_RELEASES"
        );
    };
    let (mut plan, new) = (Plan::with(&["--memory", "256M"]), program_path());
    std::fs::write(plan.place.path("guest"), guest::KERNEL).unwrap();
    plan.program = Some(old.clone());
    let mut cluster = plan.start(3, 3);
    cluster.start_worker(1, "web", VmmKind::Qemu);
    let format = cluster.status(1)["format"].clone();
    for (node, program) in [(1, &new), (2, &new), (1, &old), (3, &new), (1, &new)] {
        assert_eq!(cluster.status(1)["format"], format);
        cluster.process(node).signal(Signal::TERM);
        assert!(cluster.wait_end(node).success());
        cluster.restart_with(node, program);
        cluster.wait_whole(node);
        assert_eq!(cluster.boots_after_work("web"), 1);
    }
    cluster.wait(1, "the format is raised", |status| {
        status["format"] == unibody_state::FORMAT
    });
    cluster.wait(1, "the VM is listed as unconfined", |status| {
        status["unprotected"].to_string().contains("confined (web)")
    });
    // An emulated guest of an old QEMU has to boot under the new program first.
    let refusal = cluster
        .try_run(1, &["vm", "move", "web", "--to=n3", "--pause-max=240000"])
        .err();
    if let Some(refusal) = &refusal {
        assert!(
            refusal.to_string().contains("would damage its emulated memory"),
            "{refusal}"
        );
        cluster.run(1, &["vm", "reboot", "web", "--timeout=0"]);
        assert_eq!(cluster.boots_after_work("web"), 2);
    }
    cluster.move_vm("web", 2);
    assert_eq!(
        cluster.boots_after_work("web"),
        1 + usize::from(refusal.is_some())
    );
    assert!(cluster.run(1, &["cluster", "show"]).contains("advise"));
}

#[test]
fn nodes_are_killed_under_load_at_each_step_to_encryption() {
    let Some(old) = release("382bbf0") else {
        return eprintln!("SKIPPED the upgrade with kills: it needs 382bbf0 in UNIBODY_RELEASES");
    };
    let cluster = Plan {
        program: Some(old.clone()),
        ..Plan::with(&["--out-after", "3600"])
    }
    .start(3, 3);
    cluster.run(1, &["volume", "create", "v", "--size", "64M", "--mirror", "2"]);
    cluster.wait_until_healthy();
    let (join, token, api) = (cluster.token(&[]), cluster.token(&["--api"]), cluster.address(1));
    let released_client = || {
        run(Command::new(&old)
            .args(["volume", "list", "--api", &api])
            .env("UNIBODY_TOKEN", &token))
    };
    let homes = [1, 2, 3].map(|node| cluster.home(node));
    let shared = Arc::new(Mutex::new(cluster));
    let (load, cluster) = (Load::start(&shared), || shared.lock().unwrap());
    let kill = |nodes: &[usize]| {
        let mut cluster = cluster();
        nodes.iter().for_each(|node| cluster.kill(*node));
        nodes.iter().for_each(|node| cluster.launch(*node));
    };
    let works = || {
        load.answers(300);
        cluster().wait_until_healthy();
    };
    works();
    for nodes in [&[2][..], &[1], &[1, 2]] {
        kill(nodes);
        works();
    }
    kill(&[3]);
    // The first node requires TLS; it knows the key of a node; it has the next secret.
    for step in ["\"requires_tls\":true", "\"nodes\":{\"", "\"rotation\":1"] {
        let rotation = step.contains("rotation").then(|| {
            works();
            wait_until("a released client works", || released_client().is_ok());
            let (home, listen) = (cluster().home(4), unibody_harness::free_address());
            let joined = unibody_harness::Owned::ready(unibody_harness::program().args([
                "node",
                "join",
                &join,
                "--witness",
                "--name=n4",
                "--dir",
                &home,
                "--listen",
                &listen,
            ]));
            (joined, cluster().begin(1, &["cluster", "rotate", "--force"]))
        });
        let has_step =
            |home| std::fs::read_to_string(format!("{home}/keys.json")).is_ok_and(|keys| keys.contains(step));
        let reached = || homes.iter().any(has_step).then_some(()).ok_or(step);
        unibody_harness::retry(
            std::time::Duration::from_secs(120),
            std::time::Duration::from_millis(1),
            reached,
        )
        .unwrap();
        kill(&[1, 2, 3]);
        if let Some((_, mut command)) = rotation {
            command.wait().unwrap();
        }
    }
    works();
    wait_until("the released token has ended", || {
        released_client().is_err_and(|error| error.to_string().contains("wrong"))
    });
    load.end();
    super::end(shared);
}

#[test]
fn a_guest_of_2ecf6605_with_uefi_a_display_and_a_cdrom_migrates() {
    let Some(old) = release("2ecf6605").filter(|_| can_run(VmmKind::Qemu)) else {
        return eprintln!(
            "SKIPPED the migration of an old guest: it needs QEMU, and 2ecf6605 in UNIBODY_RELEASES"
        );
    };
    let mut cluster = Plan {
        program: Some(old.clone()),
        ..Plan::with(&["--memory=512M"])
    }
    .start(2, 2);
    cluster.shell(&format!(
        "yes medium | head -c 1M >cd.iso; {old:?} vm create a --iso cd.iso --uefi --windows --disk 64M --memory 256M --network none --no-ha --no-start --node-dir {}", cluster.home(1)));
    cluster.start_vm(1, "a").unwrap();
    cluster.console_dialog(
        1,
        "a",
        &[("Shell>", "set -v mark kept\recho is-%mark%\r"), ("is-kept", "")],
    );
    for node in [2, 1] {
        cluster.process(node).signal(Signal::TERM);
        assert!(cluster.wait_end(node).success());
        cluster.restart(node);
        cluster.wait_whole(node);
    }
    cluster.wait(1, "the format is raised", |status| {
        status["format"] == unibody_state::FORMAT
    });
    cluster.move_vm("a", 2);
    cluster.console_dialog(
        1,
        "a",
        &[
            ("", "echo still-%mark%\r"),
            ("still-kept", "dblk blk1 100\r"),
            ("medium", ""),
        ],
    );
    assert!(cluster.status(1)["vms"][0]["pending"].is_null());
}

#[test]
fn scheduled_backups_go_on_beside_34ac7578_under_a_leader_of_either_version() {
    let Some(old) = release("34ac7578") else {
        return eprintln!("SKIPPED the backups in an upgrade: they need 34ac7578 in UNIBODY_RELEASES");
    };
    let mut cluster = Plan {
        program: Some(old.clone()),
        ..Plan::with(&[])
    }
    .start(3, 3);
    cluster.wait(1, "backups are tasks", |status| status["format"] == 23);
    cluster.shell("echo secret >password");
    let (repository, password) = (cluster.str("repository"), cluster.str("password"));
    cluster.run(
        1,
        &words(&format!(
            "backup connect --to {repository} --password-file {password}"
        )),
    );
    let new = program_path();
    for (volume, leads, owns) in [("a", &old, &new), ("b", &new, &old)] {
        for node in 1..=3 {
            cluster.kill(node);
            cluster.restart_with(node, leads);
        }
        let owner = 3;
        // One of the others leads before the owner returns, and Raft keeps a leader that answers.
        cluster.kill(owner);
        unibody_harness::wait("a leader", || cluster.leader(1).filter(|leader| *leader != owner));
        cluster.restart_with(owner, owns);
        cluster.run(owner, &["volume", "create", volume, "--size", "1M"]);
        stamps(&cluster.attach(owner, volume), "--fill", "1", "1M");
        cluster.run(owner, &["backup", "schedule", volume, "--weekly", "1"]);
        let last = unibody_harness::wait("the run is recorded", || {
            let settings = cluster.json(owner, &words("backup schedule"));
            settings["schedules"].as_array()?.last()?.get("last").cloned()
        });
        assert!(last["error"].is_null(), "{last}");
        assert_ne!(cluster.leader(1), Some(owner));
        cluster.run(owner, &["backup", "verify", volume]);
    }
    let tasks = cluster.json(1, &words("task list"));
    let runs = each(&tasks).filter(|task| task["kind"] == "scheduled-backup");
    assert_eq!(runs.count(), 2, "{tasks}");
}

#[test]
fn the_backups_and_standbys_of_34ac7578_stay_those_of_their_vms() {
    let Some(old) = release("34ac7578") else {
        return eprintln!("SKIPPED the backups of 0.4.0: they need 34ac7578 in UNIBODY_RELEASES");
    };
    let [mut first, mut second] = [1, 1].map(|nodes| {
        let plan = Plan {
            program: Some(old.clone()),
            ..Plan::with(&[])
        };
        plan.start(nodes, nodes)
    });
    first.share_repository(&second);
    // These tasks run the node's program.
    let run_schedules = |site: &Cluster, last: &str| {
        for name in ["web", "data"] {
            site.run(1, &["backup", "schedule", name, "--every=7d", "--last", last]);
        }
        unibody_harness::wait("the schedules have run", || {
            let settings = site.json(1, &words("backup schedule"));
            each(&settings["schedules"])
                .all(|one| one["last"].is_object())
                .then_some(())
        });
        for name in ["web", "data"] {
            site.run(1, &["backup", "schedule", name, "--off"]);
        }
        Vec::from_iter(each(&site.json(1, &words("backup list"))).map(|one| one["id"].clone()))
    };
    let create = |site: &Cluster| {
        site.run(
            1,
            &words("vm create web --disk 4M --mirror 1 --memory 64M --network none --no-start"),
        );
        site.run(1, &words("volume create data --size 4M --mirror 1"));
    };
    create(&first);
    let deleted = run_schedules(&first, "9");
    first.run(1, &words("vm delete web --volumes --snapshots"));
    first.run(1, &words("volume delete data --snapshots"));
    create(&first);
    let released = run_schedules(&first, "9");
    assert_eq!((deleted.len(), released.len()), (2, 4));
    second.run(1, &words("standby follow web"));
    assert!(std::fs::metadata(second.export_key()).unwrap().len() > 0);

    for site in [&mut first, &mut second] {
        site.kill(1);
        site.restart_with(1, &program_path());
        site.wait(1, "the format is raised", |status| {
            status["format"] == unibody_state::FORMAT
        });
    }
    let restored = first.json(1, &words("backup restore web --replace"));
    assert!(released[2..].contains(&restored["backup"]["id"]));
    let now = run_schedules(&first, "1");
    assert_eq!((now.len(), &now[..2]), (4, &deleted[..]));
    assert!(now[2..].iter().all(|id| !released.contains(id)));
    assert!(now[2..].contains(&second.json(1, &words("standby sync web"))["backup"]["id"]));
    let alerts = first.run(1, &words("alert list"));
    assert!(
        !alerts.contains("another site") && !alerts.contains("a copy"),
        "{alerts}"
    );
}
