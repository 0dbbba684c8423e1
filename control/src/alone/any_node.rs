//! A node by itself as the place of snapshots, clones, backups and verification. Their requests wait for disks, so they
//! run on other threads, and send each of their steps to the agent's.

use std::sync::Arc;

use unibody_client::snapshots::Survey;
use unibody_client::text::chain;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Command, Disk, LayoutCommand, Named, NodeId, Purpose, Refused, SnapshotCommand, State};

use super::{Alone, Handle};
use crate::error::NodeError;
use crate::spawn::spawn;
use crate::state_store::file::ExecuteError;
use crate::volumes::backups::{Scheduler, Servers};
use crate::volumes::snapshots::{self, CHORES_INTERVAL, Chores, Cutting, Surveyed};
use crate::volumes::verify;
use crate::volumes::{AnyNode, Failed};

impl From<NodeError> for Failed {
    fn from(error: NodeError) -> Self {
        Failed::Other(chain(&error).into())
    }
}

impl AnyNode for Handle {
    fn state(&self) -> Result<Arc<State>, Failed> {
        Ok(self.call(|node| Ok(node.state()))?)
    }

    fn commit(&self, command: Command) -> Result<(), Failed> {
        Ok(self.call(move |node| node.commit(&command))??)
    }

    fn cut(&self, volumes: &[Named], purpose: &Purpose) -> Result<(), Failed> {
        let (volumes, purpose) = (volumes.to_vec(), purpose.clone());
        let cutting = self.call(move |node| node.cutting(volumes, purpose))?;
        let commit = |command| {
            self.call(move |node| node.commit(&command))
                .map_err(|error| chain(&error))
        };
        cutting.run(commit).map_err(Failed::Other)
    }

    fn delete_volume(&self, volume: &Named) -> Result<(), Failed> {
        let name = volume.name.clone();
        let command = Command::Snapshots(SnapshotCommand::DeleteVolume(volume.clone()));
        Ok(self.call(move |node| node.delete_by(&name, &command))?)
    }

    fn plan(
        &self,
        _: &Arc<State>,
        count: u32,
        copies: u32,
        class: Option<&str>,
        _: Option<NodeId>,
    ) -> Result<Vec<Vec<DiskUuid>>, Failed> {
        let class = class.map(str::to_owned);
        Ok(self.call(move |node| node.plan(count, copies, class.as_deref()))?)
    }

    fn fills(&self, _: &Arc<State>) -> Vec<(Disk, u64)> {
        let fills = self.call(|node| Ok(snapshots::fills(&node.agent.status_of_disks().disks)));
        fills.unwrap_or_default()
    }

    fn survey(&self, state: &Arc<State>, survey: &Survey) -> Vec<Option<Surveyed>> {
        let disks = self.call(|node| {
            let in_service = node.agent.disks.in_service();
            Ok(node
                .agent
                .context
                .plane
                .inspector(in_service.iter().map(|up| up.index)))
        });
        vec![disks.ok().map(|disks| Surveyed::of(survey, state, &disks))]
    }

    fn report(&self, subject: &str, text: String) {
        tracing::warn!(volume = subject, "{text}");
    }
}

impl Alone {
    /// Starts the thread for schedules and expiry. It ends with the node.
    pub(super) fn start_chores(&self) -> std::io::Result<()> {
        let (any_node, mut chores) = (self.handle.clone(), Chores::default());
        let control = self.options.control.iter();
        let servers = Servers::Alone(control.map(|path| ("UNIBODY_CONTROL", path.into())).collect());
        let mut scheduler = Scheduler::default();
        spawn("chores", move || {
            while let Ok(state) = any_node.state() {
                let now = crate::clock::now();
                let (are_possible, has_backups) =
                    (Chores::are_possible(&state), scheduler.has_work(&state, now));
                // A commit would have to copy a state that is still in use.
                drop(state);
                if has_backups {
                    scheduler.round(&any_node, &servers, now).ok();
                }
                if are_possible {
                    chores.run(&any_node);
                }
                std::thread::sleep(CHORES_INTERVAL);
            }
        })
    }

    /// Starts the thread for the verification of volumes. It ends with the node.
    pub(super) fn start_keeper(&self) -> std::io::Result<()> {
        let dir = self.options.state.clone().unwrap_or_else(|| ".".into());
        let any_node = self.handle.clone();
        let mut keeper = verify::Keeper::new(self.agent.context.plane.verifier(), NodeId::LOCAL, &dir);
        spawn("verify", move || {
            while let Ok(state) = any_node.state() {
                keeper.step(&any_node, &state);
                std::thread::sleep(verify::INTERVAL);
            }
        })
    }

    fn cutting(&mut self, volumes: Vec<Named>, purpose: Purpose) -> Result<Cutting, NodeError> {
        let mut owned = Vec::new();
        for named in volumes {
            self.check_attached(&named.name)?;
            let found = self.agent.volumes.owned(&named);
            let (index, generation) = found.ok_or_else(|| Refused::NoVolume(named.name.clone()))?;
            owned.push((named, index, generation));
        }
        Ok(Cutting::new(&self.agent.context.plane, owned, purpose))
    }

    /// Commits a change, and lets the agent follow. The outer error means that the command may have taken effect.
    fn commit(&mut self, command: &Command) -> Result<Result<(), Refused>, NodeError> {
        let ended = match self.check_commit(command) {
            Ok(ended) => ended,
            Err(error) => return Ok(Err(Refused::Conflict(chain(&error)))),
        };
        match self.store.execute(command) {
            Err(ExecuteError::Refused(refused)) => return Ok(Err(refused)),
            outcome => outcome?,
        };
        let mut forgotten = Ok(());
        if let Command::Snapshots(SnapshotCommand::MakeImage(Named { name, .. })) = command {
            self.agent.volumes.stop_serving(&self.agent.context, name);
            self.unserved.remove(name);
            forgotten = self.agent.disks.places.save_volume(name, None);
        }
        match ended.is_empty() {
            true => _ = self.settle(),
            false => self.wait_for_end(&ended.join(", "))?,
        }
        Ok(Ok(forgotten?))
    }

    /// Checks what the control state does not know. Returns the volumes that get new owners by the command.
    fn check_commit<'a>(&mut self, command: &'a Command) -> Result<Vec<&'a str>, NodeError> {
        let mut ended = Vec::new();
        match command.unbound() {
            Command::SetMirror { name, chunks, .. } => {
                self.check_mirrored(chunks)?;
                self.check_attached(name)?;
            }
            Command::Salvage(volume, _) => self.check_attached(&volume.name)?,
            Command::Layout(LayoutCommand::Set { volume, layout }) => {
                self.check_coded(layout)?;
                self.check_attached(&volume.name)?;
            }
            Command::Snapshots(SnapshotCommand::MakeImage(volume)) => ended.push(&*volume.name),
            Command::Snapshots(SnapshotCommand::Cut {
                purpose: Purpose::Restore { .. },
                parts,
                ..
            }) => ended.extend(parts.iter().map(|part| &*part.volume.name)),
            // A new configuration number would hide that the state was restored from a backup.
            Command::Snapshots(SnapshotCommand::Delete { volume, .. })
                if !self.agent.disks.has_caught_up() =>
            {
                self.check_attached(&volume.name)?;
            }
            Command::Snapshots(SnapshotCommand::Clone { name, .. }) => {
                self.check_growth()?;
                self.check_room()?;
                // An earlier volume of this name may have had a socket.
                if !self.state().volumes.contains_key(name) {
                    self.agent.disks.places.save_volume(name, None)?;
                }
            }
            _ => {}
        }
        ended.iter().try_for_each(|name| self.check_unused(name))?;
        Ok(ended)
    }
}
