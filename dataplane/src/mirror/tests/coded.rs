//! Rules of the coded layer whose breach takes a slow flush or a lost answer at one exact moment.

use std::sync::Arc;

use super::scene::Records;
use super::*;
use crate::code::{Scheme, is_column};
use crate::columns::{Columns, Location, LocationState};
use crate::config::{Base, Change};
use crate::ids::{ChunkKey, LayerId, VolumeId};
use crate::planted::{Bug, holds_without};
use crate::replica::{ExtentImage, Reply, Status};

/// A group of 2+1 whose parity has this state.
fn columns(parity: LocationState) -> Columns {
    let location = |(state, disk)| {
        vec![Location {
            disk: DiskUuid(disk),
            scheme: Scheme::TwoOne,
            state,
            incarnation: 1,
        }]
    };
    [LocationState::Whole, LocationState::Whole, parity]
        .into_iter()
        .zip(1..)
        .map(location)
        .chain(vec![Vec::new(); 3])
        .collect()
}

pub(super) fn full() -> ExtentImage {
    ExtentImage {
        version: Version(0x13),
        valid: !0,
        ..ExtentImage::default()
    }
}

impl Scene {
    /// A volume with one stripe, which is set to a scheme. Its proposals stay pending.
    pub(super) fn striped(scheme: Option<Scheme>, parity: LocationState) -> Self {
        let (mut scene, columns) = (Scene::new(), columns(parity));
        let part = |n| {
            Some((
                (
                    n as u16,
                    columns.whole(n)?.chunk_ref(VolumeId(1), n).key,
                    Version::ZERO,
                    0,
                ),
                full(),
            ))
        };
        (scene.records, scene.undecided) = (Some(Records((0..3).filter_map(part).collect())), true);
        scene.config.code = crate::config::Code {
            scheme,
            cold_ms: 1,
            columns,
        };
        Arc::make_mut(&mut scene.config.history).is_coded = true;
        scene.follow();
        scene.disk_comes(3);
        scene
    }

    /// Makes the volume a clone of volume 9, which is in 2+1.
    pub(super) fn add_coded_base(&mut self) -> Base {
        Arc::make_mut(&mut self.config.history).has_base = true;
        self.follow();
        let base = Base {
            salvage: None,
            id: VolumeId(9),
            layer: LayerId(9),
            epochs: self.config.history.epochs(Version(1)),
            shown: 1,
            config: 1,
            columns: columns(LocationState::Whole),
            chunks: self.config.chunks.clone(),
        };
        self.mirror.set_bases(vec![base.clone()], &mut self.out);
        base
    }

    pub(super) fn follow(&mut self) {
        self.config.config += 1;
        self.mirror.reconfigured(self.config.clone(), &mut self.out);
    }

    /// The last change that is proposed while no flush of a disk ends, or with `None` while all do.
    fn proposes(mut self, slow: Option<u16>) -> Option<Change> {
        self.flushes_lost.extend(slow.map(VolumeDisk));
        self.pass(100, 2_000);
        self.proposed.pop().map(|proposal| proposal.change)
    }
}

#[test]
fn columns_are_dropped_when_what_was_lifted_is_durable() {
    let proposes = |slow| Scene::striped(None, LocationState::Whole).proposes(slow);
    assert_eq!(proposes(None), Some(Change::Lifted(vec![0])));
    holds_without(Bug::LiftedBeforeFlush, || proposes(Some(1)).is_none());
}

#[test]
fn a_column_is_whole_when_it_is_durable() {
    let proposes = |slow| Scene::striped(Some(Scheme::TwoOne), LocationState::Unbuilt).proposes(slow);
    assert_eq!(
        proposes(None),
        Some(Change::Columns(vec![(2, LocationState::Whole)]))
    );
    holds_without(Bug::BuiltBeforeFlush, || proposes(Some(2)).is_none());
}

#[test]
fn a_column_without_room_for_its_repair_does_not_hold_up_its_successor() {
    let mut scene = Scene::striped(Some(Scheme::TwoOne), LocationState::Whole);
    scene.pass(100, 500);
    scene.records.as_mut().unwrap().0.retain(|at, _| at.0 != 2);
    scene.no_room.push(VolumeDisk(2));
    // The scene has three disks, so the successor shares one with another column.
    let mut locations: Vec<_> = scene.config.code.columns.iter().map(<[_]>::to_vec).collect();
    let successor = Location {
        state: LocationState::Unbuilt,
        incarnation: 2,
        ..locations[1][0]
    };
    locations[2].push(successor);
    scene.config.code.columns = locations.into_iter().collect();
    scene.follow();
    for now in (600..5_000).step_by(100) {
        scene.pass(now, now);
        // The full disk goes on answering after a refusal.
        scene.digests_lost.clear();
    }
    let change = scene.proposed.pop().map(|proposal| proposal.change);
    assert_eq!(change, Some(Change::Columns(vec![(2, LocationState::Whole)])));
}

/// A volume with one stripe, which ripens in a second.
fn ripening() -> Scene {
    let mut scene = Scene::striped(Some(Scheme::TwoOne), LocationState::Whole);
    scene.mirror.limits.ripen_ms = 1_000;
    scene
}

/// Hides the stripe by a write that is not flushed.
fn hide_stripe(scene: &mut Scene, arena: &Arena) {
    scene.submit(0, OpKind::Write, arena);
    scene.play();
    let key = scene.mirror.chunk_ref(ChunkNo(0), 0).key;
    let image = ExtentImage {
        version: scene.newest[0],
        ..full()
    };
    let twins = (0..4).map(|n| ((n / 2, key, Version(1), n % 2), image));
    scene.records.as_mut().unwrap().0.extend(twins);
}

/// That volume, 2.5 s after such a write. No flush of one disk has ended since.
fn rewritten(slow: u16) -> Scene {
    let (mut scene, arena) = (ripening(), Arena::new(1).unwrap());
    scene.flushes_lost.push(VolumeDisk(slow));
    hide_stripe(&mut scene, &arena);
    scene.pass(100, 2_500);
    scene
}

/// That volume at 2.5 s, half a second after such a write. Its visit waits for an allowance.
fn unvisited(arena: &Arena) -> Scene {
    let mut scene = ripening();
    scene.mirror.allow(Allowance::default(), &mut scene.out);
    scene.pass(100, 2_000);
    hide_stripe(&mut scene, arena);
    scene.pass(2_100, 2_500);
    scene
}

/// Gives all unanswered requests this reply.
fn answer_stuck(scene: &mut Scene, reply: impl Fn() -> Reply) {
    assert!(!scene.stuck.is_empty());
    for id in std::mem::take(&mut scene.stuck) {
        scene.mirror.replied(id, reply(), &mut scene.out);
    }
    scene.play();
}

#[test]
fn writes_to_full_disks_wait_for_a_slow_flush_of_stripes_but_not_for_an_allowance() {
    for is_allowed in [true, false] {
        let (mut scene, arena) = (rewritten(2), Arena::new(1).unwrap());
        scene.mirror.limits.silent_ms = 100_000;
        if !is_allowed {
            scene.mirror.allow(Allowance::default(), &mut scene.out);
        }
        scene.pass(2_600, 12_000);
        let room = Reply::Room {
            free: 0,
            slots: 1000,
            records: [0; 3],
        };
        scene.mirror.room_reply(0, Some(room));
        scene.submit(1, OpKind::Write, &arena);
        assert_eq!(scene.mirror.waits_for_coding(), is_allowed);
    }
}

#[test]
fn stalled_coding_makes_a_discard_skip_stripes_only_if_nothing_lacks_room() {
    let skips = |slots, has_rebuild_failed| {
        let arena = Arena::new(1).unwrap();
        let mut scene = unvisited(&arena);
        scene.pass(2_600, 12_000);
        for disk in 0..2 {
            let (free, records) = (36, [0; 3]);
            scene
                .mirror
                .room_reply(disk, Some(Reply::Room { free, slots, records }));
        }
        if has_rebuild_failed {
            scene.mirror.prefer_sweeps();
        }
        scene.submit_at(1, OpKind::Discard, 0..128 << 10, &arena);
        scene.play();
        assert_eq!(scene.done.len(), 2);
        scene.mirror.status().discards_ignored > 0
    };
    let found = [skips(60, false), skips(60, true), skips(1_000, false)];
    assert_eq!(found, [true, false, false]);
}

/// Two stripes that are half hidden would return no slot.
#[test]
fn a_discard_spends_the_last_slots_on_one_stripe() {
    let (mut scene, arena) = (ripening(), Arena::new(1).unwrap());
    scene.pass(100, 2_000);
    scene.rooms_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    let tell_spare = |scene: &mut Scene, spare: u32| {
        let (slots, records) = (1_000, [0; 3]);
        let free = crate::store::Reserve::of(slots.into()).by_trims as u32 + spare;
        for disk in 0..2 {
            let room = Reply::Room { free, slots, records };
            scene.mirror.room_reply(disk, Some(room));
        }
    };
    // The last stripe of one region and the first of the next get two slots, one at a time.
    tell_spare(&mut scene, 1);
    let extent = crate::ids::EXTENT as u64;
    scene.submit_at(0, OpKind::Discard, 14 * extent..18 * extent, &arena);
    // The second comes while the first zeros are in flight, and a visit that waits for them holds their region.
    tell_spare(&mut scene, 2);
    scene.pass(2_100, 2_100);
    assert_eq!(scene.zeroed, [14, 15]);
}

#[test]
fn a_disk_that_answers_reads_but_no_flush_of_stripes_is_given_up() {
    let mut scene = rewritten(2);
    for now in (3_000..40_000).step_by(1_000) {
        scene.mirror.answered_directly(VolumeDisk(2), None);
        scene.pass(now, now);
        assert!(now > 30_000 || !scene.mirror.disks[2].abandoned);
    }
    assert!(scene.mirror.disks[2].abandoned);
}

#[test]
fn a_write_that_the_round_of_a_visit_leaves_out_becomes_stable() {
    let arena = Arena::new(1).unwrap();
    let mut scene = unvisited(&arena);
    // The guest writes elsewhere while the visit waits for the digest of the parity.
    scene.digests_lost.push(VolumeDisk(2));
    for allowance in [crate::pace::UNPACED, Allowance::default()] {
        scene.mirror.allow(allowance, &mut scene.out);
        scene.play();
    }
    let (first, far) = (scene.newest[0], 4 << 20);
    scene.submit_at(1, OpKind::Write, far..far + BLOCK as u64, &arena);
    scene.play();
    scene.digests_lost.clear();
    scene.reads_lost = vec![VolumeDisk(0), VolumeDisk(1)];
    let mut extents = [ExtentDigest::default(); EXTENTS_PER_REGION];
    extents[0].image = full();
    answer_stuck(&mut scene, || Reply::Digest {
        in_doubt: false,
        given_up: false,
        suspect: false,
        extents: Box::new(extents),
        others: Default::default(),
    });
    assert!((first..scene.newest[0]).contains(&scene.mirror.status().stable));
    // The visit fails before its sink, which would ask for a round too.
    scene.reads_lost.clear();
    answer_stuck(&mut scene, || Reply::Refused(Status::Invalid));
    scene.pass(2_600, 4_000);
    assert!(scene.mirror.status().stable >= scene.newest[0]);
}

/// An attempt that has failed after its copy leaves just this: an unsettled region with equal, stable records.
#[test]
fn a_repeated_resync_flushes_although_it_has_nothing_to_copy() {
    let arena = Arena::new(1).unwrap();
    let mut scene = unvisited(&arena);
    scene.pass(2_600, 4_000);
    scene.flushes_lost.push(VolumeDisk(1));
    scene.mirror.unsettle(ChunkNo(0), 0);
    scene.pass(4_100, 4_500);
    assert_eq!(scene.mirror.unsettled.regions, 1);
    answer_stuck(&mut scene, || Reply::Done);
    assert_eq!(scene.mirror.unsettled.regions, 0);
}

#[test]
fn records_that_are_not_stable_are_flushed_before_they_sink() {
    holds_without(Bug::SinkBeforeHold, || {
        rewritten(1).mirror.status().coding.stripes_written == 0
    });
}

#[test]
fn a_stripe_ripens_from_the_end_of_a_shared_flush() {
    holds_without(Bug::ShedBeforeFlush, || {
        let mut scene = rewritten(2);
        scene.flushes_lost.clear();
        for id in std::mem::take(&mut scene.stuck) {
            scene.mirror.replied(id, Reply::Done, &mut scene.out);
        }
        let shed = [(2_600, 3_400), (3_500, 4_500)].map(|(from, to)| {
            scene.pass(from, to);
            scene.mirror.status().coding.extents_shed
        });
        shed == [0, 2]
    });
}

#[test]
fn a_column_without_a_location_counts_as_away() {
    let mut scene = Scene::new();
    let mut locations: Vec<_> = columns(LocationState::Whole).iter().map(<[_]>::to_vec).collect();
    locations[2].clear();
    scene.records = Some(Records(Default::default()));
    (scene.config.code.scheme, scene.config.code.columns) =
        (Some(Scheme::TwoOne), locations.into_iter().collect());
    Arc::make_mut(&mut scene.config.history).is_coded = true;
    scene.follow();
    scene.pass(100, 500);
    let status = scene.mirror.status();
    assert_eq!(
        (status.coding.whole, status.coding.away, status.degraded),
        (2, 1, true)
    );
}

#[test]
fn a_lift_that_one_replica_refuses_unsettles_its_region() {
    holds_without(Bug::ShedLeavesUnequal, || {
        let mut scene = Scene::striped(None, LocationState::Whole);
        scene.no_room.push(VolumeDisk(1));
        scene.pass(100, 1_000);
        scene.mirror.unsettled.regions > 0
    });
}

#[test]
fn a_chunk_that_is_added_to_a_leaving_band_does_not_sink() {
    let parts = |scheme| {
        let mut scene = Scene::striped(Some(scheme), LocationState::Whole);
        scene.undecided = false;
        // The lift gets no further than its first read.
        scene.reads_lost.push(VolumeDisk(0));
        scene.pass(100, 500);
        scene.reads_lost.clear();
        let mut replicas = scene.config.chunks[0].to_vec();
        replicas
            .iter_mut()
            .for_each(|replica| (replica.boot, replica.power) = Default::default());
        scene.config.chunks.extend([replicas]);
        scene.config.size *= 2;
        let key = ChunkKey {
            volume: VolumeId(1),
            layer: LayerId(1),
            chunk: 1,
        };
        scene
            .records
            .as_mut()
            .unwrap()
            .0
            .extend((0..4).map(|n| ((n / 2, key, Version(1), n % 2), full())));
        scene.follow();
        scene.pass(600, 2_000);
        scene
            .records
            .unwrap()
            .0
            .keys()
            .filter(|at| is_column(at.1.layer))
            .count()
    };
    assert_eq!([Scheme::TwoOne, Scheme::FourOne].map(parts), [6, 3]);
}

#[test]
fn a_clone_asks_again_if_its_base_was_lifted_before_the_answer() {
    holds_without(Bug::CloneGoesOn, || {
        let (mut scene, arena) = (Scene::new(), Arena::new(1).unwrap());
        let base = scene.add_coded_base();
        scene.base_reads_lost = vec![VolumeDisk(0), VolumeDisk(1)];
        scene.read(0, &arena);
        scene.mirror.set_bases(
            vec![Base {
                config: 2,
                columns: Columns::default(),
                ..base
            }],
            &mut scene.out,
        );
        let absent = Reply::Read {
            holes: 1,
            absent: 1,
            bad: 0,
            lost: 0,
            crcs: [0; 16],
            crc_u: 0,
            stripe: Version::ZERO,
        };
        scene.mirror.replied(scene.stuck[0], absent, &mut scene.out);
        scene.play();
        scene.done.is_empty() && scene.stuck.len() == 2
    });
}

impl Scene {
    /// A clone whose stripe is hidden by zeros that an earlier owner has left. Its coded base is empty.
    fn trimmed_clone() -> (Scene, Base) {
        let mut scene = Scene::striped(Some(Scheme::TwoOne), LocationState::Whole);
        let base = scene.add_coded_base();
        scene.follow();
        scene.play();
        scene.mirror.load(ChunkNo(0));
        let key = scene.mirror.chunk_ref(ChunkNo(0), 0).key;
        let zeros = ExtentImage {
            version: Version(0x20),
            zero: !0,
            ..ExtentImage::default()
        };
        let twins = (0..4).map(|n| ((n / 2, key, Version(1), n % 2), zeros));
        scene.records.as_mut().unwrap().0.extend(twins);
        (scene, base)
    }

    /// Gives the first extent of a replica or column data.
    fn fill_first(&mut self, disk: u16, key: ChunkKey) {
        let records = self.records.as_mut().unwrap();
        records.0.insert((disk, key, Version::ZERO, 0), full());
    }

    fn has_own_stripe(&self) -> bool {
        let mut records = self.records.as_ref().unwrap().0.iter();
        records.any(|(at, image)| at.1.volume == VolumeId(1) && is_column(at.1.layer) && image.valid != 0)
    }
}

#[test]
fn a_trimmed_stripe_stays_if_any_column_of_the_base_knows_of_data() {
    for column in [None, Some(0u32), Some(1), Some(2)] {
        let (mut scene, base) = Scene::trimmed_clone();
        if let Some(n) = column {
            scene.fill_first(n as u16, base.columns.whole(n).unwrap().chunk_ref(base.id, n).key);
        }
        scene.pass(100, 3_000);
        assert_eq!(scene.has_own_stripe(), column.is_some(), "{column:?}");
    }
}

#[test]
fn a_hole_in_a_coded_base_needs_k_columns() {
    for (whole, stays) in [(2usize, false), (1, true)] {
        let (mut scene, mut base) = Scene::trimmed_clone();
        let mut locations: Vec<_> = base.columns.iter().map(<[_]>::to_vec).collect();
        locations[whole..].fill(Vec::new());
        base.columns = locations.into_iter().collect();
        scene.mirror.set_bases(vec![base], &mut scene.out);
        scene.pass(100, 3_000);
        assert_eq!(scene.has_own_stripe(), stays, "{whole} columns");
    }
}

#[test]
fn zeros_are_not_coded_while_a_read_of_the_base_hangs() {
    let (mut scene, _) = Scene::trimmed_clone();
    scene.base_reads_lost.push(VolumeDisk(2));
    scene.pass(100, 1_500);
    assert!(scene.has_own_stripe());
    scene.base_reads_lost.clear();
    scene.pass(1_600, 4_000);
    assert!(!scene.has_own_stripe());
    assert_eq!(scene.mirror.status().coding.stripes_written, 0);
}

#[test]
fn a_base_that_was_lifted_before_its_answer_shows_no_hole() {
    let (mut scene, mut base) = Scene::trimmed_clone();
    scene.base_reads_lost.push(VolumeDisk(0));
    scene.pass(100, 1_000);
    scene.base_reads_lost.clear();
    let key = ChunkKey {
        volume: base.id,
        layer: base.layer,
        chunk: 0,
    };
    scene.fill_first(0, key);
    (base.config, base.columns) = (2, Columns::default());
    scene.mirror.set_bases(vec![base], &mut scene.out);
    let absent = Reply::Read {
        holes: !0,
        absent: !0,
        bad: 0,
        lost: 0,
        crcs: [0; 16],
        crc_u: 0,
        stripe: Version::ZERO,
    };
    scene.mirror.replied(scene.stuck[0], absent, &mut scene.out);
    scene.pass(1_100, 3_000);
    assert_eq!(
        [0, 1].map(|e| scene.mirror.is_hole((ChunkNo(0), e))),
        [Some(false), Some(true)]
    );
    assert!(scene.has_own_stripe());
}

#[test]
fn the_holes_of_a_base_are_found_once_its_salvage_has_ended() {
    let (mut scene, mut base) = Scene::trimmed_clone();
    for (salvage, is_hole) in [(Some(Arc::default()), false), (None, true)] {
        base.salvage = salvage;
        scene.mirror.set_bases(vec![base.clone()], &mut scene.out);
        scene.mirror.probe_in_background((ChunkNo(0), 0), &mut scene.out);
        scene.play();
        assert_eq!(scene.mirror.is_hole((ChunkNo(0), 0)), Some(is_hole));
    }
}

#[test]
fn discards_wait_only_once_for_bases_that_cannot_be_asked() {
    let ((mut scene, _), arena) = (Scene::trimmed_clone(), Arena::new(1).unwrap());
    scene.mirror.set_bases(Vec::new(), &mut scene.out);
    scene.pass(100, 1_000);
    scene.submit_at(0, OpKind::Discard, 0..128 << 10, &arena);
    scene.pass(1_100, 4_500);
    assert_eq!(scene.done, []);
    scene.pass(4_600, 5_500);
    scene.submit_at(1, OpKind::Discard, 0..128 << 10, &arena);
    scene.play();
    assert_eq!(scene.done, [0, 1].map(|op| (OpId(op), Ok(()), true)));
}
