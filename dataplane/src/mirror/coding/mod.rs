//! The coded layer beneath the mirror. Guests write to the mirror, always. The owner sinks cold regions into stripes and then
//! sheds their records, as [`stripe`](crate::stripe) plans. A block that the mirror lacks is read from its column.
//!
//! Columns hold no guest's write up: they count neither for a flush nor for the stable version.
//!
//! Parts that know nothing of `Mirror`:
//! * `heat`: the regions that wait for a visit. `group`: what is known of the columns. `job`: a visit or a mend in progress.
//! * `sheet`: memory for a stripe. `decoders`: reads that decode.
//!
//! The other files add methods to `Mirror`:
//! * `writes`: notes and throttles writes. `reads`: reads of columns. `current`: which of them need a cross-check.
//! * `pick`: the next visit. `visit`: lifts, sinks and sheds a region. `leave`: lifts bands whose scheme changes.
//! * `tend`: creates, maps and promotes columns. `mend`: builds, repairs and proves a row. `run`: what visits and mends share.
//! * `trim`: frees what is discarded. `ripen`: flushes new stripes. `shed`: the end of a visit.

mod current;
mod decoders;
mod group;
mod heat;
mod job;
mod leave;
mod mend;
mod pick;
mod reads;
mod ripen;
mod run;
mod shed;
mod sheet;
mod tend;
mod trim;
mod visit;
mod writes;

use std::collections::{BTreeMap, VecDeque};

use super::parts::deadline::Remaining;
use super::parts::index::{ChunkNo, JobId, Table};
use super::parts::types::CodingStatus;
use super::{Allowance, Backlog, Chore, Effect, Mirror, Phase};
use crate::config::Code;
use crate::ids::REGIONS_PER_CHUNK;

/// About so many chunks are looked at for an estimate.
const SAMPLES: usize = 64;

/// The owner's state of the coded layer.
#[derive(Debug, Default)]
pub(super) struct Coding {
    /// The volume is coded, or was.
    pub(super) is_on: bool,
    heat: heat::Heat,
    groups: group::Groups,
    jobs: Table<JobId, job::Job>,
    decoders: decoders::Decoders,
    current: current::CurrentExtents,
    /// The chunks whose stripes are being lifted, each with the regions that are left, and those that were not begun. Only
    /// the last band has any.
    leaving: BTreeMap<ChunkNo, (u64, u64)>,
    /// The bands from this one on were not looked at for a change of scheme.
    next_band: u32,
    /// Bands that were lifted, and cannot be coded again yet.
    lifted: VecDeque<u32>,
    /// Extents that were written since the disks were asked for their room.
    written: u32,
    is_room_outdated: bool,
    next_poll: u64,
    /// Until then a discard that finds no slot waits for one.
    frees_until: u64,
    counts: CodingStatus,
}

impl Coding {
    /// The disk of each member of each paced job, and whether its column is being built.
    pub(super) fn disks_of_jobs(&self) -> impl Iterator<Item = (u16, bool)> {
        let jobs = self.jobs.iter().filter(|job| job.works() && job.is_paced());
        jobs.flat_map(|job| job.members.iter().map(|member| (member.disk, !member.is_whole)))
    }

    pub(super) fn rows_to_build(&self) -> u32 {
        let [_, _, rows, _] = self.groups.tally;
        rows
    }

    /// The rows whose mend has met damage lately.
    pub(super) fn troubled_rows(&self) -> usize {
        (self
            .groups
            .troubled
            .keys()
            .filter(|(.., trouble)| *trouble == group::Trouble::Mending))
        .count()
    }

    /// Fails the visits of these chunks.
    pub(super) fn fail_visits(&mut self, on: impl Fn(ChunkNo) -> bool) {
        for job in self.jobs.iter_mut() {
            job.failed |= job.visit.as_ref().is_some_and(|visit| on(visit.place.0));
        }
    }
}

impl Mirror {
    /// Follows the coded layer of a new configuration.
    pub(super) fn follow_code(&mut self, old: &Code, out: &mut Vec<Effect>) {
        if !self.config.history.is_coded {
            return;
        }
        self.coding.heat.grow(self.chunks.len() as u32);
        if !std::mem::replace(&mut self.coding.is_on, true) {
            for piece_id in self
                .pieces
                .ids()
                .filter(|&piece_id| self.pieces.is_used(piece_id))
            {
                self.coding.heat.write(self.pieces[piece_id].place(), false);
            }
        }
        self.coding.heat.rescan();
        self.coding.is_room_outdated = true;
        self.follow_columns(&old.columns, out);
        self.follow_scheme(old.scheme);
    }

    pub(super) fn tick_coding(&mut self, out: &mut Vec<Effect>) {
        self.hedge_decodes(out);
        if self.coding.is_on && self.phase == Phase::Serving {
            self.tend_some(out);
            self.map_some(out);
            self.watch_heat(out);
            self.choose_leaving();
            self.watch_jobs();
            self.watch_batches(out);
            self.watch_probes(out);
        }
    }

    /// Has the stripes beneath a region verified, and rewritten if anything cold lies above them.
    pub(super) fn scrub_stripes(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        if let Some(group) = self.config.code.columns.group(chunk_no.0) {
            self.coding.heat.revisit((chunk_no, region), self.now);
            if u32::from(region).is_multiple_of(group.scheme.data()) {
                self.repair_row(group, group.scheme.row(chunk_no.0, region));
            }
        }
    }

    /// The most urgent work on the coded layer that waits for an allowance.
    #[inline(never)]
    pub(super) fn coding_backlog(&self) -> Option<Backlog> {
        let is_leaving = self.next_to_leave().is_some();
        let visits = is_leaving
            .then_some(Backlog::UrgentSweep)
            .or(self.coding.heat.backlog(self.now));
        visits
            .into_iter()
            .chain(self.coding.groups.backlog())
            .min()
            .filter(|_| self.phase == Phase::Serving)
    }

    /// The coded layer's part of a chore.
    pub(super) fn remaining_of_coding(&self, chore: Chore) -> Remaining {
        let Coding {
            heat, groups, is_on, ..
        } = &self.coding;
        let rows = |rows: u64, is_blocked| Remaining {
            regions: rows,
            resyncs: rows,
            is_blocked,
        };
        let is_away = || {
            let mut locations = self.config.code.columns.all_locations();
            locations.any(|(location, _)| !self.disks[usize::from(self.disks.known(location.disk))].sealed)
        };
        match chore {
            _ if !is_on => Remaining::default(),
            Chore::Rebuild => rows(self.coding.rows_to_build().into(), false),
            Chore::Merge if !groups.unswept.is_empty() => rows(
                u64::from(groups.unswept.len()) * REGIONS_PER_CHUNK as u64,
                is_away(),
            ),
            Chore::Code => Remaining {
                regions: heat.queued() + self.visits() as u64,
                // One visit sinks a region, and an errand sheds it.
                resyncs: 2 * heat.queued() - heat.errands(),
                is_blocked: heat.queued() > 0 && is_away(),
            },
            Chore::Merge | Chore::Scrub => Remaining::default(),
        }
    }

    /// Begins the mends that are due by their deadline, each under an allowance of its own.
    pub(super) fn start_due_mends(&mut self, out: &mut Vec<Effect>) {
        loop {
            let chore = match self.coding.groups.backlog() {
                Some(backlog) if backlog.is_rebuild() => Chore::Rebuild,
                Some(Backlog::Sweep) => Chore::Merge,
                _ => return,
            };
            if !self.may_catch_up(chore) {
                return;
            }
            let (resyncs, bytes) = (self.sync_queue.paced + 1, u64::MAX);
            let usual = std::mem::replace(&mut self.sync_queue.allowance, Allowance { resyncs, bytes });
            self.start_mends(out);
            self.sync_queue.allowance = usual;
            if self.sync_queue.paced < resyncs {
                return;
            }
            self.chores.deadlines[chore as usize].begin();
        }
    }

    pub(super) fn rows_in_repair(&self) -> usize {
        let unpaced = self
            .coding
            .jobs
            .iter()
            .filter(|job| job.works() && !job.is_paced());
        unpaced.filter(|job| job.cause == group::Cause::Repair).count()
    }

    /// The visits in progress.
    fn visits(&self) -> usize {
        self.coding.jobs.iter().filter(|job| job.visit.is_some()).count()
            + self.resyncs.iter().filter(|resync| resync.codes()).count()
    }

    /// When the coded layer needs the next tick.
    pub(super) fn coding_due(&self) -> u64 {
        let coding = &self.coding;
        let is_busy = || {
            !coding.jobs.is_empty()
                || coding.is_room_outdated
                || !coding.leaving.is_empty()
                || coding.next_band < self.config.code.columns.bands()
                || coding.groups.is_busy()
                || coding.groups.unripe.oldest().is_some()
                || !coding.heat.unmapped.is_empty()
        };
        match coding.is_on {
            _ if coding.decoders.has_memory() => 0,
            false => u64::MAX,
            true if is_busy() => 0,
            true => (coding
                .heat
                .due_ms(self.config.code.cold_ms.min(self.limits.cold_ms)))
            .min(coding.groups.compares.due_ms(self.row_share()))
            .min(self.base_holes.due()),
        }
    }

    pub(super) fn coding_status(&self) -> CodingStatus {
        let Coding { heat, groups, .. } = &self.coding;
        let mut status = self.coding.counts;
        [
            status.exposed,
            status.unavailable,
            status.rows_to_build,
            status.away,
        ] = groups.tally;
        for (location, count) in self.config.code.columns.all_locations() {
            let is_away = !self.disks[usize::from(self.disks.known(location.disk))].sealed;
            *match location.state {
                crate::columns::LocationState::Unbuilt | crate::columns::LocationState::Refused => {
                    &mut status.unbuilt
                }
                _ if is_away => &mut status.away,
                _ => &mut status.whole,
            } += count;
        }
        let visits = self.visits();
        status.regions_waiting = heat.pending() + (visits + self.coding.leaving.len()) as u64;
        (status.is_working, status.is_full) = (
            heat.queued() > 0 || visits > 0,
            heat.fill >= super::parts::limits::FULL,
        );
        status.is_surveyed = heat.unmapped.is_empty() && !groups.is_busy();

        let has_column = |uuid| {
            self.config
                .code
                .columns
                .all_locations()
                .any(|(location, _)| location.disk == uuid)
        };
        status.records = std::array::from_fn(|n| {
            self.disks
                .iter()
                .filter(|disk| disk.room.records[n] > 0 && (disk.counted > 0 || has_column(disk.uuid)))
                .map(|disk| u64::from(disk.room.records[n]))
                .sum()
        });
        status.overwritten = self.overwritten(status.records[0]);
        status
    }

    /// An estimate of how many of the replicas' records lie above stripes, from the regions of some chunks.
    fn overwritten(&self, records: u64) -> u64 {
        let (mut all, mut above) = (0, 0);
        for chunk_no in self
            .chunks
            .ids()
            .step_by((self.chunks.len() / SAMPLES) | 1)
            .take_while(|_| records > 0)
        {
            let (mirrored, group) = (
                self.coding.heat.mirrored(chunk_no),
                self.config.code.columns.group(chunk_no.0),
            );
            let striped = group.map_or(0, |group| {
                group
                    .scheme
                    .regions(chunk_no.0, self.coding.groups[group].striped)
            });
            (all, above) = (
                all + mirrored.count_ones(),
                above + (mirrored & striped).count_ones(),
            );
        }
        records * u64::from(above) / u64::from(all.max(1))
    }
}
