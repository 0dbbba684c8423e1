//! The columns of a state that was restored from a backup.

use unibody_dataplane::ids::{ChunkKey, VolumeId};
use unibody_dataplane::replica::ChunkRef;

use super::*;

/// A column on a disk: the disk, its scheme, number and incarnation, and the configuration in which it was built or zero.
type OnDisk = (u128, Scheme, u32, u32, u32);

fn column(state: &State, (_, scheme, chunk, incarnation, _): OnDisk) -> ChunkRef {
    let (volume, layer) = (VolumeId(state.v().id), scheme.layer());
    let key = ChunkKey { volume, layer, chunk };
    ChunkRef { key, incarnation }
}

fn found(state: &State, absent: &[u128], there: &[OnDisk]) -> Vec<Found> {
    let on = |number| {
        let columns = there
            .iter()
            .filter(|on| on.0 == number)
            .map(|&on| (column(state, on), on.4));
        Found::new(disk(number), true, [].into_iter()).with_columns(columns)
    };
    (1..=6)
        .filter(|number| !absent.contains(number))
        .map(on)
        .collect()
}

/// The volume has had no other owner, so only the columns show that the state is old.
fn raised(mut state: State, absent: &[u128], there: &[OnDisk]) -> State {
    let raise = Command::Raise {
        name: "v".into(),
        generation: state.v().generation,
        found: found(&state, absent, there),
    };
    state.run(raise.clone());
    assert!(there.iter().all(|on| on.3.max(on.4) < state.v().config));
    state.refusal(raise);
    state
}

fn is_orphan(state: &State, on: OnDisk) -> bool {
    !state.orphans(DiskUuid(on.0), vec![column(state, on)]).is_empty()
}

fn mirrored() -> State {
    let mut state = cluster(6);
    state.create(Layout::default(), 2, &[5, 6]);
    state
}

fn group(scheme: Scheme, first: u32, incarnation: u32) -> Vec<OnDisk> {
    Vec::from_iter(
        (0..scheme.width()).map(|n| (u128::from(n) + 1, scheme, first + n, incarnation, incarnation + 5)),
    )
}

#[test]
fn a_code_that_was_set_after_the_backup_is_adopted() {
    let there = group(TwoOne, 0, 20);
    let state = raised(mirrored(), &[], &there);
    assert_eq!(
        [0, 1, 2].map(|n| state.locations(n)),
        [1, 2, 3].map(|disk| [(disk, Whole)])
    );
    assert_eq!(state.v().layout.code, Some(TwoOne));
    assert!(!is_orphan(&mirrored(), there[0]) && !is_orphan(&state, there[0]));
}

#[test]
fn the_newest_built_home_of_a_column_is_adopted() {
    let mut there = group(TwoOne, 0, 20);
    there.extend([(4, TwoOne, 0, 30, 31), (5, TwoOne, 1, 40, 0)]);
    let state = raised(coded(2), &[], &there);
    assert_eq!(
        [0, 1, 2].map(|n| state.locations(n)),
        [4, 2, 3].map(|disk| [(disk, Whole)])
    );
    there.retain(|&on| is_orphan(&state, on));
    assert!(there.iter().map(|on| on.0).eq([1, 5]));
}

#[test]
fn each_band_gets_its_newest_scheme() {
    let there = [group(TwoOne, 0, 20), group(TwoOne, 6, 20), group(FourOne, 0, 30)].concat();
    let state = raised(coded(8), &[], &there);
    assert_eq!(
        [0, 1].map(|band| state.v().columns.scheme(band)),
        [Some(FourOne), Some(TwoOne)]
    );
    assert_eq!(state.v().layout.code, Some(FourOne));
    assert_eq!(
        [0, 3, 6].map(|n| is_orphan(&state, there[n])),
        [true, false, false]
    );
}

#[test]
fn fewer_than_k_columns_are_kept_and_their_group_is_never_new() {
    let there = [(2, TwoOne, 1, 20, 21)];
    let mut state = raised(mirrored(), &[], &there);
    assert_eq!(state.locations(1), [(2, Whole)]);
    assert!(!is_orphan(&state, there[0]));
    state.run(state.placing(TwoOne, &[(0, 1), (2, 3)]));
    state.report(&[(0, NoRoom)]);
    assert_eq!(
        [0, 1, 2].map(|n| state.locations(n)),
        [[(1, NoRoom)], [(2, Whole)], [(3, Unbuilt)]]
    );
}

#[test]
fn a_column_is_awaited_only_on_an_absent_disk() {
    let state = raised(coded(2), &[1], &[(2, TwoOne, 1, 20, 21)]);
    assert_eq!(
        [state.locations(0), state.locations(2)],
        [vec![(1, Whole)], vec![]]
    );
}

#[test]
fn a_coded_volume_waits_for_every_disk() {
    let has_all = |state: State, absent, there| state.has_all(state.v(), &found(&state, absent, there));
    let there = group(TwoOne, 0, 20);
    assert!(has_all(mirrored(), &[4], &[]) && has_all(coded(2), &[], &there));
    assert!(!has_all(mirrored(), &[4], &there) && !has_all(coded(2), &[4], &[]));
}

/// The volume was enlarged after the backup. Its first band has room for a second group.
#[test]
fn columns_beyond_the_end_of_the_volume_are_no_orphans() {
    let there = [0, 3, 6].map(|first| group(TwoOne, first, 20)).concat();
    let state = raised(coded(2), &[4], &there);
    assert_eq!(state.v().columns.groups().count(), 1);
    for on in there {
        assert!(!is_orphan(&state, on), "{on:?}");
    }
    // Column 4 of this scheme lies beneath the two chunks.
    assert!(is_orphan(&state, (5, FourOne, 4, 10, 11)));
}
