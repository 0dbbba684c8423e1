//! The controller of the volumes that this node owns. It attaches, serves and detaches them.
//!
//! If the control state names this node as the owner, that may refer to an earlier process of the node. So before this
//! process serves such a volume, it attaches the volume under the next generation.
//!
//! In a cluster a volume is served at `volumes/NAME.sock` in the node's directory, mode 0600, from the end of its
//! attachment until its detachment begins. A node by itself owns all volumes, since only attached ones are repaired, and
//! serves those for which a socket was chosen. It does so at once, even while a volume waits for a disk.
//!
//! * `attachment`: one volume; `slots`: the table of all; `exports`: their sessions in the data plane; `sockets`: where
//! * `owner`: the events and proposals of their owners in the data plane; `instance`: when guests must not continue
//! * `held_exports`: exports that are there before their volumes, for a VM that arrives or after a restart in place
//! * `avoid`: does without disks behind a bad link; `queries`: what others ask about the volumes

mod attachment;
mod avoid;
mod exports;
mod held_exports;
mod instance;
mod owner;
mod queries;
mod slots;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use attachment::{Access, Attachment, DetachAction, Renewal, Stage, is_newer, next_detachment};
use exports::Sessions;
use held_exports::HeldExport;
use slots::Slots;
use unibody_client::text::chain;
use unibody_dataplane::frontend::Export;
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::plane::{DiskUp, Plane, VOLUMES_MAX, VolumeIndex};
use unibody_state::{Applied, Changed, Command, Drill, Node, NodeId, Refused, State, Volume};

use super::context::Context;
use super::disks::{Disks, Served};
use super::input::Input;
use crate::error::NodeError;
use crate::random::random;

/// How long a node that is drained or in maintenance keeps a volume that it has got meanwhile. It gets such a
/// volume only if no other node can take it.
const KEEP_WHILE_DRAINED: Duration = Duration::from_secs(60);

/// The volumes that are attached to this node, and those that are being attached or detached.
pub(crate) struct Volumes {
    /// The pattern for those of each export.
    sessions: Sessions,
    /// Exports that wait for their volumes.
    held_exports: BTreeMap<String, HeldExport>,
    /// The directory of all sockets, in a cluster.
    dir: Option<PathBuf>,
    /// How the volumes of a node by itself are served.
    chosen: BTreeMap<String, Served>,
    attachments: Slots<Attachment>,
    /// The identity of each attachment, and the new name of its volume if that waits for the attachment to end.
    successors: BTreeMap<u32, Option<String>>,
    /// Numbers of detached volumes that cannot be used again yet. The receiver is disconnected once the last disk has
    /// finished its I/O for the volume. If a disk hangs, that may never happen.
    lingering: BTreeMap<VolumeIndex, mpsc::Receiver<()>>,
    /// Volumes with a proposal to attach or detach them whose outcome is not known yet.
    undecided: BTreeSet<String>,
    /// Volumes that have changed on this node since they were last reconciled.
    changed: BTreeSet<String>,
    /// Volumes whose next step depends on time or on a guest's connection. They are compared at every tick.
    polled: BTreeSet<String>,
    /// Volumes that a VM makes read-only, or gives a serial number. They are compared whenever a VM changes, since it may have given one up.
    restricted: BTreeSet<String>,
    /// Volumes that the state refuses to give another owner, and why.
    refused: BTreeMap<String, String>,
    /// The node has as many volumes as it can have, and the state gives it more.
    is_full: bool,
    /// How far the regular comparison of all volumes has come: the last compared name of the attached volumes, and that
    /// of the volumes in the state.
    last_compared: (String, String),
    /// The record of the last drill, as it was last seen.
    drill: Option<Drill>,
    /// The nodes with a bad link to this one.
    avoided: BTreeSet<NodeId>,
    /// [`State::serves_volumes`], as it was last seen.
    may_serve: bool,
    /// Each record of damage that is not decided yet holds a copy of this.
    reports: Arc<()>,
}

/// Number of ticks in which every volume is compared with the state once, even without a change.
pub(crate) const TICKS_PER_ROUND: usize = 64;

impl Volumes {
    pub(crate) fn new(plane: Arc<Plane>, dir: Option<PathBuf>) -> Self {
        Volumes {
            sessions: Sessions {
                plane,
                has_moves: Arc::default(),
                volume: Default::default(),
            },
            held_exports: BTreeMap::new(),
            dir,
            chosen: BTreeMap::new(),
            attachments: Slots::default(),
            successors: BTreeMap::new(),
            lingering: BTreeMap::new(),
            undecided: BTreeSet::new(),
            changed: BTreeSet::new(),
            polled: BTreeSet::new(),
            restricted: BTreeSet::new(),
            refused: BTreeMap::new(),
            is_full: false,
            last_compared: Default::default(),
            drill: None,
            avoided: BTreeSet::new(),
            may_serve: true,
            reports: Arc::default(),
        }
    }

    /// Returns an attachment that is about to change, and marks its volume for the next reconciliation.
    fn attachment_to_change(&mut self, index: VolumeIndex) -> Option<&mut Attachment> {
        let attachment = self.attachments.get_mut(index)?;
        if !self.changed.contains(&attachment.name) {
            self.changed.insert(attachment.name.clone());
        }
        Some(attachment)
    }

    /// Has the next reconciliation compare the volumes that wait for something, without waiting for a tick.
    pub(super) fn compare_polled(&mut self) {
        self.changed.append(&mut self.polled);
    }

    /// Reconciles the volumes that have changed on this node or in the state. `changes`: what has changed in the state,
    /// or `None` if everything may have changed. With `tick`, also the volumes whose next step depends on time, and a
    /// part of all others. Returns whether this node now serves another volume.
    pub(super) fn reconcile(
        &mut self,
        context: &Context,
        state: &State,
        disks: &Disks,
        changes: Option<&Changed>,
        tick: bool,
    ) -> bool {
        self.follow_settings(context, state);
        if tick {
            let exports = self
                .attachments
                .iter()
                .filter_map(|attachment| attachment.export.as_ref());
            exports.for_each(Export::look);
            self.lingering.retain(|_, gone| is_in_use(gone));
        }
        let drained = state
            .nodes
            .get(&context.me)
            .is_some_and(|node| node.is_vacating());
        let mut served = false;
        for name in self.names_to_compare(context.me, state, changes, tick, drained) {
            match self.attachments.index_of(&name) {
                Some(index) => {
                    let user = state.node_using(&name);
                    served |= self.compare(context, state, index, user, drained);
                    if let Some(export) = self.attachments.get(index).and_then(|one| one.export.as_ref()) {
                        export.shared().set_has_guest(user == Some(context.me));
                    }
                }
                None => self.attach(context, state, disks, name),
            }
        }
        served
    }

    /// The names of the volumes that are to be compared now.
    pub(crate) fn names_to_compare(
        &mut self,
        me: NodeId,
        state: &State,
        changes: Option<&Changed>,
        tick: bool,
        drained: bool,
    ) -> BTreeSet<String> {
        let mut names = std::mem::take(&mut self.changed);
        let mut all = self.is_full && self.has_room();
        all |= std::mem::replace(&mut self.may_serve, state.serves_volumes()) != self.may_serve;
        match changes {
            Some(changes) => {
                names.extend(changes.volumes.iter().cloned());
                let bases = changes.volumes.iter().filter_map(|name| state.volumes.get(name));
                let bases: BTreeMap<_, _> = bases
                    .filter(|base| base.past.has_clones())
                    .map(|base| (base.id, base.config))
                    .collect();
                if !bases.is_empty() {
                    let is_outdated =
                        |&(id, told): &(u32, u32)| bases.get(&id).is_some_and(|&config| config != told);
                    let clones = self
                        .attachments
                        .iter()
                        .filter(|clone| clone.bases.iter().any(is_outdated));
                    names.extend(clones.map(|clone| clone.name.clone()));
                }
                let vms = changes.vms.iter().filter_map(|name| state.vms.get(name));
                names.extend(vms.flat_map(|vm| vm.spec.volumes.iter().cloned()));
                if !changes.vms.is_empty() {
                    names.append(&mut self.restricted);
                }
                // A node that is being drained releases a volume as soon as no VM uses it.
                all |= changes.nodes.contains(&me) || drained && !changes.vms.is_empty();
            }
            None => all = true,
        }
        if self.drill != state.drill {
            let drills = [
                std::mem::replace(&mut self.drill, state.drill.clone()),
                state.drill.clone(),
            ];
            let is_in = |id: u32| {
                drills
                    .iter()
                    .flatten()
                    .any(|drill| drill.volume == id || drill.others.contains(&id))
            };
            let included = self
                .attachments
                .iter()
                .filter(|attachment| is_in(attachment.id.0));
            names.extend(included.map(|attachment| attachment.name.clone()));
        }
        if tick {
            names.append(&mut self.polled);
            let part = state.volumes.len().max(self.attachments.len()) / TICKS_PER_ROUND + 1;
            let attached: Vec<String> = self
                .attachments
                .after(&self.last_compared.0)
                .take(part)
                .cloned()
                .collect();
            let known = state.volumes.after(&*self.last_compared.1).take(part);
            let known: Vec<String> = known.map(|(name, _)| name.clone()).collect();
            let last = |names: &[String]| names.last().cloned().unwrap_or_default();
            self.last_compared = (last(&attached), last(&known));
            names.extend(attached.into_iter().chain(known));
        }
        if all {
            self.is_full = false;
            names.extend(self.attachments.iter().map(|attachment| attachment.name.clone()));
            let ours = state.volumes.iter();
            let ours = ours.filter(|(_, record)| is_given_to(record, me));
            names.extend(ours.map(|(name, _)| name.clone()));
        }
        names
    }

    /// Whether the node can attach another volume. This is checked before each attempt, because an attempt uses up a
    /// generation even if it fails.
    pub(crate) fn has_room(&self) -> bool {
        self.attachments.len() + self.undecided.len() + self.lingering.len() < VOLUMES_MAX
    }

    /// Proposes to attach a volume whose owner is this node according to the state.
    fn attach(&mut self, context: &Context, state: &State, disks: &Disks, name: String) {
        let record = state.volumes.get(&name);
        let Some(record) = record.filter(|record| is_given_to(record, context.me)) else {
            self.refused.remove(&name);
            return;
        };
        if self.undecided.contains(&name) {
            return;
        }
        if let Some(successor) = self.successors.get_mut(&record.id) {
            *successor = Some(name);
            return;
        }
        if disks.holds_back(&name) {
            self.polled.insert(name);
            return;
        }
        if !state.serves_volumes() {
            self.undecided.insert(name.clone());
            let release = Command::Release {
                name: name.clone(),
                node: context.me,
                generation: record.generation,
            };
            return context.propose(release.of(VolumeId(record.id)), move |outcome| {
                Input::AttachDecided(name, outcome.map(|_| Applied::Done))
            });
        }
        if !self.has_room() {
            self.is_full = true;
            return;
        }
        self.undecided.insert(name.clone());
        if context.is_alone() && instance::may_have_lost_writes(state, disks, record) {
            let (name, instance) = (name.clone(), random());
            context.propose(Command::Renew { name, instance }, |_| Input::Changed);
        }
        let command = Command::Attach {
            name: name.clone(),
            node: context.me,
            generation: record.generation,
        };
        let command = command.of(VolumeId(record.id));
        context.propose(command, move |outcome| Input::AttachDecided(name, outcome));
    }

    /// Compares an attached volume with the state, and takes the next step. `user`: the node of the VM that uses the
    /// volume. Returns whether this call has started to serve the volume.
    fn compare(
        &mut self,
        context: &Context,
        state: &State,
        index: VolumeIndex,
        user: Option<NodeId>,
        drained: bool,
    ) -> bool {
        let Some(attachment) = self.attachments.get_mut(index) else {
            return false;
        };
        let record = state
            .volumes
            .get(&attachment.name)
            .filter(|record| record.id == attachment.id.0);
        let owned = record.filter(|record| record.owner == Some(context.me));
        if attachment.renewal != Renewal::No
            && owned.is_some_and(|record| record.generation == attachment.generation + 1)
        {
            // This node has proposed the next generation itself, and the outcome will arrive soon.
            return false;
        }
        let Some(record) = owned.filter(|record| record.generation == attachment.generation) else {
            // The data plane is told of the new owner, so that no request here waits for replicas that only accept the
            // new owner.
            if let Some(record) =
                record.filter(|record| is_newer(attachment.superseded_by, record.generation))
            {
                attachment.superseded_by = Some(record.generation);
                context.plane.disowned(index, record.to_config());
            }
            if record.is_none() && context.is_alone() {
                // A new volume of this name has another socket, and need not wait for I/O that hangs.
                let name = attachment.name.clone();
                self.chosen.remove(&name);
                self.attachments.forget_name(&name);
            }
            self.begin_detach(context, index, DetachAction::Nothing);
            return false;
        };
        if record.config > attachment.config {
            attachment.config = record.config;
            context.plane.reconfigured(attachment.index, record.to_config());
        }
        attachment.follow_cuts(context, state, record, &self.avoided);
        attachment.date_copies(context, record);
        attachment.follow_bases(context, state, record);
        if std::mem::replace(&mut attachment.limit, record.limit) != record.limit {
            context.plane.set_limit(attachment.index, record.limit);
        }
        if !state.serves_volumes() {
            self.begin_detach(context, index, DetachAction::Release);
            return false;
        }
        if attachment.stage != Stage::Attached {
            return false;
        }
        if let Some(after) = next_detachment(user, context.me, drained) {
            let is_kept = attachment.kept_until.is_some_and(|until| Instant::now() < until);
            let waits = is_kept && after == DetachAction::Release;
            let has_guest = || {
                user.is_none()
                    && context
                        .host
                        .as_ref()
                        .is_some_and(|host| host.guest_with(&attachment.name).is_some())
            };
            if !waits && !attachment.is_in_use() && !has_guest() {
                self.begin_detach(context, index, after);
                return false;
            }
            self.polled.insert(attachment.name.clone());
        }
        let is_read_only = record.read_only
            || self
                .chosen
                .get(&attachment.name)
                .is_some_and(|served| served.read_only);
        if !attachment.update_access(context, state, is_read_only) {
            // This node stays the owner, and attaches the volume again.
            self.begin_detach(context, index, DetachAction::Nothing);
            return false;
        }
        if attachment.access.is_outdated {
            self.polled.insert(attachment.name.clone());
        }
        if attachment.access.is_read_only != record.read_only || attachment.access.serial.is_some() {
            self.restricted.insert(attachment.name.clone());
        }
        if record.size > attachment.size {
            attachment.size = record.size;
            if let Some(export) = &attachment.export {
                export.resize(record.size);
            }
        }
        if attachment.export.is_some() || record.past.kept {
            return false;
        }
        self.export(context, state, index, record)
    }

    /// Gives an attached volume its export. Returns whether it has one now.
    fn export(
        &mut self,
        context: &Context,
        state: &State,
        index: VolumeIndex,
        record: &unibody_state::Volume,
    ) -> bool {
        let Some(attachment) = self.attachments.get_mut(index) else {
            return false;
        };
        let name = attachment.name.clone();
        if self
            .held_exports
            .remove(&name)
            .is_some_and(|held| held.join(attachment, record))
        {
            return true;
        }
        let (Some(served), Some(attachment)) = (self.served(&name), self.attachments.get_mut(index)) else {
            return false;
        };
        if let Err(error) = attachment.serve(record, &served, &self.sessions) {
            if attachment.failure.replace(chain(&error)).is_none() {
                tracing::error!(volume = name, "{}", chain(&error));
            }
            self.polled.insert(name);
        } else if let Some(host) = &context.host
            && let Some(vm) = state
                .vm_using(&name)
                .map(str::to_owned)
                .or_else(|| host.guest_with(&name))
        {
            // The next listing of the VMs tries again, and reports a failure.
            host.renew_sockets(&vm, &name).ok();
        } else if context.is_alone() {
            sockets::renew_link(&name, &served);
        }
        attachment.export.is_some()
    }

    /// Handles the outcome of a proposal to attach or detach a volume. If this node is now the owner, starts the owner
    /// in the data plane.
    pub(super) fn attach_decided(
        &mut self,
        context: &Context,
        name: &str,
        outcome: Result<Applied, Refused>,
        ups: Vec<DiskUp>,
    ) {
        self.undecided.remove(name);
        if let Err(refused @ Refused::Generations(_)) = &outcome {
            // Asking again at once would not help.
            self.refused.insert(name.to_owned(), refused.to_string());
            self.polled.insert(name.to_owned());
            return;
        }
        self.changed.insert(name.to_owned());
        // If the proposal was refused, another node is the owner, and the state says which.
        let Ok(Applied::Volume(config)) = outcome else {
            return;
        };
        let view = context.store.view();
        let record = view.state.volumes.get(name);
        // The volume may have got another owner since. The other nodes then rely on this node not using it.
        let is_current = record.is_some_and(|record| {
            (record.id, record.owner, record.generation)
                == (config.id.0, Some(context.me), config.generation.0)
        });
        if !is_current || self.attachments.index_of(name).is_some() {
            return;
        }
        let lingers = |index| self.lingering.get(&index).is_some_and(is_in_use);
        let Some(index) = self.attachments.free(lingers) else {
            tracing::error!(
                volume = name,
                "volume {name} is not served: a node has at most {VOLUMES_MAX} volumes"
            );
            return;
        };
        self.lingering.remove(&index);
        let drained = |node: &Node| node.is_vacating().then(|| Instant::now() + KEEP_WHILE_DRAINED);
        let kept_until = view.state.nodes.get(&context.me).and_then(drained);
        let attachment = Attachment {
            name: name.to_owned(),
            id: config.id,
            index,
            generation: config.generation.0,
            first_generation: config.generation.0,
            config: config.config,
            dated: 0,
            size: config.size,
            stage: if context.is_alone() {
                Stage::Attached
            } else {
                Stage::Attaching
            },
            began: Instant::now(),
            kept_until,
            instance: None,
            renewal: Renewal::No,
            superseded_by: None,
            owner_ended: false,
            export: None,
            access: Access::default(),
            drill: None,
            is_avoiding: false,
            lacking: 0,
            bases: Vec::new(),
            limit: Default::default(),
            failure: None,
            is_moving: false,
        };
        self.successors.insert(config.id.0, None);
        self.attachments.insert(index, name.to_owned(), attachment);
        tracing::debug!(
            volume = name,
            generation = config.generation.0,
            "volume {name} is attached"
        );
        context.plane.add_volume(index, *config, ups);
        // Not after a move: its source has not flushed, so the seal of a healthy disk may take long.
        if self
            .held_exports
            .get(name)
            .is_some_and(HeldExport::has_waiting_guest)
        {
            context.plane.hurry(index);
        }
    }

    /// Detaches a volume on request of an operator or of another node. `to`: the next owner, or `None` for any node.
    /// Returns false if the volume is not attached to this node.
    pub(crate) fn detach(
        &mut self,
        context: &Context,
        name: &str,
        to: Option<NodeId>,
    ) -> Result<bool, NodeError> {
        let Some(attachment) = self.attachments.find(name) else {
            return Ok(false);
        };
        if attachment.is_in_use() {
            return Err(NodeError::Wrong(format!(
                "volume {name} is in use by a VM on this node: stop the VM first"
            )));
        }
        let index = attachment.index;
        self.begin_detach(
            context,
            index,
            to.map_or(DetachAction::Release, DetachAction::HandOver),
        );
        Ok(true)
    }

    /// Begins to detach all volumes, because the node is shutting down. In a cluster other nodes can then take them.
    pub(super) fn detach_all(&mut self, context: &Context) {
        let after = if context.is_alone() {
            DetachAction::Nothing
        } else {
            DetachAction::Release
        };
        let all: Vec<_> = self
            .attachments
            .iter()
            .map(|attachment| attachment.index)
            .collect();
        for index in all {
            self.begin_detach(context, index, after);
        }
    }

    /// Begins to detach a volume: first its sessions end, then its owner in the data plane. [`Input::OwnerEnded`]
    /// reports that both have ended. `after`: what happens then.
    fn begin_detach(&mut self, context: &Context, index: VolumeIndex, after: DetachAction) {
        let Some(attachment) = self.attachments.get_mut(index) else {
            return;
        };
        if let Stage::Detaching(before) = &mut attachment.stage {
            // If another node already owns the volume, there is nothing to hand over any more.
            if after == DetachAction::Nothing {
                *before = after;
            }
            return;
        }
        attachment.stage = Stage::Detaching(after);
        tracing::debug!(
            volume = attachment.name,
            "volume {} is being detached: {after:?}",
            attachment.name
        );
        let inputs = context.inputs.clone();
        let remove = context.plane.removal(index, move |gone| {
            // Sending fails only if the agent has ended.
            inputs.send(Input::OwnerEnded(index, gone)).ok();
        });
        match attachment.export.take() {
            // The session first takes back its queues. The agent does not wait for that, because I/O in flight may need
            // the outcomes of proposals.
            Some(export) => export.end(remove),
            None => remove(),
        }
    }

    /// Handles the end of the owner of a volume. `gone` is disconnected when the last disk has finished its I/O for the
    /// volume, so that the volume's number can be used again.
    pub(super) fn owner_ended(&mut self, context: &Context, index: VolumeIndex, gone: mpsc::Receiver<()>) {
        self.lingering.insert(index, gone);
        self.finish_detach(context, index);
    }

    /// Forgets an attachment whose owner has ended, and proposes the next owner, if there is one to propose.
    fn finish_detach(&mut self, context: &Context, index: VolumeIndex) {
        // While a renewal of the generation is in flight, the detachment has to wait. A proposal that names the old
        // generation would be refused if the renewal is committed first, and the volume would stay at this node.
        if let Some(attachment) = self
            .attachment_to_change(index)
            .filter(|attachment| attachment.renewal != Renewal::No)
        {
            attachment.owner_ended = true;
            return;
        }
        let Some(name) = self
            .attachments
            .get(index)
            .map(|attachment| attachment.name.clone())
        else {
            return;
        };
        let Some(attachment) = self.attachments.remove(index, &name) else {
            return;
        };
        let (name, id, generation) = (attachment.name, attachment.id, attachment.generation);
        self.changed.extend(self.successors.remove(&id.0).flatten());
        let command = match attachment.stage {
            Stage::Detaching(DetachAction::Release) => Command::Release {
                name,
                node: context.me,
                generation,
            },
            Stage::Detaching(DetachAction::HandOver(to)) => Command::Handover { name, generation, to },
            _ => return,
        };
        // Until this proposal is decided, the state still names this node as the owner. The node must not attach the
        // volume again in the meantime.
        let name = command.volume().unwrap_or_default().to_owned();
        self.undecided.insert(name.clone());
        context.propose(command.of(id), move |outcome| {
            Input::AttachDecided(name, outcome.map(|_| Applied::Done))
        });
    }
}

/// Whether the state gives a volume to this node. No leader does that for a node by itself.
fn is_given_to(record: &Volume, me: NodeId) -> bool {
    record.owner.unwrap_or(NodeId::LOCAL) == me
}

/// Whether a disk still has I/O for a volume that was detached.
fn is_in_use(gone: &mpsc::Receiver<()>) -> bool {
    gone.try_recv() == Err(mpsc::TryRecvError::Empty)
}
