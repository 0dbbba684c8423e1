//! Tests that random clusters are balanced again after disks were added or volumes deleted.

use std::collections::BTreeMap;

use proptest::prelude::*;
use unibody_dataplane::ids::DiskUuid;

use super::*;
use crate::{Command, NodeId, fixtures, planner};

/// Adds a node that is a failure domain. `sizes` has the sizes of its disks, in GiB.
fn add_node(state: &mut State, number: u64, sizes: &[u64]) {
    let add = fixtures::add_node(NodeId(number), &format!("n{number}"), "[::1]:1");
    state.apply(&add).unwrap();
    for gigabytes in sizes {
        add_disk(state, number, *gigabytes);
    }
}

/// A cluster in which each node is a failure domain. `nodes` has the sizes of each node's disks, in GiB.
pub(in crate::planner) fn cluster_of(nodes: &[Vec<u64>]) -> State {
    let mut state = State::default();
    for (number, sizes) in (1..).zip(nodes) {
        add_node(&mut state, number, sizes);
    }
    state
}

fn add_disk(state: &mut State, node: u64, gigabytes: u64) -> Disk {
    let disk = DiskUuid(state.disks.len() as u128 + 1);
    state.apply_all([fixtures::add_disk_of(disk, NodeId(node), "", gigabytes << 30)]);
    Disk(disk)
}

fn add_volume(state: &mut State, name: &str, count: u32, mirror: u32, owner: u64) {
    add_volume_of(state, name, count, mirror, owner, 1);
}

fn add_volume_of(state: &mut State, name: &str, count: u32, mirror: u32, owner: u64, stripe_width: u32) {
    let node = NodeId(owner);
    // An only copy would lie at its home, and never be spread.
    let near = (mirror > 1).then_some(node);
    let chunks = planner::plan_chunks_near(state, count, mirror, None, near, &BTreeSet::new()).unwrap();
    let create = fixtures::create_striped(name, stripe_width, chunks);
    state.apply_all([create, fixtures::attach(name, node, 0)]);
}

pub(in crate::planner) fn start_move(state: &mut State, shift: &Shift) {
    let volume = &state.volumes[&shift.volume];
    let add = Command::AddReplicas {
        name: shift.volume.clone(),
        generation: volume.generation,
        config: volume.config,
        from: shift.from.0,
        to: vec![(shift.chunk, shift.to.0)],
    };
    state.apply(&add).unwrap();
}

/// Rebuilds the new replica of a shift, as an owner does.
fn rebuild(state: &mut State, shift: &Shift) {
    state.rebuild(&shift.volume, shift.to.0, vec![shift.chunk]);
}

pub(in crate::planner) fn remove(state: &mut State, (name, chunk, disk): (String, u32, Disk)) {
    let volume = &state.volumes[&name];
    let remove = Command::RemoveReplicas {
        generation: volume.generation,
        config: volume.config,
        name,
        disk: disk.0,
        chunks: vec![chunk],
    };
    state.apply(&remove).unwrap();
}

fn in_sync(slot: &Replica) -> bool {
    slot.state == ReplicaState::InSync
}

/// Moves replicas until there is nothing left to move, at most `at_once` at a time, and checks every state in between.
/// Returns the number of moves.
fn balance(state: &mut State, fills: &DiskUsage, at_once: usize) -> usize {
    let mut moved = 0;
    loop {
        let shifts = plan(state, fills, at_once);
        assert_eq!(
            shifts,
            plan(state, fills, at_once),
            "equal states gave different plans"
        );
        if shifts.is_empty() {
            assert_eq!(moving(state), 0);
            return moved;
        }
        for shift in &shifts {
            start_move(state, shift);
        }
        assert_eq!(moving(state), shifts.len());
        assert_eq!(
            finished(state, fills, in_sync),
            [],
            "no successor is complete yet"
        );
        state.check().unwrap();
        for shift in &shifts {
            rebuild(state, shift);
        }
        let done = finished(state, fills, in_sync);
        assert_eq!(done.len(), shifts.len());
        for done in done {
            remove(state, done);
            state.check().unwrap();
        }
        for volume in state.volumes.values() {
            for slots in &volume.chunks {
                assert_eq!(state.domains(slots.iter()).len(), volume.mirror as usize);
                assert!(slots.len() == volume.mirror as usize && slots.iter().all(in_sync));
            }
        }
        moved += shifts.len();
        assert!(moved < 10_000, "the moves do not end");
    }
}

fn counts(state: &State) -> BTreeMap<Disk, u64> {
    let mut counts: BTreeMap<Disk, u64> = state.disks.keys().map(|disk| (*disk, 0)).collect();
    for slot in state
        .volumes
        .values()
        .flat_map(|volume| volume.chunks.iter().flatten())
    {
        *counts.entry(slot.disk).or_default() += 1;
    }
    counts
}

/// The use of the emptiest disk, of the fullest one, and on average, in replicas per GiB.
fn uses(state: &State) -> (f64, f64, f64) {
    let counts = counts(state);
    let size = |disk: &Disk| (state.disks[disk].bytes >> 30) as f64;
    let uses = counts.iter().map(|(disk, count)| *count as f64 / size(disk));
    let (min, max) = uses.fold((f64::MAX, 0f64), |(min, max), used| {
        (min.min(used), max.max(used))
    });
    let total: f64 = state.disks.keys().map(size).sum();
    (min, max, counts.values().sum::<u64>() as f64 / total)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn a_new_disk_gets_its_share_with_few_moves(
        nodes in 4u64..7, size in 1u64..4, of_new in 1u64..4, target in 0u64..8, copies in 1u32..=3,
        volumes in prop::collection::vec(20u32..60, 2..5), at_once in 1usize..9,
    ) {
        let mut state = cluster_of(&vec![vec![size, size]; nodes as usize]);
        for (number, count) in (0u64..).zip(&volumes) {
            add_volume(&mut state, &format!("v{number}"), *count, copies, number % nodes + 1);
        }
        let none = DiskUsage::default();
        // The preference for the owner's disks may have left differences of whole chunks.
        balance(&mut state, &none, at_once);
        prop_assert_eq!(remaining(&state), 0);
        // Add the disk on a node of its own, or next to others.
        let new = match target {
            0 => { add_node(&mut state, 100, &[of_new]); Disk(DiskUuid(state.disks.len() as u128)) }
            node => add_disk(&mut state, node % nodes + 1, of_new),
        };
        prop_assert_eq!(remaining(&state) == 0, plan(&state, &none, 1).is_empty());
        let (_, _, mean) = uses(&state);
        let share = (mean * of_new as f64).ceil();
        let moved = balance(&mut state, &none, at_once);
        // A node whose share is larger than one copy of all data cannot be filled like the others.
        let of_node = of_new + if target == 0 { 0 } else { 2 * size };
        let total = nodes * 2 * size + of_new;
        if copies == 1 && target == 0 {
            prop_assert_eq!(counts(&state)[&new], 0, "a volume with one copy was spread over another node");
        } else if (of_node * u64::from(copies)) as f64 <= total as f64 * 0.9 {
            // The difference is at most a twentieth, or, if that is more, what whole chunks make unavoidable.
            let (min, max, _) = uses(&state);
            let step = 2.0 / size.min(of_new) as f64;
            prop_assert!(max - min <= (mean / 20.0).max(step) + 1e-9, "from {} to {}, {} on average", min, max, mean);
            prop_assert!(counts(&state)[&new] as f64 >= share * 0.9 - 2.0);
        }
        prop_assert!(moved as f64 <= share * 1.1 + 2.0, "{} replicas moved, but the share of the disk is {}", moved, share);
        prop_assert_eq!(remaining(&state), 0);
    }

    #[test]
    fn balancing_ends_for_any_cluster(
        nodes in prop::collection::vec(prop::collection::vec(1u64..5, 1..4), 3..6), copies in 1u32..=3,
        volumes in prop::collection::vec((10u32..60, any::<bool>()), 1..6),
        new in prop::collection::vec((1u64..4, 1u64..5), 0..3), crowded in prop::option::of(0usize..4), at_once in 1usize..9,
    ) {
        let mut state = cluster_of(&nodes);
        for (number, (count, _)) in (0u64..).zip(&volumes) {
            add_volume(&mut state, &format!("v{number}"), *count, copies, number % 3 + 1);
        }
        for (number, (_, is_kept)) in volumes.iter().enumerate() {
            if !is_kept {
                state.apply(&Command::DeleteVolume { name: format!("v{number}") }).unwrap();
            }
        }
        for (node, size) in new {
            add_disk(&mut state, node.min(nodes.len() as u64), size);
        }
        let mut fills = DiskUsage::default();
        if let Some(&disk) = crowded.and_then(|number| state.disks.keys().nth(number)) {
            fills.update(disk, 100, 1);
        }
        balance(&mut state, &fills, at_once);
    }
}

#[test]
fn replicas_move_from_crowded_disks_to_those_with_space() {
    let mut state = cluster_of(&vec![vec![4]; 4]);
    add_volume(&mut state, "v", 40, 2, 1);
    let disk = |number| Disk(DiskUuid(number));
    let mut fills = DiskUsage::default();
    fills.update(disk(1), 100, 4);
    fills.update(disk(2), 100, 10);
    let before = counts(&state);
    let shifts = plan(&state, &fills, 6);
    assert_eq!(shifts.len(), 6);
    assert!(
        shifts
            .iter()
            .all(|shift| shift.from == disk(1) && shift.to != disk(2)),
        "{shifts:?}"
    );
    balance(&mut state, &fills, 6);
    let after = counts(&state);
    assert_eq!(
        after[&disk(2)],
        before[&disk(2)],
        "the disk is too full to get more, but not crowded"
    );
    // The remaining replicas have their other copy on one of the disks with space, and can go to neither.
    assert!(after[&disk(1)] < before[&disk(1)]);
    let full: BTreeSet<_> = [1, 2, 3, 4].map(disk).into();
    fills.full = full;
    fills.crowded = [disk(3)].into();
    assert_eq!(plan(&state, &fills, 8), [], "no disk has space");
}

#[test]
fn a_disk_near_a_limit_does_not_change_back_and_forth() {
    let disk = Disk(DiskUuid(1));
    let mut fills = DiskUsage::default();
    let mut marks = |free| {
        fills.update(disk, 100, free);
        (fills.full.contains(&disk), fills.crowded.contains(&disk))
    };
    assert_eq!(marks(15), (false, false));
    assert_eq!(marks(14), (true, false));
    assert_eq!(marks(17), (true, false));
    assert_eq!(marks(4), (true, true));
    assert_eq!(marks(9), (true, true));
    assert_eq!(marks(10), (true, false));
    assert_eq!(marks(18), (false, false));
}

#[test]
fn replicas_near_the_owner_stay_and_stripes_stay_spread() {
    let mut state = cluster_of(&vec![vec![4]; 3]);
    for owner in 1..=3 {
        add_volume_of(&mut state, &format!("v{owner}"), 40, 2, owner, 4);
    }
    add_node(&mut state, 4, &[4]);
    let shifts = plan(&state, &DiskUsage::default(), 8);
    assert_eq!(shifts.len(), 8);
    let mut stripes = BTreeSet::new();
    for shift in &shifts {
        let owner = state.volumes[&shift.volume].owner.unwrap();
        assert_ne!(
            state.disks[&shift.from].node, owner,
            "{shift:?} moves away from the owner"
        );
        assert!(
            stripes.insert((&shift.volume, shift.chunk / 4)),
            "two chunks of a stripe go to one disk: {shifts:?}"
        );
    }
}

#[test]
fn a_move_ends_even_if_its_source_fails() {
    let mut state = cluster_of(&vec![vec![4]; 4]);
    add_volume(&mut state, "v", 60, 2, 1);
    add_disk(&mut state, 4, 4);
    let none = DiskUsage::default();
    let shift = plan(&state, &none, 1).remove(0);
    start_move(&mut state, &shift);
    state.miss_write("v", shift.from.0, vec![shift.chunk], false);
    assert_eq!(finished(&state, &none, in_sync), []);
    rebuild(&mut state, &shift);
    assert_eq!(
        finished(&state, &none, in_sync),
        [("v".into(), shift.chunk, shift.from)]
    );
    assert_eq!(
        finished(&state, &none, |slot| in_sync(slot) && slot.disk != shift.to),
        [],
        "the successor cannot be reached"
    );
}

#[test]
fn a_disk_gets_only_as_many_replicas_as_fit() {
    let mut state = cluster_of(&vec![vec![4]; 3]);
    let chunks = planner::plan_chunks(&state, 30, 2).unwrap();
    state.apply(&fixtures::create_volume("v", chunks)).unwrap();
    state.apply_all([fixtures::attach("v", NodeId(1), 0)]);
    let mut fills = DiskUsage::default();
    let disks: Vec<Disk> = state.disks.keys().copied().collect();
    for (disk, free) in disks.iter().zip([2, 2, 16]) {
        fills.update(*disk, 100, free);
    }
    let fits = state.disks[&disks[2]].bytes / 100 * 11 / CHUNK;
    assert_eq!(plan(&state, &fills, 9).len() as u64, fits);
}

#[test]
fn a_disk_of_less_than_a_chunk_gets_replicas_while_it_is_half_empty() {
    let (mut state, mut fills, disk) = (cluster_of(&[vec![]]), DiskUsage::default(), DiskUuid(1));
    state.apply_all([fixtures::add_disk_of(disk, NodeId(1), "", CHUNK - 1)]);
    for (free, chunks) in [(100, 1), (50, 1), (49, 0)] {
        fills.update(Disk(disk), 100, free);
        assert_eq!(fills.space_for_chunks(&state)[&Disk(disk)], chunks);
    }
}
