//! Sends Raft messages to the other nodes as HTTP POST requests. Messages are JSON, with two
//! exceptions: AppendEntries is encoded like the log (postcard), and a snapshot is one line of JSON
//! followed by the raw data.
//!
//! The path contains the id of the receiver. If another node has taken over the address, it rejects
//! the message. If a peer does not answer, openraft retries after one heartbeat. openraft's default
//! delay, up to a second, is longer than the election timeout of a peer that has just restarted.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::{Method, StatusCode};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::cluster::{KvCluster, Member, NodeId, Snapshot, SnapshotMeta, Vote};
use crate::contact::QuorumAcks;
use crate::http_client::HttpClient;
use crate::store::{LogStore, encode_header};

type RpcError = RPCError<KvCluster>;

/// The answer to an AppendEntries message. openraft's [`AppendError`] cannot be serialized, so each
/// transport defines its own form.
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendAnswer {
    /// The receiver has all entries of the message.
    Success,
    /// The receiver's log lacks the entry that precedes the entries of the message.
    Conflict,
    /// The receiver has this vote, and rejects the sender's vote.
    HigherVote(Vote),
}

/// The JSON line before the data of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The vote of the leader that sends the snapshot.
    pub vote: Vote,
    /// Last log entry and membership in the snapshot.
    pub meta: SnapshotMeta,
}

/// Creates connections to the peers.
#[derive(Clone)]
pub struct Peers {
    /// The HTTP client that all peers share.
    pub http: HttpClient,
    /// Records the acknowledgements of the peers.
    pub quorum_acks: Arc<QuorumAcks>,
    /// This node's log.
    pub log: LogStore,
    /// Delay before openraft retries an unreachable peer.
    pub retry_delay: Duration,
}

/// A peer to which messages are sent.
pub struct Peer {
    peers: Peers,
    target: NodeId,
    base_url: String,
}

impl Peers {
    /// Returns a client for `target`. It connects when the first message is sent.
    pub fn peer(&self, target: NodeId, member: &Member) -> Peer {
        Peer {
            peers: self.clone(),
            target,
            base_url: format!("http://{}/raft/{target}", member.raft),
        }
    }
}

impl RaftNetworkFactory<KvCluster> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Peer {
        self.peer(target, node)
    }
}

impl Peer {
    /// Sends `message` as JSON and decodes the answer.
    ///
    /// # Errors
    /// If the peer does not answer in time, has another id, or is stopping.
    pub async fn call<A: DeserializeOwned>(
        &self,
        path: &str,
        message: &impl Serialize,
        limit: Duration,
    ) -> anyhow::Result<A> {
        self.post(path, serde_json::to_vec(message)?.into(), limit)
            .await
    }

    async fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        body: Bytes,
        limit: Duration,
    ) -> anyhow::Result<A> {
        let uri = format!("{}/{path}", self.base_url);
        let answer = self
            .peers
            .http
            .send(Method::POST, &uri, body, limit)
            .await?;
        ensure!(
            answer.status == StatusCode::OK,
            "{uri} answered {}",
            answer.status
        );
        serde_json::from_slice(&answer.body)
            .with_context(|| format!("{uri} sent an invalid answer"))
    }
}

impl RaftNetworkV2<KvCluster> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        message: AppendEntriesRequest<KvCluster>,
        option: RPCOption,
    ) -> Result<AppendResult<KvCluster>, RpcError> {
        let body = postcard::to_vec(&message).map_err(unreachable)?;
        let log_position = self.peers.log.queue_position();
        let sent_at = Instant::now();
        let answer = self.post("append", body.into(), option.hard_ttl()).await;
        let result = match answer.map_err(unreachable)? {
            AppendAnswer::Success => Ok(message.last_log_id()),
            AppendAnswer::Conflict => {
                let log_id = message
                    .prev_log_id
                    .context("conflict at the start of the log");
                Err(AppendError::Conflict {
                    log_id: log_id.map_err(unreachable)?,
                    hint: None,
                })
            }
            AppendAnswer::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        };
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            let acks = &self.peers.quorum_acks;
            acks.record(message.vote, self.target, sent_at);
        }
        // When openraft gets the first acknowledgement, it also counts this node's own copy of the
        // entries toward the quorum. So return the answer only when that copy is on disk.
        let durable = self.peers.log.wait_durable(log_position).await;
        durable.map_err(unreachable)?;
        Ok(result)
    }

    async fn vote(
        &mut self,
        message: VoteRequest<KvCluster>,
        option: RPCOption,
    ) -> Result<VoteResponse<KvCluster>, RpcError> {
        let answer = self.call("vote", &message, option.hard_ttl()).await;
        Ok(answer.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<KvCluster>, StreamingError<KvCluster>> {
        let header = SnapshotHeader {
            vote,
            meta: snapshot.meta,
        };
        let header = encode_header(&header).map_err(unreachable)?;
        let body = [&header, &snapshot.snapshot[..]].concat().into();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = self.post("snapshot", body, option.hard_ttl()) => {
                Ok(answer.map_err(unreachable)?)
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.peers.retry_delay)))
    }
}

/// Sends `message` to all `peers` at the same time. Returns true as soon as `is_enough` returns
/// true for an answer; returns false if no such answer arrives within `limit`.
///
/// An unreachable peer may use the whole time limit, so this does not wait for all answers.
pub async fn ask_all<Q: Serialize, A: DeserializeOwned>(
    peers: Vec<Peer>,
    path: &str,
    message: &Q,
    limit: Duration,
    mut is_enough: impl FnMut(NodeId, A) -> bool,
) -> bool {
    let calls = peers
        .iter()
        .map(|peer| async move { (peer.target, peer.call(path, message, limit).await) });
    let mut answers: FuturesUnordered<_> = calls.collect();
    while let Some((from, answer)) = answers.next().await {
        if answer.is_ok_and(|answer| is_enough(from, answer)) {
            return true;
        }
    }
    false
}

/// Converts an error so that openraft waits before it tries again.
fn unreachable(error: impl Into<anyhow::Error>) -> Unreachable<KvCluster> {
    Unreachable::from_string(format!("{:#}", error.into()))
}
