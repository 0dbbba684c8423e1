//! Tests of the program with real files and signals, on a node by itself.

mod archive;
mod backup;
mod coded;
mod common;
mod devices;
mod disks;
mod doctor;
mod edges;
mod format;
mod full;
mod health;
mod images;
mod jobs;
mod library;
mod logs;
mod lost;
mod no_room;
mod older;
mod places;
mod promises;
mod queues;
mod released;
mod replicas;
mod rescue;
mod restart;
mod restored;
mod salvage;
mod service;
mod setup;
mod small;
mod snapshots;
#[cfg(feature = "spdk")]
mod spdk;
mod vm;

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use common::{Node, Place, bench, create_unmirrored, fails, output, runs, serve, serve_stateless};
use unibody_harness::figures::ticks;

/// Runs a demo. It fails by itself if anything is wrong, so the test only checks that it has got to the end.
fn demo(flags: &[&str], vm_output: [&str; 2]) {
    let place = Place::new();
    let output = runs(&[&["demo", "--dir", &place.str("demo")], flags].concat());
    assert!(
        output.contains("blocks verified") && output.contains("pass an offline check"),
        "{output}"
    );
    if output.contains("no VM: ") {
        eprintln!("SKIPPED the VM of the demo:\n{output}");
    } else {
        assert!(vm_output.iter().all(|text| output.contains(text)), "{output}");
    }
}

#[test]
fn the_demo_succeeds() {
    demo(&[], ["its guest wrote ", "its guest verified "]);
}

#[test]
fn the_demo_of_one_node_succeeds() {
    demo(&["--alone"], [": wrote ", ": verified "]);
}

#[test]
fn a_node_keeps_its_data_over_clean_restarts_and_crashes() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let flags = [
        "--disk",
        &a,
        "--disk",
        &b,
        "--state",
        &place.str("state"),
        "--volume",
        &place.volume("v", "size=64M,copies=2"),
    ];
    let node = Node::start(&flags);
    let mode = std::fs::metadata(place.path("v.sock"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600, "only its owner may use the socket");
    bench(&place.str("v.sock"), "--fill --bs 64K");
    assert_eq!(node.terminate(), Some(0));
    for disk in [&a, &b] {
        let report: serde_json::Value =
            serde_json::from_str(&runs(&["disk", "verify", disk, "--json"])).unwrap();
        assert_eq!(
            (report["verdict"].as_str(), report["closed"].as_bool()),
            (Some("clean"), Some(true)),
            "{report}"
        );
        assert!(
            report["blocks"].as_u64().unwrap() >= 64 * 256,
            "both replicas must have all blocks: {report}"
        );
    }
    let node = Node::start(&flags);
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    node.kill();
    let node = Node::start(&flags);
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
    damage(&a);
    for (disk, code, verdict) in [(&a, 1, "damaged"), (&b, 0, "clean")] {
        let output = output(&["disk", "verify", disk, "--json"]);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["verdict"], verdict, "{report}");
        if verdict == "damaged" {
            let finding = &report["findings"][0];
            assert!(
                finding["kind"] == "block" && finding["replica"]["volume"] == 1,
                "{finding}"
            );
            let text = finding["text"].as_str().unwrap();
            assert!(text.starts_with("volume 1 chunk "), "{text}");
        }
    }
    let node = Node::start(&flags);
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}

/// Flips a bit in the last block of the file that has data.
fn damage(disk: &str) {
    let mut bytes = std::fs::read(disk).unwrap();
    let last = bytes
        .rchunks_exact(4096)
        .position(|block| block.iter().filter(|&&byte| byte == 0).count() < 64)
        .expect("the disk should have a block of data, which has few zeros");
    let at = bytes.len() - 4096 * last - 2048;
    bytes[at] ^= 1;
    std::fs::write(disk, bytes).unwrap();
}

#[test]
fn errors_say_what_to_do() {
    let place = Place::new();
    let blank = place.str("blank.img");
    std::fs::File::create(&blank).unwrap().set_len(64 << 20).unwrap();
    let state = place.str("state");
    let serve = |more: &[&str]| fails(&[&["serve", "--cores", "0"], more].concat());
    let says = |text: String, what: &str| assert!(text.contains(what), "{what:?} is missing in: {text}");
    says(serve(&[]), "--disk");
    says(serve(&["--disk", &blank]), "--state");
    says(serve(&["--disk", &blank, "--state", &state]), "format");
    says(serve(&["--disk", "mem:64M,color=red"]), "domain=");
    says(serve(&["--disk", "mem:64M", "--cores", "4095"]), "core");
    says(serve(&["--disk", "mem:64M", "--volume", "v"]), "size");
    says(
        serve(&["--disk", "mem:64M", "--volume", "v,size=1M,copies=2"]),
        "failure domains",
    );
    says(
        serve(&["--disk", "mem:64M", "--volume", "v,size=1M,copies=4"]),
        "copies",
    );
    says(
        serve(&[
            "--disk",
            "null:64M",
            "--disk",
            "null:64M",
            "--volume",
            "v,size=1M,copies=2",
        ]),
        "copies=1",
    );
    let foreign = place.str("foreign.img");
    std::fs::write(&foreign, vec![7; 64 << 20]).unwrap();
    says(fails(&["disk", "format", &foreign]), "--force");
    assert!(
        std::fs::read(&foreign).unwrap().iter().all(|&byte| byte == 7),
        "a refused format must not change the file"
    );
    let foreign_is = String::from_utf8(output(&["disk", "verify", &foreign]).stdout).unwrap();
    assert!(!foreign_is.contains("opening"), "{foreign_is}");
    says(foreign_is, "unusable");
    for (absent, what) in [
        (place.str("absent.img"), "absent.img"),
        (foreign.clone(), "foreign.img"),
    ] {
        let output = output(&["disk", "verify", &absent, "--json"]);
        assert_eq!(output.status.code(), Some(2), "{what}");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["verdict"], "unusable", "{what}: {report}");
    }
    let error = output(&["status", "--json", "--control", &place.str("nobody.sock")]);
    let error: serde_json::Value = serde_json::from_slice(&error.stdout).unwrap();
    says(error["error"].to_string(), "unibody serve");
    let usage = output(&["status", "--json", "--colour"]);
    assert_eq!(usage.status.code(), Some(2));
    let usage: serde_json::Value = serde_json::from_slice(&usage.stdout).unwrap();
    says(usage["error"].to_string(), "unexpected argument '--colour'");
    says(fails(&["status", "--colour"]), "unexpected argument '--colour'");
    assert!(runs(&["status", "--json", "--help"]).contains("Usage:"));
    says(
        fails(&["status", "--control", &place.str("nobody.sock")]),
        "unibody serve",
    );
    says(
        fails(&["bench", &place.str("nobody.sock")]),
        "check whether a node serves the volume there",
    );
}

#[test]
fn a_volume_on_a_null_disk_is_served() {
    let place = Place::new();
    let node = Node::start(&[
        "--disk",
        "null:1G",
        "--volume",
        &place.volume("v", "size=1G,copies=1"),
    ]);
    let load = ["--rw", "randrw", "--runtime", "0.2", "--ramp", "0", "--json"];
    let report = runs(&[&["bench", &place.str("v.sock")], &load[..]].concat());
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    for way in ["read", "write"] {
        let requests = report["jobs"][0][way]["total_ios"].as_u64();
        assert!(requests > Some(0), "{report}");
    }
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn commands_report_results_as_json_and_an_existing_volume_must_match_its_flags() {
    let place = Place::new();
    let json = |text: String| -> serde_json::Value { serde_json::from_str(&text).unwrap() };
    let formatted = json(runs(&[
        "disk",
        "format",
        &place.str("a.img"),
        "--size",
        "256M",
        "--json",
    ]));
    assert_eq!(formatted["disk"].as_str().unwrap().len(), 32, "{formatted}");
    let (disk, state) = (place.str("a.img"), place.str("state"));
    let flags = ["--disk", &disk, "--state", &state];
    let made = "v,size=16M,copies=1,width=2,unit=64K";
    let node = Node::start(&[&flags[..], &["--volume", made]].concat());
    let tell = |arguments: &[&str]| json(node.run(&[arguments, &["--json"]].concat()));
    assert_eq!(
        tell(&["volume", "create", "w", "--size", "16M", "--copies", "1"])["volume"],
        "w"
    );
    assert_eq!(
        tell(&["volume", "resize", "w", "--size", "32M"])["size"],
        32 << 20
    );
    assert_eq!(tell(&["volume", "delete", "w"])["deleted"], true);
    assert_eq!(tell(&["disk", "add", "mem:64M"])["kind"], "memory");
    assert_eq!(tell(&["status"])["volumes"][0]["name"], "v");
    assert_eq!(node.terminate(), Some(0));
    for (other, what) in [
        ("v,size=32M", "size"),
        ("v,copies=2", "mirror"),
        ("v,width=1", "width"),
        ("v,unit=128K", "unit"),
    ] {
        let said = fails(&[&["serve"], &flags[..], &["--volume", other]].concat());
        assert!(said.contains(&format!("exists with {what}")), "{other}: {said}");
    }
    assert_eq!(
        Node::start(&[&flags[..], &["--volume", made]].concat()).terminate(),
        Some(0)
    );
}

#[test]
fn a_disk_and_a_state_directory_can_be_used_by_one_node_only() {
    let place = Place::new();
    let disk = place.disk("a.img", "64M");
    let state = place.str("state");
    let node = Node::start(&["--disk", &disk, "--state", &state]);
    assert!(fails(&["serve", "--disk", &disk, "--state", &place.str("other")]).contains("in use"));
    assert!(fails(&["serve", "--disk", "mem:64M", "--state", &state]).contains("in use"));
    assert!(fails(&["disk", "verify", &disk]).contains("in use"));
    assert!(fails(&["disk", "format", &disk, "--force"]).contains("in use"));
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_volume_can_grow_and_deleting_it_frees_its_space() {
    let place = Place::new();
    let node = serve_stateless(&place, &["mem:256M"], &[]);
    let free = |node: &Node| node.status()["disks"][0]["free"].as_u64().unwrap();
    let empty = free(&node);
    create_unmirrored(&node, "v", "32M", &place.str("v.sock"));
    node.refuses(
        &["volume", "create", "v", "--size", "32M", "--copies", "1"],
        "already",
    );
    bench(&place.str("v.sock"), "--fill --bs 64K");
    assert_eq!(
        free(&node),
        empty - (32 << 20),
        "a volume should take only the space that was written"
    );
    node.refuses(&["volume", "resize", "v", "--size", "16M"], "cannot shrink");
    node.run(&["volume", "resize", "v", "--size", "100M"]);
    bench(&place.str("v.sock"), "--fill --bs 64K");
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    bench(&place.str("v.sock"), "--rw trim --bs 64K --runtime 1");
    node.run(&["volume", "delete", "v"]);
    assert!(!place.path("v.sock").exists());
    node.wait("the space is back", |status| {
        status["disks"][0]["free"].as_u64() == Some(empty)
    });
    assert_eq!(node.terminate(), Some(0));
}

/// There are 50 devices, and one of them has a client that sends no requests.
#[test]
fn an_idle_node_sleeps() {
    let place = Place::new();
    let control = place.str("control.sock");
    let volumes: Vec<_> = (0..50)
        .map(|number| place.volume(&format!("v{number}"), "size=1M,copies=1"))
        .collect();
    let mut flags = vec!["--disk", "mem:128M", "--control", &control];
    flags.extend(volumes.iter().flat_map(|volume| ["--volume", volume]));
    let node = Node::start(&flags);
    let mut device = blkio::Blkio::new("virtio-blk-vhost-user").unwrap();
    device.set_str("path", &place.str("v7.sock")).unwrap();
    device.connect().unwrap();
    let _queues = device.start().unwrap();
    node.wait("the queue is not polled any more", |status| {
        let counters = &status["reactors"][0]["counters"];
        counters["queues_polled"] == 0 && counters["queues_idle"] == 1
    });
    let before = ticks(node.pid());
    std::thread::sleep(Duration::from_secs(5));
    let used = ticks(node.pid()) - before;
    assert!(used < 5, "the idle node has used {used} ticks of 10 ms in 5 s");
    // The first notification wakes it.
    bench(&place.str("v8.sock"), "--runtime 0.2 --ramp 0");
    assert_eq!(node.terminate(), Some(0));
}

/// The path of a request makes no system call except `io_uring_enter`. The reactor's thread is traced under load.
#[test]
fn a_reactor_under_load_makes_only_io_uring_enter_calls() {
    let place = Place::new();
    let disk = place.disk("a.img", "256M");
    let node = serve(
        &place,
        &[&disk],
        &["--volume", &place.volume("v", "size=64M,copies=1")],
    );
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K");
    let reactor = std::fs::read_dir(format!("/proc/{}/task", node.pid()))
        .unwrap()
        .flatten()
        .find(|task| std::fs::read_to_string(task.path().join("comm")).unwrap().trim() == "reactor0")
        .expect("the node should have a thread `reactor0`");
    let load = {
        let socket = socket.clone();
        std::thread::spawn(move || bench(&socket, "--rw randrw --runtime 4 --ramp 0"))
    };
    // The load has started its queues by then.
    std::thread::sleep(Duration::from_secs(1));
    let trace = place.str("trace");
    let strace = std::process::Command::new("timeout")
        .args([
            "-s",
            "INT",
            "1",
            "strace",
            "-qq",
            "-o",
            &trace,
            "-p",
            reactor.file_name().to_str().unwrap(),
        ])
        .status()
        .expect("strace should be installed, which `cargo xtask test --due` does");
    assert_ne!(strace.code(), Some(127), "timeout or strace is missing");
    load.join().unwrap();
    let text = std::fs::read_to_string(&trace).unwrap();
    let calls = text.lines().filter_map(|line| line.split_once('('));
    let mut calls: Vec<&str> = calls.map(|call| call.0).collect();
    // Every 2 s the node asks for the positions of its disks. That is no part of a request. The answer is allocated, which
    // may grow the heap, and it may wake the thread that asked.
    let is_growth = |call: &&&str| **call == "mprotect";
    if let Some(at) = calls
        .iter()
        .position(|call| matches!(*call, "mprotect" | "futex"))
    {
        let end = at + calls[at..].iter().take_while(is_growth).count();
        calls.drain(at..end + usize::from(calls.get(end) == Some(&"futex")));
    }
    assert!(calls.len() > 10, "too few system calls were traced: {text}");
    // `restart_syscall` comes from the tracer, which interrupts a wait.
    let others: Vec<_> = calls
        .iter()
        .filter(|call| !matches!(**call, "io_uring_enter" | "restart_syscall"))
        .collect();
    assert!(
        others.is_empty(),
        "system calls on the path of a request: {others:?}"
    );
    assert_eq!(node.terminate(), Some(0));
}
