//! The golden files of format 14. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::add_disk;
use unibody_state::{Command, NodeId};

use super::{add_node, check_golden_files};

#[test]
fn format_14_is_unchanged() {
    let disk = DiskUuid(0xa);
    let commands = vec![
        add_node(1),
        add_disk(disk, NodeId(1), &disk.to_string()),
        Command::UseFormat { format: 14 },
        Command::DiskTable {
            disk,
            replicas_max: 4096,
        },
    ];
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-14.json"),
        include_str!("../../../../golden/snapshot-14.json"),
    );
}
