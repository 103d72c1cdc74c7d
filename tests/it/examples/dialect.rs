//! The client protocol of each kind of server, as far as the tests need it.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lb_tests::http::Connection;
use lb_tests::lab::Lab;

/// A function that waits until an idle session ends.
pub type IdleSession = Box<dyn FnOnce() -> SessionEnd + Send>;

/// How an idle session has ended, from the client's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionEnd {
    /// With a RST.
    Reset,
    /// With a FIN.
    Closed,
    /// In another way.
    Other(String),
}

/// A client protocol. All functions use a new connection from the calling thread's namespace.
pub trait Dialect: Send + Sync {
    /// Name of the example's directory.
    const EXAMPLE: &'static str;
    /// Programs and users that must exist.
    const REQUIREMENTS: &'static [&'static str];
    /// Port of the servers.
    const PORT: u16;
    /// Ports of the write service and of the read service.
    const SERVICES: [u16; 2];
    /// Number of servers that answer the reads of a single client.
    const READERS: usize = 2;
    /// The first words of a command in the example's README that must succeed during a failover.
    const COMMAND: Option<&'static str> = None;
    /// Timeout for the start of a cluster, and for a failover.
    const WAIT_TIMEOUT: Duration;

    /// Changes the example before it starts: its files in `directory`, and its `lb.toml`.
    ///
    /// # Errors
    /// The example cannot be changed.
    fn prepare(&self, _directory: &Path, _toml: &mut String) -> Result<()> {
        Ok(())
    }

    /// Sets up the running servers before `lb` starts. `directory` is the copy of the example.
    ///
    /// # Errors
    /// The servers cannot be set up.
    fn set_up(&self, _lab: &Lab, _directory: &Path, _toml: &mut String) -> Result<()> {
        Ok(())
    }

    /// Returns true if the servers would replace a failed primary. Some clusters serve requests
    /// before all nodes know each other.
    fn is_ready(&self) -> Result<bool> {
        Ok(true)
    }

    /// Writes a value and returns the node that has processed the write.
    ///
    /// # Errors
    /// The write fails, or the node that it reaches is not the primary.
    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize>;

    /// Reads a value from the node's own data. Returns the node and the value.
    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)>;

    /// Opens a session and checks that it works. Returns a function that waits up to `limit` for
    /// the end of the session.
    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession>;
}

/// Turns an HTTP connection into an idle session. The caller has already made a successful request
/// on it.
pub fn idle_http_session(mut connection: Connection) -> IdleSession {
    Box::new(move || match connection.receive() {
        Ok(answer) => SessionEnd::Other(format!("unexpected response: {}", answer.status)),
        Err(error) => match error.kind() {
            ErrorKind::ConnectionReset => SessionEnd::Reset,
            ErrorKind::UnexpectedEof => SessionEnd::Closed,
            _ => SessionEnd::Other(error.to_string()),
        },
    })
}
