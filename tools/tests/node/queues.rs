//! Devices with several queues, and answers to unusual requests, with a real node.

use unibody_harness::{each, skip};

use super::common::{Node, Place, bench, fails, runs, serve_stateless};

/// Four queues use the same few blocks at the same time. Every read has to return a block as one of the writes made it.
fn four_queues(cores: &str) {
    let place = Place::new();
    let volumes = ["v", "w"].map(|name| place.volume(name, "size=64M,copies=2,queues=4"));
    let node = serve_stateless(
        &place,
        &["mem:256M", "mem:256M"],
        &["--cores", cores, "--volume", &volumes[0], "--volume", &volumes[1]],
    );
    // Queues with consecutive numbers belong to different reactors if there are two.
    for socket in ["v.sock", "w.sock"].map(|name| place.str(name)) {
        let queues = ["bench", &socket, "--queues", "4", "--size", "256K"];
        runs(&[&queues[..], &["--fill"]].concat());
        let mixed = [
            "--rw",
            "randrw",
            "--rwmix",
            "50",
            "--verify",
            "--runtime",
            "1",
            "--json",
        ];
        let report: serde_json::Value = serde_json::from_str(&runs(&[&queues[..], &mixed].concat())).unwrap();
        let job = &report["jobs"][0];
        assert!(
            job["verified_blocks"].as_u64().unwrap() > 0 && job["write"]["total_ios"].as_u64().unwrap() > 0,
            "{report}"
        );
        runs(&[&queues[..], &["--verify-only"]].concat());
        let more = fails(&["bench", &socket, "--queues", "5"]);
        assert!(more.contains("queues=5"), "{more}");
    }
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn four_queues_of_a_device_on_one_reactor() {
    four_queues("0");
}

#[test]
fn four_queues_of_a_device_on_a_node_of_two_reactors() {
    if std::thread::available_parallelism().unwrap().get() < 2 {
        return skip("it needs two cores");
    }
    four_queues("0,1");
}

/// Firmware reads a whole boot image with one request.
#[test]
fn a_request_can_have_65_megabytes() {
    let place = Place::new();
    let volume = place.volume("v", "size=130M,copies=1");
    let (control, socket) = (place.str("control.sock"), place.str("v.sock"));
    let node = Node::start(&["--disk", "mem:256M", "--control", &control, "--volume", &volume]);
    let whole = ["--bs", "65M", "--iodepth", "1"];
    runs(&[&["bench", &socket, "--fill"], &whole[..]].concat());
    bench(&socket, "--verify-only --bs 64K");
    runs(&[&["bench", &socket, "--verify-only"], &whole[..]].concat());
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_configuration_file_and_flags_start_the_same_node() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "128M"), place.disk("b.img", "128M"));
    let state = place.str("state");
    let file = place.str("node.toml");
    // The last core, because the first one is the default.
    let core = std::thread::available_parallelism().unwrap().get() - 1;
    let volume = place.volume("v", "size=64M,copies=2,width=2,unit=64K");
    std::fs::write(
        &file,
        format!(
            "cores = [{core}]\ndisks = ['{a}', '{b}']\nvolumes = ['{volume}']\nstate = '{state}'\ncache = '16M'\n"
        ),
    )
    .unwrap();
    let check = |node: &Node| {
        let status = node.status();
        let cores: Vec<_> = each(&status["reactors"]).collect();
        assert!(cores.len() == 1 && cores[0]["core"] == core, "{cores:?}");
        let volume = &status["volumes"][0];
        let number = |key: &str| volume[key].as_u64().unwrap();
        assert_eq!((number("size"), number("mirror")), (64 << 20, 2), "{volume}");
        assert_eq!(
            (number("stripe_width"), number("stripe_unit")),
            (2, 64 << 10),
            "{volume}"
        );
        assert_eq!(status["disks"].as_array().unwrap().len(), 2);
    };
    let node = Node::start(&["--config", &file, "--control", &format!("{state}/control.sock")]);
    check(&node);
    bench(&place.str("v.sock"), "--fill --bs 64K");
    assert_eq!(node.terminate(), Some(0));
    // Flags result in the same node.
    let core = core.to_string();
    let node = Node::start(&[
        "--cores", &core, "--disk", &a, "--disk", &b, "--state", &state, "--volume", &volume, "--cache",
        "16M",
    ]);
    check(&node);
    bench(&place.str("v.sock"), "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
    std::fs::write(&file, "colour = 'red'\n").unwrap();
    assert!(fails(&["serve", "--config", &file]).contains("is not a serve file"));
}

#[test]
fn a_read_only_volume_refuses_writes_and_a_discarded_one_is_empty() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "128M"), place.str("state"));
    let socket = place.str("v.sock");
    let flags = |options: &str| {
        let volume = place.volume("v", options);
        let flags = ["--disk", &a, "--state", &state, "--volume", &volume].map(str::to_owned);
        flags.to_vec()
    };
    let start = |options: &str| {
        let flags = flags(options);
        Node::start(&flags.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let node = start("size=1M,copies=1");
    bench(&socket, "--fill --bs 64K");
    assert_eq!(node.terminate(), Some(0));

    // The load generator sees that the device is read-only, and does not write.
    let node = start("read-only");
    let refused = fails(&["bench", &socket, "--fill", "--bs", "64K"]);
    assert!(refused.contains("read-only"), "{refused}");
    assert_eq!(node.terminate(), Some(0));

    let node = start("copies=1");
    // Each request covers the whole volume.
    bench(&socket, "--rw trim --bs 1M --runtime 0.2 --ramp 0");
    let not_stamped = fails(&["bench", &socket, "--verify-only", "--bs", "64K"]);
    assert!(
        not_stamped.contains("zeros") && not_stamped.contains("--fill"),
        "{not_stamped}"
    );
    bench(&socket, "--fill --bs 64K --seed 2");
    // The first read that completes is the one that is reported.
    let another = fails(&["bench", &socket, "--verify-only", "--bs", "64K", "--iodepth", "1"]);
    assert!(another.contains("wrong data at byte 0"), "{another}");
    assert_eq!(node.terminate(), Some(0));
}
