//! The disks of a node by itself: how they come into service, fail, return and are replaced, and how their
//! replicas move to other disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use unibody_dataplane::ids::{CHUNK, ChunkKey, EXTENT};
use unibody_dataplane::mirror::Phase as MirrorPhase;
use unibody_dataplane::plane::DiskService;
use unibody_dataplane::store::layout::chunk_capacity;
use unibody_state::Volume;
use unibody_state::planner::Placer;
use unibody_state::planner::balance::DiskUsage;

use super::volumes::volume_config;
use super::*;
use crate::disks::positions::KnownDisks;

/// How long a start waits for a disk of this node that is locked.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Calls `open` until the disk is no longer locked. Each call waits for a second. The kernel may keep the files of a dead
/// process for much longer, if it is busy.
fn when_released(name: &str, open: impl Fn() -> Result<Opened, DiskError>) -> Result<Opened, DiskError> {
    let end = Instant::now() + LOCK_TIMEOUT;
    let is_locked = |opened: &Result<_, _>| opened.as_ref().is_err_and(DiskError::is_in_use);
    let mut opened = open();
    if is_locked(&opened) {
        tracing::warn!("disk {name} is in use, perhaps for an earlier process of this node: waiting for it");
    }
    while is_locked(&opened) && Instant::now() < end {
        opened = open();
    }
    opened
}

impl Node {
    /// Opens the disks that flags name and those that commands added. The node starts without a disk that may have
    /// failed. But if a flag names a disk that cannot be opened while no other disk is missing, the path was probably
    /// mistyped, and the start fails.
    pub(super) fn open_disks(&mut self) -> Result<(), NodeError> {
        for spec in self.options.disks.clone() {
            self.add_slot(spec)?;
        }
        let from_flags = self.disks.len();
        let mut failed = self.open_now(&self.numbers(0));
        // Open the disks of the flags first: a disk that a command added may have moved, and a flag may name it now.
        for spec in self.added_disks() {
            // Two saved paths may refer to the same disk by now. That is not the operator's error, so it does not end
            // the start.
            if let Err(error) = self.add_slot(spec) {
                self.notices.push(chain(&error));
            }
        }
        failed.extend(self.open_now(&self.numbers(from_flags)));
        let moved = self.find_moved();
        failed.retain(|(index, _)| !moved.contains(index));
        failed.extend(self.open_now(&moved));
        let in_service = self.disks.iter().filter(|disk| disk.up.is_some()).count();
        let may_have_died = in_service > 0 && in_service < self.control.state().disks.len();
        for (index, error) in failed {
            if let NodeError::Disk(error) = &error
                && self.found_older(index, error)
            {
                let name = &self.disks[usize::from(index.0)].name;
                self.notices.push(format!(
                    "the node starts without a disk: {name}: {}",
                    chain(error)
                ));
                continue;
            }
            let is_named = usize::from(index.0) < from_flags;
            let disk = &self.disks[usize::from(index.0)];
            // The node has opened this disk before, so its path is not mistyped.
            let is_late = disk.absent && self.identity(disk).is_some();
            let ends_start = match error {
                NodeError::Disk(_) => is_named && !may_have_died && !is_late,
                NodeError::Ahead(_) => false,
                // The disk could be opened, so the error is not a failure of the disk.
                _ => is_named,
            };
            if ends_start {
                return Err(error);
            }
            self.disk_mut(index).by_hand |= matches!(error, NodeError::Ahead(_));
            self.start_without(index, chain(&error));
        }
        Ok(())
    }

    /// The numbers of all disks from `first` on.
    fn numbers(&self, first: usize) -> Vec<DiskIndex> {
        self.disks[first..].iter().map(|disk| disk.index).collect()
    }

    /// Opens disks and puts them into service. Returns those that failed. A disk that was replaced is left out, but
    /// that is not a failure.
    fn open_now(&mut self, disks: &[DiskIndex]) -> Vec<(DiskIndex, NodeError)> {
        let (cache, faults) = (self.options.cache_bytes, self.options.faults);
        let known = &self.known_disks();
        // Open them in parallel, because recovery reads much of each disk.
        let opened: Vec<Result<Opened, DiskError>> = std::thread::scope(|scope| {
            let threads: Vec<_> = disks
                .iter()
                .map(|index| &self.disks[usize::from(index.0)])
                .map(|disk| {
                    let open = move || disks::open(&disk.name, &disk.spec, cache, faults, known);
                    let is_own = self.identity(disk).is_some();
                    scope.spawn(move || {
                        if is_own {
                            when_released(&disk.name, open)
                        } else {
                            open()
                        }
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("opening a disk does not panic"))
                .collect()
        });
        // Save their paths together, because two disks may have swapped theirs.
        let found = disks.iter().zip(&opened).filter_map(|(&index, opened)| {
            let opened = opened.as_ref().ok().filter(|opened| self.may_use(opened))?;
            Some((index, opened.uuid))
        });
        if let Err(error) = self.save_disk_paths(&found.collect::<Vec<_>>()) {
            self.notices.push(chain(&error));
        }
        let mut failed = Vec::new();
        for (&index, opened) in disks.iter().zip(opened) {
            let uuid = match &opened {
                Ok(opened) => Some(opened.uuid),
                Err(_) => self.identity(&self.disks[usize::from(index.0)]),
            };
            match uuid.filter(|uuid| self.is_replaced(*uuid)) {
                Some(uuid) => self.leave_out(index, uuid),
                None => match self.put_into_service(index, opened) {
                    Ok(notices) => self.notices.extend(notices),
                    Err(error) => failed.push((index, error)),
                },
            }
        }
        failed
    }

    /// Whether a disk was replaced and no longer has any replica.
    fn is_replaced(&self, disk: DiskUuid) -> bool {
        let state = self.control.state();
        let is_out = state.disks.get(&Disk(disk)).is_some_and(|record| record.out);
        is_out && !state.has_replicas(disk)
    }

    /// Leaves out a disk that a flag still names although it was replaced, until an operator returns it.
    fn leave_out(&mut self, index: DiskIndex, uuid: DiskUuid) {
        let disk = self.disk_mut(index);
        (disk.uuid, disk.by_hand) = (Some(uuid), true);
        let why = format!(
            "{0} was replaced: remove it from the node's options, or use it again with `unibody disk return {0}`",
            disk.name
        );
        self.start_without(index, why);
    }

    fn start_without(&mut self, index: DiskIndex, why: String) {
        self.notices
            .push(format!("the node starts without a disk: {why}"));
        self.disk_mut(index).failed(why, Instant::now());
    }

    /// The disk of this node at the same path.
    pub(super) fn disk_at_path_of(&self, spec: &DiskSpec) -> Option<&NodeDisk> {
        let path = file_path(spec)?;
        self.disks.iter().find(|disk| disk.has_path(path))
    }

    /// Adds a disk. If the one at the same path is out of service, the new disk gets its number: the path may have
    /// another disk by now.
    pub(super) fn add_slot(&mut self, spec: DiskSpec) -> Result<DiskIndex, NodeError> {
        if let Some(known) = self.disk_at_path_of(&spec) {
            match known.phase {
                Phase::Failed(_) => {}
                Phase::Leaving => {
                    return Err(NodeError::Wrong(format!(
                        "the last I/O of disk {} has not ended: wait for that, or give the other disk another path",
                        known.name
                    )));
                }
                Phase::Online | Phase::Opening => {
                    return Err(NodeError::Wrong(format!("disk {} is given twice", known.name)));
                }
            }
            let index = known.index;
            let disk = self.disk_mut(index);
            (disk.spec, disk.by_hand) = (spec, false);
            return Ok(index);
        }
        if self.disks.len() >= DISKS_MAX {
            return Err(NodeError::Wrong(format!("a node has at most {DISKS_MAX} disks")));
        }
        let index = DiskIndex(self.disks.len() as u16);
        self.disks.push(NodeDisk::new(index, spec));
        Ok(index)
    }

    pub(super) fn disk_mut(&mut self, index: DiskIndex) -> &mut NodeDisk {
        &mut self.disks[usize::from(index.0)]
    }

    /// Puts an opened disk into service. Returns notices for the operator.
    fn put_into_service(
        &mut self,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
    ) -> Result<Vec<String>, NodeError> {
        self.disk_mut(index).absent = opened.as_ref().is_err_and(DiskError::is_absent);
        let mut opened = opened.inspect_err(|error| self.distrust(index, error))?;
        let (up, bytes) = (opened.up(index), opened.bytes);
        if let Some(other_copy) = disks::other_copy(self.disks.iter(), index, up.uuid) {
            let name = self.disks[usize::from(index.0)].name.clone();
            return Err(NodeError::Wrong(format!(
                "{name} and {} are copies of one disk: use only one of them",
                other_copy.name
            )));
        }
        if !self.may_use(&opened) {
            let name = &self.disks[usize::from(index.0)].name;
            let why = format!(
                "{name} holds replicas of volumes that are not in this node's state; they were not changed. Is --state \
                 the right directory, and up to date?"
            );
            // If the state has a record of the disk, the disk was used with a later version of this state. Otherwise
            // nothing follows about the state's age.
            let is_known = self.control.state().disks.contains_key(&Disk(up.uuid));
            return Err(if is_known {
                NodeError::Ahead(format!(
                    "{why} The disk was used with a later version of this state, and may have the newest data of other \
                     volumes too: do not format it. Restart the node with all its disks"
                ))
            } else {
                NodeError::Wrong(format!(
                    "{why} If it is a backup from before this disk was added, restore a newer one. Only if the disk's \
                     contents may be destroyed, format it with --force"
                ))
            });
        }
        if let Some(why) = self.is_ahead(up.uuid, &opened.contents) {
            let name = &self.disks[usize::from(index.0)].name;
            return Err(NodeError::Ahead(format!("{name} is not used: {why}")));
        }
        self.save_disk_paths(&[(index, up.uuid)])?;
        if self.is_replaced(up.uuid) {
            // A disk that was replaced returns as a new one.
            self.control.execute(&Command::ForgetDisk { disk: up.uuid })?;
        }
        let mut notices = opened.notices;
        let (domain, refused) = self.domain_of(index, up.uuid);
        notices.extend(refused.map(|refused| format!("{refused}; the disk stays in domain {domain}")));
        let known = self.control.state().disks.get(&Disk(up.uuid));
        if known.is_none_or(|record| record.domain != domain || record.bytes != bytes) {
            self.control.execute(&Command::AddDisk {
                disk: up.uuid,
                node: NodeId::LOCAL,
                domain,
                bytes,
            })?;
        }
        if let DiskService::Store(store, _) = &mut opened.service {
            let standings = standing::all(self.control.state(), up.uuid, &opened.contents).into_iter();
            // Skip volumes that still wait for other disks: this disk may have newer records about them than the state.
            let owned: BTreeSet<VolumeId> = self.volumes.iter().map(|volume| volume.id).collect();
            store.tell_standing(
                standings.filter(|(chunk, _)| self.is_current || owned.contains(&chunk.key.volume)),
            );
        }
        self.plane
            .add_disk(up, opened.service)
            .map_err(NodeError::Plane)?;
        let is_current = self.is_current;
        let disk = self.disk_mut(index);
        disk.found = opened.chunks;
        if !is_current {
            disk.contents = opened.contents;
        }
        tracing::debug!(disk = disk.name, "disk {} is in service", disk.name);
        disk.phase = Phase::Online;
        disk.uuid = Some(up.uuid);
        disk.kind = opened.kind;
        disk.up = Some(up);
        disk.faults = opened.faults;
        (disk.position, disk.older) = (opened.position, None);
        self.positions.record_returned(Disk(up.uuid));
        Ok(notices)
    }

    /// The failure domain of an opened disk: the specified one, else its previous one, else one of its own.
    fn domain_of(&self, index: DiskIndex, uuid: DiskUuid) -> (String, Option<Refused>) {
        let state = self.control.state();
        let known = state.disks.get(&Disk(uuid));
        let (domain, refused) = self.disks[usize::from(index.0)].domain(state, uuid, known);
        let domain = domain.or_else(|| known.map(|record| record.domain.clone()));
        (domain.unwrap_or_else(|| uuid.to_string()), refused)
    }

    /// Frees the space of replicas that were found on a disk and no longer belong there. Waits until their volumes are
    /// fully served from other disks. Before that the replicas may be needed: a state that was restored from a backup
    /// may have outdated placements.
    pub(super) fn drop_garbage(&mut self) {
        if self.disks.iter().all(|disk| disk.found.is_empty()) {
            return;
        }
        let shards = self.plane.status();
        let volumes = shards.iter().flat_map(|shard| &shard.volumes);
        let served =
            volumes.filter(|(_, mirror)| mirror.phase == MirrorPhase::Serving && mirror.unready == 0);
        let served = served.filter_map(|(index, _)| self.volumes.get(*index));
        let served: BTreeSet<VolumeId> = served.map(|volume| volume.id).collect();
        let state = self.control.state();
        for disk in self.disks.iter_mut().filter(|disk| disk.up.is_some()) {
            let Some(uuid) = disk.uuid else { continue };
            for (generation, chunks) in state.orphans(uuid, std::mem::take(&mut disk.found)) {
                let is_free =
                    |chunk: &ChunkRef| generation == Generation::LAST || served.contains(&chunk.key.volume);
                let (drops, stay): (Vec<_>, Vec<_>) = chunks.into_iter().partition(is_free);
                disk.found.extend(stay);
                if !drops.is_empty() {
                    self.plane.drop_chunks(disk.index, drops, generation);
                }
            }
        }
    }

    /// Opens a disk on a thread of its own.
    pub(super) fn open_async(&mut self, index: DiskIndex, request: Option<OpenRequest>) {
        let (cache, faults, sender) = (self.options.cache_bytes, self.options.faults, self.sender.clone());
        let known = self.known_disks();
        let disk = self.disk_mut(index);
        (disk.phase, disk.absent) = (Phase::Opening, false);
        let (name, spec) = (disk.name.clone(), disk.spec.clone());
        let opening = std::thread::Builder::new()
            .name(format!("open{}", index.0))
            .spawn(move || {
                let opened = disks::open(&name, &spec, cache, faults, &known);
                sender.send(Input::Opened(index, Box::new(opened), request)).ok();
            });
        if let Err(error) = opening {
            self.disk_mut(index)
                .failed(format!("it could not be opened: {error}"), Instant::now());
        }
    }

    pub(super) fn opened(
        &mut self,
        index: DiskIndex,
        opened: Result<Opened, DiskError>,
        request: Option<OpenRequest>,
    ) {
        let replaced = request.as_ref().and_then(|request| request.replaced);
        let result = match (opened, replaced) {
            (Ok(opened), Some(replaced)) if opened.uuid == replaced.uuid => Err(NodeError::Wrong(format!(
                "{} is the disk that should be replaced, or a copy of it: `unibody disk add` puts it into service",
                self.disks[usize::from(index.0)].name
            ))),
            (opened, replaced) => {
                let space = |opened: &Opened| (opened.bytes, opened.free, opened.chunks.len() as u64);
                let fits = match (&opened, replaced) {
                    (Ok(opened), Some(replaced)) => self.check_space(index, replaced, space(opened)),
                    _ => Ok(()),
                };
                fits.and_then(|()| self.put_into_service(index, opened))
            }
        };
        match &result {
            Ok(notices) => notices.iter().for_each(|notice| tracing::warn!("{notice}")),
            Err(NodeError::Disk(error)) if self.found_older(index, error) => {}
            Err(error) => {
                let text = chain(error);
                tracing::error!("{text}");
                let disk = self.disk_mut(index);
                // If the disk was refused, do not retry it.
                disk.by_hand |= replaced.is_some() && matches!(error, NodeError::Wrong(_))
                    || matches!(error, NodeError::Ahead(_));
                disk.failed(text, Instant::now());
            }
        }
        // Remove the old disk only when the new one is in service.
        let result = result.and_then(|_| replaced.map_or(Ok(()), |replaced| self.take_out(replaced)));
        // The replacement failed, so retry the old disk as before.
        let refused = self.disks[usize::from(index.0)].by_hand;
        if result.is_err()
            && let Some(old) = replaced.and_then(|replaced| replaced.retried)
            && !(old == index && refused)
        {
            self.disk_mut(old).by_hand = false;
        }
        if let Some(request) = request {
            let disk = |()| {
                self.disk_status(
                    &self.disks[usize::from(index.0)],
                    &self.plane.status_without_volumes(),
                )
            };
            respond(
                &request.reply,
                result.map(disk).map(|disk| serde_json::json!(disk)),
            );
        }
        self.record_positions();
        self.drop_garbage();
        self.move_replicas();
    }

    /// For each volume, the number of chunks that can now be read only from this disk.
    pub(super) fn alone_on(&self, uuid: DiskUuid) -> BTreeMap<String, u64> {
        let can_be_read = |uuid: Disk| {
            let mut disks = self.disks.iter();
            disks.any(|disk| disk.uuid == Some(uuid.0) && disk.phase == Phase::Online)
        };
        self.control.state().alone_on(Disk(uuid), can_be_read)
    }

    /// Refuses to give up the last readable replicas, unless the operator insists.
    pub(super) fn check_replaced(&self, replaced: Replaced) -> Result<(), NodeError> {
        let alone = self.alone_on(replaced.uuid);
        if replaced.lost || alone.is_empty() {
            return Ok(());
        }
        Err(NodeError::Wrong(format!(
            "no other copy of {} can be read now: put the disk or those with the other copies back into service first. If it is \
             gone for good, --lost gives up what is on it",
            parts(&alone)
        )))
    }

    /// The space that the replicas on a disk need on another one, in bytes and in entries of the chunk table. It is
    /// estimated from the other replicas of their chunks.
    fn space_needed(&self, from: DiskUuid) -> (u64, u64) {
        let online = self.disks.iter().filter(|disk| disk.phase == Phase::Online);
        let others = online.filter(|disk| disk.uuid != Some(from));
        let mut extents: BTreeMap<ChunkKey, u32> = BTreeMap::new();
        for (chunk, extents_there) in others.flat_map(|disk| self.plane.extents(disk.index)) {
            let most = extents.entry(chunk.key).or_default();
            *most = extents_there.max(*most);
        }
        let volumes = self.control.state().volumes.values();
        let chunks = volumes.flat_map(|volume| volume.replicas_on(from));
        chunks.fold((0, 0), |(bytes, chunks), chunk| {
            let extents_there = extents.get(&chunk.key).copied().unwrap_or(0);
            (bytes + u64::from(extents_there) * EXTENT as u64, chunks + 1)
        })
    }

    /// Refuses a disk that has too little space for the replicas of the disk that it should replace.
    pub(super) fn check_space(
        &self,
        index: DiskIndex,
        replaced: Replaced,
        (capacity, free, chunks): (u64, u64, u64),
    ) -> Result<(), NodeError> {
        let (bytes, needed) = self.space_needed(replaced.uuid);
        let name = &self.disks[usize::from(index.0)].name;
        if bytes > free {
            return Err(NodeError::Wrong(format!(
                "{name} is too small: the data on the disk that it should replace needs {} MiB, but it has only {} MiB free",
                bytes.div_ceil(1 << 20),
                free >> 20
            )));
        }
        let most = chunk_capacity(capacity);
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

    /// Marks a disk as removed in the control state, so that its replicas move to other disks.
    pub(super) fn take_out(&mut self, replaced: Replaced) -> Result<(), NodeError> {
        self.check_replaced(replaced)?;
        self.control.execute(&Command::DiskOut {
            disk: replaced.uuid,
            lost: replaced.lost,
        })?;
        for volume in self.volumes.iter() {
            let record = self.control.state().volumes.get(&volume.name);
            // Only volumes with replicas on the disk have a new configuration.
            let has_replicas = |record: &&Arc<Volume>| record.replicas_on(replaced.uuid).next().is_some();
            if let Some(record) = record.filter(has_replicas) {
                self.plane.reconfigured(volume.index, record.to_config());
            }
        }
        Ok(())
    }

    /// Handles a failed attempt to open a disk. If the disk may have lost completed writes, that is recorded at once,
    /// because the next attempt, perhaps by another process, could succeed.
    fn distrust(&mut self, index: DiskIndex, error: &DiskError) {
        let known = |uuid: &DiskUuid| self.control.state().disks.contains_key(&Disk(*uuid));
        let Some(uuid) = error.may_have_lost_writes().filter(known) else {
            return;
        };
        let disk = self.disk_mut(index);
        (disk.uuid, disk.distrust) = (Some(uuid), true);
        if let Err(error) = self.record_distrust(index) {
            tracing::warn!("{}", chain(&error));
        }
    }

    /// Records a new power cycle of a disk that may have lost completed writes although the machine kept its power. The
    /// disk must not be used again before this is durable.
    pub(super) fn record_distrust(&mut self, index: DiskIndex) -> Result<(), NodeError> {
        let disk = self.disk_mut(index);
        if let (true, Some(uuid)) = (disk.distrust, disk.uuid) {
            let salt = random();
            self.control
                .execute(&Command::NewPowerCycle { disk: uuid, salt })?;
        }
        self.disk_mut(index).distrust = false;
        Ok(())
    }

    /// What the node knows about disks before it opens them.
    pub(super) fn known_disks(&self) -> KnownDisks {
        self.positions.known(self.control.state())
    }

    /// Moves replicas that are not in sync away from disks that are being removed, and forgets such a disk once it is
    /// empty. A disk that is still among the node's disks is not forgotten: if a flag names it at the next start, the
    /// node must know that it was replaced.
    pub(super) fn move_replicas(&mut self) {
        let disks = &self.control.state().disks;
        let out: Vec<DiskUuid> = disks
            .iter()
            .filter(|(_, record)| record.out)
            .map(|(disk, _)| disk.0)
            .collect();
        for from in out {
            if self.control.state().has_replicas(from) {
                self.move_from(from, false);
            } else if self.disks.iter().all(|disk| disk.uuid != Some(from))
                && let Err(error) = self.control.execute(&Command::ForgetDisk { disk: from })
            {
                tracing::warn!("{}", chain(&error));
            }
        }
    }

    /// Moves replicas for which their disk had no space to other disks.
    pub(super) fn move_from_full_disks(&mut self) {
        let disks = self.control.state().disks_without_space();
        disks.into_iter().for_each(|disk| self.move_from(disk.0, true));
    }

    pub(super) fn move_from(&mut self, from: DiskUuid, full: bool) {
        let state = self.control.state();
        let mut placer = Placer::new(state, self.excluded(full));
        let mut moves = Vec::new();
        for volume in self.volumes.iter() {
            // A volume that was deleted may still be attached.
            let Some(record) = state.volumes.get(&volume.name) else {
                continue;
            };
            let to = placer.plan_stale(record, from, full);
            if !to.is_empty() {
                let command = Command::Move {
                    name: volume.name.clone(),
                    generation: record.generation,
                    config: record.config,
                    from,
                    to,
                };
                moves.push((volume.index, command));
            }
        }
        if moves.is_empty() {
            return;
        }
        let (volumes, commands): (Vec<_>, Vec<_>) = moves.into_iter().unzip();
        match self.control.execute_all(&commands) {
            Ok(answers) => {
                for (index, answer) in volumes.into_iter().zip(answers) {
                    match answer {
                        Ok(applied) => self.plane.reconfigured(index, volume_config(applied)),
                        Err(refused) => tracing::warn!("{refused}"),
                    }
                }
            }
            Err(error) => tracing::warn!("{}", chain(&error)),
        }
    }

    /// The disks that must not get replicas: those not in service and, if `full` is true, those that are nearly full.
    fn excluded(&self, full: bool) -> BTreeSet<Disk> {
        let shards = if full {
            self.plane.status_without_volumes()
        } else {
            Vec::new()
        };
        let stats = |index| {
            let mut disks = shards.iter().flat_map(|shard| &shard.disks);
            disks.find(|(disk, ..)| *disk == index)
        };
        let mut usage = DiskUsage::default();
        let mut excluded: BTreeSet<Disk> = self.control.state().disks.keys().copied().collect();
        for disk in self.disks.iter().filter(|disk| disk.phase == Phase::Online) {
            let Some(uuid) = disk.uuid.map(Disk) else { continue };
            excluded.remove(&uuid);
            if let Some((_, stats, _)) = stats(disk.index) {
                usage.update(uuid, stats.capacity_bytes, stats.free_bytes);
            }
        }
        excluded.append(&mut usage.crowded);
        excluded
    }
}
