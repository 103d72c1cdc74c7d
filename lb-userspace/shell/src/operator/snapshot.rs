//! A cached view of the agent's state and counters for all readers.
//!
//! The main loop gets at most [two queries per second](MAX_AGE) for it, regardless of the number of
//! readers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{Stats, Status, path};
use lb_engine::traffic::Totals;
use tokio::sync::{Mutex, mpsc};

use crate::operator::admin::{Query, QueryError, ask};

/// Maximum age of a snapshot.
const MAX_AGE: Duration = Duration::from_millis(500);

/// State of the agent and counters of the kernel at the same time.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// State of the agent.
    pub status: Arc<Status>,
    /// Counters of the kernel.
    pub stats: Arc<Stats>,
    /// The times of all requests, which only the metrics need.
    pub times: Arc<[Totals]>,
}

/// Creates and caches snapshots. Clones share the cache.
#[derive(Clone, Debug)]
pub struct SnapshotCache {
    queries: mpsc::Sender<Query>,
    latest: Arc<Mutex<Option<(Instant, Snapshot)>>>,
}

impl SnapshotCache {
    /// Sends its queries to the main loop at the other end of `queries`.
    pub fn new(queries: mpsc::Sender<Query>) -> Self {
        let latest = Arc::default();
        Self { queries, latest }
    }

    /// Returns the latest snapshot, or a new one if it is older than half a second.
    ///
    /// # Errors
    /// The agent does not answer or cannot read its counters.
    pub async fn latest(&self) -> Result<Snapshot, QueryError> {
        let now = Instant::now();
        self.newer_than(now.checked_sub(MAX_AGE).unwrap_or(now))
            .await
    }

    /// Returns the current counters. This is much cheaper than a snapshot, which includes the
    /// status of all servers.
    ///
    /// # Errors
    /// See [`latest`](Self::latest).
    pub async fn stats(&self) -> Result<Stats, QueryError> {
        let time_limit = path::response_timeout(path::STATS);
        ask(&self.queries, time_limit, Query::Stats).await
    }

    /// Returns the latest snapshot, or a new one if it was created before `min_time`.
    ///
    /// # Errors
    /// See [`latest`](Self::latest).
    pub async fn newer_than(&self, min_time: Instant) -> Result<Snapshot, QueryError> {
        let Self { queries, latest } = self.clone();
        // A separate task, so that a snapshot is completed and cached even if the reader
        // disconnects.
        let task = tokio::spawn(async move {
            let mut latest = latest.lock().await;
            if let Some((at, snapshot)) = &*latest
                && *at > min_time
            {
                return Ok(snapshot.clone());
            }
            let requested = Instant::now();
            let time_limit = path::response_timeout(path::STATUS);
            let snapshot = ask(&queries, time_limit, Query::Snapshot).await?;
            *latest = Some((requested, snapshot.clone()));
            Ok(snapshot)
        });
        let stopping = |_| QueryError::Unavailable("the agent is stopping".to_owned());
        task.await.map_err(stopping)?
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a snapshot of an agent with one service and one server.
    pub fn snapshot() -> Snapshot {
        let address = "10.0.0.11:80";
        let status = serde_json::json!({
            "version": "1", "interface": "eth0", "hook": "tc", "pid": 1, "uptime_ms": 5000,
            "services": [{
                "name": "web", "listen": "10.0.0.100:80", "route": "any", "algorithm": "maglev",
                "pool": "p", "state": "no-target", "targets": [],
            }],
            "pools": [{
                "name": "p", "leader": null, "term": null, "problem": null,
                "servers": [{
                    "name": "n1", "address": address, "check_address": address, "state": "DOWN",
                    "role": "unknown", "term": null, "since_ms": 5000,
                    "check": { "code": "L7STS", "detail": "503", "took_ms": 1, "ago_ms": 1 },
                }],
            }],
        });
        let stats = serde_json::json!({
            "verdicts": [], "services": [], "targets": [],
            "table": { "flows": 0, "flows_max": 2, "pending": 0, "pending_max": 2 },
        });
        Snapshot {
            status: Arc::new(lb_api::sample::status(status)),
            stats: Arc::new(lb_api::sample::stats(stats)),
            times: Arc::default(),
        }
    }

    #[tokio::test]
    async fn concurrent_readers_share_one_query() {
        let (queries, mut query_receiver) = mpsc::channel(16);
        let snapshots = SnapshotCache::new(queries);
        let readers = (0..100).map(|_| {
            let snapshots = snapshots.clone();
            tokio::spawn(async move { snapshots.latest().await })
        });
        let readers: Vec<_> = readers.collect();
        // A reader that disconnects does not cause a second query.
        readers[0].abort();
        let Some(Query::Snapshot(reply)) = query_receiver.recv().await else {
            panic!("unexpected query");
        };
        reply.send(Ok(snapshot())).unwrap();
        for reader in readers.into_iter().skip(1) {
            assert!(reader.await.unwrap().is_ok());
        }
        assert!(query_receiver.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_stopped_agent_is_an_error() {
        let (queries, query_receiver) = mpsc::channel(1);
        drop(query_receiver);
        let error = SnapshotCache::new(queries).latest().await.unwrap_err();
        assert!(matches!(error, QueryError::Unavailable(_)), "{error}");
    }
}
