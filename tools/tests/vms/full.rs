//! Guests whose disks are full.

use unibody_harness::{Plan, each, words};
use unibody_vmm_adapter::{VmmKind, guest};

use super::common::{Cluster, can_run, volume};

/// Waits until the guests of so many volumes wait for room. Returns the text of the alert.
fn wait_for_alert(cluster: &Cluster, count: usize) -> String {
    let status = cluster.wait(1, "the guests wait", |status| {
        let waiting = each(&status["volumes"]).filter(|one| one["waiting"]["for_room"].as_u64() > Some(0));
        waiting.count() == count
    });
    let mut warnings = each(&status["warnings"]).filter_map(|one| one.as_str());
    warnings
        .find(|text| text.starts_with("Guests wait for room"))
        .unwrap()
        .into()
}

#[test]
fn guests_wait_for_room_and_the_alert_says_how_to_make_it() {
    if !can_run(VmmKind::Qemu) {
        return;
    }
    let mut plan = Plan::with(&["--memory", "512M"]);
    plan.disk = "128M";
    std::fs::write(plan.place.path("guest"), guest::KERNEL).unwrap();
    let cluster = plan.start(2, 1);
    let run = |line: &str| cluster.run(1, &words(line));
    for name in ["hog", "web", "victim"] {
        run(&format!("volume create {name} --size 64M --copies 1"));
    }
    let hog = cluster.attach(1, "hog");
    run(&format!("bench {hog} --fill --bs 1M"));
    run("snapshot create hog week --for 7d");
    // The overwrite of a snapshot stops first, and leaves room for others. As a job it fails.
    run("volume create rest --size 128M --copies 1");
    let overwrite = |socket: &str| {
        let mut client = crate::client::Client::connect(socket.as_ref(), 1, 1 << 20).unwrap();
        client.memory(0, 1 << 20).fill(1);
        let has_failed = |extent: u64| {
            client.write(extent << 16, 0, 1 << 16, 0);
            client.finish(1).is_err()
        };
        (0..1024).position(has_failed).expect("the disk is too small")
    };
    overwrite(&hog);
    assert!(overwrite(&cluster.attach(1, "rest")) > 0);

    for name in ["web", "victim"] {
        let definition = cluster.definition(name, "64M");
        cluster.run(1, &["vm", "start", &definition, "--vmm", "qemu", "--on", "n1"]);
    }
    let alert = wait_for_alert(&cluster, 2);
    assert!(alert.contains("(by size: rest, "), "{alert}");
    assert!(run("alert list").contains("critical"));
    cluster.refuses(1, &words("vm migrate web --to n2"), "wait for room");
    run("vm pause web");
    run("vm resume web");
    for command in ["vm kill", "vm delete --volumes --snapshots"] {
        assert!(alert.contains(&format!("`unibody {command}`")), "{alert}");
        run(&format!("{command} victim"));
    }
    wait_for_alert(&cluster, 1);
    assert!(cluster.guest_is_silent("web") && run("snapshot list hog").contains("week"));

    let command = alert
        .split('`')
        .find(|part| part.contains("snapshot delete"))
        .unwrap();
    run(command.strip_prefix("unibody ").unwrap());
    assert_eq!(cluster.guest_says("web"), "wrote");
    let status = cluster.wait(1, "nothing waits", |status| {
        volume(status, "web")["waiting"].is_null()
    });
    assert_eq!(volume(&status, "web")["counters"]["errors_no_space"], 0);
}
