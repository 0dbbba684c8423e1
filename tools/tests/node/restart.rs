//! Changes by commands must survive a restart of the node.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::common::{Node, Place, Scene, bench, fails, fill, runs_in, verify};

#[test]
fn a_volume_created_by_a_command_is_served_after_a_crash() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let flags = ["--disk", &a, "--state", &state];
    let (socket, other) = (place.str("q4.sock"), place.str("other.sock"));
    let create = ["volume", "create", "q4", "--size", "64M", "--copies", "1"];
    let node = Node::start(&flags);
    node.run(&[&create[..], &["--socket", &socket, "--queues", "4"]].concat());
    bench(&socket, "--fill --bs 64K");
    node.kill();

    let verify = |socket: &str, queues: &str| {
        bench(socket, &format!("--verify-only --bs 64K --queues {queues}"));
    };
    let node = Node::start(&flags);
    verify(&socket, "4");
    assert_eq!(node.terminate(), Some(0));

    // A flag comes before what the node remembers.
    let volume = format!("q4,socket={other}");
    let node = Node::start(&[&flags[..], &["--volume", &volume]].concat());
    verify(&other, "1");
    assert!(!place.path("q4.sock").exists());
    assert_eq!(node.terminate(), Some(0));

    // A volume whose socket cannot be used any more can be served at another one.
    std::fs::write(&socket, "something else").unwrap();
    let node = Node::start(&flags);
    assert!(node.status()["volumes"][0]["socket"].is_null());
    node.run(&["volume", "attach", "q4", "--socket", &other, "--queues", "2"]);
    verify(&other, "2");
    node.kill();
    let node = Node::start(&flags);
    verify(&other, "2");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_added_by_a_command_is_opened_after_a_crash() {
    let scene = Scene::new();
    let Scene { place, disks, .. } = &scene;
    // A disk in memory is a new one after each start, and the node does not wait for the former one.
    let with_memory = scene.start_with(&[0], &["--disk", "mem:64M"]);
    assert_eq!(with_memory.terminate(), Some(0));
    let node = scene.start(&[0]);
    assert_eq!(node.status()["disks"].as_array().unwrap().len(), 1);
    let control = place.str("state/control.sock");
    // Relative paths are those of the command, not of the node.
    let added = runs_in(
        place,
        &["disk", "add", "./c.img", "--control", &control, "--json"],
    );
    assert!(added.contains(&disks[2]), "{added}");
    let create = ["volume", "create", "v", "--size", "64M", "--socket", "./v.sock"];
    runs_in(place, &[&create[..], &["--control", &control]].concat());
    scene.fill("1");
    node.kill();

    let node = scene.start(&[0]);
    node.wait("both disks are there", |status| {
        status["volumes"][0]["state"] == "healthy" && status["disks"].as_array().unwrap().len() == 2
    });
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));

    // The only disk that the flags name has failed.
    std::fs::rename(&disks[0], place.str("away.img")).unwrap();
    let node = scene.start(&[0]);
    scene.verify("1");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_node_starts_with_the_flags_from_before_a_disk_was_replaced() {
    let scene = Scene::new();
    let [_, b, c] = scene.disks.each_ref().map(String::as_str);
    let volume = scene.place.volume("v", "size=64M,copies=2");
    let start = || scene.start_with(&[0, 1], &["--volume", &volume]);
    let wait_for = |node: &Node, second: &str| {
        node.wait(
            "the disks have their states and the volume is healthy",
            |status| {
                let disk = |number: usize| &status["disks"][number]["state"];
                let disks = *disk(0) == "online" && *disk(1) == second && *disk(2) == "online";
                disks && status["volumes"][0]["state"] == "healthy"
            },
        );
        scene.verify("1");
    };
    let node = start();
    scene.fill("1");
    node.run(&["disk", "fail", b]);
    node.run(&["disk", "replace", b, c]);
    wait_for(&node, "failed");
    node.kill();

    // The replaced disk can be read again, and all of its replicas are assigned to other disks.
    let node = start();
    wait_for(&node, "failed");
    assert_eq!(node.terminate(), Some(0));
    let away = scene.place.str("away.img");
    std::fs::rename(b, &away).unwrap();
    let node = start();
    wait_for(&node, "failed");
    std::fs::rename(&away, b).unwrap();
    node.run(&["disk", "return", b]);
    wait_for(&node, "online");
    assert_eq!(node.terminate(), Some(0));
    let node = start();
    wait_for(&node, "online");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_without_its_flag_is_missing_and_can_be_returned_or_replaced() {
    let scene = Scene::new();
    let [_, b, c] = scene.disks.each_ref().map(String::as_str);
    let volume = scene.place.volume("v", "size=64M,copies=2");
    let start = |disks: &[usize]| scene.start_with(disks, &["--volume", &volume]);
    let node = start(&[0, 1]);
    scene.fill("1");
    assert_eq!(node.terminate(), Some(0));

    let wait_until_whole = |node: &Node, second: &str| {
        node.wait("redundancy is back", |status| {
            let disks = status["disks"].as_array().unwrap();
            let there = disks.len() == 2 && disks[1]["name"] == second && disks[1]["state"] == "online";
            there && status["volumes"][0]["state"] == "healthy"
        });
        scene.verify("1");
    };
    let is_missing = |node: &Node| {
        let missing = node.status()["disks"][1].clone();
        assert!(missing["state"] == "missing" && missing["name"] == b, "{missing}");
    };
    let node = start(&[0]);
    is_missing(&node);
    node.run(&["disk", "return", b]);
    wait_until_whole(&node, b);
    assert_eq!(node.terminate(), Some(0));
    // A disk that a command has added is opened without a flag. With a flag, the flag counts.
    let node = start(&[0]);
    wait_until_whole(&node, b);
    assert_eq!(node.terminate(), Some(0));
    assert_eq!(start(&[0, 1]).terminate(), Some(0));

    let node = start(&[0]);
    is_missing(&node);
    node.run(&["disk", "replace", b, c]);
    wait_until_whole(&node, c);
    assert_eq!(node.terminate(), Some(0));
    let node = start(&[0]);
    wait_until_whole(&node, c);
    assert_eq!(node.terminate(), Some(0));
}

/// After a disk has failed, `/dev/sdb` may be the next one, and a link in `/dev/disk/by-path` may point there too.
#[test]
fn a_node_forgets_the_path_of_a_disk_when_another_disk_is_found_there() {
    let scene = Scene::new();
    let (place, b) = (&scene.place, &scene.disks[1]);
    let link = place.str("link.img");
    symlink(b, &link).unwrap();
    let node = scene.start(&[0]);
    node.run(&["disk", "add", b]);
    node.run(&["disk", "fail", b]);
    std::fs::rename(b, place.path("away.img")).unwrap();
    place.disk("b.img", "256M");
    node.run(&["disk", "add", &link]);
    let missing = node.status()["disks"][2].clone();
    assert_eq!(missing["state"], "missing", "{missing}");
    assert_eq!(
        missing["name"], missing["uuid"],
        "the node should know no path to it"
    );
    assert_eq!(node.terminate(), Some(0));

    let node = scene.start(&[0]);
    assert_eq!(node.status()["disks"][1]["state"], "online");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_node_starts_if_two_added_disks_now_have_the_same_path() {
    let scene = Scene::new();
    let [_, b, c] = scene.disks.each_ref().map(String::as_str);
    let link = scene.place.str("link.img");
    symlink(c, &link).unwrap();
    let node = scene.start(&[0]);
    node.run(&["disk", "add", b]);
    node.run(&["disk", "add", &link]);
    assert_eq!(node.terminate(), Some(0));

    // As after a failure of the first disk and a reboot: the second one has its name.
    std::fs::rename(c, b).unwrap();
    std::fs::remove_file(&link).unwrap();
    symlink(b, &link).unwrap();
    let node = scene.start(&[0]);
    assert_eq!(node.status()["disks"][1]["state"], "online");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_volume_is_not_created_if_its_socket_can_not_be() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let node = Node::start(&["--disk", &a, "--state", &state]);
    let create = ["volume", "create", "w", "--size", "64M", "--copies", "1"];
    node.refuses(&[&create[..], &["--socket", &a]].concat(), "not a socket");
    assert_eq!(node.status()["volumes"].as_array().unwrap().len(), 0);
    node.run(&create);
    assert_eq!(node.terminate(), Some(0));
    let none = fails(&[
        "serve",
        "--disk",
        "mem:64M",
        "--volume",
        "v,size=1M,copies=1,queues=0",
    ]);
    assert!(none.contains("1 to 64 queues"), "{none}");
}

#[test]
fn a_resized_volume_is_served_with_its_old_flags() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let volume = place.volume("v", "size=32M,copies=1");
    let flags = ["--disk", &a, "--state", &state, "--volume", &volume];
    let socket = place.str("v.sock");
    let node = Node::start(&flags);
    node.run(&["volume", "resize", "v", "--size", "64M"]);
    bench(&socket, "--fill --bs 64K");
    node.kill();

    let node = Node::start(&flags);
    assert_eq!(node.status()["volumes"][0]["size"], 64 << 20);
    bench(&socket, "--verify-only --bs 64K --size 64M");
    assert_eq!(node.terminate(), Some(0));
}

/// This happens to sockets below `/run` after a reboot.
#[test]
fn a_missing_directory_for_sockets_is_created() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let socket = place.str("run/unibody/v.sock");
    let volume = format!("v,size=32M,copies=1,socket={socket}");
    for _ in 0..2 {
        let node = Node::start(&["--disk", &a, "--state", &state, "--volume", &volume]);
        fill(&socket, "1");
        assert_eq!(node.terminate(), Some(0));
        std::fs::remove_dir_all(place.path("run")).unwrap();
    }
}

#[test]
fn a_volume_is_served_as_soon_as_its_owner_can_be_recorded() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "256M"), place.str("state"));
    let volume = place.volume("v", "size=32M,copies=1");
    let flags = ["--disk", &a, "--state", &state, "--volume", &volume];
    let socket = place.str("v.sock");
    let node = Node::start(&flags);
    fill(&socket, "1");
    node.kill();
    place.state_can_be_written(false);

    let node = Node::start(&flags);
    let status = node.status();
    let reason = status["volumes"][0]["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("state.json"), "{status:#}");
    for refused in [
        &["volume", "delete", "v"][..],
        &["volume", "create", "w", "--size", "1M", "--copies", "1"],
    ] {
        node.refuses(refused, "state");
    }
    place.state_can_be_written(true);
    node.wait("the volume is served", |status| {
        let volume = &status["volumes"][0];
        volume["socket"].is_string() && volume["reason"].is_null()
    });
    verify(&socket, "1");
    assert_eq!(node.terminate(), Some(0));
}

/// Sends GET_FEATURES, and reads the answer.
fn greet(stream: &mut UnixStream) -> std::io::Result<()> {
    stream.write_all(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0])?;
    stream.read_exact(&mut [0; 20])
}

/// Does what Cloud Hypervisor 53 does when its connection ends: it connects at once and until that is not refused, and
/// then has one attempt.
fn reconnect_once(mut stream: UnixStream, socket: &str) -> std::io::Result<UnixStream> {
    stream.read_to_end(&mut Vec::new())?;
    for _ in 0..6000 {
        match UnixStream::connect(socket) {
            Ok(mut stream) => return greet(&mut stream).map(|()| stream),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
    Err(ErrorKind::TimedOut.into())
}

#[test]
fn a_front_end_that_reconnects_once_and_at_once_finds_the_next_process() {
    let place = Place::new();
    let (disk, state) = (place.disk("a.img", "256M"), place.str("state"));
    // With many sockets the kernel takes longer from the first that it closes to the last.
    let names: Vec<_> = (0..32).map(|number| format!("v{number}")).collect();
    let volumes: Vec<_> = names
        .iter()
        .map(|name| place.volume(name, "size=4M,copies=1"))
        .collect();
    let mut flags = vec!["--disk", &disk, "--state", &state];
    flags.extend(volumes.iter().flat_map(|volume| ["--volume", volume]));
    let mut node = Node::start(&flags);
    let sockets: Vec<_> = names
        .iter()
        .map(|name| place.str(&format!("{name}.sock")))
        .collect();
    let mut streams: Vec<_> = sockets
        .iter()
        .map(|socket| UnixStream::connect(socket).unwrap())
        .collect();
    streams.iter_mut().for_each(|stream| greet(stream).unwrap());
    for round in 0..20 {
        let reconnect =
            |(stream, socket): (_, String)| std::thread::spawn(move || reconnect_once(stream, &socket));
        let front_ends: Vec<_> = streams.into_iter().zip(sockets.clone()).map(reconnect).collect();
        match round % 2 {
            0 => node.kill(),
            _ => assert_eq!(node.terminate(), Some(0)),
        }
        node = Node::start(&flags);
        let outcomes = front_ends.into_iter().map(|front_end| front_end.join().unwrap());
        streams = outcomes
            .collect::<Result<_, _>>()
            .unwrap_or_else(|error| panic!("round {round}: {error}"));
    }
}
