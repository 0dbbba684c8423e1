//! Brings the locations of a group into use: creates the new ones, maps all, and proposes those that are built or gone.
//!
//! A column whose disk is away stays whole, because its group is not written meanwhile. So a reboot needs no commit.

use super::group::{Cause, Progress};
use crate::code::Group;
use crate::columns::{Columns, Location, LocationState};
use crate::config::Change;
use crate::ids::REGIONS_PER_CHUNK;
use crate::mirror::parts::requests::{LocationStep, Pending, Purpose};
use crate::mirror::parts::resync::UNREADABLE_MS;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request};

/// Most groups that are looked at in a tick, and the requests after which no further one is.
const TENDS_MAX: usize = 1024;
const ASKING_MAX: u32 = 192;
/// Most groups in a proposal.
const CHANGED_MAX: usize = 512;

impl Mirror {
    /// Drops the columns on a sealed disk that have a whole successor. The disk has the newest stamp now, so a restored control state
    /// would take them for current.
    pub(in crate::mirror) fn drop_replaced_columns(
        &mut self,
        disk_no: u16,
        sealed: &crate::replica::Sealed,
        out: &mut Vec<Effect>,
    ) {
        if !self.disks[usize::from(disk_no)].sealed {
            return;
        }
        for found in sealed.chunks.iter().map(|held| held.chunk) {
            let (config, column) = (&self.config, found.key.chunk);
            let replaces = |location: &Location| {
                location.is_whole()
                    && location.incarnation > found.incarnation
                    && location.chunk_ref(config.id, column).key == found.key
            };
            if (column as usize) < config.code.columns.len()
                && config.code.columns.locations(column).iter().any(replaces)
            {
                self.send(
                    disk_no,
                    found.incarnation,
                    Purpose::Drop,
                    Request::DropChunk(found),
                    out,
                );
            }
        }
    }

    pub(super) fn has_group(&self, group: Group) -> bool {
        self.config.code.columns.group(group.chunks().start) == Some(group)
    }

    /// The group with this first column. The sets of [`Groups`](super::group::Groups) have no others.
    pub(super) fn group_at(&self, first: u32) -> Group {
        let scheme = self
            .config
            .code
            .columns
            .scheme(first / crate::code::COLUMNS_MAX as u32);
        Group {
            scheme: scheme.expect("a group that is listed has columns"),
            first,
        }
    }

    pub(super) fn tend_later(&mut self, group: Group) {
        if self.has_group(group) {
            self.coding.groups.due.insert(group.first);
        }
    }

    fn fail_jobs(&mut self, group: Group) {
        self.coding
            .jobs
            .iter_mut()
            .for_each(|job| job.failed |= job.group == group);
        self.agenda.changed = true;
    }

    /// Forgets what was known of a location, because it or its disk has changed.
    fn reset_location(&mut self, group: Group, column: usize, is_whole: bool) {
        let state = &mut self.coding.groups[group];
        state.turn += 1;
        state.progress[column][usize::from(!is_whole)] = Progress::Unknown;
        if is_whole {
            state.current[column] = 0;
        }
        self.fail_jobs(group);
        self.tend_later(group);
    }

    /// Lets a group's mends go on at once without a location that had no room. Its successor may have none either, and until then a sweep
    /// can make some.
    fn resume_mends(&mut self, group: Group) {
        self.coding.groups[group].paused = 0;
        for job in self.coding.jobs.iter_mut() {
            job.has_lost_member |= job.group == group;
        }
    }

    pub(super) fn follow_columns(&mut self, old: &Columns, out: &mut Vec<Effect>) {
        let new = self.config.code.columns.clone();

        self.coding.groups.grow(new.len());
        let changed: Vec<u32> = new.differences(old).collect();
        for group in changed.iter().filter_map(|&column| old.group_of_column(column)) {
            if !self.has_group(group) || new.is_new(group) && !old.is_new(group) {
                self.coding.groups.remove(group);
                self.fail_jobs(group);
            }
        }
        for column in changed {
            let (before, now) = (old.locations(column), new.locations(column));
            now.iter()
                .for_each(|location| _ = self.disks.place(location.disk));
            for location in before {
                let disk_no = self.disks.known(location.disk);
                if self.disks[usize::from(disk_no)].sealed
                    && now
                        .iter()
                        .all(|other| (other.disk, other.incarnation) != (location.disk, location.incarnation))
                {
                    self.send(
                        disk_no,
                        location.incarnation,
                        Purpose::Drop,
                        Request::DropChunk(location.chunk_ref(self.config.id, column)),
                        out,
                    );
                }
            }
            let Some(group) = new.group_of_column(column) else {
                continue;
            };
            self.coding.groups[group].is_known |= new.is_new(group);
            // The scheme may have changed and changed back in configurations that this owner has skipped.
            let band = column / crate::code::COLUMNS_MAX as u32;
            if Some(group.scheme) != self.config.code.scheme && old.scheme(band) != Some(group.scheme) {
                self.coding.next_band = self.coding.next_band.min(band);
            }
            for is_whole in [true, false] {
                let [before, now] = [before, now]
                    .map(|locations| locations.iter().find(|location| location.is_whole() == is_whole));
                if before != now {
                    self.reset_location(group, (column - group.first) as usize, is_whole);
                    if now.is_some_and(|location| location.state == LocationState::Refused) {
                        self.resume_mends(group);
                    }
                }
            }
        }
        let number = self.config.history.unswept;
        if std::mem::replace(&mut self.coding.groups.sweep, number) != number && self.may_have_unshown() {
            // A mend that has begun goes by the views before.
            self.coding.jobs.iter_mut().for_each(|job| job.is_partial = true);
            new.groups().for_each(|group| self.sweep_rows(group, u64::MAX));
        }
    }

    /// Whether a view has gone, and the head does not show all epochs.
    fn may_have_unshown(&self) -> bool {
        let history = &self.config.history;
        history.unswept.is_some()
            && (history.is_kept || !history.forks.is_empty())
            && !planted::on(Bug::SweptEarly)
    }

    /// Has the sweep wait for these rows. Once the control state forgets a fork, the stripes that it has skipped would show.
    pub(super) fn sweep_rows(&mut self, group: Group, rows: u64) {
        if self.may_have_unshown() {
            self.coding.groups[group].sweep |= rows;
            self.coding.groups.unswept.insert(group.first);
            self.tend_later(group);
        }
    }

    pub(in crate::mirror) fn are_columns_swept(&self) -> bool {
        self.coding.groups.unswept.is_empty()
    }

    /// Begins or ends the part of the hash pass that proves the parity.
    pub(in crate::mirror) fn prove_stripes(&mut self, begins: bool) {
        self.coding.jobs.iter_mut().for_each(|job| job.is_partial = true);
        for group in self.config.code.columns.clone().groups() {
            self.coding.groups[group].prove = if begins { u64::MAX } else { 0 };
            self.coding.groups.unproved.insert(group.first);
            self.tend_later(group);
        }
    }

    pub(in crate::mirror) fn unproved_groups(&self) -> u64 {
        self.coding.groups.unproved.len().into()
    }

    /// Has a row verified and repaired.
    pub(super) fn repair_row(&mut self, group: Group, row: u8) {
        self.coding.groups[group].repair |= 1 << row;
        self.tend_later(group);
    }

    /// Handles a disk that was sealed or lost.
    pub(in crate::mirror) fn column_disk_changed(&mut self, disk_no: usize) {
        let (columns, uuid) = (self.config.code.columns.clone(), self.disks[disk_no].uuid);
        self.coding.is_room_outdated = true;
        if (self.bases.iter().flat_map(|base| base.columns.all_locations()))
            .any(|(location, _)| location.disk == uuid)
        {
            self.doubt_bases();
        }
        // Until the volume is served, all groups are due.
        if self.phase == Phase::Attaching
            || columns.all_locations().all(|(location, _)| location.disk != uuid)
        {
            return;
        }
        for (locations, column) in columns.iter().zip(0..) {
            if let Some(location) = locations.iter().find(|location| location.disk == uuid)
                && let Some(group) = columns.group_of_column(column)
            {
                self.reset_location(group, (column - group.first) as usize, location.is_whole());
            }
        }
    }

    /// Whether all columns were compared with the others since their disks were sealed.
    pub fn are_columns_compared(&self) -> bool {
        self.config.code.columns.groups().all(|group| {
            let state = &self.coding.groups[group];
            self.mapped(group) == group.scheme.width() && state.compare & state.rows() == 0
        })
    }

    /// Microseconds for each row that is compared.
    pub(super) fn row_share(&self) -> u64 {
        let rows = (self.chunks.len() * REGIONS_PER_CHUNK / 2) as u64;
        (self.limits.compare_ms * 1_000 / rows.max(1)).max(1)
    }

    pub(super) fn tend_some(&mut self, out: &mut Vec<Effect>) {
        let (share, groups) = (self.row_share(), &mut self.coding.groups);
        match groups.compares.chunks.is_empty() {
            true => groups.compares.restart(self.now * 1_000),
            false => groups.compares.pace(self.now * 1_000, share),
        }
        if self.now >= groups.resumed_at + 1_000 {
            groups.resumed_at = self.now;
            groups
                .troubled
                .retain(|_, seen| self.now < seen.looked + 3 * UNREADABLE_MS);
            while let Some(first) = self.coding.groups.paused.pop() {
                let group = self.group_at(first);
                self.coding.groups[group].paused = 0;
                self.tend_later(group);
            }
        }
        for _ in 0..TENDS_MAX {
            let groups = &mut self.coding.groups;
            let Some(first) = (groups.asking < ASKING_MAX).then(|| groups.due.pop()).flatten() else {
                break;
            };
            self.tend(self.group_at(first), out);
        }
        self.sync_queue.resyncs_due |= [Cause::Repair, Cause::Read, Cause::Compare]
            .iter()
            .any(|&cause| self.coding.groups.next(cause).is_some());
    }

    /// The locations of a group, each with its column, its progress, and whether its disk is in use.
    fn locations(&self, group: Group) -> impl Iterator<Item = (usize, Location, Progress, bool)> + Clone {
        self.config
            .code
            .columns
            .of_group(group)
            .map(move |(column, location)| {
                let progress = self.coding.groups[group].progress[column][usize::from(!location.is_whole())];
                (
                    column,
                    *location,
                    progress,
                    self.disks[usize::from(self.disks.known(location.disk))].sealed,
                )
            })
    }

    /// The number of whole columns that are mapped.
    fn mapped(&self, group: Group) -> u32 {
        self.coding.groups[group]
            .progress
            .iter()
            .filter(|locations| locations[0] == Progress::Mapped)
            .count() as u32
    }

    /// Whether the locations that answer are mapped, and are enough: k whole ones, or all that are left.
    pub(super) fn can_mend(&self, group: Group) -> bool {
        let whole = self.config.code.columns.whole_on(group, |_| true).count_ones();
        let is_awaited = |(_, location, progress, is_there): (_, Location, _, bool)| {
            is_there
                && location.state != LocationState::Refused
                && matches!(progress, Progress::Unknown | Progress::Asked)
        };
        self.mapped(group) >= whole.min(group.scheme.data()) && !self.locations(group).any(is_awaited)
    }

    /// The rows of a group whose mend can begin now, for each cause.
    pub(super) fn rows_to_mend(&self, group: Group) -> [u64; Cause::ALL.len()] {
        let (state, locations) = (&self.coding.groups[group], self.locations(group));
        let free = if self.can_mend(group) {
            state.rows() & !state.paused & !self.busy_rows(group, false)
        } else {
            0
        };
        let builds = locations
            .clone()
            .any(|(_, location, progress, _)| !location.is_whole() && progress == Progress::Mapped);
        let all_answer = locations
            .clone()
            .all(|(_, location, _, is_there)| is_there || location.state == LocationState::Refused);
        let is_exposed = self.mapped(group) <= group.scheme.data();
        Cause::ALL.map(|cause| {
            free & match cause {
                Cause::Repair => state.repair,
                Cause::Rescue | Cause::Build if builds && is_exposed == (cause == Cause::Rescue) => {
                    state.build
                }
                Cause::Sweep if all_answer => state.sweep,
                Cause::Prove if all_answer && self.config.code.columns.is_settled(group) => state.prove,
                Cause::Read => state.read & state.compare,
                Cause::Outdated => state.outdated,
                Cause::Compare => state.compare,
                _ => 0,
            }
        })
    }

    /// Takes each location of a group as far as it can go now, and lists the group where it has work.
    pub(super) fn tend(&mut self, group: Group, out: &mut Vec<Effect>) {
        if self.phase != Phase::Serving {
            return;
        }
        let locations: Vec<_> = self.locations(group).collect();
        let (mapped, can_mend) = (self.mapped(group), self.can_mend(group));
        let state = &mut self.coding.groups[group];
        state.is_known |= mapped >= group.scheme.data();
        if can_mend
            && locations
                .iter()
                .all(|(_, location, _, is_there)| *is_there || location.state == LocationState::Refused)
        {
            let rows = state.rows();
            for mask in [
                &mut state.repair,
                &mut state.sweep,
                &mut state.prove,
                &mut state.compare,
                &mut state.outdated,
            ] {
                *mask &= rows;
            }
            for (current, locations) in state.current.iter_mut().zip(state.progress) {
                *current |= if locations[0] == Progress::Mapped {
                    !rows
                } else {
                    0
                };
            }
        }
        let (to_build, is_swept, is_proved) =
            (state.build & state.rows(), state.sweep == 0, state.prove == 0);
        for &(column, location, progress, _) in locations.iter().filter(|(.., is_there)| *is_there) {
            match (location.state, progress) {
                (LocationState::Refused, _) => {}
                (LocationState::Whole, Progress::Unknown) => {
                    self.ask_location(group, (column, location), LocationStep::Map, out)
                }
                (_, Progress::Unknown) => {
                    self.ask_location(group, (column, location), LocationStep::Create, out)
                }
                (LocationState::Unbuilt, Progress::Mapped) if can_mend && to_build == 0 => {
                    self.ask_location(group, (column, location), LocationStep::Flush, out)
                }
                (_, Progress::Closed | Progress::Failed) => {
                    _ = self.coding.groups.changed.insert(group.first)
                }
                _ => {}
            }
        }
        let (rows, groups) = (self.rows_to_mend(group), &mut self.coding.groups);
        (Cause::ALL.into_iter().zip(rows))
            .for_each(|(cause, rows)| groups.set_queued(group, cause, rows != 0));
        for (set, _) in [(&mut groups.unswept, is_swept), (&mut groups.unproved, is_proved)]
            .into_iter()
            .filter(|(_, is_done)| *is_done)
        {
            set.remove(group.first);
        }
        let readable = locations
            .iter()
            .filter(|(_, location, _, is_there)| location.is_whole() && *is_there)
            .count() as u32;
        let unbuilt = locations
            .iter()
            .filter(|(_, location, ..)| location.state == LocationState::Unbuilt)
            .count() as u8;
        // A restored control state knows only the columns that its disks have.
        let unplaced = group
            .columns()
            .filter(|&column| self.config.code.columns.locations(column).is_empty());
        let outdated = (groups[group].outdated & groups[group].rows()).count_ones() as u8;
        let has_stripes = groups[group].rows() != 0;
        let [is_exposed, is_unavailable] = [readable == group.scheme.data(), readable < group.scheme.data()]
            .map(|is| u8::from(is && has_stripes));
        groups.count(
            group,
            [
                is_exposed,
                is_unavailable,
                unbuilt.saturating_mul(to_build.count_ones() as u8).max(outdated),
                unplaced.count() as u8,
            ],
        );
    }

    fn ask_location(
        &mut self,
        group: Group,
        (column_no, location): (usize, Location),
        step: LocationStep,
        out: &mut Vec<Effect>,
    ) {
        let column = group.first + column_no as u32;
        let chunk = location.chunk_ref(self.config.id, column);
        let (progress, request) = match step {
            LocationStep::Create => (Progress::Asked, Request::CreateChunk(chunk)),
            LocationStep::Map => (Progress::Asked, Request::Map(chunk)),
            _ if planted::on(Bug::BuiltBeforeFlush) => (Progress::Closing, Request::Confirm),
            LocationStep::Flush => (Progress::Closing, Request::Flush),
            LocationStep::Guard => (
                Progress::Closing,
                Request::Guard {
                    chunk,
                    config: self.config.config,
                },
            ),
        };
        self.coding.groups[group].progress[column_no][usize::from(!location.is_whole())] = progress;
        self.coding.groups.asking += 1;
        let purpose = Purpose::Location {
            column,
            state: location.state,
            step,
        };
        self.send(
            self.disks.known(location.disk),
            location.incarnation,
            purpose,
            request,
            out,
        );
    }

    #[cold]
    pub(in crate::mirror) fn location_reply(
        &mut self,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        self.coding.groups.asking -= 1;
        let Purpose::Location { column, state, step } = pending.purpose else {
            return;
        };
        let (columns, disk) = (&self.config.code.columns, &self.disks[usize::from(pending.disk)]);
        let is_it = |location: &&Location| {
            (location.disk, location.incarnation, location.state) == (disk.uuid, pending.incarnation, state)
        };
        let found = columns
            .locations(column)
            .iter()
            .find(is_it)
            .zip(columns.group_of_column(column));
        let Some((&location, group)) = found.filter(|_| disk.sealed && self.phase == Phase::Serving) else {
            return;
        };
        let (n, known) = ((column - group.first) as usize, &mut self.coding.groups[group]);
        let progress = match (step, reply) {
            (_, None) => return,
            (LocationStep::Create, Some(Reply::Done)) if state == LocationState::Unbuilt => {
                return self.ask_location(group, (n, location), LocationStep::Map, out);
            }
            (LocationStep::Create | LocationStep::Flush, Some(Reply::Done)) => {
                return self.ask_location(group, (n, location), LocationStep::Guard, out);
            }
            (LocationStep::Guard, Some(Reply::Done)) => Progress::Closed,
            (
                LocationStep::Map,
                Some(Reply::Map {
                    records, in_doubt, ..
                }),
            ) => {
                known.striped |= records;
                known.repair |= in_doubt;
                *if location.is_whole() {
                    &mut known.compare
                } else {
                    &mut known.build
                } = u64::MAX;
                // A mend in progress lacks this location.
                self.fail_jobs(group);
                Progress::Mapped
            }
            _ => Progress::Failed,
        };
        self.coding.groups[group].progress[n][usize::from(!location.is_whole())] = progress;
        self.tend(group, out);
    }

    /// Whether the coded layer has something to propose.
    #[inline(never)]
    pub(in crate::mirror) fn has_coding_change(&self) -> bool {
        self.phase == Phase::Serving && (!self.coding.groups.changed.is_empty() || self.is_lifted())
    }

    pub(in crate::mirror) fn coding_change(&mut self) -> Option<Change> {
        let mut states = Vec::new();
        for first in self
            .coding
            .groups
            .changed
            .iter()
            .take(CHANGED_MAX)
            .collect::<Vec<_>>()
        {
            let before = states.len();
            states.extend(
                self.locations(self.group_at(first))
                    .filter_map(|(n, location, progress, _)| {
                        let state = match progress {
                            Progress::Closed => LocationState::Whole,
                            Progress::Failed if location.is_whole() => LocationState::Unbuilt,
                            Progress::Failed => LocationState::Refused,
                            _ => return None,
                        };
                        Some((first + n as u32, state))
                    }),
            );
            if states.len() == before {
                self.coding.groups.changed.remove(first);
            }
        }
        if states.is_empty() {
            self.lifted()
        } else {
            Some(Change::Columns(states))
        }
    }
}
