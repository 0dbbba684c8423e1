//! A disk with a column goes back in time, and nothing but the other columns tells.

use super::coded::full;
use super::*;
use crate::code::{Scheme, is_column};
use crate::columns::LocationState;
use crate::ids::{ChunkKey, VolumeId};
use crate::planted::{Bug, holds_without};
use crate::replica::ExtentImage;

const OLD: u64 = 0x13;
const NEW: u64 = 0x23;

fn place(volume: u32, column: u16) -> (u16, ChunkKey, Version, u16) {
    let (volume, layer) = (VolumeId(volume), Scheme::TwoOne.layer());
    (
        column,
        ChunkKey {
            volume,
            layer,
            chunk: column.into(),
        },
        Version::ZERO,
        0,
    )
}

impl Scene {
    /// A volume in 2+1 whose routine comparisons never come, or with `volume` 9 a clone of one.
    fn above(volume: u32) -> Self {
        let mut scene = Scene::striped(Some(Scheme::TwoOne), LocationState::Whole);
        scene.mirror.limits.compare_ms = 1 << 40;
        scene.records = Some(Default::default());
        // Its mirror stays on the second disk while the first one is away.
        scene.undecided = false;
        if volume == 9 {
            scene.config.code = Default::default();
            scene.add_coded_base();
        }
        scene.reboot_with(volume, [NEW; 3]);
        scene
    }

    /// The first disk leaves and returns, and the columns have these versions of the first stripe.
    fn reboot_with(&mut self, volume: u32, versions: [u64; 3]) {
        self.disk_goes(1);
        let parts = (0..)
            .zip(versions.map(Version))
            .filter(|(_, version)| *version != Version::ZERO);
        let parts = parts.map(|(n, version)| (place(volume, n), ExtentImage { version, ..full() }));
        self.records.as_mut().unwrap().0 = parts.collect();
        self.disk_comes(1);
        self.wait();
    }

    fn wait(&mut self) {
        self.pass(self.mirror.now + 100, self.mirror.now + 1_000);
    }

    /// Reads the first block. Returns whether that has succeeded, how many reads of columns it took, and whether it was decoded.
    fn read_first(&mut self, arena: &Arena) -> (bool, u32, bool) {
        (self.column_reads, self.mirror.limits.io_timeout_ms) = (0, 0);
        let decoded = self.mirror.status().coding.blocks_decoded;
        self.read(0, arena);
        let is_decoded = self.mirror.status().coding.blocks_decoded > decoded;
        (
            self.done.pop().is_some_and(|done| done.1.is_ok()),
            self.column_reads,
            is_decoded,
        )
    }

    fn first_version(&self) -> u64 {
        let records = &self.records.as_ref().unwrap().0;
        records.get(&place(1, 0)).map_or(0, |image| image.version.0)
    }
}

#[test]
fn after_a_reboot_a_column_is_cross_checked_once() {
    for volume in [1, 9] {
        let (mut scene, arena) = (Scene::above(volume), Arena::new(1).unwrap());
        assert_eq!(scene.read_first(&arena), (true, 2, false));
        scene.wait();
        assert_eq!(scene.read_first(&arena), (true, 1, false));
        scene.reboot_with(volume, [NEW; 3]);
        scene.disk_goes(3);
        assert_eq!(scene.read_first(&arena), (true, 2, false), "it needs no parity");
        assert_eq!(scene.mirror.status().bytes_synced, 0);
    }
}

#[test]
fn neither_owner_nor_clone_believes_an_outdated_column() {
    for volume in [1, 9] {
        for (old, new) in [(OLD, NEW), (0, NEW), (OLD, 0)] {
            holds_without(Bug::OlderColumnRead, || {
                let (mut scene, arena) = (Scene::above(volume), Arena::new(1).unwrap());
                scene.read_first(&arena);
                scene.wait();
                scene.reboot_with(volume, [old, new, new]);
                let read = scene.read_first(&arena);
                scene.wait();
                read == (true, 5, new != 0) && (volume == 9 || scene.first_version() == new)
            });
        }
    }
}

#[test]
fn a_read_waits_for_the_third_column_if_two_disagree() {
    for (old, new) in [(OLD, NEW), (0, NEW), (OLD, 0)] {
        holds_without(Bug::OlderColumnRead, || {
            let (mut scene, arena) = (Scene::above(1), Arena::new(1).unwrap());
            scene.disk_goes(3);
            // A comparison that cannot mend the row must not vouch for it.
            scene.mirror.limits.compare_ms = 0;
            scene.reboot_with(1, [old, new, new]);
            let (is_early, ..) = scene.read_first(&arena);
            scene.disk_comes(3);
            scene.wait();
            !is_early && scene.done == [(OpId(0), Ok(()), true)] && scene.first_version() == new
        });
    }
}

#[test]
fn a_removed_stripe_is_not_lifted_from_an_outdated_column() {
    holds_without(Bug::OlderColumnLifted, || {
        let mut scene = Scene::striped(None, LocationState::Whole);
        scene.mirror.limits.compare_ms = 1 << 40;
        scene.records.as_mut().unwrap().0.retain(|at, _| at.0 == 0);
        scene.wait();
        scene.records.unwrap().0.keys().all(|at| is_column(at.1.layer)) && !scene.proposed.is_empty()
    });
}

#[test]
fn a_lift_waits_for_the_third_column_if_two_disagree() {
    holds_without(Bug::OlderColumnLifted, || {
        let mut scene = Scene::striped(None, LocationState::Whole);
        scene.mirror.limits.compare_ms = 1 << 40;
        scene.records.as_mut().unwrap().0.retain(|at, _| at.0 == 0);
        scene.disk_goes(3);
        scene.wait();
        scene.records.unwrap().0.keys().all(|at| is_column(at.1.layer)) && scene.proposed.is_empty()
    });
}
