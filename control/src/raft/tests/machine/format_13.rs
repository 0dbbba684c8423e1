//! The golden files of format 13. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, attach, create_volume};
use unibody_state::{Command, Disk, Finding, Named, NodeId, VerifyCommand};

use super::{add_node, check_golden_files};

/// The commands that format 13 added.
fn commands() -> Vec<Command> {
    let (node, disks) = (NodeId(1), [DiskUuid(0xa), DiskUuid(0xb), DiskUuid(0xc)]);
    let mut commands = vec![add_node(1)];
    commands.extend(disks.map(|disk| add_disk(disk, node, &disk.to_string())));
    commands.extend([
        create_volume("v", vec![disks[..2].to_vec()]),
        attach("v", node, 0),
        Command::UseFormat { format: 13 },
        Command::SetMirror {
            name: "v".into(),
            mirror: 3,
            chunks: vec![disks.to_vec()],
        },
    ]);
    let [a, b, _] = disks.map(Disk);
    let found = VerifyCommand::Found(Finding {
        node,
        directory: "/d".into(),
        blocks: 2,
        first: 4096,
        disks: [a, b].into(),
        kept: [a].into(),
    });
    let verify = [
        found.clone(),
        VerifyCommand::Take(b),
        VerifyCommand::Taken { disk: b, blocks: 1 },
        VerifyCommand::Acknowledge,
        VerifyCommand::Begin,
        VerifyCommand::Progress {
            pass: 2,
            next: Some(9),
        },
        found,
        VerifyCommand::Take(b),
        VerifyCommand::Stuck("why".into()),
    ];
    let volume = Named {
        name: "v".into(),
        id: 1,
    };
    commands.extend(verify.map(|command| Command::Verify(volume.clone(), command)));
    commands
}

#[test]
fn format_13_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-13.json"),
        include_str!("../../../../golden/snapshot-13.json"),
    );
}
