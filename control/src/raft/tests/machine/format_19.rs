//! The golden files of format 19. Never change them: a new format gets files of its own.

use unibody_dataplane::config::{Change, Proposal};
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, PowerId};
use unibody_state::fixtures::attach;
use unibody_state::{AbsentDisk, Command, Named, NodeId, SalvageCommand};

use super::{add_node, check_golden_files, create, disk};

#[test]
fn salvage_in_format_19_is_unchanged() {
    let [a, b] = [0xa, 0xb].map(DiskUuid);
    let mut commands = vec![
        add_node(1),
        add_node(2),
        disk(a, 1),
        disk(b, 2),
        Command::UseFormat { format: 19 },
    ];
    let salvage = |id, command| {
        Command::Salvage(
            Named {
                name: format!("v{id}"),
                id,
            },
            command,
        )
    };
    for id in 1..=3 {
        let (name, chunks) = (format!("v{id}"), || vec![0, 1]);
        commands.extend([create(&name, vec![vec![a, b]; 2]), attach(&name, NodeId(1), 0)]);
        let changes = [
            Change::MarkInSync {
                disk: b,
                chunks: chunks(),
                boot: BootId(5),
                power: PowerId(6),
            },
            Change::MarkStale {
                disk: b,
                chunks: chunks(),
                no_space: false,
            },
            Change::Missing(b, vec![1]),
            Change::StartRebuild {
                disk: b,
                chunks: vec![1],
            },
        ];
        commands.extend(
            changes
                .into_iter()
                .zip(2..)
                .map(|(change, config)| Command::Propose {
                    name: name.clone(),
                    proposal: Proposal {
                        generation: Generation(1),
                        config,
                        change,
                    },
                }),
        );
        commands.push(salvage(id, SalvageCommand::Date(1_800_000_000)));
    }
    commands.extend([
        salvage(
            1,
            SalvageCommand::Serve {
                absent: vec![AbsentDisk { disk: a, boot: 0 }],
                salt: 7,
            },
        ),
        Command::DiskOut { disk: a, lost: true },
        salvage(2, SalvageCommand::Discard),
        salvage(2, SalvageCommand::Acknowledge),
    ]);
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-19.json"),
        include_str!("../../../../golden/snapshot-19.json"),
    );
}

/// The keys that only snapshots and stripes lead to.
#[test]
fn all_keys_of_a_salvage_are_unchanged() {
    let text = r#"{"keeps_branches":true,"withheld":{"1":{"latest":"0000010000000002"}},"buried":[2],"uncovered":[3]}"#;
    let salvage: unibody_state::Salvage = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&salvage).unwrap(), text);
}

#[test]
fn the_other_commands_and_keys_of_format_19_are_unchanged() {
    let disk = format!("{:032x}", 0xa);
    let (stamp, named) = (r#"{"config":4,"digest":7}"#, r#"{"name":"v","id":1}"#);
    let report = format!(
        r#"{{"found":{{"disk":"{disk}","sealed":false,"replicas":[]}},"seal":3,"stamp":{stamp},"guarded":[0]}}"#
    );
    let mut state = unibody_state::fixtures::Fixture::new().state;
    state.apply_all([unibody_state::fixtures::add_disk(
        DiskUuid(0xa),
        NodeId::LOCAL,
        "a",
    )]);
    for text in [
        format!(r#"{{"restored":{{"accept":[{named},"{disk}"]}}}}"#),
        format!(r#"{{"restored":{{"hold":[[1,{stamp}]]}}}}"#),
        format!(r#"{{"restored":{{"report":[{named},[{report}]]}}}}"#),
        format!(r#"{{"layout":{{"set-disk-class":{{"disk":"{disk}","class":"hdd"}}}}}}"#),
    ] {
        let command: Command = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (serde_json::to_string(&command).unwrap(), command.format()),
            (text, 19)
        );
        state.apply_all([command]);
    }
    let text = serde_json::to_string(&state).unwrap();
    let held = format!(r#""held":{{"stamp":{stamp},"config":2,"reports":[{report}],"mismatch":null}}"#);
    assert!(
        text.contains(&held) && text.contains(r#""class_is_set":true"#),
        "{text}"
    );
}
