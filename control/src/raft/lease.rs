//! Leases: until when a node can be sure that no other node was made the owner of its volumes.
//!
//! A node asks the leader for a lease, and counts the time from the moment it asked. The leader first confirms with a
//! quorum that it leads, and counts from the moment it answered, which is later. So a lease that is over for the leader
//! is over for the node. A new leader does not know of earlier leases, and assumes that every node got one just before
//! the new term began. Before the leader takes something from a node, it stops granting that node leases, until the
//! outcome is known.
//!
//! A node measures its lease with a clock that keeps running while the machine is suspended. A leader's clock may stop
//! then, which only makes the leader wait longer.
//!
//! Invariant: a change that was proposed because a node's lease was over is committed after the end of that lease.
//! Clocks may differ by [`LEASE_MARGIN`] over a [`LEASE`]. Not here: sockets and clocks; the caller passes the times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use unibody_dataplane::boot_time::BootTime;
use unibody_state::NodeId;

/// How long a lease lasts, from the moment it was asked for.
pub const LEASE: Duration = Duration::from_secs(6);
/// How much longer than [`LEASE`] the leader waits before it considers a lease as over.
pub const LEASE_MARGIN: Duration = Duration::from_secs(1);

/// Why the leader has answered, and this node still has no lease.
#[derive(Clone, Debug)]
pub(super) struct Unleased {
    pub(super) since: Instant,
    /// The leader's refusal. Without one, this node lags.
    pub(super) refusal: Option<String>,
}

/// A lease that this node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// When it ends, by the node's own clock.
    pub until: BootTime,
}

/// The leases as this node knows them while it is the leader.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The term in which this node leads, and when the node noticed, which is not before the term began.
    leading: Option<(u64, Instant)>,
    /// When each node last got a lease.
    granted: BTreeMap<NodeId, Instant>,
    /// Nodes that get no lease, because something is being taken from them.
    barred: BTreeSet<NodeId>,
    /// Incremented whenever a change that takes something from a node begins or ends.
    bars: u64,
}

/// The value of the `bars` counter from which [`Leases::grant`] sees whether something was taken from a node meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket(u64);

impl Leases {
    /// Records in which term this node leads at `now`, if it does. A new term forgets all leases.
    pub(super) fn set_term(&mut self, term: Option<u64>, now: Instant) {
        let known = self.leading.map(|(term, _)| term);
        if term != known {
            *self = Leases {
                leading: term.map(|term| (term, now)),
                bars: self.bars,
                ..Leases::default()
            };
        }
    }

    /// Take a ticket before determining up to which log index the asking node must know the state.
    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.bars)
    }

    /// Grants a lease, unless something is being taken from the node or was taken since the ticket: the node might not
    /// know of that.
    pub(super) fn grant(&mut self, node: NodeId, term: u64, ticket: Ticket, now: Instant) -> bool {
        let leads = self.leading.is_some_and(|(leading, _)| leading == term);
        if !leads || ticket.0 != self.bars || self.barred.contains(&node) {
            return false;
        }
        self.granted.insert(node, now);
        true
    }

    /// The time for which no leader has granted the node a lease. `Err`: this node does not lead.
    pub(super) fn age(&self, node: NodeId, now: Instant) -> Result<Duration, ()> {
        let (_, since) = self.leading.ok_or(())?;
        let last = self
            .granted
            .get(&node)
            .map_or(since, |&granted| granted.max(since));
        Ok(now.saturating_duration_since(last))
    }

    /// Stops granting the node leases, if its last one is over and certainly older than `timeout`. Otherwise returns
    /// the remaining time, or `None` if this node does not lead.
    pub(super) fn bar(
        &mut self,
        node: NodeId,
        timeout: Duration,
        now: Instant,
    ) -> Result<(), Option<Duration>> {
        let needed = timeout.max(LEASE) + LEASE_MARGIN;
        match self.age(node, now).map(|age| needed.saturating_sub(age)) {
            Ok(remaining) if remaining.is_zero() => {
                self.barred.insert(node);
                self.bars += 1;
                Ok(())
            }
            Ok(remaining) => Err(Some(remaining)),
            Err(()) => Err(None),
        }
    }

    /// Allows leases for the node again, once the outcome of the change is known. Earlier tickets stay invalid.
    pub(super) fn unbar(&mut self, node: NodeId) {
        self.barred.remove(&node);
        self.bars += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N: NodeId = NodeId(1);

    fn grant(leases: &mut Leases, term: u64, now: Instant) -> bool {
        let ticket = leases.ticket();
        leases.grant(N, term, ticket, now)
    }

    #[test]
    fn the_vm_timeout_counts_from_the_last_lease_that_any_leader_may_have_granted() {
        let (start, timeout) = (Instant::now(), Duration::from_secs(20));
        let at = |seconds: f64| start + Duration::from_secs_f64(seconds);
        let mut leases = Leases::default();
        leases.set_term(Some(3), start);
        assert!(grant(&mut leases, 3, at(5.0)));
        assert!(leases.bar(N, timeout, at(25.9)).is_err());
        assert_eq!(leases.bar(N, timeout, at(26.0)), Ok(()));
        leases.set_term(Some(5), at(30.0));
        assert!(leases.bar(N, timeout, at(50.9)).is_err());
        assert_eq!(leases.bar(N, timeout, at(51.0)), Ok(()));
    }

    #[test]
    fn nothing_is_taken_before_the_lease_is_over() {
        let start = Instant::now();
        let at = |seconds: f64| start + Duration::from_secs_f64(seconds);
        let mut leases = Leases::default();
        assert_eq!(
            leases.bar(N, Duration::ZERO, at(100.0)),
            Err(None),
            "only a leader may"
        );
        leases.set_term(Some(3), start);
        assert!(
            leases.bar(N, Duration::ZERO, at(6.9)).is_err(),
            "an earlier leader may have granted a lease"
        );
        assert!(grant(&mut leases, 3, at(5.0)));
        assert!(
            !grant(&mut leases, 2, at(5.0)),
            "confirmed in a term that is over"
        );
        assert!(leases.bar(N, Duration::ZERO, at(11.9)).is_err());
        let before = leases.ticket();
        assert_eq!(leases.bar(N, Duration::ZERO, at(12.0)), Ok(()));
        assert!(
            !grant(&mut leases, 3, at(12.0)),
            "something is being taken from the node"
        );
        leases.set_term(Some(3), at(13.0));
        assert!(
            !grant(&mut leases, 3, at(13.0)),
            "the node stays barred in the same term"
        );
        let during = leases.ticket();
        leases.unbar(N);
        for ticket in [before, during] {
            assert!(
                !leases.grant(N, 3, ticket, at(13.0)),
                "the ticket is older than the end of the change"
            );
        }
        assert!(grant(&mut leases, 3, at(13.0)));
        leases.set_term(None, at(14.0));
        leases.set_term(Some(5), at(15.0));
        assert!(
            leases.bar(N, Duration::ZERO, at(21.9)).is_err(),
            "a new leader has to wait for the whole time again"
        );
        assert_eq!(leases.bar(N, Duration::ZERO, at(22.0)), Ok(()));
    }
}
