//! Calls between nodes. A connection carries one request and one reply at a time; a peer may have several connections.
//!
//! Invariants:
//! * A connection carries frames only while the keyrings of both ends admit each other, and only to the
//!   node for which it was opened.
//! * A call that failed after anything was sent may have taken effect ([`CallError::Lost`]); its connection is dropped.
//! * Everything has a limit: frames, connections in each direction, idle connections, the time without progress.
//!
//! Not here: the listening socket. The node has one for all purposes, and passes on the connections for Raft.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use unibody_dataplane::wire::handshake::{HandshakeError, PARAMS, Purpose, Refusal};
use unibody_state::{ADDRESSES_MAX, Command, NODES_MAX, NodeId, hex_u128};

use super::connect::connect;
use super::frame::{End, Link};
use super::links::Report;
use super::machine::{Receipt, Request};
use super::names::Names;
use super::processes::Known;
use super::{LogId, SnapshotMeta, Types, Vote};
use crate::address::Address;
use crate::trust::{Connection, HANDSHAKE_MAX, Keyring, Me, Proof, Stream};

/// Longest snapshot, in bytes: enough for the largest volume with three replicas. Memory is allocated as the bytes
/// arrive.
pub(super) const SNAPSHOT_MAX: u64 = 16 << 30;
/// Bytes of a snapshot in one frame.
const PIECE: usize = 1 << 20;
/// Limit on simultaneous connections to one peer.
const LINKS_MAX: usize = 32;
/// How many idle connections to a peer are kept, and for how long.
const IDLE_MAX: usize = 4;
const IDLE_TIME: Duration = Duration::from_secs(20);
/// How long a connection stays open while the peer sends nothing.
pub(super) const QUIET_MAX: Duration = Duration::from_secs(60);
/// How long the status says that a handshake has failed for its proofs.
const DISTRUST_SHOWN: Duration = Duration::from_secs(20);

/// Tells whether a message from the first node may reach the second. Tests cut the network with it; production has
/// none.
pub type Gate = Arc<dyn Fn(NodeId, NodeId) -> bool + Send + Sync>;

/// What one node asks of another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Call {
    /// Append Raft's entries. In all calls, `format` is the oldest format that can hold their contents.
    Append {
        format: u32,
        rpc: AppendEntriesRequest<Types>,
    },
    Vote(VoteRequest<Types>),
    /// Install a snapshot. Its bytes follow in frames of their own.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        bytes: u64,
    },
    /// To the leader: apply this request.
    Propose {
        format: u32,
        request: Request,
    },
    /// To the leader: admit this node (`command` is its `AddNode`).
    Join {
        format: u32,
        command: Command,
        /// The newest format that the caller's program supports. Release 0.5.0 has it from here, and later ones from the handshake.
        knows: u32,
    },
    /// To the leader: renew the caller's lease.
    Lease {
        #[serde(with = "hex_u128")]
        incarnation: u128,
        /// The newest format that the caller's program supports.
        knows: u32,
        /// The file system with the caller's store is nearly full.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        short: bool,
    },
    /// To the leader: does every node have disk space for changes that users ask for?
    Room,
    /// To the leader: which log index must a state have reached to show everything that is committed by now?
    Read,
    /// To any node: is the caller still a member of the cluster?
    Member,
    /// To any node: the caller now has these addresses; where are the others?
    Here {
        addresses: Vec<String>,
    },
    /// To any node: what is known about the caller's progress?
    Known,
    /// To any node: a probe of the link. The reply has the same padding.
    Probe {
        report: Report,
        padding: String,
    },
}

/// The reply to a call.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Reply {
    Append(Appended),
    Vote(VoteResponse<Types>),
    Snapshot {
        vote: Vote,
    },
    /// The request was applied at or before this log index.
    Receipt {
        index: u64,
        receipt: Receipt,
    },
    /// The log index that the caller's state must reach.
    Index(u64),
    /// The caller was removed from the cluster.
    Removed,
    /// What is known about the caller.
    Known(Known),
    Probe {
        report: Report,
        padding: String,
    },
    /// The addresses of all nodes, as far as this node knows them.
    Nodes(BTreeMap<NodeId, Vec<String>>),
    /// This node does not lead. It names the leader, if it knows it.
    NotLeader {
        leader: Option<NodeId>,
        addresses: Vec<String>,
    },
    /// The call cannot be served now. Nothing was done.
    Busy(String),
    /// The outcome is unknown: the call may have taken effect.
    Unknown(String),
}

/// The reply to [`Call::Append`]. Raft's own type has no stable encoding.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Appended {
    /// The log now has all entries of the call.
    Success,
    /// The log lacks the entry before them.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for Appended {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Appended::Success,
            Err(AppendError::Conflict { .. }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        }
    }
}

impl Appended {
    /// The result of a call whose entries follow `before` and end at `last`. `None` if the reply cannot belong to it.
    pub(super) fn result(self, before: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<Types>> {
        Some(match self {
            Appended::Success => Ok(last),
            Appended::Conflict => Err(AppendError::Conflict {
                log_id: before?,
                hint: None,
            }),
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// Why there is no reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    /// Nothing was sent.
    #[error("node {0} could not be reached: {1}")]
    Unreached(String, String),
    /// The node at this address belongs to another cluster. Nothing was sent.
    #[error("the node at {0} belongs to another cluster: it has a different token")]
    WrongCluster(String),
    /// The call was sent, and may have taken effect.
    #[error("node {0} did not answer: {1}")]
    Lost(String, String),
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("the connection was not made in time")]
    TimedOut,
    #[error(transparent)]
    System(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
}

/// The frames of a connection, and what its peer has proven.
fn frames(connection: Connection, end: End) -> (Proof, Link<Stream>) {
    let proof = connection.proof.clone();
    let (stream, key) = connection.into_stream();
    (proof, Link::new(stream, key, end))
}

#[derive(Default)]
struct Entry {
    /// The node's addresses in the control state.
    addresses: Vec<String>,
    /// Other addresses at which the node answered or that another node reported, since the control state last changed
    /// them; the newest last.
    reported: Vec<String>,
    /// The index of the address to try next, in [`Entry::all_addresses`].
    next: usize,
    idle: Vec<(Instant, Proof, Link<Stream>)>,
    last_answer: Option<Instant>,
    /// When its program was last found too old for the cluster.
    outdated: Option<Instant>,
    links: Arc<AtomicUsize>,
}

impl Entry {
    /// All addresses of the node: those in the control state, then the others.
    fn all_addresses(&self) -> Vec<String> {
        let mut all = self.addresses.clone();
        all.extend(
            self.reported
                .iter()
                .filter(|reported| !self.addresses.contains(reported))
                .cloned(),
        );
        all
    }

    fn add_address(&mut self, address: &str) {
        let known = self.addresses.iter().chain(&self.reported);
        let fits = address.parse::<Address>().is_ok_and(|address| address.port() > 0);
        if fits && known.into_iter().all(|known| known != address) {
            if self.reported.len() >= ADDRESSES_MAX {
                self.reported.remove(0);
            }
            self.reported.push(address.to_owned());
            // A new address is tried first.
            self.next = self.all_addresses().len() - 1;
        }
    }
}

/// Counts as one connection to a peer until it is dropped.
struct ConnectionCount(Arc<AtomicUsize>);

impl Drop for ConnectionCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The other nodes: their addresses, the connections to them, and when they last answered.
pub(super) struct Peers {
    me: Me,
    gate: Option<Gate>,
    names: Names,
    /// When and where this node was last refused.
    refused: tokio::sync::watch::Sender<Option<(Instant, String)>>,
    entries: Mutex<BTreeMap<NodeId, Entry>>,
}

impl Peers {
    pub(super) fn new(me: Me, gate: Option<Gate>) -> Self {
        Peers {
            me,
            gate,
            names: Names::default(),
            refused: Default::default(),
            entries: Mutex::default(),
        }
    }

    fn with<T>(&self, node: NodeId, act: impl FnOnce(&mut Entry) -> T) -> T {
        // Each entry is changed as a whole, so a panic leaves the map usable.
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        act(entries.entry(node).or_default())
    }

    /// Replaces the known nodes and their addresses in the control state.
    pub(super) fn set_nodes(&self, nodes: BTreeMap<NodeId, Vec<String>>) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|node, _| nodes.contains_key(node));
        for (node, addresses) in nodes {
            let entry = entries.entry(node).or_default();
            if entry.addresses != addresses {
                *entry = Entry {
                    addresses,
                    last_answer: entry.last_answer,
                    links: Arc::clone(&entry.links),
                    ..Entry::default()
                };
            }
        }
    }

    /// Adds addresses at which a known node answered, or that another node reported.
    pub(super) fn add_address(&self, node: NodeId, addresses: &[String]) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = entries.get_mut(&node) {
            addresses
                .iter()
                .take(ADDRESSES_MAX)
                .for_each(|address| entry.add_address(address));
        }
    }

    /// All addresses of all other nodes.
    pub(super) fn all_addresses(&self) -> BTreeMap<NodeId, Vec<String>> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries
            .iter()
            .map(|(node, entry)| (*node, entry.all_addresses()))
            .collect()
    }

    /// Sets the addresses of a node that has none yet.
    pub(super) fn set_missing_addresses(&self, node: NodeId, addresses: &[String]) {
        self.with(node, |entry| {
            if entry.addresses.is_empty() {
                entry.addresses = addresses.to_vec();
            }
        });
    }

    pub(super) fn addresses(&self, node: NodeId) -> Vec<String> {
        self.with(node, |entry| entry.addresses.clone())
    }

    pub(super) fn all(&self) -> Vec<NodeId> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.keys().copied().collect()
    }

    /// When a node last answered a call of this one. A refusal does not count.
    pub(super) fn last_answer(&self, node: NodeId) -> Option<Instant> {
        self.with(node, |entry| entry.last_answer)
    }

    /// The address at which a node is called next, if its name can be resolved within `limit`.
    pub(super) async fn resolved_address(&self, node: NodeId, limit: Duration) -> Option<String> {
        let address = self.with(node, |entry| entry.all_addresses().into_iter().nth(entry.next))?;
        if let Ok(Ok(_)) = tokio::time::timeout(limit, self.names.find(&address)).await {
            return Some(address);
        }
        self.skip_address(node, &address);
        None
    }

    /// Lets the next call try another address of the node.
    pub(super) fn skip_address(&self, node: NodeId, address: &str) {
        self.with(node, |entry| {
            let all = entry.all_addresses();
            if all.get(entry.next).is_some_and(|next| next == address) {
                entry.next = (entry.next + 1) % all.len();
            }
        });
    }

    pub(super) fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        self.gate.as_ref().is_none_or(|gate| gate(from, to))
    }

    /// `on_loss`: see [`connect`].
    pub(super) async fn dial(
        &self,
        address: &str,
        expect: Option<NodeId>,
        on_loss: impl Fn() + Sync,
    ) -> Result<(Proof, Link<Stream>), DialError> {
        let connect = async { connect(&self.names.find(address).await?, on_loss).await };
        let connected = tokio::time::timeout(HANDSHAKE_MAX, connect).await;
        let stream = connected.map_err(|_| DialError::TimedOut)??;
        let dialed = self.me.dial(stream, Purpose::Control, [0; PARAMS], expect).await;
        if let (Err(HandshakeError::Refused(Refusal::Token)), Some(_)) = (&dialed, expect) {
            let is_new = self.distrust().is_none();
            self.refused
                .send_replace(Some((Instant::now(), address.to_owned())));
            if let Some(notice) = self.distrust().filter(|_| is_new) {
                tracing::warn!("{notice}");
            }
        }
        if let Some(node) = expect.filter(|_| matches!(dialed, Ok(_) | Err(HandshakeError::Outdated))) {
            self.with(node, |entry| entry.outdated = dialed.is_err().then(Instant::now));
        }
        Ok(frames(dialed?, End::Dialer))
    }

    /// Whether a node has lately answered with a program that is too old for the cluster.
    pub(super) fn is_outdated(&self, node: NodeId) -> bool {
        self.with(node, |entry| {
            entry.outdated.is_some_and(|at| at.elapsed() < DISTRUST_SHOWN)
        })
    }

    /// The notice that another node has lately refused this one.
    pub(super) fn distrust(&self) -> Option<String> {
        let (_, address) = self
            .refused
            .borrow()
            .clone()
            .filter(|(at, _)| at.elapsed() < DISTRUST_SHOWN)?;
        Some(format!(
            "the node at {address} accepts neither the key nor the secret of this node. If a rescue has left that node out, switch it off. If this node was locked out, or its directory was restored, let it join again with an empty directory"
        ))
    }

    /// Calls a node. `tail` is sent after the call, in frames of its own.
    pub(super) async fn call(
        &self,
        to: NodeId,
        call: &Call,
        tail: &[u8],
        limit: Duration,
    ) -> Result<Reply, CallError> {
        self.call_encoded(to, &call.encode(), tail, limit).await
    }

    /// The same for a caller that needs the length of the call.
    pub(super) async fn call_encoded(
        &self,
        to: NodeId,
        call: &[u8],
        tail: &[u8],
        limit: Duration,
    ) -> Result<Reply, CallError> {
        let unreached = |why: String| CallError::Unreached(to.to_string(), why);
        if !self.is_open(self.me.node, to) {
            return Err(unreached("the test has cut the connection".into()));
        }
        let links = self.with(to, |entry| Arc::clone(&entry.links));
        if links.fetch_add(1, Ordering::Relaxed) >= LINKS_MAX {
            links.fetch_sub(1, Ordering::Relaxed);
            return Err(unreached("too many calls at once".into()));
        }
        let _connection = ConnectionCount(links);
        let began = Instant::now();
        let idle = self.with(to, |entry| {
            entry
                .idle
                .retain(|(since, proof, _)| since.elapsed() < IDLE_TIME && self.me.keyring.admits(proof));
            entry.idle.pop()
        });
        let (proof, mut link) = match idle {
            Some((_, proof, link)) => (proof, link),
            None => {
                let dialed = tokio::time::timeout(limit, self.reach(to)).await;
                dialed
                    .map_err(|_| unreached("the connection was not made in time".into()))?
                    .map_err(unreached)?
            }
        };
        let left = limit.saturating_sub(began.elapsed());
        let reply = tokio::time::timeout(left, exchange_encoded(&mut link, call, tail)).await;
        let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match reply {
            Ok(_) if !self.is_open(to, self.me.node) => Err(CallError::Lost(
                to.to_string(),
                "the test has cut the connection".into(),
            )),
            Ok(reply) => {
                // A node whose Raft has stopped, or that cannot read the call, does not count as available, so that it
                // is replaced.
                let is_available = !matches!(reply, Reply::Unknown(_) | Reply::Busy(_));
                self.with(to, |entry| {
                    if is_available {
                        entry.last_answer = Some(Instant::now());
                    }
                    if entry.idle.len() < IDLE_MAX {
                        entry.idle.push((Instant::now(), proof, link));
                    }
                });
                Ok(reply)
            }
            Err(error) => {
                // The other idle connections are probably broken too.
                self.with(to, |entry| entry.idle.clear());
                Err(CallError::Lost(to.to_string(), error.to_string()))
            }
        }
    }

    pub(super) async fn reach(&self, to: NodeId) -> Result<(Proof, Link<Stream>), String> {
        let mut last = "its address is not known".to_owned();
        let all_addresses = self.with(to, |entry| entry.all_addresses());
        for _ in 0..all_addresses.len() {
            // The next call starts with the next address, even if this caller gives up at one that does not answer.
            let index = self.with(to, |entry| {
                let next = (entry.next + 1) % all_addresses.len();
                std::mem::replace(&mut entry.next, next)
            });
            let Some(address) = all_addresses.get(index) else {
                continue;
            };
            match self.dial(address, Some(to), || ()).await {
                Ok(dialed) => {
                    self.with(to, |entry| entry.next = index);
                    return Ok(dialed);
                }
                Err(error) => last = format!("{address}: {error}"),
            }
        }
        Err(last)
    }

    /// Tells the node at an address where this node is, and learns from it where the others are. Returns false if
    /// no node answers there.
    pub(super) async fn introduce(&self, address: &str, me: &[String], limit: Duration) -> bool {
        let Ok(Ok((peer, mut link))) = tokio::time::timeout(limit, self.dial(address, None, || ())).await
        else {
            return false;
        };
        let peer = peer.node;
        if !self.is_open(self.me.node, peer) {
            return false;
        }
        self.add_address(peer, &[address.to_owned()]);
        let call = Call::Here {
            addresses: me.to_vec(),
        };
        if let Ok(Ok(Reply::Nodes(nodes))) =
            tokio::time::timeout(limit, exchange(&mut link, &call, &[])).await
        {
            for (node, addresses) in nodes.iter().take(NODES_MAX) {
                self.add_address(*node, addresses);
            }
        }
        true
    }

    /// Calls the node at an address.
    pub(super) async fn call_address(
        &self,
        address: &str,
        call: &Call,
        limit: Duration,
    ) -> Result<Reply, CallError> {
        let talk = async {
            let (_, mut link) = self
                .dial(address, None, || ())
                .await
                .map_err(|error| match error {
                    DialError::Handshake(
                        HandshakeError::WrongToken | HandshakeError::Refused(Refusal::Token),
                    ) => CallError::WrongCluster(address.to_owned()),
                    other => CallError::Unreached(address.to_owned(), other.to_string()),
                })?;
            exchange(&mut link, call, &[])
                .await
                .map_err(|error| CallError::Lost(address.to_owned(), error.to_string()))
        };
        match tokio::time::timeout(limit, talk).await {
            Ok(result) => result,
            Err(_) => Err(CallError::Lost(address.to_owned(), "the call timed out".into())),
        }
    }
}

impl Call {
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("every call can be encoded")
    }
}

pub(super) async fn exchange(link: &mut Link<Stream>, call: &Call, tail: &[u8]) -> io::Result<Reply> {
    exchange_encoded(link, &call.encode(), tail).await
}

async fn exchange_encoded(link: &mut Link<Stream>, call: &[u8], tail: &[u8]) -> io::Result<Reply> {
    link.send(call).await?;
    for piece in tail.chunks(PIECE) {
        link.send(piece).await?;
    }
    let reply = link.receive().await?;
    Ok(serde_json::from_slice(&reply)?)
}

/// Entry point for fuzzing: the bytes of a call as an authenticated peer may send them. Panics only if a call that can
/// be decoded changes when it is encoded again.
pub fn fuzz_call(bytes: &[u8]) {
    if let Ok(call) = serde_json::from_slice::<Call>(bytes) {
        let text = serde_json::to_string(&call).expect("every call can be encoded");
        let again: Call = serde_json::from_str(&text).expect("an encoded call can be decoded");
        assert_eq!(
            serde_json::to_string(&again).expect("every call can be encoded"),
            text,
            "the call changed when it was encoded again"
        );
    }
}

/// Answers the calls of other nodes.
pub(super) trait Serve: Send + Sync + 'static {
    fn serve(&self, from: NodeId, call: Call, tail: Vec<u8>) -> impl Future<Output = Reply> + Send;
}

/// Answers the calls on one connection until it closes.
pub(super) async fn serve(
    connection: Connection,
    keyring: &Keyring,
    server: Arc<impl Serve>,
) -> io::Result<()> {
    let (proof, mut link) = frames(connection, End::Listener);
    let check = || {
        keyring
            .admits(&proof)
            .then_some(())
            .ok_or(io::ErrorKind::PermissionDenied)
    };
    loop {
        let message = match link.receive_within(QUIET_MAX).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Ok(()),
            message => message,
        };
        check()?;
        let call: Call = serde_json::from_slice(&message?)?;
        let mut tail = Vec::new();
        if let Call::Snapshot { bytes, .. } = &call {
            if *bytes > SNAPSHOT_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the snapshot is longer than any valid one",
                ));
            }
            while (tail.len() as u64) < *bytes {
                let piece = link.receive_within(QUIET_MAX).await?;
                if piece.is_empty() || tail.len() + piece.len() > *bytes as usize {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                check()?;
                tail.extend_from_slice(&piece);
            }
        }
        let reply = server.serve(proof.node, call, tail).await;
        link.send(&serde_json::to_vec(&reply)?).await?;
    }
}
