//! Opens the port, and serves its clients.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use lb_config::Web;
use lb_host::process::open_files::ConnectionBudget;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::TcpUserTimeout;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::port_rules::PortRules;
use crate::operator::connections::{ClientConnection, ClientLimits, accept_clients, serve_http};

/// Time without an acknowledgment from the client until the connection is closed, in milliseconds.
const USER_TIMEOUT_MS: u32 = 20_000;
/// Number of connections that can wait to be accepted.
const LISTEN_BACKLOG: u32 = 4096;

/// The error if another program has the port.
pub(super) const IN_USE: &str =
    "the port is in use; set another one in [web], or listen = \"none\"";

/// The open port.
pub(super) struct WebListener {
    listener: TcpListener,
    /// New connections and new requests use the latest value.
    pub(super) rules: watch::Sender<PortRules>,
    pub(super) limits: ClientLimits,
}

impl WebListener {
    /// Listens on `address`, and reads the files that `web` names.
    ///
    /// # Errors
    /// The reason why the port cannot be opened, for the operator.
    pub(super) async fn open(web: &Web, address: SocketAddr) -> Result<Self, String> {
        let rules = PortRules::read(web, address).await?;
        let listener = listen(address).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => IN_USE.to_owned(),
            io::ErrorKind::AddrNotAvailable => {
                "this host does not have this address; set another one in [web]".to_owned()
            }
            _ => format!("cannot listen: {error}"),
        })?;
        Ok(Self {
            listener,
            rules: watch::Sender::new(rules),
            limits: ClientLimits::new(ConnectionBudget::get().web_clients),
        })
    }

    /// Returns the address with the actual port.
    #[cfg(test)]
    pub(super) fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap()
    }

    /// Serves clients with `routes`. Dropping the future closes all connections.
    pub(super) async fn serve(self, routes: Router) {
        let Self {
            listener,
            rules,
            limits,
        } = self;
        let serve = |client, connection| {
            serve_client(
                client,
                connection,
                rules.borrow().tls.as_ref().map(|it| it.config().into()),
                routes.clone(),
                limits.timeout,
            )
        };
        accept_clients(listener, limits.connections, serve).await;
    }
}

async fn serve_client(
    client: TcpStream,
    connection: ClientConnection,
    tls: Option<TlsAcceptor>,
    routes: Router,
    time_limit: Duration,
) -> Result<(), String> {
    let failed = |error: io::Error| error.to_string();
    client.set_nodelay(true).map_err(failed)?;
    setsockopt(&client, TcpUserTimeout, &USER_TIMEOUT_MS).map_err(|errno| errno.to_string())?;
    let Some(tls) = tls else {
        return serve_http(client, connection, routes, time_limit).await;
    };
    let handshake = timeout(time_limit, tls.accept(client)).await;
    let client = handshake.map_err(|_| "no TLS handshake in time")?;
    serve_http(client.map_err(failed)?, connection, routes, time_limit).await
}

/// Opens the port, with a larger backlog than usual. If the backlog is full, the kernel drops SYNs,
/// and clients only retransmit them after a second.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Connections of a previous agent may still be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}
