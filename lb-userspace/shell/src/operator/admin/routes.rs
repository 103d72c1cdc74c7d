//! The paths of the API, with the query for each.

use axum::extract::rejection::JsonRejection;
use axum::extract::{self, DefaultBodyLimit, Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use lb_api::{ChangeRequest, ErrorResponse, path};
use lb_config::text::printable_lines;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Query, QueryError, Reply};

/// The channel to the main loop.
type Queries = mpsc::Sender<Query>;

/// Maximum size of a request's body in bytes.
pub(crate) const BODY_MAX: usize = 64 << 10;

/// The parameters of `GET /v1/flows`, for error messages.
const FLOW_FILTERS: &str = "service, server, source, sort, limit";
/// The parameters of `GET /v1/events`, for error messages.
pub(crate) const EVENT_FILTERS: &str = "pool, after, since_ms";

/// Returns the router with all paths.
pub(super) fn router(queries: Queries) -> Router {
    let status = get(|state, uri| ask(state, uri, Query::Status));
    let stats = get(|state, uri| ask(state, uri, Query::Stats));
    let reload = post(|state, uri| ask(state, uri, Query::Reload));
    Router::new()
        .route(path::STATUS, status)
        .route(path::STATS, stats)
        .route(path::FLOWS, with_filter(Query::Flows, FLOW_FILTERS))
        .route(path::EVENTS, with_filter(Query::Events, EVENT_FILTERS))
        .route(path::TRACE, with_filter(Query::Trace, "client, service"))
        .route(path::SESSIONS, with_filter(Query::Sessions, "service"))
        .route(path::RELOAD, reload)
        .route(path::ACCEPT, with_body(Query::Accept))
        .route(path::FORGET, with_body(Query::Forget))
        .route(path::PAUSE, with_body(Query::Pause))
        .route(path::RESUME, with_body(Query::Resume))
        .route(path::RESET, with_body(Query::Reset))
        .route(path::REBALANCE, with_body(Query::Rebalance))
        .merge(change_routes())
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(queries)
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(middleware::from_fn(limit_time))
}

/// Limits the time for a request. The limit is twice the response timeout: the client gets as much
/// time to send its request as the agent gets to answer it.
pub(crate) async fn limit_time(request: Request, next: Next) -> Response {
    let time_limit = 2 * path::response_timeout(request.uri().path());
    match timeout(time_limit, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let reason = "the request took too long".to_owned();
            ApiError(StatusCode::REQUEST_TIMEOUT, reason).into_response()
        }
    }
}

/// Returns the routes for changes that the web server offers, too.
pub(crate) fn change_routes() -> Router<Queries> {
    let change = post(|state, uri, body| async move {
        let request: ChangeRequest = parse_body(body)?;
        request.change.check_ranges().map_err(QueryError::Invalid)?;
        ask(state, uri, |reply| Query::Change(request, reply)).await
    });
    Router::new().route(path::OVERRIDES, change)
}

/// Returns a GET route that sends `query` with the parameters of the URL.
fn with_filter<F, T>(query: fn(F, Reply<T>) -> Query, known: &'static str) -> MethodRouter<Queries>
where
    F: DeserializeOwned + Send + 'static,
    T: Serialize + Send + 'static,
{
    get(move |state, uri: Uri| async move {
        let filter = parse_filter(&uri, known)?;
        ask(state, uri, |reply| query(filter, reply)).await
    })
}

/// Returns a POST route that sends `query` with the JSON body of the request.
fn with_body<B, T>(query: fn(B, Reply<T>) -> Query) -> MethodRouter<Queries>
where
    B: DeserializeOwned + Send + 'static,
    T: Serialize + Send + 'static,
{
    post(move |state, uri, body| async move {
        let body = parse_body(body)?;
        ask(state, uri, |reply| query(body, reply)).await
    })
}

fn parse_body<B>(body: Result<Json<B>, JsonRejection>) -> Result<B, ApiError> {
    let Json(body) = body.map_err(|error| ApiError(StatusCode::BAD_REQUEST, error.body_text()))?;
    Ok(body)
}

/// Sends a query to the main loop and returns the answer as JSON.
async fn ask<T>(
    State(queries): State<Queries>,
    uri: Uri,
    query: impl FnOnce(Reply<T>) -> Query,
) -> Result<Json<T>, ApiError> {
    let time_limit = path::response_timeout(uri.path());
    Ok(Json(super::ask(&queries, time_limit, query).await?))
}

/// Returns the parsed parameters of `uri`. If they are invalid, the error lists the `known`
/// parameters.
pub(crate) fn parse_filter<T: DeserializeOwned>(uri: &Uri, known: &str) -> Result<T, ApiError> {
    let extract::Query(filter) = extract::Query::try_from_uri(uri).map_err(|rejection| {
        let reason = format!("{}; known: {known}", rejection.body_text());
        ApiError(StatusCode::BAD_REQUEST, reason)
    })?;
    Ok(filter)
}

async fn not_found(uri: Uri) -> ApiError {
    let reason = format!(
        "no such path: {}; known: {}",
        uri.path(),
        [&path::GET_PATHS[..], &path::POST_PATHS]
            .concat()
            .join(", ")
    );
    ApiError(StatusCode::NOT_FOUND, reason)
}

async fn method_not_allowed(method: Method, uri: Uri) -> ApiError {
    let hint = match path::GET_PATHS.contains(&uri.path()) {
        true => "use GET",
        false => "use POST",
    };
    let reason = format!("{method} {} is not allowed: {hint}", uri.path());
    ApiError(StatusCode::METHOD_NOT_ALLOWED, reason)
}

/// A response with an error status.
#[derive(Debug)]
pub struct ApiError(pub StatusCode, pub String);

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotFound(reason) => Self(StatusCode::NOT_FOUND, reason),
            QueryError::Invalid(reason) => Self(StatusCode::UNPROCESSABLE_ENTITY, reason),
            QueryError::Failed(reason) => Self(StatusCode::INTERNAL_SERVER_ERROR, reason),
            QueryError::Unavailable(reason) => Self(StatusCode::SERVICE_UNAVAILABLE, reason),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self(status, error) = self;
        // The message may quote the request.
        let error = printable_lines(&error);
        (status, Json(ErrorResponse { error })).into_response()
    }
}
