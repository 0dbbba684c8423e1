//! Snapshots and clones on a node by itself. A request waits for disks, so it runs on a thread of its own, and sends each of
//! its steps to the agent's thread.

use unibody_client::snapshots::Survey;
use unibody_state::{Named, Purpose, SnapshotCommand, State};

use super::*;
use crate::backups::Runs;
use crate::snapshots::{CHORES_INTERVAL, Chores, Cutting, Failed, Site, Surveyed};
use crate::{snapshots, verify};

/// The node, as other threads see it.
struct Remote(mpsc::Sender<Input>);

impl From<NodeError> for Failed {
    fn from(error: NodeError) -> Self {
        Failed::Other(chain(&error))
    }
}

impl Remote {
    /// Runs a step on the agent's thread, and waits for its result.
    fn call<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Result<T, Failed> {
        let (sender, result) = mpsc::channel();
        self.0
            .send(Input::Call(Box::new(move |node| drop(sender.send(step(node))))))
            .ok();
        result
            .recv()
            .map_err(|_| Failed::Other("the node is shutting down".into()))
    }
}

impl Site for Remote {
    fn state(&self) -> Result<Arc<State>, Failed> {
        self.call(|node| Arc::new(node.control.state().clone()))
    }

    fn commit(&self, command: Command) -> Result<(), Failed> {
        Ok(self.call(move |node| node.commit(&command))???)
    }

    fn cut(&self, volumes: &[Named], purpose: &Purpose) -> Result<(), Failed> {
        let (volumes, purpose) = (volumes.to_vec(), purpose.clone());
        let cutting = self.call(move |node| node.cutting(volumes, purpose))??;
        let commit = |command| {
            let outcome = self
                .call(move |node| node.commit(&command))
                .and_then(|outcome| Ok(outcome?));
            outcome.map_err(|failed| failed.to_string())
        };
        cutting.run(commit).map_err(Failed::Other)
    }

    fn delete_volume(&self, volume: &Named) -> Result<(), Failed> {
        let (name, command) = (
            volume.name.clone(),
            Command::Snapshots(SnapshotCommand::DeleteVolume(volume.clone())),
        );
        Ok(self.call(move |node| node.delete_by(&name, &command))??)
    }

    fn plan(&self, _: &Arc<State>, count: u32, copies: u32) -> Result<Vec<Vec<DiskUuid>>, Failed> {
        Ok(self.call(move |node| node.plan(count, copies))??)
    }

    fn fills(&self, _: &Arc<State>) -> Vec<(Disk, u64)> {
        let fills = self.call(|node| {
            let shards = node.plane.status_without_volumes();
            snapshots::fills(
                &node
                    .disks
                    .iter()
                    .map(|disk| node.disk_status(disk, &shards))
                    .collect::<Vec<_>>(),
            )
        });
        fills.unwrap_or_default()
    }

    fn survey(&self, state: &Arc<State>, survey: &Survey) -> Vec<Option<Surveyed>> {
        let disks = self.call(|node| {
            node.plane
                .inspector(node.disks.iter().filter_map(|disk| Some(disk.up?.index)))
        });
        vec![disks.ok().map(|disks| Surveyed::of(survey, state, &disks))]
    }

    fn report(&self, subject: &str, text: String) {
        tracing::warn!(volume = subject, "{text}");
    }
}

impl Node {
    pub(super) fn start_request(
        &self,
        perform: impl FnOnce(&dyn Site) -> Result<serde_json::Value, Failed> + Send + 'static,
        reply: mpsc::Sender<Response>,
    ) {
        let (site, answer) = (Remote(self.sender.clone()), reply.clone());
        let work = move || {
            let result = perform(&site);
            respond(
                &answer,
                result.map_err(|failed| NodeError::Wrong(failed.to_string())),
            );
        };
        if let Err(error) = std::thread::Builder::new().name("snapshot".into()).spawn(work) {
            respond(&reply, Err(NodeError::Thread(error)));
        }
    }

    /// Starts the thread for schedules and expiry. It ends with the node.
    pub(super) fn start_chores(&self) -> Result<(), NodeError> {
        let (site, mut chores) = (Remote(self.sender.clone()), Chores::default());
        let control = self.options.control.iter();
        let mut runs = Runs::new(control.map(|path| ("UNIBODY_CONTROL", path.into())).collect());
        let look = |node: &mut Node| {
            let state = node.control.state();
            (Chores::are_possible(state), Arc::clone(&state.backups))
        };
        let work = move || {
            while let Ok((are_possible, backups)) = site.call(look) {
                if runs.have_work(&backups, true, snapshots::now()) {
                    runs.step(&site, true, snapshots::now());
                }
                if are_possible {
                    chores.run(&site, snapshots::now());
                }
                std::thread::sleep(CHORES_INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("chores".into());
        thread.spawn(work).map(drop).map_err(NodeError::Thread)
    }

    /// Starts the thread for the verification of volumes. It ends with the node.
    pub(super) fn start_keeper(&self) -> Result<(), NodeError> {
        let dir = self.options.state.clone().unwrap_or_else(|| ".".into());
        let site = Remote(self.sender.clone());
        let mut keeper = verify::Keeper::new(self.plane.verifier(), NodeId::LOCAL, &dir);
        let work = move || {
            while let Ok(state) = site.state() {
                keeper.step(&site, &state);
                std::thread::sleep(verify::INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("verify".into());
        thread.spawn(work).map(drop).map_err(NodeError::Thread)
    }

    fn cutting(&mut self, volumes: Vec<Named>, purpose: Purpose) -> Result<Cutting, NodeError> {
        let mut owned = Vec::new();
        for named in volumes {
            self.attach_waiting(&named.name)?;
            let index = self.find_volume(&named.name)?.index;
            let generation = self.control.state().volumes[&named.name].generation;
            owned.push((named, index, generation));
        }
        Ok(Cutting::new(&self.plane, owned, purpose))
    }

    /// Commits a change of snapshots or clones, and follows it. The outer error means that the command may take effect at
    /// the next start.
    fn commit(&mut self, command: &Command) -> Result<Result<(), Refused>, NodeError> {
        if let Command::SetMirror { name, chunks, .. } = command.unbound() {
            return self.set_mirror(name, chunks, command).map(Ok);
        }
        let Command::Snapshots(change) = command else {
            // The node has nothing to follow in a change of backups or of a verification.
            let answer = self.control.execute_all(std::slice::from_ref(command))?.pop();
            return Ok(answer.map_or(Ok(()), |answer| answer.map(drop)));
        };
        if let Err(error) = self.check_commit(change) {
            return Ok(Err(Refused::Conflict(chain(&error))));
        }
        let answer = self.control.execute_all(std::slice::from_ref(command))?.pop();
        if let Some(Err(refused)) = answer {
            return Ok(Err(refused));
        }
        match change {
            SnapshotCommand::Cut {
                purpose: Purpose::Take { .. },
                parts,
                ..
            } => {
                parts
                    .iter()
                    .for_each(|part| self.follow_history(&part.volume.name));
            }
            SnapshotCommand::Cut { parts, .. } => {
                let restarted = parts.iter().map(|part| self.attach_anew(&part.volume.name));
                restarted
                    .collect::<Vec<_>>()
                    .into_iter()
                    .collect::<Result<(), _>>()?;
            }
            SnapshotCommand::MakeImage(volume) => self.attach_anew(&volume.name)?,
            SnapshotCommand::Delete { volume, .. } => self.follow_history(&volume.name),
            SnapshotCommand::Clone { name, base, .. } => {
                self.follow_history(&base.name);
                self.attach_or_retry(name);
            }
            SnapshotCommand::Schedule { .. } | SnapshotCommand::DeleteVolume(_) => {}
        }
        Ok(Ok(()))
    }

    /// Checks what the control state does not know.
    fn check_commit(&mut self, change: &SnapshotCommand) -> Result<(), NodeError> {
        if let SnapshotCommand::Delete { volume, .. } | SnapshotCommand::Clone { base: volume, .. } = change
            && !self.is_current
        {
            // A new configuration number would hide that the state was restored from a backup.
            self.attach_waiting(&volume.name)?;
        }
        match change {
            SnapshotCommand::MakeImage(volume) => self.check_unused(&volume.name),
            SnapshotCommand::Cut {
                purpose: Purpose::Restore { .. },
                parts,
                ..
            } => parts
                .iter()
                .try_for_each(|part| self.check_unused(&part.volume.name)),
            SnapshotCommand::Clone { name, .. } => {
                self.check_growth()?;
                self.skip_known_numbers()?;
                self.volume_number()?;
                // An earlier volume of this name may have had a socket.
                match self.control.state().volumes.contains_key(name) {
                    true => Ok(()),
                    false => self.forget_socket(name),
                }
            }
            _ => Ok(()),
        }
    }

    /// Starts a new owner for a volume whose content or access has changed, and serves it as before.
    fn attach_anew(&mut self, name: &str) -> Result<(), NodeError> {
        let was_served = self
            .volumes
            .find(name)
            .is_some_and(|volume| volume.export.is_some());
        let ended = self.detach(name);
        self.attach_or_retry(name);
        if self.control.state().volumes[name].past.image {
            self.forget_socket(name)?;
        } else if was_served {
            self.serve_as_before(name)?;
        }
        ended
    }

    /// Tells the owner of a volume of its snapshots.
    pub(super) fn follow_history(&self, name: &str) {
        if let (Some(volume), Some(record)) =
            (self.volumes.find(name), self.control.state().volumes.get(name))
        {
            if record.past.unswept.is_some() {
                standing::tell(&self.plane, self.disks.iter(), record, &[0]);
            }
            self.plane.reconfigured(volume.index, record.to_config());
        }
    }

    /// Tells the owners of clones about bases whose replicas have changed.
    pub(super) fn follow_bases(&mut self) {
        let clones = self.volumes.iter().filter(|volume| !volume.bases.is_empty());
        for index in clones.map(|volume| volume.index).collect::<Vec<_>>() {
            self.tell_bases(index);
        }
    }

    pub(super) fn tell_bases(&mut self, index: VolumeIndex) {
        let state = self.control.state();
        if let Some(volume) = self.volumes.get_mut(index)
            && let Some(record) = state.volumes.get(&volume.name)
        {
            let bases = state.base_numbers(record);
            if std::mem::replace(&mut volume.bases, bases.clone()) != bases {
                self.plane.set_bases(index, state.base_configs(record));
            }
        }
    }
}
