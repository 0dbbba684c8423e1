//! The controller of this node's disks. It opens them, records them in the control state, puts them into service and
//! retries failed ones.
//!
//! In a cluster a disk is put into service only after its present boot is recorded in the control state, because a
//! replica counts as in sync only under the boot that the state has. A node by itself records no boots: no other process
//! uses its state, and its disks must work while the state cannot be written.
//!
//! * `commands`: what an operator does to a disk; `orphans`: replicas that the state no longer has
//! * `logs`: what disk format 3 brings; `keys`: the keys of encrypted disks; `ledgers`: their copies of the state
//! * `places`, `seek`: where disks were, and the search for those that have moved; `progress`: their positions
//! * `recovery`: a state or a disk that is older than it should be

mod commands;
mod keys;
mod ledgers;
mod logs;
mod orphans;
mod places;
mod progress;
mod recovery;
mod seek;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use places::{Missing, Places, Served};
pub(crate) use recovery::partners;
use recovery::{CatchingUp, is_accepted};
use unibody_client::status::DiskStatus;
use unibody_client::text::chain;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_dataplane::ids::{BootId, DiskUuid};
use unibody_dataplane::plane::{DISKS_MAX, DiskIndex, DiskUp, ShardStatus};
use unibody_state::{Applied, Command, Disk, DiskRecord, NodeId, Refused, State};

use super::context::Context;
use super::input::{Input, Record};
use super::status;
use crate::disks::positions::Positions;
use crate::disks::seek::Seeker;
use crate::disks::{self, DiskError, Keying, NewDisks, NodeDisk, Opened, Phase, file_path};
use crate::error::NodeError;
use crate::random::random;
use crate::state_store::{Follower, View};

/// A disk of this node, with the state of the proposals about it.
struct DiskEntry {
    disk: NodeDisk,
    /// The opened disk, until its boot is recorded in the control state.
    opened: Option<Opened>,
    /// The outcome of a proposal about the disk is not known yet.
    recording: bool,
    /// The disk no longer belongs to this node. Only its number is still taken.
    gone: bool,
    /// The disk has been in service, so messages with its number may still arrive, and the number cannot be reused.
    was_in_service: bool,
    /// Since when the state's record of the disk names another node ([`RecordMatch::OtherNode`]).
    other_node_since: Option<Instant>,
    /// The disk is `gone` only because the node is being drained, and is used again when the draining ends.
    returns: bool,
}

/// Pause before the node asks the cluster for the newest state again.
const CONFIRM_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A node that opens a disk first records itself as the disk's node, and then the disk's boot. If the second record
/// does not follow within this time, it is not expected any more.
const BOOT_RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares the control state's record of a disk with the disk, which is in service on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordMatch {
    /// The record has this node and the present boot.
    Right,
    /// The record has another boot, because a late proposal of an earlier process has overwritten this process's.
    OldBoot,
    /// The record has another node, but the present boot. Either that node is just opening the disk, or it had the disk
    /// before and its proposal came late.
    OtherNode,
    /// The record has another node and another boot: that node has since opened a disk with the same contents.
    Twin,
}

fn record_match(record: &DiskRecord, me: NodeId, boot: BootId) -> RecordMatch {
    match (record.node == me, record.boot == boot.0) {
        (true, true) => RecordMatch::Right,
        (true, false) => RecordMatch::OldBoot,
        (false, true) => RecordMatch::OtherNode,
        (false, false) => RecordMatch::Twin,
    }
}

/// The disks of this node. The number of a disk is its position in `entries`.
pub(crate) struct Disks {
    me: NodeId,
    entries: Vec<DiskEntry>,
    /// The state that the disks were last told of.
    last_state: Arc<State>,
    follower: Follower,
    seeker: Seeker,
    cache_bytes: usize,
    faults: bool,
    positions: Positions,
    /// The paths that a node by itself remembers. A node of a cluster has them in its configuration.
    pub(crate) places: Places,
    catching_up: CatchingUp,
}

impl Disks {
    pub(super) fn new(me: NodeId, cache_bytes: usize, faults: bool) -> Self {
        Disks {
            me,
            entries: Vec::new(),
            last_state: Arc::default(),
            follower: Follower::default(),
            seeker: Seeker::default(),
            cache_bytes,
            faults,
            positions: Positions::default(),
            places: Places::default(),
            catching_up: CatchingUp::default(),
        }
    }

    /// Reads what the node's directory has about its disks.
    pub(super) fn open_files(&mut self, dir: &Path, state: &State) -> Result<(), NodeError> {
        self.positions = Positions::open(dir);
        if self.is_alone() {
            self.places = Places::open(dir, state)?;
        }
        Ok(())
    }

    fn is_alone(&self) -> bool {
        self.me == NodeId::LOCAL
    }

    /// Chooses between the words for a node by itself and those for a cluster, whose commands differ.
    fn words<T>(&self, alone: T, cluster: T) -> T {
        if self.is_alone() { alone } else { cluster }
    }

    /// Adds a disk, which is not opened yet.
    pub(crate) fn add(&mut self, spec: DiskSpec) -> Result<DiskIndex, NodeError> {
        let path = file_path(&spec);
        let same_path = |entry: &DiskEntry| path.is_some() && file_path(&entry.disk.spec) == path;
        if let Some(twin) = self.entries.iter().find(|entry| !entry.gone && same_path(entry)) {
            return Err(NodeError::Wrong(format!(
                "disk {} is given twice",
                twin.disk.name
            )));
        }
        // If a disk with this path is waiting for the draining to end, it returns now, under the new number.
        let gone = self.entries.iter_mut().filter(|old| old.gone && same_path(old));
        gone.for_each(|entry| entry.returns = false);
        let is_free = |entry: &DiskEntry| entry.gone && !entry.was_in_service && !entry.recording;
        let number = self
            .entries
            .iter()
            .position(is_free)
            .unwrap_or(self.entries.len());
        if number >= DISKS_MAX {
            return Err(NodeError::Wrong(format!(
                "a node has at most {DISKS_MAX} disks, including those that were removed since it was started: restart the node"
            )));
        }
        let index = DiskIndex(number as u16);
        let entry = DiskEntry {
            disk: NodeDisk::new(index, spec),
            opened: None,
            recording: false,
            gone: false,
            was_in_service: false,
            other_node_since: None,
            returns: false,
        };
        match self.entries.get_mut(number) {
            Some(free) => *free = entry,
            None => self.entries.push(entry),
        }
        Ok(index)
    }

    fn entry(&mut self, index: DiskIndex) -> &mut DiskEntry {
        &mut self.entries[usize::from(index.0)]
    }

    pub(crate) fn get(&self, index: DiskIndex) -> &NodeDisk {
        &self.entries[usize::from(index.0)].disk
    }

    pub(crate) fn get_mut(&mut self, index: DiskIndex) -> &mut NodeDisk {
        &mut self.entry(index).disk
    }

    /// The disks that belong to this node.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &NodeDisk> + Clone {
        let own = self.entries.iter().filter(|entry| !entry.gone);
        own.map(|entry| &entry.disk)
    }

    /// The disks that are in service.
    pub(crate) fn in_service(&self) -> Vec<DiskUp> {
        self.entries.iter().filter_map(|entry| entry.disk.up).collect()
    }

    /// Whether a disk is in service on this node, and not on its way out.
    pub(crate) fn is_online(&self, disk: Disk) -> bool {
        self.iter()
            .any(|own| own.uuid == Some(disk.0) && own.phase == Phase::Online)
    }

    /// Whether the outcome of a proposal of this controller is not known yet.
    pub(crate) fn is_undecided(&self) -> bool {
        self.entries.iter().any(|entry| entry.recording) || self.catching_up.has_proposed()
    }

    /// Marks a disk as being opened, and returns the slow work of that. The work first waits until the node knows the
    /// newest record of the disk: without it, an older copy could be mistaken for the disk. It returns `None` if the node
    /// is shutting down.
    pub(crate) fn opener(
        &mut self,
        context: &Context,
        index: DiskIndex,
    ) -> impl Fn() -> Option<Result<Opened, DiskError>> + Send + use<> {
        let (cache, faults, kept) = (self.cache_bytes, self.faults, self.positions.saved());
        let (store, is_kept) = (Arc::downgrade(&context.store), self.positions.is_kept());
        let disk = self.get_mut(index);
        (disk.phase, disk.absent) = (Phase::Opening, false);
        let (name, spec) = (disk.name.clone(), disk.spec.clone());
        move || {
            let state = loop {
                match store.upgrade()?.confirmed() {
                    Some(view) => break Arc::clone(&view.state),
                    None => std::thread::sleep(CONFIRM_RETRY_PAUSE),
                }
            };
            let keying = Keying {
                masters: &|is_new| keys::masters(&store, is_new, is_kept),
                new_disks: NewDisks::of(&state),
            };
            let known = |uuid| kept.known(&state, uuid);
            let opened = disks::open(&name, &spec, cache, faults, &known, keying);
            Some(opened.inspect(|opened| keys::note_encrypted(&store, opened)))
        }
    }

    /// Opens a disk, on a thread of its own.
    pub(crate) fn open(&mut self, context: &Context, index: DiskIndex) {
        let open = self.opener(context, index);
        context.spawn_or_abort("open", move || {
            open().map_or(Input::Changed, |opened| {
                Input::DiskOpened(index, Box::new(opened))
            })
        });
    }

    /// Opens all disks, because the node has got its first lease.
    pub(crate) fn open_all(&mut self, context: &Context) {
        for number in 0..self.entries.len() {
            self.open(context, DiskIndex(number as u16));
        }
    }

    /// [`Disks::take`], and logs why a disk is not used.
    pub(crate) fn opened(
        &mut self,
        context: &Context,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
    ) -> Result<(), NodeError> {
        let taken = self.take(context, index, opened);
        if let (Err(error), None) = (&taken, self.get(index).older) {
            log_unused(self.get(index), &chain(error));
        }
        taken
    }

    /// Handles the result of opening a disk. If the disk can be used, what the state lacks about it is proposed, and then
    /// it is put into service. Otherwise it is marked as failed.
    pub(crate) fn take(
        &mut self,
        context: &Context,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
    ) -> Result<(), NodeError> {
        let view = context.store.view();
        self.follow(context, &view);
        let state = &*view.state;
        self.get_mut(index).absent = opened.as_ref().is_err_and(DiskError::is_absent);
        let error = match opened {
            Ok(opened) => {
                let checked = self.check_ledger(context, state, index, &opened);
                let checked = checked.and_then(|()| self.check_opened(state, index, &opened));
                match checked.and_then(|()| self.record_place(context, state, index, opened)) {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                }
            }
            Err(error) => {
                // This is recorded at once, because the next attempt, perhaps by another process, could succeed.
                let is_known = |uuid: &DiskUuid| state.disks.contains_key(&Disk(*uuid));
                if let Some(uuid) = error.may_have_lost_writes().filter(is_known) {
                    self.get_mut(index).uuid = Some(uuid);
                    self.distrusted(context, index);
                }
                if self.found_older(state, index, &error) {
                    return Err(error.into());
                }
                error.into()
            }
        };
        let disk = self.get_mut(index);
        disk.by_hand |= matches!(error, NodeError::Ahead(_));
        disk.failed(chain(&error), Instant::now());
        Err(error)
    }

    /// Checks that an opened disk may be used, and saves its path.
    fn check_opened(&mut self, state: &State, index: DiskIndex, opened: &Opened) -> Result<(), NodeError> {
        if let Some(other) = self.other_copy(index, opened.uuid) {
            return Err(NodeError::Wrong(format!(
                "{} and {} are copies of one disk: use only one of them",
                self.get(index).name,
                other.name
            )));
        }
        self.check_contents(state, index, opened)?;
        self.save_paths(&[(index, opened.uuid)])
    }

    /// The disk that is a copy of the one with number `index`, and is in service or about to be.
    pub(crate) fn other_copy(&self, index: DiskIndex, uuid: DiskUuid) -> Option<&NodeDisk> {
        let used = self
            .entries
            .iter()
            .filter(|entry| entry.disk.up.is_some() || entry.opened.is_some());
        used.map(|entry| &entry.disk)
            .find(|disk| disk.uuid == Some(uuid) && disk.index != index)
    }

    /// Records the node, failure domain and size of an opened disk, unless the state has them. A node by itself does so at
    /// once or not at all: a command that has failed must not take effect later.
    fn record_place(
        &mut self,
        context: &Context,
        state: &State,
        index: DiskIndex,
        opened: Opened,
    ) -> Result<(), NodeError> {
        let (disk, node, bytes) = (opened.uuid, context.me, opened.bytes);
        let file = context.store.as_file().filter(|_| self.is_alone());
        let mut known = state.disks.get(&Disk(disk)).filter(|record| record.node == node);
        if let Some(file) = file.filter(|_| state.is_emptied(disk)) {
            // A disk that was replaced returns as a new one.
            file.execute(&Command::ForgetDisk { disk })?;
            known = None;
        }
        let domain = self.domain(state, index, disk, known);
        let is_recorded = known.is_some_and(|record| (&record.domain, record.bytes) == (&domain, bytes));
        let add = Command::AddDisk {
            disk,
            node,
            domain: domain.clone(),
            bytes,
        };
        if let Some(file) = file.filter(|_| !is_recorded) {
            match known.is_some_and(|record| record.domain == domain) {
                // Only the disk's size has changed, because a log was added.
                true => context.propose(add.clone(), |_| Input::Changed),
                false => drop(file.execute(&add)?),
            }
        }
        let table = logs::table_to_record(known, disk, opened.replicas_max);
        // Only a new disk waits for this: the others must work while the state cannot be written.
        if let (Some(file), Some(table), None) = (file, &table, known) {
            file.execute(table)?;
        }
        let entry = self.entry(index);
        (entry.disk.uuid, entry.disk.kind, entry.disk.position) = (Some(disk), opened.kind, opened.position);
        entry.disk.class = Some(disks::class::of(
            &entry.disk.spec,
            known.and_then(|record| record.class.as_deref()),
            opened.kind,
        ));
        if let Some(file) = file {
            match entry.disk.class_to_record(&context.store.view().state) {
                Some(class) if known.is_none() => drop(file.execute(&class)?),
                Some(class) => context.propose(class, |_| Input::Changed),
                None => {}
            }
            let position = opened.position;
            if known.is_none_or(|record| record.position < position) {
                // Nothing waits for this. Until it is written, an older copy of the disk may go undetected.
                context.propose(
                    Command::DiskUp {
                        disk,
                        boot: 0,
                        position,
                    },
                    |_| Input::Changed,
                );
            }
            if let (Some(table), Some(_)) = (table, known) {
                context.propose(table, |_| Input::Changed);
            }
            return self.put_into_service(context, index, opened);
        }
        match is_recorded {
            true => self.record_table_then_boot(context, index, opened),
            false => {
                entry.opened = Some(opened);
                self.record(context, index, Record::Place, add);
            }
        }
        Ok(())
    }

    /// The failure domain of a disk whose record is `known`. If the disk names none, a cluster takes that of the node,
    /// which is the empty text. On a node by itself the disk keeps its domain, or is one.
    fn domain(&self, state: &State, index: DiskIndex, uuid: DiskUuid, known: Option<&DiskRecord>) -> String {
        let disk = self.get(index);
        let (domain, refused) = disk.domain(state, uuid, known);
        if let (Some(domain), Some(refused)) = (&domain, refused) {
            tracing::warn!(disk = disk.name, "{refused}; the disk stays in domain {domain}");
        }
        let own = || known.map_or_else(|| uuid.to_string(), |record| record.domain.clone());
        domain.or_else(|| self.is_alone().then(own)).unwrap_or_default()
    }

    fn record(&mut self, context: &Context, index: DiskIndex, record: Record, command: Command) {
        self.entry(index).recording = true;
        context.propose(command, move |outcome| {
            Input::DiskRecorded(index, record, outcome)
        });
    }

    /// Proposes the boot of a disk, and its position.
    fn record_boot(&mut self, context: &Context, up: DiskUp) {
        let command = Command::DiskUp {
            disk: up.uuid,
            boot: up.boot.0,
            position: self.get(up.index).position,
        };
        self.record(context, up.index, Record::Boot, command);
    }

    /// Handles the outcome of a proposal about a disk. After the last one, an opened disk is put into service.
    pub(super) fn record_decided(
        &mut self,
        context: &Context,
        index: DiskIndex,
        record: Record,
        outcome: &Result<Applied, Refused>,
    ) {
        let entry = self.entry(index);
        entry.recording = false;
        if let (Err(Refused::DiskMovedOn(_)), Some(_)) = (outcome, entry.disk.up) {
            // Another copy of the disk has since been opened, and has newer data.
            tracing::error!(
                "disk {} is taken out of service: a newer copy of it has been opened since; use only that one",
                entry.disk.name
            );
            (entry.disk.by_hand, entry.disk.phase) = (true, Phase::Leaving);
            return context.plane.fail_disk(index);
        }
        if record == Record::Distrust {
            // If the proposal was refused, the disk has no record. It gets one only when it is opened again.
            entry.disk.distrust = false;
            return;
        }
        let Some(opened) = entry.opened.take() else {
            return;
        };
        let result = match outcome {
            // The store is dropped without being closed, as after a crash.
            Err(refused) => Err(refused.clone().into()),
            Ok(_) if record == Record::Place => return self.record_table_then_boot(context, index, opened),
            Ok(_) => self.put_into_service(context, index, opened),
        };
        if let Err(error) = result {
            log_unused(self.get(index), &chain(&error));
            self.get_mut(index).failed(chain(&error), Instant::now());
        }
    }

    fn put_into_service(
        &mut self,
        context: &Context,
        index: DiskIndex,
        mut opened: Opened,
    ) -> Result<(), NodeError> {
        self.entry(index).was_in_service = true;
        self.catching_up.served.insert(Disk(opened.uuid));
        let not_told = self.tell_missed(&mut opened);
        let mut up = opened.up(index);
        up.seeks = context.store.view().state.class_of(Disk(up.uuid)) == "hdd";
        let added = context.plane.add_disk(up, opened.service);
        added.map_err(|error| NodeError::Wrong(error.to_string()))?;
        for notice in &opened.notices {
            tracing::warn!("{notice}");
        }
        let disk = self.get_mut(index);
        tracing::debug!(disk = disk.name, "disk {} is in service", disk.name);
        disk.enter_service(std::time::Instant::now());
        disk.up = Some(up);
        disk.faults = opened.faults;
        disk.is_encrypted = opened.is_encrypted;
        disk.growth = opened.growth;
        disk.older = None;
        (disk.replicas_max, disk.lacks_log, disk.write_cache) =
            (opened.replicas_max, opened.lacks_log, opened.write_cache);
        (disk.found, disk.contents) = (opened.chunks, not_told);
        self.positions.record_returned(Disk(up.uuid));
        Ok(())
    }

    /// Handles the event that a disk may have lost completed writes. It is not used again before a new power cycle is
    /// recorded for it.
    pub(super) fn distrusted(&mut self, context: &Context, index: DiskIndex) {
        let entry = self.entry(index);
        entry.disk.distrust = true;
        if let (Some(disk), false) = (entry.disk.uuid, entry.recording) {
            let salt = random();
            self.record(
                context,
                index,
                Record::Distrust,
                Command::NewPowerCycle { disk, salt },
            );
        }
    }

    /// Follows the changes of the state since the last call: tells the disks which replicas are in sync, collects those
    /// that they lose, and takes disks out of service that the state has forgotten.
    pub(super) fn follow(&mut self, context: &Context, view: &View) {
        let (changes, state) = (self.follower.changes(view), &view.state);
        if Arc::ptr_eq(state, &self.last_state) {
            return;
        }
        self.collect_orphans(state, changes.as_ref());
        self.tell_changed(context, state, changes.as_ref());
        for entry in &mut self.entries {
            // The disk had a record when it was put into service. So it has since been emptied.
            if let Some(up) = entry.disk.up
                && let Some(known) = self.last_state.disks.get(&Disk(up.uuid))
                && !state.disks.contains_key(&Disk(up.uuid))
            {
                (entry.gone, entry.disk.phase) = (true, Phase::Leaving);
                // An empty disk may be forgotten before this node has seen that it is to be emptied.
                entry.returns = if known.out {
                    known.drained
                } else {
                    is_draining(state, self.me)
                };
                context.plane.fail_disk(up.index);
            }
        }
        self.last_state = Arc::clone(state);
    }

    /// Corrects the records that late proposals have overwritten in a cluster, and opens disks that return after a draining.
    pub(super) fn reconcile(&mut self, context: &Context, state: &State) {
        for index in (0..self.entries.len() as u16).map(DiskIndex) {
            let entry = self.entry(index);
            let has_left = entry.gone && matches!(entry.disk.phase, Phase::Failed(_));
            if has_left && entry.returns && !is_draining(state, context.me) {
                (entry.gone, entry.returns) = (false, false);
                self.open(context, index);
            } else if entry.disk.distrust && !entry.gone {
                self.distrusted(context, index);
            } else if let (Some(up), false, false) = (entry.disk.up, entry.recording, context.is_alone())
                && let Some(record) = state.disks.get(&Disk(up.uuid))
            {
                self.correct_record(context, state, up, record);
            }
        }
    }

    fn correct_record(&mut self, context: &Context, state: &State, up: DiskUp, record: &DiskRecord) {
        let index = up.index;
        let record_match = record_match(record, context.me, up.boot);
        let entry = self.entry(index);
        let other_node = (record_match == RecordMatch::OtherNode).then(Instant::now);
        entry.other_node_since = other_node.map(|now| entry.other_node_since.unwrap_or(now));
        match record_match {
            RecordMatch::Right => {
                let table = logs::table_to_record(Some(record), up.uuid, entry.disk.replicas_max);
                if let Some(command) = table.or_else(|| entry.disk.class_to_record(state)) {
                    self.record(context, index, Record::Place, command);
                }
            }
            RecordMatch::OldBoot => self.record_boot(context, up),
            // The disk is already being taken out of service.
            _ if entry.disk.phase != Phase::Online => {}
            RecordMatch::OtherNode => {
                if entry
                    .other_node_since
                    .take_if(|at| at.elapsed() >= BOOT_RECORD_TIMEOUT)
                    .is_some()
                {
                    let add = Command::AddDisk {
                        disk: up.uuid,
                        node: context.me,
                        domain: self.domain(state, index, up.uuid, None),
                        bytes: record.bytes,
                    };
                    self.record(context, index, Record::Place, add);
                }
            }
            // One of the two copies must stop, or the nodes would overwrite each other's records for ever.
            RecordMatch::Twin => {
                tracing::error!(
                    disk = entry.disk.name,
                    "disk {} is taken out of service: node {} has opened a disk with the same contents since; use only one of them",
                    entry.disk.name,
                    record.node
                );
                (entry.disk.by_hand, entry.disk.phase) = (true, Phase::Leaving);
                context.plane.fail_disk(index);
            }
        }
    }

    /// The disks that the next process of this node should open.
    pub(crate) fn specs(&self) -> Vec<String> {
        let used = self.entries.iter().filter(|entry| !entry.gone || entry.returns);
        used.map(|entry| entry.disk.spec.to_string()).collect()
    }

    /// Searches for missing disks, retries failed ones and saves positions, each when it is due.
    pub(super) fn tick(&mut self, context: &Context, state: &State) {
        let now = Instant::now();
        self.seek(context, state, now);
        self.watch_devices(context, now);
        for index in (0..self.entries.len() as u16).map(DiskIndex) {
            let entry = self.entry(index);
            let may_open = !entry.gone && !entry.disk.distrust && !entry.recording;
            if may_open && (entry.disk.due(now) || is_accepted(state, &entry.disk)) {
                self.open(context, index);
            }
        }
        self.record_positions(context, state);
        let disks = self.entries.iter().map(|entry| &entry.disk);
        self.positions
            .save_if_due(now, disks, || context.plane.status_without_volumes());
    }

    pub(super) fn status(&self, state: &State, shards: &[ShardStatus]) -> Vec<DiskStatus> {
        self.iter()
            .map(|disk| self.status_of(disk, state, shards))
            .collect()
    }

    pub(crate) fn status_of(&self, disk: &NodeDisk, state: &State, shards: &[ShardStatus]) -> DiskStatus {
        let mut status = status::disk_status(disk, state, shards);
        let uuid = self.places.identity(disk).map(Disk);
        if let Some(domain) = uuid.and_then(|uuid| state.domain_of(uuid)) {
            status.domain = domain.to_owned();
        }
        let record = uuid.and_then(|uuid| state.disks.get(&uuid));
        if self.is_alone() && record.is_some_and(|record| record.out) {
            let why = "it was replaced: it gets no new data, and keeps only copies that have no place on other disks";
            status.reason.get_or_insert_with(|| why.into());
        }
        status
    }

    /// Flushes all disks and marks them clean. Returns the names of those for which this was not done by `end`.
    pub(super) fn close(&mut self, context: &Context, end: Instant) -> Vec<String> {
        let disks = self.entries.iter().map(|entry| &entry.disk);
        let unclean = disks::close(&context.plane, disks, &mut self.positions, end);
        self.record_last_positions(context);
        unclean
    }
}

fn is_draining(state: &State, me: NodeId) -> bool {
    state.nodes.get(&me).is_some_and(|node| node.drain)
}

fn log_unused(disk: &NodeDisk, why: &str) {
    tracing::error!(disk = disk.name, "disk {} is not in service: {why}", disk.name);
}

#[cfg(test)]
mod tests;
