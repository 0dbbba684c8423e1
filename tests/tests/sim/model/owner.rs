//! An owner of the chunk. It does all I/O, and may keep trying to after another owner has replaced it.
//!
//! * It first seals the in-sync replicas, chooses which of them to trust, and makes those equal. Only then does it serve guests.
//! * It runs one operation at a time, including the copying for a rebuild, because all operations overlap: the chunk is one
//!   block.
//! * A replica is *required* if the committed state that the owner knows has it in sync, if its promotion is undecided, or if
//!   it was rebuilt. An operation ends when all required replicas have answered. So a lost replica blocks all operations
//!   until it returns or its removal is committed.
//!
//! This module has what an owner knows and concludes. `system` carries its messages. [`Owner::wants`] returns the request
//! that the owner would send to a replica now. An answer counts only if it is for that request.

use super::SLOTS;
use super::bug::Bug;
use super::control::{Change, SlotState, Slots, in_sync};
use super::register::{Known, Version};
use super::replica::Request;

/// An owner's view of its connection to a replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum Link {
    /// Not connected.
    #[default]
    Down,
    /// Connected and sealed. An in-sync replica in this state counts as lost until it is trusted or stale.
    Sealed,
    /// An in-sync replica is trusted. A rebuilding one has been copied, and gets every write.
    Good,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct View {
    pub(crate) link: Link,
    /// The boot in which it was last trusted. At first this is the recorded one.
    pub(crate) trusted: u8,
    /// Its boot in this connection.
    pub(crate) boot: u8,
    /// Whether it has answered the request of the current step.
    pub(crate) answered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    /// Not all in-sync replicas are trusted yet.
    Choosing,
    /// Writes the newest value of any trusted replica to all of them. This completes writes that had reached only some replicas.
    Equalising {
        version: Version,
    },
    Serving,
}

/// The operation in progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Resync {
    Idle,
    Write {
        version: Version,
        flush: bool,
        began: Known,
    },
    Flush {
        covers: Version,
    },
    /// A read without a lease. Every required replica has to confirm that this is still the owner.
    Confirm {
        value: Version,
        from: usize,
        began: Known,
    },
    /// A rebuild: a value that was read from an in-sync replica is copied to another one. No other operation runs meanwhile.
    Rebuild {
        version: Version,
        target: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Owner {
    pub(crate) generation: u8,
    pub(crate) phase: Phase,
    /// Whether it has served, so that a guest relies on it.
    pub(crate) served: bool,
    pub(crate) leased: bool,
    /// Whether acknowledged writes may be unflushed.
    pub(crate) unflushed: bool,
    /// The configuration that it knows, and whether that is the current one.
    pub(crate) slots: Slots,
    pub(crate) fresh: bool,
    /// Its undecided proposal. There is at most one.
    pub(crate) proposed: Option<Change>,
    pub(crate) views: [View; SLOTS],
    pub(crate) resync: Resync,
    /// Number of submitted writes.
    pub(crate) writes: u8,
}

impl Owner {
    pub(crate) fn new(generation: u8, slots: Slots) -> Owner {
        Owner {
            generation,
            phase: Phase::Choosing,
            served: false,
            leased: true,
            unflushed: false,
            slots,
            fresh: true,
            proposed: None,
            views: slots.map(|slot| View {
                trusted: slot.boot,
                ..View::default()
            }),
            resync: Resync::Idle,
            writes: 0,
        }
    }

    /// An owner that serves and trusts all replicas without having connected to them. The model begins with it.
    pub(crate) fn serving(generation: u8, slots: Slots) -> Owner {
        let mut owner = Owner::new(generation, slots);
        (owner.phase, owner.served) = (Phase::Serving, true);
        for r in in_sync(&slots) {
            let boot = slots[r].boot;
            (owner.views[r].link, owner.views[r].boot) = (Link::Good, boot);
        }
        owner
    }

    pub(crate) fn trusted(&self) -> impl Iterator<Item = usize> + '_ {
        in_sync(&self.slots).filter(|&r| self.views[r].link == Link::Good)
    }

    /// Replicas that are in sync according to the known configuration, but not trusted.
    pub(crate) fn lost(&self) -> impl Iterator<Item = usize> + '_ {
        in_sync(&self.slots).filter(|&r| self.views[r].link != Link::Good)
    }

    /// Whether only one in-sync replica is left. Then writes must be durable before they are acknowledged.
    pub(crate) fn alone(&self) -> bool {
        in_sync(&self.slots).count() == 1
    }

    pub(crate) fn pending(&self, r: usize) -> bool {
        matches!(self.proposed, Some(Change::MarkInSync { replica, .. }) if replica == r)
    }

    pub(crate) fn required(&self, r: usize, bug: Option<Bug>) -> bool {
        let good = self.views[r].link == Link::Good;
        let pending = self.pending(r);
        match self.slots[r].state {
            SlotState::InSync => good || bug != Some(Bug::AckBeforeCommit),
            SlotState::Rebuilding if pending && bug == Some(Bug::PendingForgotten) => false,
            SlotState::Rebuilding => good || pending,
            SlotState::Stale => pending,
            SlotState::Absent => false,
        }
    }

    /// The request that the owner would send to a replica now.
    pub(crate) fn wants(&self, r: usize, bug: Option<Bug>) -> Option<Request> {
        let View { link, answered, .. } = self.views[r];
        if link == Link::Down || answered {
            return None;
        }
        let good = link == Link::Good;
        let trusted = good && self.slots[r].state == SlotState::InSync;
        let required = good && self.required(r, bug);
        match (self.phase, self.resync) {
            (Phase::Choosing, _) => None,
            (Phase::Equalising { version }, _) => trusted.then_some(Request::Write { version, flush: true }),
            (Phase::Serving, Resync::Idle) => None,
            (Phase::Serving, Resync::Write { version, flush, .. }) => {
                required.then_some(Request::Write { version, flush })
            }
            (Phase::Serving, Resync::Flush { .. }) => required.then_some(Request::Flush),
            (Phase::Serving, Resync::Confirm { from, .. }) => {
                let asked = r == from || bug != Some(Bug::ConfirmedByOne);
                (required && asked).then_some(Request::Confirm)
            }
            (Phase::Serving, Resync::Rebuild { version, target }) => (r == target).then_some(Request::Copy {
                version,
                flush: bug != Some(Bug::PromotedUnflushed),
            }),
        }
    }

    /// Whether all required replicas have answered the current step.
    pub(crate) fn all_answered(&self, bug: Option<Bug>) -> bool {
        let at_first = match self.resync {
            Resync::Write { .. } => bug == Some(Bug::AckAtFirst),
            Resync::Flush { .. } => bug == Some(Bug::FlushAtFirst),
            Resync::Confirm { .. } => bug == Some(Bug::ConfirmedByOne),
            _ => false,
        };
        let mut required = (0..SLOTS).filter(|&r| self.required(r, bug)).peekable();
        if required.peek().is_none() {
            return false;
        }
        if at_first {
            return required.any(|r| self.views[r].answered);
        }
        required.all(|r| self.views[r].answered)
    }

    /// Forgets all answers, because a new step begins.
    pub(crate) fn reset_answers(&mut self) {
        self.views.iter_mut().for_each(|view| view.answered = false);
    }

    /// Begins another operation, or the next step of the current one.
    pub(crate) fn start(&mut self, resync: Resync) {
        self.resync = resync;
        self.reset_answers();
    }

    /// The connection to a replica has ended, and requests in flight are lost.
    pub(crate) fn lose(&mut self, r: usize) {
        let View { trusted, .. } = self.views[r];
        self.views[r] = View {
            trusted,
            ..View::default()
        };
        self.stop_rebuild(r);
        if self.phase != Phase::Serving && self.slots[r].state == SlotState::InSync {
            self.phase = Phase::Choosing;
            self.reset_answers();
        }
    }

    fn stop_rebuild(&mut self, r: usize) {
        if matches!(self.resync, Resync::Rebuild { target, .. } if target == r) {
            self.resync = Resync::Idle;
        }
    }

    /// Trusts lost replicas again that have returned in the same boot, because they have lost no writes. This needs another
    /// trusted replica.
    pub(crate) fn trust_returned(&mut self, bug: Option<Bug>) {
        if self.trusted().next().is_none() {
            return;
        }
        for r in 0..SLOTS {
            let leaving = matches!(self.proposed, Some(Change::MarkStale { replica }) if replica == r);
            let view = self.views[r];
            let kept = view.boot == view.trusted || bug == Some(Bug::NewBootTrusted);
            if self.slots[r].state == SlotState::InSync && view.link == Link::Sealed && kept && !leaving {
                (self.views[r].link, self.views[r].trusted) = (Link::Good, view.boot);
            }
        }
    }

    /// If no replica is trusted, returns which ones to trust, and whether writes may have been lost with the power. These are
    /// the replicas that are still in the same boot, if there are any. Otherwise these are all, as soon as all have answered,
    /// because each may have writes that the others have lost.
    pub(crate) fn choice(&self, bug: Option<Bug>) -> Option<([bool; SLOTS], bool)> {
        if self.trusted().next().is_some() {
            return None;
        }
        let sealed =
            |r: usize| self.slots[r].state == SlotState::InSync && self.views[r].link == Link::Sealed;
        let same = |view: View| view.boot == view.trusted || bug == Some(Bug::NewBootTrusted);
        let kept = |r: usize| sealed(r) && same(self.views[r]);
        if (0..SLOTS).any(kept) {
            return Some((std::array::from_fn(kept), false));
        }
        let silent = in_sync(&self.slots).any(|r| !sealed(r));
        if (0..SLOTS).any(sealed) && (!silent || bug == Some(Bug::SilentNotWaitedFor)) {
            return Some((std::array::from_fn(sealed), true));
        }
        None
    }

    /// Trusts the replicas that [`Owner::choice`] has returned.
    pub(crate) fn choose(&mut self, chosen: [bool; SLOTS]) {
        for (view, chosen) in self.views.iter_mut().zip(chosen) {
            if chosen {
                (view.link, view.trusted) = (Link::Good, view.boot);
            }
        }
    }

    /// Makes all replicas equal again, after all have rebooted while the owner was serving. A write or flush continues
    /// afterwards.
    pub(crate) fn restart(&mut self) {
        self.phase = Phase::Choosing;
        if !matches!(self.resync, Resync::Write { .. } | Resync::Flush { .. }) {
            self.resync = Resync::Idle;
        }
        self.reset_answers();
    }

    /// Applies a newer configuration.
    pub(crate) fn reconfigure(&mut self, slots: Slots) {
        for (r, new) in slots.iter().enumerate() {
            let (old, view) = (self.slots[r].state, &mut self.views[r]);
            if old == new.state {
                continue;
            }
            match new.state {
                SlotState::InSync => view.trusted = new.boot,
                _ if view.link == Link::Good => view.link = Link::Sealed,
                _ => {}
            }
            self.stop_rebuild(r);
        }
        self.slots = slots;
    }

    /// The changes that the owner may propose now.
    pub(crate) fn possible_changes(&self, bug: Option<Bug>) -> impl Iterator<Item = Change> + '_ {
        let others = self.trusted().next().is_some();
        let serving = self.phase == Phase::Serving;
        (0..SLOTS).filter_map(move |replica| {
            let View { link, boot, .. } = self.views[replica];
            let recorded = self.slots[replica].boot;
            match (self.slots[replica].state, link) {
                (SlotState::InSync, Link::Down | Link::Sealed) => {
                    others.then_some(Change::MarkStale { replica })
                }
                (SlotState::InSync, Link::Good) => {
                    (serving && recorded != boot).then_some(Change::MarkInSync { replica, boot })
                }
                (SlotState::Stale, Link::Sealed) => {
                    (serving && others).then_some(Change::StartRebuild { replica })
                }
                (SlotState::Rebuilding, Link::Good) => Some(Change::MarkInSync { replica, boot }),
                (SlotState::Rebuilding, Link::Sealed) => {
                    (bug == Some(Bug::PromotedEarly)).then_some(Change::MarkInSync { replica, boot })
                }
                _ => None,
            }
        })
    }
}
