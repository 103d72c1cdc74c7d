//! `GET /clients`: the clients with the most connections, for the web page.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use lb_api::{ClientFlows, FlowFilter, path};
use serde::Serialize;
use tokio::sync::Mutex;

use super::AppState;
use crate::operator::admin::routes::ApiError;
use crate::operator::admin::{Query, ask};

/// Maximum age of an answer. The agent reads its whole connection table for it, so all open pages
/// share the answer.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The last answer, and when it was requested.
pub(super) type ClientCache = Arc<Mutex<Option<(Instant, TopClients)>>>;

/// The answer to `GET /clients`.
#[derive(Clone, Debug, Serialize)]
pub(super) struct TopClients {
    clients: Vec<ClientFlows>,
    total: u64,
}

/// Returns the route for the clients.
pub(super) fn routes() -> Router<AppState> {
    Router::new().route("/clients", get(clients))
}

async fn clients(State(state): State<AppState>) -> Result<Json<TopClients>, ApiError> {
    let mut last = state.clients.lock().await;
    if let Some((requested, answer)) = &*last
        && requested.elapsed() < MAX_AGE
    {
        return Ok(Json(answer.clone()));
    }
    let requested = Instant::now();
    let filter = FlowFilter {
        limit: Some(0),
        ..FlowFilter::default()
    };
    let query = |reply| Query::Flows(filter, reply);
    let flows = ask(&state.queries, path::response_timeout(path::FLOWS), query).await?;
    let answer = TopClients {
        total: flows.connections(),
        clients: flows.clients,
    };
    *last = Some((requested, answer.clone()));
    Ok(Json(answer))
}
