//! The golden files of format 28. Never change them: a new format gets files of its own.

use unibody_dataplane::ids::{DiskUuid, Generation, Version};
use unibody_state::fixtures::{
    add_disk, attach, create_volume, define_vm, disk_up, nat, place_vm, position, run_vm,
};
use unibody_state::{
    AccessCommand, Command, Disk, Keep, Named, NamedToken, NetworkRights, NodeId, Part, Point, Proof,
    Purpose, Role, Secret, SnapshotCommand, StorageSettings, UserChange, VmCommand,
};

use super::{add_node, check_golden_files};

const DISK: DiskUuid = DiskUuid(1);

/// Two restores in a row, each of which keeps the state that it replaces.
fn restores() -> Vec<Command> {
    let cut = |generation, purpose| {
        let part = Part {
            volume: Named {
                name: "v".into(),
                id: 1,
            },
            version: Point(Version::new(Generation(generation), 1).0),
        };
        Command::Snapshots(SnapshotCommand::Cut {
            purpose,
            parts: vec![part],
            time: 1,
            random: 2,
        })
    };
    let restore = || Purpose::Restore {
        name: "s".into(),
        keeps_present: true,
    };
    let take = Purpose::Take {
        name: "s".into(),
        keep: Keep::Forever,
    };
    vec![
        create_volume("v", vec![vec![DISK]]),
        attach("v", NodeId(1), 0),
        cut(1, take),
        attach("v", NodeId(1), 1),
        cut(2, restore()),
        attach("v", NodeId(1), 4),
        cut(5, restore()),
    ]
}

fn access() -> Vec<AccessCommand> {
    let admin = |name: &str| {
        let proof = Proof::Invitation {
            hash: Secret("s".into()),
            until: 9,
        };
        AccessCommand::User(name.into(), UserChange::Add(Role::Admin, proof))
    };
    let token_of = |maker: &str| {
        let token = NamedToken {
            role: Role::Viewer,
            hash: Secret(maker.into()),
            until: None,
            maker: Some(maker.into()),
        };
        AccessCommand::AddToken(format!("of-{maker}"), token)
    };
    let rights = NetworkRights {
        storage: Some(true),
        plain_tunnel: None,
    };
    vec![
        admin("a"),
        admin("b"),
        token_of("a"),
        token_of("b"),
        AccessCommand::User("b".into(), UserChange::Role(Role::Viewer)),
        AccessCommand::Network("lab".into(), rights),
        AccessCommand::Encrypted(Disk(DISK)),
        AccessCommand::Erased("gone".into()),
    ]
}

#[test]
fn format_28_is_unchanged() {
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 28 },
        add_disk(DISK, NodeId(1), ""),
        disk_up(DISK, 1, position(1)),
        Command::SetStorage(StorageSettings {
            copies: Some(3),
            delete_snapshots_early: true,
        }),
        nat("lab", "10.9.0.0/24"),
        define_vm("a", &[], Default::default(), 7),
        run_vm("a", true, None),
        place_vm("a", Some(NodeId(1)), 0),
        Command::Vm("a".into(), VmCommand::PoweredOff(1)),
    ];
    commands.extend(restores());
    commands.extend(access().into_iter().map(Command::Access));
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-28.json"),
        include_str!("../../../../golden/snapshot-28.json"),
    );
}
