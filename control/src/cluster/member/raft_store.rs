//! Raft as the agent's state store. Proposals are passed on in order for each volume. Waiting proposals are batched, and
//! each is repeated until its outcome is known.
//!
//! Every proposal is answered exactly once, with its outcome. A proposal that may have been committed is proposed again
//! under the same request id, so it takes effect only once. If the node was cut off for so long that Raft has forgotten
//! the id, the proposal gets a new id. That is safe because every command that is proposed here names the generation,
//! configuration or placement that it is for, or has no effect when it is repeated. A batch is one entry of the log, so
//! the failure of a disk with replicas of a thousand volumes costs only a few entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use unibody_dataplane::config::Change;
use unibody_state::{Applied, Command, Disk, NodeId, Refused, ReplicaState, State};

use crate::cluster::COMMANDS_PER_ENTRY;
use crate::raft::{Cluster, ProposeError, RequestId};
use crate::state_store::{Answer, StateStore, View};

/// Pause before a proposal is repeated.
const PAUSE: Duration = Duration::from_millis(100);
/// While several volumes are rebuilt, their proposals wait so long for each other. Each entry costs every node a flush.
const LINGER: Duration = Duration::from_millis(50);

/// The control state of a cluster.
pub(super) struct RaftStore {
    cluster: Arc<Cluster>,
    proposals: mpsc::UnboundedSender<(Command, Answer)>,
}

impl RaftStore {
    /// Proposals are passed on by a task on `runtime`, until the store is dropped.
    pub(super) fn start(cluster: Arc<Cluster>, runtime: &tokio::runtime::Runtime) -> Self {
        let (proposals, receiver) = mpsc::unbounded_channel();
        runtime.spawn(run(Arc::clone(&cluster), receiver));
        RaftStore { cluster, proposals }
    }

    /// Returns a function that proposes a command, unless the outcome of its previous one is still unknown. It is for
    /// callers that repeat a proposal until the state shows its effect.
    pub(super) fn one_at_a_time(&self) -> impl Fn(Command) + Send + 'static {
        let (proposals, is_busy) = (self.proposals.clone(), Arc::new(AtomicBool::new(false)));
        move |command| {
            if !is_busy.swap(true, Ordering::Relaxed) {
                let is_busy = Arc::clone(&is_busy);
                let answer: Answer = Box::new(move |_| is_busy.store(false, Ordering::Relaxed));
                proposals.send((command, answer)).ok();
            }
        }
    }
}

impl StateStore for RaftStore {
    fn view(&self) -> Arc<View> {
        self.cluster.view()
    }

    fn confirmed(&self) -> Option<Arc<View>> {
        self.cluster.confirmed().ok()
    }

    fn propose(&self, command: Command, answer: Answer) {
        // Sending fails only while the node shuts down.
        self.proposals.send((command, answer)).ok();
    }
}

async fn run(cluster: Arc<Cluster>, mut proposals: mpsc::UnboundedReceiver<(Command, Answer)>) {
    let (mut waiting, mut was_batch) = (Vec::new(), false);
    loop {
        if !waiting.is_empty() {
            tokio::time::sleep(PAUSE).await;
        } else if let Some(first) = proposals.recv().await {
            waiting.push(first);
        } else {
            return;
        }
        waiting.extend(std::iter::from_fn(|| proposals.try_recv().ok()));
        let (view, end) = (cluster.view(), tokio::time::Instant::now() + LINGER);
        let can_wait = |(command, _): &(Command, Answer)| is_of_rebuild(&view.state, command);
        let mut lingers = (was_batch || waiting.len() > 1) && waiting.iter().all(can_wait);
        while lingers && let Ok(Some(next)) = tokio::time::timeout_at(end, proposals.recv()).await {
            lingers = can_wait(&next);
            waiting.push(next);
        }
        let mut ready = take_ready(&cluster, &mut waiting).await.into_iter();
        was_batch = ready.len() > 1;
        while ready.len() > 0 {
            let (commands, answers): (Vec<_>, Vec<_>) = ready.by_ref().take(COMMANDS_PER_ENTRY).unzip();
            for (answer, outcome) in answers.into_iter().zip(propose_all(&cluster, commands).await) {
                answer(outcome);
            }
        }
    }
}

/// Takes the commands that can be proposed now. One that gives up replicas on another node waits while the fault may be
/// this node's own, and so do later ones for the same volume. Small packets may carry the proposal of a node that cannot
/// send a write. The only copy in sync would then be on the sick node, and no other node could take the volume over.
async fn take_ready(cluster: &Cluster, waiting: &mut Vec<(Command, Answer)>) -> Vec<(Command, Answer)> {
    let (me, view) = (cluster.identity().node, cluster.view());
    let gives_up = |command: &Command| gives_up_other_node(&view.state, me, command);
    let has_any = waiting.iter().any(|(command, _)| gives_up(command));
    if !has_any || cluster.is_in_touch().await {
        return std::mem::take(waiting);
    }
    let mut held = BTreeSet::new();
    let is_ready = |(command, _): &mut (Command, Answer)| {
        if gives_up(command) {
            held.extend(command.volume().map(str::to_owned));
        }
        command.volume().is_none_or(|name| !held.contains(name))
    };
    waiting.extract_if(.., is_ready).collect()
}

/// Whether the command begins or ends the rebuild of replicas. No request of a guest waits for that.
fn is_of_rebuild(state: &State, command: &Command) -> bool {
    let Command::Propose { name, proposal } = command.unbound() else {
        return false;
    };
    match &proposal.change {
        Change::StartRebuild { .. } => true,
        Change::MarkInSync { disk, chunks, .. } => chunks.iter().all(|&chunk| {
            let slots = state
                .volumes
                .get(name)
                .and_then(|volume| volume.chunks.get(chunk as usize));
            (slots.into_iter().flatten())
                .any(|slot| slot.disk.0 == *disk && slot.state == ReplicaState::Rebuilding)
        }),
        _ => false,
    }
}

/// Whether the command would mark replicas on another node as stale.
fn gives_up_other_node(state: &State, me: NodeId, command: &Command) -> bool {
    let Command::Propose { name, proposal } = command.unbound() else {
        return false;
    };
    let Change::MarkStale { disk, .. } = proposal.change else {
        return false;
    };
    let is_owner = (state.volumes.get(name)).is_some_and(|volume| volume.generation == proposal.generation.0);
    is_owner && state.disks.get(&Disk(disk)).is_some_and(|disk| disk.node != me)
}

/// Proposes commands as one batch, and returns the outcome of each.
async fn propose_all(cluster: &Arc<Cluster>, commands: Vec<Command>) -> Vec<Result<Applied, Refused>> {
    let mut outcomes = Vec::with_capacity(commands.len());
    let mut remaining = vec![commands];
    while let Some(mut commands) = remaining.pop() {
        if commands.len() <= 1 {
            for command in commands {
                outcomes.push(propose_one(cluster, command).await.unwrap_or_else(Err));
            }
            continue;
        }
        match propose_one(cluster, Command::Batch(commands.clone())).await {
            Ok(Ok(Applied::Batch(results))) if results.len() == commands.len() => outcomes.extend(results),
            // The batch is too long or was refused as a whole, so it is split in two.
            _ => {
                remaining.push(commands.split_off(commands.len() / 2));
                remaining.push(commands);
            }
        }
    }
    outcomes
}

async fn propose_one(cluster: &Arc<Cluster>, command: Command) -> Result<Result<Applied, Refused>, Refused> {
    propose_with_id(cluster, cluster.request(), command).await
}

/// Repeats a proposal until its outcome is known. The outer error means that the command is too long for the log.
async fn propose_with_id(
    cluster: &Arc<Cluster>,
    mut request: RequestId,
    command: Command,
) -> Result<Result<Applied, Refused>, Refused> {
    loop {
        match cluster.propose_async(request, command.clone()).await {
            Ok(applied) => return Ok(Ok(applied)),
            Err(ProposeError::Refused(refused)) => return Ok(Err(refused)),
            Err(ProposeError::TooLong(bytes)) => {
                return Err(Refused::TooMany {
                    what: format!("bytes in a change ({bytes} were asked for)").into(),
                    max: 16 << 20,
                });
            }
            // This node may also be lagging. Wait, so that its state can catch up, then use a new id.
            Err(ProposeError::Forgotten) => {
                tokio::time::sleep(PAUSE).await;
                request = cluster.request();
            }
            Err(
                ProposeError::Unknown(_)
                | ProposeError::Unavailable(_)
                | ProposeError::NotLeader
                | ProposeError::Leased(_),
            ) => tokio::time::sleep(PAUSE).await,
        }
    }
}

#[cfg(test)]
mod tests {

    use unibody_state::BATCH_MAX;

    use super::*;
    use crate::fixtures::raft_options;
    use crate::raft::{REMEMBERED, Start};

    /// A node is cut off while a proposal is in flight, and returns after Raft has forgotten the request id.
    #[test]
    fn a_proposal_whose_id_is_forgotten_gets_a_new_id() {
        let dir = tempfile::tempdir().unwrap();
        let addresses = vec!["127.0.0.1:1".into()];
        let options = raft_options(dir.path().into(), "n1", addresses, crate::fixtures::keyring('1'));
        let cluster = Arc::new(Cluster::start(options, &Start::Init).unwrap());
        cluster.wait_member(Duration::from_secs(60)).unwrap();
        let node = cluster.identity().node;
        let old = cluster.request();
        let nothing = Command::Drain { node, on: false };
        let many = Command::Batch(vec![nothing; BATCH_MAX]);
        for _ in 0..=REMEMBERED / BATCH_MAX as u64 {
            cluster.propose(cluster.request(), &many).unwrap();
        }
        let command = Command::Drain { node, on: true };
        assert!(matches!(
            cluster.propose(old, &command),
            Err(ProposeError::Forgotten)
        ));
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let outcome = propose_with_id(&cluster, old, command);
        let outcome =
            runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), outcome).await });
        assert_eq!(outcome.expect("an outcome within 60 s"), Ok(Ok(Applied::Done)));
        assert!(cluster.view().state.nodes[&node].drain);
    }
}
