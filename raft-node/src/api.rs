//! The API port: clients read and write keys, and operators manage the cluster.
//!
//! | request | answer |
//! |---|---|
//! | `POST /kv {"key","value"}` | 200 `{"index","term"}` once a quorum has it on disk |
//! | `GET /kv/{key}[?consistency=…]` | 200 `{"key","value","node"}`, 404 |
//! | `DELETE /kv/{key}` | 200 `{"index","term","existed"}` |
//! | `GET /whoami` | 200 `{"node","role"}`, answered locally |
//! | `/members`, `/snapshot` | see [`crate::membership`] |
//! | `POST /transfer [{"to"}]` | 200 `{"leader","term"}` once another node is the leader |
//!
//! Writes from several clients can share a log index. The consistency of a read is `linearizable`
//! (default, on any node), `lease` or `eventual`. For `/transfer`, see [`crate::transfer`].
//!
//! | error | status and body |
//! |---|---|
//! | the leader cannot be confirmed for a linearizable read | 503 `{"error":"no_leader"}` |
//! | the node is not the leader | 503 `{"error":"not_leader","leader":{"id","api"}\|null}` |
//! | the node was removed from the cluster | 503 `{"error":"removed"}` |
//! | no quorum confirms a write in time, or before the node loses the lead | 504 `{"error":"outcome_unknown"}` |
//!
//! Every answer has the headers `X-Raft-Node`, `X-Raft-Role` and `X-Raft-Term`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{DefaultBodyLimit, Path, Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use nix::time::ClockId;
use openraft::async_runtime::WatchReceiver;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Mutex;

use crate::config::raw::Consistency;
use crate::kv::{Command, Outcome};
use crate::membership;
use crate::node::{GetError, Node};
use crate::transfer;
use crate::write_queue::{WriteError, Written};

/// Maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 1 << 10;
/// Maximum length of a request body in bytes: the key and the value as JSON. A larger write might
/// not be replicated within one heartbeat interval; see [`crate::write_queue`].
pub const BODY_BYTES_MAX: usize = 256 << 10;

/// Returns the routes of the API port.
pub fn router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/kv", post(put))
        .route("/kv/{*key}", get(read).delete(delete))
        .route("/whoami", get(whoami))
        .route("/transfer", post(transfer::post_transfer))
        .merge(membership::router())
        .fallback(unknown_path)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&node),
            add_node_headers,
        ))
        .with_state(node)
}

/// An error answer: an HTTP status, an error code for programs and a detail text for people.
pub struct ApiError {
    status: StatusCode,
    body: serde_json::Value,
}

impl ApiError {
    fn new(status: StatusCode, code: &str, detail: impl ToString) -> Self {
        let body = json!({"error": code, "detail": detail.to_string()});
        Self { status, body }
    }

    /// 400: the request is invalid.
    pub fn malformed(detail: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "malformed", detail)
    }

    /// 503: only the leader can do this. Names the leader if it is known. A node that was removed
    /// from the cluster answers with the error `removed` instead.
    pub fn not_leader(node: &Node) -> Self {
        if node.is_removed() {
            return Self::unavailable("removed", GetError::Removed);
        }
        let report = node.report();
        let leader = report.leader.zip(report.leader_api);
        let leader = leader.map(|(id, api)| json!({"id": id, "api": api}));
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            body: json!({"error": "not_leader", "leader": leader}),
        }
    }

    /// 504: the request may or may not have taken effect.
    pub fn outcome_unknown(detail: impl ToString) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", detail)
    }

    /// 503: the request cannot be served now.
    pub fn unavailable(code: &str, detail: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, detail)
    }

    /// 409: the current state of the cluster does not allow the request.
    pub fn conflict(code: &str, detail: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, code, detail)
    }

    fn not_found(code: &str, detail: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, detail)
    }

    /// Returns the label for this error in the metrics. All answers with status 503 count as
    /// `not_leader`.
    fn metric_label(&self) -> &'static str {
        match self.status {
            StatusCode::NOT_FOUND => "not_found",
            StatusCode::SERVICE_UNAVAILABLE => "not_leader",
            StatusCode::GATEWAY_TIMEOUT => "unknown",
            _ => "malformed",
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}

/// Adds the node's id, role and term to every answer.
async fn add_node_headers(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let term = node.raft.metrics().borrow_watched().current_term;
    let headers: &mut HeaderMap = response.headers_mut();
    headers.insert("x-raft-node", HeaderValue::from(node.id()));
    headers.insert(
        "x-raft-role",
        HeaderValue::from_static(node.role_decision().role.name()),
    );
    headers.insert("x-raft-term", HeaderValue::from(term));
    response
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody {
    key: Arc<str>,
    value: Arc<str>,
}

async fn put(State(node): State<Arc<Node>>, body: Bytes) -> Response {
    let operation = async {
        let PutBody { key, value } = serde_json::from_slice(&body).map_err(ApiError::malformed)?;
        check_key(&key)?;
        let written = write(&node, Command::Put { key, value }).await?;
        Ok(json!({"index": written.index, "term": written.term}))
    };
    count_and_respond(&node, "put", operation.await)
}

async fn delete(State(node): State<Arc<Node>>, Path(key): Path<String>) -> Response {
    let operation = async {
        check_key(&key)?;
        let written = write(&node, Command::Delete { key: key.into() }).await?;
        let existed = written.outcome == Outcome::Deleted;
        Ok(json!({"index": written.index, "term": written.term, "existed": existed}))
    };
    count_and_respond(&node, "delete", operation.await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadQuery {
    #[serde(default)]
    consistency: Consistency,
}

async fn read(
    State(node): State<Arc<Node>>,
    Path(key): Path<String>,
    query: Result<Query<ReadQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let operation = async {
        check_key(&key)?;
        let Query(ReadQuery { consistency }) =
            query.map_err(|rejection| ApiError::malformed(rejection.body_text()))?;
        let value = node
            .get(&key, consistency)
            .await
            .map_err(|error| match error {
                GetError::NoLease | GetError::Removed => ApiError::not_leader(&node),
                GetError::ReadIndex(error) => ApiError::unavailable("no_leader", error),
            })?;
        if let Some(cost) = node.settings.read_cost {
            // On the runtime's own threads, or on many others, this would delay the heartbeats.
            static TURN: Mutex<()> = Mutex::const_new(());
            let _turn = TURN.lock().await;
            let _ = tokio::task::spawn_blocking(move || use_cpu_time(cost)).await;
        }
        let value =
            value.ok_or_else(|| ApiError::not_found("no_such_key", "there is no such key"))?;
        Ok(json!({"key": key, "value": value, "node": node.id()}))
    };
    count_and_respond(&node, "get", operation.await)
}

/// Uses the thread's own clock, because the time of day also passes while the thread waits for a CPU.
fn use_cpu_time(cost: Duration) -> nix::Result<()> {
    let now = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from);
    let end = now()? + cost;
    while now()? < end {}
    Ok(())
}

async fn whoami(State(node): State<Arc<Node>>) -> Json<serde_json::Value> {
    Json(json!({"node": node.id(), "role": node.role_decision().role}))
}

async fn unknown_path() -> ApiError {
    ApiError::not_found("no_such_path", "unknown path")
}

async fn write(node: &Node, command: Command) -> Result<Written, ApiError> {
    let started = Instant::now();
    match node.write(command).await {
        Ok(written) => {
            node.metrics.observe_write(started.elapsed());
            Ok(written)
        }
        Err(WriteError::NotLeader) => Err(ApiError::not_leader(node)),
        Err(error @ (WriteError::OutcomeUnknown(_) | WriteError::LostLead)) => {
            Err(ApiError::outcome_unknown(error))
        }
        Err(error @ WriteError::Stopping) => Err(ApiError::unavailable("stopping", error)),
    }
}

fn check_key(key: &str) -> Result<(), ApiError> {
    match key.len() {
        0 => Err(ApiError::malformed("the key is empty")),
        length if length > KEY_BYTES_MAX => Err(ApiError::malformed(format!(
            "the key has {length} bytes; the maximum is {KEY_BYTES_MAX}"
        ))),
        _ => Ok(()),
    }
}

fn count_and_respond(
    node: &Node,
    verb: &'static str,
    outcome: Result<serde_json::Value, ApiError>,
) -> Response {
    let result = outcome
        .as_ref()
        .map_or_else(ApiError::metric_label, |_| "ok");
    node.metrics.count(verb, result);
    outcome.map(Json).into_response()
}
