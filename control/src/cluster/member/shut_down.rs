//! The clean shutdown of a node: its volumes are detached, its disks are flushed and marked clean. VMs keep running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Member, TICK};
use crate::agent::IO_TIMEOUT;
use crate::cluster::AgentError;

/// How long the shutdown waits for a majority to commit the last proposals. The other nodes may have stopped already.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// After so long without a majority, the shutdown stops waiting for one. This is longer than an election takes.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(6);

impl Member {
    /// Closes the disks for an `exec`, and waits for nothing else. If that takes long, the next process finds them as after
    /// a crash.
    pub(super) fn shut_down_for_restart(mut self) {
        self.context.fault_point("held");
        if let Err(error) = self.agent.shut_down(MAJORITY_TIMEOUT, || false) {
            tracing::warn!("{error}");
        }
        self.context.fault_point("exec");
        // Skip the destructors: `exec` frees everything at once.
        std::mem::forget(self);
    }

    /// Shuts the node down cleanly, or as if it had crashed if that is not possible in time.
    pub(super) fn shut_down(mut self) -> Result<(), AgentError> {
        // Volumes may wait for the outcomes of proposals, which need a majority. This task detects that there is none.
        let no_majority = Arc::new(AtomicBool::new(false));
        let (cluster, found) = (Arc::clone(&self.context.cluster), Arc::clone(&no_majority));
        self.runtime().spawn(async move {
            while let Ok(Ok(_)) = tokio::time::timeout(MAJORITY_TIMEOUT, cluster.confirmed_async()).await {
                tokio::time::sleep(TICK).await;
            }
            found.store(true, Ordering::Relaxed);
        });
        let closed = self
            .agent
            .shut_down(IO_TIMEOUT, || no_majority.load(Ordering::Relaxed));
        let mut has_majority = false;
        if let Some(runtime) = self.runtime.take() {
            // Waits until the last proposals are committed, so that other nodes need not wait for this one's lease to
            // end.
            if !no_majority.load(Ordering::Relaxed) {
                let confirmed = self.context.cluster.confirmed_async();
                let confirmed =
                    runtime.block_on(async { tokio::time::timeout(COMMIT_TIMEOUT, confirmed).await });
                has_majority = matches!(confirmed, Ok(Ok(_)));
            }
            runtime.shutdown_timeout(Duration::from_secs(2));
        }
        if closed.is_err() && !has_majority {
            // The whole cluster is being stopped, and this is one of the last nodes. No majority is left that could
            // mark the replicas of the other nodes as stale.
            tracing::warn!(
                "no majority of the nodes answers, so the node exits as if it had crashed: no data is lost"
            );
            return Ok(());
        }
        Ok(closed?)
    }
}
