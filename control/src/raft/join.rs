//! How a node becomes a member and stays one. It asks the nodes in turn until the leader has admitted it, tells the
//! cluster about its process and its configuration, and checks from time to time whether it was removed.

use std::sync::Arc;
use std::time::Duration;

use openraft::rt::WatchReceiver;
use unibody_state::{Command, FORMAT_SERVED, Node};

use super::core::{Core, PAUSE};
use super::error::{ClusterError, ProposeError};
use super::machine::Receipt;
use super::net::{Call, CallError, Reply};

/// Limit on nodes that are asked in one attempt.
const NODES_ASKED: usize = 16;
/// A node asks every so many heartbeats whether it was removed.
const ASKS_EVERY: u32 = 20;
/// Pause between two attempts to change the name and domain.
const DESCRIBE_PAUSE: Duration = Duration::from_secs(30);

impl Core {
    /// The command that adds this node to the control state.
    pub(super) fn add_this_node(&self) -> Command {
        Command::AddNode {
            node: self.identity.node,
            store: self.identity.store,
            name: self.options.name.clone(),
            addresses: self.options.addresses.clone(),
            domain: self.options.domain.clone(),
            memory: self.options.memory,
            incarnation: self.options.incarnation,
            witness: self.options.witness,
        }
    }

    /// Asks the cluster to admit this node. `Err(Some(_))` is final; after `Err(None)` the caller tries again.
    pub(super) async fn join(&self) -> Result<(), Option<ClusterError>> {
        let mut addresses_to_try: Vec<String> = self.identity.seeds.clone();
        let mut tried = 0;
        let mut wrong_cluster = None;
        while tried < addresses_to_try.len() && tried < 2 * NODES_ASKED {
            let call = Call::Join {
                format: self.add_this_node().format(),
                command: self.add_this_node(),
                knows: self.options.knows,
            };
            let limit = self.options.timing.propose;
            let address = addresses_to_try[tried].clone();
            let reply = self.peers.call_address(&address, &call, limit).await;
            tried += 1;
            match reply {
                Ok(Reply::Receipt {
                    receipt: Receipt::Refused(refused),
                    ..
                }) => return Err(Some(ClusterError::Refused(refused))),
                Ok(Reply::Receipt { .. }) => {
                    let at = self.options.addresses.join(" or ");
                    self.join_progress.send_modify(|progress| {
                        progress.why = format!(
                            "the cluster has admitted it, but does not reach it at {at}, the `address` in its node.json"
                        );
                        progress.may_be_admitted = true;
                    });
                    return Ok(());
                }
                Ok(Reply::NotLeader { addresses, .. }) if addresses.is_empty() => {
                    self.not_admitted(format!("the node at {address} knows of no leader"), false);
                }
                Ok(Reply::NotLeader { addresses, .. }) => addresses_to_try.extend(addresses),
                Ok(Reply::Busy(why)) => self.not_admitted(format!("the node at {address}: {why}"), false),
                Ok(_) => self.not_admitted(format!("the node at {address} did not know the outcome"), true),
                Err(CallError::WrongCluster(address)) => {
                    wrong_cluster = Some(ClusterError::WrongCluster(address))
                }
                Err(error @ CallError::Unreached(..)) => self.not_admitted(error.to_string(), false),
                Err(error @ CallError::Lost(..)) => self.not_admitted(error.to_string(), true),
            }
        }
        Err(wrong_cluster)
    }

    /// Records why this node was not admitted, and logs each reason once: an operator may be waiting for the node to
    /// start.
    pub(super) fn not_admitted(&self, why: String, may_be_admitted: bool) {
        self.join_progress.send_modify(|progress| {
            if progress.logged.insert(why.clone()) {
                tracing::warn!("the cluster has not admitted this node yet: {why}");
            }
            progress.may_be_admitted |= may_be_admitted;
            progress.why = why;
        });
    }

    /// Makes this node a member, and keeps its addresses, memory and process in the control state up to date.
    pub(super) async fn announce(self: Arc<Self>) {
        let me = self.identity.node;
        let mut was_member = false;
        loop {
            let view = self.views.borrow().clone();
            match view.state.nodes.get(&me) {
                Some(record) => {
                    was_member = true;
                    let options = &self.options;
                    let is_current = |record: &Node| {
                        record.incarnation == options.incarnation
                            && record.addresses == options.addresses
                            && record.memory == options.memory
                    };
                    // Below this format the other nodes may not know the commands that describe a node.
                    let is_served = view.state.format >= FORMAT_SERVED;
                    if is_served && record.web != options.web {
                        let command = Command::SetWebAddresses(me, options.web.clone());
                        // If this fails, the next round tries again.
                        self.propose(self.request(), &command).await.ok();
                    } else if is_current(record) {
                        let known = (record.name.clone(), record.domain.clone(), record.web.clone());
                        let format = view.state.format;
                        let is_described = !is_served || self.update_description(record).await;
                        let mut views = self.views.clone();
                        // A late proposal of an earlier process may overwrite the record. The next round corrects it.
                        let changed = views.wait_for(|view| {
                            !view.state.nodes.get(&me).is_some_and(|record| {
                                is_current(record)
                                    && (&record.name, &record.domain, &record.web)
                                        == (&known.0, &known.1, &known.2)
                            }) || view.state.format != format
                        });
                        // If the cluster rejected the name or domain, try again later.
                        let retry_after = if is_described {
                            Duration::MAX
                        } else {
                            DESCRIBE_PAUSE
                        };
                        if let Ok(Err(_)) = tokio::time::timeout(retry_after, changed).await {
                            return;
                        }
                        continue;
                    } else {
                        let command = Command::NodeUp {
                            node: me,
                            addresses: options.addresses.clone(),
                            memory: options.memory,
                            incarnation: options.incarnation,
                        };
                        // If this fails, the next round tries again.
                        self.propose(self.request(), &command).await.ok();
                    }
                }
                // This node was removed, but keeps voting until the others have agreed on a set of voters without it.
                // Without its vote they may have no majority for that.
                None if !view.state.nodes.is_empty() && self.is_voter() => {}
                None if was_member => return self.give_up(ClusterError::Removed),
                // This node founded the cluster, so every state with nodes has had this one. It is missing, so it was
                // removed.
                None if self.identity.seeds.is_empty() && !view.state.nodes.is_empty() => {
                    return self.give_up(ClusterError::Removed);
                }
                None if self.identity.seeds.is_empty() => {
                    if let Err(ProposeError::Refused(refused)) =
                        self.propose(self.request(), &self.add_this_node()).await
                    {
                        return self.give_up(ClusterError::Refused(refused));
                    }
                }
                // This node has part of the log, so it was admitted before. The entry that added it will still arrive.
                None if view.applied > 0 => {}
                None => match self.join().await {
                    Ok(()) => {
                        let mut views = self.views.clone();
                        let member = views.wait_for(|view| view.state.nodes.contains_key(&me));
                        // If the entry does not arrive in time, the next round asks again.
                        let _ = tokio::time::timeout(self.options.timing.propose, member).await;
                    }
                    Err(Some(refused)) => return self.give_up(refused),
                    Err(None) => {}
                },
            }
            tokio::time::sleep(PAUSE * 4).await;
        }
    }

    /// Asks the cluster to adopt an edited name or domain of this node. Returns false if it did not; a notice then says
    /// why.
    async fn update_description(&self, record: &Node) -> bool {
        let options = &self.options;
        let keys = [
            ("name", &record.name, &options.name),
            ("domain", &record.domain, &options.domain),
        ];
        let edited: Vec<String> = keys
            .iter()
            .filter(|(_, known, wanted)| known != wanted)
            .map(|(key, known, wanted)| {
                format!("`{key}` is {wanted} in node.json, but {known} in the cluster")
            })
            .collect();
        let mut why = None;
        if !edited.is_empty() {
            let command = Command::DescribeNode {
                node: self.identity.node,
                name: options.name.clone(),
                domain: options.domain.clone(),
            };
            let outcome = self.propose(self.request(), &command).await;
            why = outcome.err().map(|error| error.to_string());
        }
        let notice = why.map(|why| format!("{}: {why}", edited.join("; ")));
        let before = self.edited.send_replace(notice.clone());
        if let Some(notice) = notice.as_ref().filter(|_| before != notice) {
            tracing::warn!("{notice}");
        }
        notice.is_none()
    }

    /// Finds out whether this node was removed while it was down or cut off: the log does not reach a removed node. So
    /// it asks the other nodes, one at a time.
    pub(super) async fn ask_whether_removed(self: Arc<Self>) {
        let timing = self.options.timing;
        loop {
            tokio::time::sleep(timing.heartbeat * ASKS_EVERY).await;
            // A node that has part of the log was a member before.
            let was_member = self.view().applied > 0;
            let Some(peer) = self.peer_to_ask(super::random() as usize).filter(|_| was_member) else {
                continue;
            };
            let answer = self.peers.call(peer, &Call::Member, &[], timing.propose).await;
            if matches!(answer, Ok(Reply::Removed)) {
                return self.give_up(ClusterError::Removed);
            }
        }
    }

    /// Whether this node is a voter, according to its own log.
    fn is_voter(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().any(|voter| voter == self.identity.node)
    }

    fn give_up(&self, error: ClusterError) {
        self.refused.send_replace(Some(Arc::new(error)));
    }
}
