use serde_json::{Value, json};

use super::*;
use crate::fixtures::{DISK, Fixture, add_disk, create_volume, define_vm, numbered_node};
use crate::{Command, DrillCommand, FORMAT, NodeId};

#[test]
fn a_schedule_needs_its_repository_and_goes_with_it() {
    let mut state = Fixture::new().state;
    let connect = Command::Backups(BackupCommand::Connect(BackupRepository {
        location: "/nas".into(),
        password: "sesame".into(),
        access: BTreeMap::from([("ssh-key".into(), "sesame".into())]),
    }));
    assert!(!format!("{connect:?}").contains("sesame"));
    let schedule = |name: &str, vm| {
        let (name, location) = (name.to_owned(), "/nas".to_owned());
        Command::Backups(BackupCommand::Schedule {
            job: BackupJob { name, vm, location },
            when: Timing::default(),
            keep: Retention {
                daily: 7,
                ..Retention::default()
            },
        })
    };
    state.apply(&schedule("v", false)).unwrap_err();
    for command in [&connect, &schedule("v", false), &connect, &schedule("v", false)] {
        state.apply(command).unwrap();
    }
    state.apply(&schedule("v", true)).unwrap_err();
    state.apply(&schedule("nothing", false)).unwrap_err();
    let backups = &state.backups;
    assert_eq!((backups.repositories.len(), backups.schedules.len()), (1, 1));
    state.check().unwrap();
    let disconnect = Command::Backups(BackupCommand::Disconnect("/nas".into()));
    state.apply(&disconnect).unwrap();
    assert!(!serde_json::to_string(&state).unwrap().contains("backups"));
}

fn command(json: Value) -> Command {
    Command::Backups(serde_json::from_value(json).unwrap())
}

fn job(name: &str) -> Value {
    json!({ "name": name, "vm": true, "location": "/nas" })
}

fn own(name: &str, daily: u16) -> Command {
    command(json!({ "schedule": { "job": job(name), "keep": { "daily": daily } } }))
}

fn rule(daily: u16, except: &[&str]) -> Command {
    command(json!({ "rule": { "location": "/nas", "keep": { "daily": daily }, "except": except } }))
}

fn define(name: &str) -> Command {
    define_vm(name, &[name], Default::default(), 1)
}

/// A repository, the VM `a`, and the volumes for `b` and `c`.
fn cluster(format: u32) -> State {
    let mut state = State::default();
    state.apply_all([
        Command::UseFormat { format },
        numbered_node(1, 0),
        add_disk(DISK, NodeId(1), "d1"),
        command(json!({ "connect": { "location": "/nas", "password": "p" } })),
    ]);
    state.apply_all(["a", "b", "c"].map(|name| create_volume(name, vec![vec![DISK]])));
    state.apply_all([define("a")]);
    state
}

#[test]
fn vms_inherit_a_rule_from_their_definition_until_their_deletion() {
    let mut state = cluster(FORMAT);
    let delete = |name: &str| Command::DeleteVm { name: name.into() };
    let drill = DrillCommand::Begin {
        create: create_volume("drill", vec![vec![DISK]]).into(),
        others: Default::default(),
        accepts_one_copy: true,
    };
    // Each schedule's VM and daily backups, and `!` if it has run.
    for (step, expected) in [
        (rule(7, &[]), "a7"),
        (
            command(json!({ "ran": { "job": job("a"), "run": { "time": 1 } } })),
            "a7!",
        ),
        (Command::Drill(drill), "a7!"),
        (define("drill"), "a7!"),
        (define_vm("b", &[], Default::default(), 1), "a7!"),
        (define("b"), "a7! b7"),
        (own("b", 3), "a7! b3"),
        (rule(5, &[]), "a5! b3"),
        (own("a", 0), "b3"),
        (define("c"), "b3 c5"),
        (delete("a"), "b3 c5"),
        (define("a"), "a5 b3 c5"),
        (delete("c"), "a5 b3"),
        (own("b", 0), "a5 b5"),
        (own("b", 0), "a5"),
        (rule(5, &["a"]), "b5"),
        (own("a", 2), "a2 b5"),
        (rule(0, &[]), "a2"),
        (rule(1, &[]), "a2 b1"),
        (command(json!({ "disconnect": "/nas" })), ""),
        (define("c"), ""),
    ] {
        state.apply(&step).unwrap();
        state.check().unwrap();
        let mut found = Vec::from_iter(state.backups.schedules.iter().map(|one| {
            let mark = if one.last.is_some() { "!" } else { "" };
            format!("{}{}{mark}", one.job.name, one.keep.daily)
        }));
        found.sort();
        assert_eq!(found.join(" "), expected, "{step:?}");
    }
}

#[test]
fn a_vm_does_not_return_to_a_rule_that_would_forget_its_old_backups() {
    let mut state = cluster(FORMAT);
    state.apply_all([rule(7, &[]), own("a", 8)]);
    let refusal = state.apply(&own("a", 0)).unwrap_err().to_string();
    assert!(refusal.contains("would forget its old backups"), "{refusal}");
    state.apply_all([
        own("a", 7),
        own("a", 0),
        own("a", 8),
        rule(7, &["a"]),
        own("a", 0),
    ]);
    assert_eq!(state.backups.schedules, []);
}

#[test]
fn impossible_schedules_are_refused_with_their_cause() {
    let (mut state, daily) = (cluster(FORMAT), json!({ "daily": 1 }));
    let times = [
        "24:00", "02:60", "2", "2:5", "-1:00", "+2:00", "002:00", "02:00:00", "", "é:é",
    ];
    let times = times.map(|at| (daily.clone(), json!({ "at": at }), "00:00 to 23:59"));
    let others = [
        (daily.clone(), json!({ "every": 59 }), "one minute"),
        (daily.clone(), json!({ "every": 604_801 }), "seven days"),
        (daily.clone(), json!({ "every": 60, "at": "2:00" }), "only one"),
        (daily.clone(), json!({ "zone": "" }), "time zone"),
        (json!({ "hourly": 1 }), json!({ "at": "2:00" }), "once a day"),
        (json!({}), json!({ "at": "2:00" }), "how many"),
        (json!({ "last": 3 }), json!({}), "say when"),
    ];
    for (keep, when, cause) in times.into_iter().chain(others) {
        for wrong in [
            json!({ "schedule": { "job": job("a"), "keep": keep, "when": when } }),
            json!({ "rule": { "location": "/nas", "keep": keep, "when": when } }),
        ] {
            let said = state.apply(&command(wrong)).unwrap_err().to_string();
            assert!(said.contains(cause), "{when}: {said}");
        }
    }
    assert_eq!(
        state.apply(&rule(1, &["typo"])),
        Err(Refused::NoVm("typo".into()))
    );
    assert_eq!(state, cluster(FORMAT));
}

#[test]
fn what_older_nodes_cannot_read_waits_for_format_21() {
    let schedule = |keep: Value, when: Value| {
        command(json!({ "schedule": { "job": job("a"), "keep": keep, "when": when } }))
    };
    for new in [
        rule(1, &[]),
        command(json!({ "since": 1 })),
        schedule(json!({ "monthly": 1 }), json!({})),
        schedule(json!({ "daily": 1, "last": 1 }), json!({})),
        schedule(json!({ "daily": 1 }), json!({ "zone": "UTC" })),
    ] {
        assert_eq!(cluster(20).apply(&new), Err(Refused::too_new()));
        cluster(21).apply(&new).unwrap();
    }
    cluster(20).apply(&own("a", 1)).unwrap();
}
