//! Cuts, which become snapshots. A cut takes a version, and later writes go to a new epoch. No write waits.
//!
//! The cut is reported once its version is stable. By then every write below it is durable on all in-sync replicas or on
//! none, and every region in which they might differ has been compared. The driver then commits the snapshot.
//!
//! A cut counts as a view until the history shows that it was committed or can no longer be, or the driver withdraws it.
//!
//! Volumes of a VM on different reactors are cut at one instant with a *door*: each holds back all requests that follow its
//! cut, until all have been cut. So no write above one cut can complete before a write below another one is issued.

use crate::history::HEAD;
use crate::ids::Version;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};
use crate::replica::View;

/// Most cuts that wait to become stable. Those whose commit had no answer do not count: the next commit ends them all.
const CUTS_MAX: usize = 16;
/// A door opens by itself after this time.
const DOOR_MS: u64 = 100;
/// Chunks that are prepared at a time for a cut: some tens of microseconds, for which no guest is served.
const PREPARED: u32 = 32;

#[derive(Debug, Default)]
pub(in crate::mirror) struct Cuts {
    /// The cuts that may still be committed, ascending.
    pub(in crate::mirror) open: Vec<Version>,
    /// Those of them that are not reported yet.
    awaited: Vec<Version>,
    /// The cut whose door is closed, and since when.
    door: Option<(Version, u64)>,
}

impl Cuts {
    #[inline]
    pub(in crate::mirror) fn is_awaited(&self) -> bool {
        !self.awaited.is_empty()
    }

    #[inline]
    pub(in crate::mirror) fn is_closed(&self) -> bool {
        self.door.is_some()
    }
}

impl Mirror {
    /// Cuts the volume, and returns the version. [`Effect::Cut`] follows. With `door`, requests wait until
    /// [`Mirror::open_door`]. `None` if the volume is not served, or has too many cuts or a closed door.
    pub fn cut(&mut self, door: bool, out: &mut Vec<Effect>) -> Option<Version> {
        if self.phase != Phase::Serving || self.cuts.awaited.len() >= CUTS_MAX || self.cuts.is_closed() {
            return None;
        }
        let version = self.next_version(out);
        self.cuts.open.push(version);
        self.cuts.awaited.push(version);
        self.cuts.door = door.then_some((version, self.now));
        self.follow_history();
        self.pump(out);
        Some(version)
    }

    /// Prepares a few chunks, since a cut becomes stable only when all are prepared. Ticks alone take seconds for that on a
    /// large volume, so the driver should call this often while it waits for a cut. Returns whether there was work.
    pub fn prepare_for_cut(&mut self, out: &mut Vec<Effect>) -> bool {
        let has_worked = self.prepare_some(PREPARED);
        if has_worked {
            self.pump(out);
        }
        has_worked
    }

    /// Opens the door of a cut. Returns whether it had stayed closed until now.
    pub fn open_door(&mut self, version: Version, out: &mut Vec<Effect>) -> bool {
        let was_closed = self.cuts.door.take_if(|(cut, _)| *cut == version).is_some();
        self.pump(out);
        was_closed
    }

    pub(in crate::mirror) fn watch_door(&mut self) {
        self.cuts
            .door
            .take_if(|(_, since)| self.now.saturating_sub(*since) > DOOR_MS);
    }

    /// Withdraws a cut that will never be committed. The records that it caused are merged again.
    pub fn withdraw_cut(&mut self, version: Version, out: &mut Vec<Effect>) {
        self.cuts.door.take_if(|(cut, _)| *cut == version);
        self.end_cuts(|cut| cut == version);
        self.follow_history();
        self.pump(out);
    }

    fn end_cuts(&mut self, is_over: impl Fn(Version) -> bool) {
        let retained = &self.config.history.retained;
        if self
            .cuts
            .open
            .iter()
            .any(|&cut| is_over(cut) && !retained.contains(&cut))
        {
            self.sweeps
                .begin(self.config.history.unswept, self.config.chunks.len() as u32);
        }
        self.cuts.open.retain(|&cut| !is_over(cut));
        self.cuts.awaited.retain(|&cut| !is_over(cut));
    }

    /// Derives the epoch of writes and the view of reads, after the history or the cuts have changed.
    pub(in crate::mirror) fn follow_history(&mut self) {
        let latest = self.config.history.latest;
        self.end_cuts(|cut| cut <= latest);
        let history = &self.config.history;
        let cut = self.cuts.open.last().filter(|_| !planted::on(Bug::CutKeepsEpoch));
        // A swept volume without snapshots keeps forks only for its stale replicas. They must not keep discards from freeing space.
        let floor =
            match history.retained.is_empty() && history.unswept.is_none() && !history.forks.is_empty() {
                true => Version(history.has_beneath().into()),
                false => history.floor(),
            };
        self.epoch = floor.max(cut.map_or(Version::ZERO, |cut| Version(cut.0 + 1)));
        self.view = match !history.is_kept && (history.has_beneath() || !history.forks.is_empty()) {
            true => View::Own(history.epochs(HEAD)),
            false => View::All,
        };
        self.sweeps
            .follow(history.unswept, self.config.chunks.len() as u32);
    }

    /// Reports the cuts that are stable, and begins a round of flushes if that makes another one stable.
    #[cold]
    pub(in crate::mirror) fn advance_cuts(&mut self, out: &mut Vec<Effect>) {
        if self.phase != Phase::Serving {
            return self.cuts.awaited.clear();
        }
        while let Some(&cut) = self.cuts.awaited.first() {
            let is_written =
                self.writes.oldest(&self.pieces).is_none_or(|oldest| oldest > cut) && self.horizon() >= cut;
            let is_equal = self.tally.unready == 0 && self.unsettled.regions == 0;
            if self.flushes.stable() < cut && is_written && is_equal && !self.flushes.has_round() {
                self.begin_round(out);
                self.flush_progress(out);
            }
            if self.flushes.stable() < cut && !planted::on(Bug::CutBeforeStable) {
                return;
            }
            out.push(Effect::Cut(self.cuts.awaited.remove(0)));
        }
    }
}
