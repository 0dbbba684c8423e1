//! Carries Raft's own messages over the calls of `net`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot, Vote};
use unibody_state::{FORMAT_OLDEST, NodeId};

use super::net::{Call, CallError, Peers, Reply};
use super::store::format_of;
use super::{Contact, Types};

/// The slowest rate at which a snapshot may be sent, in bytes per millisecond. The timeout allows for it.
const SNAPSHOT_PACE: u64 = 16 << 10;

/// Raft's network: makes a [`Client`] for each peer.
pub(super) struct Network(pub(super) Arc<Peers>);

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, contact: &Contact) -> Client {
        self.0.set_missing_addresses(target, &contact.addresses);
        Client {
            peers: Arc::clone(&self.0),
            target,
        }
    }
}

/// Raft's connection to one peer.
pub(super) struct Client {
    peers: Arc<Peers>,
    target: NodeId,
}

type Rpc<T> = Result<T, RPCError<NodeId, Contact, RaftError<NodeId>>>;

impl Client {
    async fn rpc<T>(
        &self,
        call: &Call,
        option: RPCOption,
        expect_reply: impl FnOnce(Reply) -> Option<T>,
    ) -> Rpc<T> {
        match self.peers.call(self.target, call, &[], option.hard_ttl()).await {
            Ok(Reply::Busy(why) | Reply::Unknown(why)) => {
                Err(RPCError::Network(NetworkError::new(&io::Error::other(why))))
            }
            Ok(reply) => expect_reply(reply).ok_or_else(|| {
                RPCError::Network(NetworkError::new(&io::Error::other(
                    "the reply does not match the call",
                )))
            }),
            Err(error @ CallError::Unreached(..)) => Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }
}

impl RaftNetwork<Types> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<NodeId>> {
        let expect_reply = |reply| match reply {
            Reply::Append(response) => Some(response),
            _ => None,
        };
        let format = rpc.entries.iter().map(format_of).max().unwrap_or(FORMAT_OLDEST);
        self.rpc(&Call::Append { format, rpc }, option, expect_reply)
            .await
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, option: RPCOption) -> Rpc<VoteResponse<NodeId>> {
        let expect_reply = |reply| match reply {
            Reply::Vote(response) => Some(response),
            _ => None,
        };
        self.rpc(&Call::Vote(rpc), option, expect_reply).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let bytes = snapshot.snapshot.len() as u64;
        let call = Call::Snapshot {
            vote,
            meta: snapshot.meta,
            bytes,
        };
        let limit = option.hard_ttl() + Duration::from_millis(bytes / SNAPSHOT_PACE);
        let sending = self.peers.call(self.target, &call, &snapshot.snapshot, limit);
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = sending => reply,
        };
        match reply {
            Ok(Reply::Snapshot { vote }) => Ok(SnapshotResponse { vote }),
            Ok(_) => Err(StreamingError::Network(NetworkError::new(&io::Error::other(
                "the peer did not accept the snapshot",
            )))),
            Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}
