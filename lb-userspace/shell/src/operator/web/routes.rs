//! All paths of the web server, and what their responses have in common.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, RawQuery, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};
use lb_api::{Events, path, printable, show_stat};
use lb_config::is_valid_name;
use tokio::sync::watch;

use super::access::{Denial, PUBLIC_PATHS};
use super::live::to_json;
use super::metrics::to_prometheus_text;
use super::port_rules::PortRules;
use super::{AppState, clients, live, manual, page};
use crate::operator::admin::routes::{
    ApiError, BODY_MAX, EVENT_FILTERS, change_routes, limit_time, parse_filter,
};
use crate::operator::snapshot::Snapshot;

/// The known paths, for the error message of unknown ones.
const KNOWN_PATHS: &str = "/, /metrics, /stats;csv, /healthz, /readyz, /v1/status, /v1/stats, \
                     /v1/events, /v1/overrides";

/// Returns the router with all paths.
pub(super) fn router(state: AppState, rules: watch::Receiver<PortRules>) -> Router {
    Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/stats", get(|| async { Redirect::temporary("/") }))
        .route(path::STATUS, get(status))
        .route(path::STATS, get(stats))
        .route(path::EVENTS, get(events))
        .merge(page::routes())
        .merge(live::routes())
        .merge(clients::routes())
        .merge(manual::routes())
        .merge(change_routes().with_state(state.queries.clone()))
        .fallback(not_found)
        .with_state(state.clone())
        .layer(middleware::from_fn_with_state(state, answer_csv_requests))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(middleware::from_fn_with_state(rules, check_access))
}

/// Checks that the main loop answers.
async fn healthz(State(state): State<AppState>) -> Result<&'static str, ApiError> {
    state.snapshots.latest().await?;
    Ok("ok\n")
}

/// Checks whether this load balancer is ready, like `lb ready`.
async fn readyz(
    State(state): State<AppState>,
    RawQuery(query): RawQuery,
) -> Result<(StatusCode, String), ApiError> {
    let parts = query.iter().flat_map(|query| query.split('&'));
    let services = parts.map(|part| {
        let name = part
            .strip_prefix("service=")
            .filter(|name| is_valid_name(name));
        let known = "known: service=NAME, which can be repeated";
        name.map(str::to_owned).ok_or_else(|| {
            ApiError(
                StatusCode::BAD_REQUEST,
                format!("no such parameter; {known}"),
            )
        })
    });
    let services: Vec<String> = services.collect::<Result<_, _>>()?;
    let snapshot = state.snapshots.latest().await?;
    Ok(
        match lb_engine::coordination::why_not_ready(&snapshot.status, &services) {
            None => (StatusCode::OK, "ready\n".to_owned()),
            Some(reason) => {
                let reason = format!("not ready: {}\n", printable(&reason));
                (StatusCode::SERVICE_UNAVAILABLE, reason)
            }
        },
    )
}

/// Returns the metrics, as OpenMetrics if the client accepts that.
async fn metrics(State(state): State<AppState>, headers: HeaderMap) -> Result<Response, ApiError> {
    let metrics = state.metrics.clone();
    let mut accepted = headers.get_all(header::ACCEPT).iter();
    let accepts_open_metrics = accepted.any(|accepted| {
        let accepted = accepted.to_str().unwrap_or_default();
        accepted.contains("application/openmetrics-text")
    });
    if accepts_open_metrics {
        let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        respond(&state, content_type, "openmetrics", move |snapshot| {
            metrics.write(snapshot)
        })
        .await
    } else {
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        respond(&state, content_type, "plain", move |snapshot| {
            to_prometheus_text(&metrics.write(snapshot))
        })
        .await
    }
}

/// Answers requests for HAProxy's statistics at all URLs that monitoring tools use.
async fn answer_csv_requests(state: State<AppState>, request: Request, next: Next) -> Response {
    match request.method() == Method::GET && is_csv_url(request.uri()) {
        true => csv(state).await.into_response(),
        false => next.run(request).await,
    }
}

/// Returns true for `/stats;csv` and similar URLs. Monitoring tools append `;csv` to the URL of
/// HAProxy's page, which can be any path, and some append `;norefresh`. Paths without access
/// control are excluded, because the statistics may need the token.
fn is_csv_url(uri: &Uri) -> bool {
    let address = uri.path_and_query().map_or("", |address| address.as_str());
    !PUBLIC_PATHS.contains(&uri.path()) && address.split(';').skip(1).any(|option| option == "csv")
}

/// Returns the statistics in the format of HAProxy's `show stat`.
async fn csv(State(state): State<AppState>) -> Result<Response, ApiError> {
    respond(&state, "text/plain; charset=utf-8", "csv", |snapshot| {
        show_stat(&snapshot.status, &snapshot.stats)
    })
    .await
}

async fn status(State(state): State<AppState>) -> Result<Response, ApiError> {
    respond(&state, "application/json", path::STATUS, |snapshot| {
        to_json(&*snapshot.status)
    })
    .await
}

async fn stats(State(state): State<AppState>) -> Result<Response, ApiError> {
    respond(&state, "application/json", path::STATS, |snapshot| {
        to_json(&*snapshot.stats)
    })
    .await
}

/// Returns the response `name` for the latest snapshot. All clients share it.
async fn respond(
    state: &AppState,
    content_type: &'static str,
    name: &'static str,
    write: impl FnOnce(&Snapshot) -> String + Send + 'static,
) -> Result<Response, ApiError> {
    let text = state
        .responses
        .latest(&state.snapshots, name, write)
        .await?;
    Ok(([(header::CONTENT_TYPE, content_type)], text).into_response())
}

async fn events(State(state): State<AppState>, uri: Uri) -> Result<Json<Events>, ApiError> {
    let filter = parse_filter(&uri, EVENT_FILTERS)?;
    Ok(Json(state.history.events(&filter)))
}

async fn not_found(uri: Uri) -> ApiError {
    let reason = format!("no such path: {}; known: {KNOWN_PATHS}", uri.path());
    ApiError(StatusCode::NOT_FOUND, reason)
}

/// Checks the access rules, limits the time for the response, and adds security headers.
async fn check_access(
    State(rules): State<watch::Receiver<PortRules>>,
    mut request: Request,
    next: Next,
) -> Response {
    let access = Arc::clone(&rules.borrow().access);
    let headers = request.headers_mut();
    let expects_token = access.page.logins.is_empty();
    if expects_token && headers.contains_key(header::AUTHORIZATION) && !access.reload_token().await
    {
        // There is no valid token, so there is nothing to compare the header with.
        headers.remove(header::AUTHORIZATION);
    }
    let path = request.uri().path();
    let is_page = access.page.path.as_deref() == Some(path);
    let is_probe = access.page.probe_path.as_deref() == Some(path);
    let mut response = match access.check(request.method(), path, request.headers()) {
        _ if is_probe => "ok\n".into_response(),
        Ok(()) => limit_time(request, next).await,
        Err(denial) => denial.into_response(),
    };
    if is_page && response.status() == StatusCode::NOT_FOUND {
        response = Redirect::temporary("/").into_response();
    }
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; frame-ancestors 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        let headers = response.headers_mut().entry(name);
        headers.or_insert(HeaderValue::from_static(value));
    }
    response
}

impl IntoResponse for Denial {
    fn into_response(self) -> Response {
        let (status, challenge) = match self {
            Self::Host(_) => (StatusCode::MISDIRECTED_REQUEST, None),
            Self::Origin | Self::ReadOnly => (StatusCode::FORBIDDEN, None),
            // Browsers then ask for a user name, which is ignored, and a password, which is the
            // token.
            Self::Reading | Self::Login => (StatusCode::UNAUTHORIZED, Some("Basic realm=\"lb\"")),
            Self::Changing => (StatusCode::UNAUTHORIZED, Some("Bearer realm=\"lb\"")),
        };
        let mut response = ApiError(status, self.to_string()).into_response();
        if let Some(challenge) = challenge {
            let challenge = HeaderValue::from_static(challenge);
            let headers = response.headers_mut();
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
