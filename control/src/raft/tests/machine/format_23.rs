//! The golden files of format 23. Never change them: a new format gets files of its own.

use serde_json::json;
use unibody_state::fixtures::{DISK, add_disk, create_volume, define_vm};
use unibody_state::{Command, DefinitionDigest, NodeId, VmLabels, VmOptions};

use super::{add_node, check_golden_files};

fn commands() -> Vec<Command> {
    let labels = VmLabels {
        tags: vec!["büro".into()],
        protected: true,
    };
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 23 },
        define_vm(
            "a",
            &[],
            VmOptions {
                labels,
                ..Default::default()
            },
            7,
        ),
        add_disk(DISK, NodeId(1), "d1"),
        create_volume("b", vec![vec![DISK]]),
        define_vm("b", &["b"], Default::default(), 8),
    ];
    let mail = |key: &str, value| json!({ "mail": { "server": "smtp://m", "from": "a@b", "to": "c@d", key: value } });
    let more = [
        json!({ "vm": ["a", { "rename": { "to": "c", "of": DefinitionDigest::of("{}"), "definition": "{ }" } }] }),
        json!({ "vm": ["b", { "begin-restore": { "snapshot": "s", "generation": 4, "volumes": ["b"] } }] }),
        json!({ "vm": ["b", { "end-restore": { "generation": 4, "time": 9 } }] }),
        json!({ "vm": ["b", { "begin-restore": { "snapshot": "t", "generation": 5, "volumes": ["b"] } }] }),
        json!({ "alerts": { "set": ["m", mail("tls", "unverified")] } }),
        json!({ "alerts": { "set": ["n", mail("certificate", "PEM")] } }),
        json!({ "alerts": { "set": ["w", { "webhook": { "url": "https://h/", "format": "teams" } }] } }),
    ];
    commands.extend(more.map(|json| serde_json::from_value::<Command>(json).unwrap()));
    commands
}

#[test]
fn format_23_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-23.json"),
        include_str!("../../../../golden/snapshot-23.json"),
    );
}
