//! A client with an idle connection to the leader. Measures when the connection is closed.

use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::event_log::READ_TIMEOUT;
use lb_lab::http::Connection;
use lb_lab::lab::{Namespace, join_result};

/// An idle connection.
#[derive(Debug)]
pub struct IdleClient {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Option<Instant>>,
}

impl IdleClient {
    /// Connects to `target` and checks that node `expected` answers. Then starts a thread that
    /// waits for the end of the connection.
    pub fn connect(client: &Namespace, target: SocketAddrV4, expected: usize) -> Result<Self> {
        let connected = client.enter(|| {
            let mut connection = Connection::open(target, READ_TIMEOUT)?;
            let answer = connection.request("GET", "/whoami", None)?;
            Ok::<_, std::io::Error>((connection, answer))
        });
        let (mut connection, answer) =
            connected.with_context(|| format!("cannot connect an idle client to {target}"))?;
        let node = answer.header("x-raft-node").unwrap_or_default();
        ensure!(
            node == expected.to_string(),
            "{target} was answered by node {node}"
        );
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = client.background(move || {
            while !stopped.load(Ordering::Relaxed) {
                // No request was sent, so every result other than a timeout is the end of the
                // connection.
                let error = connection.receive().err()?;
                if error.kind() != ErrorKind::WouldBlock {
                    return Some(Instant::now());
                }
            }
            None
        });
        Ok(Self { stop, thread })
    }

    /// Returns the time at which the connection was closed, or `None` if it is still open.
    pub fn stop(self) -> Option<Instant> {
        self.stop.store(true, Ordering::Relaxed);
        join_result(self.thread.join())
    }
}
