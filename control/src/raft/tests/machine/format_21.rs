//! The golden files of format 21. Never change them: a new format gets files of its own.

use serde_json::json;
use unibody_state::fixtures::{DISK, add_disk, create_volume, define_vm};
use unibody_state::{Command, NodeId};

use super::{add_node, check_golden_files};

fn commands() -> Vec<Command> {
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 21 },
        add_disk(DISK, NodeId(1), "d1"),
    ];
    for name in ["a", "b"] {
        commands.push(create_volume(name, vec![vec![DISK]]));
        commands.push(define_vm(name, &[name], Default::default(), 7));
    }
    let job = json!({ "name": "b", "vm": false, "location": "/nas" });
    let nightly = json!({ "at": "02:00", "zone": "Europe/Berlin" });
    let backups = [
        json!({ "connect": { "location": "/nas", "password": "p" } }),
        json!({ "rule": { "location": "/nas", "keep": { "monthly": 12 }, "when": nightly, "except": ["b"] } }),
        json!({ "schedule": { "job": job, "keep": { "last": 12 }, "when": { "every": 300 } } }),
        json!({ "since": 4000 }),
    ];
    commands.extend(backups.map(|json| Command::Backups(serde_json::from_value(json).unwrap())));
    commands
}

#[test]
fn format_21_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-21.json"),
        include_str!("../../../../golden/snapshot-21.json"),
    );
}
