//! Backups beside other programs, damage, wrong clocks, and repositories and disks that are full.

use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use unibody_harness::{skip, stdout};

use super::{MIB, PIECE, Scene, cipher, wait};
use crate::node::common::{Place, create_unmirrored, program, runs, serve};

impl Scene {
    /// Writes so many MiB that do not compress.
    fn write_much(&self, mebibytes: u64, seed: u64) {
        self.write_bytes(0, (mebibytes * MIB) as usize, seed);
    }

    pub(super) fn files(&self, kind: &str) -> Vec<PathBuf> {
        let found = stdout(
            Command::new("find")
                .arg(Path::new(&self.repository).join(kind))
                .args(["-type", "f"]),
        );
        found.lines().map(PathBuf::from).collect()
    }

    fn data_bytes(&self) -> u64 {
        self.files("data")
            .iter()
            .map(|pack| pack.metadata().unwrap().len())
            .sum()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = program();
        command
            .args(arguments)
            .args(["--control", &self.place.str("state/control.sock")]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a command that has to succeed. Returns its warnings.
    fn warnings(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Starts a run, and stops its process while it has its lock and has not made its backup yet.
    fn stopped_run(&self) -> Child {
        wait("a run is caught", || {
            let before = self.files("snapshots").len();
            let mut run = self
                .command(&["backup", "create", "v", "--full"])
                .spawn()
                .unwrap();
            let has_lock = || {
                let mut locks = self.place.path("repository/locks").read_dir().unwrap();
                locks.any(|lock| lock.unwrap().file_name().len() == 64)
            };
            while !has_lock() {
                if run.try_wait().unwrap().is_some() {
                    run.wait().unwrap();
                    return None;
                }
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            signal(&run, Signal::STOP);
            if has_lock() && self.files("snapshots").len() == before {
                return Some(run);
            }
            signal(&run, Signal::CONT);
            run.wait().unwrap();
            None
        })
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

#[test]
fn nothing_is_removed_while_another_program_has_a_lock() {
    let scene = Scene::new();
    let (first, _) = scene.back_up();
    let run = scene.stopped_run();
    let refused = scene.restic_command(&["prune"]).output().unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("already locked"),
        "{refused:?}"
    );
    // The run counts on the data of the backup that is forgotten.
    assert!(
        scene
            .warnings(&["backup", "delete", &first])
            .contains("uses the repository")
    );
    signal(&run, Signal::CONT);
    assert!(run.wait_with_output().unwrap().status.success());
    scene.restore(&scene.node, "v", "new", "model");

    let (run, backups) = (scene.stopped_run(), scene.files("snapshots"));
    scene
        .files("locks")
        .into_iter()
        .for_each(|lock| std::fs::remove_file(lock).unwrap());
    signal(&run, Signal::CONT);
    let lost = run.wait_with_output().unwrap();
    assert!(
        String::from_utf8_lossy(&lost.stderr).contains("lock as stale"),
        "{lost:?}"
    );
    assert_eq!(scene.files("snapshots"), backups);

    let mut run = scene.stopped_run();
    scene.node.refuses(&["backup", "prune"], "uses the repository");
    run.kill().unwrap();
    run.wait().unwrap();
    scene.node.run(&["backup", "prune"]);
    assert!(scene.files("locks").is_empty());

    // restic counts on data that only a forgotten backup has.
    scene.write(0, 9);
    let (last, _) = scene.back_up();
    let mut restic = scene.restic_command(&["backup", "--stdin", "--quiet"]);
    let mut restic = restic.stdin(Stdio::piped()).spawn().unwrap();
    wait("restic has its lock", || {
        scene
            .files("locks")
            .into_iter()
            .find(|lock| lock.file_name().unwrap().len() == 64)
    });
    let before = scene.data_bytes();
    assert!(
        scene
            .warnings(&["backup", "delete", &last])
            .contains("uses the repository")
    );
    assert_eq!(scene.data_bytes(), before);
    restic.stdin.take().unwrap().write_all(b"its own").unwrap();
    assert!(restic.wait().unwrap().success());
    let before = scene.data_bytes();
    scene.node.run(&["backup", "prune"]);
    assert!(scene.data_bytes() + 8192 < before);
    scene.restic(&["check", "--read-data"]);
}

#[test]
fn a_scheduled_run_beside_another_leaves_its_packs_alone_and_asks_for_a_prune() {
    let scene = Scene::new();
    scene.write_much(2, 3);
    scene
        .node
        .run(&scene.with(&["backup", "schedule", "v", "--weekly", "1"]));
    super::last_run(&scene.node);
    let schedule = scene.node.json(&["backup", "schedule"])["schedules"][0].clone();
    let says = |arguments: &[&str]| {
        let mut run = scene.command(arguments).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = run.stdin.take().unwrap();
        writeln!(input, "{schedule}").unwrap();
        let output = run.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    scene.write_much(2, 0);
    let mut other = scene.stopped_run();
    // The packs look like those of a run that has not written its index yet.
    scene
        .files("index")
        .into_iter()
        .for_each(|file| std::fs::remove_file(file).unwrap());
    let said = says(&["backup", "scheduled"]);
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(said.contains(r#""unpruned":true"#), "{said}");
    assert!(scene.files("index").len() == 1 && scene.data_bytes() > 2 * MIB);
    says(&["backup", "scheduled", "--prune"]);
    assert!(scene.data_bytes() < MIB);
    scene.restore(&scene.node, "v", "new", "model");
}

#[test]
fn damage_is_salvaged_and_the_next_run_heals_it() {
    let scene = Scene::new();
    scene.write_much(4, 11);
    let (first, _) = scene.back_up();
    let pack = std::fs::File::options().write(true).open(scene.pack()).unwrap();
    pack.write_all_at(b"rot", 2 * MIB + MIB / 2).unwrap();
    let (socket, out) = (scene.place.str("saved.sock"), scene.place.str("out"));
    let restore = ["backup", "restore", "v", "--name", "saved", "--socket", &socket];
    scene.node.refuses(&restore, "--salvage");
    scene.node.refuses(&["backup", "verify"], "stores again");

    let lost = scene.node.json(&[&restore[..], &["--salvage"]].concat())["lost"].clone();
    assert_eq!(
        (lost.as_array().unwrap().len(), &lost[0]["bytes"]),
        (1, &MIB.into())
    );
    let mut expected = std::fs::read(scene.place.path("model")).unwrap();
    expected[lost[0]["offset"].as_u64().unwrap() as usize..][..MIB as usize].fill(0);
    scene.node.run(&["volume", "export", "saved", &out]);
    assert!(std::fs::read(&out).unwrap() == expected);

    assert_eq!(scene.back_up().1, PIECE, "only the piece with the damage is read");
    scene.restore(&scene.node, &first, "healed", "model");
    scene.node.run(&["backup", "prune"]);
    assert!(scene.data_bytes() < 5 * MIB);
    scene.restic(&["check", "--read-data"]);

    // Files that are cut short, and a pack that is gone, need no `verify`.
    for file in scene.files("index") {
        std::fs::write(file, "").unwrap();
    }
    let torn = scene.place.path("repository/snapshots").join("1".repeat(64));
    std::fs::write(&torn, "torn").unwrap();
    scene.restore(&scene.node, "v", "unindexed", "model");
    std::fs::remove_file(scene.pack()).unwrap();
    let restore = [
        "backup",
        "restore",
        &first,
        "--name",
        "rest",
        "--salvage",
        "--socket",
        &scene.place.str("rest.sock"),
    ];
    assert!(scene.warnings(&restore).contains("the manifest is lost"));
    scene.back_up();
    scene.restore(&scene.node, "v", "again", "model");
    let verified = scene.node.fails(&["backup", "verify"]);
    assert!(
        verified.contains("snapshots/1111") && verified.contains(&first[..10]),
        "{verified}"
    );
    scene.node.refuses(&["backup", "prune"], "put a good copy");
    std::fs::remove_file(torn).unwrap();
    // The older backups lack their manifests.
    scene.node.refuses(&["backup", "prune"], "lacks data");
    for line in verified.lines().filter(|line| line.starts_with("v@")) {
        scene
            .command(&["backup", "delete", &line[..10]])
            .output()
            .unwrap();
    }
    scene.node.run(&["backup", "prune"]);
    scene.restic(&["check", "--read-data"]);
}

/// Changes a byte in the middle of a pack.
fn rot(pack: &Path) {
    let mut bytes = std::fs::read(pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(pack, bytes).unwrap();
}

#[test]
fn of_data_that_is_stored_twice_the_good_copy_is_kept() {
    let scene = Scene::new();
    scene.write_much(3, 13);
    scene.back_up();
    // A second run does not see the data of the first one.
    let first = [
        scene.files("index"),
        scene.files("data"),
        scene.files("snapshots"),
    ]
    .concat();
    let first: Vec<_> = first
        .iter()
        .map(|file| (file, std::fs::read(file).unwrap()))
        .collect();
    first
        .iter()
        .for_each(|(file, _)| std::fs::remove_file(file).unwrap());
    scene.back_up();
    first
        .iter()
        .for_each(|(file, bytes)| std::fs::write(file, bytes).unwrap());
    let mut packs = scene.files("data");
    packs.retain(|pack| pack.metadata().unwrap().len() > MIB);
    assert_eq!(packs.len(), 2);
    let saved = scene.place.str("saved");
    stdout(Command::new("cp").args(["-a", &scene.repository, &saved]));
    for pack in packs {
        rot(&pack);
        scene.node.run(&["backup", "prune"]);
        scene.node.run(&["backup", "verify"]);
        std::fs::remove_dir_all(&scene.repository).unwrap();
        stdout(Command::new("cp").args(["-a", &saved, &scene.repository]));
    }
}

#[test]
fn without_an_index_a_damaged_pack_is_salvaged_and_lost_trees_end_no_prune() {
    let scene = Scene::new();
    scene.write_much(3, 15);
    scene.back_up();
    rot(&scene.pack());
    scene
        .files("index")
        .into_iter()
        .for_each(|file| std::fs::write(file, "").unwrap());
    let socket = scene.place.str("saved.sock");
    let restore = [
        "backup",
        "restore",
        "v",
        "--name",
        "saved",
        "--salvage",
        "--socket",
        &socket,
    ];
    let lost = scene.node.json(&restore)["lost"].clone();
    assert_eq!(
        (lost.as_array().unwrap().len(), &lost[0]["bytes"]),
        (1, &MIB.into())
    );

    // A panic of a thread would abort a release build.
    for seed in 1..7 {
        scene.write(0, seed);
        scene.back_up();
    }
    scene
        .files("data")
        .into_iter()
        .for_each(|pack| std::fs::remove_file(pack).unwrap());
    let said = scene.node.fails(&["backup", "prune"]);
    assert!(
        said.contains("lacks data") && !said.contains("panicked"),
        "{said}"
    );
}

#[test]
fn a_backup_from_the_future_is_older_than_those_that_follow_it() {
    let scene = Scene::new();
    scene.back_up();
    let cipher =
        cipher::Cipher::new(&serde_json::from_str(&scene.restic(&["--quiet", "cat", "masterkey"])).unwrap());
    let file = scene.files("snapshots").remove(0);
    let mut snapshot: serde_json::Value = cipher.open_json(&std::fs::read(&file).unwrap()).unwrap().unwrap();
    snapshot["time"] = "2100-01-01T00:00:00Z".into();
    let sealed = cipher.seal_json(&snapshot).unwrap();
    std::fs::write(
        file.with_file_name(cipher::hash(&sealed).to_hex().as_str()),
        sealed,
    )
    .unwrap();
    std::fs::remove_file(file).unwrap();
    let restore = [
        "backup",
        "restore",
        "v",
        "--name",
        "old",
        "--socket",
        &scene.place.str("old.sock"),
    ];
    assert!(scene.warnings(&restore).contains("in the future"));
    for seed in [5, 6] {
        scene.write(0, seed);
        scene.back_up();
    }
    scene.restore(&scene.node, "v", "new", "model");
}

/// A small file system in memory.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        Command::new("umount").arg(&self.0).status().ok();
    }
}

#[test]
fn a_full_repository_can_be_emptied() {
    let mut scene = Scene::new();
    let dir = scene.place.path("nas");
    std::fs::create_dir(&dir).unwrap();
    let mounted = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=50M", "nas"])
        .arg(&dir)
        .output();
    if !mounted.is_ok_and(|mounted| mounted.status.success()) {
        return skip("it needs the right to mount");
    }
    let _mount = Mount(dir);
    scene.repository = scene.place.str("nas/repository");
    scene.write_much(8, 21);
    let (first, _) = scene.back_up();
    let before = scene.data_bytes();
    scene.write_much(64, 23);
    scene.node.refuses(&["backup", "create", "v"], "No space");
    assert!(
        scene.data_bytes() < before + MIB,
        "the run has freed what it took"
    );

    scene.write_much(64, 0);
    scene.write_much(4, 25);
    // The backups share no data: a pack that is partly in use keeps its space if there is no room to copy that part.
    scene.write(4 * super::PIECE, 26);
    scene.back_up();
    // Not a block is left.
    std::fs::write(scene.place.path("nas/other"), vec![1; 50 << 20]).unwrap_err();
    scene.restore(&scene.node, "v", "read", "model");
    scene.node.run(&["backup", "delete", &first]);
    assert!(scene.data_bytes() < 5 * MIB);
    scene.write_much(6, 27);
    scene.back_up();
    scene.restore(&scene.node, "v", "new", "model");
    stdout(&mut scene.restic_command(&["check", "--read-data"]));
}

#[test]
fn a_volume_with_all_the_snapshots_it_can_have_is_backed_up() {
    let scene = Scene::new();
    for number in 0..unibody_state::SNAPSHOTS_MAX {
        scene
            .node
            .run(&["snapshot", "create", "v", &format!("s{number}")]);
    }
    scene.node.fails(&["snapshot", "create", "v", "more"]);
    scene.back_up();
    scene.write(0, 4);
    scene.back_up();
    // Other repositories take the places that are kept for backups. The run then gives up its own earlier snapshot.
    for number in 1..8 {
        scene.node.run(&[
            "snapshot",
            "create",
            "v",
            &format!("backup-other{number}"),
            "--for=1d",
        ]);
    }
    scene
        .node
        .fails(&["snapshot", "create", "v", "backup-more", "--for=1d"]);
    scene.write(0, 5);
    scene.back_up();
    scene.restore(&scene.node, "v", "new", "model");
}

#[test]
fn a_nearly_full_disk_is_backed_up() {
    let place = Place::new();
    let (password, socket) = (super::password_file(&place), place.str("v.sock"));
    let node = serve(&place, &[&place.disk("disk", "96M")], &[]);
    create_unmirrored(&node, "v", "96M", &socket);
    let size = (node.status()["disks"][0]["capacity"].as_u64().unwrap() / 100 * 96 / MIB * MIB).to_string();
    runs(&["bench", &socket, "--fill", "--bs", "64K", "--size", &size]);
    node.refuses(&["snapshot", "create", "v", "mine"], "% full");
    node.run(&[
        "backup",
        "create",
        "v",
        "--repository",
        &place.str("repository"),
        "--password-file",
        &password,
    ]);
    assert_eq!(node.json(&["backup", "verify"])["backups"], 1);
}
