//! Commands that arrive through the control socket.

use super::*;
use crate::snapshots::Site;

impl Node {
    /// Checks that the state directory has room for a larger state.
    pub(super) fn check_growth(&mut self) -> Result<(), NodeError> {
        self.control.reserve().map_err(|error| {
            NodeError::Wrong(format!(
                "a larger state could not be saved ({error}): volumes and disks can be added again when there is free space in the state \
                 directory"
            ))
        })
    }

    pub(super) fn request(&mut self, request: Request, reply: mpsc::Sender<Response>) {
        let grows = matches!(
            request,
            Request::VolumeCreate(_)
                | Request::VolumeResize { .. }
                | Request::VolumeMirror { .. }
                | Request::DiskAdd { .. }
        );
        if grows && let Err(error) = self.check_growth() {
            return respond(&reply, Err(error));
        }
        let null = |()| serde_json::Value::Null;
        let result = match request {
            Request::Status => {
                // An error means that the client has closed its connection.
                reply.send(Response::Ok(self.status().into())).ok();
                return;
            }
            Request::VolumeCreate(spec) => self.create_new(&spec).map(|()| self.warning()),
            Request::VolumeServe(spec) => self.serve_existing(&spec).map(null),
            Request::VolumeResize { name, size } => self.resize(&name, size).map(|()| self.warning()),
            Request::VolumeDelete { name } => self.delete(&name).map(null),
            Request::VolumeMirror { name, copies } => {
                return self.start_request(
                    move |site| Ok(crate::copies::set(site, &name, &copies)?.into()),
                    reply,
                );
            }
            Request::VolumeVerify { name, action } => {
                let perform = move |site: &dyn Site| crate::verify::perform(site, &name, action.as_ref());
                return self.start_request(move |site| Ok(serde_json::json!(perform(site)?)), reply);
            }
            Request::Snapshots(request) => {
                return self.start_request(move |site| crate::snapshots::perform(site, &request), reply);
            }
            Request::Backups { request } => {
                return self.start_request(|site| crate::backups::perform(site, request), reply);
            }
            Request::DiskAdd { spec } => {
                let added = self.add(&spec).map(|index| (index, None));
                return self.open_for(added, reply);
            }
            Request::DiskFail { disk, force } => {
                return answer_when_released(self.fail(&disk, force), move |result| respond(&reply, result));
            }
            Request::DiskReturn { disk, older } => {
                let returned = match older {
                    true => self.accept_older(&disk),
                    false => self.return_disk(&disk),
                };
                let returned = returned.map(|index| (index, None));
                return self.open_for(returned, reply);
            }
            Request::DiskReplace { disk, spec, lost } => {
                let replacing = self.replace(&disk, &spec, lost);
                return self.open_for(replacing, reply);
            }
            Request::DiskFault { disk, fault } => self.fault(&disk, &fault).map(null),
        };
        respond(&reply, result);
    }

    /// Opens a disk for a command, and answers the command when that is done. With `Replaced`, the opened disk then
    /// replaces another.
    fn open_for(
        &mut self,
        disk: Result<(DiskIndex, Option<Replaced>), NodeError>,
        reply: mpsc::Sender<Response>,
    ) {
        let recorded = disk.and_then(|(index, replaced)| {
            self.record_distrust(index)?;
            Ok((index, replaced))
        });
        match recorded {
            Ok((index, Some(replaced))) if self.disks[usize::from(index.0)].phase == Phase::Online => {
                let fits = self.check_space(index, replaced, self.space(index));
                let taken_out = fits.and_then(|()| self.take_out(replaced));
                respond(&reply, taken_out.map(|()| serde_json::Value::Null));
            }
            Ok((index, replaced)) => self.open_async(index, Some(OpenRequest { reply, replaced })),
            Err(error) => respond(&reply, Err(error)),
        }
    }

    pub(super) fn create_new(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        if self.control.state().volumes.contains_key(&spec.name) {
            return Err(Refused::VolumeExists(spec.name.clone()).into());
        }
        let created = self.serve_volume(spec).and_then(|()| self.save_volume(spec));
        // If the command fails, the volume must not remain.
        if created.is_err()
            && self.control.state().volumes.contains_key(&spec.name)
            && let Err(error) = self.delete(&spec.name)
        {
            tracing::warn!(volume = spec.name, "{}", chain(&error));
        }
        created
    }

    /// Serves a volume that exists.
    pub(super) fn serve_existing(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        if !self.control.state().volumes.contains_key(&spec.name) {
            return Err(Refused::NoVolume(spec.name.clone()).into());
        }
        self.attach_waiting(&spec.name)?;
        self.serve_volume(spec)?;
        self.save_volume(spec)
    }

    /// Finds a disk by its name, its identity or any path that refers to it.
    pub(super) fn find_disk(&mut self, name: &str) -> Result<&mut NodeDisk, NodeError> {
        let is_at_path = |disk: &NodeDisk| disk.has_path(Path::new(name));
        let has_name =
            |disk: &NodeDisk| disk.name == name || disk.uuid.is_some_and(|uuid| uuid.to_string() == name);
        let found = self.disks.iter().position(has_name);
        match found.or_else(|| self.disks.iter().position(is_at_path)) {
            Some(found) => Ok(&mut self.disks[found]),
            None => {
                let names: Vec<_> = self.disks.iter().map(|disk| disk.name.as_str()).collect();
                let names = names.join(", ");
                Err(NodeError::Wrong(format!(
                    "there is no disk {name}; there are {names}"
                )))
            }
        }
    }

    fn find_missing(&self, name: &str) -> Option<settings::Missing> {
        let mut missing = self.missing().into_iter();
        missing.find(|disk| {
            let has_name = disk.name() == name || disk.uuid.to_string() == name;
            has_name || disks::same_path(Path::new(&disk.name()), Path::new(name))
        })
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
        let disk = self.find_disk(name)?;
        if disk.phase != Phase::Online {
            return Err(NodeError::Wrong(format!("disk {name} is not in service")));
        }
        let (index, uuid) = (disk.index, disk.uuid);
        let alone = uuid.map(|uuid| self.alone_on(uuid)).unwrap_or_default();
        if let Some(why) = disks::last_copies(self.control.state(), alone).filter(|_| !force) {
            return Err(NodeError::Wrong(why));
        }
        let plane = Arc::clone(&self.plane);
        Ok(self.disk_mut(index).take_out(&plane))
    }

    pub(super) fn return_disk(&mut self, name: &str) -> Result<DiskIndex, NodeError> {
        if let Some(spec) = self.find_missing(name).and_then(|missing| missing.spec) {
            return self.add_slot(spec);
        }
        let disk = self.find_disk(name)?;
        match disk.phase {
            Phase::Failed(_) if disk.kind == DiskKind::Memory => Err(NodeError::Wrong(format!(
                "disk {name} was in memory, and its contents are lost: replace it with another"
            ))),
            Phase::Failed(_) => {
                disk.by_hand = false;
                Ok(disk.index)
            }
            Phase::Leaving => Err(NodeError::Wrong(format!(
                "the last I/O of disk {name} has not ended: try again, or replace the disk with another (`disk replace {name} NEW`)"
            ))),
            Phase::Online | Phase::Opening => Err(NodeError::Wrong(format!("disk {name} is in service"))),
        }
    }

    /// Prepares the replacement of a disk. Returns the new disk and, if the control state has a record of it, the old
    /// one.
    pub(super) fn replace(
        &mut self,
        name: &str,
        spec: &str,
        lost: bool,
    ) -> Result<(DiskIndex, Option<Replaced>), NodeError> {
        let (old, uuid) = match self.find_missing(name) {
            Some(missing) => (None, Some(missing.uuid)),
            None => {
                let old = self.find_disk(name)?;
                // A disk that hangs may stay in the phase `Leaving` for ever. It can be replaced, because it no longer
                // answers anything.
                if matches!(old.phase, Phase::Online | Phase::Opening) {
                    return Err(NodeError::Wrong(format!(
                        "disk {name} is in service: take it out first (`disk fail {name}`)"
                    )));
                }
                let index = old.index;
                // A disk that was not opened since the start is identified by its path.
                let uuid = self.identity(&self.disks[usize::from(index.0)]);
                (Some(index), uuid)
            }
        };
        if let Some(uuid) = uuid.filter(|uuid| !self.control.state().disks.contains_key(&Disk(*uuid))) {
            return Err(Refused::NoDisk(Disk(uuid)).into());
        }
        let retried = old.filter(|old| !self.disks[usize::from(old.0)].by_hand);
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
                let record = uuid.and_then(|uuid| self.control.state().disks.get(&Disk(uuid)));
                let domain = record.map(|record| record.domain.clone());
                let own = uuid.map(|uuid| uuid.to_string());
                spec.domain = spec
                    .domain
                    .or(domain.filter(|domain| Some(domain) != own.as_ref()));
                self.add_slot(spec)?
            }
        };
        // From here on nothing can be refused, so the old disk may be changed.
        if let Some(old) = old {
            let old = self.disk_mut(old);
            (old.uuid, old.by_hand) = (uuid, old.index != new);
        }
        Ok((new, replaced))
    }

    pub(super) fn fault(&mut self, name: &str, fault: &Fault) -> Result<(), NodeError> {
        let disk = self.find_disk(name)?;
        let Some(handle) = &disk.faults else {
            return Err(NodeError::Wrong(
                "faults cannot be injected on this node: start it with `serve --faults`".into(),
            ));
        };
        disks::inject(handle, fault);
        Ok(())
    }
}
