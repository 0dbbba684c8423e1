//! How requests and background loops use the cluster from one of its nodes.
//!
//! * `propose`: reads and changes the control state; `ask`, `peers`: send requests to nodes
//! * `status`, `usage`, `networks`, `outage`, `placement`, `room`: join the state with what the nodes report
//! * `volumes`: attaches volumes; `any_node`: all this for `crate::volumes`

pub(crate) mod any_node;
pub(crate) mod ask;
pub(crate) mod needed;
pub(crate) mod networks;
pub(crate) mod outage;
mod peers;
pub(crate) mod placement;
pub(crate) mod propose;
pub(crate) mod room;
pub(crate) mod status;
pub(crate) mod usage;
pub(crate) mod volumes;
pub(crate) mod waits;

use std::sync::Arc;

use tokio::sync::watch;
use unibody_client::connection::Credentials;
use unibody_state::{Attempt, NodeId};

use super::MemberHandle;
use crate::access::Keys;
use crate::raft::Cluster;
use crate::trust::{ClusterSecret, Derived};
use crate::vm_host::VmHost;

/// The cluster as this node sees it. A clone is cheap.
#[derive(Clone)]
pub(crate) struct ClusterHandle {
    shared: Arc<Shared>,
    /// The attempt at a task for which the handle acts.
    attempt: Option<Attempt>,
}

/// What all handles of a node share.
pub(crate) struct Shared {
    pub(crate) agent: MemberHandle,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) host: Arc<dyn VmHost>,
    pub(crate) me: NodeId,
    /// The address at which others reach this node.
    pub(crate) address: String,
    /// The cores of the reactors.
    pub(crate) cores: Vec<usize>,
    pub(crate) keys: Derived<Arc<Keys>>,
    pub(crate) credentials: Derived<Credentials>,
    /// What the node's status says beside the agent's notices.
    pub(crate) notices: watch::Sender<Vec<String>>,
    peers: peers::Peers,
    speed: waits::Speed,
}

impl ClusterHandle {
    /// The link to the web console. It leads to this node, unless only others have an address for users.
    pub(crate) fn page(&self) -> String {
        let view = self.cluster.view();
        let nodes = &view.state.nodes;
        let web = nodes
            .get(&self.me)
            .into_iter()
            .chain(nodes.values())
            .find_map(|node| node.web.first());
        format!("https://{}/", web.unwrap_or(&self.address))
    }

    pub(crate) fn new(
        agent: MemberHandle,
        cluster: Arc<Cluster>,
        host: Arc<dyn VmHost>,
        address: String,
        cores: Vec<usize>,
    ) -> Self {
        let keyring = cluster.keyring();
        let shared = Arc::new(Shared {
            me: cluster.identity().node,
            keys: keyring.derive(|secret| Keys::new(&secret.api_token(), secret.signing_key()).into()),
            credentials: keyring.derive(ClusterSecret::credentials),
            notices: Default::default(),
            peers: Default::default(),
            speed: Default::default(),
            agent,
            cluster,
            host,
            address,
            cores,
        });
        ClusterHandle {
            shared,
            attempt: None,
        }
    }
}

impl std::ops::Deref for ClusterHandle {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}
