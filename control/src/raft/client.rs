//! Carries Raft's own messages over the calls of `net`.
//!
//! The time of entries and snapshots grows with their size, the link and the peer's disk. If a late reply counted for nothing, they would
//! be sent again for ever. So their limit is far above what any working peer needs. A dead connection ends sooner, see `connect`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use tokio::task::JoinSet;
use unibody_state::{FORMAT_OLDEST, NodeId};

use super::elections::{Elections, PAUSE_MAX, is_early};
use super::net::{Appended, Call, CallError, Peers, Reply};
use super::store::format_of;
use super::{Contact, LogId, Snapshot, Types, Vote};

/// Pause between two attempts to reach a node.
const BACKOFF: Duration = Duration::from_millis(200);
/// How long a snapshot is offered to a node that cannot be reached. Raft would read it anew for each attempt.
const SNAPSHOT_KEPT: Duration = Duration::from_secs(20);
/// How long a heartbeat waits for its reply.
const HEARTBEAT_MAX: Duration = Duration::from_millis(1500);
/// The slowest transfer that is waited for, bytes per second. Without any limit, a frozen peer would keep the log from being purged.
const RATE_MIN: usize = 8_000;
/// The time that a peer gets beyond that of the transfer.
const STORING_MAX: Duration = Duration::from_secs(120);

/// The time for so many bytes in the slowest transfer that is waited for.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / RATE_MIN) as u64)
}

/// How long a call of so many bytes waits for its reply.
fn limit_for(bytes: usize) -> Duration {
    STORING_MAX + transfer_time(bytes)
}

/// Raft's network: makes a [`Client`] for each peer.
pub(super) struct Network(pub(super) Arc<Peers>, pub(super) Elections);

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, contact: &Contact) -> Client {
        self.0.set_missing_addresses(target, &contact.addresses);
        Client {
            peers: Arc::clone(&self.0),
            elections: self.1.clone(),
            target,
            conflict: None,
        }
    }
}

/// Raft's connection to one peer.
pub(super) struct Client {
    peers: Arc<Peers>,
    elections: Elections,
    target: NodeId,
    /// The entry that the peer lacked in its last reply.
    conflict: Option<LogId>,
}

type Rpc<T> = Result<T, RPCError<Types>>;

/// Turns the outcome of a call into Raft's. `expect_reply` picks the reply that belongs to the call.
fn outcome<T>(reply: Result<Reply, CallError>, expect_reply: impl FnOnce(Reply) -> Option<T>) -> Rpc<T> {
    match reply {
        Ok(Reply::Busy(why) | Reply::Unknown(why)) => Err(RPCError::Network(NetworkError::from_string(why))),
        Ok(reply) => expect_reply(reply)
            .ok_or_else(|| RPCError::Network(NetworkError::from_string("the reply does not match the call"))),
        Err(error @ CallError::Unreached(..)) => Err(RPCError::Unreachable(Unreachable::new(&error))),
        Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
    }
}

impl Client {
    /// Sends a heartbeat, and sends it again after each `interval` until one of these calls has ended. So a lost packet does not
    /// keep the peer waiting, and a late reply still counts.
    async fn heartbeat(&self, call: Call, interval: Duration) -> Rpc<Result<Reply, CallError>> {
        let (call, mut calls) = (Arc::new(call), JoinSet::new());
        loop {
            let (peers, target, call) = (Arc::clone(&self.peers), self.target, Arc::clone(&call));
            calls.spawn(async move { peers.call(target, &call, &[], HEARTBEAT_MAX).await });
            if let Ok(Some(ended)) = tokio::time::timeout(interval, calls.join_next()).await {
                // The others go on, so that their connections serve later calls.
                calls.detach_all();
                return Ok(ended.map_err(|ended| Unreachable::new(&ended))?);
            }
        }
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let (asked, before, last) = (rpc.vote, rpc.prev_log_id, rpc.last_log_id());
        let expect_reply = |reply| match reply {
            Reply::Append(Appended::HigherVote(vote)) if is_early(&vote, &asked) => None,
            Reply::Append(appended) => appended.result(before, last),
            _ => None,
        };
        let format = rpc.entries.iter().map(format_of).max().unwrap_or(FORMAT_OLDEST);
        let is_heartbeat = rpc.entries.is_empty();
        let call = Call::Append { format, rpc };
        let reply = match is_heartbeat {
            true => self.heartbeat(call, option.hard_ttl()).await?,
            false => {
                let call = call.encode();
                self.peers
                    .call_encoded(self.target, &call, &[], limit_for(call.len()))
                    .await
            }
        };
        let result = outcome(reply, expect_reply);
        let conflict = before.filter(|_| matches!(result, Ok(Err(AppendError::Conflict { .. }))));
        if conflict.is_some() && self.conflict == conflict {
            // The peer has lost an entry that it had confirmed. Raft would ask again at once, and forever.
            tokio::time::sleep(BACKOFF).await;
        }
        self.conflict = conflict;
        result
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        let asked = rpc.vote;
        let expect_reply = |reply| match reply {
            Reply::Vote(response) if !is_early(&response.vote, &asked) => Some(response),
            _ => None,
        };
        let (peers, target, limit) = (Arc::clone(&self.peers), self.target, option.hard_ttl());
        let (elections, began) = (self.elections.clone(), Instant::now());
        // The call outlasts Raft's limit, because a late vote begins the next election.
        let calling = tokio::spawn(async move {
            let call = Call::Vote(rpc.clone());
            let reply = peers.call(target, &call, &[], limit.max(PAUSE_MAX)).await;
            if let Ok(Reply::Vote(response)) = &reply {
                elections.answered(rpc, response, began.elapsed(), limit);
            }
            reply
        });
        let reply = tokio::time::timeout(limit, calling)
            .await
            .map_err(|late| NetworkError::new(&late))?;
        outcome(reply.map_err(|ended| Unreachable::new(&ended))?, expect_reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let bytes = snapshot.snapshot.len() as u64;
        let call = Call::Snapshot {
            vote,
            meta: snapshot.meta,
            bytes,
        };
        let sending = async {
            let begun = Instant::now();
            loop {
                match self
                    .peers
                    .call(
                        self.target,
                        &call,
                        &snapshot.snapshot,
                        limit_for(snapshot.snapshot.len()),
                    )
                    .await
                {
                    Err(CallError::Unreached(..)) if begun.elapsed() < SNAPSHOT_KEPT => {
                        tokio::time::sleep(BACKOFF).await
                    }
                    reply => break reply,
                }
            }
        };
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = sending => reply,
        };
        match reply {
            Ok(Reply::Snapshot { vote: theirs }) if !is_early(&theirs, &vote) => {
                Ok(SnapshotResponse { vote: theirs })
            }
            Ok(_) => Err(StreamingError::Network(NetworkError::from_string(
                "the peer did not accept the snapshot",
            ))),
            Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::wire::handshake::Purpose;

    use super::super::net::{Serve, serve};
    use super::*;
    use crate::fixtures::{LIMIT, keyring};
    use crate::trust::Me;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    /// A node that has given this vote, and has an empty log.
    struct Voter(Vote);

    impl Serve for Voter {
        async fn serve(&self, _: NodeId, call: Call, _: Vec<u8>) -> Reply {
            match call {
                Call::Append { rpc, .. } if rpc.vote == self.0 => Reply::Append(Appended::Conflict),
                Call::Append { .. } => Reply::Append(Appended::HigherVote(self.0)),
                Call::Vote(_) => Reply::Vote(VoteResponse::new(self.0, None, false)),
                _ => Reply::Index(7),
            }
        }
    }

    /// The client of node 1 for such a node, which waits before each handshake.
    async fn client_of(vote: Vote, wait: Duration) -> Client {
        let [near, far] = [1, 2].map(|number| {
            Me::new(
                NodeId(number),
                number.into(),
                &crate::random::draw(),
                keyring('1'),
            )
        });
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client {
            peers: Peers::new(near, None).into(),
            elections: Elections::default(),
            target: far.node,
            conflict: None,
        };
        client
            .peers
            .set_missing_addresses(far.node, &[port.local_addr().unwrap().to_string()]);
        tokio::spawn(async move {
            loop {
                let (tcp, far) = (port.accept().await.unwrap().0, far.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(wait).await;
                    let connection = far.accept(tcp, &[Purpose::Control]).await.ok()??;
                    serve(connection, &far.keyring, Voter(vote).into()).await.ok()
                });
            }
        });
        client
    }

    #[tokio::test]
    async fn raft_sees_every_later_vote_but_one_for_its_own_node() {
        let (vote, option) = (Vote::new_committed(4, NodeId(1)), || RPCOption::new(LIMIT));
        for (candidate, is_seen) in [(1, false), (3, true)] {
            let mut client = client_of(Vote::new(5, NodeId(candidate)), Duration::ZERO).await;
            let heartbeat = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let appended = client.append_entries(heartbeat, option()).await;
            let voted = client.vote(VoteRequest::new(vote, None), option()).await;
            assert_eq!([appended.is_ok(), voted.is_ok()], [is_seen; 2]);
        }
    }

    #[tokio::test]
    async fn a_node_that_has_lost_entries_is_not_asked_in_a_busy_loop() {
        let vote = Vote::new_committed(4, NodeId(1));
        let mut client = client_of(vote, Duration::ZERO).await;
        let mut calls = 0;
        let asking = async {
            loop {
                let heartbeat = AppendEntriesRequest {
                    vote,
                    prev_log_id: Some(super::super::log_id(4, NodeId(1), 7)),
                    entries: Vec::new(),
                    leader_commit: None,
                };
                let result = client.append_entries(heartbeat, RPCOption::new(LIMIT)).await;
                assert!(matches!(result, Ok(Err(AppendError::Conflict { .. }))));
                calls += 1;
            }
        };
        // A slow machine only lowers the count.
        tokio::select! {
            biased;
            () = tokio::time::sleep(4 * BACKOFF) => assert!(calls <= 5, "{calls} calls"),
            () = asking => {}
        }
    }

    #[tokio::test]
    async fn a_node_is_reached_although_a_handshake_takes_longer_than_a_heartbeat() {
        let client = client_of(Vote::new(0, NodeId(0)), 2 * HEARTBEAT).await;
        let ask = || client.heartbeat(Call::Read, HEARTBEAT);
        let answered = async { while !matches!(ask().await, Ok(Ok(Reply::Index(7)))) {} };
        tokio::time::timeout(LIMIT, answered)
            .await
            .expect("no call has got its reply");
    }

    #[tokio::test]
    async fn the_reply_to_entries_counts_however_late_it_is() {
        let vote = Vote::new_committed(4, NodeId(1));
        let mut client = client_of(vote, HEARTBEAT_MAX + HEARTBEAT).await;
        let append = AppendEntriesRequest {
            vote,
            prev_log_id: Some(super::super::log_id(4, NodeId(1), 7)),
            entries: vec![super::super::Entry {
                log_id: super::super::log_id(4, NodeId(1), 8),
                payload: openraft::EntryPayload::Blank,
            }],
            leader_commit: None,
        };
        let result = client.append_entries(append, RPCOption::new(HEARTBEAT)).await;
        assert!(matches!(result, Ok(Err(AppendError::Conflict { .. }))));
    }
}
