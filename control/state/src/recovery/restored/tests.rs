//! A backup of the state meets the disks of a later one.

use unibody_dataplane::config::Change;
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, PowerId};

use super::*;
use crate::fixtures::{DISK, Fixture, add_disk, create_vm, create_volume, named, task_order};
use crate::{Attempt, Command, Keep, NodeId, ReplicaState, TaskOutcome, TaskStep};

/// What a disk has recorded that has followed this state.
fn contents(state: &State, disk: DiskUuid) -> (Disk, DiskContents) {
    let mut contents = DiskContents::default();
    contents
        .seals
        .extend((1..state.next_volume).map(|id| (VolumeId(id), Generation::LAST)));
    for volume in state.volumes.values() {
        contents
            .seals
            .insert(VolumeId(volume.id), Generation(volume.generation));
        contents.stamps.insert(VolumeId(volume.id), volume.stamp);
        let standings = standing::of_chunks(volume, &[0], disk).into_iter();
        contents
            .replicas
            .extend(standings.map(|(chunk, standing)| (chunk, Some(standing))));
    }
    contents.replicas.sort();
    (Disk(disk), contents)
}

fn meet(mut state: State, disks: &[(Disk, DiskContents)]) -> State {
    for (_, contents) in disks {
        state.apply_all(
            contents
                .hold(&state, &state)
                .into_iter()
                .chain(contents.skip_numbers(&state)),
        );
    }
    for name in state.volumes.counts().held.clone().values() {
        let reports = disks
            .iter()
            .map(|(disk, contents)| contents.report(*disk, &state.volumes[name]))
            .collect();
        state.apply_all([Command::Restored(RestoredCommand::Report(
            named(&state, name),
            reports,
        ))]);
    }
    state.check().and(state.check_counts()).unwrap();
    state
}

/// Plays the steps, and restores the state of the step `backup`.
fn after(steps: &str) -> State {
    play(steps).0
}

/// The same, and the newest state.
fn play(steps: &str) -> (State, State) {
    let (mut fixture, mut backup) = (Fixture::new(), State::default());
    for step in steps.split(' ') {
        match step {
            "backup" => backup = fixture.state.clone(),
            "attach" => fixture.attach("v"),
            "take" => fixture.take("v", "s").unwrap(),
            "take-expiring" => fixture.take_for("v", "s", Keep::Until(9)).unwrap(),
            "delete-snapshot" => fixture.delete("v", "s"),
            "restore" => fixture.restore("v", "s", false).unwrap(),
            "sweep" => fixture.sweep("v"),
            "clone" => fixture.clone_of("v", "s", "w").unwrap(),
            "clone-again" => {
                fixture.attach("w");
                fixture
                    .take("w", "t")
                    .and_then(|()| fixture.clone_of("w", "t", "x"))
                    .unwrap();
            }
            "use-clone" => fixture.state.apply_all([create_vm("vm", "{}", 1, &["w"])]),
            "delete-vm" => fixture.state.apply_all([Command::DeleteVm { name: "vm".into() }]),
            "delete-clone" => fixture.delete_volume("w").unwrap(),
            "delete" => fixture.delete_volume("v").unwrap(),
            "grow" => fixture.state.apply_all([Command::ResizeVolume {
                name: "v".into(),
                size: 33 << 20,
                chunks: Vec::new(),
            }]),
            _ => panic!("{step}"),
        }
    }
    (meet(backup, &[contents(&fixture.state, DISK)]), fixture.state)
}

fn mismatch(state: &State, name: &str) -> Option<Mismatch> {
    state.volumes[name]
        .held
        .as_ref()
        .map(|held| held.mismatch.unwrap())
}

#[test]
fn a_volume_goes_on_only_if_the_backup_reads_its_records_right() {
    use Mismatch::{Deleted, History};
    for (steps, expected) in [
        ("backup attach", None),
        ("backup take clone delete-clone", None),
        ("take backup delete-snapshot", None),
        ("take backup clone", None),
        ("take clone backup delete-snapshot delete-clone", None),
        ("take restore backup delete-snapshot", None),
        ("take backup restore sweep", None),
        ("take backup restore", Some(History)),
        ("take restore backup restore", Some(History)),
        ("backup take clone", Some(History)),
        ("take-expiring backup clone", Some(History)),
        ("backup delete", Some(Deleted)),
    ] {
        let (restored, newest) = play(steps);
        assert_eq!(mismatch(&restored, "v"), expected, "{steps}");
        // The newest state is put back.
        let mut disk = contents(&newest, DISK);
        disk.1.stamps.extend(
            expected
                .is_none()
                .then(|| (VolumeId(1), restored.volumes["v"].stamp)),
        );
        assert!(!meet(newest, &[disk]).is_held("v"), "{steps}");
    }
}

#[test]
fn later_stamps_of_a_restored_state_leave_out_deleted_clones() {
    assert_newest_state_knows_later_stamp("take clone backup delete-snapshot delete-clone");
}

#[test]
fn later_stamps_of_a_restored_state_count_clones_that_are_kept_as_bases() {
    assert_newest_state_knows_later_stamp("take clone clone-again use-clone backup delete-vm delete-clone");
}

fn assert_newest_state_knows_later_stamp(steps: &str) {
    let (mut restored, newest) = play(steps);
    restored.apply_all([Command::ResizeVolume {
        name: "v".into(),
        size: 33 << 20,
        chunks: Vec::new(),
    }]);
    let mut disk = contents(&newest, DISK);
    disk.1.stamps.insert(VolumeId(1), restored.volumes["v"].stamp);
    assert!(!meet(newest, &[disk]).is_held("v"));
}

#[test]
fn what_the_stamp_proves_is_adopted() {
    assert_eq!(after("backup grow").volumes["v"].size, 33 << 20);
    // Later writes may lie in the epochs that the fork skips.
    assert_eq!(after("take restore backup sweep").volumes["v"].past.forks, []);
    let state = after("take clone backup delete");
    assert!(state.volumes["#1"].past.kept && !state.is_held("w"));
    let is_doubtful = |steps| after(steps).volumes["v"].past.retained[0].doubtful;
    assert!(is_doubtful("take backup delete-snapshot") && !is_doubtful("take backup attach"));
}

#[test]
fn forks_that_were_kept_for_stale_replicas_are_swept_again() {
    let (_, mut backup) = play("backup take restore delete-snapshot");
    let volume = backup.volume_mut("v").unwrap();
    volume.swept(volume.past.unswept.unwrap(), true);
    assert!(volume.salvage.keeps_forks && volume.past.unswept.is_none());
    let (_, newest) = play("backup take restore delete-snapshot grow");
    assert!(
        meet(backup, &[contents(&newest, DISK)]).volumes["v"]
            .past
            .unswept
            .is_some()
    );
}

#[test]
fn a_clone_is_held_back_once_its_base_was_served_without_it() {
    let mut fixture = Fixture::new();
    let backup = fixture.state.clone();
    fixture.take("v", "s").unwrap();
    fixture.clone_of("v", "s", "w").unwrap();
    let (disk, mut recorded) = contents(&fixture.state, DISK);
    let mut restored = meet(backup, &[(disk, recorded.clone())]);
    assert!(!meet(fixture.state.clone(), &[(disk, recorded.clone())]).is_held("w"));
    restored.apply_all([Command::Restored(RestoredCommand::Accept(
        named(&restored, "v"),
        9,
    ))]);
    assert!(!restored.is_held("v") && restored.volumes["v"].instance != fixture.state.volumes["v"].instance);
    recorded.stamps.insert(VolumeId(1), restored.volumes["v"].stamp);
    let why = meet(fixture.state, &[(disk, recorded)]).why_held("w").unwrap();
    assert!(
        why.contains("its base v") && why.contains("volume salvage w"),
        "{why}"
    );
}

#[test]
fn a_replica_that_went_back_with_the_state_is_stale_if_it_has_missed_an_owner_that_wrote() {
    let [a, b] = [1, 2].map(DiskUuid);
    let mut fixture = Fixture::new();
    fixture.state.apply_all([
        add_disk(b, NodeId::LOCAL, "b"),
        create_volume("m", vec![vec![a, b]]),
    ]);
    fixture.attach("m");
    let backup = fixture.state.clone();
    fixture.attach("m");
    let mut disks = [contents(&backup, a), contents(&fixture.state, b)];
    // A new owner changes no standing.
    disks[1].1.replicas = contents(&backup, b).1.replicas;
    let in_sync = |disks: &[_]| {
        let state = meet(backup.clone(), disks);
        let slots = state.volumes["m"].chunks[0].iter();
        Vec::from_iter(
            slots
                .filter(|slot| slot.state == ReplicaState::InSync)
                .map(|slot| slot.disk.0),
        )
    };
    assert_eq!(
        in_sync(&disks),
        [a, b],
        "the owner may only have waited for the first disk"
    );
    let volume = &fixture.state.volumes["m"];
    disks[1].1.writers.insert(VolumeId(volume.id), volume.generation);
    assert_eq!(in_sync(&disks), [b]);
    // Equal replicas can have different standings.
    disks[1].1.replicas[0].1 = None;
    assert_eq!(in_sync(&disks), [b]);
}

#[test]
fn a_replica_that_has_missed_a_stamp_is_never_the_source() {
    let [a, b, c] = [1, 2, 3].map(DiskUuid);
    let mut fixture = Fixture::new();
    fixture.state.apply_all([
        add_disk(b, NodeId::LOCAL, "b"),
        add_disk(c, NodeId::LOCAL, "c"),
        create_volume("m", vec![vec![a, b]]),
    ]);
    fixture.attach("m");
    let backup = fixture.state.clone();
    fixture.state.miss_write("m", a, vec![0], false);
    // The node of the second disk lags, and has recorded no new standing.
    let mut disks = [
        contents(&backup, a),
        contents(&fixture.state, b),
        contents(&fixture.state, c),
    ];
    disks[1].1.replicas = contents(&backup, b).1.replicas;
    let state = meet(backup.clone(), &disks);
    let slots = state.volumes["m"].chunks[0]
        .iter()
        .map(|slot| (slot.disk.0, slot.state));
    assert_eq!(
        Vec::from_iter(slots),
        [(b, ReplicaState::InSync), (a, ReplicaState::Stale)]
    );
    // Its replica has moved to a disk that the backup does not know.
    disks[1].1.replicas.clear();
    assert_eq!(
        mismatch(&meet(backup.clone(), &disks), "m"),
        Some(Mismatch::Replicas)
    );
    // The first disk knows that it is stale. A salvage keeps its replica, which a new incarnation would replace.
    disks[0] = contents(&fixture.state, a);
    let mut state = meet(backup, &disks);
    state.apply_all([Command::Restored(RestoredCommand::Accept(named(&state, "m"), 9))]);
    let (replica, is_in_sync) = state.volumes["m"].replica(0, Disk(a)).unwrap();
    assert_eq!((replica.incarnation, is_in_sync), (1, true));
}

/// A volume `m` on the first two of three disks, which has an owner.
fn mirrored() -> (Fixture, [DiskUuid; 3]) {
    let (mut fixture, [a, b, c]) = (Fixture::new(), [1, 2, 3].map(DiskUuid));
    fixture.state.apply_all([
        add_disk(b, NodeId::LOCAL, "b"),
        add_disk(c, NodeId::LOCAL, "c"),
        create_volume("m", vec![vec![a, b]]),
    ]);
    fixture.attach("m");
    (fixture, [a, b, c])
}

/// Records the boots of the replicas, as the owner does before the first write.
fn use_chunk(state: &mut State, disks: [DiskUuid; 2]) {
    for disk in disks {
        let (chunks, boot, power) = (vec![0], BootId(5), PowerId(5));
        state.owner_proposes(
            "m",
            Change::MarkInSync {
                disk,
                chunks,
                boot,
                power,
            },
        );
    }
}

#[test]
fn a_backup_from_before_the_first_use_of_a_chunk_does_not_create_a_missing_replica_empty() {
    let (mut fixture, [a, b, c]) = mirrored();
    let backup = fixture.state.clone();
    use_chunk(&mut fixture.state, [a, b]);
    // That has changed no seal, stamp or standing.
    let mut disks = [a, b, c].map(|disk| contents(&backup, disk));
    assert_eq!(meet(backup.clone(), &disks), backup);
    disks[0]
        .1
        .written
        .insert(VolumeId(backup.volumes["m"].id), vec![0]);
    disks[1].1.replicas.clear();
    assert!(!disks[0].1.is_ahead(&fixture.state.volumes["m"]));
    let state = meet(backup, &disks);
    let slots = state.volumes["m"].chunks[0].iter();
    assert_eq!(
        Vec::from_iter(slots.map(|slot| (slot.disk.0, slot.state))),
        [(a, ReplicaState::InSync), (b, ReplicaState::Stale)]
    );
    assert!(!state.is_held("m") && !disks[0].1.is_ahead(&state.volumes["m"]));
}

#[test]
fn an_old_copy_on_a_third_disk_is_kept() {
    for is_stamped in [false, true] {
        let (mut fixture, [a, b, c]) = mirrored();
        use_chunk(&mut fixture.state, [a, b]);
        fixture.state.miss_write("m", a, vec![0], false);
        let left = contents(&fixture.state, a).1.replicas;
        let Volume {
            id,
            generation,
            config,
            ..
        } = *fixture.state.volumes["m"];
        fixture.state.apply_all([Command::Move {
            name: "m".into(),
            generation,
            config,
            from: a,
            to: vec![(0, c)],
        }]);
        let backup = fixture.state.clone();
        fixture.attach("m");
        if is_stamped {
            fixture.take("m", "s").unwrap();
        }
        let mut disks = [a, b, c].map(|disk| contents(&fixture.state, disk));
        let kept = |disks: &[_]| meet(backup.clone(), disks).volumes["m"].old_copy(0, Disk(a));
        assert_eq!(kept(&disks), None, "the disk does not have it");
        disks[0].1.replicas.clone_from(&left);
        let copy = left
            .iter()
            .map(|(copy, _)| *copy)
            .find(|copy| copy.key.volume.0 == id);
        assert!(copy.is_some() && kept(&disks) == copy);
    }
}

#[test]
fn a_restored_task_deletes_no_volume_that_it_has_finished_since() {
    let attempt = |number| Attempt {
        task: "t".into(),
        number,
    };
    let mut state = Fixture::new().state;
    state.apply_all([
        attempt(0).step(0, TaskStep::Submit(task_order(0).into(), NodeId::LOCAL)),
        attempt(0).step(0, TaskStep::Begin(NodeId::LOCAL)),
        attempt(1).bind(0, create_volume("made", vec![vec![DISK]])),
    ]);
    let [mut lost, mut done] = [state.clone(), state.clone()];
    lost.apply_all([attempt(1).step(0, TaskStep::Lose(NodeId::LOCAL))]);
    done.apply_all([attempt(1).step(0, TaskStep::End(TaskOutcome::default()))]);
    let is_kept =
        |backup: &State, later| meet(backup.clone(), &[contents(later, DISK)]).is_later(VolumeId(2));
    assert!(is_kept(&state, &done) && is_kept(&lost, &done) && !is_kept(&lost, &state));
}

#[test]
fn a_deleted_base_is_kept_for_later_clones_until_an_operator_deletes_it() {
    let mut state = after("take backup clone delete");
    assert_eq!(state.volumes["#1"].past.retained.len(), 1);
    state.apply_all([Command::DeleteVolume { name: "#1".into() }]);
    assert!(state.volumes.is_empty());
}

#[test]
fn the_first_stamp_does_not_hide_what_unstamped_disks_know() {
    let mut state = crate::fixtures::state_with([DISK]);
    state.apply_all([Command::UseFormat { format: 18 }, Command::small_volume(DISK)]);
    let (_, mut recorded) = contents(&state, DISK);
    recorded.configs.insert(
        (VolumeId(1), unibody_dataplane::ids::LayerId(1)),
        state.volumes["v"].config + 1,
    );
    state.apply_all([Command::UseFormat { format: 19 }]);
    assert!(state.volumes["v"].stamp.is_set() && recorded.is_ahead(&state.volumes["v"]));
}

#[test]
fn a_restored_cluster_creates_nothing_until_all_disks_have_reported() {
    let (mut state, late) = (Fixture::new().state, DiskUuid(2));
    state.apply_all([add_disk(late, NodeId::LOCAL, "late")]);
    let mut cluster = State::default();
    cluster.apply_all([1, 2].map(|node| crate::fixtures::numbered_node(node, 0)));
    state.nodes = cluster.nodes;
    state.apply_all([Command::Restored(RestoredCommand::Hold(vec![(
        1,
        Stamp::default(),
    )]))]);
    let report = contents(&state, DISK).1.report(Disk(DISK), &state.volumes["v"]);
    state.apply_all([Command::Restored(RestoredCommand::Report(
        named(&state, "v"),
        vec![report],
    ))]);
    let refused = state.apply(&create_volume("new", vec![vec![DISK]])).unwrap_err();
    assert!(refused.to_string().contains("may know more") && state.is_held("v"));
    state.apply_all([crate::fixtures::disk_out(late)]);
    assert!(state.check_all_reported().is_ok() && !state.is_held("v"));
}
