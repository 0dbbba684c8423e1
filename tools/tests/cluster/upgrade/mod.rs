//! A cluster of the last release is upgraded under a running guest. The suite `upgrades` builds that release.

mod fixtures;

use std::path::PathBuf;

use unibody_harness::guest::small_boot_files;
use unibody_harness::net::Net;
use unibody_harness::{Cluster, Plan, Signal, can_run, each, install, words};
use unibody_state::{FORMAT, FORMAT_SERVED};
use unibody_vmm_adapter::VmmKind;

fn last_release() -> Option<PathBuf> {
    let program = std::env::var_os("UNIBODY_LAST_RELEASE");
    if program.is_none() {
        eprintln!("SKIPPED the upgrade from the last release: UNIBODY_LAST_RELEASE must name its program");
    }
    program.map(PathBuf::from)
}

/// Each round writes its number to a sector of its own, and reads all sectors back from the disk.
const APPENDING: &str = r#"while n=$((n + 1)) && echo $n | dd of=/dev/vda bs=512 seek=$n conv=sync,fsync 2>/dev/null; do
[ "$(dd if=/dev/vda bs=512 skip=1 count=$n iflag=direct 2>/dev/null | tr -d '\0')" = "$(seq $n)" ] || break
printf 'UNIBODY-GUEST OK round %x\n' $n; done; echo UNIBODY-GUEST FAIL"#;

/// Restarts a node in place with the installed program, and checks that the guest has gone on.
fn restart_in_place(cluster: &Cluster, node: usize) {
    cluster.run(1, &["node", "upgrade", &format!("n{node}")]);
    assert_eq!(cluster.boots_after_work("web"), 1);
    assert_eq!(cluster.status(1)["format"], FORMAT_SERVED);
}

#[test]
fn a_linux_guest_keeps_its_data_through_an_upgrade_the_way_back_and_the_upgrade_again() {
    let Some(old) = last_release().filter(|_| can_run(VmmKind::Qemu)) else {
        return;
    };
    let Some(net) = Net::new(3) else { return };
    let mut plan = Plan::on(net);
    let (kernel, initramfs) = small_boot_files(&crate::guest::cache(), &plan.place.path("")).unwrap();
    let installed = plan.place.path("unibody");
    std::fs::copy(&old, &installed).unwrap();
    plan.flags.push("--memory=2G".into());
    plan.program = Some(installed.clone());
    let mut cluster = plan.start(3, 3);
    super::linux_life::start(&cluster, VmmKind::Qemu, (&kernel, &initramfs), APPENDING);
    assert_eq!(cluster.boots_after_work("web"), 1);

    cluster.run(1, &words("node maintenance n3 --force"));
    cluster.refuses(1, &words("node maintenance n2"), "no majority");
    cluster.run(1, &words("node maintenance n3 --off"));

    std::fs::remove_file(&installed).unwrap();
    install(&installed, 1);
    [1, 2]
        .into_iter()
        .for_each(|node| restart_in_place(&cluster, node));
    // One node goes back in place, and the other by an ordinary restart.
    std::fs::remove_file(&installed).unwrap();
    std::fs::copy(&old, &installed).unwrap();
    restart_in_place(&cluster, 1);
    cluster.process(2).signal(Signal::TERM);
    assert!(cluster.wait_end(2).success());
    cluster.restart_with(2, &installed);
    cluster.wait_whole(2);
    assert_eq!(cluster.boots_after_work("web"), 1);

    std::fs::remove_file(&installed).unwrap();
    install(&installed, 1);
    cluster.run(1, &words("cluster upgrade --pause-max 100000"));
    cluster.wait(1, "the format is raised", |status| status["format"] == FORMAT);
    assert_eq!(cluster.boots_after_work("web"), 1);
    cluster.wait_whole(1);
    cluster.move_vm("web", 3);
    assert_eq!(cluster.boots_after_work("web"), 1);
    assert!(cluster.run(1, &["cluster", "show"]).contains("copies: 2"));
}

#[test]
fn a_node_that_goes_back_too_late_is_named_and_its_volumes_fail_over() {
    let Some(old) = last_release() else { return };
    let mut cluster = Plan::with(&[]).start(3, 3);
    cluster.run(1, &words("volume create v --size 8M --copies 3"));
    cluster.attach(3, "v");
    cluster.kill(3);
    cluster.launch_with(3, &old);
    cluster.wait(1, "the node is named, and has lost its volume", |status| {
        let owner = status["volumes"][0]["owner"].as_str();
        status
            .to_string()
            .contains("node n3 runs a program that is too old")
            && each(&status["nodes"]).any(|node| node["name"] == "n3" && node["alive"] == false)
            && matches!(owner, Some("n1" | "n2"))
    });
    cluster.kill(3);
    cluster.restart(3);
    cluster.wait_whole(1);
}
