//! Sends HTTP requests to other nodes.
//!
//! Short reads, which are nearly all requests, share kept connections. A kept connection may be dead without a sign, for example
//! after the other machine has lost power. A read is then repeated on a new one. A change cannot be repeated, so it always gets
//! a new connection, and goes to another address only if no byte of it was sent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::response::Parts;
use serde::de::DeserializeOwned;
use serde_json::Value;
use unibody_client::api::{ErrorCode, Problem};
use unibody_client::connection::{Credentials, Security, describe, is_unsent};
use unibody_client::socket::LINE_MAX;
use unibody_state::{NodeId, State};

use crate::stream::{NODE_PROOF, PASSED_ON};

/// How long another node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to report its status.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an unused connection is trusted. The server closes it after 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Most unused connections to one node: from this node, and from all nodes together. The server has 256 places.
const IDLE_MAX: usize = 3;
const IDLE_OF_ALL_MAX: usize = 128;

/// A request to the API of another node.
pub(super) struct Call {
    pub(super) path: String,
    /// Without it the method is GET.
    pub(super) body: Option<Value>,
    pub(super) timeout: Duration,
    pub(super) only_reads: bool,
}

/// The other nodes, with the connections to them.
#[derive(Default)]
pub(super) struct Peers(Mutex<BTreeMap<NodeId, Arc<Peer>>>);

/// One node, for as long as the way to reach it stays the same.
pub(super) struct Peer {
    terms: Terms,
    credentials: Credentials,
    kept: Mutex<Option<ureq::Agent>>,
}

#[derive(PartialEq)]
struct Terms {
    name: String,
    addresses: Vec<String>,
    bearer: String,
    idle_max: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Peers {
    /// Finds a node. Its connections are dropped after a rotation or a new address.
    pub(super) fn get(&self, state: &State, node: NodeId, credentials: Credentials) -> Option<Arc<Peer>> {
        let record = state.nodes.get(&node)?;
        let terms = Terms {
            name: record.name.clone(),
            addresses: record.addresses.clone(),
            bearer: credentials.bearer(),
            idle_max: IDLE_MAX.min(IDLE_OF_ALL_MAX / state.nodes.len()),
        };
        let mut all = lock(&self.0);
        all.retain(|id, peer| state.nodes.contains_key(id) && (*id != node || peer.terms == terms));
        let new = || {
            Arc::new(Peer {
                terms,
                credentials,
                kept: Mutex::default(),
            })
        };
        Some(Arc::clone(all.entry(node).or_insert_with(new)))
    }
}

impl Peer {
    /// Sends a request to the first address that works. The call blocks.
    pub(super) fn send<T: DeserializeOwned>(&self, call: &Call) -> Result<T, Problem> {
        let name = &self.terms.name;
        let unreadable = |error| Problem::from(format!("the answer of node {name} can not be read: {error}"));
        let mut last_error = String::from("it has no address");
        for address in &self.terms.addresses {
            match self.send_to(address, call) {
                Ok((head, _)) if head.status == StatusCode::NOT_FOUND && call.body.is_none() => {
                    return Err(format!("node {name} has an older version: upgrade it").into());
                }
                Ok((head, body)) if head.status.is_success() => {
                    return serde_json::from_slice(&body).map_err(unreadable);
                }
                Ok((head, body)) => {
                    return Err(serde_json::from_slice(&body)
                        .map_or_else(unreadable, |why: Problem| why.received(&head.headers)));
                }
                Err(error @ ureq::Error::BodyExceedsLimit(_)) => {
                    return Err(format!("node {name}: {error}").into());
                }
                Err(error @ ureq::Error::Io(_)) if call.only_reads || is_unsent(&error) => {
                    last_error = describe(&error.into_io())
                }
                Err(error) => {
                    let why = format!("node {name} did not answer: {error}");
                    return Err(ErrorCode::unanswered(!call.only_reads).because(why));
                }
            }
        }
        Err(ErrorCode::NodeLate.because(format!("node {name} can not be reached: {last_error}")))
    }

    fn send_to(&self, address: &str, call: &Call) -> Result<(Parts, Vec<u8>), ureq::Error> {
        // A longer read would wait its whole time on the connection to a dead machine.
        if call.only_reads && call.timeout == STATUS_TIMEOUT {
            let kept = lock(&self.kept)
                .get_or_insert_with(|| self.agent(call.timeout))
                .clone();
            let error = match self.exchange(&kept, address, call) {
                Err(error) if !is_unsent(&error) => error,
                outcome => return outcome,
            };
            // The other kept connections are probably dead too.
            *lock(&self.kept) = None;
            if let ureq::Error::Timeout(_) = error {
                return Err(error);
            }
        }
        self.exchange(&self.agent(call.timeout), address, call)
    }

    fn agent(&self, timeout: Duration) -> ureq::Agent {
        let config = ureq::Agent::config_builder()
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(timeout))
            .max_idle_age(IDLE_TIMEOUT)
            .max_idle_connections(self.terms.idle_max)
            .http_status_as_error(false)
            .proxy(None);
        self.credentials.agent(config.build(), Security::Tls)
    }

    fn exchange(
        &self,
        agent: &ureq::Agent,
        address: &str,
        call: &Call,
    ) -> Result<(Parts, Vec<u8>), ureq::Error> {
        let url = format!("http://{address}{}", call.path);
        let mut answer = match &call.body {
            Some(body) => self.sign(agent.post(url)).send_json(body)?,
            None => self.sign(agent.get(url)).call()?,
        };
        // By default ureq reads 10 MiB. The status of a node with 16,384 volumes is longer.
        let body = answer.body_mut().with_config().limit(LINE_MAX).read_to_vec()?;
        Ok((answer.into_parts().0, body))
    }

    fn sign<B>(&self, request: ureq::RequestBuilder<B>) -> ureq::RequestBuilder<B> {
        request
            .header("authorization", &self.terms.bearer)
            .header(PASSED_ON, "1")
            .header(NODE_PROOF, &self.credentials.node_proof)
    }
}

#[cfg(test)]
mod tests;
