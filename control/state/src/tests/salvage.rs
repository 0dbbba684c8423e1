//! What keeps an old copy. The simulator of salvage checks the data.

use unibody_dataplane::config::Change;
use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};

use crate::fixtures::{Fixture, add_disk, attach, create_volume, disk_up, named, numbered_node};
use crate::planner::{ObservedState, evacuate};
use crate::{AbsentDisk, Command, Disk, FORMAT, NodeId, Refused, SalvageCommand, SnapshotCommand, State};

const A: DiskUuid = DiskUuid(1);
const B: DiskUuid = DiskUuid(2);
const C: DiskUuid = DiskUuid(3);

/// A chunk that is in sync on A, and stale on B.
fn degraded(format: u32, no_space: bool) -> State {
    let mut state = State::default();
    for n in 1..=3 {
        state.apply_all([
            numbered_node(n, 0),
            add_disk(DiskUuid(n.into()), NodeId(n), &n.to_string()),
        ]);
    }
    state.apply_all([
        Command::UseFormat { format },
        create_volume("v", vec![vec![A, B]]),
        attach("v", NodeId(3), 0),
    ]);
    state.owner_proposes(
        "v",
        Change::MarkInSync {
            disk: B,
            chunks: vec![0],
            boot: BootId(5),
            power: PowerId(5),
        },
    );
    state.miss_write("v", B, vec![0], no_space);
    state
}

fn plan(state: &mut State, online: &[DiskUuid], lost: &[DiskUuid]) {
    let [online, lost] = [online, lost].map(|disks| disks.iter().copied().map(Disk).collect());
    let observed = ObservedState {
        online,
        lost,
        ..ObservedState::default()
    };
    (0..2).for_each(|_| state.apply_all(evacuate::plan(state, &observed)));
}

fn keeps_b(state: &State) -> bool {
    let found = degraded(FORMAT, false).volumes["v"].replicas_on(B).collect();
    state.disks.contains_key(&Disk(B)) && state.orphans(B, found).is_empty()
}

#[test]
fn a_full_disk_keeps_its_stale_replica_while_there_is_no_other() {
    let mut state = degraded(FORMAT, true);
    plan(&mut state, &[B, C], &[]);
    assert!(keeps_b(&state));
    plan(&mut state, &[A, B, C], &[]);
    assert!(!keeps_b(&state));
}

#[test]
fn a_reassigned_replica_and_its_node_stay_until_the_successor_is_in_sync() {
    let mut state = degraded(FORMAT, false);
    plan(&mut state, &[A, C], &[B]);
    assert!(!state.has_replicas(B) && keeps_b(&state));
    let remove = Command::RemoveNode { node: NodeId(2) };
    assert!(
        state
            .apply(&remove)
            .unwrap_err()
            .to_string()
            .contains("older copy")
    );
    state.rebuild("v", C, vec![0]);
    assert!(!keeps_b(&state));
    state.apply_all([remove]);
}

#[test]
fn a_replica_that_moves_back_goes_on_with_its_old_copy() {
    let mut state = degraded(FORMAT, false);
    plan(&mut state, &[A, C], &[B]);
    plan(&mut state, &[A, B], &[C]);
    state.owner_proposes(
        "v",
        Change::StartRebuild {
            disk: B,
            chunks: vec![0],
        },
    );
    assert!(state.volumes["v"].chunks[0][1].is_old() && keeps_b(&state));
    state.check().unwrap();
}

/// Otherwise its owner would adopt a block that the resync has torn.
#[test]
fn an_old_copy_counts_as_begun_after_its_slot_has_moved() {
    let mut state = degraded(FORMAT, false);
    state.owner_proposes(
        "v",
        Change::StartRebuild {
            disk: B,
            chunks: vec![0],
        },
    );
    plan(&mut state, &[A, C], &[B]);
    assert!(!state.has_replicas(B));
    state.apply_all([Command::DiskOut { disk: A, lost: true }]);
    assert!(state.volumes["v"].has_replica(|slot| slot.disk.0 == B && slot.begun));
}

#[test]
fn logs_of_older_formats_give_a_chunk_up_as_before() {
    for (format, keeps) in [(18, false), (19, true)] {
        let mut state = degraded(format, false);
        state.apply_all([Command::DiskOut { disk: A, lost: true }]);
        assert_eq!(keeps_b(&state), keeps);
    }
}

#[test]
fn a_salvage_is_refused_if_the_newer_disk_has_returned() {
    let mut state = degraded(FORMAT, false);
    let absent = vec![AbsentDisk { disk: A, boot: 0 }];
    let serve = Command::Salvage(named(&state, "v"), SalvageCommand::Serve { absent, salt: 1 });
    state.clone().apply(&serve).unwrap();
    state.apply_all([disk_up(A, 9, Default::default())]);
    assert_eq!(state.apply(&serve), Err(Refused::DiskMovedOn(Disk(A))));
}

/// Otherwise a restored state would serve the old data without a question.
#[test]
fn the_stamp_tells_that_data_is_withheld() {
    let mut state = degraded(FORMAT, false);
    let before = state.volumes["v"].stamp.digest;
    state.apply_all([Command::DiskOut { disk: A, lost: true }]);
    assert_ne!(state.volumes["v"].stamp.digest, before);
}

#[test]
fn a_dead_disk_that_would_displace_its_successor_is_named() {
    let mut state = degraded(FORMAT, false);
    state.apply_all([add_disk(C, NodeId(2), "2")]);
    plan(&mut state, &[A, C], &[B]);
    state.owner_proposes(
        "v",
        Change::StartRebuild {
            disk: C,
            chunks: vec![0],
        },
    );
    assert_eq!(state.absent_heir(Disk(A), |disk| disk.0 == C), Some(Disk(B)));
    assert_eq!(state.absent_heir(Disk(A), |disk| disk.0 != A), None);
}

#[test]
fn a_kept_base_waits_for_a_salvage_only_while_a_clone_would_go_back() {
    for (steps, is_withheld) in [
        ("early stale lose", true),
        ("early stale delete lose", false),
        ("early stale lose delete", false),
        ("early stale late delete lose", true),
        ("early stale late delete lose delete-late", false),
    ] {
        let mut fixture = Fixture::new();
        fixture.state.apply_all([
            add_disk(B, NodeId::LOCAL, "b"),
            add_disk(C, NodeId::LOCAL, "c"),
            create_volume("m", vec![vec![B, C]]),
        ]);
        fixture.attach("m");
        let (boot, power) = (BootId(5), PowerId(5));
        fixture.state.owner_proposes(
            "m",
            Change::MarkInSync {
                disk: B,
                chunks: vec![0],
                boot,
                power,
            },
        );
        for step in steps.split(' ') {
            match step {
                "stale" => fixture.state.miss_write("m", B, vec![0], false),
                "lose" => fixture.run(&Command::DiskOut { disk: C, lost: true }).unwrap(),
                "delete" => fixture.delete_volume("m").unwrap(),
                "delete-late" => fixture.delete_volume("late").unwrap(),
                name => {
                    fixture.take("m", name).unwrap();
                    let clone = SnapshotCommand::Clone {
                        name: name.into(),
                        base: named(&fixture.state, "m"),
                        version: fixture.version("m", name),
                        until: None,
                        instance: 3,
                        chunks: vec![vec![A, B]],
                    };
                    fixture.apply(clone).unwrap();
                }
            }
        }
        let mut volumes = fixture.state.volumes.values();
        assert_eq!(
            volumes.any(|volume| volume.salvage.is_open()),
            is_withheld,
            "{steps}"
        );
    }
}

#[test]
fn the_name_of_a_kept_base_is_quoted_for_a_shell() {
    assert_eq!(["#2", "web"].map(crate::shell_word), ["'#2'", "web"]);
}
