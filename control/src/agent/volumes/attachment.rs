//! The attachment of a volume to this node, and the export at which its guest connects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_dataplane::frontend::{DeviceConfig, Export};
use unibody_dataplane::ids::VolumeId;
use unibody_dataplane::plane::{Rehearsal, VolumeIndex};
use unibody_state::{Command, Drill, Isolation, Named, NodeId, SalvageCommand, State, Volume};

use super::avoid::spare_disks;
use super::exports::{self, Sessions};
use crate::agent::context::Context;
use crate::agent::disks::Served;
use crate::agent::input::Input;
use crate::error::NodeError;
use crate::vm_host::VmDisk;

/// Isolations end by themselves after this time without a renewal, as when there is no leader to end a drill.
const CUT_LASTS: Duration = Duration::from_secs(60);

/// What this node proposes after a volume was detached from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetachAction {
    /// The volume has no owner, until the leader chooses one.
    Release,
    /// Another node becomes the owner.
    HandOver(NodeId),
    /// Nothing: another node is already the owner, or this node attaches the volume again.
    Nothing,
}

/// How far the attachment of a volume is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The owner in the data plane fences earlier owners and compares the replicas.
    Attaching,
    /// The owner accepts I/O, so the volume can be served.
    Attached,
    /// Acknowledged writes may be lost, so the contents get a new instance number before the volume is served.
    ReplacingInstance,
    /// The volume is being detached.
    Detaching(DetachAction),
}

/// Whether the present owner is about to get the next generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
    No,
    /// The next generation is proposed, and the outcome is not known yet.
    Pending,
    /// Like `Pending`, but in the meantime a proposal of the owner was refused. That does not prove that the owner is
    /// fenced, because the proposal was made under the old generation.
    PendingAfterRefusal,
}

/// Whether a volume refuses writes. That is a property of the volume, or of the VM that uses it on this node, as its serial number is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    /// What the export does.
    pub(super) is_read_only: bool,
    /// The serial number of the export, if a VM gives it one.
    pub(super) serial: Option<String>,
    /// The VM's next process needs another access or serial number, so it must not use the export.
    pub(super) is_outdated: bool,
}

/// A volume that is attached to this node, or is being attached or detached.
pub(super) struct Attachment {
    pub(super) name: String,
    pub(super) id: VolumeId,
    pub(super) index: VolumeIndex,
    pub(super) generation: u32,
    /// The generation under which the volume was attached. It may have been renewed since.
    pub(super) first_generation: u32,
    pub(super) config: u32,
    /// The configuration whose old copies have got their time.
    pub(super) dated: u32,
    pub(super) size: u64,
    pub(super) stage: Stage,
    pub(super) began: Instant,
    /// Until then the node keeps the volume although it is being drained.
    pub(super) kept_until: Option<Instant>,
    pub(super) instance: Option<u128>,
    pub(super) renewal: Renewal,
    /// Set once the owner in the data plane was told that the volume has another owner: the generation of the other
    /// owner.
    pub(super) superseded_by: Option<u32>,
    /// The owner in the data plane has ended, but the renewal of the generation is still undecided. The detachment is
    /// finished after that.
    pub(super) owner_ended: bool,
    pub(super) export: Option<Export>,
    pub(super) access: Access,
    /// The renewal of the drill that the data plane was last told of, if the volume takes part in one.
    pub(super) drill: Option<(u32, u64)>,
    /// The volume is cut off from disks behind a bad link.
    pub(super) is_avoiding: bool,
    /// The number of looks in a row at which it has lacked a replica. After two it uses those disks all the same.
    pub(super) lacking: u8,
    /// The numbers and configurations of the bases that the data plane was told of.
    pub(super) bases: Vec<(u32, u32)>,
    /// The limit that it was told of.
    pub(super) limit: unibody_state::Limit,
    /// Why the last attempt to serve the volume has failed.
    pub(super) failure: Option<String>,
    /// Its guest is leaving, and may be without a VMM for a moment.
    pub(super) is_moving: bool,
}

impl Attachment {
    /// Whether a guest has the volume.
    pub(super) fn is_in_use(&self) -> bool {
        self.is_moving || self.export.as_ref().is_some_and(Export::connected)
    }

    pub(super) fn is_detaching(&self) -> bool {
        matches!(self.stage, Stage::Detaching(_))
    }

    /// Updates [`Attachment::access`]. `is_read_only`: whatever a VM says. Returns false if the export has to be replaced
    /// now.
    ///
    /// A running VM keeps the access that it started with, also over a restart of the node.
    pub(super) fn update_access(&mut self, context: &Context, state: &State, is_read_only: bool) -> bool {
        let user = state
            .vm_using(&self.name)
            .and_then(|name| state.vms.get_key_value(name));
        let user = user.filter(|(_, vm)| vm.node == Some(context.me) && !is_read_only);
        let user = user.zip(context.host.as_ref());
        let plain = VmDisk {
            is_read_only,
            serial: None,
        };
        let wanted = user.map_or(plain, |((_, vm), host)| {
            host.defined_disk(&vm.spec.definition, &self.name)
        });
        let running = || user.and_then(|((vm, _), host)| host.running_disk(vm, &self.name));
        if self.export.is_none() {
            let disk = running().unwrap_or_else(|| wanted.clone());
            (self.access.is_read_only, self.access.serial) = (disk.is_read_only, disk.serial);
        }
        self.access.is_outdated =
            self.access.is_read_only != wanted.is_read_only || self.access.serial != wanted.serial;
        !self.access.is_outdated || self.export.as_ref().is_none_or(Export::connected) || running().is_some()
    }

    /// Tells the data plane which disks the volume is cut off from, by the running drill or because their nodes are
    /// `avoided`. Each call renews the cuts of the second kind.
    pub(super) fn follow_cuts(
        &mut self,
        context: &Context,
        state: &State,
        record: &Volume,
        avoided: &BTreeSet<NodeId>,
    ) {
        let spare = match self.lacking >= 2 {
            true => Vec::new(),
            false => spare_disks(state, record, avoided),
        };
        let was_avoiding = std::mem::replace(&mut self.is_avoiding, !spare.is_empty());
        let drill = state.running_drill().filter(|drill| drill.includes(record));
        let renewal = drill.map(|drill| (drill.volume, drill.renewals));
        if std::mem::replace(&mut self.drill, renewal) == renewal && !was_avoiding && !self.is_avoiding {
            return;
        }
        let mut rehearsal = drill.map_or_else(Rehearsal::default, |Drill { step, .. }| Rehearsal {
            isolated: step
                .disks
                .iter()
                .filter(|_| step.cut != Isolation::None)
                .map(|disk| disk.0)
                .collect(),
            is_silent: step.cut == Isolation::Silence,
            lasts: CUT_LASTS,
            hash_pass: step.hash_pass,
        });
        if self.is_avoiding {
            rehearsal.isolated.extend(spare);
            rehearsal.lasts = CUT_LASTS;
        }
        context.plane.rehearse(self.index, rehearsal);
    }

    /// Tells the owner of a clone where its bases are, if that has changed.
    pub(super) fn follow_bases(&mut self, context: &Context, state: &State, record: &Volume) {
        let bases = state.base_numbers(record);
        if self.bases != bases {
            self.bases = bases;
            context.plane.set_bases(self.index, state.base_configs(record));
        }
    }

    /// Records when replicas went stale. The control state has no clock.
    pub(super) fn date_copies(&mut self, context: &Context, record: &Volume) {
        if std::mem::replace(&mut self.dated, record.config) != record.config && record.has_undated_copy() {
            let volume = Named {
                name: self.name.clone(),
                id: record.id,
            };
            let time = crate::clock::now();
            context.propose(Command::Salvage(volume, SalvageCommand::Date(time)), |_| {
                Input::Changed
            });
        }
    }

    /// Starts to serve the volume.
    pub(super) fn serve(
        &mut self,
        record: &Volume,
        served: &Served,
        sessions: &Sessions,
    ) -> Result<(), NodeError> {
        let device = DeviceConfig {
            capacity_bytes: record.size,
            queues_max: served.queues,
            queue_size_max: exports::QUEUE_SIZE,
            read_only: self.access.is_read_only,
            name: self.name.clone(),
            serial: self.access.serial.clone(),
            instance: self.instance.unwrap_or(record.instance),
        };
        let sessions = Arc::new(Sessions {
            volume: self.index.into(),
            ..sessions.clone()
        });
        let export = Export::new(exports::DEVICE, device, &served.socket, sessions);
        let name = self.name.clone();
        self.export = Some(export.map_err(|source| NodeError::Serve { name, source })?);
        self.failure = None;
        Ok(())
    }
}

/// Whether the former owner of a volume still has to be told of `generation`. `told`: the last one that it was told of.
/// There may be two: one when the volume is revoked, and one when another node becomes the owner.
pub(super) fn is_newer(told: Option<u32>, generation: u32) -> bool {
    told < Some(generation)
}

/// How to detach a volume of this node that no guest is connected to, or `None` if it stays here. `user`: the node of
/// the VM that uses the volume.
pub(super) fn next_detachment(user: Option<NodeId>, me: NodeId, drained: bool) -> Option<DetachAction> {
    match user {
        // The volume follows the VM that uses it.
        Some(node) if node != me => Some(DetachAction::HandOver(node)),
        // The leader then chooses another owner.
        None if drained => Some(DetachAction::Release),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_owner_is_told_of_each_new_generation_once() {
        assert!(is_newer(None, 3), "the volume was revoked");
        assert!(!is_newer(Some(3), 3));
        assert!(is_newer(Some(3), 4), "another node is the owner");
    }

    #[test]
    fn an_idle_volume_follows_its_vm_or_leaves_a_drained_node() {
        let (a, b) = (NodeId(1), NodeId(2));
        assert_eq!(
            next_detachment(Some(b), a, false),
            Some(DetachAction::HandOver(b))
        );
        assert_eq!(
            next_detachment(Some(a), a, true),
            None,
            "the VM that uses the volume is still on the drained node"
        );
        assert_eq!(next_detachment(None, a, true), Some(DetachAction::Release));
        assert_eq!(next_detachment(None, a, false), None);
    }
}
