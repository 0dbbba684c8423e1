//! The golden files of format 12. Never change them: a new format gets files of its own.

use unibody_dataplane::config::{Change, Proposal};
use unibody_dataplane::ids::{DiskUuid, Generation, Version};
use unibody_state::fixtures::{add_disk, attach, create_volume};
use unibody_state::{
    BackupCommand, BackupJob, BackupRepository, BackupRun, Command, Keep, Named, NodeId, Part, Period, Point,
    Purpose, Retention, Schedule, SnapshotCommand,
};

use super::{add_node, check_golden_files};

const DISK: DiskUuid = DiskUuid(0xa);

fn named(name: &str, id: u32) -> Named {
    Named {
        name: name.into(),
        id,
    }
}

fn point(counter: u64) -> Point {
    Point(Version::new(Generation(1), counter).0)
}

fn cut(volume: Named, counter: u64, purpose: Purpose) -> SnapshotCommand {
    SnapshotCommand::Cut {
        purpose,
        parts: vec![Part {
            volume,
            version: point(counter),
        }],
        time: 1000 + counter,
        random: 7,
    }
}

fn take(volume: Named, counter: u64, name: &str, keep: Keep) -> SnapshotCommand {
    let name = name.into();
    cut(volume, counter, Purpose::Take { name, keep })
}

fn clone(name: &str, base: Named, until: Option<u64>) -> SnapshotCommand {
    SnapshotCommand::Clone {
        name: name.into(),
        base,
        version: point(1),
        until,
        instance: 8,
        chunks: vec![vec![DISK]],
    }
}

/// The commands that format 12 added.
fn commands() -> Vec<Command> {
    let (v, image, kept) = (|| named("v", 1), || named("i", 2), || named("k", 3));
    let mut commands = vec![
        add_node(1),
        add_disk(DISK, NodeId(1), "a"),
        Command::UseFormat { format: 12 },
    ];
    for name in ["v", "i", "k"] {
        commands.push(create_volume(name, vec![vec![DISK]]));
        commands.push(attach(name, NodeId(1), 0));
    }
    let snapshots = [
        take(v(), 1, "a", Keep::Forever),
        take(v(), 2, "b", Keep::Until(2000)),
        take(v(), 3, "c", Keep::Scheduled(Period::Daily)),
        take(v(), 4, "d", Keep::Forever),
        SnapshotCommand::Delete {
            volume: v(),
            version: point(4),
        },
        SnapshotCommand::Schedule {
            volumes: vec![v()],
            schedule: Schedule {
                hourly: 1,
                daily: 2,
                weekly: 3,
            },
        },
        clone("t", v(), Some(3000)),
        take(image(), 1, "image", Keep::Forever),
        SnapshotCommand::MakeImage(image()),
        take(kept(), 1, "a", Keep::Forever),
        clone("c", kept(), None),
        cut(
            v(),
            5,
            Purpose::Restore {
                name: "a".into(),
                keeps_present: true,
            },
        ),
    ];
    commands.extend(snapshots.map(Command::Snapshots));
    commands.push(Command::Release {
        name: "k".into(),
        node: NodeId(1),
        generation: 1,
    });
    commands.push(Command::Snapshots(SnapshotCommand::DeleteVolume(kept())));
    let proposal = Proposal {
        generation: Generation(1),
        config: 3,
        change: Change::Swept { number: 1 },
    };
    commands.push(Command::Propose {
        name: "i".into(),
        proposal,
    });
    commands.extend(backups().map(Command::Backups));
    commands
}

fn backups() -> [BackupCommand; 5] {
    let connect = |location: &str| {
        BackupCommand::Connect(BackupRepository {
            location: location.into(),
            password: "p".into(),
            access: [("ssh-key".into(), "k".into())].into(),
        })
    };
    let job = || BackupJob {
        name: "v".into(),
        vm: false,
        location: "/a".into(),
    };
    let keep = Retention {
        daily: 7,
        ..Retention::default()
    };
    let run = BackupRun {
        time: 4000,
        error: Some("why".into()),
    };
    [
        connect("/a"),
        connect("/b"),
        BackupCommand::Disconnect("/b".into()),
        BackupCommand::Schedule {
            job: job(),
            keep,
            when: Default::default(),
        },
        BackupCommand::Ran { job: job(), run },
    ]
}

#[test]
fn format_12_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-12.json"),
        include_str!("../../../../golden/snapshot-12.json"),
    );
}
