//! Keeps the deadlines of background work (`deadline`). Regions that are due need no allowance, only the resyncs that the driver grants
//! for them. The chores take turns at these, so one that is behind does not stop the others.

use crate::ids::VolumeId;
use crate::mirror::parts::deadline::{Deadline, Remaining};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::resync::Work;
use crate::mirror::{Backlog, Chore, Effect, Limits, Mirror, Phase};

/// Needed merges keep one resync of a grant for so long, since a merge that a replica without room has failed must follow at once.
/// After that the volume waits for its turn, like all others.
const KEPT_MS: u64 = 1_000;

/// The deadline of each chore, and the driver's last grant for the regions that are due.
#[derive(Debug)]
pub(in crate::mirror) struct Chores {
    pub(in crate::mirror) deadlines: [Deadline; Chore::ALL.len()],
    /// Due regions begin while there are fewer background resyncs than this.
    pub(in crate::mirror) due_resyncs: u16,
    granted_at: u64,
    /// The index of the chore that had the last turn at the grant.
    turn: usize,
}

impl Chores {
    pub(in crate::mirror) fn new(volume: VolumeId, limits: &Limits) -> Self {
        Chores {
            deadlines: Chore::ALL.map(|chore| match chore {
                Chore::Scrub => Deadline::new(chore, limits.scrub_ms).staggered(volume.0),
                _ => Deadline::new(chore, limits.deadline_ms),
            }),
            due_resyncs: 0,
            granted_at: 0,
            turn: 0,
        }
    }
}

impl Mirror {
    fn is_rebuilding(&self) -> bool {
        self.backlog().is_some_and(Backlog::is_rebuild)
    }

    /// Whether a rebuild or a write needs the space that merges free. Otherwise merges wait for rebuilds.
    pub(super) fn needs_merges(&self) -> bool {
        self.prefers_sweeps() || self.waits_for_room()
    }

    pub(in crate::mirror) fn tick_deadlines(&mut self) {
        let keeps_resync = self.needs_merges() && self.now < self.chores.granted_at + KEPT_MS;
        self.chores.due_resyncs = self.chores.due_resyncs.min(keeps_resync.into());
        if self.phase != Phase::Serving {
            return;
        }
        let is_rebuilding = self.is_rebuilding();
        for chore in Chore::ALL {
            let ((regions, resyncs), is_blocked) = match chore {
                Chore::Rebuild => ((self.tally.unequal, self.tally.unequal), !is_rebuilding),
                Chore::Merge => (self.sweeps.remaining(), is_rebuilding && !self.needs_merges()),
                Chore::Code => ((0, 0), is_rebuilding || self.tally.degraded > 0),
                Chore::Scrub => {
                    let regions = self.regions_to_scrub();
                    ((regions, regions), false)
                }
            };
            let coded = self.remaining_of_coding(chore);
            // The repair of an outdated column is in no tally, but holds up the other chores too.
            let least = u64::from(chore == Chore::Rebuild && is_rebuilding);
            let remaining = Remaining {
                regions: least.max(regions + coded.regions),
                resyncs: least.max(resyncs + coded.resyncs),
                is_blocked: is_blocked || coded.is_blocked || self.tally.unavailable > 0,
            };
            self.chores.deadlines[chore as usize].tick(self.now, remaining);
        }
    }

    fn is_due(&self, chore: Chore) -> bool {
        // A rebuilding replica without room also fails the merges of its chunk. These must follow at once, before the next attempt.
        let is_needed = chore == Chore::Merge && self.needs_merges() && self.sweeps.is_waiting();
        (is_needed || self.chores.deadlines[chore as usize].is_due())
            && self.phase == Phase::Serving
            && match chore {
                Chore::Rebuild => self.is_rebuilding(),
                Chore::Merge if self.needs_merges() => self.backlog().is_some(),
                Chore::Merge | Chore::Code => self.backlog().is_some_and(|backlog| !backlog.is_rebuild()),
                Chore::Scrub => self.limits.scrub_ms > 0,
            }
    }

    /// Whether regions wait for [`Mirror::catch_up`].
    pub fn has_due_regions(&self) -> bool {
        Chore::ALL.into_iter().any(|chore| self.is_due(chore))
    }

    /// The regions and rows in which background work is moving or verifying data.
    pub fn background_resyncs(&self) -> u16 {
        let verifying = self
            .resyncs
            .iter()
            .filter(|resync| resync.works() && resync.verify && !resync.work.is_paced());
        self.sync_queue.paced + (verifying.count() + self.rows_in_repair()) as u16
    }

    /// Grants so many further resyncs for due regions, until the next tick.
    pub fn catch_up(&mut self, resyncs: u16, out: &mut Vec<Effect>) {
        (self.chores.due_resyncs, self.chores.granted_at) = (self.background_resyncs() + resyncs, self.now);
        self.sync_queue.resyncs_due = true;
        self.pump(out);
    }

    pub(in crate::mirror) fn may_catch_up(&self, chore: Chore) -> bool {
        self.chores.due_resyncs > 0
            && self.is_due(chore)
            && self.background_resyncs() < self.chores.due_resyncs
    }

    pub(super) fn pick_due(&mut self) -> Option<(ChunkNo, u8, Work)> {
        for _ in Chore::ALL {
            self.chores.turn = (self.chores.turn + 1) % Chore::ALL.len();
            let picked = match Chore::ALL[self.chores.turn] {
                chore if !self.may_catch_up(chore) => None,
                Chore::Rebuild => self.pick_rebuild(),
                Chore::Merge => self.pick_to_sweep(),
                Chore::Code => self.pick_to_code(),
                Chore::Scrub => self.pick_to_scrub(),
            };
            if picked.is_some() {
                return picked;
            }
        }
        None
    }

    /// Counts a new resync towards its deadline.
    pub(super) fn count_begun(&mut self, work: Work) {
        let chore = match work {
            Work::Rebuild | Work::Summary => Chore::Rebuild,
            Work::Sweep(_) => Chore::Merge,
            Work::Code(_) => Chore::Code,
            Work::Check | Work::Map | Work::Hash | Work::Verify => return,
        };
        self.chores.deadlines[chore as usize].begin();
    }
}
