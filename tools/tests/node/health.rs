//! The health of a device, from a mock of `smartctl`, and the load of a node by itself.

use std::os::unix::fs::PermissionsExt;

use unibody_harness::skip;

use super::common::{Node, Place, program, serve_stateless};
use super::places::Loop;

/// Notes its arguments, waits for a file, and reports a failing device.
const SMARTCTL: &str = r#"#!/bin/sh
echo "$@" >> "$0.calls"
while [ -e "$0.hold" ]; do sleep 0.1; done
echo '{"smart_status": {"passed": false}, "temperature": {"current": 61}}'
exit 8
"#;

#[test]
fn a_failing_device_is_shown_and_the_status_does_not_wait_for_smartctl() {
    let place = Place::new();
    let Some(device) = Loop::new(&place.disk("a", "64M")) else {
        return skip("it needs loop devices");
    };
    let (smartctl, hold) = (place.path("smartctl"), place.path("smartctl.hold"));
    std::fs::write(&smartctl, SMARTCTL).unwrap();
    std::fs::set_permissions(&smartctl, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::write(&hold, "").unwrap();
    let mut serve = program();
    serve.env("UNIBODY_SMARTCTL", &smartctl);
    serve.args([
        "serve",
        "--state",
        &place.str("state"),
        "--disk",
        &device.0,
        "--disk",
        &place.disk("b", "64M"),
    ]);
    let (node, _) = Node::spawn_command(serve, ["--control", &place.str("state/control.sock")]);
    assert!(!node.run(&["disk", "list"]).contains("FAILING"));
    std::fs::remove_file(hold).unwrap();
    node.wait("the health is known", |status| {
        status["disks"][0]["health"]["passed"] == false
    });
    for command in [&["disk", "list"][..], &["status"]] {
        let text = node.run(command);
        assert!(
            text.contains("FAILING, 61 °C") && text.contains("replace it"),
            "{text}"
        );
    }
    let calls = std::fs::read_to_string(place.path("smartctl.calls")).unwrap();
    assert!(
        calls.lines().count() == 1 && calls.trim().ends_with(&device.0),
        "{calls}"
    );
}

#[test]
fn top_lists_the_volumes_of_a_node_by_itself() {
    let place = Place::new();
    let volume = place.volume("v", "size=16M,copies=1");
    let node = serve_stateless(&place, &["mem:64M"], &["--volume", &volume]);
    let text = node.run(&["top", "--interval", "1"]);
    assert!(text.contains("\nv ") && !text.contains('\x1b'), "{text}");
}
