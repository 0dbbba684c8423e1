//! The disks of a node by itself that are older copies of themselves. Such a disk stays out of service and
//! unchanged until everything on it has newer replicas in service, or until an operator accepts the old data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_client::text::chain;
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{AbsentDisk, Applied, Command, Disk, FORMAT_WITH_POSITIONS, OlderDisk, State, parts};

use super::{Node, NodeError, SHUTDOWN_TIMEOUT};
use crate::disks::older::partners;
use crate::disks::{self, DiskError, NodeDisk, Phase};
use crate::random::random;

/// How often the node checks whether such a disk can be rebuilt. The check reads nothing from the disk.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The reason that the status shows to an operator. `alone` has the chunks for which the older copy has the only
/// replica in service, and `newer` the disks with newer ones.
pub(crate) fn reason(name: &str, alone: &BTreeMap<String, u64>, newer: &[String]) -> String {
    let mut text = "it is an older copy of itself; nothing on it was changed".to_owned();
    if alone.is_empty() {
        return text + ". Newer copies of everything on it are in service: it will be rebuilt from them";
    }
    let disks = match newer {
        [] => "the newer disk back in its place".to_owned(),
        disks => format!("the newer disk back in its place, or start {}", disks.join(", ")),
    };
    text += &format!(
        ". No newer copy of {} is in service: put {disks}. If the newer copies are gone for good, `unibody disk return {name} --older` continues \
         with the old data: all writes since then are lost",
        parts(alone)
    );
    text
}

/// The older copy, as commands describe it.
fn describe(state: &State, disk: &NodeDisk) -> Option<OlderDisk> {
    let (uuid, copy) = (disk.uuid?, disk.older?);
    Some(OlderDisk {
        disk: uuid,
        boot: state.disks.get(&Disk(uuid))?.boot,
        found: copy.found,
        recorded: copy.recorded,
    })
}

/// Refuses to accept old data while a disk is being opened: it may have newer data, which would be given up.
fn check_none_opening(disks: &[NodeDisk]) -> Result<(), NodeError> {
    match disks.iter().find(|disk| disk.phase == Phase::Opening) {
        Some(disk) => Err(NodeError::Wrong(format!(
            "disk {} is being opened, and may have newer data: try again when that is done",
            disk.name
        ))),
        None => Ok(()),
    }
}

impl Node {
    /// If the error means that a disk is an older copy of itself, marks it as one and returns true.
    pub(super) fn found_older(&mut self, index: DiskIndex, error: &DiskError) -> bool {
        let Some((uuid, copy)) = error.older() else {
            return false;
        };
        let disk = self.disk_mut(index);
        if disk.mark_older(uuid, copy, Instant::now()) {
            tracing::error!("{}", chain(error));
        }
        true
    }

    /// Records in the control state the positions that the disks had when they were opened. If that cannot be written
    /// now, it is retried; until then an older copy of a disk may go undetected.
    pub(super) fn record_positions(&mut self) {
        let state = self.control.state();
        let up = |disk: &NodeDisk| {
            let record = state.disks.get(&Disk(disk.uuid.filter(|_| disk.up.is_some())?))?;
            (record.position < disk.position).then_some(Command::DiskUp {
                disk: disk.uuid?,
                // Only one process uses this state, so the boot number need not change.
                boot: record.boot,
                position: disk.position,
            })
        };
        let ups: Vec<Command> = self.disks.iter().filter_map(up).collect();
        if ups.is_empty() || state.format < FORMAT_WITH_POSITIONS {
            return;
        }
        let recorded = self.control.execute(&Command::Batch(ups));
        let was_refused = std::mem::replace(&mut self.positions.refused, recorded.is_err());
        if let (Err(error), false) = (recorded, was_refused) {
            tracing::warn!(
                "the positions of the disks cannot be recorded yet: {}",
                chain(&error)
            );
        }
    }

    /// Starts the rebuild of older copies if everything on them has newer replicas in service, and updates the status
    /// of the others.
    pub(super) fn check_older(&mut self, now: Instant) {
        for number in 0..self.disks.len() {
            let disk = &self.disks[number];
            if disk.older.is_none() || !disk.older_due(now) {
                continue;
            }
            let index = disk.index;
            self.disk_mut(index).older_at = Some(now + CHECK_INTERVAL);
            self.rebuild_older(index);
        }
    }

    fn rebuild_older(&mut self, index: DiskIndex) {
        let disk = &self.disks[usize::from(index.0)];
        let Some(uuid) = disk.uuid else { return };
        // The disk itself is in service, so this copy is not needed.
        if disks::other_copy(self.disks.iter(), index, uuid).is_some() {
            return;
        }
        let state = self.control.state();
        let Some(older) = describe(state, disk) else {
            return;
        };
        let alone = self.alone_on(uuid);
        if !alone.is_empty()
            || unibody_dataplane::planted::on(unibody_dataplane::planted::Bug::OlderStaysInSync)
        {
            let name = |partner: Disk| {
                let known = self.disks.iter().find(|disk| disk.uuid == Some(partner.0));
                let missing = || self.missing().into_iter().find(|disk| disk.uuid == partner.0);
                known
                    .map(|disk| disk.name.clone())
                    .or_else(|| missing().map(|disk| disk.name()))
                    .unwrap_or_else(|| partner.to_string())
            };
            let is_absent = |partner: &Disk| {
                let mut disks = self.disks.iter();
                !disks.any(|disk| disk.uuid == Some(partner.0) && disk.phase == Phase::Online)
            };
            let newer: Vec<String> = partners(state, uuid)
                .into_iter()
                .filter(is_absent)
                .map(name)
                .collect();
            let why = reason(&disk.name, &alone, &newer);
            self.disk_mut(index).phase = Phase::Failed(why);
            return;
        }
        match self.control.execute(&Command::DiskOlder(older)) {
            Ok(_) => {
                let name = &self.disks[usize::from(index.0)].name;
                tracing::warn!(
                    disk = name,
                    "disk {name} is an older copy of itself: all of it is rebuilt from the newer copies"
                );
                self.reconfigure_all();
                self.open_async(index, None);
            }
            Err(error) => tracing::warn!("{}", chain(&error)),
        }
    }

    /// Sends the present configuration of each volume to its owner.
    pub(super) fn reconfigure_all(&mut self) {
        for volume in self.volumes.iter() {
            if let Some(record) = self.control.state().volumes.get(&volume.name) {
                self.plane.reconfigured(volume.index, record.to_config());
            }
        }
    }

    /// Accepts the old data of all disks that are older copies, because an operator says that the newer ones are gone.
    /// Affected volumes are attached again, with a new instance number: a guest that has seen newer data gets an error
    /// instead of older data.
    pub(super) fn accept_older(&mut self, name: &str) -> Result<DiskIndex, NodeError> {
        let index = self.find_disk(name)?.index;
        let state = self.control.state();
        let disk = &self.disks[usize::from(index.0)];
        if disk.older.is_none() {
            return Err(NodeError::Wrong(format!(
                "disk {name} is not an older copy of itself: leave out --older"
            )));
        }
        check_none_opening(&self.disks)?;
        if disk.uuid.is_none_or(|uuid| self.alone_on(uuid).is_empty()) {
            return Err(NodeError::Wrong(format!(
                "newer copies of everything on disk {name} are in service: leave out --older, and it is rebuilt from them"
            )));
        }
        let accepted: Vec<(DiskIndex, OlderDisk)> = self
            .disks
            .iter()
            .filter(|disk| matches!(disk.phase, Phase::Failed(_)))
            .filter_map(|disk| Some((disk.index, describe(state, disk)?)))
            .collect();
        let is_available = |uuid: &Disk| {
            let online = |disk: &NodeDisk| disk.uuid == Some(uuid.0) && disk.phase == Phase::Online;
            self.disks.iter().any(online) || accepted.iter().any(|(_, older)| older.disk == uuid.0)
        };
        let absent = state.disks.iter().filter(|(uuid, _)| !is_available(uuid));
        let absent = absent.map(|(uuid, record)| AbsentDisk {
            disk: uuid.0,
            boot: record.boot,
        });
        let command = Command::AcceptOlder {
            disks: accepted.iter().map(|(_, older)| *older).collect(),
            absent: absent.collect(),
            salt: random(),
        };
        let before = state.volumes.clone();
        match self.control.execute(&command)? {
            Applied::Done => {}
            other => unreachable!("an operator's command is done, not {other:?}"),
        }
        let state = self.control.state();
        let has_older_data = |(name, record): (&String, &Arc<unibody_state::Volume>)| {
            let now = state.volumes.get(name)?;
            (now.generation != record.generation).then(|| name.clone())
        };
        let volumes: Vec<String> = before.iter().filter_map(has_older_data).collect();
        for volume in volumes {
            if let Err(error) = self.reattach(&volume) {
                tracing::warn!(volume = volume, "{}", chain(&error));
            }
        }
        self.reconfigure_all();
        for (other, _) in accepted {
            let disk = self.disk_mut(other);
            disk.by_hand = false;
            if other != index {
                self.open_async(other, None);
            }
        }
        Ok(index)
    }

    /// Ends the owner of a volume, fails its requests in flight, and attaches the volume again.
    fn reattach(&mut self, name: &str) -> Result<(), NodeError> {
        let config = self.control.state().volumes[name].to_config();
        let plane = Arc::clone(&self.plane);
        let Ok(volume) = self.find_volume(name) else {
            return self.attach_one(name);
        };
        let (index, export) = (volume.index, volume.export.take());
        plane.disowned(index, config);
        let end = Instant::now() + SHUTDOWN_TIMEOUT;
        let quiet = self.end_sessions(export.into_iter().collect(), end);
        if !quiet || !self.wait_quiet(&plane.remove_volume(index).gone, end) {
            return Err(NodeError::Wrong(format!(
                "the last I/O of volume {name} has not ended: the volume will be served again after a restart of the node"
            )));
        }
        self.volumes.remove(index, name);
        self.attach_one(name)?;
        self.serve_as_before(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_data_is_not_accepted_while_a_disk_is_being_opened() {
        let disk = |index| NodeDisk::new(DiskIndex(index), "d.img".parse().unwrap());
        let mut disks = [disk(0), disk(1)];
        disks[0].failed("it was pulled".into(), Instant::now());
        assert!(check_none_opening(&disks).is_err());
        disks[1].phase = Phase::Online;
        assert!(check_none_opening(&disks).is_ok());
    }
}
