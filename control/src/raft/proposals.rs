//! This node's requests to the leader, which may be the node itself: proposals, confirmed reads, leases.
//!
//! Invariant: every answer except [`ProposeError::Unknown`] is certain. After an attempt that may have reached a log,
//! the answer never says that nothing was changed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use openraft::errors::{ClientWriteError, RaftError};
use openraft::rt::WatchReceiver;
use openraft::{ReadPolicy, ServerState};
use unibody_state::{Applied, COMMAND_MAX, Command, NodeId, Refused};

use super::client::transfer_time;
use super::core::{Core, PAUSE};
use super::error::ProposeError;
use super::lease::{LEASE, Leases};
use super::machine::{Receipt, Request, RequestId};
use super::net::{Call, CallError, Reply};
use crate::state_store::View;

/// The refusal while the disks may have newer records than the state; see [`super::Cluster::set_catching_up`].
pub(super) const CATCHING_UP: &str = "the disks of this node may have newer records than its control state, as after a restore from a backup: until that is \
    settled, nothing can be created and no node can join. `unibody status` shows which disk the node is waiting for, if any";

/// The refusal of a vote or a lease to a node with bad links.
pub(super) const SHUNNED: &str = "the links of the node are bad: see `unibody status`";

/// The outcome of a proposal at the leader.
pub(super) enum Written {
    Receipt(u64, Receipt),
    NotLeader(Option<NodeId>),
    Busy(String),
    Unknown(String),
}

impl Core {
    pub(super) fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    pub(super) fn request(&self) -> RequestId {
        RequestId {
            id: super::random(),
            since: self.view().count,
        }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow_watched().current_leader
    }

    pub(super) async fn propose(&self, id: RequestId, command: &Command) -> Result<Applied, ProposeError> {
        let request = Request {
            request: id,
            term: None,
            command: command.clone(),
        };
        let bytes = serde_json::to_vec(&request).map_or(usize::MAX, |bytes| bytes.len());
        if bytes > COMMAND_MAX {
            return Err(ProposeError::TooLong(bytes));
        }
        let limit = self.options.timing.propose + transfer_time(bytes);
        let answer = self.propose_with_retries(request, limit).await;
        let counter = match &answer {
            Err(ProposeError::Unknown(_)) => &self.unknown,
            _ => &self.answered,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        answer
    }

    pub(super) async fn propose_with_retries(
        &self,
        request: Request,
        limit: Duration,
    ) -> Result<Applied, ProposeError> {
        let deadline = Instant::now() + limit;
        let (mut may_be_applied, mut why) = (false, String::from("there is no leader"));
        let mut hint = None;
        let mut round = 0;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(match may_be_applied {
                    true => ProposeError::Unknown(why),
                    false => ProposeError::Unavailable(why),
                });
            }
            let written = match hint
                .take()
                .or_else(|| self.leader())
                .or_else(|| self.peer_to_ask(round))
            {
                None => Written::Busy("there is no leader".into()),
                Some(leader) if leader == self.identity.node => {
                    match tokio::time::timeout(remaining, self.propose_here(request.clone())).await {
                        Ok(written) => written,
                        Err(_) => Written::Unknown("the change was not committed in time".into()),
                    }
                }
                Some(leader) => {
                    let call = self.while_leader_unchanged(self.propose_to(leader, &request, remaining));
                    call.await
                        .unwrap_or_else(|| Written::Unknown("the leader has changed".into()))
                }
            };
            round += 1;
            match written {
                Written::Receipt(_, Receipt::Expired) => return Err(ProposeError::Forgotten),
                Written::Receipt(index, receipt) => {
                    let view = self.wait_applied_within(index, limit).await?;
                    return Ok(receipt.expand(&request.command, &view.state)?);
                }
                // Follow this hint only in every second round: the node that it names may no longer lead.
                Written::NotLeader(leader) => hint = leader.filter(|_| round % 2 == 1),
                Written::Busy(text) => why = text,
                Written::Unknown(text) => (may_be_applied, why) = (true, text),
            }
            tokio::time::sleep(PAUSE.min(remaining)).await;
        }
    }

    /// Waits for a call to the leader. Gives up if this node meanwhile learns of another leader, or that there is none:
    /// a leader that lost power does not close its connections, and the call would last until its timeout.
    pub(super) async fn while_leader_unchanged<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow_watched().current_leader;
        tokio::select! {
            biased;
            answer = call => Some(answer),
            _ = metrics.wait_until(|now| now.current_leader != before) => None,
        }
    }

    /// The peer to ask in this round if no leader is known. Each peer gets its turn.
    pub(super) fn peer_to_ask(&self, round: usize) -> Option<NodeId> {
        let all = self.peers.all();
        (!all.is_empty()).then(|| all[round % all.len()])
    }

    pub(super) async fn propose_to(&self, leader: NodeId, request: &Request, remaining: Duration) -> Written {
        let call = Call::Propose {
            format: request.command.format(),
            request: request.clone(),
        };
        match self.peers.call(leader, &call, &[], remaining).await {
            Ok(Reply::Receipt { index, receipt }) => Written::Receipt(index, receipt),
            Ok(Reply::NotLeader { leader, .. }) => Written::NotLeader(leader),
            Ok(Reply::Busy(why)) => Written::Busy(why),
            Ok(Reply::Unknown(why)) => Written::Unknown(why),
            Ok(_) => Written::Unknown("the reply does not match the call".into()),
            Err(error @ CallError::Unreached(..)) => Written::Busy(error.to_string()),
            Err(error) => Written::Unknown(error.to_string()),
        }
    }

    /// Proposes to Raft on this node, which has to be the leader.
    pub(super) async fn propose_here(&self, request: Request) -> Written {
        let Some(term) = self.term_led() else {
            return Written::NotLeader(self.leader());
        };
        let raises = matches!(request.command, Command::UseFormat { .. });
        if request.command.format() > self.view().state.format && !raises {
            // Nodes that cannot read the command would stop if it were in the log.
            return Written::Busy(Refused::too_new().to_string());
        }
        let Ok(_permit) = self.proposals.try_acquire() else {
            return Written::Busy("the leader is handling too many proposals".into());
        };
        // A node that no longer leads could wait for ever for the outcome of its entries, because the new leader may
        // not reach it.
        let mut metrics = self.raft.metrics();
        let lost = metrics.wait_until(|now| now.current_term != term || now.state != ServerState::Leader);
        let written = tokio::select! {
            biased;
            written = self.raft.client_write(request) => written,
            _ = lost => return Written::Unknown("leadership changed".into()),
        };
        match written {
            Ok(done) => Written::Receipt(done.log_id.index, done.data),
            // Raft has appended nothing: this node no longer leads, or has not heard from a majority lately.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Written::Busy("the voters do not answer".into())
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Written::Unknown("leadership changed".into())
            }
            Err(error) => Written::Unknown(error.to_string()),
        }
    }

    /// Waits until this node has applied the log up to `index`, and returns its state.
    pub(super) async fn wait_applied(&self, index: u64) -> Result<Arc<View>, ProposeError> {
        self.wait_applied_within(index, self.options.timing.propose).await
    }

    pub(super) async fn wait_applied_within(
        &self,
        index: u64,
        limit: Duration,
    ) -> Result<Arc<View>, ProposeError> {
        let mut views = self.views.clone();
        let is_applied = views.wait_for(|view| view.applied >= index);
        match tokio::time::timeout(limit, is_applied).await {
            Ok(Ok(view)) => Ok(view.clone()),
            _ => Err(ProposeError::Unknown(
                "the change was committed, but this node has not applied it in time".into(),
            )),
        }
    }

    // Leadership, reads, leases.

    /// The term in which this node leads and can do a leader's work, as far as it knows. `None` while its store fails
    /// or its links are bad.
    pub(super) fn term_led(&self) -> Option<u64> {
        self.term().filter(|_| self.is_able())
    }

    /// Whether this node's store and links let it lead.
    pub(super) fn is_able(&self) -> bool {
        self.store.trouble().is_none() && !*self.steps_back.borrow()
    }

    /// The term in which this node leads, as far as it knows, even while its store fails.
    fn term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id);
        leads.then_some(metrics.current_term)
    }

    pub(super) fn leases(&self) -> std::sync::MutexGuard<'_, Leases> {
        // The entry is changed as a whole, so a panic leaves it usable.
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn update_term(&self) {
        // This uses `term`, not `term_led`: while the store fails, the leases that this node granted and refused in the
        // term still count.
        let term = self.term();
        self.leases().set_term(term, Instant::now());
    }

    /// On the leader: confirms with a quorum that this node leads. Returns the log index that a state must have reached
    /// to show everything committed by now.
    pub(super) async fn confirm_read(&self) -> Result<u64, ProposeError> {
        if self.term_led().is_none() {
            // Do not ask the others for a confirmation: it would count as a heartbeat, and keep them waiting for this
            // node.
            return Err(ProposeError::NotLeader);
        }
        let confirm = self.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        match tokio::time::timeout(self.options.timing.propose, confirm).await {
            Ok(Ok(read)) => Ok(read.log_id().index),
            Ok(Err(RaftError::APIError(_))) => Err(ProposeError::NotLeader),
            Ok(Err(error)) => Err(ProposeError::Unavailable(error.to_string())),
            Err(_) => Err(ProposeError::Unavailable("the voters do not answer".into())),
        }
    }

    pub(super) async fn read_index(&self) -> Result<u64, ProposeError> {
        let mut why = ProposeError::Unavailable("there is no leader".into());
        let deadline = Instant::now() + self.options.timing.propose;
        while Instant::now() < deadline {
            let reply = match self.leader() {
                None => None,
                Some(leader) if leader == self.identity.node => match self.confirm_read().await {
                    Ok(index) => return Ok(index),
                    Err(error) => {
                        why = error;
                        None
                    }
                },
                Some(leader) => {
                    let limit = self.options.timing.propose;
                    let called = self.peers.call(leader, &Call::Read, &[], limit);
                    self.while_leader_unchanged(called).await.and_then(Result::ok)
                }
            };
            if let Some(Reply::Index(index)) = reply {
                return Ok(index);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(why)
    }

    /// Waits until this node has applied everything committed by now, and returns its state.
    pub(super) async fn confirmed(&self) -> Result<Arc<View>, ProposeError> {
        let index = self.read_index().await?;
        self.wait_applied(index).await
    }

    /// On the leader: records whether a node lacks disk space.
    pub(super) fn record_space(&self, node: NodeId, short: bool) {
        // Each entry is changed as a whole, so a panic leaves the map usable.
        let mut all = self.short.lock().unwrap_or_else(PoisonError::into_inner);
        match short {
            true => all.insert(node, Instant::now()),
            false => all.remove(&node),
        };
    }

    /// The reason for refusing users' changes because a node lacks disk space, if this node knows of one. Only the
    /// leader knows it of all nodes.
    pub(super) fn local_space_refusal(&self) -> Option<String> {
        let full = |name: &str| {
            format!(
                "the file system with the directory of node {name} is full, and the remaining space is reserved for what the cluster itself has to \
                 write: free some space on it first"
            )
        };
        if self.store.is_short() {
            return Some(full(&self.options.name));
        }
        let view = self.view();
        let all = self.short.lock().unwrap_or_else(PoisonError::into_inner);
        let (node, _) = all.iter().find(|(_, reported)| reported.elapsed() < LEASE)?;
        Some(full(&view.state.nodes.get(node)?.name))
    }

    /// Waits a while for the end of [`super::Cluster::set_catching_up`].
    pub(super) async fn caught_up(&self) -> Result<(), String> {
        let mut catching_up = self.catching_up.subscribe();
        let over = catching_up.wait_for(|is_catching_up| !is_catching_up);
        let waited = tokio::time::timeout(self.options.timing.propose, over).await;
        waited.map(drop).map_err(|_| CATCHING_UP.into())
    }

    /// The reason for refusing users' changes now, if any: a lack of disk space, as far as the leader knows, or disks
    /// that may have newer records than the state.
    pub(super) async fn growth_refusal(&self) -> Option<String> {
        if let Err(why) = self.caught_up().await {
            return Some(why);
        }
        let refusal = self.local_space_refusal();
        match self
            .leader()
            .filter(|leader| refusal.is_none() && *leader != self.identity.node)
        {
            None => refusal,
            Some(leader) => match self.peers.call(leader, &Call::Room, &[], LEASE / 3).await {
                Ok(Reply::Busy(why)) => Some(why),
                // If the leader cannot be reached, the proposal itself will fail.
                _ => None,
            },
        }
    }

    /// On the leader: grants a lease to a node. The lease is valid once the node's state has reached the returned log
    /// index.
    pub(super) async fn grant_lease(&self, node: NodeId, incarnation: u128) -> Result<u64, ProposeError> {
        let term = self.term_led().ok_or(ProposeError::NotLeader)?;
        if self.shuns(node) {
            return Err(ProposeError::Unavailable(SHUNNED.into()));
        }
        let ticket = self.leases().ticket();
        let index = self.confirm_read().await?;
        let view = self.wait_applied(index).await?;
        if view.state.nodes.get(&node).map(|node| node.incarnation) != Some(incarnation) {
            return Err(ProposeError::Unavailable(
                "the cluster does not know this process yet".into(),
            ));
        }
        self.update_term();
        match self.leases().grant(node, term, ticket, Instant::now()) {
            true => Ok(index),
            false => Err(ProposeError::Unavailable(
                "the leader is taking volumes or VMs from the node".into(),
            )),
        }
    }

    pub(super) async fn propose_after_lease(
        self: &Arc<Self>,
        node: NodeId,
        command: &Command,
    ) -> Result<Applied, ProposeError> {
        self.update_term();
        let term = self.term_led().ok_or(ProposeError::NotLeader)?;
        let timeout = Duration::from_secs(command.waited().into());
        let is_barred = self.leases().bar(node, timeout, Instant::now());
        is_barred.map_err(|remaining| remaining.map_or(ProposeError::NotLeader, ProposeError::Leased))?;
        let request = Request {
            request: self.request(),
            term: Some(term),
            command: command.clone(),
        };
        // The task outlasts the caller's wait, so that a late commit lets the node have leases again.
        let core = Arc::clone(self);
        let writing = tokio::spawn(async move {
            let written = core.propose_here(request).await;
            // After a commit the node gets a lease only once it knows the change. If the outcome is unknown, it gets none in this term.
            if !matches!(written, Written::Unknown(_)) && core.term() == Some(term) {
                core.leases().unbar(node);
            }
            written
        });
        let Ok(Ok(written)) = tokio::time::timeout(self.options.timing.propose, writing).await else {
            return Err(ProposeError::Unknown(
                "the change was not committed in time".into(),
            ));
        };
        match written {
            Written::Receipt(_, Receipt::Expired) | Written::NotLeader(_) => Err(ProposeError::NotLeader),
            Written::Receipt(index, receipt) => {
                let view = self.wait_applied(index).await?;
                Ok(receipt.expand(command, &view.state)?)
            }
            Written::Busy(why) => Err(ProposeError::Unavailable(why)),
            Written::Unknown(why) => Err(ProposeError::Unknown(why)),
        }
    }
}
