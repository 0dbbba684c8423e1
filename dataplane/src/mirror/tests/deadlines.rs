//! Tests of background work that gets no allowance, so that only its deadline moves it.

use super::*;
use crate::code::Scheme;
use crate::columns::LocationState;
use crate::config::Change;
use crate::mirror::parts::deadline::Deadline;

const LIMIT_MS: u64 = 140_000;

impl Scene {
    fn starved(scrub_ms: u64) -> Self {
        let mut scene = Scene::with(Limits {
            deadline_ms: LIMIT_MS,
            scrub_ms,
            ..Limits::default()
        });
        scene.pass(0, 2_000);
        scene.mirror.allow(Allowance::default(), &mut scene.out);
        scene
    }

    /// Lets time pass as a reactor does, without ticks while the volume rests. Returns the number of ticks.
    fn keep_deadlines(&mut self, ms: u64, resyncs: u16) -> u64 {
        let (mut now, end, mut ticks) = (self.mirror.now, self.mirror.now + ms, 0);
        while now < end {
            self.mirror.woken(now);
            self.mirror.tick(now, &mut self.out);
            let rests_until = self.mirror.rests_until().unwrap_or(0);
            if rests_until <= now && self.mirror.has_due_regions() {
                self.mirror.catch_up(resyncs, &mut self.out);
            }
            self.play();
            (now, ticks) = (rests_until.max(now + 100), ticks + 1);
        }
        ticks
    }

    fn chore(&self, chore: Chore) -> ChoreStatus {
        self.mirror.status().chores[chore as usize]
    }

    fn queue_rebuild(&mut self) {
        let replica = &mut self.config.chunks.edit(0)[1];
        (replica.state, replica.incarnation, self.rebuilds) = (ReplicaState::Stale, 2, true);
    }

    fn queue_merges(&mut self) {
        (0..64).for_each(|region| self.mirror.sweep_region(ChunkNo(0), region));
    }
}

#[test]
fn merges_and_rebuilds_are_spread_over_half_of_their_time() {
    for chore in [Chore::Merge, Chore::Rebuild] {
        let mut scene = Scene::starved(0);
        if chore == Chore::Merge {
            scene.queue_merges();
        } else {
            scene.queue_rebuild();
        }
        scene.follow();
        scene.keep_deadlines(LIMIT_MS / 4, 1);
        assert!(
            (31..38).contains(&scene.chore(chore).regions),
            "{:?}",
            scene.chore(chore)
        );
        scene.keep_deadlines(LIMIT_MS / 3, 1);
        assert_eq!((scene.chore(chore).regions, scene.mirror.backlog()), (0, None));
    }
}

#[test]
fn a_column_is_built_by_its_deadline() {
    let mut scene = Scene::striped(Some(Scheme::TwoOne), LocationState::Unbuilt);
    // A comparison would build the column too.
    scene.mirror.limits.compare_ms = 1_000 * LIMIT_MS;
    scene.mirror.chores.deadlines = Chore::ALL.map(|chore| Deadline::new(chore, LIMIT_MS));
    scene.mirror.allow(Allowance::default(), &mut scene.out);
    scene.keep_deadlines(LIMIT_MS / 4, 1);
    assert!(scene.chore(Chore::Rebuild).regions > 0 && scene.proposed.is_empty());
    scene.keep_deadlines(LIMIT_MS / 3, 1);
    assert_eq!(
        scene.proposed[0].change,
        Change::Columns(vec![(2, LocationState::Whole)])
    );
}

#[test]
fn work_without_resyncs_is_behind_after_its_deadline_until_it_is_done() {
    let mut scene = Scene::starved(LIMIT_MS);
    scene.queue_merges();
    for (ms, resyncs, is_behind) in [(LIMIT_MS - 5_000, 0, false), (10_000, 0, true), (1_000, 1, false)] {
        scene.keep_deadlines(ms, resyncs);
        assert_eq!(
            [Chore::Merge, Chore::Scrub].map(|chore| scene.chore(chore).is_behind),
            [is_behind; 2]
        );
    }
}

#[test]
fn a_scrub_that_cannot_keep_its_period_takes_turns_with_a_rebuild() {
    let mut scene = Scene::starved(1_000);
    scene.queue_rebuild();
    scene.follow();
    scene.keep_deadlines(LIMIT_MS, 0);
    // The disks answer nothing, so the scrub stays behind.
    scene.mirror.catch_up(2, &mut scene.out);
    let running = scene.mirror.resyncs.iter().filter(|resync| resync.works());
    let mut are_paced = Vec::from_iter(running.map(|resync| resync.work.is_paced()));
    are_paced.sort_unstable();
    assert_eq!(are_paced, [false, true]);
}

#[test]
fn the_time_without_disks_does_not_count() {
    let mut scene = Scene::starved(LIMIT_MS);
    scene.queue_merges();
    scene.disk_goes(1);
    scene.disk_goes(2);
    scene.keep_deadlines(2 * LIMIT_MS, 1);
    assert_eq!(scene.chore(Chore::Merge).regions, 64);
    assert!(Chore::ALL.iter().all(|&chore| !scene.chore(chore).is_behind));
}

#[test]
fn a_resting_volume_wakes_for_its_scrub_and_is_not_behind() {
    let period = 14 * 24 * 3_600_000;
    let mut scene = Scene::starved(period);
    let ticks = scene.keep_deadlines(2 * period, 1);
    assert_eq!(scene.mirror.status().regions_verified, 2 * 64 * 14 / 13);
    assert!(ticks < 600 && !scene.chore(Chore::Scrub).is_hurried, "{ticks}");
}

#[test]
fn needed_merges_keep_a_resync_only_shortly_after_a_grant() {
    let mut scene = Scene::starved(LIMIT_MS);
    scene.keep_deadlines(1_000, 0);
    scene.mirror.crowding.until = u64::MAX;
    scene.mirror.catch_up(3, &mut scene.out);
    let granted = scene.mirror.now;
    for (after, resyncs) in [(100, 1), (900, 1), (1_000, 0)] {
        scene.mirror.tick(granted + after, &mut scene.out);
        assert_eq!(scene.mirror.chores.due_resyncs, resyncs, "{after}");
    }
}
