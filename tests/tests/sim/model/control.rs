//! The control state. The consensus makes it behave like a single register with compare-and-set, so that is the model.
//!
//! The control state enforces these rules for all proposals:
//!
//! * (a) The last in-sync replica never becomes stale.
//! * (b) While a volume is attached, only its current generation can change the states of replicas, and only from the current
//!   configuration.
//! * (c) Replicas are in distinct failure domains. This is about placement, and not modelled.
//! * (d) A replica becomes in sync only from rebuilding, and only in the boot that its disk is known to have.
//! * (e) Every committed change begins a new configuration, even one that changes nothing.
//!
//! Configuration numbers are compared only for equality. So a proposal has no number. Instead it says whether it is `fresh`,
//! that is, based on the current configuration. This keeps the number of states finite without limiting the changes.

use super::SLOTS;
use super::bug::Bug;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum SlotState {
    /// The model has fewer replicas than slots.
    #[default]
    Absent,
    InSync,
    Stale,
    Rebuilding,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Slot {
    pub(crate) state: SlotState,
    /// The boot in which the replica was last known to be in sync.
    pub(crate) boot: u8,
}

pub(crate) type Slots = [Slot; SLOTS];

/// The replicas in sync.
pub(crate) fn in_sync(slots: &Slots) -> impl Iterator<Item = usize> + Clone + '_ {
    (0..SLOTS).filter(|&r| slots[r].state == SlotState::InSync)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Change {
    MarkStale {
        replica: usize,
    },
    StartRebuild {
        replica: usize,
    },
    /// Promotes a replica. If it is in sync already, records its new boot.
    MarkInSync {
        replica: usize,
        boot: u8,
    },
}

impl Change {
    pub(crate) fn replica(&self) -> usize {
        match *self {
            Change::MarkStale { replica }
            | Change::StartRebuild { replica }
            | Change::MarkInSync { replica, .. } => replica,
        }
    }
}

/// A message to the control state. It may arrive long after its sender has ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Proposal {
    pub(crate) generation: u8,
    pub(crate) fresh: bool,
    pub(crate) change: Change,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Decision {
    /// Committed. If a rule forbids the change, the replicas keep their states.
    Committed,
    /// Refused, because the configuration has changed since the proposal was made.
    Moved,
    /// Refused, because another owner has the volume.
    Fenced,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Control {
    pub(crate) generation: u8,
    /// The node that owns the volume.
    pub(crate) owner: usize,
    pub(crate) slots: Slots,
}

impl Control {
    /// Decides a proposal. `boot_refused`: the control state knows that the disk has rebooted since. It may learn of a reboot
    /// late.
    pub(crate) fn decide(&mut self, proposal: Proposal, boot_refused: bool, bug: Option<Bug>) -> Decision {
        if proposal.generation != self.generation && bug != Some(Bug::AnyGenerationProposes) {
            return Decision::Fenced;
        }
        if !proposal.fresh {
            return Decision::Moved;
        }
        match proposal.change {
            Change::MarkStale { replica } => {
                self.mark_stale(replica, bug);
            }
            Change::StartRebuild { replica } => {
                let slot = &mut self.slots[replica];
                if slot.state == SlotState::Stale {
                    slot.state = SlotState::Rebuilding;
                }
            }
            Change::MarkInSync { replica, boot } => {
                let slot = &mut self.slots[replica];
                if slot.state != SlotState::Stale && !boot_refused {
                    *slot = Slot {
                        state: SlotState::InSync,
                        boot,
                    };
                }
            }
        }
        Decision::Committed
    }

    /// Marks a replica stale, for an owner's proposal or for an operator who takes a disk out. Returns whether that was allowed.
    pub(crate) fn mark_stale(&mut self, replica: usize, bug: Option<Bug>) -> bool {
        let last = in_sync(&self.slots).eq([replica]) && bug != Some(Bug::LastCopyDropped);
        if !last {
            self.slots[replica].state = SlotState::Stale;
        }
        !last
    }
}
