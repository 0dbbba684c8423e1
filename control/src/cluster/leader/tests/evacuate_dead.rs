//! Tests evacuation while other disks are dead or full: every replica that can move does, without waiting for the
//! others.

use super::*;

/// What the leader observes if everything except these disks is in service.
fn without(state: &State, dead: &[u128]) -> ObservedState {
    let mut observed = observed(state, &alive(state.nodes.len() as u64));
    observed.online.retain(|disk| !dead.contains(&disk.0.0));
    observed
}

/// Plans and applies commands for several rounds, while the owners heal what they can.
fn run_rounds(state: &mut State, dead: &[u128]) {
    for _ in 0..9 {
        for command in plan(state, &without(state, dead)) {
            state.apply(&command).unwrap();
            state.check().unwrap();
        }
        heal_but(state, dead);
    }
}

/// Whether anything on a disk that is being emptied can move.
fn can_be_emptied(state: &State, disk: u128, dead: &[u128]) -> bool {
    let observed = without(state, dead);
    can_evacuate(state, Disk(DiskUuid(disk)), &observed.online, &observed.usage)
}

/// Only two disks are left for two copies. The replica that is being created is on a disk that is then removed as well,
/// and has to be kept.
#[test]
fn a_new_replica_is_not_given_up_in_favour_of_one_on_a_dead_disk() {
    let mut state = with_volume(2, Some(2));
    leave(&mut state, 10);
    state.apply_all(plan(&state, &without(&state, &[])));
    mark_stale(&mut state, &[10], false);
    leave(&mut state, 11);
    run_rounds(&mut state, &[10]);
    assert!(chunks_on(&state, &[10]).is_empty());
    for slots in &state.volumes["v"].chunks {
        assert_eq!(
            count_copies(&state, slots, Disk(DiskUuid(0)), &without(&state, &[10]).online),
            2
        );
    }
}

#[test]
fn a_replica_that_waits_for_a_dead_disk_does_not_count_as_moving() {
    let mut state = with_volume(2, Some(1));
    leave(&mut state, 10);
    state.apply_all(plan(&state, &without(&state, &[])));
    let dead = [20, 21];
    assert!(can_be_emptied(&state, 10, &[]) && can_be_emptied(&state, 10, &dead));
    mark_stale(&mut state, &dead, false);
    heal_but(&mut state, &dead);
    leave(&mut state, 11);
    assert_eq!(plan(&state, &without(&state, &dead)), []);
    assert!(!can_be_emptied(&state, 10, &dead) && !can_be_emptied(&state, 11, &dead));
    assert!(can_be_emptied(&state, 10, &[]), "the second copy can be rebuilt");
}

#[test]
fn a_dead_disk_with_the_only_copy_does_not_block_the_other_disks_of_a_drained_node() {
    let mut state = cluster(3);
    volume_of(&mut state, "v", 1, Some(2));
    drain(&mut state, 1);
    let on_dead = chunks_on(&state, &[10]);
    assert!(!on_dead.is_empty() && !chunks_on(&state, &[11]).is_empty());
    run_rounds(&mut state, &[10]);
    assert!(chunks_on(&state, &[11]).is_empty());
    assert_eq!(chunks_on(&state, &[10]), on_dead);
    assert!(!can_be_emptied(&state, 10, &[10]));
    run_rounds(&mut state, &[]);
    assert!(chunks_on(&state, &[10]).is_empty(), "the disk is back in service");
}

/// If the disk's node is down when the last replica has moved, the node has not deleted the old replicas yet. Without a
/// record, the disk would later be refused because of them.
#[test]
fn the_disks_of_a_drained_node_stay_in_the_state_until_they_are_used_again() {
    for dead in [&[][..], &[10, 11]] {
        let mut state = with_volume(4, Some(2));
        drain(&mut state, 1);
        run_rounds(&mut state, dead);
        assert!(chunks_on(&state, &[10, 11]).is_empty());
        let (node, on) = (NodeId(1), false);
        state.apply(&Command::Drain { node, on }).unwrap();
        assert!(
            [10, 11]
                .iter()
                .all(|disk| state.usable(DiskUuid(*disk)).is_some())
        );
    }
    // Once the draining has ended, an emptied disk is forgotten if its node is running, which then opens it again.
    let (mut state, disk) = (cluster(4), Disk(DiskUuid(10)));
    let record = state.disks.get_mut(&disk).unwrap();
    (record.out, record.drained) = (true, true);
    assert_eq!(plan(&state, &without(&state, &[10])), []);
    let forget = Command::ForgetDisk { disk: disk.0 };
    assert_eq!(plan(&state, &without(&state, &[])), [forget]);
}

/// The leader remembers how full the disks were before. The status that users read does not.
#[test]
fn only_the_last_report_decides_whether_a_disk_has_room() {
    let mut state = with_volume(3, Some(2));
    let disk = leave(&mut state, 10);
    let mut seen = observed(&state, &alive(3));
    for (used, has_room) in [(97, false), (93, true), (96, false), (89, true)] {
        let mut asked = observed(&state, &alive(3));
        for usage in [&mut seen.usage, &mut asked.usage] {
            state
                .disks
                .keys()
                .for_each(|disk| usage.update(*disk, 100, 100 - used));
        }
        assert_eq!(!plan(&state, &seen).is_empty(), has_room, "{used} %");
        assert_eq!(
            can_evacuate(&state, Disk(disk), &asked.online, &asked.usage),
            has_room,
            "{used} %"
        );
    }
}
