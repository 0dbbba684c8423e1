//! Disks with the only copy of some data that are gone for good.

use super::common::{Node, Place, bench, output};

/// Reads the second stripe of a volume, which has a part of each chunk. Returns which parts can be read.
fn readable(socket: &str) -> Vec<u32> {
    let reads = |piece: &u32| {
        let offset = format!("{}K", piece * 256);
        let read = [
            "bench",
            socket,
            "--verify-only",
            "--bs",
            "64K",
            "--offset",
            &offset,
            "--size",
            "256K",
        ];
        let output = output(&read);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!said.contains("byte"), "other data than was written: {said}");
        output.status.success()
    };
    (6..12).filter(reads).collect()
}

#[test]
fn lost_data_returns_errors_until_it_is_written_again() {
    let place = Place::new();
    let disks = ["a.img", "b.img", "c.img", "d.img", "x.img", "y.img"].map(|name| place.disk(name, "256M"));
    let [a, b, c, d, x, y] = disks.each_ref().map(String::as_str);
    let (state, volume) = (place.str("state"), place.volume("v", "size=24M,width=6,copies=2"));
    let flags = ["--state", &state, "--volume", &volume];
    let socket = place.str("v.sock");
    let node = Node::start(&[&["--disk", a, "--disk", b, "--disk", c, "--disk", d], &flags[..]].concat());
    bench(&socket, "--fill --bs 64K");
    assert_eq!(node.terminate(), Some(0));
    for lost in [a, b] {
        std::fs::remove_file(lost).unwrap();
    }

    let remaining = [&["--disk", c, "--disk", d], &flags[..]].concat();
    let node = Node::start(&remaining);
    node.run(&["disk", "replace", a, x, "--lost"]);
    // The other disk may still return.
    assert_eq!(node.status()["volumes"][0]["state"], "attaching");
    node.run(&["disk", "replace", b, y, "--lost"]);
    node.wait_until_healthy();
    let intact = readable(&socket);
    assert!((1..6).contains(&intact.len()), "{intact:?}");
    node.kill();
    let node = Node::start(&remaining);
    assert_eq!(readable(&socket), intact);
    bench(&socket, "--fill --bs 64K");
    bench(&socket, "--verify-only --bs 64K");
    node.kill();
    let node = Node::start(&remaining);
    node.wait_until_healthy();
    bench(&socket, "--verify-only --bs 64K");
    assert_eq!(node.terminate(), Some(0));
}
