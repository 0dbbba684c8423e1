//! The golden files of format 10. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, create_volume};
use unibody_state::{Command, Disk, Found, NodeId};

use super::{add_node, check_golden_files};

/// The command and the keys that format 10 added.
fn commands() -> Vec<Command> {
    let disks = [0xa, 0xb].map(DiskUuid);
    let found = |in_sync| {
        let replicas = [(0, 1, Some(in_sync)), (1, 2, None), (2, 1, Some(in_sync))];
        let found = disks.map(|disk| Found::new(Disk(disk), true, replicas.into_iter()));
        found.to_vec()
    };
    vec![
        add_node(1),
        add_disk(disks[0], NodeId(1), "a"),
        add_disk(disks[1], NodeId(1), "b"),
        Command::UseFormat { format: 10 },
        Command::SkipVolumes { next: 4 },
        create_volume("v", vec![disks.to_vec(); 3]),
        Command::Raise {
            name: "v".into(),
            generation: 7,
            found: found(8),
        },
    ]
}

#[test]
fn format_10_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-10.json"),
        include_str!("../../../../golden/snapshot-10.json"),
    );
}
