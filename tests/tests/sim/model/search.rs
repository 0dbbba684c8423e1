//! The searches of the model checker: which steps are possible in a state, within which bounds, and which properties must hold.

use stateright::{Model, Property};

use super::action::{Action, Event};
use super::bug::Bug;
use super::control::{Change, SlotState, in_sync};
use super::owner::{Link, Owner, Phase, Resync};
use super::system::{State, Wire};
use super::{NODES, SLOTS};

/// Properties that the tests name. Most planted bugs violate the first one.
pub(crate) const DECEIVED: &str = "no guest is deceived";
pub(crate) const FENCED: &str = "once an owner serves, older ones are fenced";
pub(crate) const REMAINS: &str = "an in-sync replica remains";

/// The bounds of a search, and the planted bug.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Search {
    pub(crate) replicas: usize,
    /// Number of owners, one after the other.
    pub(crate) generations: u8,
    /// Number of writes, of all owners together.
    pub(crate) writes: u8,
    /// Number of connections that break.
    pub(crate) breaks: u8,
    /// Number of reboots, of all replicas together.
    pub(crate) reboots: u8,
    /// Whether an operator takes disks out of service.
    pub(crate) operator: bool,
    /// Whether the volume may get another owner while the current one keeps running.
    pub(crate) zombies: bool,
    pub(crate) bug: Option<Bug>,
}

impl Model for Search {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.replicas)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // After a wrong answer to a guest the search need not go further.
        if state.deceit.is_some() {
            return;
        }
        for n in 0..NODES {
            self.attachments(state, n, actions);
            self.messages(state, n, actions);
            if let Some(owner) = &state.nodes[n].owner {
                self.owner_acts(state, n, owner, actions);
            }
        }
        for r in 0..self.replicas {
            let replica = &state.replicas[r];
            if state.reboots < self.reboots {
                actions.push(Action::Reboot(r, true));
                if replica.value != replica.durable {
                    actions.push(Action::Reboot(r, false));
                }
            }
            let slot = state.control.slots[r];
            if self.operator && slot.state != SlotState::Stale {
                actions.push(Action::TakeOut(r));
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        next.act(action, self.bug);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Search>> {
        properties()
    }
}

impl Search {
    /// The possible changes of the owner. They need a node without an owner, and a current owner that does not rely on a lease.
    fn attachments(&self, state: &State, n: usize, actions: &mut Vec<Action>) {
        let leased = state
            .rightful()
            .is_some_and(|owner| owner.leased || !self.zombies);
        let room = state.control.generation < self.generations && state.nodes[n].owner.is_none();
        if room && (!leased || self.bug == Some(Bug::LeaseCountedLate)) {
            actions.push(Action::Attach(n));
        }
    }

    fn messages(&self, state: &State, n: usize, actions: &mut Vec<Action>) {
        for (r, wire) in state.nodes[n].wires.iter().enumerate() {
            match wire {
                Wire::Idle => {}
                Wire::Asked(..) => actions.push(Action::Serve(n, r)),
                Wire::Answered(..) => actions.push(Action::Answer(n, r)),
            }
        }
        if let Some(proposal) = &state.nodes[n].proposal {
            actions.push(Action::Decide(n, false));
            if let Change::MarkInSync { replica, boot } = proposal.change
                && state.replicas[replica].boot != boot
            {
                actions.push(Action::Decide(n, true));
            }
        }
    }

    fn owner_acts(&self, state: &State, n: usize, owner: &Owner, actions: &mut Vec<Action>) {
        let rightful = n == state.control.owner && owner.generation == state.control.generation;
        let wires = &state.nodes[n].wires;
        let last = owner.generation == self.generations;
        if owner.leased && !last && self.zombies {
            actions.push(Action::LeaseEnds(n));
        } else if rightful && matches!(owner.resync, Resync::Confirm { .. }) {
            actions.push(Action::LeaseRenewed(n));
        }
        if rightful && !last {
            actions.push(Action::Crash(n));
        }
        for r in (0..self.replicas).filter(|_| rightful) {
            let (view, idle) = (owner.views[r], wires[r] == Wire::Idle);
            let wanted = owner.slots[r].state == SlotState::InSync || owner.phase == Phase::Serving;
            if view.link == Link::Down && idle && wanted {
                actions.push(Action::Connect(n, r));
            }
            if view.link != Link::Down && state.breaks < self.breaks {
                actions.push(Action::Break(n, r));
            }
        }
        if owner.choice(self.bug).is_some() {
            actions.push(Action::Choose(n));
        }
        // The proposals of a replaced owner need no steps of their own: they are refused like one that it made before.
        let accepted = rightful || self.bug == Some(Bug::AnyGenerationProposes);
        if owner.proposed.is_none() && accepted {
            actions.extend(
                owner
                    .possible_changes(self.bug)
                    .map(|change| Action::Propose(n, change)),
            );
        }
        if rightful && !owner.fresh {
            actions.push(Action::Hear(n));
        }
        // The next operation begins only when no message of the last one is in flight.
        let quiet = owner.resync == Resync::Idle && wires.iter().all(|wire| *wire == Wire::Idle);
        if owner.phase != Phase::Serving || !quiet {
            return;
        }
        if state.writes < self.writes {
            actions.push(Action::Write(n));
        }
        if owner.unflushed && rightful {
            actions.push(Action::Flush(n));
        }
        for from in owner.trusted() {
            actions.push(Action::Read(n, from));
            let all_good = owner.lost().next().is_none();
            for target in (0..SLOTS).filter(|_| all_good) {
                let rebuilding = owner.slots[target].state == SlotState::Rebuilding;
                if rebuilding && owner.views[target].link == Link::Sealed && !owner.pending(target) {
                    actions.push(Action::Rebuild(n, from, target));
                }
            }
        }
    }
}

/// The current owner, if it serves.
fn serving(state: &State) -> Option<&Owner> {
    state.rightful().filter(|owner| owner.phase == Phase::Serving)
}

/// Every in-sync replica has the newest acknowledged or read write, unless it has rebooted since.
fn in_sync_is_complete(_: &Search, state: &State) -> bool {
    in_sync(&state.control.slots).all(|r| {
        let rebooted = state.replicas[r].boot != state.control.slots[r].boot;
        rebooted || state.replicas[r].value >= state.register.newest()
    })
}

/// Every in-sync replica has durably all writes that must survive a power loss.
fn in_sync_is_durable(_: &Search, state: &State) -> bool {
    in_sync(&state.control.slots).all(|r| state.replicas[r].durable >= state.register.durable)
}

/// When an owner serves, each older owner requires at least one replica that refuses it.
fn older_owners_are_fenced(_: &Search, state: &State) -> bool {
    let Some(newest) = serving(state) else {
        return true;
    };
    state.nodes.iter().filter_map(|node| node.owner).all(|old| {
        let mut required = (0..SLOTS).filter(|&r| old.required(r, None));
        old.generation >= newest.generation || required.any(|r| state.replicas[r].sealed > old.generation)
    })
}

/// The trusted replicas of a serving owner are equal, except during a write.
fn trusted_are_equal(_: &Search, state: &State) -> bool {
    let Some(owner) = serving(state) else {
        return true;
    };
    let writing = matches!(owner.resync, Resync::Write { .. });
    let value = |r: usize| state.replicas[r].value;
    let mut values = owner.trusted().map(value);
    let first = values.next();
    writing || values.all(|value| Some(value) == first)
}

fn properties() -> Vec<Property<Search>> {
    let mut all = vec![
        Property::always(DECEIVED, |_, state: &State| state.deceit.is_none()),
        Property::always(
            "in-sync replicas have every acknowledged write",
            in_sync_is_complete,
        ),
        Property::always(
            "in-sync replicas have durably what was flushed",
            in_sync_is_durable,
        ),
        Property::always(FENCED, older_owners_are_fenced),
        Property::always("replicas that are read are equal", trusted_are_equal),
        Property::always(
            "a sealed replica obeys no older generation",
            |_, state: &State| !state.replicas.iter().any(|replica| replica.obeyed_older),
        ),
        Property::always(REMAINS, |_, state: &State| {
            in_sync(&state.control.slots).next().is_some()
        }),
    ];
    macro_rules! reached {
        ($($name:literal $event:ident,)*) => {
            $(all.push(Property::sometimes($name, |_, state: &State| state.saw(Event::$event)));)*
        };
    }
    reached! {
        "a degraded set acknowledges a write" AcknowledgedDegraded,
        "the last replica acknowledges a write" AcknowledgedAlone,
        "a write is acknowledged while a promotion is undecided" AcknowledgedPending,
        "a replaced owner collects a late acknowledgement" AcknowledgedLate,
        "a later owner's write is acknowledged" AcknowledgedByLater,
        "a replaced owner's write is refused" ZombieRefused,
        "a read is confirmed" ReadConfirmed,
        "a read is not confirmed" ConfirmRefused,
        "a replaced owner's proposal is refused" ProposalFenced,
        "a promotion in an old boot is refused" OldBootRefused,
        "an owner's proposal comes after another change" ProposalMoved,
        "the last replica is not dropped" LastCopyKept,
        "a rebuilt replica is promoted" Promoted,
        "a rebuild replaces a newer value" DivergentReplaced,
        "a new owner completes a write" RolledForward,
        "a lost replica returns" Returned,
        "a new owner reports a power loss" PowerLost,
        "all replicas reboot and nothing is lost" BegunAnew,
        "unflushed writes are lost under a guest" LostUnflushed,
    }
    all
}
