//! Disks of a node by itself return wrong data, fail, hang, fill up, are replaced and return.

use unibody_harness::{each, skip};

use super::common::{Node, Place, bench, fails, fill, runs, serve, serve_stateless, verify};

/// A node with fault injection, and a volume that is mirrored on its two disks.
fn two_disks(place: &Place) -> (Node, [String; 2]) {
    let disks = [place.disk("a.img", "256M"), place.disk("b.img", "256M")];
    let node = serve(
        place,
        &[&disks[0], &disks[1]],
        &["--faults", "--volume", &place.volume("v", "size=64M,copies=2")],
    );
    (node, disks)
}

#[test]
fn damaged_data_is_repaired() {
    let place = Place::new();
    let (node, [a, _]) = two_disks(&place);
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K --size 16M");
    node.run(&["disk", "fault", &a, "rot"]);
    bench(&socket, "--verify-only --bs 4K --size 16M");
    let volume = &node.status()["volumes"][0];
    assert!(
        volume["counters"]["read_repairs"].as_u64().unwrap() > 0,
        "{volume}"
    );
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_failing_disk_causes_no_error_and_is_used_again() {
    let place = Place::new();
    let (node, [_, b]) = two_disks(&place);
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K --size 16M");
    node.run(&["disk", "fault", &b, "write-errors"]);
    // With another seed, old data from the failed disk would be noticed.
    let second = ["--bs", "64K", "--size", "16M", "--seed", "2"];
    runs(&[&["bench", &socket, "--fill"], &second[..]].concat());
    runs(&[&["bench", &socket, "--verify-only"], &second[..]].concat());
    node.wait("the failing disk was dropped", |status| {
        status["disks"][1]["counters"]["failures"] != 0
    });
    // The node tries a failed disk again by itself, and the disk gets the data that it missed.
    node.wait("redundancy is back", |status| {
        let volume = &status["volumes"][0];
        volume["state"] == "healthy" && volume["in_sync"] == 4
    });
    let volume = &node.status()["volumes"][0];
    assert!(
        volume["counters"]["bytes_synced"].as_u64().unwrap() > 0,
        "{volume}"
    );
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_returned_disk_gets_only_the_data_that_it_missed() {
    let place = Place::new();
    let (node, [_, b]) = two_disks(&place);
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K");
    let synced = || {
        node.status()["volumes"][0]["counters"]["bytes_synced"]
            .as_u64()
            .unwrap()
    };
    assert_eq!(synced(), 0);
    node.run(&["disk", "fail", &b]);
    let part = ["--bs", "64K", "--offset", "8M", "--size", "12M", "--seed", "2"];
    runs(&[&["bench", &socket, "--fill"], &part[..]].concat());
    node.run(&["disk", "return", &b]);
    node.wait_until_healthy();
    assert_eq!(synced(), 12 << 20);
    assert_eq!(node.terminate(), Some(0));
}

/// Completed writes that were not flushed are lost with the device's cache. They are restored from the other copy.
#[test]
fn data_that_is_lost_with_a_disk_cache_is_restored() {
    let place = Place::new();
    let (node, [a, b]) = two_disks(&place);
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K");
    node.run(&["disk", "fault", &b, "cached"]);
    // The disk is so slow that it loses its power in the middle of that.
    let second = ["--bs", "64K", "--seed", "2"];
    let load = {
        let socket = socket.clone();
        std::thread::spawn(move || {
            runs(&[&["bench", &socket, "--fill", "--rate", "400"], &second[..]].concat())
        })
    };
    let before = node.status()["disks"][1]["counters"]["data_writes"]
        .as_u64()
        .unwrap();
    node.wait("some data is written", |status| {
        status["disks"][1]["counters"]["data_writes"].as_u64().unwrap() > before + 200
    });
    node.run(&["disk", "fault", &b, "power-loss"]);
    load.join().unwrap();
    node.wait("the disk has failed", |status| {
        status["disks"][1]["counters"]["failures"] != 0
    });
    node.wait("redundancy is back", |status| {
        let volume = &status["volumes"][0];
        volume["state"] == "healthy" && volume["in_sync"] == 4
    });
    node.run(&["disk", "fail", &a]);
    runs(&[&["bench", &socket, "--verify-only"], &second[..]].concat());
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_full_disk_refuses_writes_and_loses_no_data() {
    let place = Place::new();
    let node = serve_stateless(
        &place,
        &["mem:64M"],
        &["--volume", &place.volume("v", "size=256M,copies=1")],
    );
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K --size 32M");
    fails(&[
        "bench", &socket, "--fill", "--bs", "64K", "--offset", "32M", "--size", "200M",
    ]);
    bench(&socket, "--verify-only --bs 64K --size 32M");
    // Data can still be overwritten.
    bench(&socket, "--fill --bs 64K --size 32M");
    assert!(
        node.status()["volumes"][0]["counters"]["errors_no_space"]
            .as_u64()
            .unwrap()
            > 0
    );
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn disks_of_two_reactors_work_together() {
    let place = Place::new();
    let cores = std::thread::available_parallelism().unwrap().get();
    if cores < 2 {
        return skip("it needs two cores");
    }
    let node = serve_stateless(
        &place,
        &["mem:256M", "mem:256M"],
        &[
            "--cores",
            "0,1",
            "--volume",
            &place.volume("v", "size=64M,copies=2"),
            "--volume",
            &place.volume("w", "size=64M,copies=2"),
        ],
    );
    for socket in [place.str("v.sock"), place.str("w.sock")] {
        bench(&socket, "--fill --bs 64K");
        bench(&socket, "--rw randrw --verify --runtime 1 --iodepth 8");
        bench(&socket, "--verify-only --bs 128K");
    }
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_hanging_disk_does_not_block_the_guest() {
    let place = Place::new();
    let (node, [_, b]) = two_disks(&place);
    let socket = place.str("v.sock");
    node.wait_until_healthy();
    let lent = |status: serde_json::Value| status["reactors"][0]["counters"]["buffers_lent"].clone();
    for seed in ["2", "3"] {
        // The regions are dirty already, so the next writes go directly to the device.
        bench(&socket, "--fill --bs 2M");
        node.run(&["disk", "fault", &b, "stuck"]);
        // The request is larger than a window, so the hung disk has the memory of the first window when the second
        // starts.
        runs(&["bench", &socket, "--fill", "--bs", "2M", "--seed", seed]);
        runs(&["bench", &socket, "--verify-only", "--bs", "64K", "--seed", seed]);
        assert_eq!(node.status()["volumes"][0]["state"], "degraded");
        assert_eq!(
            lent(node.status()),
            0,
            "buffers that only the hanging disk uses must not count for the volume"
        );
        node.run(&["disk", "fault", &b, "none"]);
        node.wait_until_healthy();
        runs(&["bench", &socket, "--verify-only", "--bs", "64K", "--seed", seed]);
        assert_eq!(lent(node.status()), 0);
    }
    assert_eq!(node.terminate(), Some(0));
}

fn wait_until_leaving(node: &Node) {
    node.wait("the disk that hangs is taken out of service", |status| {
        status["disks"][1]["state"] == "leaving"
    });
}

/// Requests to a volume whose only disk hangs keep their memory, and leave enough of the reactor's memory for other
/// volumes.
#[test]
fn a_hanging_volume_leaves_memory_for_others() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let node = serve(
        &place,
        &[&a],
        &["--faults", "--volume", &place.volume("v", "size=64M,copies=1")],
    );
    let (v, w) = (place.str("v.sock"), place.str("w.sock"));
    // The second volume is placed on the second disk, which has more room.
    node.run(&["disk", "add", &b]);
    node.run(&[
        "volume",
        "create",
        "w",
        "--size",
        "64M",
        "--copies",
        "1",
        "--stripe-width",
        "1",
        "--socket",
        &w,
    ]);
    node.wait("both volumes serve", |status| {
        let volumes = status["volumes"].as_array().unwrap();
        volumes.iter().all(|volume| volume["state"] == "healthy")
    });
    node.run(&["disk", "fault", &a, "stuck"]);
    // There are twice as many requests as the reactor has large buffers.
    let hangs = std::thread::spawn(move || {
        bench(&v, "--fill --bs 1M --iodepth 128");
    });
    let requests = |status: &serde_json::Value| status["reactors"][0]["counters"]["requests"].as_u64();
    node.wait("the requests are taken", |status| requests(status) >= Some(32));
    bench(&w, "--fill --bs 1M --iodepth 8");
    assert!(!hangs.is_finished(), "the first volume should still hang");
    bench(&w, "--verify-only --bs 64K");
    node.run(&["disk", "fault", &a, "none"]);
    // The disk is used again, and no waiting request has failed.
    hangs.join().unwrap();
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_replacement_survives_a_crash() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let (c, d) = (place.disk("c.img", "256M"), place.disk("d.img", "256M"));
    let state = place.str("state");
    let (in_b, volume) = (format!("{b},domain=b"), place.volume("v", "size=64M,copies=2"));
    let node = Node::start(&[
        "--disk", &a, "--disk", &in_b, "--state", &state, "--volume", &volume,
    ]);
    bench(&place.str("v.sock"), "--fill --bs 64K");
    node.run(&["disk", "fail", &a]);
    // The new disk is in the domain of the other copy, so it cannot get the replicas.
    let in_b_too = format!("{c},domain=b");
    node.run(&["disk", "replace", &a, &in_b_too]);
    node.kill();
    let node = Node::start(&[
        "--disk", &in_b, "--disk", &in_b_too, "--disk", &d, "--state", &state, "--volume", &volume,
    ]);
    node.wait_until_healthy();
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_is_replaced_only_if_its_data_is_readable_elsewhere_and_the_new_disk_exists() {
    let place = Place::new();
    let disks = ["a.img", "b.img", "c.img", "d.img"].map(|name| place.disk(name, "256M"));
    let [a, b, c, d] = disks.each_ref().map(String::as_str);
    // Each pair of the three disks has a chunk.
    let (state, volume) = (place.str("state"), place.volume("v", "size=192M,copies=2"));
    let flags = [
        "--disk", a, "--disk", b, "--disk", c, "--state", &state, "--volume", &volume,
    ];
    let socket = place.str("v.sock");
    let node = Node::start(&flags);
    bench(&socket, "--fill --bs 64K --size 64M");
    assert_eq!(node.terminate(), Some(0));

    let away = [a, b].map(|disk| format!("{disk}.away"));
    std::fs::rename(a, &away[0]).unwrap();
    std::fs::rename(b, &away[1]).unwrap();
    let node = Node::start(&flags);
    let refused = node.fails(&["disk", "replace", a, d]);
    assert!(
        refused.contains("1 chunks of volume v") && refused.contains("--lost"),
        "{refused}"
    );
    std::fs::rename(&away[1], b).unwrap();
    node.wait("the disk is opened again", |status| {
        status["disks"][1]["state"] == "online"
    });
    let absent = place.str("absent.img");
    node.refuses(&["disk", "replace", a, &absent], "absent.img");
    // The disk was not replaced, so the node tries it again.
    std::fs::rename(&away[0], a).unwrap();
    node.wait("redundancy is back", |status| {
        let a = &status["disks"][0];
        status["volumes"][0]["state"] == "healthy" && a["state"] == "online" && a["reason"].is_null()
    });
    bench(&socket, "--verify-only --bs 64K --size 64M");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_is_replaced_by_another_at_the_same_path() {
    let place = Place::new();
    let (node, [a, b]) = two_disks(&place);
    let socket = place.str("v.sock");
    bench(&socket, "--fill --bs 64K --size 16M");
    let wait_until_whole = || {
        node.wait("redundancy is back", |status| {
            let disks = status["disks"].as_array().unwrap();
            let online = disks.iter().all(|disk| disk["state"] == "online");
            online && disks.len() == 2 && status["volumes"][0]["state"] == "healthy"
        });
    };
    let dies = |disk: &str| {
        node.run(&["disk", "fail", disk]);
        std::fs::remove_file(disk).unwrap();
        runs(&["disk", "format", disk, "--size", "256M"]);
    };
    dies(&b);
    node.run(&["disk", "replace", &b, &b]);
    wait_until_whole();
    // The disk was added before it replaces another one.
    dies(&a);
    node.run(&["disk", "return", &a]);
    let status = node.status();
    let missing = &status["disks"][2];
    assert_eq!(missing["state"], "missing", "{status}");
    node.run(&["disk", "replace", missing["uuid"].as_str().unwrap(), &a]);
    wait_until_whole();
    bench(&socket, "--verify-only --bs 64K --size 16M");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_returned_disk_frees_the_space_of_moved_replicas() {
    let place = Place::new();
    let (a, b, c) = (
        place.disk("a.img", "256M"),
        place.disk("b.img", "256M"),
        place.disk("c.img", "256M"),
    );
    let node = serve(
        &place,
        &[&a, &b],
        &["--volume", &place.volume("v", "size=64M,copies=2")],
    );
    let empty = node.status()["disks"][0]["free"].as_u64().unwrap();
    bench(&place.str("v.sock"), "--fill --bs 64K");
    assert_eq!(
        node.status()["disks"][0]["free"].as_u64(),
        Some(empty - (64 << 20))
    );
    node.run(&["disk", "fail", &a]);
    let in_a = format!("{c},domain=elsewhere");
    node.run(&["disk", "replace", &a, &in_a]);
    node.wait_until_healthy();
    node.run(&["disk", "return", &a]);
    node.wait("the space is back", |status| {
        status["disks"][0]["free"].as_u64() == Some(empty)
    });
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}

/// The state directory says which data on the disks is needed. With another directory all of it would be removed.
#[test]
fn a_node_refuses_disks_that_its_state_does_not_know() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let (state, other) = (place.str("state"), place.str("other"));
    let volume = place.volume("v", "size=64M,copies=2");
    let flags = |state: &str| {
        let flags = ["--disk", &a, "--disk", &b, "--state", state, "--volume", &volume];
        flags.map(str::to_owned)
    };
    let start = |state: &str| Node::start(&flags(state).each_ref().map(String::as_str));
    let socket = place.str("v.sock");
    let node = start(&state);
    bench(&socket, "--fill --bs 64K --size 16M");
    assert_eq!(node.terminate(), Some(0));

    let refused = flags(&other);
    let said = fails(&[&["serve"], &refused.each_ref().map(String::as_str)[..]].concat());
    assert!(
        said.contains("that are not in this node's state") && said.contains("--state"),
        "{said}"
    );

    let node = start(&state);
    bench(&socket, "--verify-only --bs 4K --size 16M");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_read_only_volume_can_be_measured_and_exported() {
    let place = Place::new();
    let (socket, image) = (place.str("v.sock"), place.str("v.raw"));
    let (disk, state) = (place.disk("a.img", "256M"), place.str("state"));
    let node = Node::start(&["--disk", &disk, "--state", &state]);
    let create = [
        "volume",
        "create",
        "v",
        "--size",
        "4M",
        "--copies",
        "1",
        "--read-only",
        "--socket",
        &socket,
    ];
    node.run(&create);
    bench(&socket, "--rw read --runtime 0.1 --ramp 0");
    let said = fails(&["bench", &socket, "--fill"]);
    assert!(said.contains("is read-only: use"), "{said}");
    node.run(&["volume", "export", "v", &image]);
    assert_eq!(std::fs::read(&image).unwrap(), vec![0; 4 << 20]);
    assert_eq!(node.terminate(), Some(0));
}

/// After a crash the kernel may keep the files of the dead process for a while.
#[test]
fn a_node_waits_for_its_own_disk_while_that_is_locked() {
    let place = Place::new();
    let (disk, state) = (place.disk("a.img", "256M"), place.str("state"));
    let volume = place.volume("v", "size=64M,copies=1");
    let flags = ["--disk", &disk, "--state", &state, "--volume", &volume];
    assert_eq!(Node::start(&flags).terminate(), Some(0));
    let file = std::fs::File::open(&disk).unwrap();
    file.lock().unwrap();
    // This is longer than one attempt to open a disk takes.
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_secs(3));
        drop(file);
    });
    let node = Node::start(&flags);
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}

/// An older copy of the state knows the disks. If the node left out the disk that is newer than the state, it would
/// serve old data from the other one.
#[test]
fn a_node_with_an_outdated_state_serves_the_newest_data_and_keeps_later_volumes() {
    for added in [false, true] {
        let place = Place::new();
        let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
        let (state, copy) = (place.str("state"), place.str("copy"));
        let (v, w) = (place.str("v.sock"), place.str("w.sock"));
        let named = ["--disk", &a, "--disk", &b];
        let disks = if added { &named[..2] } else { &named[..] };
        let start = || Node::start(&[disks, &["--state", &state]].concat());
        let create = |node: &Node, name: &str, mirror: &str, socket: &str| {
            let create = ["volume", "create", name, "--size", "64M", "--copies", mirror];
            node.run(&[&create[..], &["--socket", socket]].concat());
        };
        let node = start();
        if added {
            node.run(&["disk", "add", &b]);
        }
        create(&node, "v", "2", &v);
        fill(&v, "1");
        assert_eq!(node.terminate(), Some(0));
        std::fs::create_dir(&copy).unwrap();
        for file in ["state.json", "places.json"] {
            std::fs::copy(place.path("state").join(file), place.path("copy").join(file)).unwrap();
        }

        let node = start();
        node.run(&["disk", "fail", &a]);
        create(&node, "w", "1", &w);
        fill(&v, "2");
        fill(&w, "1");
        assert_eq!(node.terminate(), Some(0));

        let node = Node::start(&[disks, &["--state", &copy]].concat());
        verify(&v, "2");
        node.wait_until_healthy();
        assert_eq!(node.terminate(), Some(0));

        let node = start();
        verify(&v, "2");
        verify(&w, "1");
        assert_eq!(node.terminate(), Some(0));
    }
}

#[test]
fn a_node_starts_without_a_missing_disk_and_uses_it_when_it_returns() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let (state, volume) = (place.str("state"), place.volume("v", "size=64M,copies=2"));
    let flags = ["--disk", &a, "--disk", &b, "--state", &state, "--volume", &volume];
    let socket = place.str("v.sock");
    let node = Node::start(&flags);
    bench(&socket, "--fill --bs 64K --size 16M");
    assert_eq!(node.terminate(), Some(0));

    let away = place.str("away.img");
    std::fs::rename(&b, &away).unwrap();
    let node = Node::start(&flags);
    bench(&socket, "--verify-only --bs 4K --size 16M");
    let second = ["--bs", "64K", "--size", "16M", "--seed", "2"];
    runs(&[&["bench", &socket, "--fill"], &second[..]].concat());
    let status = node.status();
    assert_eq!(status["volumes"][0]["state"], "degraded", "{status}");
    assert_eq!(status["disks"][1]["state"], "failed", "{status}");
    std::fs::rename(&away, &b).unwrap();
    node.wait_until_healthy();
    runs(&[&["bench", &socket, "--verify-only"], &second[..]].concat());
    assert_eq!(node.terminate(), Some(0));

    // No disk of the state is missing, so the path must be a typing error.
    let wrong = place.str("c.img");
    let said = fails(&[&["serve", "--disk", &wrong], &flags[..]].concat());
    assert!(said.contains("c.img"), "{said}");
}

mod slow {
    use super::*;

    /// A discard has no memory that the hung disk could still use.
    #[test]
    fn a_hanging_disk_does_not_block_discards() {
        let place = Place::new();
        let (node, [_, b]) = two_disks(&place);
        let socket = place.str("v.sock");
        bench(&socket, "--fill --bs 64K");
        node.run(&["disk", "fault", &b, "stuck"]);
        // It is for a single block. The rest of the extent stays, so the device has to write zeros.
        bench(&socket, "--rw trim --bs 4K --runtime 5");
        wait_until_leaving(&node);
        // The disk was not replaced, so the node tries it again.
        node.refuses(&["disk", "replace", &b, &b], "another path");
        node.run(&["disk", "fault", &b, "none"]);
        node.wait_until_healthy();
        assert_eq!(node.terminate(), Some(0));
    }

    /// Its last I/O does not end, so the node cannot close the disk.
    #[test]
    fn a_disk_that_hangs_forever_can_be_replaced() {
        let place = Place::new();
        let (node, [_, b]) = two_disks(&place);
        let (v, w) = (place.str("v.sock"), place.str("w.sock"));
        node.run(&["volume", "create", "w", "--size", "64M", "--socket", &w]);
        fill(&v, "1");
        fill(&w, "1");
        node.run(&["disk", "fault", &b, "stuck"]);
        // The other volume is not used meanwhile, so its owner may not have noticed.
        fill(&v, "2");
        wait_until_leaving(&node);
        node.refuses(&["disk", "replace", &b, &b], "another path");
        node.run(&["disk", "replace", &b, &place.disk("c.img", "256M")]);
        node.wait("redundancy is back", |status| {
            each(&status["volumes"]).all(|volume| volume["state"] == "healthy")
        });
        assert_eq!(node.status()["disks"][1]["state"], "leaving");
        // The disk completes its old requests after all. That changes nothing.
        node.run(&["disk", "fault", &b, "none"]);
        node.wait("the disk is released", |status| {
            status["disks"][1]["state"] == "failed"
        });
        verify(&v, "2");
        verify(&w, "1");
        assert_eq!(node.terminate(), Some(0));
    }
}
