//! Every later program restores the backups of today.
//!
//! `formats.bin` has a repository with two backups of [`Scene`]'s volume, both with an ancestry. The second has format 2: it lacks a block.
//! The fixture also has the content of the volume. `make_the_fixture` has made it.

use unibody_harness::rot;

use super::super::archive::{pack, unpack};
use super::*;

const LOST: u64 = 4096;

#[test]
#[ignore = "replaces the fixture"]
fn make_the_fixture() {
    let scene = Scene::new();
    scene.back_up();
    scene.write(0, 4);
    let mut block = [0; 4096];
    let model = File::open(scene.place.path("model")).unwrap();
    model.read_exact_at(&mut block, LOST).unwrap();
    assert!(rot(&scene.place.str("state.img"), &block) > 0);
    let error = scene.node.fails(&scene.with(&["backup", "create", "v"]));
    assert!(error.contains("is incomplete"), "{error}");
    scene.model.write_all_at(&[0; 4096], LOST).unwrap();
    let all = tempfile::tempdir().unwrap();
    for name in ["repository", "model"] {
        std::fs::rename(scene.place.path(name), all.path().join(name)).unwrap();
    }
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/node/backup/formats.bin");
    std::fs::write(fixture, pack(all.path())).unwrap();
}

#[test]
fn backups_of_both_formats_are_restored() {
    let scene = Scene::new();
    let (node, fixture) = (&scene.node, scene.place.path("fixture"));
    unpack(include_bytes!("formats.bin"), &fixture);
    std::fs::rename(fixture.join("repository"), &scene.repository).unwrap();
    let list = node.json(&scene.with(&["backup", "list"]));
    let names = Vec::from_iter(each(&list).map(|one| format!("v@{}", one["id"].as_str().unwrap())));
    scene.restore(node, &names[0], "complete", "model");

    let (socket, out) = (scene.place.str("rest.sock"), scene.place.str("out"));
    let restore = [
        "backup", "restore", &names[1], "--name", "rest", "--socket", &socket,
    ];
    let error = node.fails(&scene.with(&restore));
    assert!(error.contains("is incomplete"), "{error}");
    let salvaged = node.json(&scene.with(&[&restore[..], &["--salvage"]].concat()));
    assert_eq!(salvaged["lost"][0]["offset"], LOST);
    node.run(&["volume", "export", "rest", &out, "--force"]);
    assert_equal(&out, &scene.place.str("fixture/model"));
}
