//! The golden files of format 17. Never change them: a new format gets files of its own.

use unibody_state::fixtures::{DISK, add_disk, create_volume, event, task_order};
use unibody_state::{
    AccessCommand, AlertCommand, Attempt, Certified, Channel, Command, Event, EventKind, Mail, NamedToken,
    NodeId, OperatorRights, Proof, Role, Secret, State, TaskOutcome, TaskStep, Told, UserChange,
    WebCertificates, Webhook,
};

use super::{add_node, check_golden_files};

fn secret() -> Secret {
    Secret("s".into())
}

fn access() -> Vec<AccessCommand> {
    let (user, invited) = (
        |name: &str, change| AccessCommand::User(name.into(), change),
        || Proof::Invitation {
            hash: secret(),
            until: 9,
        },
    );
    let certified = || Certified {
        chain: "c".into(),
        key: secret(),
        names: vec!["n1".into()],
        until: 9,
    };
    let token = |name: &str| {
        AccessCommand::AddToken(
            name.into(),
            NamedToken {
                role: Role::Viewer,
                hash: secret(),
                until: Some(9),
                maker: None,
            },
        )
    };
    vec![
        user("ada", UserChange::Add(Role::Viewer, invited())),
        user("ada", UserChange::Password(1, secret())),
        user("ada", UserChange::Role(Role::Admin)),
        user("ada", UserChange::Totp(Some((secret(), 4)))),
        user("ada", UserChange::UseCode(5)),
        user(
            "ada",
            UserChange::LogOut {
                session: "1".into(),
                until: 9,
                now: 1,
            },
        ),
        user("b", UserChange::Add(Role::Operator, Proof::Password(secret()))),
        user("b", UserChange::Reset(invited())),
        user("b", UserChange::Remove),
        token("a"),
        token("b"),
        AccessCommand::RemoveToken("b".into()),
        AccessCommand::Operators(OperatorRights {
            import_hosts: vec!["nas:80".into()],
            networks: vec!["default".into()],
        }),
        AccessCommand::Web(
            WebCertificates {
                authority: certified(),
                nodes: certified(),
            }
            .into(),
        ),
        AccessCommand::Own(Some(certified())),
    ]
}

fn alerts() -> Vec<AlertCommand> {
    let url = || Secret("https://h/".into());
    let mail = Mail {
        server: "smtp://m".into(),
        from: "a@b".into(),
        to: "c@d".into(),
        user: Some("u".into()),
        tls: None,
        certificate: None,
        password: Some(secret()),
    };
    vec![
        AlertCommand::Set("m".into(), Channel::Mail(mail)),
        AlertCommand::Set(
            "w".into(),
            Channel::Webhook(Webhook {
                url: url(),
                format: None,
                secret: Some(secret()),
            }),
        ),
        AlertCommand::Set("h".into(), Channel::Heartbeat(url())),
        AlertCommand::Remove("h".into()),
        AlertCommand::Tell(
            "m".into(),
            Told {
                open: [("k".into(), "t".into())].into(),
                sent: vec![3],
                failure: Some("why".into()),
            },
        ),
        AlertCommand::Acknowledge("k".into(), true),
        AlertCommand::Delay(60),
    ]
}

#[test]
fn format_17_is_unchanged() {
    let node = NodeId(1);
    let step = |task: &str, number, step| {
        Attempt {
            task: task.into(),
            number,
        }
        .step(7, step)
    };
    let make = |name| TaskStep::Make(create_volume(name, vec![vec![DISK]]).into());
    let mut commands = vec![
        add_node(1),
        Command::UseFormat { format: 17 },
        add_disk(DISK, node, "rack"),
    ];
    commands.extend(
        access()
            .into_iter()
            .map(Command::Access)
            .chain(alerts().into_iter().map(Command::Alerts)),
    );
    commands.extend(
        [("a", 9), ("b", 0), ("c", 9)]
            .map(|(id, upload)| step(id, 0, TaskStep::Submit(task_order(upload).into(), node))),
    );
    commands.extend([
        step("a", 0, make("task-a")),
        step("a", 0, TaskStep::Receive(0, 9, node)),
        step("a", 0, TaskStep::Begin(node)),
        step("a", 1, make("v")),
        step("a", 1, TaskStep::Lose(node)),
        step("b", 0, TaskStep::Begin(node)),
        step(
            "b",
            1,
            TaskStep::End(TaskOutcome {
                error: None,
                result: Some("{}".into()),
                notes: vec!["n".into()],
            }),
        ),
        step("c", 0, TaskStep::Cancel),
        Command::RecordEvents(vec![Event {
            user: "ada".into(),
            ..event(EventKind::Request, "log in")
        }]),
    ]);
    State::default().apply_all(commands.clone());
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-17.json"),
        include_str!("../../../../golden/snapshot-17.json"),
    );
}
