//! The controller of the volumes that this node owns. It attaches, serves and detaches them.
//!
//! If the control state names this node as the owner, that may refer to an earlier process of the node. So before this
//! process serves such a volume, it attaches the volume under the next generation.
//!
//! A volume is served at `volumes/NAME.sock` in the node's directory, mode 0600, from the end of its attachment until
//! its detachment begins.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unibody_dataplane::config::{Outcome, Proposal};
use unibody_dataplane::frontend::Export;
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::plane::{DiskUp, VOLUMES_MAX, VolumeIndex};
use unibody_state::{Applied, Changed, Command, Drill, Node, NodeId, Refused, State};

use super::attachment::{
    Access, Attachment, DetachAction, Renewal, Stage, is_newer, next_detachment, socket,
};
use super::context::Context;
use super::input::Input;
use crate::error::NodeError;
use crate::exports::Sessions;
use crate::random::random;
use crate::slots::Slots;

/// How long a node that is drained or in maintenance keeps a volume that it has got meanwhile. It gets such a
/// volume only if no other node can take it.
const KEEP_WHILE_DRAINED: Duration = Duration::from_secs(60);

/// The volumes that are attached to this node, and those that are being attached or detached.
pub(crate) struct Volumes {
    sessions: Arc<Sessions>,
    pub(super) attachments: Slots<Attachment>,
    /// Numbers of detached volumes that can not be used again yet. The receiver is disconnected once the last disk has
    /// finished its I/O for the volume. If a disk hangs, that may never happen.
    lingering: BTreeMap<VolumeIndex, mpsc::Receiver<()>>,
    /// Volumes with a proposal to attach or detach them whose outcome is not known yet.
    undecided: BTreeSet<String>,
    /// Volumes that have changed on this node since they were last reconciled.
    changed: BTreeSet<String>,
    /// Volumes whose next step depends on time or on a guest's connection. They are compared at every tick.
    polled: BTreeSet<String>,
    /// Volumes that are read-only for a VM. They are compared whenever a VM changes, since it may have given one up.
    restricted: BTreeSet<String>,
    /// No volume is attached yet, because the disks may know more than the control state (`restored`).
    pub(super) is_catching_up: bool,
    /// The node has as many volumes as it can have, and the state gives it more.
    is_full: bool,
    /// How far the regular comparison of all volumes has come: the last compared name of the attached volumes, and that
    /// of the volumes in the state.
    last_compared: (String, String),
    /// The record of the last drill, as it was last seen.
    drill: Option<Drill>,
    /// The nodes with a bad link to this one.
    pub(super) avoided: BTreeSet<NodeId>,
}

/// Number of ticks in which every volume is compared with the state once, even without a change.
pub(in crate::cluster) const TICKS_PER_ROUND: usize = 64;

impl Volumes {
    pub(crate) fn new(sessions: Arc<Sessions>) -> Self {
        Volumes {
            sessions,
            attachments: Slots::default(),
            lingering: BTreeMap::new(),
            undecided: BTreeSet::new(),
            changed: BTreeSet::new(),
            polled: BTreeSet::new(),
            restricted: BTreeSet::new(),
            is_catching_up: false,
            is_full: false,
            last_compared: Default::default(),
            drill: None,
            avoided: BTreeSet::new(),
        }
    }

    /// Returns an attachment that is about to change, and marks its volume for the next reconciliation.
    pub(super) fn attachment_to_change(&mut self, index: VolumeIndex) -> Option<&mut Attachment> {
        let attachment = self.attachments.get_mut(index)?;
        if !self.changed.contains(&attachment.name) {
            self.changed.insert(attachment.name.clone());
        }
        Some(attachment)
    }

    /// Whether any volume is attached to this node.
    pub(crate) fn has_attachments(&self) -> bool {
        self.attachments.len() > 0
    }

    /// The socket of a volume, if the volume is being served with the access that its VM asks for.
    pub(crate) fn socket(&self, dir: &Path, name: &str) -> Option<PathBuf> {
        let attachment = self.attachments.find(name)?;
        (attachment.export.is_some() && !attachment.access.is_outdated).then(|| socket(dir, name))
    }

    /// Reconciles the volumes that have changed on this node or in the state. `changes`: what has changed in the state,
    /// or `None` if everything may have changed. With `tick`, also the volumes whose next step depends on time, and a
    /// part of all others. Returns whether this node now serves another volume.
    pub(crate) fn reconcile(
        &mut self,
        context: &Context,
        state: &State,
        changes: Option<&Changed>,
        tick: bool,
    ) -> bool {
        if tick {
            let exports = self
                .attachments
                .iter()
                .filter_map(|attachment| attachment.export.as_ref());
            exports.for_each(Export::look);
        }
        let drained = state
            .nodes
            .get(&context.me)
            .is_some_and(|node| node.is_vacating());
        let mut served = false;
        for name in self.names_to_compare(context.me, state, changes, tick, drained) {
            match self.attachments.index_of(&name) {
                Some(index) => {
                    served |= self.compare(context, state, index, state.node_using(&name), drained);
                }
                None => self.attach(context, state, name),
            }
        }
        served
    }

    /// The names of the volumes that are to be compared now.
    pub(in crate::cluster) fn names_to_compare(
        &mut self,
        me: NodeId,
        state: &State,
        changes: Option<&Changed>,
        tick: bool,
        drained: bool,
    ) -> BTreeSet<String> {
        let mut names = std::mem::take(&mut self.changed);
        let mut all = self.is_full && self.has_room();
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
            let ours = ours.filter(|(_, record)| record.owner == Some(me));
            names.extend(ours.map(|(name, _)| name.clone()));
        }
        names
    }

    /// Whether the node can attach another volume. This is checked before each attempt, because an attempt uses up a
    /// generation even if it fails.
    fn has_room(&self) -> bool {
        self.attachments.len() + self.undecided.len() < VOLUMES_MAX
    }

    /// Proposes to attach a volume whose owner is this node according to the state.
    fn attach(&mut self, context: &Context, state: &State, name: String) {
        let record = state.volumes.get(&name);
        let Some(record) = record.filter(|record| record.owner == Some(context.me)) else {
            return;
        };
        if self.undecided.contains(&name) {
            return;
        }
        if self.is_catching_up {
            self.polled.insert(name);
            return;
        }
        if !self.has_room() {
            self.is_full = true;
            return;
        }
        self.undecided.insert(name.clone());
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
            self.begin_detach(context, index, DetachAction::Nothing);
            return false;
        };
        if record.config > attachment.config {
            attachment.config = record.config;
            context.plane.reconfigured(attachment.index, record.to_config());
        }
        attachment.follow_cuts(context, state, record, &self.avoided);
        attachment.follow_bases(context, state, record);
        if attachment.stage != Stage::Attached {
            return false;
        }
        if let Some(after) = next_detachment(user, context.me, drained) {
            let is_kept = attachment.kept_until.is_some_and(|until| Instant::now() < until);
            let waits = is_kept && after == DetachAction::Release;
            if !waits && !attachment.export.as_ref().is_some_and(Export::connected) {
                self.begin_detach(context, index, after);
                return false;
            }
            self.polled.insert(attachment.name.clone());
        }
        if !attachment.update_access(context, state, record) {
            // This node stays the owner, and attaches the volume again.
            self.begin_detach(context, index, DetachAction::Nothing);
            return false;
        }
        if attachment.access.is_outdated {
            self.polled.insert(attachment.name.clone());
        }
        if attachment.access.is_read_only != record.read_only {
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
        let served = attachment.serve(context, record, &self.sessions);
        if !served {
            self.polled.insert(attachment.name.clone());
        }
        served
    }

    /// Handles the outcome of a proposal to attach or detach a volume. If this node is now the owner, starts the owner
    /// in the data plane.
    pub(crate) fn attach_decided(
        &mut self,
        context: &Context,
        name: &str,
        outcome: Result<Applied, Refused>,
        ups: Vec<DiskUp>,
    ) {
        self.undecided.remove(name);
        self.changed.insert(name.to_owned());
        // If the proposal was refused, another node is the owner, and the state says which.
        let Ok(Applied::Volume(config)) = outcome else {
            return;
        };
        let view = context.cluster.view();
        let record = view.state.volumes.get(name);
        // The volume may have got another owner since. The other nodes then rely on this node not using it.
        let is_ours = record.is_some_and(|record| {
            (record.id, record.owner, record.generation)
                == (config.id.0, Some(context.me), config.generation.0)
        });
        if !is_ours || self.attachments.index_of(name).is_some() {
            return;
        }
        let is_in_use = |gone: &mpsc::Receiver<()>| gone.try_recv() == Err(mpsc::TryRecvError::Empty);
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
            size: config.size,
            stage: Stage::Attaching,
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
            failure_logged: false,
        };
        self.attachments.insert(index, name.to_owned(), attachment);
        tracing::debug!(
            volume = name,
            generation = config.generation.0,
            "volume {name} is attached"
        );
        context.plane.add_volume(index, *config, ups);
    }

    /// Makes a proposal on behalf of the owner of a volume.
    pub(crate) fn propose(
        &mut self,
        context: &Context,
        index: VolumeIndex,
        id: VolumeId,
        proposal: Proposal,
    ) {
        let Some(attachment) = self
            .attachment_to_change(index)
            .filter(|attachment| attachment.id == id)
        else {
            return;
        };
        let (name, generation) = (attachment.name.clone(), attachment.generation);
        context.propose(Command::Propose { name, proposal }.of(id), move |outcome| {
            Input::ProposalDecided(index, (id, generation), outcome)
        });
    }

    /// Tells the owner of a volume the outcome of its proposal.
    pub(crate) fn proposal_decided(
        &mut self,
        context: &Context,
        index: VolumeIndex,
        (id, generation): (VolumeId, u32),
        outcome: Result<Applied, Refused>,
    ) {
        let is_same = |attachment: &&mut Attachment| {
            attachment.id == id && (attachment.first_generation..=attachment.generation).contains(&generation)
        };
        let Some(attachment) = self.attachment_to_change(index).filter(is_same) else {
            return;
        };
        let outcome = match outcome {
            Ok(Applied::Outcome(outcome)) => outcome,
            // The volume was deleted.
            _ => Outcome::Fenced,
        };
        if outcome == Outcome::Fenced && attachment.renewal == Renewal::Pending {
            attachment.renewal = Renewal::PendingAfterRefusal;
            return;
        }
        if let Outcome::Committed(config) | Outcome::Moved(config) = &outcome {
            attachment.config = attachment.config.max(config.config);
        }
        context.plane.decided(index, outcome);
    }

    /// Handles the event that the owner of a volume is ready for I/O.
    pub(crate) fn attached(&mut self, context: &Context, index: VolumeIndex, power_lost: bool) {
        let Some(attachment) = self
            .attachment_to_change(index)
            .filter(|attachment| attachment.stage == Stage::Attaching)
        else {
            return;
        };
        if !power_lost {
            attachment.stage = Stage::Attached;
            return;
        }
        tracing::warn!(
            volume = attachment.name,
            "volume {}: its disks were rebooted or lost power; after a crash, unflushed writes may be lost",
            attachment.name
        );
        attachment.stage = Stage::ReplacingInstance;
        let (name, instance) = (attachment.name.clone(), random());
        let renew = Command::Renew { name, instance }.of(attachment.id);
        context.propose(renew, move |outcome| {
            Input::InstanceReplaced(index, instance, outcome)
        });
    }

    /// Handles the outcome of a proposal for a new instance of a volume's contents.
    pub(crate) fn instance_replaced(
        &mut self,
        index: VolumeIndex,
        instance: u128,
        outcome: &Result<Applied, Refused>,
    ) {
        if let Some(attachment) = self
            .attachment_to_change(index)
            .filter(|attachment| attachment.stage == Stage::ReplacingInstance)
            && outcome.is_ok()
        {
            attachment.instance = Some(instance);
            attachment.stage = Stage::Attached;
        }
    }

    /// Takes the next generation of a volume for its present owner, which is running out of version numbers. The guest
    /// does not notice this.
    pub(crate) fn renew_generation(&mut self, context: &Context, index: VolumeIndex) {
        let Some(attachment) = self.attachment_to_change(index).filter(|attachment| {
            attachment.renewal == Renewal::No && !matches!(attachment.stage, Stage::Detaching(_))
        }) else {
            return;
        };
        attachment.renewal = Renewal::Pending;
        let (former, generation) = ((attachment.id, attachment.generation), attachment.generation);
        let command = Command::Attach {
            name: attachment.name.clone(),
            node: context.me,
            generation,
        };
        let command = command.of(attachment.id);
        context.propose(command, move |outcome| {
            Input::GenerationRenewed(index, former, outcome)
        });
    }

    /// Handles the outcome of [`Volumes::renew_generation`]. `former`: the volume and its generation before.
    pub(crate) fn generation_renewed(
        &mut self,
        context: &Context,
        index: VolumeIndex,
        former: (VolumeId, u32),
        outcome: Result<Applied, Refused>,
    ) {
        let Some(attachment) = self
            .attachment_to_change(index)
            .filter(|attachment| (attachment.id, attachment.generation) == former)
        else {
            return;
        };
        let refused = std::mem::replace(&mut attachment.renewal, Renewal::No) == Renewal::PendingAfterRefusal;
        let owner_ended = attachment.owner_ended;
        let config = match outcome {
            Ok(Applied::Volume(config)) => Some(*config),
            // The proposal may have been committed even if Raft has forgotten its id.
            _ => {
                let view = context.cluster.view();
                let record = view.state.volumes.get(&attachment.name);
                let ours = record.filter(|record| {
                    (record.id, record.owner, record.generation)
                        == (attachment.id.0, Some(context.me), attachment.generation + 1)
                });
                ours.map(|record| record.to_config())
            }
        };
        if let Some(config) = config {
            (attachment.generation, attachment.config) = (config.generation.0, config.config);
            context.plane.renewed(index, config.clone());
            if refused {
                context.plane.decided(index, Outcome::Moved(config));
            }
        } else if refused {
            context.plane.decided(index, Outcome::Fenced);
        }
        if owner_ended {
            self.finish_detach(context, index);
        }
    }

    /// Handles the event that the owner in the data plane has ended by itself.
    pub(crate) fn owner_failed(&mut self, context: &Context, index: VolumeIndex, why: &str) {
        if let Some(attachment) = self.attachment_to_change(index) {
            tracing::warn!(volume = attachment.name, "volume {}: {why}", attachment.name);
            self.begin_detach(context, index, DetachAction::Nothing);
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
        if attachment.export.as_ref().is_some_and(Export::connected) {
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

    /// Begins to detach all volumes, because the node is shutting down.
    pub(crate) fn detach_all(&mut self, context: &Context) {
        let all: Vec<_> = self
            .attachments
            .iter()
            .map(|attachment| attachment.index)
            .collect();
        for index in all {
            self.begin_detach(context, index, DetachAction::Release);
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
    pub(crate) fn owner_ended(&mut self, context: &Context, index: VolumeIndex, gone: mpsc::Receiver<()>) {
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
