//! Held exports: their front ends are connected before their volumes are attached here.
//!
//! Invariant: such an export gets its volume only if that has the same instance and access. Otherwise it ends, so that a
//! guest never goes on with contents that may have lost its writes.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use unibody_client::text::chain;
use unibody_dataplane::frontend::{DeviceConfig, Export, Handle, SavedExport};
use unibody_dataplane::plane::VOLUMES_MAX;
use unibody_state::{NodeId, State, Volume};

use super::Volumes;
use super::attachment::{Attachment, DetachAction};
use super::exports::{DEVICE, Sessions};
use crate::agent::context::Context;

/// An export without a volume.
pub(super) struct HeldExport {
    export: Export,
    sessions: Arc<Sessions>,
    /// It comes from the last process, and is released as soon as it has its volume. Otherwise a move releases it.
    is_inherited: bool,
}

impl HeldExport {
    /// Whether a guest runs, and waits for the volume.
    pub(super) fn has_waiting_guest(&self) -> bool {
        self.is_inherited && self.export.connected()
    }

    /// Becomes the export of a volume, if it fits.
    pub(super) fn join(self, attachment: &mut Attachment, record: &Volume) -> bool {
        let config = self.export.handle().config();
        // The guest may have a read-only disk that an edit has taken from its definition.
        let is_same = config.instance == attachment.instance.unwrap_or(record.instance);
        attachment.access.is_read_only |= is_same && !self.is_inherited && config.read_only;
        if !is_same || config.read_only != attachment.access.is_read_only {
            return false;
        }
        attachment.access.serial = config.serial;
        self.sessions.volume.get_or_init(|| attachment.index);
        if config.capacity_bytes != record.size {
            self.export.resize(record.size);
        }
        if self.is_inherited {
            self.export.handle().release();
        }
        attachment.export = Some(self.export);
        true
    }
}

impl Volumes {
    pub(super) fn follow_settings(&self, context: &Context, state: &State) {
        let has_moves = !context.is_alone();
        self.sessions.has_moves.store(has_moves, Ordering::Relaxed);
        let keeps_snapshots = &context.plane.pressure().keeps_snapshots;
        keeps_snapshots.store(!state.deletes_snapshots_early(), Ordering::Relaxed);
        if let Some(host) = context.host.as_ref().filter(|_| has_moves) {
            host.give_users();
        }
    }

    /// The export of a volume that is served here, and the volume's generation.
    pub(crate) fn handle(&self, name: &str) -> Option<(Handle, u32)> {
        let attachment = self.attachments.find(name)?;
        Some((attachment.export.as_ref()?.handle(), attachment.generation))
    }

    /// The instance that a client of a volume's socket gets, also from a held export.
    pub(crate) fn instance(&self, name: &str) -> Option<u128> {
        let held = || Some(self.held_exports.get(name)?.export.handle());
        Some(
            self.handle(name)
                .map(|(handle, _)| handle)
                .or_else(held)?
                .config()
                .instance,
        )
    }

    /// The exports of all volumes that are served here.
    pub(crate) fn handles(&self) -> Vec<Handle> {
        self.attachments
            .iter()
            .filter_map(|attachment| Some(attachment.export.as_ref()?.handle()))
            .collect()
    }

    /// The first of these volumes that has a chunk which cannot be read or written here.
    pub(crate) fn unavailable(&self, names: &[String]) -> Option<String> {
        let served = self.fully_served(&self.sessions.plane.status());
        let is_served = |name| {
            self.attachments
                .find(name)
                .is_some_and(|attachment| served.contains(&attachment.id))
        };
        names.iter().find(|name| !is_served(name)).cloned()
    }

    /// Makes an export for a volume of a VM that arrives, and returns its socket. `None` while the volume's last stay on
    /// this node has not ended.
    pub(crate) fn hold_export(
        &mut self,
        config: DeviceConfig,
        write_back: bool,
    ) -> Result<Option<PathBuf>, String> {
        let name = config.name.clone();
        let Some(served) = self
            .served(&name)
            .filter(|_| self.attachments.find(&name).is_none())
        else {
            return Ok(None);
        };
        if self.attachments.len() + self.lingering.len() + self.held_exports.len() >= VOLUMES_MAX {
            return Err(format!("a node has at most {VOLUMES_MAX} volumes"));
        }
        self.held_exports.remove(&name);
        let sessions = Arc::new(self.sessions.clone());
        let export =
            Export::held(DEVICE, config, &served.socket, sessions.clone()).map_err(|error| chain(&error))?;
        export.handle().inherit_write_back(write_back);
        self.held_exports.insert(
            name,
            HeldExport {
                export,
                sessions,
                is_inherited: false,
            },
        );
        Ok(Some(served.socket))
    }

    /// Keeps a volume here for a guest that is about to leave, until [`Volumes::end_move`].
    pub(crate) fn keep_for_move(&mut self, name: &str) {
        if let Some(attachment) = self.attachments.find_mut(name) {
            attachment.is_moving = true;
            attachment
                .export
                .iter()
                .for_each(|export| export.handle().set_moving(true));
        }
    }

    /// Ends what a move has done to the export of a volume. The caller has killed a VMM that must not use it.
    pub(crate) fn end_move(&mut self, state: &State, me: NodeId, name: &str) {
        self.held_exports.remove(name);
        if let Some(attachment) = self.attachments.find_mut(name) {
            attachment.is_moving = false;
        }
        // The lease would let a client read old data from a volume that has left.
        let is_here = |generation| {
            state
                .volumes
                .get(name)
                .is_some_and(|volume| volume.owner == Some(me) && volume.generation <= generation + 1)
        };
        if let Some((handle, _)) = self.handle(name).filter(|(_, generation)| is_here(*generation)) {
            handle.set_moving(false);
            handle.release();
        }
    }

    /// Saves all exports, which are held and still, and begins to detach the volumes. This node stays their owner.
    pub(crate) fn bequeath(&mut self, context: &Context, fds: &mut Vec<OwnedFd>) -> Vec<SavedExport> {
        let (mut saved, mut indices) = (Vec::new(), Vec::new());
        for Attachment {
            name, index, export, ..
        } in self.attachments.iter()
        {
            indices.push(*index);
            match export.as_ref().map(|export| export.save(fds)).transpose() {
                Ok(export) => saved.extend(export),
                Err(error) => tracing::warn!(
                    volume = name,
                    "volume {name}: its guest has to connect again: {error}"
                ),
            }
        }
        for index in indices {
            self.begin_detach(context, index, DetachAction::Nothing);
        }
        saved
    }

    /// Continues the exports of the last process.
    pub(crate) fn inherit(&mut self, exports: &[SavedExport], fds: &[OwnedFd]) {
        for saved in exports {
            let (name, sessions) = (saved.config.name.clone(), Arc::new(self.sessions.clone()));
            match Export::restore(DEVICE, saved, fds, sessions.clone()) {
                Ok(export) => drop(self.held_exports.insert(
                    name,
                    HeldExport {
                        export,
                        sessions,
                        is_inherited: true,
                    },
                )),
                Err(error) => tracing::warn!(
                    volume = name,
                    "volume {name}: its guest has to connect again: {error}"
                ),
            }
        }
    }

    /// Ends the inherited exports whose volumes have left this node. Returns whether a guest waits for one of the others.
    pub(crate) fn has_waiting_guests(&mut self, state: &State, me: NodeId) -> bool {
        let is_owned = |name: &str| {
            state
                .volumes
                .get(name)
                .is_some_and(|volume| volume.owner == Some(me))
        };
        self.held_exports
            .retain(|name, held| !held.is_inherited || is_owned(name));
        self.held_exports.values().any(HeldExport::has_waiting_guest)
    }
}
