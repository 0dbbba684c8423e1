//! A disk can replace another one only if it has room for its data.

use super::common::{Place, bench, serve};

#[test]
fn a_disk_that_is_too_small_can_not_replace_another() {
    let place = Place::new();
    let [a, b] = ["a", "b"].map(|name| place.disk(name, "256M"));
    let socket = place.str("v.sock");
    let node = serve(&place, &[&a, &b], &[]);
    node.run(&["volume", "create", "v", "--size", "192M", "--socket", &socket]);
    bench(&socket, "--fill --bs 64K --size 64M");
    node.run(&["disk", "fail", &b]);
    let short = place.disk("short", "65M");
    let refused = node.fails(&["disk", "replace", &b, &short]);
    assert!(
        refused.contains("needs 64 MiB") && refused.contains("too small"),
        "{refused}"
    );
    // It can be added as a further disk.
    node.run(&["disk", "return", &short]);
    node.refuses(&["disk", "replace", &b, &short], "needs 64 MiB");
    let enough = place.disk("enough", "72M");
    node.run(&["disk", "replace", &b, &enough]);
    node.wait_until_healthy();
    assert_eq!(node.terminate(), Some(0));
}
