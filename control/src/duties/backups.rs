//! Drives the scheduled backups of `crate::volumes::backups`.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use tokio::runtime::Handle;
use unibody_client::backups::BackupOrder;
use unibody_client::local_request::LocalRequest;
use unibody_state::{NodeId, State};

use crate::clock::now;
use crate::cluster::handle::ClusterHandle;
use crate::cluster::handle::any_node::ClusterNode;
use crate::volumes::backups::{Answer, Dispatcher, NoAnswer, Nodes, Processes, Runs};
use crate::volumes::snapshots::CHORES_INTERVAL;

struct Servers {
    handle: ClusterHandle,
    runtime: Handle,
    /// The term of the dispatcher.
    term: u64,
}

impl Servers {
    async fn request(
        &self,
        node: NodeId,
        ticket: u64,
        start: Option<BackupOrder>,
    ) -> Result<Answer, NoAnswer> {
        let view = self.handle.cluster.view();
        let request = LocalRequest::Backups { ticket, start };
        match self.handle.ask(&view.state, node, request).await {
            Ok(answer) => serde_json::from_value(answer).map_err(|_| NoAnswer::Silent),
            Err(why) if why.error.contains("unknown variant") => Err(NoAnswer::Older),
            Err(_) => Err(NoAnswer::Silent),
        }
    }
}

impl Nodes for Servers {
    fn me(&self) -> NodeId {
        self.handle.me
    }

    fn ask(&self, node: NodeId, ticket: u64, start: Option<BackupOrder>) -> Result<Answer, NoAnswer> {
        self.runtime.block_on(self.request(node, ticket, start))
    }

    fn poll(&self, tickets: &[(NodeId, u64)]) -> Vec<Result<Answer, NoAnswer>> {
        let requests = tickets
            .iter()
            .map(|&(node, ticket)| self.request(node, ticket, None));
        self.runtime.block_on(join_all(requests))
    }

    fn state_if_leading(&self) -> Option<Arc<State>> {
        let (view, is_confirmed) = self.runtime.block_on(self.handle.view());
        (is_confirmed && self.handle.cluster.term_led() == Some(self.term)).then(|| Arc::clone(&view.state))
    }
}

/// While this node leads, gives the backups that are due to nodes. `own` are its own runs.
pub(crate) async fn dispatch(handle: ClusterHandle, own: Runs) {
    let (mut dispatcher, mut last_term) = (Dispatcher::default(), None);
    loop {
        tokio::time::sleep(CHORES_INTERVAL).await;
        let view = handle.cluster.view();
        let term = handle.cluster.term_led();
        if std::mem::replace(&mut last_term, term) != term {
            // A leader with an older version would start them again.
            if std::mem::take(&mut dispatcher).is_mixed {
                own.revoke();
            }
        }
        if let Some(term) = term
            && view.state.shutdown.is_none()
            && dispatcher.has_work(&view.state.backups, now())
        {
            let servers = Servers {
                term,
                handle: handle.clone(),
                runtime: Handle::current(),
            };
            let round = tokio::task::spawn_blocking(move || {
                let all: Vec<_> = view.state.servers().map(|(node, _)| *node).collect();
                let late = dispatcher.round(&servers, &all, Instant::now(), now());
                (dispatcher, late)
            });
            let (back, late) = round.await.unwrap_or_default();
            dispatcher = back;
            if let Some(command) = late {
                // The next round tries again.
                handle.propose(command).await.ok();
            }
        }
    }
}

/// Carries out the runs that this node has accepted.
pub(crate) async fn run(handle: ClusterHandle, runs: Runs) {
    let mut processes = Processes::new(runs.clone());
    loop {
        tokio::time::sleep(CHORES_INTERVAL / 2).await;
        if processes.have_work() {
            let token = handle.cluster.keyring().secret().api_token();
            processes.node = vec![
                ("UNIBODY_API", handle.address.clone().into()),
                ("UNIBODY_TOKEN", token.into()),
            ];
            let (any_node, me) = (ClusterNode::new(handle.clone()), handle.me);
            let step = tokio::task::spawn_blocking(move || {
                processes.step(&any_node, Some(me));
                processes
            });
            processes = step.await.unwrap_or_else(|_| Processes::new(runs.clone()));
        }
    }
}
