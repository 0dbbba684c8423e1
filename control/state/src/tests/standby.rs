//! What a standby protects.

use serde_json::json;

use crate::fixtures::{Fixture, define_vm, named, run_vm, task_order};
use crate::*;

fn command(json: serde_json::Value) -> Command {
    serde_json::from_value(json).unwrap()
}

#[test]
fn a_recovery_point_stays_and_its_vm_neither_runs_nor_is_backed_up() {
    let mut fixture = Fixture::new();
    let advance = |snapshot| {
        command(
            json!({ "standby": ["web", { "advance": { "time": 1, "definition": "d", "snapshots": { "v": snapshot } } }] }),
        )
    };
    let follow = command(json!({ "standby": ["web", { "follow": { "repository": "/r", "lag_max": 9 } }] }));
    fixture.take("v", "s").unwrap();
    fixture.take_for("v", "expiring", Keep::Until(9)).unwrap();
    fixture.state.apply_all([
        define_vm("web", &["v"], VmOptions::default(), 1),
        command(json!({ "backups": { "connect": { "location": "/r", "password": "p" } } })),
        command(json!({ "backups": { "schedule": { "job": { "name": "web", "vm": true, "location": "/r" }, "keep": { "daily": 1 } } } })),
        run_vm("web", true, None),
    ]);
    assert!(fixture.run(&follow).is_err());
    fixture
        .state
        .apply_all([run_vm("web", false, None), follow, advance("s")]);
    assert!(fixture.state.backups.schedules[0].paused && fixture.run(&run_vm("web", true, None)).is_err());
    assert!(fixture.take("v", "torn").is_err() && fixture.take("v", "standby-1").is_ok());
    let mut started = fixture.state.clone();
    started.apply_all([Command::Standby(
        "web".into(),
        StandbyCommand::End { start: true },
    )]);
    assert!(started.vms["web"].spec.run);
    assert!(fixture.run(&advance("expiring")).is_err() && fixture.run(&advance("missing")).is_err());
    fixture
        .state
        .apply_all([Command::DeleteVm { name: "web".into() }]);
    let (volume, version) = (named(&fixture.state, "v"), fixture.version("v", "s"));
    for harmful in [
        define_vm("other", &["v"], VmOptions::default(), 1),
        Command::Snapshots(SnapshotCommand::DeleteVolume(volume.clone())),
        Command::Snapshots(SnapshotCommand::Delete { volume, version }),
    ] {
        assert!(
            fixture
                .run(&harmful)
                .unwrap_err()
                .to_string()
                .contains("standby web")
        );
        let mut ended = fixture.state.clone();
        ended.apply_all([
            Command::Standby("web".into(), StandbyCommand::End { start: false }),
            harmful,
        ]);
        assert!(!ended.backups.schedules[0].paused);
    }
}

#[test]
fn a_standby_has_one_task_at_a_time() {
    let mut state = Fixture::new().state;
    let begins = [("a", "web"), ("b", "web"), ("c", "db")].map(|(task, subject)| {
        let attempt = Attempt {
            task: task.into(),
            number: 0,
        };
        let order = TaskOrder {
            kind: STANDBY_TASK.into(),
            subject: subject.into(),
            ..task_order(0)
        };
        state.apply_all([attempt.step(0, TaskStep::Submit(order.into(), NodeId(1)))]);
        state.apply(&attempt.step(0, TaskStep::Begin(NodeId(1)))).is_ok()
    });
    assert_eq!(begins, [true, false, true]);
}
