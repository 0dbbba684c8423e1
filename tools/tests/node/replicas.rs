//! The copies of a volume on a node by itself: blocks with equal checksums, `volume verify` and `volume set --copies`.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use serde_json::Value;
use unibody_dataplane::checksum::crc32c;
use unibody_dataplane::store::codec::Superblock;
use unibody_dataplane::store::layout::Layout;
use unibody_tests::sim::common::content::collide;

use super::common::{Node, Scene, output};
use crate::client::Client;

const BLOCK: usize = 4096;

/// A block for each byte. All of these have the same checksum, of either kind.
fn block(byte: u8) -> Vec<u8> {
    let mut block = vec![0x5a; BLOCK];
    (0..8)
        .filter(|bit| byte >> bit & 1 == 1)
        .for_each(|bit| collide(&mut block[16 * bit..]));
    block
}

/// Writes a block of the volume, and flushes.
fn write(scene: &Scene, number: usize, byte: u8) {
    let mut client = Client::connect(Path::new(&scene.socket), 2, BLOCK).unwrap();
    client.memory(0, BLOCK).copy_from_slice(&block(byte));
    client.write((number * BLOCK) as u64, 0, BLOCK, 0);
    client.finish(1).unwrap();
    client.flush(0);
    client.finish(1).unwrap();
}

/// The bytes that the first blocks of a volume or snapshot stand for. Any other block gives its first byte.
fn read(scene: &Scene, node: &Node, more: &[&str]) -> Vec<u8> {
    let file = scene.place.str("out.raw");
    node.run(&[&["volume", "export", "v", &file, "--force"], more].concat());
    let bytes = fs::read(file).unwrap();
    let byte_of = |found: &[u8]| {
        (1..=u8::MAX)
            .find(|&byte| block(byte) == found)
            .unwrap_or(found[0])
    };
    bytes.chunks(BLOCK).take(3).map(byte_of).collect()
}

/// Where a disk has the block of this byte in a slot. The journal may have it too.
fn find(disk: &str, byte: u8) -> Option<u64> {
    let (bytes, wanted) = (fs::read(disk).unwrap(), block(byte));
    let data = Layout::new(Superblock::decode(&bytes[..BLOCK]).unwrap())
        .unwrap()
        .data;
    let at = bytes[data as usize..]
        .chunks(BLOCK)
        .position(|block| block == wanted)?;
    Some(data + (at * BLOCK) as u64)
}

/// Replaces a block on a disk of a stopped node.
fn replace(disk: &str, old: u8, new: u8) {
    let file = fs::OpenOptions::new().write(true).open(disk).unwrap();
    file.write_all_at(&block(new), find(disk, old).unwrap()).unwrap();
}

/// Runs `volume verify`. Returns its exit code and what it prints.
fn verify(scene: &Scene, more: &[&str]) -> (i32, String) {
    let control = format!("{}/control.sock", scene.state);
    let output = output(&[&["volume", "verify", "--control", &control], more].concat());
    let text = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

fn notices(node: &Node) -> String {
    node.status()["notices"].to_string()
}

#[test]
fn a_disk_that_returns_gets_a_block_that_has_changed_under_the_same_checksum() {
    let scene = Scene::new();
    let node = scene.begin(&[0, 1]);
    write(&scene, 0, 1);
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[1]]);
    write(&scene, 0, 2);
    node.run(&["disk", "return", &scene.disks[1]]);
    node.wait_until_healthy();
    node.run(&["disk", "fail", &scene.disks[0]]);
    assert_eq!(read(&scene, &node, &[]), [2, 0, 0]);
}

#[test]
fn a_lost_write_of_a_block_that_ends_with_its_crc_32c_is_noticed_with_one_copy() {
    let [old, new] = [1, 2].map(|byte| {
        let mut block = vec![byte; BLOCK - 4];
        block.extend(crc32c(&block).to_le_bytes());
        block
    });
    let scene = Scene::new();
    let flag = scene.place.volume("v", "size=1M,copies=1");
    let start = || scene.start_with(&[0], &["--volume", &flag]);
    let connect = || Client::connect(Path::new(&scene.socket), 1, BLOCK).unwrap();
    let (node, mut client) = (start(), connect());
    client.memory(0, BLOCK).copy_from_slice(&new);
    client.write(0, 0, BLOCK, 0);
    client.finish(1).unwrap();
    drop(client);
    assert_eq!(node.terminate(), Some(0));
    // The journal has the block too. Its slot comes later on the disk.
    let at = fs::read(&scene.disks[0])
        .unwrap()
        .chunks(BLOCK)
        .rposition(|block| block == new)
        .unwrap();
    let file = fs::OpenOptions::new().write(true).open(&scene.disks[0]).unwrap();
    file.write_all_at(&old, (at * BLOCK) as u64).unwrap();
    let (_node, mut client) = (start(), connect());
    client.read(0, 0, BLOCK, 0);
    assert!(client.finish(1).is_err(), "the old block was returned");
}

/// A volume whose first two blocks are 1 and 2 on the first disk, and 11 and 12 on the second. `v@old` shows them.
fn diverged(scene: &Scene) -> Node {
    let node = scene.begin(&[0, 1]);
    (0..3).for_each(|number| write(scene, number, number as u8 + 1));
    node.run(&["snapshot", "create", "v", "old"]);
    assert_eq!(verify(scene, &[]), (0, "volume v: no copies differ\n".into()));
    assert_eq!(node.terminate(), Some(0));
    replace(&scene.disks[1], 1, 11);
    replace(&scene.disks[1], 2, 12);
    scene.start(&[0, 1])
}

#[test]
fn copies_that_have_diverged_are_saved_made_equal_and_reported_and_the_choice_can_be_reversed() {
    let scene = Scene::new();
    let node = diverged(&scene);
    let (code, text) = verify(&scene, &["v"]);
    assert!(
        code == 1 && text.contains("2 blocks differed") && text.contains("byte 0"),
        "{text}"
    );
    let has = |disk: usize| [1, 2, 11, 12].map(|byte| find(&scene.disks[disk], byte).is_some());
    assert_eq!(has(0), has(1));
    let saved = fs::read_dir(Path::new(&scene.state).join("diverged/v.1.0")).unwrap();
    let saved: Vec<_> = saved.map(|file| file.unwrap().path()).collect();
    let mut copies: Vec<_> = saved.iter().map(|file| fs::read(file).unwrap()).collect();
    copies.sort();
    let mut expected = [1, 2, 11, 12].map(block);
    expected.sort();
    assert_eq!(copies, expected);
    assert_eq!(
        fs::metadata(&saved[0]).unwrap().permissions().mode() & 0o777,
        0o600
    );

    node.kill();
    let node = scene.start(&[0, 1]);
    assert!(notices(&node).contains("2 blocks differed"));
    for (disk, expected) in [(1, [11, 12, 3]), (0, [1, 2, 3])] {
        let (code, text) = verify(&scene, &["v", "--take", &scene.disks[disk]]);
        assert_eq!(code, 0, "{text}");
        assert_eq!(read(&scene, &node, &["--snapshot", "old"]), expected);
        assert_eq!(has(0), has(1));
    }
    let (code, text) = verify(&scene, &["v", "--take", "nothing"]);
    assert!(code == 2 && text.contains("name one of these"), "{text}");
    assert_eq!(verify(&scene, &["v", "--acknowledge"]).0, 0);
    assert!(!notices(&node).contains("differed"));
    assert_eq!(verify(&scene, &["v"]).0, 0);
}

#[test]
fn a_block_that_was_written_since_is_not_put_back() {
    let scene = Scene::new();
    let node = scene.begin(&[0, 1]);
    (0..2).for_each(|number| write(&scene, number, number as u8 + 1));
    assert_eq!(node.terminate(), Some(0));
    replace(&scene.disks[1], 1, 11);
    replace(&scene.disks[1], 2, 12);
    let node = scene.start(&[0, 1]);
    assert_eq!(verify(&scene, &[]).0, 1);
    write(&scene, 1, 7);
    let (code, text) = verify(&scene, &["v", "--take", &scene.disks[1]]);
    assert!(code == 1 && text.contains("1 of 2"), "{text}");
    assert_eq!(read(&scene, &node, &[]), [11, 7, 0]);
}

#[test]
fn no_copy_is_overwritten_before_it_is_saved_and_the_next_backup_reads_it_again() {
    let scene = Scene::new();
    let node = diverged(&scene);
    node.run(&["snapshot", "create", "v", "new"]);
    let changes = || {
        let request =
            serde_json::json!({"command": "snapshots", "name": "v", "action": {"changes": ["new", "old"]}});
        let control = Path::new(&scene.state).join("control.sock");
        let answer = unibody_client::socket::call(&control, &serde_json::from_value(request).unwrap());
        answer.unwrap()["pieces"].clone()
    };
    assert_eq!(changes(), serde_json::json!([]));
    let obstacle = Path::new(&scene.state).join("diverged");
    fs::write(&obstacle, "").unwrap();
    let (code, text) = verify(&scene, &["v"]);
    assert!(code == 2 && text.contains("until they can be saved"), "{text}");
    assert!(notices(&node).contains("until they can be saved"));
    assert!(find(&scene.disks[0], 1).is_some() && find(&scene.disks[1], 11).is_some());
    fs::remove_file(obstacle).unwrap();
    node.wait("the blocks are saved", |status| {
        status["notices"].to_string().contains("2 blocks differed")
    });
    assert_eq!(changes(), serde_json::json!([0]));
}

#[test]
fn a_volume_gains_and_loses_copies_and_its_flag_still_starts_the_node() {
    let scene = Scene::new();
    let flag = scene.place.volume("v", "size=64M,copies=1");
    let node = scene.start_with(&[0], &["--volume", &flag]);
    write(&scene, 0, 1);
    node.refuses(&["volume", "set", "v", "--copies", "2"], "2 failure domains");
    node.run(&["disk", "add", &scene.disks[1]]);
    node.run(&["volume", "set", "v", "--copies", "2"]);
    write(&scene, 1, 2);
    let has_copies = |copies: u64| {
        move |status: &Value| {
            let volume = &status["volumes"][0];
            volume["mirror"] == copies && volume["in_sync"] == copies && volume["state"] == "healthy"
        }
    };
    node.wait("two copies", has_copies(2));
    assert_eq!(node.terminate(), Some(0));
    let node = scene.start_with(&[0], &["--volume", &flag]);
    node.wait("two copies", has_copies(2));
    node.run(&["disk", "fail", &scene.disks[0]]);
    node.run(&["volume", "set", "v", "--copies", "1"]);
    node.wait("one copy", has_copies(1));
    assert_eq!(read(&scene, &node, &[]), [1, 2, 0]);
}
