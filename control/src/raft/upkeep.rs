//! The leader's maintenance of Raft: it makes the changes of the membership that `membership` chooses, and raises the
//! format of the control state once the programs of all nodes support a newer one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::ChangeMembers;
use openraft::rt::WatchReceiver;
use unibody_state::{Command, FORMAT_OLDEST, FORMAT_SERVED, Node, NodeId};

use super::Contact;
use super::core::Core;
use super::machine::Request;
use super::membership::{self, Change, MembershipView, NodeHealth};

/// The number of entries by which a node may lag and still become a voter.
const LAG_MAX: u64 = 64;

impl Core {
    /// While this node leads, adapts Raft's membership to the control state and to which nodes answer.
    pub(super) async fn manage_members(self: Arc<Self>) {
        let mut leading: Option<(u64, Instant)> = None;
        loop {
            tokio::time::sleep(self.options.timing.heartbeat).await;
            let term = self.term_led();
            if leading.map(|(term, _)| term) != term {
                leading = term.map(|term| (term, Instant::now()));
            }
            let Some((_, since)) = leading else { continue };
            self.raise_format().await;
            let view = self.membership_view(since);
            // A change can fail because leadership was lost or another change is in progress. A later round then makes
            // it if it is still wanted. Without the timeout a node that no longer leads could wait for ever.
            if let Some(change) = membership::next(&view) {
                let limit = self.options.timing.propose;
                tokio::time::timeout(limit, self.change(change)).await.ok();
            }
        }
    }

    /// Raises the format of the control state to the newest one that the programs of all nodes support, as far as the
    /// leader knows.
    async fn raise_format(&self) {
        let state = Arc::clone(&self.view().state);
        let format = {
            let formats = self.formats();
            let known = |(node, record): (&NodeId, &Node)| match formats.get(node) {
                _ if *node == self.identity.node => self.options.knows,
                // This entry counts only for the process that reported it: a new process may run another program.
                Some((incarnation, format)) if *incarnation == record.incarnation => *format,
                _ => FORMAT_OLDEST,
            };
            let formats = state.nodes.iter().map(known);
            formats.min().unwrap_or(FORMAT_OLDEST).min(self.options.knows)
        };
        if format > state.format && format >= FORMAT_SERVED {
            // If this fails, a later round tries again.
            let request = Request {
                request: self.request(),
                term: None,
                command: Command::UseFormat { format },
            };
            let limit = self.options.timing.propose;
            tokio::time::timeout(limit, self.propose_here(request)).await.ok();
        }
    }

    async fn change(&self, change: Change) {
        tracing::debug!("the membership changes: {change:?}");
        match change {
            Change::AddLearner(node) => {
                let addresses = self
                    .view()
                    .state
                    .nodes
                    .get(&node)
                    .map(|node| node.addresses.clone());
                if let Some(addresses) = addresses {
                    self.raft
                        .add_learner(node, Contact { addresses }, false)
                        .await
                        .ok();
                }
            }
            Change::Voters(voters) => {
                self.raft.change_membership(voters, true).await.ok();
            }
            Change::RemoveLearner(node) => {
                let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
                self.raft.change_membership(change, false).await.ok();
            }
        }
    }

    fn membership_view(&self, since: Instant) -> MembershipView {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let dead_after = self.options.timing.dead_after;
        let health = |node: &NodeId| {
            let is_self = *node == self.identity.node;
            let last_answer = self.peers.last_answer(*node);
            let silent = last_answer.map_or(since, |answer| answer.max(since)).elapsed();
            let replication = metrics.replication.as_ref();
            let matched = replication.and_then(|all| all.get(node).copied().flatten());
            NodeHealth {
                domain: String::new(),
                is_witness: false,
                silent: if is_self { Duration::ZERO } else { silent },
                is_answering: is_self || (last_answer.is_some() && silent < dead_after / 3),
                is_dead: !is_self && silent >= dead_after,
                caught_up: is_self || matched.is_some_and(|log_id| log_id.index + LAG_MAX >= last),
            }
        };
        let view = self.view();
        MembershipView {
            leader: self.identity.node,
            nodes: view
                .state
                .nodes
                .iter()
                .map(|(node, record)| {
                    let domain = record.domain.clone();
                    (
                        *node,
                        NodeHealth {
                            domain,
                            is_witness: record.witness,
                            ..health(node)
                        },
                    )
                })
                .collect(),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            changing: membership.get_joint_config().len() > 1,
        }
    }
}
