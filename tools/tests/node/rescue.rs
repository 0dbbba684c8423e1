//! The ledgers of a standalone node, its rescue, and what a rescue refuses.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use unibody_harness::stdout;

use super::common::{Node, Place, create_unmirrored, fails, fill, output, runs, serve, verify};

/// A node with one disk, which had its volume before the key was exported.
struct Site {
    place: Place,
    disk: String,
    key: String,
    state: String,
    socket: String,
}

impl Site {
    fn new(flags: &[&str]) -> (Self, Node) {
        let place = Place::new();
        let [disk, key, state, socket] = ["disk", "key", "state", "v.sock"].map(|name| place.str(name));
        runs(&[&["disk", "format", &disk, "--size=64M"], flags].concat());
        let node = serve(&place, &[&disk], &[]);
        create_unmirrored(&node, "payroll", "128M", &socket);
        fill(&socket, "1");
        (
            Site {
                place,
                disk,
                key,
                state,
                socket,
            },
            node,
        )
    }

    fn export(&self, node: &Node) {
        fs::write(&self.key, node.run(&["cluster", "recovery-key"])).unwrap();
    }

    fn lost(flags: &[&str]) -> Self {
        let (site, node) = Site::new(flags);
        site.export(&node);
        node.kill();
        fs::remove_dir_all(&site.state).unwrap();
        site
    }

    fn rescue<'a>(&'a self, key: &'a str) -> Vec<&'a str> {
        vec![
            "cluster",
            "rescue",
            "--yes",
            "--dir",
            &self.state,
            "--key",
            key,
            "--disk",
            &self.disk,
        ]
    }

    /// Rescues the node, and starts it with this volume.
    fn come_back(&self, volume: &str, seed: &str) -> Node {
        runs(&self.rescue(&self.key));
        let node = serve(&self.place, &[&self.disk], &[]);
        node.run(&["volume", "attach", volume, "--socket", &self.socket]);
        verify(&self.socket, seed);
        node
    }

    /// Where the disk has a text.
    fn find(&self, text: &str) -> Vec<u64> {
        let found = Command::new("grep")
            .args(["-abFo", text, &self.disk])
            .env("LC_ALL", "C")
            .output()
            .unwrap();
        String::from_utf8(found.stdout)
            .unwrap()
            .lines()
            .map(|line| line.split(':').next().unwrap().parse().unwrap())
            .collect()
    }
}

#[test]
fn a_wrong_key_a_foreign_disk_and_a_damaged_ledger_are_refused_and_nothing_is_written() {
    let (plain, encrypted) = (Site::lost(&[]), Site::lost(&["--encrypt"]));
    let contents = || [&plain, &encrypted].map(|site| fs::read(&site.disk).unwrap());
    let refuses = |arguments: Vec<&str>, why: &str| {
        let (before, error) = (contents(), fails(&arguments));
        assert!(error.contains(why) && contents() == before, "{error}");
        assert!(
            [&plain, &encrypted]
                .iter()
                .all(|site| !site.place.path("state/state.json").exists())
        );
    };
    let (key, cut) = (fs::read_to_string(&plain.key).unwrap(), plain.place.str("cut"));
    assert_eq!(
        [&key[24..64], "payroll"].map(|secret| plain.find(secret).len()),
        [0, 0]
    );
    fs::write(&cut, &key[..60]).unwrap();
    refuses(plain.rescue(&cut), "incomplete or mistyped");
    refuses(plain.rescue(&encrypted.key), "different clusters");
    refuses(encrypted.rescue(&plain.key), "encrypted");
    refuses(
        [encrypted.rescue(&encrypted.key), vec!["--disk", &plain.disk]].concat(),
        "different clusters",
    );
    let file = fs::File::options().write(true).open(&plain.disk).unwrap();
    for frame in plain.find("UniBodyL") {
        file.write_all_at(b"rot", frame + 300).unwrap();
    }
    refuses(plain.rescue(&plain.key), "is damaged");
    encrypted.come_back("payroll", "1");
}

#[test]
fn an_old_directory_leaves_newer_ledgers_alone_and_is_refused_after_the_rescue() {
    let (site, node) = Site::new(&[]);
    let (old, socket) = (site.place.str("old"), site.place.str("later.sock"));
    site.export(&node);
    node.terminate();
    stdout(Command::new("cp").args(["-a", &site.state, &old]));
    let node = serve(&site.place, &[&site.disk], &[]);
    create_unmirrored(&node, "later", "16M", &socket);
    fill(&socket, "2");
    node.kill();

    fs::remove_dir_all(&site.state).unwrap();
    let flags = ["--state", &old, "--disk", &site.disk];
    let node = Node::start(&flags);
    node.wait("it says so", |status| {
        status.to_string().contains("have a newer control state")
    });
    node.refuses(&["cluster", "recovery-key"], "unibody cluster rescue");
    node.run(&["volume", "limit", "payroll", "--iops", "1000"]);
    node.terminate();

    site.come_back("later", "2").terminate();
    assert!(fails(&[&["serve"], &flags[..]].concat()).contains("was rescued"));
}

#[test]
fn a_full_disk_gets_its_ledger_once_there_is_room() {
    let (site, node) = Site::new(&[]);
    let socket = site.place.str("big.sock");
    create_unmirrored(&node, "big", "128M", &socket);
    let mut writer = unibody_harness::Owned::server(
        super::common::program().args(["bench", &socket, "--fill", "--bs=64K"]),
    );
    node.wait("the disk is full", |status| {
        status["disks"][0]["free"].as_u64() <= Some(512 << 10)
    });
    writer.kill();
    site.export(&node);
    let lacks = |status: &serde_json::Value| {
        status
            .to_string()
            .contains("has no current ledger for a rescue: it is full")
    };
    node.wait("the status names the disk", lacks);
    unibody_harness::wait("the volume is deleted", || {
        let control = site.place.str("state/control.sock");
        output(&["volume", "delete", "big", "--control", &control])
            .status
            .success()
            .then_some(())
    });
    node.wait("it has its ledger", |status| !lacks(status));
    node.kill();
    fs::remove_dir_all(&site.state).unwrap();
    site.come_back("payroll", "1");
}
