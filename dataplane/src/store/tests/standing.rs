//! Tests that the disk stores its replicas' standings, which a control state restored from a backup needs.

use super::disk::*;
use crate::ids::*;
use crate::store::*;

fn open(disk: SimDisk, generation: u32) -> Rig {
    let (mut rig, _) = Rig::open(disk, u128::from(generation));
    assert!(matches!(
        rig.ask(header(generation, 0), Request::Seal),
        Reply::Sealed(_)
    ));
    rig
}

#[test]
fn standings_are_durable_before_the_next_seal_is_answered() {
    let mut rig = open(formatted(8 << 20, 64 << 10), 1);
    let [there, ahead] = [0, 1].map(|n| chunk(n, 1));
    assert_eq!(rig.ask(header(1, 0), Request::CreateChunk(there)), Reply::Done);
    assert_eq!(rig.store.replicas().collect::<Vec<_>>(), [(there, None)]);
    // `ahead` is created after its standing is set.
    rig.store.tell_standing([(there, 7), (ahead, 0)]);
    assert_eq!(rig.ask(header(1, 0), Request::CreateChunk(ahead)), Reply::Done);
    assert!(matches!(rig.ask(header(2, 0), Request::Seal), Reply::Sealed(_)));
    let mut disk = rig.disk;
    disk.forget();
    let (rig, _) = Rig::open(disk, 3);
    assert_eq!(
        rig.store.replicas().collect::<Vec<_>>(),
        [(there, Some(7)), (ahead, Some(0))]
    );
    assert_eq!(rig.store.seals().collect::<Vec<_>>(), [(VOLUME, Generation(2))]);
}

#[test]
fn a_standing_that_is_not_journaled_survives_the_close_of_a_disk_with_a_log() {
    // The disk is so large that the last checkpoint does not pass the share of the chunk.
    let mut rig = upgraded(formatted(128 << 20, 64 << 10), 1, 0).0;
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    rig.close();
    let mut rig = upgraded(rig.disk, 2, 0).0;
    rig.store.tell_standing([(chunk(0, 1), 7)]);
    rig.close();
    let replicas: Vec<_> = upgraded(rig.disk, 3, 0).0.store.replicas().collect();
    assert_eq!(replicas, [(chunk(0, 1), Some(7))]);
}
