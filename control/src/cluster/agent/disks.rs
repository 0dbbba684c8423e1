//! The controller of this node's disks. It opens them, records them in the control state, puts them into service and
//! retries failed ones.
//!
//! A disk is put into service only after its present boot is recorded in the control state, because a replica counts as
//! in sync only under the boot that the state has.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unibody_client::local_request::Fault;
use unibody_client::status::DiskStatus;
use unibody_client::text::chain;
use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_dataplane::ids::BootId;
use unibody_dataplane::plane::{DISKS_MAX, DiskIndex, DiskUp, ShardStatus};
use unibody_state::{Applied, Changed, Command, Disk, DiskRecord, NodeId, Refused, State};

use super::context::Context;
use super::input::Input;
use super::older::is_accepted;
use super::restored::CatchingUp;
use super::seek::domain;
use crate::disks::positions::Positions;
use crate::disks::seek::Seeker;
use crate::disks::{self, DiskError, NodeDisk, Opened, Phase, file_path, inject};
use crate::error::NodeError;
use crate::random::random;
use crate::status;

/// The kinds of proposals about a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// Record the disk's node, size and boot.
    Boot,
    /// Record a new power cycle, because the disk may have lost completed writes.
    Distrust,
}

/// A disk of this node, with the state of the proposals about it.
pub(super) struct DiskEntry {
    pub(super) disk: NodeDisk,
    /// The opened disk, until its boot is recorded in the control state.
    pub(super) opened: Option<Opened>,
    /// The outcome of a proposal about the disk is not known yet.
    recording: bool,
    /// The disk no longer belongs to this node. Only its number is still taken.
    pub(super) gone: bool,
    /// The disk has been in service, so messages with its number may still arrive, and the number can not be reused.
    pub(super) was_in_service: bool,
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
    pub(super) entries: Vec<DiskEntry>,
    /// The state with which the disks were last reconciled.
    pub(super) last_state: Arc<State>,
    pub(super) seeker: Seeker,
    cache_bytes: usize,
    faults: bool,
    pub(super) positions: Positions,
    pub(super) catching_up: CatchingUp,
}

impl Disks {
    pub(crate) fn new(cache_bytes: usize, faults: bool) -> Self {
        Disks {
            entries: Vec::new(),
            last_state: Arc::default(),
            seeker: Seeker::default(),
            cache_bytes,
            faults,
            positions: Positions::default(),
            catching_up: CatchingUp::default(),
        }
    }

    /// Opens the file in the node's directory that records the last known positions of the disks.
    pub(crate) fn open_positions(&mut self, dir: &Path) {
        self.positions = Positions::open(dir);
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

    pub(super) fn entry(&mut self, index: DiskIndex) -> &mut DiskEntry {
        &mut self.entries[usize::from(index.0)]
    }

    /// The disks that are in service.
    pub(crate) fn in_service(&self) -> Vec<DiskUp> {
        self.entries.iter().filter_map(|entry| entry.disk.up).collect()
    }

    /// Opens a disk, on a thread of its own. The thread first waits until the node knows the cluster's newest record of
    /// the disk.
    pub(crate) fn open(&mut self, context: &Context, index: DiskIndex) {
        let (cache, faults, kept) = (self.cache_bytes, self.faults, self.positions.saved());
        let cluster = Arc::downgrade(&context.cluster);
        let entry = self.entry(index);
        (entry.disk.phase, entry.disk.absent) = (Phase::Opening, false);
        let (name, spec) = (entry.disk.name.clone(), entry.disk.spec.clone());
        context.spawn_or_abort("open", move || {
            let state = loop {
                match cluster.upgrade().map(|cluster| cluster.confirmed()) {
                    Some(Ok(view)) => break Arc::clone(&view.state),
                    Some(Err(_)) => std::thread::sleep(CONFIRM_RETRY_PAUSE),
                    // The node is shutting down. Without the record the disk must not be opened, because an older copy
                    // could be mistaken for it.
                    None => return Input::Changed,
                }
            };
            let opened = disks::open(&name, &spec, cache, faults, &kept.known(&state));
            Input::DiskOpened(index, Box::new(opened))
        });
    }

    /// Opens all disks, because the node has got its first lease.
    pub(crate) fn open_all(&mut self, context: &Context) {
        for number in 0..self.entries.len() {
            self.open(context, DiskIndex(number as u16));
        }
    }

    /// Handles the result of opening a disk. If the disk can be used, its node and its boot are proposed to the
    /// cluster.
    pub(crate) fn opened(
        &mut self,
        context: &Context,
        state: &State,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
    ) {
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) => {
                if let Some(uuid) = error.may_have_lost_writes() {
                    self.entry(index).disk.uuid = Some(uuid);
                    self.distrusted(context, index);
                }
                self.entry(index).disk.absent = error.is_absent();
                if let Some((uuid, copy)) = error.older() {
                    return self.found_older(state, index, uuid, copy);
                }
                return self.out_of_service(index, &chain(&error));
            }
        };
        let disks = self.entries.iter().map(|entry| &entry.disk);
        if let Some(twin) = disks::other_copy(disks, index, opened.uuid) {
            let why = format!("it is a copy of disk {}: use only one of them", twin.name);
            return self.out_of_service(index, &why);
        }
        // If the state of this node is only lagging, it has the volumes by the time the disk is retried.
        if let Some(why) = self.refusal(state, index, &opened) {
            return self.out_of_service(index, &why);
        }
        let entry = self.entry(index);
        entry.disk.uuid = Some(opened.uuid);
        entry.disk.kind = opened.kind;
        entry.disk.position = opened.position;
        let domain = domain(state, context.me, opened.uuid, &entry.disk);
        let (disk, boot, bytes) = (opened.uuid, opened.boot.0, opened.bytes);
        entry.opened = Some(opened);
        entry.recording = true;
        let add = Command::AddDisk {
            disk,
            node: context.me,
            domain,
            bytes,
        };
        let record = Command::DiskUp {
            disk,
            boot,
            position: self.position_to_record(state, index),
        };
        let (inputs, proposer) = (context.inputs.clone(), context.proposer.clone());
        let report = move |outcome| {
            inputs
                .send(Input::DiskRecorded(index, Record::Boot, outcome))
                .ok();
        };
        context.proposer.propose(add, move |outcome| match outcome {
            Ok(_) => proposer.propose(record, report),
            refused => report(refused),
        });
    }

    /// Takes a disk out of service that could not be opened or recorded, and logs the reason. It is retried later.
    fn out_of_service(&mut self, index: DiskIndex, why: &str) {
        let disk = &mut self.entry(index).disk;
        tracing::error!(disk = disk.name, "disk {} is not in service: {why}", disk.name);
        disk.failed(why.to_owned(), Instant::now());
    }

    /// Handles the outcome of a proposal about a disk. Once its boot is recorded, the disk is put into service.
    pub(crate) fn record_decided(
        &mut self,
        context: &Context,
        index: DiskIndex,
        record: Record,
        outcome: &Result<Applied, Refused>,
    ) {
        if let (Err(Refused::DiskMovedOn(_)), Some(_)) = (outcome, self.entry(index).disk.up) {
            // Another copy of the disk has since been opened, and has newer data.
            tracing::error!(
                "disk {} is taken out of service: a newer copy of it has been opened since; use only that one",
                self.entry(index).disk.name
            );
            let entry = self.entry(index);
            (entry.recording, entry.disk.by_hand, entry.disk.phase) = (false, true, Phase::Leaving);
            return context.plane.fail_disk(index);
        }
        let entry = self.entry(index);
        entry.recording = false;
        if record == Record::Distrust {
            // If the proposal was refused, the disk has no record. It gets one only when it is opened again.
            entry.disk.distrust = false;
            return;
        }
        let Some(mut opened) = entry.opened.take() else {
            return;
        };
        if let Err(refused) = outcome {
            let why = refused.to_string();
            // The store is dropped without being closed, as after a crash.
            drop(opened);
            return self.out_of_service(index, &why);
        }
        entry.was_in_service = true;
        let not_told = self.tell_missed(&mut opened);
        let up = opened.up(index);
        if let Err(error) = context.plane.add_disk(up, opened.service) {
            return self.out_of_service(index, &error.to_string());
        }
        for notice in &opened.notices {
            tracing::warn!("{notice}");
        }
        let disk = &mut self.entry(index).disk;
        tracing::debug!(disk = disk.name, "disk {} is in service", disk.name);
        disk.phase = Phase::Online;
        disk.up = Some(up);
        disk.faults = opened.faults;
        disk.older = None;
        (disk.found, disk.contents) = (opened.chunks, not_told);
        self.positions.record_returned(Disk(up.uuid));
    }

    /// Handles the event that a disk may have lost completed writes.
    pub(crate) fn distrusted(&mut self, context: &Context, index: DiskIndex) {
        self.entry(index).disk.distrust = true;
        self.record_distrust(context, index);
    }

    fn record_distrust(&mut self, context: &Context, index: DiskIndex) {
        let entry = self.entry(index);
        let Some(disk) = entry.disk.uuid else { return };
        if entry.recording {
            return;
        }
        entry.recording = true;
        let salt = random();
        context.propose(Command::NewPowerCycle { disk, salt }, move |outcome| {
            Input::DiskRecorded(index, Record::Distrust, outcome)
        });
    }

    /// Handles the event that a disk has failed.
    pub(crate) fn failed(&mut self, context: &Context, index: DiskIndex, reason: String) {
        self.entry(index).disk.device_failed(&context.plane, reason);
    }

    /// Handles the event that a disk does not complete its I/O.
    pub(crate) fn silent(&mut self, context: &Context, index: DiskIndex) {
        self.entry(index).disk.device_hangs(&context.plane);
    }

    /// Reconciles the disks: corrects wrong records in the state, takes disks out of service that the state has
    /// forgotten, and deletes replicas that the state no longer has.
    pub(crate) fn reconcile(&mut self, context: &Context, state: &Arc<State>, changes: Option<&Changed>) {
        self.collect_orphans(state, changes);
        self.tell_changed(context, state, changes);
        let draining = state.nodes.get(&context.me).is_some_and(|node| node.drain);
        for number in 0..self.entries.len() {
            let entry = &mut self.entries[number];
            if entry.gone && entry.returns && !draining && matches!(entry.disk.phase, Phase::Failed(_)) {
                (entry.gone, entry.returns) = (false, false);
                let index = entry.disk.index;
                self.open(context, index);
                continue;
            }
            let (Some(up), Some(uuid), false) = (entry.disk.up, entry.disk.uuid, entry.recording) else {
                continue;
            };
            let index = entry.disk.index;
            let record = state.disks.get(&Disk(uuid));
            let record_match = record.map(|record| (record, record_match(record, context.me, up.boot)));
            let record = move |outcome| Input::DiskRecorded(index, Record::Boot, outcome);
            let other_node = matches!(record_match, Some((_, RecordMatch::OtherNode))).then(Instant::now);
            entry.other_node_since = other_node.map(|now| entry.other_node_since.unwrap_or(now));
            match record_match {
                Some((_, RecordMatch::Right)) => {}
                Some((_, RecordMatch::OldBoot)) => {
                    entry.recording = true;
                    let correction = Command::DiskUp {
                        disk: uuid,
                        boot: up.boot.0,
                        position: self.position_to_record(state, index),
                    };
                    context.propose(correction, record);
                }
                // The disk is already being taken out of service.
                Some(_) if entry.disk.phase != Phase::Online => {}
                Some((_, RecordMatch::OtherNode))
                    if entry
                        .other_node_since
                        .is_some_and(|at| at.elapsed() < BOOT_RECORD_TIMEOUT) => {}
                Some((known, RecordMatch::OtherNode)) => {
                    (entry.recording, entry.other_node_since) = (true, None);
                    let add = Command::AddDisk {
                        disk: uuid,
                        node: context.me,
                        domain: domain(state, context.me, uuid, &entry.disk),
                        bytes: known.bytes,
                    };
                    context.propose(add, record);
                }
                // One of the two copies must stop, or the nodes would overwrite each other's records for ever.
                Some((known, RecordMatch::Twin)) => {
                    tracing::error!(
                        disk = entry.disk.name,
                        "disk {} is taken out of service: node {} has opened a disk with the same contents since; use only one of them",
                        entry.disk.name,
                        known.node
                    );
                    entry.disk.by_hand = true;
                    entry.disk.phase = Phase::Leaving;
                    context.plane.fail_disk(index);
                }
                // The disk had a record when it was put into service. So it has since been emptied, and the cluster has
                // forgotten it.
                None => {
                    let Some(known) = self.last_state.disks.get(&Disk(uuid)) else {
                        continue;
                    };
                    entry.gone = true;
                    // An empty disk may be forgotten before this node has seen that it is to be emptied.
                    entry.returns = if known.out { known.drained } else { draining };
                    context.plane.fail_disk(index);
                }
            }
        }
        self.last_state = Arc::clone(state);
        for entry in self.entries.iter_mut().filter(|entry| entry.disk.up.is_some()) {
            let Some(uuid) = entry.disk.uuid else { continue };
            for (generation, chunks) in state.orphans(uuid, std::mem::take(&mut entry.disk.found)) {
                context.plane.drop_chunks(entry.disk.index, chunks, generation);
            }
        }
    }

    /// Collects the replicas that the state had on a disk of this node when the disks were last reconciled, and no
    /// longer has. `changes`: what has changed since then, or `None` if everything may have changed.
    fn collect_orphans(&mut self, state: &State, changes: Option<&Changed>) {
        let last_state = Arc::clone(&self.last_state);
        let names: Box<dyn Iterator<Item = &String>> = match changes {
            Some(changes) => Box::new(changes.volumes.iter()),
            None => Box::new(last_state.volumes.keys()),
        };
        for (name, before) in names.filter_map(|name| last_state.volumes.get_key_value(name)) {
            let current = state.volumes.get(name);
            if current.is_some_and(|current| Arc::ptr_eq(current, before)) {
                continue;
            }
            let current = current.filter(|current| current.id == before.id);
            let chunks: Vec<u32> = match current.filter(|current| current.head == before.head) {
                Some(current) => before.chunks.differences(&current.chunks).collect(),
                None => (0..before.chunks.len() as u32).collect(),
            };
            for entry in self.entries.iter_mut().filter(|entry| entry.disk.up.is_some()) {
                if let Some(uuid) = entry.disk.uuid {
                    let placed = chunks
                        .iter()
                        .filter_map(|&chunk| Some(before.replica(chunk, Disk(uuid))?.0));
                    entry.disk.found.extend(
                        placed.filter(|chunk| current.is_none_or(|current| !current.holds(uuid, chunk))),
                    );
                }
            }
        }
    }

    /// Removes a disk from this node's list, because it could not be used or now belongs to another node.
    ///
    /// # Errors
    /// If the disk is in service.
    pub(crate) fn forget(&mut self, name: &str) -> Result<(), NodeError> {
        let entry = self.find(name)?;
        if !matches!(entry.disk.phase, Phase::Failed(_)) {
            return Err(NodeError::Wrong(format!(
                "disk {name} is in service: take it out with `unibody disk remove`"
            )));
        }
        entry.gone = true;
        Ok(())
    }

    /// The disks that the next process of this node should open.
    pub(crate) fn specs(&self) -> Vec<String> {
        let used = self.entries.iter().filter(|entry| !entry.gone || entry.returns);
        used.map(|entry| entry.disk.spec.to_string()).collect()
    }

    /// Searches for missing disks, retries failed ones and records positions, each when it is due.
    pub(crate) fn tick(&mut self, context: &Context, state: &Arc<State>) {
        let now = Instant::now();
        self.seek(context, state, now);
        for number in 0..self.entries.len() {
            let entry = &self.entries[number];
            let index = entry.disk.index;
            if entry.gone {
                continue;
            }
            if entry.disk.distrust {
                self.record_distrust(context, index);
            } else if (entry.disk.due(now) || is_accepted(state, &entry.disk)) && !entry.recording {
                self.open(context, index);
            }
        }
        let plane = &context.plane;
        let disks = self.entries.iter().map(|entry| &entry.disk);
        self.positions
            .save_if_due(now, disks, || plane.status_without_volumes());
    }

    fn find(&mut self, name: &str) -> Result<&mut DiskEntry, NodeError> {
        let names: Vec<_> = self
            .entries
            .iter()
            .filter(|entry| !entry.gone)
            .map(|entry| entry.disk.name.clone())
            .collect();
        let found = self.entries.iter_mut().filter(|entry| !entry.gone).find(|entry| {
            entry.disk.name == name || entry.disk.uuid.is_some_and(|uuid| uuid.to_string() == name)
        });
        found.ok_or_else(|| {
            NodeError::Wrong(format!(
                "this node has no disk {name}; it has {}",
                names.join(", ")
            ))
        })
    }

    /// Takes a disk out of service on request of an operator. The receiver is disconnected when its last I/O has ended.
    pub(crate) fn fail(&mut self, context: &Context, name: &str) -> Result<mpsc::Receiver<()>, NodeError> {
        let disk = &mut self.find(name)?.disk;
        if disk.phase != Phase::Online {
            return Err(NodeError::Wrong(format!("disk {name} is not in service")));
        }
        Ok(disk.take_out(&context.plane))
    }

    /// Puts a failed disk back into service on request of an operator.
    pub(crate) fn put_back(&mut self, context: &Context, name: &str) -> Result<(), NodeError> {
        let entry = self.find(name)?;
        let index = entry.disk.index;
        match entry.disk.phase {
            Phase::Failed(_) if entry.disk.kind == DiskKind::Memory => Err(NodeError::Wrong(format!(
                "disk {name} was in memory, so its data is gone: add a new disk"
            ))),
            Phase::Failed(_) if entry.disk.distrust => Err(NodeError::Wrong(format!(
                "the cluster has not recorded yet that disk {name} failed: try again, and check with `unibody status` that there is a leader"
            ))),
            Phase::Failed(_) => {
                entry.disk.by_hand = false;
                self.open(context, index);
                Ok(())
            }
            Phase::Leaving => Err(NodeError::Wrong(format!(
                "the last I/O of disk {name} has not ended: try again"
            ))),
            Phase::Online | Phase::Opening => Err(NodeError::Wrong(format!("disk {name} is in service"))),
        }
    }

    /// Switches an injected fault of a disk on or off.
    pub(crate) fn fault(&mut self, name: &str, fault: &Fault) -> Result<(), NodeError> {
        let Some(handle) = &self.find(name)?.disk.faults else {
            return Err(NodeError::Wrong(
                "this node can not inject faults: create it with --faults".into(),
            ));
        };
        inject(handle, fault);
        Ok(())
    }

    pub(crate) fn status(&self, state: &State, shards: &[ShardStatus]) -> Vec<DiskStatus> {
        let disk_status = |entry: &DiskEntry| {
            let mut status = status::disk_status(&entry.disk, state, shards);
            if let Some(domain) = entry.disk.uuid.and_then(|uuid| state.domain_of(Disk(uuid))) {
                status.domain = domain.to_owned();
            }
            status
        };
        let entries = self.entries.iter().filter(|entry| !entry.gone);
        entries.map(disk_status).collect()
    }

    /// Flushes all disks and marks them clean. Returns whether that succeeded for all of them.
    pub(crate) fn close(&mut self, context: &Context, end: Instant) -> bool {
        let disks = self.entries.iter().map(|entry| &entry.disk);
        disks::close(&context.plane, disks, &mut self.positions, end).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::{ChunkKey, DiskUuid, LayerId, VolumeId};
    use unibody_dataplane::replica::ChunkRef;
    use unibody_dataplane::store::Position;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn the_number_of_a_disk_that_never_was_in_service_is_reused() {
        let mut disks = Disks::new(0, false);
        let add = |disks: &mut Disks, n: usize| disks.add(format!("/d{n}").parse().unwrap());
        for n in 0..DISKS_MAX {
            assert_eq!(add(&mut disks, n).unwrap().0 as usize, n);
        }
        add(&mut disks, DISKS_MAX).unwrap_err();
        for n in [7, 8] {
            disks.entries[n]
                .disk
                .failed("there is no such file".into(), Instant::now());
            disks.forget(&format!("/d{n}")).unwrap();
        }
        disks.entries[7].was_in_service = true;
        assert_eq!(add(&mut disks, DISKS_MAX).unwrap().0, 8);
        add(&mut disks, DISKS_MAX + 1).unwrap_err();
    }

    /// A disk is taken out of service when the cluster forgets it, even if some of its replicas are not deleted yet.
    #[test]
    fn a_forgotten_disk_can_return_with_replicas_that_were_not_deleted_yet() {
        let replica = |volume| ChunkRef {
            key: ChunkKey {
                volume: VolumeId(volume),
                layer: LayerId(1),
                chunk: 0,
            },
            incarnation: 1,
        };
        let (disk, spare) = (DiskUuid(7), DiskUuid(8));
        let mut state = state_with([disk, spare]);
        let create = Command::small_volume(spare);
        state.apply(&create).unwrap();
        state.apply(&Command::ForgetDisk { disk }).unwrap();
        let mut disks = Disks::new(0, false);
        let index = disks.add("/d".parse().unwrap()).unwrap();
        let known = state.volumes["v"].id;
        let is_ours = |disks: &Disks, volume| disks.is_ours(&state, index, disk, &[replica(volume)]);
        assert!(
            !is_ours(&disks, known),
            "the disk was not in service on this node"
        );
        let entry = disks.entry(index);
        (entry.was_in_service, entry.disk.uuid) = (true, Some(disk));
        assert!(is_ours(&disks, known));
        assert!(!is_ours(&disks, known + 1), "the state has never had this volume");
        disks.entry(index).disk.uuid = Some(spare);
        assert!(!is_ours(&disks, known), "the entry belongs to another disk");
    }

    /// A disk was moved from one node to another, and the proposals of the first node are committed last.
    #[test]
    fn a_late_proposal_of_its_former_node_does_not_take_a_disk_out_of_service() {
        let mut state = State::default();
        let (disk, before, here) = (DiskUuid(1), NodeId(1), NodeId(2));
        for node in [before, here] {
            let add = Command::AddNode {
                node,
                store: u128::from(node.0),
                name: format!("n{}", node.0),
                addresses: vec!["[::1]:1".into()],
                domain: format!("d{}", node.0),
                memory: 0,
                incarnation: 1,
            };
            state.apply(&add).unwrap();
        }
        let add = |node| Command::AddDisk {
            disk,
            node,
            domain: String::new(),
            bytes: 1 << 30,
        };
        let mut match_after = |command: Command| {
            state.apply(&command).unwrap();
            record_match(&state.disks[&Disk(disk)], here, BootId(7))
        };
        let up = |boot| Command::DiskUp {
            disk,
            boot,
            position: Position::default(),
        };
        assert_eq!(match_after(add(here)), RecordMatch::OldBoot);
        assert_eq!(match_after(up(7)), RecordMatch::Right);
        assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
        assert_eq!(match_after(add(here)), RecordMatch::Right);
        assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
        assert_eq!(
            match_after(up(8)),
            RecordMatch::Twin,
            "the other node has opened the disk"
        );
    }
}
