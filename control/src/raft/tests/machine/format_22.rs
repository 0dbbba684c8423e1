//! The golden files of format 22. Never change them: a new format gets files of its own.

use serde_json::json;
use unibody_state::fixtures::{DISK, add_disk, attach, create_volume, define_vm};
use unibody_state::{Command, NodeId};

use super::{add_node, check_golden_files};

fn commands() -> Vec<Command> {
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 22 },
        add_disk(DISK, NodeId(1), "d1"),
        create_volume("a", vec![vec![DISK]]),
        attach("a", NodeId(1), 0),
        define_vm("a", &["a"], Default::default(), 7),
    ];
    let (id, settings) = (
        "7".repeat(32),
        json!({ "repository": "/nas", "lag_max": 60, "mirror": 1 }),
    );
    let part = json!({ "volume": { "name": "a", "id": 1 }, "version": "0000010000000001" });
    let cut = json!({ "purpose": { "take": { "name": "s", "keep": "forever" } }, "parts": [part], "time": 5, "random": id });
    let job = json!({ "name": "a", "vm": true, "location": "/nas" });
    let point = json!({ "backup": "ab", "time": 5, "definition": "name = 'a'", "snapshots": { "a": "s" } });
    let more = [
        json!({ "keys": { "disks": "1".repeat(64) } }),
        json!({ "recovery": { "export": { "key": 0, "era": id, "force": false } } }),
        json!({ "recovery": { "started": "8".repeat(32) } }),
        json!({ "recovery": { "found": { "rescues": 0, "count": 9, "era": id } } }),
        json!({ "snapshots": { "cut": cut } }),
        json!({ "backups": { "connect": { "location": "/nas", "password": "p" } } }),
        json!({ "backups": { "schedule": { "job": job, "keep": { "daily": 7 } } } }),
        json!({ "standby": ["a", { "leave": settings }] }),
        json!({ "standby": ["a", { "own": "a" }] }),
        json!({ "standby": ["a", { "advance": point }] }),
        json!({ "standby": ["b", { "follow": settings }] }),
        json!({ "standby": ["b", { "end": { "start": false } }] }),
        json!({ "shutdown": { "begin": [id, { "seconds": 60 }] } }),
        json!({ "shutdown": { "end": [id, [1]] } }),
        json!({ "shutdown": { "begin": [id, { "seconds": 300, "power_off": true }] } }),
        json!({ "shutdown": { "advance": { "id": id, "phase": "volumes", "down": [], "failed": [] } } }),
    ];
    commands.extend(more.map(|json| serde_json::from_value::<Command>(json).unwrap()));
    commands
}

#[test]
fn format_22_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-22.json"),
        include_str!("../../../../golden/snapshot-22.json"),
    );
}
