//! What `status` says that a cluster survives, while it grows from one node to three.

use super::common::{Node, Place, runs};

#[test]
fn status_promises_only_the_redundancy_that_is_there() {
    let place = Place::new();
    let start = |name: &str, how: &[&str]| {
        let (dir, disk) = (place.str(name), place.disk(&format!("{name}.img"), "256M"));
        let address = unibody_harness::free_address();
        let flags = [
            "--dir", &dir, "--name", name, "--listen", &address, "--disk", &disk,
        ];
        Node::spawn(&[&["node"], how, &flags].concat(), ["--node-dir", &dir]).0
    };
    let first = start("n1", &["init"]);
    let status = |disks: usize| {
        first.wait("the disks are in service", |status| {
            status["disks"][disks - 1]["state"] == "online"
        });
        first.run(&["status"])
    };
    assert!(status(1).contains("Space: none for volumes with two copies"));
    first.run(&["volume", "create", "single", "--size", "16M", "--copies", "1"]);
    assert!(!status(1).contains("Warning"));

    let token = runs(&["node", "token", "--dir", &place.str("n1")]);
    let _second = start("n2", &["join", token.trim()]);
    let two = status(2);
    for text in [
        "could not be made again",
        "do not survive the loss of n1",
        "second copy of single",
    ] {
        assert!(two.contains(text), "{two}");
    }
    let _third = start("n3", &["join", token.trim()]);
    let three = status(3);
    assert!(
        three.contains("with room for the loss of a node") && !three.contains("two nodes"),
        "{three}"
    );
}
