//! Chooses the next change of Raft's membership. Changes are made one at a time.
//!
//! Every node of the control state is a member. An odd number of them, at most five, are voters, spread over as many
//! failure domains as possible; the rest are learners. A node that is no longer in the control state leaves. A voter
//! that has been silent for long is replaced by a learner that answers and has caught up. A witness votes only if no server can.
//!
//! Invariants: the number of voters is always odd. If a voter leaves and no learner can replace it, another voter
//! becomes a learner too: with an even number, a commit could need a node that may have just died. A node that does not
//! answer or has not caught up never becomes a voter. Voters are removed only while more than half of the remaining
//! ones answer. Not here: Raft's own safety, which joint consensus provides.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use unibody_state::NodeId;

/// Limit on the number of voters.
pub(super) const VOTERS_MAX: usize = 5;

/// A node as the leader sees it.
#[derive(Clone, Debug)]
pub(super) struct NodeHealth {
    pub(super) domain: String,
    pub(super) is_witness: bool,
    /// The time since its last answer.
    pub(super) silent: Duration,
    /// It answered recently.
    pub(super) is_answering: bool,
    /// It has been silent for so long that it should be replaced.
    pub(super) is_dead: bool,
    /// Its log is close to the leader's.
    pub(super) caught_up: bool,
}

/// The nodes and the membership as the leader sees them.
#[derive(Clone, Debug, Default)]
pub(super) struct MembershipView {
    pub(super) leader: NodeId,
    /// The nodes of the control state.
    pub(super) nodes: BTreeMap<NodeId, NodeHealth>,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) learners: BTreeSet<NodeId>,
    /// A change of the voters has begun but not ended, because its leader is gone or gave up waiting.
    pub(super) changing: bool,
}

/// A change of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The node becomes a learner.
    AddLearner(NodeId),
    /// These nodes become the voters.
    Voters(BTreeSet<NodeId>),
    /// The learner is no longer a member.
    RemoveLearner(NodeId),
}

/// The change to make next, if any.
pub(super) fn next(view: &MembershipView) -> Option<Change> {
    let members: BTreeSet<NodeId> = view.voters.union(&view.learners).copied().collect();
    if let Some(removed) = view
        .learners
        .iter()
        .find(|learner| !view.nodes.contains_key(learner))
    {
        return Some(Change::RemoveLearner(*removed));
    }
    if let Some(new) = view.nodes.keys().find(|node| !members.contains(node)) {
        return Some(Change::AddLearner(*new));
    }
    let voters = voters(view).unwrap_or_else(|| view.voters.clone());
    (view.changing || voters != view.voters).then_some(Change::Voters(voters))
}

fn voters(view: &MembershipView) -> Option<BTreeSet<NodeId>> {
    let is_removed = |node: &&NodeId| !view.nodes.contains_key(node);
    let is_dead = |node: &&NodeId| view.nodes.get(node).is_some_and(|health| health.is_dead);
    let wanted = match view.nodes.len().min(VOTERS_MAX) {
        0 => return None,
        nodes => nodes - (1 - nodes % 2),
    };
    let swap = |out: NodeId, new: NodeId| {
        let mut voters = view.voters.clone();
        voters.remove(&out);
        voters.insert(new);
        Some(voters)
    };
    // Earlier versions could leave an even number of voters. Make it odd before replacing a voter.
    let even = view.voters.len().is_multiple_of(2);
    // Replace removed nodes first, then dead ones. Then correct the number of voters, then spread them over the failure
    // domains. Replace the leader itself last.
    let others = || view.voters.iter().filter(|node| **node != view.leader);
    if let Some(&out) = others()
        .find(is_removed)
        .or_else(|| view.voters.iter().find(is_removed))
    {
        return match candidate(view, Some(out)) {
            Some(new) if !even => swap(out, new),
            _ => remove_voters(view, Some(out)),
        };
    }
    if !even
        && let Some(&out) = others().find(is_dead)
        && let Some(new) = candidate(view, Some(out))
    {
        return swap(out, new);
    }
    if view.voters.len() < wanted
        && let Some(voters) = add_voters(view)
    {
        return Some(voters);
    }
    if view.voters.len() > wanted || even {
        return remove_voters(view, None);
    }
    // A witness gives its vote to a server, unless that is in the domain of another voter.
    if let Some(&witness) = others().find(|node| is_witness(view, **node))
        && let Some(new) = candidate(view, Some(witness))
        && voters_in_domain(view, new, Some(witness)) == 0
    {
        return swap(witness, new);
    }
    // Replace a voter in a domain with several by a learner in a domain with none.
    let surplus = others()
        .filter(|node| voters_in_domain(view, **node, None) > 1)
        .max()?;
    let new = candidate(view, Some(*surplus))?;
    (voters_in_domain(view, new, Some(*surplus)) == 0).then(|| swap(*surplus, new))?
}

/// Adds one or two voters, so that their number is odd, if there are suitable learners.
fn add_voters(view: &MembershipView) -> Option<BTreeSet<NodeId>> {
    let mut next = view.clone();
    loop {
        let new = candidate(&next, None)?;
        next.learners.remove(&new);
        next.voters.insert(new);
        if !next.voters.len().is_multiple_of(2) {
            return Some(next.voters);
        }
    }
}

/// Removes one or two voters, so that their number is odd: first `out`, if given; then removed nodes, silent ones,
/// those in domains with several voters, and those that answered longest ago. The leader stays if possible. Returns
/// `None` if at most half of the remaining voters answer.
fn remove_voters(view: &MembershipView, out: Option<NodeId>) -> Option<BTreeSet<NodeId>> {
    let mut next = view.clone();
    if let Some(out) = out {
        next.voters.remove(&out);
    }
    while next.voters.len().is_multiple_of(2) || next.voters.len() == view.voters.len() {
        let rank = |node: &&NodeId| {
            let health = view.nodes.get(node);
            let silent = health.map(|health| health.silent);
            let seconds = silent.map(|silent| Reverse(silent.as_secs()));
            (
                seconds,
                Reverse(voters_in_domain(&next, **node, None)),
                silent.map(Reverse),
                Reverse(**node),
            )
        };
        let others = next.voters.iter().filter(|node| **node != view.leader);
        let least = *others.min_by_key(rank)?;
        next.voters.remove(&least);
    }
    let answering = next
        .voters
        .iter()
        .filter(|node| counts_as_answering(view, **node))
        .count();
    (answering * 2 > next.voters.len()).then_some(next.voters)
}

fn is_witness(view: &MembershipView, node: NodeId) -> bool {
    view.nodes.get(&node).is_some_and(|health| health.is_witness)
}

fn counts_as_answering(view: &MembershipView, node: NodeId) -> bool {
    // A node that is no longer in the control state is not monitored. It counts as answering until it has left.
    view.nodes.get(&node).is_none_or(|health| health.is_answering)
}

/// The number of voters in a node's failure domain, not counting `without`.
fn voters_in_domain(view: &MembershipView, node: NodeId, without: Option<NodeId>) -> usize {
    let domain = |node: &NodeId| view.nodes.get(node).map(|health| health.domain.as_str());
    let in_domain = view
        .voters
        .iter()
        .filter(|voter| Some(**voter) != without && domain(voter) == domain(&node));
    in_domain.count()
}

/// The best learner to become a voter, if any is suitable. `without` is a voter that it would replace.
fn candidate(view: &MembershipView, without: Option<NodeId>) -> Option<NodeId> {
    let is_suitable = |node: &&NodeId| {
        let health = view.nodes.get(node);
        health.is_some_and(|health| health.is_answering && health.caught_up && !health.is_dead)
    };
    let learners = view.learners.iter().filter(is_suitable);
    learners
        .min_by_key(|node| {
            (
                voters_in_domain(view, **node, without),
                is_witness(view, **node),
                **node,
            )
        })
        .copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn health(domain: u8, state: u8) -> NodeHealth {
        NodeHealth {
            is_witness: false,
            domain: format!("d{domain}"),
            silent: Duration::from_secs(if state == 1 { 60 } else { 0 }),
            is_answering: state != 1,
            is_dead: state == 1,
            caught_up: state != 2,
        }
    }

    /// Makes changes as the leader would, until there are none left. Returns their number.
    fn apply_changes(view: &mut MembershipView) -> usize {
        for steps in 0..100 {
            match next(view) {
                None => return steps,
                Some(Change::AddLearner(node)) => {
                    assert!(view.nodes.contains_key(&node) && !view.voters.contains(&node));
                    assert!(view.learners.insert(node));
                }
                Some(Change::RemoveLearner(node)) => assert!(view.learners.remove(&node)),
                Some(Change::Voters(voters)) => {
                    // A change that has begun may have to be completed with an even number of voters.
                    assert!(
                        voters.len() % 2 == 1 || voters == view.voters,
                        "an even number of voters tolerates no more failures than one less"
                    );
                    let new: Vec<_> = voters.difference(&view.voters).copied().collect();
                    let old: Vec<_> = view.voters.difference(&voters).copied().collect();
                    assert!(new.len() <= 2 && old.len() <= 2 && new.len() + old.len() <= 2);
                    for node in new {
                        assert!(view.learners.remove(&node));
                        assert!(view.nodes[&node].is_answering && view.nodes[&node].caught_up);
                    }
                    view.learners.extend(old);
                    view.voters = voters;
                    view.changing = false;
                }
            }
        }
        panic!("there is always another change: {view:?}");
    }

    proptest! {
        #[test]
        fn changes_end_with_the_wanted_membership(
            nodes in prop::collection::btree_map(1u64..12, (0u8..5, 0u8..4), 1..10),
            voters in prop::collection::btree_set(1u64..12, 0..6),
            learners in prop::collection::btree_set(1u64..12, 0..6),
            changing: bool,
        ) {
            let leader = NodeId(*nodes.keys().next().unwrap());
            let mut view = MembershipView {
                leader,
                nodes: nodes.iter().map(|(&node, &(domain, state))| (NodeId(node), health(domain, state))).collect(),
                voters: voters.into_iter().map(NodeId).chain([leader]).collect(),
                learners: learners.into_iter().map(NodeId).collect(),
                changing,
            };
            view.nodes.insert(leader, health(0, 0));
            view.learners.retain(|node| !view.voters.contains(node));
            apply_changes(&mut view);
            prop_assert!(!view.changing);
            let all_well = view.nodes.values().all(|health| health.is_answering && health.caught_up);
            let domains: BTreeSet<_> = view.nodes.values().map(|health| &health.domain).collect();
            if all_well {
                let wanted = match view.nodes.len().min(5) { n if n % 2 == 0 => n - 1, n => n };
                prop_assert_eq!(view.voters.len(), wanted);
                let spread: BTreeSet<_> = view.voters.iter().map(|node| &view.nodes[node].domain).collect();
                prop_assert_eq!(spread.len(), wanted.min(domains.len()), "{:?}", view);
                prop_assert!(view.nodes.keys().all(|n| view.voters.contains(n) || view.learners.contains(n)));
            }
        }
    }

    #[test]
    fn a_dead_voter_is_replaced_by_a_learner() {
        let mut view = MembershipView {
            leader: NodeId(1),
            nodes: (1..=4).map(|n| (NodeId(n), health(n as u8, 0))).collect(),
            voters: (1..=3).map(NodeId).collect(),
            learners: [NodeId(4)].into(),
            changing: false,
        };
        assert_eq!(next(&view), None);
        view.nodes.insert(NodeId(3), health(3, 1));
        assert_eq!(next(&view), Some(Change::Voters([1, 2, 4].map(NodeId).into())));
        view.nodes.insert(NodeId(4), health(4, 2));
        assert_eq!(
            next(&view),
            None,
            "a lagging learner does not replace a dead voter"
        );
    }

    /// Three voters: one was removed, and another has just died. The change must not need the dead one.
    #[test]
    fn a_removal_does_not_need_a_voter_that_has_just_died() {
        let view = |leader, dead, removed| {
            let mut view = MembershipView {
                leader: NodeId(leader),
                nodes: (1..=3).map(|n| (NodeId(n), health(n as u8, 0))).collect(),
                voters: (1..=3).map(NodeId).collect(),
                ..MembershipView::default()
            };
            view.nodes.get_mut(&NodeId(dead)).unwrap().silent = Duration::from_millis(900);
            view.nodes.remove(&NodeId(removed));
            view
        };
        for (dead, removed) in [(2, 3), (3, 2)] {
            let next = next(&view(1, dead, removed));
            assert_eq!(next, Some(Change::Voters([NodeId(1)].into())));
        }
        for (dead, remaining) in [(2, 3), (3, 2)] {
            let next = next(&view(1, dead, 1));
            assert_eq!(
                next,
                Some(Change::Voters([NodeId(remaining)].into())),
                "the leader leaves"
            );
        }
    }

    #[test]
    fn an_unfinished_change_is_completed() {
        let mut view = MembershipView {
            leader: NodeId(1),
            nodes: (1..=3).map(|n| (NodeId(n), health(n as u8, 0))).collect(),
            voters: (1..=3).map(NodeId).collect(),
            ..MembershipView::default()
        };
        assert_eq!(next(&view), None);
        view.changing = true;
        assert_eq!(next(&view), Some(Change::Voters(view.voters.clone())));
    }
}
