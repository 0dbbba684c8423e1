//! Holds a node back while the control state has a format below [`FORMAT_SERVED`], and raises the format once all nodes are upgraded.
//!
//! Meanwhile the node takes part in Raft and renews its lease, so that nothing fails over. It opens no disk and writes nothing
//! that its old program cannot read, so that program can be put back.
//!
//! Invariant: the format is raised without a node only if the operator has named it, and it does not answer. Silence alone is no
//! reason, since a server that reboots is silent too.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use unibody_state::{Command, FORMAT_SERVED, NodeId, State};

use super::core::Core;
use super::machine::Request;
use super::{Cluster, ClusterError};

/// Pause between two rounds in which the other nodes are asked.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for each step of a round.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What another node runs.
enum Program {
    /// It supports the formats up to this one.
    Upgraded(u32),
    Old,
    /// The node cannot be reached, for this reason.
    Unknown(String),
}

impl Cluster {
    /// Whether a node has lately answered with a program that is too old for the cluster. Such a node counts as silent.
    pub fn is_outdated(&self, node: NodeId) -> bool {
        self.core.peers.is_outdated(node)
    }

    /// Waits until the state has a format in which this node serves. The nodes named in `without` do not hold that up while they are
    /// down. `on_wait` is called after each round in which the node has to wait for others.
    ///
    /// # Errors
    /// When `without` names an unknown node, or this node was removed.
    pub fn pass_barrier(&self, without: &[String], mut on_wait: impl FnMut()) -> Result<(), ClusterError> {
        let state = &self.view().state;
        if state.format >= FORMAT_SERVED {
            return Ok(());
        }
        // The names may come from a file of variables, with spaces or an empty value.
        let without = without.iter().map(|name| name.trim().to_owned());
        let without = &Vec::from_iter(without.filter(|name| !name.is_empty()));
        let names = Vec::from_iter(state.nodes.values().map(|node| &*node.name));
        if let Some(unknown) = without.iter().find(|name| !names.contains(&name.as_str())) {
            return Err(ClusterError::NoSuchNode(unknown.clone(), names.join(", ")));
        }
        let waiting = async {
            let mut logged = String::new();
            while !self.is_removed() {
                if let Err(why) = self.core.raise_if_upgraded(without).await {
                    if why != logged {
                        tracing::warn!(
                            "the cluster has control format {}, so this node serves nothing until all nodes are upgraded: {why}",
                            state.format
                        );
                    }
                    logged = why;
                    on_wait();
                }
                self.core.renew_lease().await.ok();
                tokio::time::sleep(PAUSE).await;
            }
        };
        self.block_on(async {
            tokio::select! {
                () = self.core.served() => {}
                () = waiting => return Err(ClusterError::Removed),
            }
            // With a snapshot, no later start replays the entries of the old format. An error means that Raft has stopped.
            self.core.raft.trigger().snapshot().await.ok();
            Ok(())
        })
    }
}

impl Core {
    /// Ends when the state has a format in which this node serves.
    pub(super) async fn served(&self) {
        let mut views = self.views.clone();
        if views
            .wait_for(|view| view.state.format >= FORMAT_SERVED)
            .await
            .is_err()
        {
            // Raft has stopped.
            std::future::pending().await
        }
    }

    async fn program_of(&self, node: NodeId) -> Program {
        match tokio::time::timeout(TIMEOUT, self.peers.reach(node)).await {
            Ok(Ok((proof, _))) => proof.knows.map_or(Program::Old, Program::Upgraded),
            _ if self.peers.is_outdated(node) => Program::Old,
            Ok(Err(error)) => Program::Unknown(error.to_string()),
            Err(_) => Program::Unknown("it does not answer".into()),
        }
    }

    /// The nodes that are upgraded, and the newest format that they all support. The error names the nodes that hold the raise up.
    async fn survey(&self, state: &State, without: &[String]) -> Result<(BTreeSet<NodeId>, u32), String> {
        let others = Vec::from_iter(
            state
                .nodes
                .iter()
                .filter(|(node, _)| **node != self.identity.node),
        );
        let programs = join_all(others.iter().map(|(node, _)| self.program_of(**node))).await;
        let (mut upgraded, mut format) = (BTreeSet::from([self.identity.node]), self.options.knows);
        let mut obstacles = Vec::new();
        for ((node, record), program) in others.into_iter().zip(programs) {
            let name = &record.name;
            match program {
                Program::Upgraded(knows) => {
                    upgraded.insert(*node);
                    format = format.min(knows);
                }
                Program::Old => obstacles.push(format!(
                    "{name} runs an older program: stop its VMs, and upgrade it"
                )),
                Program::Unknown(_) if without.contains(name) => {}
                Program::Unknown(why) => obstacles.push(format!(
                    "{name} cannot be reached ({why}): if it is lost, start this node with `--upgrade-without {name}`"
                )),
            }
        }
        match obstacles.is_empty() {
            true => Ok((upgraded, format)),
            false => Err(obstacles.join("; ")),
        }
    }

    /// Proposes the raise, unless the error says what this node waits for. The caller repeats this until the state shows the raise.
    async fn raise_if_upgraded(&self, without: &[String]) -> Result<(), String> {
        let view = self.view();
        let (upgraded, format) = self.survey(&view.state, without).await?;
        let Ok(Ok(newest)) = tokio::time::timeout(TIMEOUT, self.confirmed()).await else {
            return Err("no majority of the voters has elected a leader yet".into());
        };
        if !newest.state.nodes.keys().eq(view.state.nodes.keys()) {
            return Ok(());
        }
        let request = Request {
            request: self.request(),
            term: None,
            command: Command::UseFormat { format },
        };
        // A leader with an old program would put the command into the log, but not apply it.
        match self.leader().filter(|leader| upgraded.contains(leader)) {
            Some(leader) if leader == self.identity.node => drop(self.propose_here(request).await),
            Some(leader) => drop(self.propose_to(leader, &request, TIMEOUT).await),
            None => {}
        }
        Ok(())
    }

    /// On the leader: a notice for each node that was left out of an upgrade, and has returned with its old program.
    pub(super) fn outdated_notices(&self) -> Vec<String> {
        let state = &self.view().state;
        let is_leader = self.term_led().is_some();
        let outdated = state
            .nodes
            .iter()
            .filter(|(node, _)| is_leader && self.peers.is_outdated(**node));
        let notice = |name: &String| {
            format!(
                "node {name} runs a program that is too old for control format {}, so it counts as down: install the program of the other nodes there, and restart it",
                state.format
            )
        };
        outdated.map(|(_, node)| notice(&node.name)).collect()
    }
}
