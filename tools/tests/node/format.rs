//! Formatting of several disks, and of devices that cannot zero by command.

use std::fs;
use std::process::Command;

use serde_json::Value;
use unibody_harness::{each, skip, words};

use super::common::{Place, create_unmirrored, fails, fill, runs, serve, verify};
use super::places::Loop;

/// Fields of a device's statistics.
const READ: usize = 2;
const WRITTEN: usize = 6;
const DISCARDED: usize = 13;

/// A device that can neither zero nor discard, since its file is on ramfs.
fn without_commands(place: &Place, size: &str) -> Option<Loop> {
    let script = "mount -t ramfs none $0 && truncate -s $1 $0/disk && losetup --find --show $0/disk";
    let made = Command::new("unshare")
        .args(["--mount", "sh", "-c", script, &place.str(""), size])
        .output()
        .ok()?;
    made.status
        .success()
        .then(|| Loop(String::from_utf8_lossy(&made.stdout).trim().into()))
}

/// The bytes that `work` adds to a field.
fn counted<T>(device: &Loop, field: usize, work: impl FnOnce() -> T) -> u64 {
    let sectors = || {
        let stat = fs::read_to_string(device.0.replace("/dev/", "/sys/block/") + "/stat").unwrap();
        words(&stat)[field].parse::<u64>().unwrap()
    };
    let before = sectors();
    work();
    (sectors() - before) * 512
}

fn is_listed(status: &Value) -> bool {
    status["unprotected"].to_string().contains("former contents")
}

#[test]
fn a_device_without_commands_gets_less_than_a_hundredth_and_is_listed() {
    for flags in [&[][..], &["--encrypt"]] {
        let place = Place::new();
        let Some(device) = without_commands(&place, "4G") else {
            return skip("it needs loop devices");
        };
        let written = counted(&device, WRITTEN, || {
            runs(&[&["disk", "format", &device.0, "--journal=16M"], flags].concat())
        });
        assert!(written < (4 << 30) / 100, "{written}");
        assert!(is_listed(&serve(&place, &[&device.0], &[]).status()));
    }
}

#[test]
fn a_node_erases_all_former_contents_across_kills() {
    let junk = [0xa5; 512];
    for flags in [&[][..], &["--encrypt"]] {
        let place = Place::new();
        let Some(device) = without_commands(&place, "160M") else {
            return skip("it needs loop devices");
        };
        let has_junk = || {
            fs::read(&device.0)
                .unwrap()
                .chunks(junk.len())
                .any(|sector| sector == junk)
        };
        fs::write(&device.0, vec![junk[0]; 160 << 20]).unwrap();
        runs(&[&["disk", "format", &device.0, "--force"], flags].concat());
        assert!(has_junk());
        let (start, socket) = (|| serve(&place, &[&device.0], &[]), place.str("v.sock"));
        start().kill();
        let node = start();
        create_unmirrored(&node, "v", "16M", &socket);
        fill(&socket, "1");
        node.kill();
        let node = start();
        node.wait("all is erased", |status| !is_listed(status));
        verify(&socket, "1");
        assert_eq!(node.terminate(), Some(0));
        assert!(!has_junk());
    }
}

#[test]
fn a_device_is_trimmed_and_opens_without_reading_its_unused_records() {
    const BYTES: u64 = 512 << 30;
    let place = Place::new();
    fs::File::create(place.path("a")).unwrap().set_len(BYTES).unwrap();
    let Some(device) = Loop::new(&place.str("a")) else {
        return skip("it needs loop devices");
    };
    assert_eq!(
        counted(&device, DISCARDED, || runs(&["disk", "format", &device.0])),
        BYTES
    );
    for _ in 0..2 {
        let read = counted(&device, READ, || serve(&place, &[&device.0], &[]));
        assert!(read < BYTES / 512 / 10, "{read}");
    }
}

#[test]
fn several_disks_are_formatted_and_each_refusal_is_named() {
    let place = Place::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| place.str(name));
    assert!(fails(&["disk", "format", "--size=8M", &a, &b, &a]).contains("named twice"));
    let told: Value =
        serde_json::from_str(&runs(&["disk", "format", "--json", "--size=8M", &a, &b])).unwrap();
    assert_eq!(Vec::from_iter(each(&told).map(|disk| &disk["path"])), [&a, &b]);
    let said = fails(&["disk", "format", "--size=8M", &a, &c, &b]);
    for (disk, outcome) in [
        (a, " was not formatted"),
        (b, " was not formatted"),
        (c, ": formatted"),
    ] {
        assert!(said.contains(&format!("{disk}{outcome}")), "{said}");
        runs(&["disk", "verify", &disk]);
    }
}
