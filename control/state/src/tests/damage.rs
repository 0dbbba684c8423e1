//! Which reports of damage are recorded, and what ends them.

use unibody_dataplane::mirror::Damage;

use crate::fixtures::{DISK, Fixture, define_vm, named};
use crate::*;

fn report(fixture: &mut Fixture, name: &str, offset: u64, snapshot: Option<&str>) -> bool {
    let version = snapshot.map(|snapshot| fixture.version("v", snapshot).version());
    let snapshots = version.zip(version);
    let command = fixture.state.record_of_damage(name, Damage { offset, snapshots });
    command.is_some_and(|command| fixture.run(&command).is_ok())
}

#[test]
fn damage_is_recorded_once_and_not_for_snapshots_that_expire() {
    let mut fixture = Fixture::new();
    fixture.take_for("v", "expiring", Keep::Until(9)).unwrap();
    fixture.take("v", "lasting").unwrap();
    assert!(!report(&mut fixture, "v", 0, Some("expiring")));
    assert!(report(&mut fixture, "v", 0, Some("lasting")) && !report(&mut fixture, "v", 0, None));
    let recorded = (1..100).filter(|extent| report(&mut fixture, "v", extent << 16, None));
    assert_eq!(recorded.count(), DAMAGED_MAX - 1);
    let acknowledge = Command::Salvage(named(&fixture.state, "v"), SalvageCommand::Acknowledge);
    fixture.run(&acknowledge).unwrap();
    assert!(!fixture.state.volumes["v"].is_damaged());
}

#[test]
fn a_restore_ends_the_damage_only_of_the_volumes_that_it_has_written() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.clone_of("v", "s", "w").unwrap();
    assert!(report(&mut fixture, "v", 0, None) && report(&mut fixture, "w", 0, None));
    let (snapshot, generation, volumes) = ("s".into(), 7, vec!["w".into()]);
    let begin = VmCommand::BeginRestore {
        snapshot,
        generation,
        volumes,
    };
    fixture.state.apply_all([
        define_vm("a", &["v", "w"], VmOptions::default(), 1),
        Command::Vm("a".into(), begin),
    ]);
    let damaged = |state: &State| ["v", "w"].map(|name| state.volumes[name].is_damaged());
    assert_eq!(damaged(&fixture.state), [true, true]);
    fixture.state.apply_all([Command::Vm(
        "a".into(),
        VmCommand::EndRestore { generation, time: 1 },
    )]);
    assert_eq!(damaged(&fixture.state), [true, false]);
}

#[test]
fn a_recovery_point_has_the_damage_of_its_bases_until_it_is_mended() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.clone_of("v", "s", "w").unwrap();
    fixture.take("w", "point").unwrap();
    let point = RecoveryPoint {
        snapshots: [("w".into(), "point".into())].into(),
        ..RecoveryPoint::default()
    };
    for offset in [0, 1 << 16] {
        assert!(fixture.state.is_ready(&point));
        assert!(report(&mut fixture, "v", offset, Some("s")));
        assert!(!fixture.state.is_ready(&point));
        let mended = Command::Salvage(named(&fixture.state, "w"), SalvageCommand::Acknowledge);
        fixture.run(&mended).unwrap();
    }
    assert!(fixture.state.is_ready(&point) && fixture.state.volumes["v"].is_damaged());
}

#[test]
fn a_reader_of_an_expiring_snapshot_reports_damage_only_for_a_backup() {
    let mut fixture = Fixture::new();
    for (snapshot, is_recorded) in [("before-restore-1", false), ("backup-1", true)] {
        fixture.take_for("v", snapshot, Keep::Until(9)).unwrap();
        let reader = SnapshotCommand::Clone {
            name: snapshot.into(),
            base: named(&fixture.state, "v"),
            version: fixture.version("v", snapshot),
            until: Some(9),
            instance: 3,
            chunks: vec![vec![DISK]],
        };
        fixture.apply(reader).unwrap();
        assert_eq!(report(&mut fixture, snapshot, 0, None), is_recorded);
        assert_eq!(fixture.state.volumes["v"].is_damaged(), is_recorded);
    }
}

/// Nodes of an older version could not read such an entry of the log.
#[test]
fn a_command_needs_its_format_also_within_a_task() {
    let (task, number) = ("t".into(), 1);
    let rename = Command::Standby("a".into(), StandbyCommand::Rename("b".into()));
    assert_eq!(
        Attempt { task, number }.bind(0, rename).format(),
        FORMAT_WITH_ANCESTRY
    );
}
