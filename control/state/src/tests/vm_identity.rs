//! Renaming, protection, and restores over a VM.

use serde_json::json;

use crate::fixtures::{DISK, Fixture, create_volume, define_vm, run_vm};
use crate::{Command, DefinitionDigest, Keep, VmCommand, VmLabels, VmOptions};

fn with_vm(protected: bool) -> Fixture {
    let (mut fixture, labels) = (
        Fixture::new(),
        VmLabels {
            protected,
            tags: Vec::new(),
        },
    );
    fixture
        .run(&define_vm(
            "a",
            &["v"],
            VmOptions {
                labels,
                ..Default::default()
            },
            1,
        ))
        .unwrap();
    fixture
}

fn rename(from: &str, to: &str) -> Command {
    Command::Vm(
        from.into(),
        VmCommand::Rename {
            to: to.into(),
            of: DefinitionDigest::of("{}"),
            definition: "{}".into(),
        },
    )
}

fn begin(snapshot: &str, generation: u64) -> Command {
    Command::Vm(
        "a".into(),
        VmCommand::BeginRestore {
            snapshot: snapshot.into(),
            generation,
            volumes: vec!["v".into()],
        },
    )
}

/// A node drops its unsaved copy of a TPM when the lineage of the TPM's volume changes.
#[test]
fn a_restore_changes_the_lineage_of_its_own_volumes_only() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.run(&create_volume("tpm", vec![vec![DISK]])).unwrap();
    fixture
        .run(&define_vm("a", &["v", "tpm"], Default::default(), 1))
        .unwrap();
    let lineages = |fixture: &Fixture| ["v", "tpm"].map(|name| fixture.state.lineage(name).unwrap());
    let first = lineages(&fixture);
    fixture.restore("v", "s", false).unwrap();
    let second = lineages(&fixture);
    fixture.attach("tpm");
    fixture.take("tpm", "undo").unwrap();
    fixture.run(&begin("undo", 1 << 20)).unwrap();
    fixture.restore("tpm", "undo", false).unwrap();
    let third = lineages(&fixture);
    assert!(first[0] != second[0] && second[0] != third[0]);
    assert_eq!([second[1], third[1]], [first[1]; 2]);
}

#[test]
fn an_upgrade_keeps_the_lineage() {
    let mut fixture = with_vm(false);
    fixture.state.format = 22;
    fixture.state.volume_mut("v").unwrap().instance = 77;
    assert_eq!(fixture.state.lineage("v"), Some(77));
    fixture.run(&Command::UseFormat { format: 23 }).unwrap();
    assert_eq!(fixture.state.lineage("v"), Some(77));
}

#[test]
fn a_protected_vm_is_neither_deleted_nor_overwritten() {
    for command in [begin("undo", 5), Command::DeleteVm { name: "a".into() }] {
        assert_eq!(
            [false, true].map(|protected| with_vm(protected).run(&command).is_ok()),
            [true, false]
        );
    }
}

#[test]
fn a_partly_restored_vm_keeps_its_way_back_and_does_not_start() {
    for goes_back in [false, true] {
        let (mut fixture, start) = (with_vm(false), run_vm("a", true, None));
        let end = |generation| Command::Vm("a".into(), VmCommand::EndRestore { generation, time: 0 });
        fixture.take("v", "undo").unwrap();
        fixture
            .run(&begin("undo", 5))
            .and(fixture.run(&begin("undo", 6)))
            .unwrap();
        for refused in [&start, &rename("a", "b"), &end(5), &begin("other", 7)] {
            fixture.run(refused).unwrap_err();
        }
        fixture.take("v", "torn").unwrap_err();
        fixture.delete("v", "undo");
        match goes_back {
            true => fixture.restore("v", "undo", false).unwrap(),
            false => fixture.run(&end(6)).unwrap(),
        }
        fixture.run(&start).unwrap();
    }
}

#[test]
fn the_way_back_is_kept_for_seven_days_from_the_end_of_a_restore() {
    const DAY: u64 = 24 * 3600;
    let mut fixture = with_vm(false);
    for name in ["other", "undo"] {
        fixture.take_for("v", name, Keep::Until(7 * DAY)).unwrap();
    }
    fixture.run(&begin("undo", 5)).unwrap();
    let end = VmCommand::EndRestore {
        generation: 5,
        time: 8 * DAY,
    };
    fixture.run(&Command::Vm("a".into(), end)).unwrap();
    let keep = |name| fixture.state.volumes["v"].past.snapshot(name).unwrap().keep;
    assert_eq!(["other", "undo"].map(keep), [7 * DAY, 15 * DAY].map(Keep::Until));
}

#[test]
fn a_renamed_vm_keeps_its_schedules_and_inherits_those_of_its_new_name() {
    let mut fixture = with_vm(false);
    fixture.run(&define_vm("b", &[], Default::default(), 2)).unwrap();
    for (name, location, daily) in [("a", "/x", 1), ("b", "/x", 2), ("b", "/y", 3)] {
        let schedule =
            json!({ "job": { "name": name, "vm": true, "location": location }, "keep": { "daily": daily } });
        for command in [
            json!({ "connect": { "location": location, "password": "p" } }),
            json!({ "schedule": schedule }),
        ] {
            fixture
                .run(&Command::Backups(serde_json::from_value(command).unwrap()))
                .unwrap();
        }
    }
    fixture.run(&rename("a", "b")).unwrap_err();
    fixture
        .run(&Command::DeleteVm { name: "b".into() })
        .and(fixture.run(&rename("a", "b")))
        .unwrap();
    let schedules = fixture
        .state
        .backups
        .schedules
        .iter()
        .map(|one| (&*one.job.name, one.keep.daily));
    assert_eq!(
        (Vec::from_iter(schedules), fixture.state.vm_using("v")),
        (vec![("b", 1), ("b", 3)], Some("b"))
    );
}
