//! The volumes of a node by itself: attaching, serving, creating, enlarging, deleting.

use std::collections::BTreeMap;

use unibody_dataplane::frontend::QUEUES_MAX;
use unibody_dataplane::ids::{CHUNK, PowerId};
use unibody_dataplane::store::layout::chunk_capacity;
use unibody_state::Volume;

use super::*;

/// A random id of a volume's contents. It changes when acknowledged writes may have been lost.
enum Instance {
    /// The number in the control state.
    Recorded(u128),
    /// A new number, which has to be recorded in the control state.
    Renewed(u128),
    /// A new number for this process only.
    Temporary(u128),
}

impl Instance {
    fn number(&self) -> u128 {
        match *self {
            Instance::Recorded(number) | Instance::Renewed(number) | Instance::Temporary(number) => number,
        }
    }
}

/// The volume's configuration, from the answer to a command that changes a volume.
pub(super) fn volume_config(applied: Applied) -> VolumeConfig {
    match applied {
        Applied::Volume(config) => *config,
        other => unreachable!("a command for a volume is answered with the volume, not {other:?}"),
    }
}

impl Node {
    /// Attaches all volumes of the control state, even those that are not served, because only attached volumes are
    /// repaired.
    pub(super) fn attach_all(&mut self) {
        let names = self.control.state().volumes.keys().cloned().collect();
        for (name, error) in self.attach(names) {
            self.retry_attaching(&name, &error);
        }
    }

    /// A free number for a volume.
    pub(super) fn volume_number(&self) -> Result<VolumeIndex, NodeError> {
        let free = self.volumes.free(|_| false);
        free.ok_or_else(|| NodeError::Wrong(format!("a node has at most {VOLUMES_MAX} volumes")))
    }

    /// Attaches volumes, with one write to the state store. Returns those for which it failed, and why.
    pub(super) fn attach(&mut self, mut names: Vec<String>) -> Vec<(String, NodeError)> {
        let failed = self.adopt_records_of(&names);
        names.retain(|name| !failed.contains_key(name));
        let mut failed: Vec<_> = failed.into_iter().collect();
        let state = self.control.state();
        let mut commands = Vec::new();
        let mut wanted = Vec::new();
        for name in names {
            let instance = self.instance(&state.volumes[&name]);
            if let Instance::Renewed(instance) = instance {
                let name = name.clone();
                commands.push(Command::Renew { name, instance });
            }
            commands.push(Command::Attach {
                node: NodeId::LOCAL,
                generation: state.volumes[&name].generation,
                name: name.clone(),
            });
            wanted.push((name, instance.number()));
        }
        let answers = match self.control.execute_all(&commands) {
            Ok(answers) => answers,
            Err(error) => {
                let refused = |(name, _)| (name, NodeError::Execute(error.duplicate()));
                failed.extend(wanted.into_iter().map(refused));
                return failed;
            }
        };
        let attached = commands.iter().zip(answers);
        let attached = attached.filter(|(command, _)| matches!(command, Command::Attach { .. }));
        let ups: Vec<DiskUp> = self.disks.iter().filter_map(|disk| disk.up).collect();
        for ((name, instance), (_, answer)) in wanted.into_iter().zip(attached) {
            let config = answer.map_err(NodeError::from).map(volume_config);
            match config.and_then(|config| Ok((config, self.volume_number()?))) {
                Ok((config, index)) => {
                    let volume = NodeVolume {
                        name: name.clone(),
                        id: config.id,
                        index,
                        socket: None,
                        export: None,
                        instance,
                        bases: Vec::new(),
                    };
                    self.volumes.insert(index, name, volume);
                    self.plane.add_volume(index, config, ups.clone());
                    self.tell_bases(index);
                }
                Err(error) => failed.push((name, error)),
            }
        }
        failed
    }

    pub(super) fn attach_one(&mut self, name: &str) -> Result<(), NodeError> {
        let failed = self.attach(vec![name.to_owned()]).pop();
        failed.map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Gives a volume the next generation, because its owner is running out of version numbers. If that cannot be
    /// recorded, the owner asks again, long before I/O has to wait for it.
    pub(super) fn renew_generation(&mut self, index: VolumeIndex) {
        let Some(volume) = self.volumes.get(index) else {
            return;
        };
        let name = volume.name.clone();
        // The volume may have been deleted.
        let Some(record) = self.control.state().volumes.get(&name) else {
            return;
        };
        let generation = record.generation;
        let command = Command::Attach {
            name,
            node: NodeId::LOCAL,
            generation,
        };
        match self.execute_volume(&command) {
            Ok(config) => self.plane.renewed(index, config),
            Err(error) => tracing::warn!("{}", chain(&error)),
        }
    }

    /// The id of a volume's contents. A guest that reconnects after a restart of this process is served only if the id is
    /// the same. If a chunk has no in-sync replica on a persistent disk, each start gets a new id. The id also changes,
    /// permanently, if all in-sync replicas of a chunk lost power, because acknowledged writes may be lost.
    fn instance(&self, record: &Volume) -> Instance {
        // A disk's power cycle, unless it is a memory or null disk.
        // A disk that is not in service yet counts as not having lost power.
        let power = |uuid: Disk| match self.disks.iter().find(|disk| disk.uuid == Some(uuid.0)) {
            Some(disk) => disk.keeps_data().then(|| disk.up.map(|up| up.power)),
            None => {
                let record = self.control.state().disks.get(&uuid)?;
                let is_known = self.settings.has(uuid);
                is_known.then(|| Some(disks::power(record.distrust)))
            }
        };
        let every_chunk = |good: &dyn Fn(&Replica, Option<PowerId>) -> bool| {
            record.chunks.lists().all(|(slots, _)| {
                let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
                in_sync
                    .filter_map(|slot| Some((slot, power(slot.disk)?)))
                    .any(|(slot, power)| good(slot, power))
            })
        };
        if !every_chunk(&|_, _| true) {
            return Instance::Temporary(random());
        }
        let powered = |slot: &Replica, power: Option<PowerId>| {
            slot.power == 0 || power.is_none_or(|power| power.0 == slot.power)
        };
        if every_chunk(&powered) {
            return Instance::Recorded(record.instance);
        }
        Instance::Renewed(random())
    }

    pub(super) fn execute_volume(&mut self, command: &Command) -> Result<VolumeConfig, NodeError> {
        Ok(volume_config(self.control.execute(command)?))
    }

    pub(super) fn find_volume(&mut self, name: &str) -> Result<&mut NodeVolume, NodeError> {
        let found = self.volumes.find_mut(name);
        found.ok_or_else(|| Refused::NoVolume(name.to_owned()).into())
    }

    /// Creates a volume as `spec` says, unless it exists, and serves it if `spec` has a socket.
    pub(super) fn serve_volume(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        if spec
            .queues
            .is_some_and(|queues| !(1..=QUEUES_MAX).contains(&queues))
        {
            return Err(NodeError::Wrong(format!("a volume has 1 to {QUEUES_MAX} queues")));
        }
        match self.control.state().volumes.get(&spec.name) {
            None => self.create(spec)?,
            Some(record) => {
                // The flag has the size with which the volume was created. It may have been enlarged since.
                let grown = spec.size.filter(|&size| size < record.size);
                if let Some(size) = grown {
                    self.notices.push(format!(
                        "volume {} has {} MiB; the smaller `size=` of {} MiB is ignored",
                        spec.name,
                        record.size >> 20,
                        size >> 20
                    ));
                }
                // Likewise, the number of copies may have been changed.
                let mirror = spec.mirror.filter(|&mirror| Some(mirror) != record.first_mirror);
                let mismatch = |what: &str, has: u64, asked: u64| {
                    Err(NodeError::Wrong(format!(
                        "volume {} exists with {what} {has}, not {asked}: leave out that option, or use another name",
                        spec.name
                    )))
                };
                let wanted = [
                    ("size", record.size, spec.size.filter(|_| grown.is_none())),
                    ("mirror", record.mirror.into(), mirror.map(u64::from)),
                    (
                        "width",
                        record.stripe_width.into(),
                        spec.stripe_width.map(u64::from),
                    ),
                    ("unit", record.stripe_unit, spec.stripe_unit),
                ];
                let differs =
                    |&(_, has, asked): &(_, u64, Option<u64>)| asked.is_some_and(|asked| asked != has);
                if let Some((what, has, Some(asked))) = wanted.into_iter().find(differs) {
                    return mismatch(what, has, asked);
                }
            }
        }
        let Some(socket) = &spec.socket else { return Ok(()) };
        self.control.state().check_not_kept(&spec.name)?;
        let record = &self.control.state().volumes[&spec.name];
        let (capacity_bytes, read_only) = (record.size, record.read_only || spec.read_only);
        let queues_max = spec.queues.unwrap_or(1);
        let sessions = Arc::clone(&self.sessions);
        let volume = self.find_volume(&spec.name)?;
        if volume.export.is_some() {
            return Err(NodeError::Wrong(format!(
                "volume {} is served already",
                spec.name
            )));
        }
        let config = DeviceConfig {
            capacity_bytes,
            queues_max,
            queue_size_max: exports::QUEUE_SIZE,
            read_only,
            name: spec.name.clone(),
            instance: volume.instance,
        };
        let export =
            Export::new(exports::device(volume.index), config, socket, sessions).map_err(|source| {
                NodeError::Serve {
                    name: spec.name.clone(),
                    source,
                }
            })?;
        volume.export = Some(export);
        volume.socket = Some(socket.clone());
        Ok(())
    }

    pub(super) fn create(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        self.skip_known_numbers()?;
        // Check this before the volume is recorded.
        self.volume_number()?;
        let size = spec.size.ok_or_else(|| {
            NodeError::Wrong(format!(
                "there is no volume {}: to create it, give its size",
                spec.name
            ))
        })?;
        let mirror = spec.mirror.unwrap_or(2);
        let stripe_width = spec
            .stripe_width
            .unwrap_or_else(|| planner::default_width(self.control.state()));
        let stripe_unit = spec.stripe_unit.unwrap_or(256 << 10);
        let geometry = unibody_dataplane::geometry::Geometry::new(stripe_unit, stripe_width)
            .map_err(|error| Refused::Geometry(error.to_string()))?;
        let chunks = self.plan(geometry.chunks(size), mirror)?;
        self.check_mirrored(&chunks)?;
        self.execute_volume(&Command::CreateVolume {
            name: spec.name.clone(),
            size,
            mirror,
            stripe_unit,
            stripe_width,
            read_only: spec.read_only,
            instance: random(),
            chunks,
        })?;
        self.attach_one(&spec.name)
    }

    fn check_mirrored(&self, chunks: &[Vec<DiskUuid>]) -> Result<(), NodeError> {
        let keeps_nothing = |uuid: &DiskUuid| {
            self.disks
                .iter()
                .any(|disk| disk.uuid == Some(*uuid) && disk.kind == DiskKind::Null)
        };
        match chunks
            .iter()
            .filter(|disks| disks.len() > 1)
            .flatten()
            .any(keeps_nothing)
        {
            true => Err(NodeError::Wrong(
                "a null disk keeps no data, so a volume on it cannot be mirrored: use mirror=1".into(),
            )),
            false => Ok(()),
        }
    }

    /// Commits a [`Command::SetMirror`], and tells the owner.
    pub(super) fn set_mirror(
        &mut self,
        name: &str,
        chunks: &[Vec<DiskUuid>],
        command: &Command,
    ) -> Result<(), NodeError> {
        self.check_mirrored(chunks)?;
        self.attach_waiting(name)?;
        let config = self.execute_volume(command)?;
        let index = self.find_volume(name)?.index;
        self.plane.reconfigured(index, config);
        self.follow_bases();
        Ok(())
    }

    /// Chooses disks for new chunks, preferably among those in service. Volumes are thin, and together may be larger
    /// than the disks. But each replica needs an entry in its disk's chunk table: without one it could never be
    /// written.
    pub(super) fn plan(&self, count: u32, copies: u32) -> Result<Vec<Vec<DiskUuid>>, NodeError> {
        let state = self.control.state();
        let online = |uuid: &Disk| {
            let mut disks = self.disks.iter();
            disks.any(|disk| disk.uuid == Some(uuid.0) && disk.phase == Phase::Online)
        };
        let absent = state.disks.keys().filter(|uuid| !online(uuid)).copied().collect();
        let plan = planner::plan_chunks_near(state, count, copies, None, &absent)
            .or_else(|_| planner::plan_chunks(state, count, copies))?;
        let mut entries: BTreeMap<DiskUuid, u64> = BTreeMap::new();
        for uuid in plan.iter().flatten() {
            *entries.entry(*uuid).or_default() += 1;
        }
        for (disk, load) in &state.volumes.counts().disks {
            *entries.entry(disk.0).or_default() += load.replicas;
        }
        for disk in self.disks.iter().filter(|disk| disk.kind != DiskKind::Null) {
            let record = disk.uuid.and_then(|uuid| state.disks.get(&Disk(uuid)));
            let (Some(uuid), Some(record)) = (disk.uuid, record) else {
                continue;
            };
            let most = chunk_capacity(record.bytes);
            if count > 0 && entries.get(&uuid).is_some_and(|&entries| entries > most) {
                return Err(NodeError::Wrong(format!(
                    "that is more than these disks can ever hold: the chunk table of {} covers {} GiB of volumes, written or not. \
                     Add disks, or make the volume smaller",
                    disk.name,
                    (most * CHUNK) >> 30
                )));
            }
        }
        Ok(plan)
    }

    /// The warning for an operator who has created or enlarged a volume, if the volumes together may need more space
    /// than the disks have; else null.
    pub(super) fn warning(&self) -> serde_json::Value {
        let state = self.control.state();
        let promised = state.volumes.counts().promised;
        let capacity = state
            .disks
            .values()
            .filter(|record| !record.out)
            .map(|record| record.bytes);
        let capacity: u64 = capacity.sum();
        if promised <= u128::from(capacity) {
            return serde_json::Value::Null;
        }
        let text = format!(
            "the copies of all volumes may grow to {} MiB, but the disks have only {} MiB: when they are full, writes fail. Add disks in time",
            promised >> 20,
            capacity >> 20
        );
        serde_json::json!({ "warning": text })
    }

    pub(super) fn resize(&mut self, name: &str, size: u64) -> Result<(), NodeError> {
        self.attach_waiting(name)?;
        let state = self.control.state();
        let volume = state
            .volumes
            .get(name)
            .ok_or_else(|| Refused::NoVolume(name.to_owned()))?;
        let count = volume
            .geometry()
            .chunks(size)
            .saturating_sub(volume.chunks.len() as u32);
        let chunks = self.plan(count, volume.mirror)?;
        let config = self.execute_volume(&Command::ResizeVolume {
            name: name.to_owned(),
            size,
            chunks,
        })?;
        let plane = Arc::clone(&self.plane);
        let volume = self.find_volume(name)?;
        plane.reconfigured(volume.index, config);
        if let Some(export) = &volume.export {
            export.resize(size);
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<(), NodeError> {
        self.delete_by(
            name,
            &Command::DeleteVolume {
                name: name.to_owned(),
            },
        )
    }

    /// Refuses to go on if a guest is connected to a volume.
    pub(super) fn check_unused(&mut self, name: &str) -> Result<(), NodeError> {
        match self
            .find_volume(name)?
            .export
            .as_ref()
            .is_some_and(Export::connected)
        {
            true => Err(NodeError::Wrong(format!(
                "volume {name} is in use by a VM: stop that first"
            ))),
            false => Ok(()),
        }
    }

    /// Deletes a volume with this command. Its bases may go with it, and it may be kept for its clones.
    pub(super) fn delete_by(&mut self, name: &str, command: &Command) -> Result<(), NodeError> {
        self.attach_waiting(name)?;
        self.check_unused(name)?;
        let state = self.control.state();
        let with_key = |key: &String| (key.clone(), Arc::clone(&state.volumes[key]));
        let base = |(_, record): &(String, Arc<Volume>)| {
            record.past.base.as_ref().map(|origin| with_key(&origin.volume))
        };
        let affected: Vec<_> = std::iter::successors(Some(with_key(&name.to_owned())), base).collect();
        // Make the deletion durable first: if that fails, the volume is unchanged.
        self.control.execute(command)?;
        let mut outcome = Ok(());
        for (key, record) in affected {
            if self.control.state().volumes.contains_key(&key) {
                self.follow_history(&key);
                continue;
            }
            self.waiting.forget(&key);
            let ended = self.detach(&key);
            let kept = format!("#{}", record.id);
            if self.control.state().volumes.contains_key(&kept) {
                self.attach_or_retry(&kept);
            } else if ended.is_ok() {
                self.drop_replicas(&record);
            }
            outcome = outcome.and(ended);
        }
        outcome
    }

    pub(super) fn attach_or_retry(&mut self, name: &str) {
        if let Err(error) = self.attach_one(name) {
            self.retry_attaching(name, &error);
        }
    }

    /// Ends the sessions and the owner of a volume, if it is attached.
    pub(super) fn detach(&mut self, name: &str) -> Result<(), NodeError> {
        let Some(volume) = self.volumes.find_mut(name) else {
            return Ok(());
        };
        // This is not a valid volume name, so it cannot conflict with another volume, and the old name is free.
        volume.name = format!("(deleted) {name}");
        let (index, export) = (volume.index, volume.export.take());
        self.volumes.forget_name(name);
        let (plane, end) = (Arc::clone(&self.plane), Instant::now() + SHUTDOWN_TIMEOUT);
        let quiet = self.end_sessions(export.into_iter().collect(), end);
        if !quiet || !self.wait_quiet(&plane.remove_volume(index).gone, end) {
            // The volume's number stays in use, and its space is freed at the next start.
            return Err(NodeError::Wrong(format!(
                "that is done, but the last I/O of volume {name} has not ended: a disk hangs, see `unibody status`"
            )));
        }
        self.volumes.remove(index, name);
        Ok(())
    }

    /// Frees the space of a deleted volume. A disk that is out of service will do that when it returns.
    fn drop_replicas(&self, record: &Volume) {
        for disk in self.disks.iter().filter(|disk| disk.phase == Phase::Online) {
            if let Some(uuid) = disk.uuid {
                let chunks = record.replicas_on(uuid).collect();
                self.plane.drop_chunks(disk.index, chunks, Generation::LAST);
            }
        }
    }
}
