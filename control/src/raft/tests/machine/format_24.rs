//! The golden files of format 24. Never change them: a new format gets files of its own.

use serde_json::json;
use unibody_state::fixtures::{DISK, add_disk, create_volume, define_vm};
use unibody_state::{Command, NodeId};

use super::{add_node, check_golden_files};

fn commands() -> Vec<Command> {
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 24 },
        add_disk(DISK, NodeId(1), "d1"),
        create_volume("a", vec![vec![DISK]]),
        define_vm("a", &["a"], Default::default(), 8),
        create_volume("u", vec![vec![DISK]]).unfinished_if(true),
    ];
    let id = |digit: &str| digit.repeat(16);
    let ancestry = json!({
        "subject": id("1"), "at": { "branch": id("2"), "count": 3 }, "home": id("4"), "since": 5, "confirmed": true,
        "past": [{ "branch": id("6"), "count": 7 }], "overruled": [{ "branch": id("8"), "count": 9 }],
    });
    let track = |vm: bool| {
        let (job, findings) = (
            json!({ "name": "a", "vm": vm, "location": "/r" }),
            json!({ "rival": "a@9", "unannounced": vm }),
        );
        json!({ "backups": { "track": { "job": job, "number": 1, "old": null, "new": ancestry, "findings": findings } } })
    };
    let point = json!({ "backup": "b", "site": "s", "time": 1, "definition": "d", "snapshots": {}, "ancestry": ancestry });
    let more = [
        json!({ "backups": { "connect": { "location": "/r", "password": "p" } } }),
        json!({ "salvage": [{ "name": "a", "id": 1 }, { "damaged": 65536 }] }),
        json!({ "salvage": [{ "name": "a", "id": 1 }, "finish"] }),
        track(true),
        track(false),
        json!({ "standby": ["b", { "follow": { "repository": "/r", "lag_max": 60, "mirror": null } }] }),
        json!({ "standby": ["b", { "rename": "c" }] }),
        json!({ "standby": ["c", { "advance": point }] }),
    ];
    commands.extend(more.map(|json| serde_json::from_value::<Command>(json).unwrap()));
    commands
}

#[test]
fn format_24_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-24.json"),
        include_str!("../../../../golden/snapshot-24.json"),
    );
}
