//! The golden files of format 18. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Command, KeyCommand, Limit, NodeId, Secret};

use super::{add_node, check_golden_files, create, disk};

#[test]
fn format_18_is_unchanged() {
    let ([a, b], key) = ([0xa, 0xb].map(DiskUuid), |digit: &str| Secret(digit.repeat(64)));
    let mut commands = vec![
        add_node(1),
        add_node(2),
        disk(a, 1),
        disk(b, 2),
        Command::UseFormat { format: 18 },
        create("v", vec![vec![a, b]; 2]),
    ];
    commands.extend(
        [
            KeyCommand::Node(NodeId(1), key("1").0),
            KeyCommand::Node(NodeId(2), key("2").0),
            KeyCommand::Disks(key("3")),
            KeyCommand::Rotate {
                nodes: [1, 2].map(NodeId).into(),
                secrets: [(1, key("4"))].into(),
            },
            KeyCommand::EncryptTunnels,
            KeyCommand::Revoke(NodeId(2)),
        ]
        .map(Command::Keys),
    );
    commands.extend([
        add_node(3),
        Command::RemoveNode { node: NodeId(3) },
        Command::SetLimit {
            name: "v".into(),
            limit: Limit {
                iops: 100,
                bandwidth: 1 << 20,
            },
        },
        Command::SetStrict {
            name: "default".into(),
            on: true,
        },
    ]);
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-18.json"),
        include_str!("../../../../golden/snapshot-18.json"),
    );
}
