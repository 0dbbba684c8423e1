//! A node on disks of SPDK: on its double, whose cache is lost with the process, and on the real one if that was found.

#[path = "../../../dataplane/spdk/tests/controller/mod.rs"]
mod controller;

use std::os::unix::fs::FileExt;
use std::process::Stdio;

use crate::node::common::{Place, fails, fill, program, runs, serve, verify};

const BYTES: u64 = 192 << 20;

fn blank(place: &Place, name: &str) -> std::fs::File {
    let file = std::fs::File::create(place.path(name)).unwrap();
    file.set_len(BYTES).unwrap();
    file
}

/// Kills the node under load, again and again. What was flushed has to be there, and the disk has to pass its check.
fn survives_crashes(place: &Place, disk: &str) {
    let config = place.str("spdk.json");
    let (socket, volume) = (place.str("v.sock"), place.volume("v", "size=64M,copies=1"));
    runs(&["disk", "format", disk, "--spdk-config", &config]);
    let start = || serve(place, &[disk], &["--volume", &volume, "--spdk-config", &config]);
    let mut node = start();
    assert_eq!(node.status()["disks"][0]["kind"], "spdk");
    for seed in ["1", "2", "3"] {
        fill(&socket, seed);
        let writes = |status: &serde_json::Value| status["disks"][0]["counters"]["writes"].as_u64().unwrap();
        let before = writes(&node.status());
        let mut load = program();
        load.args([
            "bench",
            &socket,
            "--rw",
            "randwrite",
            "--offset",
            "16M",
            "--runtime",
            "600",
        ]);
        let mut load = load.stderr(Stdio::null()).spawn().unwrap();
        node.wait("the load writes", |status| writes(status) > before + 300);
        node.kill();
        load.kill().unwrap();
        load.wait().unwrap();
        node = start();
        verify(&socket, seed);
    }
    node.run(&["volume", "delete", "v"]);
    assert_eq!(node.terminate(), Some(0));
    runs(&["disk", "verify", disk, "--spdk-config", &config]);
}

#[test]
fn a_node_on_the_double_survives_crashes() {
    let place = Place::new();
    blank(&place, "disk");
    survives_crashes(&place, &format!("spdk:double={}", place.str("disk")));
}

#[test]
fn a_node_on_a_real_controller_survives_crashes() {
    let place = Place::new();
    if let Some(target) = controller::Target::start(&place.path(""), BYTES) {
        survives_crashes(&place, &format!("spdk:{}", target.name()));
    }
}

#[test]
fn a_node_on_a_real_bdev_survives_crashes() {
    if unibody_spdk::version().is_none() {
        return eprintln!("SKIPPED: SPDK was not found at build time, so no bdev was tested");
    }
    let place = Place::new();
    blank(&place, "disk");
    let bdev = format!(
        r#""bdev_aio_create", "params": {{"name": "b", "filename": {:?}, "block_size": 4096}}"#,
        place.path("disk")
    );
    std::fs::write(place.path("spdk.json"), controller::config(&[("bdev", &[bdev])])).unwrap();
    survives_crashes(&place, "spdk:bdev=b");
}

#[test]
fn a_device_with_a_file_system_is_not_formatted() {
    let place = Place::new();
    blank(&place, "disk")
        .write_all_at(b"_BHRfS_M", (64 << 10) + 64)
        .unwrap();
    let disk = format!("spdk:double={}", place.str("disk"));
    assert!(fails(&["disk", "format", &disk]).contains("btrfs"));
    assert!(fails(&["disk", "format", &disk, "--force", "--size", "1G"]).contains("leave out --size"));
    assert!(fails(&["disk", "format", "spdk:nvme0"]).contains("PCI address"));
}

#[test]
fn an_added_disk_is_opened_again_at_the_next_start() {
    let place = Place::new();
    blank(&place, "second");
    let (first, second) = (
        place.disk("first", "192M"),
        format!("spdk:double={}", place.str("second")),
    );
    runs(&["disk", "format", &second]);
    let start = || serve(&place, &[&first], &[]);
    let node = start();
    node.run(&["disk", "add", &second]);
    node.wait("the disk is in service", |status| {
        status["disks"][1]["state"] == "online"
    });
    assert_eq!(node.terminate(), Some(0));
    let disk = &start().status()["disks"][1];
    assert_eq!(
        (&disk["name"], &disk["state"]),
        (&second.into(), &"online".into())
    );
}
