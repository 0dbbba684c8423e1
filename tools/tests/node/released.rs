//! Every later program reads what the first release has written, and supports the commands of that release's manual.
//!
//! `first-release.bin` has two directories of a node by itself, each with two disks, a mirrored and an unmirrored
//! volume, and the node's status. One node was stopped cleanly, the other was killed during writes.

use serde_json::Value;
use unibody_jobs::load::stamp;

use super::archive::unpack;
use super::common::{Node, Place, output, program, runs};
use crate::client::Client;

const FIXTURE: &[u8] = include_bytes!("first-release.bin");
/// The two directories.
const ENDINGS: [&str; 2] = ["ended", "killed"];
const VOLUME: usize = 1 << 20;

/// A write to a part of a volume.
#[derive(Clone, Copy, PartialEq)]
enum Act {
    /// Blocks are written in order, with this seed.
    Fill(u64),
    Trim,
}
use Act::{Fill, Trim};

/// The writes in their order: the volume, the first KiB and the number of KiB. A fill ends with a flush.
const DONE: [(&str, usize, usize, Act); 10] = [
    ("v", 0, 32, Fill(1)),
    ("v", 512, 16, Fill(2)),
    // Across the end of a stripe unit, so that both disks are written.
    ("w", 240, 32, Fill(3)),
    ("v", 8, 8, Trim),
    ("v", 512, 64, Trim),
    ("w", 244, 4, Trim),
    ("w", 256, 8, Trim),
    ("v", 768, 4, Fill(4)),
    ("w", 768, 4, Fill(5)),
    LOAD,
];
/// Random writes here were in progress when the node was killed.
const LOAD: (&str, usize, usize, Act) = ("v", 896, 32, Fill(6));

fn start(place: &Place) -> Node {
    let volumes =
        [("v", 2), ("w", 1)].map(|(name, mirror)| place.volume(name, &format!("size=1M,copies={mirror}")));
    Node::start(&[
        "--disk",
        &place.str("a.img"),
        "--disk",
        &place.str("b.img"),
        "--state",
        &place.str("state"),
        "--volume",
        &volumes[0],
        "--volume",
        &volumes[1],
    ])
}

/// Unpacks one of the two directories.
fn unpack_fixture(ending: &str) -> Place {
    let place = Place::new();
    unpack(FIXTURE, &place.path("all"));
    for file in ["a.img", "b.img", "state", "status.json"] {
        std::fs::rename(place.path("all").join(ending).join(file), place.path(file)).unwrap();
    }
    place
}

/// All bytes of a volume.
fn read(place: &Place, volume: &str) -> Vec<u8> {
    let mut client = Client::connect(&place.path(&format!("{volume}.sock")), 1, VOLUME).unwrap();
    client.read(0, 0, VOLUME, 0);
    client.finish(1).unwrap();
    client.memory(0, VOLUME).to_vec()
}

/// Checks all bytes of a volume. Blocks whose writes were in progress only have to be complete.
fn check(volume: &str, bytes: &[u8], ending: &str) {
    // For each block the seed and the number of its last write.
    let mut blocks = vec![None; VOLUME / stamp::BLOCK];
    for (of, at, size, act) in DONE.iter().filter(|done| done.0 == volume) {
        let (first, count) = (at * 1024 / stamp::BLOCK, size * 1024 / stamp::BLOCK);
        for number in 0..count {
            let in_progress = ending == "killed" && (*of, *at, *size, *act) == LOAD;
            blocks[first + number] = match act {
                Fill(seed) => Some((*seed, (!in_progress).then_some(number as u64 + 1))),
                Trim => None,
            };
        }
    }
    for (number, (is, block)) in bytes.chunks(stamp::BLOCK).zip(blocks).enumerate() {
        let address = (number * stamp::BLOCK) as u64;
        let right = match block {
            Some((seed, sequence)) => {
                let found = stamp::check(is, address, seed);
                found.is_some() && (sequence.is_none() || found == sequence)
            }
            None => is.iter().all(|&byte| byte == 0),
        };
        assert!(right, "{ending}: block {number} of {volume} is not {block:?}");
    }
}

#[test]
fn all_data_of_the_first_release_can_be_read() {
    for ending in ENDINGS {
        let place = unpack_fixture(ending);
        let disks = ["a.img", "b.img"].map(|name| place.str(name));
        for disk in &disks {
            let report: Value = serde_json::from_str(&runs(&["disk", "verify", disk, "--json"])).unwrap();
            let found = (report["verdict"].as_str(), report["closed"].as_bool());
            assert_eq!(found, (Some("clean"), Some(ending == "ended")), "{report}");
        }
        let node = start(&place);
        let volumes = ["v", "w"].map(|volume| read(&place, volume));
        check("v", &volumes[0], ending);
        check("w", &volumes[1], ending);
        node.wait_until_healthy();
        // Each copy of the mirrored volume by itself. The other volume has one copy, which is spread over both disks.
        for disk in &disks {
            node.run(&["disk", "fail", disk, "--force"]);
            assert!(read(&place, "v") == volumes[0], "{ending}: the copies differ");
            node.run(&["disk", "return", disk]);
            node.wait_until_healthy();
        }
        // A node by itself raises the format of its disks at once.
        let formats = || disks.each_ref().map(|disk| std::fs::read(disk).unwrap()[8]);
        node.run(&["snapshot", "create", "v", "released"]);
        runs(&[
            "bench",
            &place.str("v.sock"),
            "--size",
            "16K",
            "--fill",
            "--seed",
            "9",
        ]);
        assert_eq!(formats(), [5, 5]);
        let changed = read(&place, "v");
        assert!(changed != volumes[0] && changed[16 << 10..] == volumes[0][16 << 10..]);
        node.kill();
        let node = start(&place);
        assert!(
            read(&place, "v") == changed && read(&place, "w") == volumes[1],
            "{ending}"
        );
        let old = place.str("old.raw");
        node.run(&["volume", "export", "v", &old, "--snapshot", "released"]);
        assert!(std::fs::read(old).unwrap() == volumes[0], "{ending}");
        assert_eq!(node.terminate(), Some(0));
    }
}

/// Keys that the second JSON value lacks, or has with another type.
fn missing(old: &Value, new: &Value, path: &str) -> Vec<String> {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            let missing_in = |(key, old): (&String, &Value)| {
                let path = format!("{path}.{key}");
                match new.get(key) {
                    Some(new) => missing(old, new, &path),
                    None => vec![path],
                }
            };
            old.iter().flat_map(missing_in).collect()
        }
        (Value::Array(old), Value::Array(new)) => {
            let each = old.iter().zip(new);
            each.flat_map(|(old, new)| missing(old, new, path)).collect()
        }
        _ if old.is_null() || new.is_null() => Vec::new(),
        _ if std::mem::discriminant(old) == std::mem::discriminant(new) => Vec::new(),
        _ => vec![format!("{path} is {new}")],
    }
}

#[test]
fn the_first_manual_is_still_right_for_a_node_by_itself() {
    let place = unpack_fixture("ended");
    let json = |text: String| -> Value { serde_json::from_str(&text).unwrap() };
    let [a, b, socket] = ["a.img", "b.img", "v.sock"].map(|name| place.str(name));
    let file = place.str("node.toml");
    let text = format!(
        "cores = [0]\ndisks = [\"{a},domain=a\", \"{b},domain=b\"]\n\
         volumes = [\"v,size=1M,copies=2,width=2,unit=256K,queues=4,socket={socket}\"]\nstate = \"{}\"\ncache = \"64M\"\n",
        place.str("state")
    );
    std::fs::write(&file, text).unwrap();
    let control = place.str("state/control.sock");
    let node = Node::start(&["--config", &file, "--control", &control]);
    check("v", &read(&place, "v"), "ended");

    let tell = |arguments: &[&str]| json(node.run(&[arguments, &["--json"]].concat()));
    tell(&["volume", "attach", "w", "--socket", &place.str("w.sock")]);
    let old = json(std::fs::read_to_string(place.path("status.json")).unwrap());
    let new = node.status();
    assert_eq!(missing(&old, &new, "status"), [""; 0], "{new:#}");
    let volume = &new["volumes"][0];
    assert!(volume.get("heal_seconds").is_some(), "{volume:#}");
    for counter in ["regions_verified", "blocks_repaired", "generations_renewed"] {
        assert!(volume["counters"][counter].is_u64(), "{counter}: {volume:#}");
    }

    check("w", &read(&place, "w"), "ended");
    tell(&[
        "volume",
        "create",
        "x",
        "--size",
        "1M",
        "--socket",
        &place.str("x.sock"),
    ]);
    tell(&["volume", "resize", "x", "--size", "2M"]);
    tell(&["volume", "delete", "x"]);
    tell(&["volume", "delete", "w"]);
    tell(&["disk", "fail", &b]);
    tell(&["disk", "return", &b]);
    node.wait_until_healthy();
    let c = place.disk("c.img", "8M");
    tell(&["disk", "fail", &b]);
    tell(&["disk", "replace", &b, &c]);
    node.wait_until_healthy();
    tell(&["disk", "return", &b]);
    tell(&["disk", "add", "mem:64M"]);
    // The environment can name the node too, and errors are JSON.
    let by_environment = program()
        .args(["status", "--json"])
        .env("UNIBODY_CONTROL", &control)
        .output();
    assert!(by_environment.unwrap().status.success());
    let refused = output(&["disk", "fail", "nothing", "--json", "--control", &control]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(json(String::from_utf8(refused.stdout).unwrap())["error"].is_string());
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn the_first_manual_is_still_right_for_a_cluster() {
    let place = Place::new();
    let (home, disk) = (place.str("node"), place.disk("a.img", "256M"));
    let listen = unibody_harness::free_address();
    let json = |text: &str| -> Value { serde_json::from_str(text).unwrap() };
    let start = |command: &[&str]| {
        let (node, line) = Node::spawn(
            &[command, &["--dir", &home, "--json"]].concat(),
            ["--node-dir", &home],
        );
        assert_eq!(json(&line)["ready"], true, "{line}");
        node.wait("the disk is in service", |status| {
            status["disks"][0]["state"] == "online"
        });
        node
    };
    let flags = [
        "--listen",
        &listen,
        "--disk",
        &disk,
        "--domain",
        "rack",
        "--out-after",
        "1800",
    ];
    let node = start(&[&["node", "init", "--name", "n1"], &flags[..]].concat());
    let tell = |arguments: &[&str]| json(&node.run(&[arguments, &["--json"]].concat()));
    tell(&["volume", "create", "web1", "--size", "64M", "--copies", "1"]);
    std::fs::write(place.path("web1.toml"), VM).unwrap();
    tell(&["vm", "define", &place.str("web1.toml")]);
    assert!(tell(&["volume", "attach", "web1", "--on", "n1"])["socket"].is_string());
    tell(&["node", "drain", "n1"]);
    tell(&["node", "drain", "n1", "--off"]);
    let status = tell(&["status"]);
    for (of, keys) in [
        ("nodes", &["name"][..]),
        ("disks", &["uuid", "state", "warning", "leaving"]),
        ("volumes", &["name", "state", "heal_seconds"]),
        ("vms", &["name"]),
    ] {
        let first = status[of][0].as_object().unwrap();
        assert!(
            keys.iter().all(|key| first.contains_key(*key)),
            "{of}: {status:#}"
        );
    }
    assert_eq!(node.terminate(), Some(0));

    let node = start(&["node", "run"]);
    let token = runs(&["node", "token", "--for-api", "--dir", &home]);
    for (arguments, api) in [(&["status", "--api", &listen][..], ""), (&["status"], &listen)] {
        let mut command = program();
        command
            .args(arguments)
            .env("UNIBODY_TOKEN", token.trim())
            .env("UNIBODY_API", api);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }
    let client: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    let mut metrics = client
        .get(format!("http://{listen}/metrics"))
        .header("host", "localhost:1")
        .header("authorization", format!("Bearer {}", token.trim()))
        .call()
        .unwrap();
    let metrics = metrics.body_mut().read_to_string().unwrap();
    // `volume_heal_seconds` is served only while something is being healed.
    for name in [
        "cluster_usable_bytes",
        "disk_device_busy_seconds_total",
        "disk_device_ios_total",
    ] {
        assert!(
            metrics.contains(&format!("# TYPE unibody_{name} ")),
            "{name}: {metrics}"
        );
    }
    assert_eq!(node.terminate(), Some(0));
}

/// The specification in the manual, with all optional parts.
const VM: &str = r#"
name = "web1"
vcpus = 2
memory = "2G"
vmm = "qemu"                            # or "cloud-hypervisor"; else the first that its machine has
accelerator = "auto"                    # "kvm": nothing else will do; "tcg": QEMU's emulation
serial_log = "/var/log/web1.serial"     # what the guest writes to its first serial port

[boot]
kernel = "/var/lib/images/vmlinuz"
initramfs = "/var/lib/images/initrd.img"
cmdline = "root=/dev/vda1 console=ttyS0"

[[volumes]]                             # in the order in which the guest sees them
name = "web1"
queues = 2                              # at most one for each virtual CPU
readonly = false

[[networks]]                            # a tap device that is there, on every node that may run the VM
tap = "tap0"
mac = "52:54:00:12:34:56"
"#;
