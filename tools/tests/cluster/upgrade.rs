//! A cluster of a released version is upgraded node by node. `cargo xtask test --full` builds the releases.

use unibody_harness::{Plan, Signal, can_run, program_path, stamps};
use unibody_vmm_adapter::{VmmKind, guest};

#[test]
fn a_cluster_of_each_release_keeps_its_data_while_it_is_upgraded() {
    let Some(releases) = std::env::var_os("UNIBODY_RELEASES") else {
        return eprintln!("SKIPPED the upgrade from releases: UNIBODY_RELEASES must list their programs");
    };
    for program in std::env::split_paths(&releases).map(Some) {
        println!("from {program:?}");
        let mut cluster = Plan {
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

#[test]
fn a_guest_works_through_an_upgrade_and_the_way_back_and_then_moves() {
    let releases = std::env::var_os("UNIBODY_RELEASES").unwrap_or_default();
    let release = std::env::split_paths(&releases).find(|path| path.to_string_lossy().contains("382bbf0"));
    let Some(old) = release.filter(|_| can_run(VmmKind::Qemu)) else {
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
