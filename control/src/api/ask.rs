//! Sends requests to nodes: to this node through its agent, to the others through their API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use unibody_client::api::Problem;
use unibody_client::connection::{Credentials, Security, describe};
use unibody_client::local_request::{LocalAnswer, LocalRequest};
use unibody_client::socket::LINE_MAX;
use unibody_client::status::NodeStatus;
use unibody_client::vm_host::VmAct;
use unibody_state::{NodeId, State};

use super::Api;
pub(super) use crate::stream::{NODE_PROOF, PASSED_ON};

/// How long another node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take to carry out an action. The time that a guest has for it is added.
pub(super) const ACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// From this format of the control state on, every node supports [`LocalRequest::Disks`] and [`LocalRequest::Volume`].
pub(super) const FORMAT_WITH_VOLUME_REQUEST: u32 = 7;
/// From this format of the control state on, every node speaks TLS.
const FORMAT_WITH_TLS: u32 = 9;

/// The reports of the nodes that have answered.
pub(super) type Reported = BTreeMap<NodeId, NodeStatus>;

/// The body of a request, and the time for its answer.
type Post = (Value, Duration);

fn timeout(request: &LocalRequest) -> Duration {
    match request {
        LocalRequest::Status
        | LocalRequest::Disks
        | LocalRequest::Pressure
        | LocalRequest::Quiet
        | LocalRequest::Lacks { .. }
        | LocalRequest::Volume { .. }
        | LocalRequest::Vm {
            act: VmAct::Status, ..
        } => STATUS_TIMEOUT,
        _ => ACTION_TIMEOUT + request.guest_timeout(),
    }
}

impl Api {
    /// Sends a request to a node, which may be this one, and returns its answer.
    pub(super) async fn ask(&self, state: &State, node: NodeId, request: LocalRequest) -> LocalAnswer {
        if node != self.0.me {
            return self.ask_other(state, node, request).await;
        }
        if let LocalRequest::Vm { act, .. } = &request {
            // The agent may restart the VM right after this action. It then needs the newest definition, so a majority
            // has to confirm that this node's state is current.
            let (_, confirmed) = self.view().await;
            if act.needs_newest_state() && !confirmed {
                return Err("no majority of the nodes answers: try again when one does".into());
            }
        }
        let answer = tokio::time::timeout(timeout(&request), self.0.agent.ask(request)).await;
        answer.unwrap_or_else(|_| Err("the node is busy: try again".into()))
    }

    /// Sends a request to another node. The answer is parsed directly as `T`, without an intermediate JSON value,
    /// because a status can be long.
    async fn ask_other<T: DeserializeOwned + Send + 'static>(
        &self,
        state: &State,
        node: NodeId,
        request: LocalRequest,
    ) -> Result<T, String> {
        self.call(state, node, format!("/v1/nodes/{node}/command"), Some(request))
            .await
    }

    /// Posts `request` to a path of another node's API, or gets the path if there is no request.
    pub(super) async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        state: &State,
        node: NodeId,
        path: String,
        request: Option<LocalRequest>,
    ) -> Result<T, String> {
        let post = request.map(|request| (json!(request), timeout(&request)));
        self.forward(state, node, path, post).await
    }

    /// Posts nothing to a path of another node's API.
    pub(super) async fn post_empty<T: DeserializeOwned + Send + 'static>(
        &self,
        state: &State,
        node: NodeId,
        path: String,
    ) -> Result<T, String> {
        self.forward(state, node, path, Some((Value::Null, ACTION_TIMEOUT)))
            .await
    }

    /// Gets a path from all other nodes but witnesses, concurrently.
    pub(super) async fn get_from_others<T: DeserializeOwned + Send + 'static>(
        &self,
        state: &State,
        path: &str,
    ) -> Vec<(NodeId, Result<T, String>)> {
        let others = Vec::from_iter(
            state
                .nodes
                .keys()
                .copied()
                .filter(|node| *node != self.0.me && !state.is_witness(*node)),
        );
        join_all(
            others
                .into_iter()
                .map(|node| async move { (node, self.call(state, node, path.into(), None).await) }),
        )
        .await
    }

    async fn forward<T: DeserializeOwned + Send + 'static>(
        &self,
        state: &State,
        node: NodeId,
        path: String,
        request: Option<Post>,
    ) -> Result<T, String> {
        let Some(record) = state.nodes.get(&node) else {
            return Err(format!("there is no node {node}"));
        };
        let (name, addresses) = (record.name.clone(), record.addresses.clone());
        let (credentials, format) = (self.0.relay.credentials.get(), state.format);
        let asked = tokio::task::spawn_blocking(move || {
            send(&name, &addresses, &credentials, format, &path, request.as_ref())
        });
        asked.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    /// The status of this node. `None` if its agent is too busy to answer in time.
    pub(super) async fn own_status(&self) -> Option<NodeStatus> {
        let status = tokio::time::timeout(STATUS_TIMEOUT, self.0.agent.status()).await;
        let mut status = status.ok().flatten()?;
        status.notices.extend_from_slice(&self.0.relay.notices.borrow());
        Some(status)
    }

    /// The status of all nodes that answer in time. They are asked concurrently.
    pub(super) async fn reports(&self, state: &Arc<State>) -> Reported {
        self.ask_all(state, LocalRequest::Status).await
    }

    /// Like [`Api::reports`], but without volumes where all nodes support that.
    pub(super) async fn disk_reports(&self, state: &Arc<State>) -> Reported {
        let request = match state.format >= FORMAT_WITH_VOLUME_REQUEST {
            true => LocalRequest::Disks,
            false => LocalRequest::Status,
        };
        self.ask_all(state, request).await
    }

    async fn ask_all(&self, state: &Arc<State>, request: LocalRequest) -> Reported {
        let mut asking = JoinSet::new();
        for &node in state.nodes.keys() {
            let (api, state, request) = (self.clone(), Arc::clone(state), request.clone());
            asking.spawn(async move {
                let status = match request {
                    _ if node != api.0.me => api.ask_other(&state, node, request).await.ok(),
                    LocalRequest::Status => api.own_status().await,
                    _ => {
                        let answer = api.ask(&state, node, request).await.ok();
                        answer.and_then(|value| serde_json::from_value(value).ok())
                    }
                };
                (node, status)
            });
        }
        let mut reported = Reported::new();
        while let Some(answer) = asking.join_next().await {
            if let Ok((node, Some(status))) = answer {
                reported.insert(node, status);
            }
        }
        reported
    }
}

/// Sends a request to the API of a node, at the first of its addresses that accepts a connection.
/// `format` is that of the control state: plain HTTP is possible only while the cluster may have nodes without TLS.
fn send<T: DeserializeOwned>(
    name: &str,
    addresses: &[String],
    credentials: &Credentials,
    format: u32,
    path: &str,
    request: Option<&Post>,
) -> Result<T, String> {
    let config = ureq::Agent::config_builder()
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(request.map_or(STATUS_TIMEOUT, |(_, timeout)| *timeout)))
        .http_status_as_error(false)
        .proxy(None);
    let security = match format >= FORMAT_WITH_TLS {
        true => Security::Tls,
        false => Security::TlsIfSupported,
    };
    let agent = credentials.agent(config.build(), security);
    let mut last_error = String::from("it has no address");
    for address in addresses {
        let (url, bearer) = (format!("http://{address}{path}"), credentials.bearer());
        let answer = match request {
            Some((request, _)) => agent
                .post(url)
                .header("authorization", bearer)
                .header(PASSED_ON, "1")
                .header(NODE_PROOF, &credentials.node_proof)
                .send_json(request),
            None => agent
                .get(url)
                .header("authorization", bearer)
                .header(PASSED_ON, "1")
                .header(NODE_PROOF, &credentials.node_proof)
                .call(),
        };
        match answer {
            Ok(answer) if request.is_none() && answer.status() == 404 => {
                return Err(format!("node {name} has an older version: upgrade it"));
            }
            Ok(mut answer) => {
                let is_done = answer.status().is_success();
                // By default ureq reads 10 MiB. The status of a node with 16,384 volumes is longer.
                let body = answer.body_mut().with_config().limit(LINE_MAX).read_to_vec();
                let body = body.map_err(|error| format!("node {name}: {error}"))?;
                let unreadable = |error| format!("the answer of node {name} can not be read: {error}");
                return match is_done {
                    true => serde_json::from_slice(&body).map_err(unreadable),
                    false => Err(serde_json::from_slice::<Problem>(&body)
                        .map_or_else(unreadable, |problem| problem.error)),
                };
            }
            // Once connected, the node may have carried out the request. Trying another address could then repeat it.
            Err(ureq::Error::Io(error)) => last_error = describe(&error),
            Err(error @ (ureq::Error::ConnectionFailed | ureq::Error::HostNotFound)) => {
                last_error = error.to_string();
            }
            Err(error) => return Err(format!("node {name} did not answer: {error}")),
        }
    }
    Err(format!("node {name} can not be reached: {last_error}"))
}

#[cfg(test)]
mod tests {
    use unibody_client::status::VolumeStatus;

    use super::*;
    use crate::api::tests::tls::PlainNode;

    fn ask<T: DeserializeOwned>(node: &PlainNode, format: u32) -> Result<T, String> {
        let addresses = std::slice::from_ref(&node.address);
        send(
            "n",
            addresses,
            &Credentials::new("token"),
            format,
            "/",
            Some(&(json!(LocalRequest::Status), Duration::from_secs(600))),
        )
    }

    #[test]
    fn plain_http_is_used_only_until_all_nodes_are_upgraded() {
        let node = PlainNode::start(b"7".into());
        let why = ask::<u32>(&node, FORMAT_WITH_TLS).unwrap_err();
        assert!(why.contains("does not speak TLS"), "{why}");
        assert_eq!(node.requests(), 0);
        assert_eq!(ask(&node, FORMAT_WITH_TLS - 1), Ok(7));
        assert_eq!(node.requests(), 1);
    }

    #[test]
    fn a_status_longer_than_10_mib_is_read() {
        let volume = VolumeStatus {
            name: "v".repeat(64),
            counters: (0..40)
                .map(|n| (format!("a_counter_like_others_{n}"), n))
                .collect(),
            ..VolumeStatus::default()
        };
        let status = NodeStatus {
            volumes: vec![volume; 12_000],
            ..NodeStatus::default()
        };
        let body = serde_json::to_vec(&status).unwrap();
        assert!(body.len() > 10 << 20);
        assert_eq!(ask(&PlainNode::start(body), FORMAT_WITH_TLS - 1), Ok(status));
    }
}
