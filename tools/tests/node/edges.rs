//! Mistakes and unusual situations that users run into.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use super::common::{Node, Place, bench, fails, output, runs_in, serve, serve_stateless};

#[test]
fn a_command_ends_silently_when_its_output_is_closed() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = unibody_harness::program();
    let output = command
        .args(["vm", "vmms"])
        .stdout(writer)
        .stderr(Stdio::piped())
        .output()
        .unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

#[test]
fn a_thin_volume_is_allowed_up_to_what_the_disks_can_ever_hold() {
    let place = Place::new();
    let (control, disk) = (place.str("control.sock"), place.disk("a.img", "256M"));
    let node = serve(&place, &[&disk], &["--control", &control]);
    let create = |name: &str, size: &str| {
        let create = ["volume", "create", name, "--size", size, "--copies", "1"];
        let output = output(&[&create[..], &["--control", &control]].concat());
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (made, said) = create("big", "1T");
    assert!(!made && said.contains("can ever hold"), "{said}");
    let (made, said) = create("thin", "1G");
    assert!(made && said.contains("Add disks in time"), "{said}");
    node.run(&["volume", "delete", "thin"]);
    assert_eq!(create("small", "64M"), (true, String::new()));
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_is_found_by_any_path_to_it() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "64M"), place.str("state"));
    let node = Node::start(&["--disk", &a, "--disk", "mem:64M", "--state", &state]);
    let control = place.str("state/control.sock");
    runs_in(&place, &["disk", "fail", "a.img", "--control", &control]);
    runs_in(
        &place,
        &["disk", "return", "./state/../a.img", "--control", &control],
    );
    assert_eq!(node.status()["disks"][0]["state"], "online");
    node.refuses(&["disk", "add", &place.str("./a.img")], "twice");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_disk_that_was_taken_out_can_be_returned_at_once() {
    let place = Place::new();
    let (a, state) = (place.disk("a.img", "64M"), place.str("state"));
    let node = Node::start(&["--faults", "--disk", &a, "--state", &state]);
    // The disk is closed after a last flush.
    node.run(&["disk", "fault", &a, "delay=500"]);
    node.run(&["disk", "fail", &a]);
    node.run(&["disk", "return", &a]);
    assert_eq!(node.status()["disks"][0]["state"], "online");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn the_added_disk_is_reported() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "64M"), place.disk("b.img", "64M"));
    let c = place.disk("pci-0000:00:1f.2.img", "64M");
    let state = place.str("state");
    let both = Node::start(&["--disk", &a, "--disk", &b, "--state", &state]);
    assert_eq!(both.terminate(), Some(0));
    // The last disk in the list is a missing one.
    let node = Node::start(&["--disk", &a, "--state", &state]);
    let added = |spec: &str| node.json(&["disk", "add", spec]);
    let (memory, file) = (added("mem:64M"), added(&c));
    assert_eq!(memory["kind"], "memory", "{memory}");
    assert_eq!(file["name"], c, "{file}");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn impossible_loads_are_refused_at_once() {
    let place = Place::new();
    let volume = place.volume("v", "size=64M,copies=1");
    let node = serve_stateless(&place, &["mem:128M"], &["--volume", &volume]);
    let socket = place.str("v.sock");
    let refused = |flags: &[&str], what: &str| {
        let said = fails(&[&["bench", &socket], flags].concat());
        assert!(said.contains(what), "{flags:?}: {said}");
    };
    refused(&["--runtime", "nan"], "number of seconds");
    refused(&["--ramp", "1e30"], "number of seconds");
    refused(&["--offset", "100"], "multiples of 512");
    refused(&["--offset", "512", "--fill"], "4096");
    let report: serde_json::Value = serde_json::from_str(&bench(&socket, "--runtime 0.2 --json")).unwrap();
    let job = &report["jobs"][0];
    for number in [
        &job["read"]["lat_ns"]["stddev"],
        &job["read"]["lat_ns"]["N"],
        &job["usr_cpu"],
        &job["sys_cpu"],
        &job["ctx"],
    ] {
        assert!(number.is_number(), "{report}");
    }
    // A connection is enough; the client does not have to send anything.
    let _other = UnixStream::connect(&socket).unwrap();
    refused(&[], "is in use");
    drop(_other);
    bench(&socket, "--runtime 0.1");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn the_last_readable_copy_is_taken_out_only_with_force() {
    let place = Place::new();
    let (a, b) = (place.disk("a.img", "256M"), place.disk("b.img", "256M"));
    let (state, volume) = (place.str("state"), place.volume("v", "size=64M,copies=2"));
    let flags = ["--disk", &a, "--disk", &b, "--state", &state, "--volume", &volume];
    let node = Node::start(&flags);
    let socket = place.str("v.sock");
    node.run(&["disk", "fail", &b]);
    // The other disk has missed writes, so this one has the last copy.
    bench(&socket, "--fill --bs 64K");
    let refused = node.fails(&["disk", "fail", &a]);
    assert!(
        refused.contains("chunks of volume v") && refused.contains("--force"),
        "{refused}"
    );
    bench(&socket, "--verify-only --bs 64K");
    node.run(&["disk", "fail", &a, "--force"]);
    assert_eq!(node.status()["disks"][0]["state"], "failed");
    node.run(&["disk", "return", &a]);
    bench(&socket, "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}

/// Paths can have any bytes, and JSON cannot.
#[test]
fn a_path_that_is_not_utf_8_is_refused_before_anything_changes() {
    let place = Place::new();
    let odd = place.path("").join(OsStr::from_bytes(b"gr\xf6\xdfe"));
    std::fs::create_dir(&odd).unwrap();
    let node = serve_stateless(&place, &["mem:64M"], &[]);
    // The same for a relative path in a directory whose path is not UTF-8.
    let said = |arguments: &[&OsStr]| {
        let mut command = unibody_harness::program();
        let output = command.args(arguments).current_dir(&odd).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {errors}");
        errors
    };
    let control = place.str("control.sock");
    let words = |text: &'static str| text.split(' ').map(OsStr::new);
    let (image, socket) = (odd.join("d.img"), odd.join("v.sock"));
    let of_node = [OsStr::new("--control"), OsStr::new(&control)];
    let create = "volume create v --size 1M --copies 1 --socket";
    for arguments in [
        words("disk format")
            .chain([image.as_os_str()])
            .chain(words("--size 64M"))
            .collect::<Vec<_>>(),
        words(create).chain([socket.as_os_str()]).chain(of_node).collect(),
        words(create)
            .chain([OsStr::new("v.sock")])
            .chain(of_node)
            .collect(),
        words("disk add d.img").chain(of_node).collect(),
        words("node init --dir n --name a1 --listen 127.0.0.1:1 --disk mem:64M").collect(),
    ] {
        let said = said(&arguments);
        assert!(
            said.contains("not UTF-8") && said.contains("rename"),
            "{arguments:?}: {said}"
        );
    }
    assert_eq!(
        std::fs::read_dir(&odd).unwrap().count(),
        0,
        "no file may be created"
    );
    assert_eq!(node.status()["volumes"], serde_json::json!([]));
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn extreme_numbers_and_odd_names_are_handled() {
    let place = Place::new();
    let odd = place.disk("a,b.img", "64M");
    let doubled = odd.replace(',', ",,");
    let (state, control) = (place.str("state"), place.str("state/control.sock"));
    let node = Node::start(&["--disk", &doubled, "--disk", "mem:64M", "--state", &state]);
    assert_eq!(node.status()["disks"][0]["name"], odd);
    // A file with the name of a disk in memory.
    std::fs::write(place.path("mem1"), "").unwrap();
    runs_in(&place, &["disk", "fail", "mem1", "--control", &control]);
    let most = u64::MAX.to_string();
    for arguments in [
        &["vm", "stop", "v", "--timeout", &most][..],
        &["bench", "x.sock", "--bs", "8388608T"],
        &["node", "init", "--out-after", &most, "--dir", &place.str("n")],
        &["node", "init", "--name", "a b", "--dir", &place.str("n")],
        &[
            "volume",
            "create",
            "v",
            "--size",
            "8388608T",
            "--control",
            &control,
        ],
        &[
            "volume",
            "create",
            "v",
            "--size",
            "1M",
            "--copies",
            "4294967295",
            "--control",
            &control,
        ],
    ] {
        fails(arguments);
    }
    assert!(
        !place.path("n").exists(),
        "a refused command must not create the directory"
    );
    assert_eq!(node.terminate(), Some(0));
    // The node reads it again after a restart.
    let node = Node::start(&["--disk", &doubled, "--state", &state]);
    assert_eq!(node.terminate(), Some(0));
}

/// The rings of a user's other nodes need that memory too.
#[test]
fn a_node_leaves_a_low_limit_for_locked_memory_to_others() {
    let limited = || {
        let mut command = Command::new("unshare");
        command.args(["--map-current-user", "prlimit", "--memlock=8388608"]);
        command
    };
    if !limited().arg("true").status().is_ok_and(|end| end.success()) {
        return unibody_harness::skip("no user namespace with 8 MiB of locked memory");
    }
    let place = Place::new();
    let (state, disk) = (place.str("state"), place.disk("a.img", "256M"));
    let mut command = limited();
    command.arg(unibody_harness::program_path());
    command.args(["serve", "--state", &state, "--disk", &disk]);
    let (node, line) = Node::spawn_command(command, ["--state", &state]);
    assert_eq!(line, "ready\n");
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let pinned = status.lines().find_map(|line| line.strip_prefix("VmPin:"));
    assert_eq!(pinned.map(str::trim), Some("0 kB"));
}
