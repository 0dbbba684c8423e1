//! What an incremental run reads, and that it misses nothing.

use serde_json::json;
use unibody_harness::{is_coded, words};

use super::*;
use crate::node::common::serve;
use crate::node::snapshots::when_unused;

/// Two pieces and a short one.
const LEN: u64 = 2 * PIECE + MIB + 8192;

impl Scene {
    /// The volume `name` is on three disks, and has data in its first 4 MiB.
    fn with_volume(name: &str, flags: &str) -> Self {
        let place = Place::new();
        let disks = ["0", "1", "2"].map(|name| place.disk(name, "256M"));
        let scene = Scene {
            node: serve(&place, &disks.each_ref().map(String::as_str), &[]),
            model: File::create(place.path("model")).unwrap(),
            repository: place.str("repository"),
            password: password_file(&place),
            place,
        };
        let socket = scene.place.str("v.sock");
        scene.node.run(&words(&format!(
            "volume create {name} --size {LEN} --socket {socket} {flags}"
        )));
        scene.model.set_len(LEN).unwrap();
        scene.write_bytes(0, 4 << 20, 1);
        scene
    }

    /// Changes single blocks, each in a MiB of its own. The next run must read just these.
    fn change_blocks(&self, night: u64) {
        for mib in [night, 15 + night, 32] {
            let block = (mib * 37 + night * 101) % 256;
            self.write_bytes(mib * MIB + block * 4096, 4096, mib + night * 100);
        }
        assert_eq!(self.back_up().1, 3 * MIB);
    }

    /// Discards and zeroes ranges. The next backup must equal the volume, and a full run must find no other data.
    fn clear_and_compare(&self) {
        let mut client = Client::connect(&self.place.path("v.sock"), 2, 4096).unwrap();
        client.discard(3 * MIB + 4096, 256 << 10, 0);
        client.zero(32 * MIB, MIB, 1);
        client.finish(2).unwrap();
        drop(client);
        let (backup, read) = self.back_up();
        assert!(read <= 2 * MIB, "{read}");
        self.node.run(&["volume", "export", "v", &self.place.str("now")]);
        self.restore(&self.node, &backup, "restored", "now");
        let full = self.node.json(&["backup", "create", "v", "--full"]);
        assert!(full["backup"]["added"].as_u64().unwrap() < 4096, "{full}");
    }
}

#[test]
fn a_changed_block_of_a_clone_costs_one_mebibyte() {
    let scene = Scene::with_volume("base", "--stripe-unit 64K");
    scene.node.run(&words("snapshot create base s"));
    scene.node.run(&words("volume clone base v --snapshot s"));
    when_unused(&scene.node, &words("volume delete base --snapshots"));
    scene
        .node
        .run(&["volume", "attach", "v", "--socket", &scene.place.str("v.sock")]);
    scene.back_up();
    (1..3).for_each(|night| scene.change_blocks(night));
    scene.clear_and_compare();
}

#[test]
fn a_change_is_found_above_stripes_and_within_them() {
    let scene = Scene::with_volume("v", "--code 2+1 --cold-after 1");
    scene.node.wait("it is coded", |status| is_coded(status, "v", 4));
    scene.back_up();
    // Eight stripes, at each place in a MiB. Afterwards only the columns have them.
    for n in 0..8 {
        scene.write_bytes((6 + 3 * n) * MIB + n * (128 << 10), 128 << 10, n + 2);
    }
    scene.node.wait("it is coded", |status| is_coded(status, "v", 5));
    assert_eq!(scene.back_up().1, 8 * MIB);
    scene.change_blocks(1);
    scene.clear_and_compare();
}

#[test]
fn parts_that_were_cut_by_content_are_kept_and_repaired() {
    let scene = Scene::with_volume("v", "--stripe-unit 4M");
    scene.write_bytes(4 * MIB, 6 << 20, 7);
    scene.back_up();
    let files = scene.place.str("files");
    scene.restic(&["restore", "latest", "--target", &files]);

    // The same backup as older releases made it in a repository from `restic init`.
    let key = serde_json::from_str(&scene.restic(&["--quiet", "cat", "masterkey"])).unwrap();
    let cipher = cipher::Cipher::new(&key);
    let edit = |file: &Path, change: fn(&mut Value)| {
        let mut value = cipher.open_json(&std::fs::read(file).unwrap()).unwrap().unwrap();
        change(&mut value);
        std::fs::remove_file(file).unwrap();
        cipher.seal_json(&value).unwrap()
    };
    let config = scene.place.path("repository/config");
    let sealed = edit(&config, |config| {
        *config = json!({ "version": 2, "id": config["id"], "chunker_polynomial": "3da3358b4dc173" });
    });
    std::fs::write(config, sealed).unwrap();
    for file in ["data", "index", "snapshots"]
        .map(|kind| scene.files(kind))
        .concat()
    {
        std::fs::remove_file(file).unwrap();
    }
    // The data gets a pack without the manifest.
    stdout(scene.restic_command(&["backup", "v/disks"]).current_dir(&files));
    std::fs::remove_file(&scene.files("snapshots")[0]).unwrap();
    stdout(
        scene
            .restic_command(&words("backup v --tag unibody,volume"))
            .current_dir(&files),
    );
    let (file, pack) = (scene.files("snapshots").remove(0), scene.pack());
    let sealed = edit(&file, |snapshot| snapshot["paths"] = json!(["/v"]));
    std::fs::write(
        file.with_file_name(cipher::hash(&sealed).to_hex().as_str()),
        sealed,
    )
    .unwrap();

    std::fs::remove_file(pack).unwrap();
    assert_eq!(scene.back_up().1, PIECE);
    // The first change in such a part reads all of it, and cuts it anew.
    scene.write(MIB, 2);
    scene.write(3 * MIB + (64 << 10), 3);
    let read = scene.back_up().1;
    assert!((3 * MIB..10 * MIB).contains(&read), "{read}");
    scene.change_blocks(1);
    scene.clear_and_compare();
    scene.restic(&["check", "--read-data"]);
}
