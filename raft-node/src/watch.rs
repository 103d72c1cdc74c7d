//! `GET /watch`: streams the node's state, one JSON object per line. The first line is sent
//! immediately, and another one for each change of role, term, leader or members. At least one line
//! is sent per second, so that the client can detect a lost connection.
//!
//! Changes in Raft are reported immediately. A node also loses its role if no message has confirmed
//! it for some time. This is reported within 20 ms.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::node::{Node, Report};
use crate::role::Phase;

/// Maximum time between two lines.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Maximum delay until the loss of a role by timeout is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the endless response.
pub async fn lines(State(node): State<Arc<Node>>) -> Response {
    let watcher = Watcher {
        node,
        last_report: None,
        last_sent_at: Instant::now(),
    };
    let lines = stream::unfold(watcher, |mut watcher| async move {
        let line = watcher.next_line().await?;
        Some((Ok::<_, Infallible>(line), watcher))
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, Body::from_stream(lines)).into_response()
}

struct Watcher {
    node: Arc<Node>,
    last_report: Option<Report>,
    last_sent_at: Instant,
}

impl Watcher {
    /// Waits for the next line. Returns `None` when the node closes its connections.
    async fn next_line(&mut self) -> Option<Bytes> {
        let mut raft = self.node.raft.metrics();
        let mut phase = self.node.phase();
        loop {
            // Mark the metrics as seen before reading them, so that no change in between is missed.
            drop(raft.borrow_and_update());
            if *phase.borrow_and_update() == Phase::Stopping {
                return None;
            }
            let report = self.node.report();
            let is_new = self
                .last_report
                .as_ref()
                .is_none_or(|last_report| is_change(last_report, &report));
            if is_new || self.last_sent_at.elapsed() >= HEARTBEAT {
                let mut line = serde_json::to_vec(&report).ok()?;
                line.push(b'\n');
                self.last_report = Some(report);
                self.last_sent_at = Instant::now();
                return Some(line.into());
            }
            tokio::select! {
                changed = raft.changed() => changed.ok()?,
                changed = phase.changed() => changed.ok()?,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

fn is_change(last_report: &Report, current: &Report) -> bool {
    let compared_fields = |report: &Report| {
        (
            report.role,
            report.term,
            report.leader,
            report.members_index,
        )
    };
    compared_fields(last_report) != compared_fields(current)
}
