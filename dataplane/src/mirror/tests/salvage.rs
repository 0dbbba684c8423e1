//! Tests of the copies that a salvage may need.

use super::*;

#[test]
fn a_reassigned_replica_is_erased_unless_the_control_state_keeps_it() {
    for is_kept in [false, true] {
        let arena = Arena::new(1).unwrap();
        let mut scene = Scene::settled(&arena);
        let mut replica = scene.config.chunks[0][1];
        (replica.disk, replica.state, replica.past.has_left_old) =
            (DiskUuid(3), ReplicaState::Stale, is_kept);
        scene.config.chunks.edit(0)[1] = replica;
        scene.config.config += 1;
        scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
        let erases = |effect: &Effect| {
            matches!(
                effect,
                Effect::Send {
                    request: Request::DropChunk(_),
                    ..
                }
            )
        };
        assert_eq!(scene.out.iter().any(erases), !is_kept);
        // The replica moves back.
        (replica.disk, replica.past.is_old, replica.past.has_left_old) = (DiskUuid(2), true, false);
        scene.config.chunks.edit(0)[1] = replica;
        scene.config.config += 1;
        scene.mirror.reconfigured(scene.config.clone(), &mut scene.out);
        assert_eq!(scene.mirror.lacks_old_copy(ChunkNo(0), 1), !is_kept);
    }
}
