//! A key-value store with an embedded d-engine, and the health port that its guide describes.
//!
//! Usage: `d-engine-node DIRECTORY API_ADDRESS HEALTH_ADDRESS`. The directory has `node.toml`.

use std::error::Error;
use std::path::Path as FilePath;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use d_engine::{EmbeddedEngine, FileStateMachine, FileStorageEngine};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, api_address, health_address] = &arguments[..] else {
        return Err("usage: d-engine-node DIRECTORY API_ADDRESS HEALTH_ADDRESS".into());
    };
    let directory = FilePath::new(directory);
    let log = Arc::new(FileStorageEngine::new(directory.join("log"))?);
    let state = Arc::new(FileStateMachine::new(directory.join("state")).await?);
    let config = directory.join("node.toml");
    let engine = EmbeddedEngine::start_custom(log, state, config.to_str()).await?;
    let engine = &*Box::leak(Box::new(engine));

    // A node that has not joined its cluster yet is no replica.
    let has_role = move |leads| engine.leader_info().is_some() && engine.is_leader() == leads;
    let role = |leads: bool| get(move || async move { status(has_role(leads)) });
    let health = Router::new()
        .route("/primary", role(true))
        .route("/replica", role(false));
    let node = &*api_address.clone().leak();
    let read = move |Path(key): Path<String>| async move {
        let value = engine.client().get_eventual(key).await;
        let value = value.map_err(|_| status(false))?;
        let value = value.ok_or(StatusCode::NOT_FOUND)?;
        Ok::<_, StatusCode>(([("served-by", node)], value))
    };
    let write = move |Path(key): Path<String>, value: Bytes| async move {
        // A balancer repeats a write after `not_leader`, so that write must be in no log.
        if !engine.is_leader() {
            return error(StatusCode::SERVICE_UNAVAILABLE, "not_leader");
        }
        match engine.client().put(key, value).await {
            Ok(()) => StatusCode::OK.into_response(),
            // Another node may have a copy of the entry, and commit it as the next leader.
            Err(_) => error(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown"),
        }
    };
    let api = Router::new().route("/kv/{key}", get(read).post(write));
    tokio::try_join!(
        axum::serve(TcpListener::bind(api_address).await?, api).into_future(),
        axum::serve(TcpListener::bind(health_address).await?, health).into_future(),
    )?;
    Ok(())
}

fn error(status: StatusCode, name: &str) -> Response {
    let body = format!(r#"{{"error":"{name}"}}"#);
    (status, [(CONTENT_TYPE, "application/json")], body).into_response()
}

fn status(is_ok: bool) -> StatusCode {
    match is_ok {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    }
}
