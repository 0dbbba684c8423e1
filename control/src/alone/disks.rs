//! The commands for the disks of a node by itself: add, fail, return and replace.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;
use std::time::Instant;

use serde_json::{Value, json};
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::ids::{CHUNK, ChunkKey, DiskUuid, EXTENT, VolumeId};
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{AbsentDisk, Command, Disk, Refused, parts};

use super::{Alone, Handle, shutting_down};
use crate::agent::Agent;
use crate::agent::disks::Missing;
use crate::disks::{DiskError, NodeDisk, Opened, Phase, file_path, last_copies, same_path};
use crate::error::NodeError;
use crate::random::random;

/// A disk that is being replaced: its replicas move to another disk.
#[derive(Clone, Copy)]
pub(super) struct Replaced {
    uuid: DiskUuid,
    /// The disk is gone for good: its replicas are given up even if no others can be read.
    lost: bool,
    /// The disk's number, if the node was still retrying it when the replacement was requested.
    retried: Option<DiskIndex>,
}

/// Refuses to accept old data while a disk is being opened: it may have newer data, which would be given up.
fn check_none_opening<'a>(mut disks: impl Iterator<Item = &'a NodeDisk>) -> Result<(), NodeError> {
    match disks.find(|disk| disk.phase == Phase::Opening) {
        Some(disk) => Err(NodeError::Wrong(format!(
            "disk {} is being opened, and may have newer data: try again when that is done",
            disk.name
        ))),
        None => Ok(()),
    }
}

impl Handle {
    /// Opens the disk that `choose` returns, and answers with its status. With `Replaced`, it then replaces another.
    pub(super) fn open(
        &self,
        choose: impl FnOnce(&mut Alone) -> Result<(DiskIndex, Option<Replaced>), NodeError> + Send + 'static,
    ) -> Result<Value, NodeError> {
        let opening = self.call(|node| match choose(node)? {
            (index, Some(replaced)) if node.agent.disks.get(index).phase == Phase::Online => {
                node.check_space(index, replaced, node.space(index))?;
                node.take_out(replaced).map(|()| None)
            }
            (index, replaced) => {
                node.wait_for_distrust(index)?;
                Ok(Some((
                    index,
                    replaced,
                    node.agent.disks.opener(&node.agent.context, index),
                )))
            }
        })?;
        let Some((index, replaced, open)) = opening else {
            return Ok(Value::Null);
        };
        let opened = open().ok_or_else(shutting_down)?;
        self.call(move |node| node.opened(index, opened, replaced))
    }
}

impl Alone {
    /// Fails unless the state knows that a disk may have lost completed writes. It must not be opened before.
    fn wait_for_distrust(&mut self, index: DiskIndex) -> Result<(), NodeError> {
        let disk = self.agent.disks.get_mut(index);
        if !disk.distrust {
            return Ok(());
        }
        // The agent must not retry the disk meanwhile.
        let phase = std::mem::replace(&mut disk.phase, Phase::Opening);
        self.settle();
        let disk = self.agent.disks.get_mut(index);
        disk.phase = phase;
        if disk.distrust {
            Err(self.unwritten())
        } else {
            Ok(())
        }
    }

    fn opened(
        &mut self,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
        replaced: Option<Replaced>,
    ) -> Result<Value, NodeError> {
        let fits = match (&opened, replaced) {
            (Ok(opened), Some(replaced)) if opened.uuid == replaced.uuid => Err(NodeError::Wrong(format!(
                "{} is the disk that should be replaced, or a copy of it: `unibody disk add` puts it into service",
                self.agent.disks.get(index).name
            ))),
            (Ok(opened), Some(replaced)) => self.check_space(
                index,
                replaced,
                (opened.replicas_max, opened.free, opened.chunks.len() as u64),
            ),
            _ => Ok(()),
        };
        let Agent { context, disks, .. } = &mut self.agent;
        if let Err(error) = &fits {
            tracing::error!("{error}");
            disks.get_mut(index).failed(error.to_string(), Instant::now());
        }
        let in_service = fits.and_then(|()| disks.opened(context, index, opened));
        // If the disk was refused, do not retry it.
        let disk = self.agent.disks.get_mut(index);
        disk.by_hand |= replaced.is_some() && matches!(in_service, Err(NodeError::Wrong(_)));
        let is_refused = disk.by_hand;
        // Remove the old disk only when the new one is in service.
        let result = in_service.and_then(|()| replaced.map_or(Ok(()), |replaced| self.take_out(replaced)));
        // The replacement failed, so retry the old disk as before.
        if result.is_err()
            && let Some(old) = replaced.and_then(|replaced| replaced.retried)
            && !(old == index && is_refused)
        {
            self.agent.disks.get_mut(old).by_hand = false;
        }
        self.settle();
        let Agent { context, disks, .. } = &self.agent;
        let shards = context.plane.status_without_volumes();
        result.map(|()| json!(disks.status_of(disks.get(index), &self.state(), &shards)))
    }

    /// The disk of this node at the same path.
    pub(super) fn disk_at_path_of(&self, spec: &DiskSpec) -> Option<&NodeDisk> {
        let path = file_path(spec)?;
        self.agent.disks.iter().find(|disk| disk.has_path(path))
    }

    /// Adds a disk. If the one at the same path is out of service, the new disk gets its number: the path may have
    /// another disk by now.
    pub(super) fn add_slot(&mut self, spec: DiskSpec) -> Result<DiskIndex, NodeError> {
        let Some(known) = self.disk_at_path_of(&spec) else {
            return self.agent.disks.add(spec);
        };
        match known.phase {
            Phase::Failed(_) => {
                let disk = self.agent.disks.get_mut(known.index);
                (disk.spec, disk.by_hand) = (spec, false);
                Ok(disk.index)
            }
            Phase::Leaving => Err(NodeError::Wrong(format!(
                "the last I/O of disk {} has not ended: wait for that, or give the other disk another path",
                known.name
            ))),
            Phase::Online | Phase::Opening => {
                Err(NodeError::Wrong(format!("disk {} is given twice", known.name)))
            }
        }
    }

    fn find_missing(&self, name: &str) -> Option<Missing> {
        let mut missing = self.agent.disks.missing(&self.state()).into_iter();
        missing
            .find(|disk| disk.uuid.to_string() == name || same_path(Path::new(&disk.name()), Path::new(name)))
    }

    pub(super) fn add(&mut self, spec: &str) -> Result<DiskIndex, NodeError> {
        let spec: DiskSpec = spec.parse()?;
        if self.options.state.is_none() && matches!(spec.backend, Backend::Path(_)) {
            return Err(NodeError::Wrong(
                "this node saves no state, so it cannot use a disk that keeps data: start it with --state"
                    .into(),
            ));
        }
        self.add_slot(spec)
    }

    pub(super) fn fail(&mut self, name: &str, force: bool) -> Result<mpsc::Receiver<()>, NodeError> {
        let uuid = self.agent.disks.get(self.agent.disks.find_online(name)?).uuid;
        let alone = uuid.map(|uuid| self.alone_on(uuid)).unwrap_or_default();
        match last_copies(&self.state(), alone).filter(|_| !force) {
            Some(why) => Err(NodeError::Wrong(why)),
            None => self.agent.disks.fail(&self.agent.context, name),
        }
    }

    pub(super) fn set_class(&mut self, name: &str, class: String) -> Result<(), NodeError> {
        let disks = &self.agent.disks;
        let uuid = disks.places.identity(disks.get(disks.find(name)?));
        let uuid = uuid.ok_or_else(|| NodeError::Wrong(format!("disk {name} is not in service")))?;
        self.execute(&crate::disks::class::set(Disk(uuid), class)?)
    }

    pub(super) fn return_disk(&mut self, name: &str) -> Result<DiskIndex, NodeError> {
        match self.find_missing(name).and_then(|missing| missing.spec) {
            Some(spec) => self.add_slot(spec),
            None => self.agent.disks.allow_return(name),
        }
    }

    /// Accepts the old data of all disks that are older copies, because an operator says that the newer ones are gone.
    /// Affected volumes are attached again, with a new instance number: a guest that has seen newer data gets an error
    /// instead of older data.
    pub(super) fn accept_older(&mut self, name: &str) -> Result<DiskIndex, NodeError> {
        let (disks, state) = (&self.agent.disks, self.state());
        let index = disks.find(name)?;
        if disks.get(index).older.is_none() {
            return Err(NodeError::Wrong(format!(
                "disk {name} is not an older copy of itself: leave out --older"
            )));
        }
        check_none_opening(disks.iter())?;
        if disks
            .get(index)
            .uuid
            .is_none_or(|uuid| self.alone_on(uuid).is_empty())
        {
            return Err(NodeError::Wrong(format!(
                "newer copies of everything on disk {name} are in service: leave out --older, and it is rebuilt from them"
            )));
        }
        let failed = disks.iter().filter(|disk| matches!(disk.phase, Phase::Failed(_)));
        let (indexes, older): (Vec<_>, Vec<_>) = failed
            .filter_map(|disk| Some((disk.index, disk.as_older(&state)?)))
            .unzip();
        let is_available =
            |uuid: Disk| disks.is_online(uuid) || older.iter().any(|older| older.disk == uuid.0);
        let absent = state.disks.iter().filter(|(uuid, _)| !is_available(**uuid));
        let absent = absent.map(|(uuid, record)| AbsentDisk {
            disk: uuid.0,
            boot: record.boot,
        });
        self.store.execute(&Command::AcceptOlder {
            absent: absent.collect(),
            disks: older,
            salt: random(),
        })?;
        // The agent must not open the disks before the volumes have their new owners.
        for &accepted in &indexes {
            let disk = self.agent.disks.get_mut(accepted);
            (disk.by_hand, disk.phase) = (false, Phase::Opening);
        }
        self.settle();
        for other in indexes.into_iter().filter(|other| *other != index) {
            self.agent.disks.open(&self.agent.context, other);
        }
        Ok(index)
    }

    /// Prepares the replacement of a disk. Returns the new disk and, if the control state has a record of it, the old
    /// one.
    pub(super) fn replace(
        &mut self,
        name: &str,
        spec: &str,
        lost: bool,
    ) -> Result<(DiskIndex, Option<Replaced>), NodeError> {
        let state = self.state();
        let (old, uuid) = match self.find_missing(name) {
            Some(missing) => (None, Some(missing.uuid)),
            None => {
                let old = self.agent.disks.get(self.agent.disks.find(name)?);
                // A disk that hangs may stay in the phase `Leaving` for ever. It can be replaced, because it no longer
                // answers anything.
                if matches!(old.phase, Phase::Online | Phase::Opening) {
                    return Err(NodeError::Wrong(format!(
                        "disk {name} is in service: take it out first (`disk fail {name}`)"
                    )));
                }
                // A disk that was not opened since the start is identified by its path.
                (Some(old.index), self.agent.disks.places.identity(old))
            }
        };
        if let Some(uuid) = uuid.filter(|uuid| !state.disks.contains_key(&Disk(*uuid))) {
            return Err(Refused::NoDisk(Disk(uuid)).into());
        }
        let retried = old.filter(|old| !self.agent.disks.get(*old).by_hand);
        let replaced = uuid.map(|uuid| Replaced { uuid, lost, retried });
        if let Some(replaced) = replaced {
            self.check_replaced(replaced)?;
        }
        let mut spec: DiskSpec = spec.parse()?;
        // The new disk may be in service already.
        let in_service = self
            .disk_at_path_of(&spec)
            .filter(|disk| disk.phase == Phase::Online);
        let new = match in_service.map(|disk| disk.index) {
            Some(index) if replaced.is_some() => index,
            _ => {
                // The new disk gets the failure domain of the old one, unless the old disk had a domain of its own.
                let record = uuid.and_then(|uuid| state.disks.get(&Disk(uuid)));
                let domain = record.map(|record| record.domain.clone());
                let own = uuid.map(|uuid| uuid.to_string());
                spec.domain = spec
                    .domain
                    .or(domain.filter(|domain| Some(domain) != own.as_ref()));
                // The kernel knows nothing of an operator's own classes.
                spec.class = spec.class.or(record
                    .and_then(|record| record.class.clone())
                    .filter(|class| class != "nvme" && class != "hdd"));
                self.add_slot(spec)?
            }
        };
        // From here on nothing can be refused, so the old disk may be changed.
        if let Some(old) = old {
            let old = self.agent.disks.get_mut(old);
            (old.uuid, old.by_hand) = (uuid, old.index != new);
        }
        Ok((new, replaced))
    }

    /// For each volume, the number of chunks that can now be read only from this disk.
    pub(super) fn alone_on(&self, uuid: DiskUuid) -> BTreeMap<String, u64> {
        self.state()
            .alone_on(Disk(uuid), |other| self.agent.disks.is_online(other))
    }

    /// Refuses to give up the last readable replicas, unless the operator insists.
    fn check_replaced(&self, replaced: Replaced) -> Result<(), NodeError> {
        let needed = crate::volumes::salvage::why_needed(&self.state(), Disk(replaced.uuid), |disk| {
            self.agent.disks.is_online(disk)
        });
        if let Some(why) = needed.filter(|_| !replaced.lost) {
            return Err(NodeError::Wrong(why));
        }
        let alone = self.alone_on(replaced.uuid);
        if replaced.lost || alone.is_empty() {
            return Ok(());
        }
        Err(NodeError::Wrong(format!(
            "no other copy of {} can be read now: put the disk or those with the other copies back into service first. If it is \
             gone for good, --lost gives up what is on it, and keeps older copies for `unibody volume salvage`",
            parts(&alone)
        )))
    }

    /// The space that the replicas on a disk need on another one, in bytes and in entries of the chunk table. It is
    /// estimated from the other replicas of their chunks, and for columns from the others of their groups.
    fn space_needed(&self, from: DiskUuid) -> (u64, u64) {
        let online = self.agent.disks.iter().filter(|disk| disk.phase == Phase::Online);
        let others = online.filter(|disk| disk.uuid != Some(from));
        let mut extents: BTreeMap<ChunkKey, u32> = BTreeMap::new();
        for (chunk, extents_there) in others.flat_map(|disk| self.agent.context.plane.extents(disk.index)) {
            let most = extents.entry(chunk.key).or_default();
            *most = extents_there.max(*most);
        }
        let state = self.state();
        let volumes = state.volumes.values();
        let chunks = volumes.flat_map(|volume| volume.replicas_on(from));
        let size = |key: ChunkKey| extents.get(&key).copied().unwrap_or(0);
        let mut sizes: Vec<_> = chunks.map(|chunk| size(chunk.key)).collect();
        for volume in state.volumes.values() {
            for group in volume.columns.groups() {
                let locations = volume.columns.of_group(group);
                let largest = locations
                    .clone()
                    .map(|(n, location)| {
                        size(
                            location
                                .chunk_ref(VolumeId(volume.id), group.first + n as u32)
                                .key,
                        )
                    })
                    .max();
                sizes.extend(
                    largest.filter(|_| locations.clone().any(|(_, location)| location.disk.0 == from)),
                );
            }
        }
        sizes.into_iter().fold((0, 0), |(bytes, chunks), extents_there| {
            (bytes + u64::from(extents_there) * EXTENT as u64, chunks + 1)
        })
    }

    /// Refuses a disk that has too little space for the replicas of the disk that it should replace.
    fn check_space(
        &self,
        index: DiskIndex,
        replaced: Replaced,
        (most, free, chunks): (u64, u64, u64),
    ) -> Result<(), NodeError> {
        let (bytes, needed) = self.space_needed(replaced.uuid);
        let name = &self.agent.disks.get(index).name;
        if bytes > free {
            return Err(NodeError::Wrong(format!(
                "{name} is too small: the data on the disk that it should replace needs {} MiB, but it has only {} MiB free",
                bytes.div_ceil(1 << 20),
                free >> 20
            )));
        }
        if chunks + needed > most {
            return Err(NodeError::Wrong(format!(
                "{name} is too small: the disk that it should replace has chunks for {} GiB of volumes, and it can hold chunks for only {} GiB, however \
                 empty they are",
                (needed * CHUNK).div_ceil(1 << 30),
                (most.saturating_sub(chunks) * CHUNK) >> 30
            )));
        }
        Ok(())
    }

    /// The most replicas of a disk in service, its free space in bytes, and the number of its replicas.
    fn space(&self, index: DiskIndex) -> (u64, u64, u64) {
        let shards = self.agent.context.plane.status_without_volumes();
        let mut disks = shards.iter().flat_map(|shard| &shard.disks);
        let found = disks.find(|(disk, ..)| *disk == index);
        // A null disk never fills up.
        found.map_or((u64::MAX, u64::MAX, 0), |(_, stats, _)| {
            (
                self.agent.disks.get(index).replicas_max,
                stats.free_bytes,
                stats.chunks,
            )
        })
    }

    /// Marks a disk as removed in the control state, so that its replicas move to other disks.
    fn take_out(&mut self, replaced: Replaced) -> Result<(), NodeError> {
        self.check_replaced(replaced)?;
        self.execute(&Command::DiskOut {
            disk: replaced.uuid,
            lost: replaced.lost,
        })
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
        assert!(check_none_opening(disks.iter()).is_err());
        disks[1].phase = Phase::Online;
        assert!(check_none_opening(disks.iter()).is_ok());
    }
}
