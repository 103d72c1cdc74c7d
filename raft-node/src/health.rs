//! The health port: endpoints for load balancers and monitoring. They accept GET, HEAD and OPTIONS,
//! and answer 200 for yes and 503 for no. No endpoint waits for another node.
//!
//! | path | 200 if |
//! |---|---|
//! | `/primary` | the node is the leader, and its role is confirmed (see [`crate::role`]) |
//! | `/replica[?lag=N]` | the node is a replica (see [`crate::role`]) at most N entries behind |
//! | `/ready` | `/primary` or `/replica` returns 200 |
//! | `/health`, `/live` | Raft is running and the storage works |
//! | `/health/detailed` | same as `/health`; the body also has members and log positions |
//! | `/metrics` | always: metrics in Prometheus' text format |
//! | `/members` | always: the member list, see [`crate::membership`] |
//! | `/watch` | always: a stream with a line per change, see [`crate::watch`] |
//!
//! The body is a [`Report`] as JSON. The headers `X-Raft-…` have the same values.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::membership;
use crate::node::{Node, Report};
use crate::role::Role;
use crate::watch;

/// Returns the routes of the health port.
pub fn router(node: Arc<Node>) -> Router {
    // axum answers HEAD on every GET route.
    let with_options = |route: MethodRouter<Arc<Node>>| route.options(options);
    Router::new()
        .route("/primary", with_options(get(primary)))
        .route("/replica", with_options(get(replica)))
        .route("/ready", with_options(get(ready)))
        .route("/live", with_options(get(live)))
        .route("/health", with_options(get(live)))
        .route("/health/detailed", with_options(get(detailed)))
        .route("/metrics", with_options(get(metrics)))
        .route("/members", with_options(get(membership::list)))
        .route("/watch", with_options(get(watch::lines)))
        .with_state(node)
}

/// Returns 200 if `is_success`, otherwise 503, with the headers of `report`.
fn answer(is_success: bool, report: &Report, body: impl Serialize) -> Response {
    let status = match is_success {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, report_headers(report), Json(body)).into_response()
}

async fn primary(State(node): State<Arc<Node>>) -> Response {
    let report = node.report();
    answer(report.role == Role::Leader, &report, &report)
}

#[derive(Deserialize)]
struct ReplicaQuery {
    /// Maximum lag of the replica in log entries.
    lag: Option<u64>,
}

async fn replica(State(node): State<Arc<Node>>, Query(query): Query<ReplicaQuery>) -> Response {
    let report = node.report();
    let is_lag_acceptable = query.lag.is_none_or(|lag_max| report.lag <= lag_max);
    let is_usable = report.role == Role::Replica && is_lag_acceptable;
    answer(is_usable, &report, &report)
}

async fn ready(State(node): State<Arc<Node>>) -> Response {
    let report = node.report();
    answer(report.role != Role::Unknown, &report, &report)
}

async fn live(State(node): State<Arc<Node>>) -> Response {
    let report = node.report();
    answer(node.failure().is_none(), &report, &report)
}

async fn detailed(State(node): State<Arc<Node>>) -> Response {
    let report = node.report();
    let failure = node.failure();
    let metrics = node.raft.metrics().borrow_watched().clone();
    let body = json!({
        "report": report,
        "failure": failure,
        "state": format!("{:?}", metrics.state).to_lowercase(),
        "last_log": metrics.last_log_index,
        "snapshot": metrics.snapshot.map(|id| id.index),
        "purged": metrics.purged.map(|id| id.index),
        "keys": node.state_machine.read(|applied| applied.kv.len()),
        "replication": metrics.replication.map(|matched| {
            matched.into_iter().map(|(id, log)| (id.to_string(), log.map(|id| id.index))).collect::<std::collections::BTreeMap<_, _>>()
        }),
        "members": membership::member_list(&node).members,
    });
    answer(failure.is_none(), &report, body)
}

async fn metrics(State(node): State<Arc<Node>>) -> impl IntoResponse {
    let keys = node.state_machine.read(|applied| applied.kv.len());
    let format = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let text = node.metrics.scrape(&node.report(), keys);
    ([(header::CONTENT_TYPE, format)], text)
}

async fn options() -> impl IntoResponse {
    (StatusCode::OK, [(header::ALLOW, "GET,HEAD,OPTIONS")])
}

fn report_headers(report: &Report) -> HeaderMap {
    // Destructured, so that a new field causes a compile error here.
    let Report {
        id,
        role,
        term,
        leader,
        leader_api: _,
        last_applied: _,
        position,
        lag,
        quorum_age_ms,
        members_index: _,
        reason: _,
    } = report;
    let numbers = [
        ("x-raft-node", Some(*id)),
        ("x-raft-term", Some(*term)),
        ("x-raft-last-applied", *position),
        ("x-raft-lag", Some(*lag)),
        ("x-raft-leader", *leader),
        ("x-raft-quorum-age-ms", *quorum_age_ms),
    ];
    let numbers = numbers.into_iter();
    let mut headers: HeaderMap = numbers
        .filter_map(|(name, number)| Some((HeaderName::from_static(name), number?.into())))
        .collect();
    headers.insert("x-raft-role", HeaderValue::from_static(role.name()));
    headers
}
