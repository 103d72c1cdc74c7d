//! The first thread accepts the connections itself. Getting each one from the proxy would cost a short
//! connection a third more CPU time.

use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::worker::Workers;
use crate::service::Client;

/// Pause after `accept` has failed, for example because no file descriptor is free.
const PAUSE: Duration = Duration::from_millis(50);

/// A listener of a service in this mode.
#[derive(Clone)]
pub struct Listener {
    /// Its socket.
    pub socket: Arc<TcpListener>,
    /// Accepts a connection. Returns `None` if the proxy has taken or rejected it.
    pub accept: Arc<dyn Fn() -> io::Result<Option<Client>> + Send + Sync>,
}

/// Accepts connections until the listener is shut down.
pub(super) async fn run(workers: Arc<Workers>, listener: Listener) {
    // SAFETY: a `TcpListener` stays open until it is dropped, and always has the same number.
    let socket = unsafe { AsyncFd::register_with_interest(listener.socket, Interest::READABLE) };
    let socket = match socket.map_err(io::Error::from) {
        Ok(socket) => socket,
        Err(error) => return warn!(%error, "a thread for HTTP cannot accept connections"),
    };
    loop {
        match socket
            .async_io(Interest::READABLE, |_| (listener.accept)())
            .await
        {
            Ok(client) => client
                .into_iter()
                .for_each(|client| workers.distribute(client)),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) if error.kind() == ErrorKind::InvalidInput => return,
            Err(error) => {
                debug!(%error, "cannot accept a connection for HTTP");
                sleep(PAUSE).await;
            }
        }
        consume_budget().await;
    }
}
