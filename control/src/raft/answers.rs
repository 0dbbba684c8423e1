//! Answers the calls of other nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::LogIdOptionExt;
use openraft::rt::WatchReceiver;
use unibody_dataplane::wire::handshake::Purpose;

use unibody_state::{Command, NodeId};

use super::core::Core;
use super::machine::{Machine, Request};
use super::net::{self, Call, Reply};
use super::processes::{Known, Process};
use super::proposals::{CATCHING_UP, SHUNNED, Written};
use super::{Snapshot, SnapshotMeta, Vote};
use crate::envelope::check_format;
use crate::trust::Connection;

/// Limit on simultaneous connections from other nodes.
const INBOUND_MAX: usize = 1024;

impl Core {
    /// What this node knows about another one that asks.
    fn known_of(&self, node: NodeId) -> Known {
        let view = self.view();
        let metrics = self.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.as_ref();
        let had = replication.and_then(|all| all.get(&node).copied().flatten());
        Known {
            applied: view.applied,
            process: Process(view.state.nodes.get(&node).map_or(0, |node| node.incarnation)),
            had: had.index().unwrap_or(0),
        }
    }

    pub(super) async fn greet(
        &self,
        stream: tokio::net::TcpStream,
        purposes: &[Purpose],
    ) -> Option<Connection> {
        self.me.accept(stream, purposes).await.ok().flatten()
    }

    pub(super) async fn serve(self: Arc<Self>, connection: Connection) {
        if self.inbound.fetch_add(1, Ordering::Relaxed) < INBOUND_MAX {
            // The error is ignored: the peer reconnects when it needs to.
            let _ = net::serve(connection, &self.me.keyring, Arc::clone(&self)).await;
        }
        self.inbound.fetch_sub(1, Ordering::Relaxed);
    }

    async fn install_snapshot(&self, vote: Vote, meta: SnapshotMeta, tail: Vec<u8>) -> Reply {
        // Raft stops for good if it cannot install a snapshot, so the snapshot is checked first.
        let checked = tokio::task::spawn_blocking(move || (Machine::decode(&tail).err(), tail)).await;
        match checked {
            Ok((None, tail)) => {
                let snapshot = Snapshot { meta, snapshot: tail };
                match self.raft.install_full_snapshot(vote, snapshot).await {
                    Ok(response) => Reply::Snapshot { vote: response.vote },
                    Err(error) => Reply::Unknown(error.to_string()),
                }
            }
            Ok((Some(why), _)) => Reply::Busy(why.to_string()),
            Err(error) => Reply::Unknown(error.to_string()),
        }
    }

    async fn answer_proposal(&self, request: Request) -> Reply {
        match self.propose_here(request).await {
            Written::Receipt(index, receipt) => Reply::Receipt { index, receipt },
            Written::NotLeader(leader) => Reply::NotLeader {
                leader,
                addresses: leader.map_or_else(Vec::new, |leader| self.peers.addresses(leader)),
            },
            Written::Busy(why) => Reply::Busy(why),
            Written::Unknown(why) => Reply::Unknown(why),
        }
    }
}

/// The refusal, if a peer sent a format that this program cannot read.
fn refuse_format(format: u32) -> Option<Reply> {
    let checked = check_format(format);
    checked.err().map(|why| Reply::Busy(why.to_string()))
}

impl net::Serve for Core {
    async fn serve(&self, from: NodeId, call: Call, tail: Vec<u8>) -> Reply {
        let foreign = || Reply::Busy("the message names another node as its sender".into());
        let unknown = |error: &dyn std::fmt::Display| Reply::Unknown(error.to_string());
        if let Call::Here { addresses } = &call {
            self.peers.add_address(from, addresses);
            let mut nodes = self.peers.all_addresses();
            nodes.insert(self.identity.node, self.options.addresses.clone());
            return Reply::Nodes(nodes);
        }
        if let Call::Probe { report, padding } = call {
            return self.answer_probe(from, report, padding);
        }
        if let Call::Known = &call {
            return Reply::Known(self.known_of(from));
        }
        if let Some(why) = self.store.trouble() {
            // Raft would answer only once the file can be written again. Until then this node must not count as
            // available.
            return Reply::Busy(why);
        }
        if matches!(call, Call::Append { .. }) {
            self.appends.fetch_add(1, Ordering::Relaxed);
        }
        match call {
            Call::Append { format, rpc } => match refuse_format(format) {
                Some(reply) => reply,
                None if rpc.vote.leader_id.node_id != from => foreign(),
                None => match self.raft.append_entries(rpc).await {
                    Ok(result) => Reply::Append(result.into()),
                    Err(error) => unknown(&error),
                },
            },
            Call::Vote(rpc) if rpc.vote.leader_id.node_id != from => foreign(),
            Call::Vote(_) if self.shuns(from) => Reply::Busy(SHUNNED.into()),
            Call::Vote(rpc) => match self.raft.vote(rpc).await {
                Ok(response) => Reply::Vote(response),
                Err(error) => unknown(&error),
            },
            Call::Snapshot { vote, .. } if vote.leader_id.node_id != from => foreign(),
            Call::Snapshot { vote, meta, .. } => self.install_snapshot(vote, meta, tail).await,
            Call::Propose { format, request } => match refuse_format(format) {
                Some(reply) => reply,
                None if matches!(request.command, Command::Keys(unibody_state::KeyCommand::Node(node, _)) if node != from) => {
                    foreign()
                }
                None => self.answer_proposal(request).await,
            },
            Call::Join { format, command, .. } => match refuse_format(format) {
                Some(reply) => reply,
                None if *self.catching_up.borrow() => Reply::Busy(CATCHING_UP.into()),
                None => match &command {
                    Command::AddNode { node, .. } if *node == from => {
                        let request = Request {
                            request: self.request(),
                            term: None,
                            command,
                        };
                        self.answer_proposal(request).await
                    }
                    _ => foreign(),
                },
            },
            Call::Lease {
                incarnation,
                knows,
                short,
            } => {
                self.formats().insert(from, (incarnation, knows));
                self.record_space(from, short);
                match self.grant_lease(from, incarnation).await {
                    Ok(index) => Reply::Index(index),
                    Err(error) => Reply::Busy(error.to_string()),
                }
            }
            Call::Room => match self.local_space_refusal() {
                None => Reply::Index(0),
                Some(why) => Reply::Busy(why),
            },
            Call::Read => match self.term_led() {
                Some(_) => match self.confirm_read().await {
                    Ok(index) => Reply::Index(index),
                    Err(error) => Reply::Busy(error.to_string()),
                },
                None => Reply::NotLeader {
                    leader: self.leader(),
                    addresses: Vec::new(),
                },
            },
            Call::Member => match self.confirmed().await {
                // A removed voter counts as a member until the others have a majority without it.
                Ok(view) if view.state.nodes.contains_key(&from) || view.members.contains_key(&from) => {
                    Reply::Index(view.applied)
                }
                Ok(_) => Reply::Removed,
                Err(error) => Reply::Busy(error.to_string()),
            },
            Call::Here { .. } | Call::Known | Call::Probe { .. } => unreachable!("answered above"),
        }
    }
}
