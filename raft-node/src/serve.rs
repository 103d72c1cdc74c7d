//! Runs a node: binds its ports, starts Raft and serves requests. On SIGTERM, the node transfers
//! leadership, reports "not ready", drains and stops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use axum::Router;
use axum::serve::ListenerExt;
use openraft::async_runtime::WatchReceiver;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::config::Settings;
use crate::node::Node;
use crate::role::Phase;
use crate::transfer::{self, TransferError};
use crate::{api, election, formation, health, membership, removal, rpc};

/// Time for open connections to end when the node stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until it receives SIGTERM or SIGINT.
///
/// # Errors
/// If a port or the data directory cannot be used, the cluster cannot be formed, or Raft stops.
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    // Bind the ports before the data directory is opened: if the same node is started twice, the
    // second process must not disturb the first.
    let bind = settings.bind.clone();
    let raft_listener = listen(bind.raft, "raft").await?;
    let api_listener = listen(bind.api, "api").await?;
    let health_listener = listen(bind.health, "health").await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let data = settings.data.clone();
    let node = Node::start(settings).await;
    let node = node.with_context(|| format!("cannot use data directory {}", data.display()))?;
    let mut servers = JoinSet::new();
    for (listener, router) in [
        (raft_listener, rpc::router(Arc::clone(&node))),
        (api_listener, api::router(Arc::clone(&node))),
        (health_listener, health::router(Arc::clone(&node))),
    ] {
        serve(&mut servers, listener, router, &node);
    }
    tracing::info!(id = node.id(), raft = %bind.raft, api = %bind.api, health = %bind.health, "serving");
    tokio::spawn(log_role_changes(Arc::clone(&node)));
    tokio::spawn(election::run_elections(Arc::clone(&node)));
    tokio::spawn(membership::finish_joint_changes(Arc::clone(&node)));
    tokio::spawn(removal::detect_removal(Arc::clone(&node)));
    let formed = formation::form(Arc::clone(&node));

    let until_failure = async {
        formed.await.context("cannot form the cluster")?;
        let reason = tokio::select! {
            reason = wait_for_raft_failure(&node) => reason,
            write_error = node.log.wait_for_write_error() => write_error.to_string(),
        };
        Err(anyhow!("raft stopped: {reason}"))
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        failure = until_failure => return failure,
    }
    stop(&node, servers).await;
    Ok(())
}

async fn listen(address: SocketAddr, purpose: &str) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(address).await;
    listener.with_context(|| format!("cannot listen on {address} ({purpose})"))
}

fn serve(servers: &mut JoinSet<()>, listener: TcpListener, router: Router, node: &Node) {
    let mut phase = node.phase();
    let listener = listener.tap_io(|connection| {
        // Without `TCP_NODELAY`, a small answer may wait for the client's delayed ACK. The call
        // fails only if the connection is already closed.
        let _ = connection.set_nodelay(true);
    });
    let shutdown = async move {
        let _ = phase.wait_for(|phase| *phase == Phase::Stopping).await;
    };
    // `axum::serve` never returns an error.
    servers.spawn(async move {
        let _ = axum::serve(listener, router)
            .with_graceful_shutdown(shutdown)
            .await;
    });
}

async fn stop(node: &Node, mut servers: JoinSet<()>) {
    // Transfer leadership first: until there is a new leader, only this node accepts writes.
    match transfer::run(node, None).await {
        Ok(leader) => tracing::info!(leader, "leadership transferred"),
        Err(TransferError::NotLeader) => {}
        Err(error) => tracing::warn!(%error, "leadership not transferred"),
    }
    let drain = node.settings.drain;
    tracing::info!(?drain, "draining");
    node.set_phase(Phase::Draining);
    tokio::time::sleep(drain).await;
    node.set_phase(Phase::Stopping);
    let closed = tokio::time::timeout(CLOSE_TIMEOUT, async {
        while servers.join_next().await.is_some() {}
    })
    .await;
    if closed.is_err() {
        tracing::warn!(limit = ?CLOSE_TIMEOUT, "connections are still open after the timeout");
    }
    if let Err(error) = node.raft.shutdown().await {
        tracing::warn!(%error, "raft shutdown failed");
    }
    if let Err(error) = node.log.flush().await {
        tracing::warn!(%error, "cannot write the committed index; the next start replays more of the log");
    }
    tracing::info!("stopped");
}

/// Waits until Raft stops with an error, and returns the reason.
async fn wait_for_raft_failure(node: &Node) -> String {
    let mut metrics = node.raft.metrics();
    // Fails if Raft's task has ended.
    let _ = metrics
        .wait_until(|current| current.running_state.is_err())
        .await;
    node.failure().unwrap_or_else(|| "its task ended".into())
}

/// Logs one line per change of role, term or leader.
async fn log_role_changes(node: Arc<Node>) {
    let mut metrics = node.raft.metrics();
    let mut last_logged = None;
    loop {
        drop(metrics.borrow_and_update());
        let report = node.report();
        let current = (report.role, report.term, report.leader);
        if last_logged != Some(current) {
            tracing::info!(
                role = report.role.name(),
                term = report.term,
                leader = report.leader,
                reason = report.reason,
                "role"
            );
            last_logged = Some(current);
        }
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(node.settings.heartbeat()) => {}
        }
    }
}
