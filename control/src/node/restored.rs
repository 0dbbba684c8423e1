//! Handles a state directory that was restored from a backup, while the disks have newer data.
//!
//! The node detects this when a disk has accepted a later owner of a volume than the state knows, or a later
//! configuration of the same owner: every owner and configuration is durable in the state before it is sent to any
//! disk. The state then adopts what the disks hold, before the volume gets its next owner (`state::restored`). To make
//! this possible, disks record which of their replicas are in sync (`disks::standing`).
//!
//! A volume waits until its own disks are in service, and also for all other disks if one of them may have newer data.
//! Until then it has no owner and its record stays as restored, so the next start waits too. Without that wait, newer
//! replicas would look like garbage.
//!
//! Volumes that were created after the backup are left as they are (`state::later_volumes`).
//!
//! If no disk in service knows a later owner, a restored state cannot be distinguished from a current one. If a disk
//! with data that the others lack comes into service later, it is refused ([`Node::is_ahead`]).

use std::collections::BTreeMap;

use unibody_state::Volume;

use super::*;
use crate::disks::restored::{DiskContents, Updates, has_all, is_restored, later_volumes, skip_numbers};
use crate::disks::standing::{self, ReplicaStates, replica_states};

impl Node {
    /// Updates the state to what the disks have recorded. Call this before any volume gets its owner.
    pub(super) fn adopt_disk_records(&mut self) {
        let (state, disks) = (self.control.state(), self.disks_in_service());
        (self.is_restored, self.later_volumes) = (is_restored(state, &disks), later_volumes(state, &disks));
        self.notices.extend(self.later_volumes.clone());
        let volumes = &self.control.state().volumes;
        let all: Vec<String> = volumes.keys().filter(|_| self.is_restored).cloned().collect();
        // A change that cannot be written now is retried when the volume is attached.
        if self.adopt_records_of(&all).is_empty() {
            self.finish_adopting();
        }
    }

    /// Updates the state to what the disks have recorded about these volumes, with one write. Returns those for which
    /// it failed, and why.
    pub(super) fn adopt_records_of(&mut self, names: &[String]) -> BTreeMap<String, NodeError> {
        let mut failed = BTreeMap::new();
        if self.is_current {
            return failed;
        }
        let (state, disks) = (self.control.state(), self.disks_in_service());
        let mut updates = Updates::default();
        for (name, volume) in names.iter().filter_map(|name| state.volumes.get_key_value(name)) {
            match self.check_awaited_disk() {
                Err(error) if !has_all(state, &disks, volume) => {
                    failed.insert(name.clone(), error);
                }
                _ => updates.add(&disks, name, volume),
            }
        }
        self.positions.record_adopted(&updates.owners);
        let answers = match self.control.execute_all(&updates.commands) {
            Ok(answers) => answers,
            Err(error) => {
                let unwritten = |name| (name, NodeError::Execute(error.duplicate()));
                failed.extend(updates.names.into_iter().map(unwritten));
                return failed;
            }
        };
        for ((name, (_, generation)), answer) in updates.names.into_iter().zip(updates.owners).zip(answers) {
            match answer {
                Ok(_) => self.notices.push(format!(
                    "volume {name} was in use after this state was saved, until its generation {generation}: the state directory was \
                     restored from a backup. It continues with the data on its disks; all copies are compared"
                )),
                Err(refused) => {
                    failed.insert(name, refused.into());
                }
            }
        }
        failed
    }

    /// Fails while a disk that may have newer data than all others is not in service.
    fn check_awaited_disk(&self) -> Result<(), NodeError> {
        let is_behind = self.is_restored && !self.is_current;
        let awaited = is_behind.then(|| self.awaited()).flatten();
        awaited.map_or(Ok(()), |disk| {
            Err(NodeError::Wrong(format!(
                "the state directory was restored from a backup, and disk {disk}, which is not in service, may have newer data. Put it into \
                 service; if it is gone for good, replace it with another (`unibody disk replace {disk} NEW`)"
            )))
        })
    }

    /// The name of a disk that has a record in the state, is not being removed and is not in service.
    fn awaited(&self) -> Option<String> {
        let is_up = |uuid: &Disk| {
            let mut disks = self.disks.iter();
            disks.any(|disk| disk.uuid == Some(uuid.0) && disk.up.is_some())
        };
        let mut counted = self.control.state().disks.iter();
        let (awaited, _) = counted.find(|(uuid, record)| !record.out && !is_up(uuid))?;
        let mut disks = self.disks.iter();
        let present = disks.find(|disk| self.identity(disk) == Some(awaited.0));
        let missing = || self.missing().into_iter().find(|disk| disk.uuid == awaited.0);
        let name = present.map(|disk| disk.name.clone());
        name.or_else(|| Some(missing()?.name()))
            .or_else(|| Some(awaited.to_string()))
    }

    /// Skips the numbers of volumes that only the disks know, once all of them are in service. No volume may be created
    /// before this has succeeded.
    pub(super) fn skip_known_numbers(&mut self) -> Result<(), NodeError> {
        self.check_awaited_disk()?;
        if let Some(skip) = skip_numbers(self.control.state(), &self.disks_in_service()) {
            self.control.execute(&skip)?;
        }
        Ok(())
    }

    /// Whether the replicas on a disk belong to this state, or to a later version of it to which the state can still be
    /// updated.
    pub(super) fn may_use(&self, opened: &Opened) -> bool {
        disks::may_use(
            self.control.state(),
            opened.uuid,
            &opened.chunks,
            !self.is_current,
        )
    }

    /// Finishes the update of the state, once all disks are in service. Call this when all volumes have their owners.
    pub(super) fn finish_adopting(&mut self) {
        if !self.is_current && self.skip_known_numbers().is_ok() {
            for disk in &mut self.disks {
                standing::tell_all(&self.plane, self.control.state(), disk);
            }
            self.is_current = true;
        }
    }

    fn disks_in_service(&self) -> Vec<&NodeDisk> {
        self.disks.iter().filter(|disk| disk.up.is_some()).collect()
    }

    /// Records what the absent disks can know. Call this before volumes get their next owners without them.
    pub(super) fn record_absent_disks(&mut self) {
        let present = self.disks.iter().filter(|disk| disk.up.is_some());
        let present: Vec<Disk> = present.filter_map(|disk| disk.uuid.map(Disk)).collect();
        self.positions.record_absent(self.control.state(), &present);
    }

    /// The reason for refusing a disk that comes into service later, if it must not be used: it has accepted an owner
    /// that this state never knew, and another owner has written since. Disk and state then each have data that the
    /// other lacks.
    pub(super) fn is_ahead(&self, disk: DiskUuid, contents: &DiskContents) -> Option<String> {
        let state = self.control.state();
        let is_settled = |name: &str| self.is_current || self.volumes.find(name).is_some();
        let name = self.positions.diverged(state, Disk(disk), contents, is_settled)?;
        Some(format!(
            "it has data of volume {name} that no other disk has: the state directory was restored from a backup, and the \
             volume was used without this disk. Its data was not changed. To get its data back, and lose what was written since, stop the \
             node, restore the state directory from the backup again, start the node with only this disk, and replace \
             the others with new ones. If the data is not needed, format this disk with --force, and replace it with itself"
        ))
    }

    /// The states of the replicas of the chunks that a change is about. Call this before making the change.
    pub(super) fn standing_before(&self, name: &str, change: &Change) -> Vec<(u32, ReplicaStates)> {
        if let Change::Swept { .. } = change {
            return vec![(0, ReplicaStates::new())];
        }
        let (Change::MarkStale { chunks, .. }
        | Change::StartRebuild { chunks, .. }
        | Change::MarkInSync { chunks, .. }) = change
        else {
            return Vec::new();
        };
        let volume = self.control.state().volumes.get(name);
        let before = |volume: &Arc<Volume>| {
            chunks
                .iter()
                .map(|&chunk| (chunk, replica_states(volume, chunk)))
                .collect()
        };
        volume.map(before).unwrap_or_default()
    }

    /// Sends the disks in service the standing of their replicas, for the chunks where the set of in-sync replicas has
    /// changed. A replica whose standing is not updated has missed writes.
    pub(super) fn tell_standing(&self, name: &str, before: Vec<(u32, ReplicaStates)>) {
        let Some(now) = self.control.state().volumes.get(name) else {
            return;
        };
        let changed = before
            .into_iter()
            .filter(|(chunk, before)| replica_states(now, *chunk) != *before);
        let chunks: Vec<u32> = changed.map(|(chunk, _)| chunk).collect();
        standing::tell(&self.plane, self.disks.iter(), now, &chunks);
    }
}
