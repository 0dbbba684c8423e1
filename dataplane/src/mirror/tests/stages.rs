//! A piece that takes a step out of turn stops the program.

use super::*;

#[test]
#[should_panic(expected = "steps back holds blocks")]
fn step_back_panics_for_a_waiting_piece() {
    let (mut conflicts, mut pieces) = (Conflicts::default(), Slab::<PieceId, Piece>::default());
    let p = pieces.take();
    conflicts.enter(&mut pieces, p, true);
    conflicts.step_back(&mut pieces, p);
}

/// A scene whose only piece is a write that no disk has answered.
fn writing(arena: &Arena) -> (Scene, PieceId) {
    let mut scene = Scene::settled(arena);
    scene.silent.extend([VolumeDisk(0), VolumeDisk(1)]);
    scene.submit(1, OpKind::Write, arena);
    scene.play();
    let pieces = &scene.mirror.pieces;
    let piece_id = pieces.ids().find(|&piece_id| pieces.is_used(piece_id));
    (scene, piece_id.unwrap())
}

#[test]
#[should_panic(expected = "a piece that finishes holds its blocks")]
fn a_piece_that_finishes_twice_panics() {
    let arena = Arena::new(1).unwrap();
    let (mut scene, piece_id) = writing(&arena);
    for _ in 0..2 {
        scene.mirror.finish(piece_id, None, &mut scene.out);
    }
}

#[test]
#[should_panic(expected = "its stage does not allow")]
fn a_write_that_is_requeued_after_its_end_panics() {
    let arena = Arena::new(1).unwrap();
    let (mut scene, piece_id) = writing(&arena);
    scene.mirror.finish(piece_id, None, &mut scene.out);
    scene.mirror.requeue_write(piece_id);
}
