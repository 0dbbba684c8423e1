//! Backs up volumes and VMs, and restores them. The original `restic` checks the repositories.

mod changes;
#[allow(dead_code)]
#[path = "../../jobs/src/backup/repository/cipher.rs"]
mod cipher;
mod formats;
mod schedules;
mod servers;
mod trouble;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use unibody_control::cluster::NodeConfig;
use unibody_harness::{each, stdout};

use super::common::{Node, Place, create_unmirrored, fails, runs};
use crate::client::Client;

const MIB: u64 = 1 << 20;
const PIECE: u64 = 16 << 20;
/// Four pieces and a short one.
const SIZE: u64 = 4 * PIECE + 8192;
const PASSWORD: &str = "open sésame";

/// A node by itself with the volume `v`, and a file with what that has to contain.
struct Scene {
    node: Node,
    place: Place,
    model: File,
    repository: String,
    password: String,
}

fn start(place: &Place, name: &str) -> Node {
    let disk = place.disk(&format!("{name}.img"), "1G");
    Node::start(&["--disk", &disk, "--state", &place.str(name)])
}

fn password_file(place: &Place) -> String {
    // As Windows writes it.
    std::fs::write(place.path("password"), format!("\u{feff}{PASSWORD}\r\n")).unwrap();
    place.str("password")
}

fn assert_equal(one: &str, other: &str) {
    stdout(Command::new("cmp").args([one, other]));
}

fn wait<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let found = unibody_harness::retry(Duration::from_secs(120), Duration::from_millis(200), || {
        look().ok_or(())
    });
    found.unwrap_or_else(|()| panic!("{what}: not in time"))
}

/// Waits until the only schedule has run. Returns that run.
fn last_run(node: &Node) -> Value {
    wait("the schedule has run", || {
        let settings = node.json(&["backup", "schedule"]);
        assert!(!settings.to_string().contains(PASSWORD));
        Some(settings["schedules"][0]["last"].clone()).filter(Value::is_object)
    })
}

impl Scene {
    /// The volume has data in the pieces 0, 2 and 4.
    fn new() -> Self {
        let place = Place::new();
        let scene = Scene {
            node: start(&place, "state"),
            model: File::create(place.path("model")).unwrap(),
            repository: place.str("repository"),
            password: password_file(&place),
            place,
        };
        let (size, socket) = (SIZE.to_string(), scene.place.str("v.sock"));
        create_unmirrored(&scene.node, "v", &size, &socket);
        scene.model.set_len(SIZE).unwrap();
        for (at, seed) in [(0, 1), (3 * PIECE - 8192, 2), (4 * PIECE, 3)] {
            scene.write(at, seed);
        }
        scene
    }

    /// Writes 8 KiB that do not compress. The seed 0 gives zeros.
    fn write(&self, at: u64, seed: u64) {
        self.write_bytes(at, 8192, seed);
    }

    fn write_bytes(&self, at: u64, len: usize, mut seed: u64) {
        let piece = len.min(1 << 20);
        let mut client = Client::connect(&self.place.path("v.sock"), 1, piece).unwrap();
        for at in (at..at + len as u64).step_by(piece) {
            for word in client.memory(0, piece).as_chunks_mut::<8>().0 {
                seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d);
                *word = (seed ^ seed >> 32).to_le_bytes();
            }
            self.model.write_all_at(client.memory(0, piece), at).unwrap();
            client.write(at, 0, piece, 0);
            client.finish(1).unwrap();
        }
    }

    /// The arguments that name the repository and its password.
    fn with<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [
            arguments,
            &[
                "--repository",
                &self.repository,
                "--password-file",
                &self.password,
            ],
        ]
        .concat()
    }

    /// Makes a backup. Returns its name, and how many bytes were read.
    fn back_up(&self) -> (String, u64) {
        let done = self.node.json(&self.with(&["backup", "create", "v"]));
        (
            format!("v@{}", done["backup"]["id"].as_str().unwrap()),
            done["read"].as_u64().unwrap(),
        )
    }

    /// Restores a backup on a node, and compares it with a file.
    fn restore(&self, node: &Node, backup: &str, name: &str, model: &str) {
        let (socket, out) = (self.place.str(&format!("{name}.sock")), self.place.str("out"));
        node.run(&self.with(&["backup", "restore", backup, "--name", name, "--socket", &socket]));
        node.run(&["volume", "export", name, &out, "--force"]);
        assert_equal(&out, &self.place.str(model));
    }

    fn restic(&self, arguments: &[&str]) -> String {
        stdout(&mut self.restic_command(arguments))
    }

    fn restic_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("restic");
        command.args([
            "--no-cache",
            "-r",
            &self.repository,
            "--password-file",
            &self.password,
        ]);
        command.args(arguments);
        command
    }

    fn snapshots(&self) -> Vec<String> {
        let list = self.node.json(&["snapshot", "list", "v"]);
        let snapshots = each(&list["snapshots"]);
        snapshots
            .map(|snapshot| snapshot["name"].as_str().unwrap().to_owned())
            .collect()
    }

    fn volumes(&self) -> usize {
        self.node.status()["volumes"].as_array().unwrap().len()
    }

    /// The largest pack, which has the first data.
    fn pack(&self) -> PathBuf {
        let entries = |dir: &Path| dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
        let packs = entries(&self.place.path("repository/data")).flat_map(|dir| entries(&dir));
        packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap()
    }
}

#[test]
fn a_run_reads_only_what_has_changed_and_restic_alone_recovers_it() {
    let scene = Scene::new();
    let (first, read) = scene.back_up();
    assert_eq!(read, 2 * PIECE + 8192);
    std::fs::copy(scene.place.path("model"), scene.place.path("first")).unwrap();
    scene.write(PIECE, 4);
    assert_eq!(scene.back_up().1, MIB, "a new piece");
    scene.write(0, 0);
    scene.write(4 * PIECE, 5);
    assert_eq!(
        scene.back_up().1,
        MIB + 8192,
        "one that is zeros now, and one with other data"
    );
    assert_eq!((scene.snapshots().len(), scene.volumes()), (1, 1));

    scene.restic(&["check", "--read-data"]);
    let listed = scene.restic(&["ls", "latest"]);
    let pieces: Vec<_> = listed
        .lines()
        .filter_map(|line| line.strip_prefix("/v/disks/v/000000/"))
        .collect();
    assert_eq!(pieces, ["00000001", "00000002", "00000004"]);
    scene.restic(&["restore", "latest", "--target", &scene.place.str("files")]);
    let manual = include_str!("../../../docs/using/backup.md").lines();
    let recipe: Vec<_> = manual
        .filter(|line| line.starts_with("    ") && line.contains("disk.raw"))
        .collect();
    let recipe = recipe
        .join("\n")
        .replace("web1", "v")
        .replace("SIZE", &SIZE.to_string());
    stdout(
        Command::new("sh")
            .args(["-ec", &recipe])
            .current_dir(scene.place.path("files")),
    );
    assert_equal(&scene.place.str("files/disk.raw"), &scene.place.str("model"));

    let empty = start(&scene.place, "empty");
    scene.restore(&empty, "v", "new", "model");
    scene.restore(&empty, &first, "old", "first");
}

#[test]
fn nothing_is_taken_over_without_proof() {
    let scene = Scene::new();
    scene.back_up();
    let (all, pack) = (2 * PIECE + 8192, scene.pack());
    assert_eq!(scene.back_up().1, 0);
    // The repository loses the data, but not the parent backup.
    std::fs::remove_file(pack).unwrap();
    scene.restic(&["rebuild-index"]);
    assert_eq!(scene.back_up().1, all);
    scene.restore(&scene.node, "v", "a", "model");

    scene.node.run(&["snapshot", "create", "v", "mine"]);
    std::fs::copy(scene.place.path("model"), scene.place.path("mine")).unwrap();
    scene.write(0, 6);
    scene
        .node
        .run(&["snapshot", "delete", "v", &scene.snapshots()[0]]);
    assert_eq!(scene.back_up().1, all);
    scene.restore(&scene.node, "v", "b", "model");

    // The volume goes back behind the last backup, and grows.
    scene.node.run(&["snapshot", "restore", "v", "mine"]);
    scene.node.run(&["volume", "resize", "v", "--size", "96M"]);
    File::options()
        .write(true)
        .open(scene.place.path("mine"))
        .unwrap()
        .set_len(6 * PIECE)
        .unwrap();
    scene.back_up();
    scene.restore(&scene.node, "v", "c", "mine");
}

#[test]
fn damage_and_mistakes_are_reported_and_leave_nothing_behind() {
    let scene = Scene::new();
    let refuses = |arguments: &[&str], text: &str| {
        let error = scene.node.fails(&[&["backup"], arguments].concat());
        assert!(error.contains(text), "{arguments:?}: {error}");
    };
    let (socket, wrong) = (scene.place.str("new.sock"), scene.place.str("wrong"));
    refuses(&["create", "v"], "--repository");
    refuses(
        &["create", "v", "--repository", &scene.repository],
        "--password-file",
    );
    refuses(&scene.with(&["create", "w"]), "no VM or volume w");
    refuses(&scene.with(&["list"]), "no repository");
    std::fs::write(&wrong, "\n").unwrap();
    refuses(
        &[
            "create",
            "v",
            "--repository",
            &scene.repository,
            "--password-file",
            &wrong,
        ],
        "empty",
    );
    assert!(!scene.place.path("repository").exists());
    scene.back_up();
    std::fs::write(&wrong, "guess").unwrap();
    refuses(&["create", "v", "--password-file", &wrong], "password is wrong");
    refuses(&["restore", "v", "--socket", &socket], "--name");
    refuses(
        &["restore", "v@2001-01-01", "--socket", &socket],
        "no such backup",
    );
    refuses(&["delete", "v"], "v@ID");
    assert_eq!(scene.node.json(&["backup", "verify"])["read"], 2 * PIECE + 8192);

    // No pack can be written.
    let (data, aside) = (scene.place.path("repository/data"), scene.place.path("aside"));
    let (snapshots, groups) = (
        scene.snapshots(),
        (0..=255).map(|group| data.join(format!("{group:02x}"))),
    );
    let pack = scene.pack();
    std::fs::rename(&data, &aside).unwrap();
    std::fs::create_dir(&data).unwrap();
    groups.for_each(|group| std::fs::write(group, "").unwrap());
    refuses(&["create", "v"], "can not be written");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&aside, &data).unwrap();
    assert_eq!(scene.snapshots(), snapshots);
    assert_eq!(
        scene
            .place
            .path("repository/snapshots")
            .read_dir()
            .unwrap()
            .count(),
        1
    );

    let pack = File::options().write(true).open(pack).unwrap();
    pack.write_all_at(b"damage", pack.metadata().unwrap().len() / 2)
        .unwrap();
    refuses(&["verify"], "damaged");
    refuses(&["restore", "v", "--name", "new", "--socket", &socket], "damaged");
    assert_eq!(scene.volumes(), 1);
    refuses(&["verify", "--sample", "0"], "damaged");
    std::fs::write(
        scene.place.path("repository/snapshots").join("1".repeat(64)),
        "torn",
    )
    .unwrap();
    assert!(scene.node.run(&["backup", "list"]).contains("volume"));
}

#[test]
fn a_schedule_runs_by_itself_and_forgets_only_its_own_backups() {
    let scene = Scene::new();
    scene.back_up();
    let mut ids = Vec::new();
    for seed in [7, 8] {
        scene.write(0, seed);
        // A new schedule is due at once.
        scene.node.run(&["backup", "schedule", "v", "--weekly", "1"]);
        assert_eq!(last_run(&scene.node)["error"], Value::Null);
        scene.node.run(&["backup", "schedule", "v", "--off"]);
        let list = scene.node.json(&["backup", "list"]);
        let scheduled = each(&list).map(|backup| backup["scheduled"] == true);
        assert_eq!(scheduled.collect::<Vec<_>>(), [false, true]);
        ids.push(list[1]["id"].clone());
    }
    assert_ne!(ids[0], ids[1]);
    scene.restic(&["check", "--read-data"]);
    scene.restore(&scene.node, "v", "new", "model");
    assert!(!scene.node.run(&["status"]).contains("backup"));
    // No lock can be written.
    std::fs::remove_dir(scene.place.path("repository/locks")).unwrap();
    std::fs::write(scene.place.path("repository/locks"), "").unwrap();
    scene.node.run(&["backup", "schedule", "v", "--weekly", "1"]);
    last_run(&scene.node);
    assert!(scene.node.run(&["status"]).contains("has failed"));
    scene
        .node
        .run(&["backup", "disconnect", "--repository", &scene.repository]);
    scene.node.refuses(
        &["backup", "list", "--repository", &scene.repository],
        "--password-file",
    );
}

/// A cluster of one node.
fn found(place: &Place, name: &str) -> Node {
    let (dir, disk) = (place.str(name), place.disk(&format!("{name}.img"), "1G"));
    let address = unibody_harness::free_address();
    let flags = [
        "node", "init", "--dir", &dir, "--name", name, "--listen", &address, "--disk", &disk,
    ];
    let (node, _) = Node::spawn(&flags, ["--node-dir", &dir]);
    node.wait("the cluster is ready", |status| {
        status["format"] == unibody_state::FORMAT && status["disks"][0]["state"] == "online"
    });
    node
}

#[test]
fn a_vm_survives_the_loss_of_its_cluster() {
    let place = Place::new();
    let (password, repository, out) = (password_file(&place), place.str("repository"), place.str("out"));
    let access = ["--repository", &repository, "--password-file", &password];
    let node = found(&place, "lost");
    for (name, byte) in [("web", 1), ("data", 2)] {
        std::fs::write(place.path(name), vec![byte; 1 << 20]).unwrap();
        node.run(&[
            "volume",
            "create",
            name,
            "--copies",
            "1",
            "--from",
            &place.str(name),
            "--format",
            "raw",
        ]);
    }
    let definition = "name = 'web'\nmemory = '64M'\n[boot]\nkernel = '/kernel'\n[[volumes]]\nname = 'web'\n\
                      [[volumes]]\nname = 'data'\n[[networks]]\nnetwork = 'default'\n";
    std::fs::write(place.path("web.toml"), definition).unwrap();
    node.run(&["vm", "define", &place.str("web.toml")]);
    let mac = node.status()["vms"][0]["nics"][0]["mac"].clone();
    assert!(mac.is_string());
    node.run(&[&["backup", "schedule", "web", "--weekly", "2"], &access[..]].concat());
    assert_eq!(last_run(&node)["error"], Value::Null);
    assert_eq!(node.json(&["backup", "create", "web"])["read"], 0);

    // A schedule fails if its repository is not mounted, and makes no new one.
    let api = |method: &str, path: &str, body: &Value| {
        let config = NodeConfig::load(&place.path("lost")).unwrap();
        let mut curl = Command::new("curl");
        curl.args([
            "-sSf",
            "--noproxy",
            "*",
            "-X",
            method,
            "--oauth2-bearer",
            &config.api_token(&place.path("lost")),
        ]);
        stdout(curl.args([
            "--header",
            "host: localhost:1",
            "--json",
            &body.to_string(),
            &format!("http://{}{path}", config.address),
        ]))
    };
    node.run(&["backup", "schedule", "web", "--off"]);
    std::fs::rename(&repository, place.path("unmounted")).unwrap();
    let job = serde_json::json!({ "name": "web", "vm": true, "location": repository });
    api(
        "PUT",
        "/v1/backups/schedules",
        &serde_json::json!({ "job": job, "keep": { "daily": 1 } }),
    );
    assert!(last_run(&node)["error"].as_str().unwrap().contains("mount it"));
    let warning = format!("the scheduled backup of web to {repository} has failed");
    assert!(node.run(&["status"]).contains(&warning));
    let metric = format!("unibody_backup_failed{{name=\"web\",kind=\"vm\",repository=\"{repository}\"}} 1");
    assert!(api("GET", "/metrics", &Value::Null).contains(&metric));
    wait("the failure is an event", || {
        node.run(&["events"]).contains("mount it").then_some(())
    });
    assert!(!(node.run(&["events"]) + &node.run(&["status", "--json"])).contains(PASSWORD));
    assert!(!Path::new(&repository).exists());
    std::fs::rename(place.path("unmounted"), &repository).unwrap();
    drop(node);

    let list = runs(&[&["backup", "list"], &access[..]].concat());
    assert!(list.contains("web@"), "{list}");
    assert!(fails(&["backup", "list", "--repository", &repository]).contains("--password-file"));
    let node = found(&place, "new");
    node.run(&[&["backup", "restore", "web"], &access[..]].concat());
    node.run(&[&["backup", "restore", "web", "--name", "copy"], &access[..]].concat());
    let status = node.status();
    let vm = |name: &str| each(&status["vms"]).find(|vm| vm["name"] == name).unwrap();
    assert_eq!(
        (&vm("web")["nics"][0]["mac"], &vm("web")["state"]),
        (&mac, &"stopped".into())
    );
    assert_ne!(vm("copy")["nics"][0]["mac"], mac);
    for (volume, model) in [
        ("web", "web"),
        ("data", "data"),
        ("copy", "web"),
        ("copy.data", "data"),
    ] {
        node.run(&["volume", "export", volume, &out, "--force"]);
        assert_equal(&out, &place.str(model));
    }
}

/// The steps of `docs/using/snapshots.md`, for a file system that begins at 1 MiB, as a first partition does.
#[test]
fn one_file_is_got_out_of_a_snapshot_and_out_of_a_backup() {
    let scene = Scene::new();
    let path = |name: &str| scene.place.str(name);
    std::fs::create_dir(path("root")).unwrap();
    std::fs::write(path("root/hosts"), "as it was").unwrap();
    File::create(path("disk.raw")).unwrap().set_len(9 << 20).unwrap();
    let (root, image) = (path("root"), path("disk.raw"));
    stdout(Command::new("/sbin/mkfs.ext4").args(["-q", "-d", &root, "-E", "offset=1048576", &image, "8M"]));
    let bytes = std::fs::read(image).unwrap();
    let mut client = Client::connect(&scene.place.path("v.sock"), 1, 1 << 20).unwrap();
    for (at, piece) in (0..).step_by(1 << 20).zip(bytes.chunks(1 << 20)) {
        client.memory(0, piece.len()).copy_from_slice(piece);
        client.write(at, 0, piece.len(), 0);
        client.finish(1).unwrap();
    }
    drop(client);
    scene.node.run(&["snapshot", "create", "v", "before"]);
    let (backup, _) = scene.back_up();
    scene.write_bytes(1 << 20, 8 << 20, 1);
    let socket = path("old.sock");
    (scene.node).run(&scene.with(&["backup", "restore", &backup, "--name", "old", "--socket", &socket]));
    for source in [&["v", "--snapshot", "before"][..], &["old"]] {
        let (raw, file) = (path(&format!("{}.raw", source[0])), path(source[0]));
        scene.node.run(&[&["volume", "export"], source, &[&raw]].concat());
        let (request, device) = (format!("dump /hosts {file}"), format!("{raw}?offset=1048576"));
        stdout(Command::new("/sbin/debugfs").args(["-c", "-R", &request, &device]));
        assert_eq!(std::fs::read_to_string(file).unwrap(), "as it was");
    }
}
