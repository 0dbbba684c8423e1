//! The golden files of format 11. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, create_volume};
use unibody_state::{Command, Disk, DrillCommand, DrillStep, Isolation, NodeId};

use super::{add_node, check_golden_files};

/// The commands that format 11 added.
fn commands() -> Vec<Command> {
    let disks = [0xa, 0xb].map(DiskUuid);
    let begin = |name: &str| DrillCommand::Begin {
        create: Box::new(create_volume(name, vec![disks.to_vec()])),
        others: [1].into(),
        accepts_one_copy: true,
    };
    let step = DrillStep {
        disks: [Disk(disks[0])].into(),
        cut: Isolation::Silence,
        rebuild: true,
        hash_pass: Some(2),
    };
    let drills = [
        begin("d"),
        DrillCommand::Renew {
            name: "d".into(),
            step: None,
        },
        DrillCommand::End {
            name: "d".into(),
            why: "done".into(),
        },
        DrillCommand::CleanUp { name: "d".into() },
        begin("e"),
        DrillCommand::Renew {
            name: "e".into(),
            step: Some(step),
        },
    ];
    let first = [
        add_node(1),
        add_disk(disks[0], NodeId(1), "a"),
        add_disk(disks[1], NodeId(1), "b"),
        Command::UseFormat { format: 11 },
        create_volume("v", vec![disks.to_vec()]),
    ];
    first.into_iter().chain(drills.map(Command::Drill)).collect()
}

#[test]
fn format_11_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-11.json"),
        include_str!("../../../../golden/snapshot-11.json"),
    );
}
