//! A connection to a server.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lb_config::Alpn;
use lb_host::network::send_queue::is_sending;
use lb_tls::Servers;
use lb_tls::rustls::{AlertDescription, Error};
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tracing::debug;

use super::{HandshakeError, Place, Socket, Tls, source_ports};
use crate::decision::Reuse;
use crate::service::{Descriptor, Shared};

/// Silence before the first keepalive.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Why there is no connection to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectError {
    /// The server has refused it, or there is no route.
    Refused,
    /// The requests have used their share of the file descriptors.
    NoDescriptor,
    /// This host lacks something else, such as a source port.
    Local,
    /// One end has rejected the other in the TLS handshake.
    Tls,
    /// The server has accepted it, but not the client's version of HTTP.
    OtherVersion(Alpn),
}

/// A server, and how it is reached. A connection only carries requests for the same value, because the
/// certificates of services can have different rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    /// 0 without TLS.
    tls_version: u64,
}

impl Peer {
    pub(crate) fn new(address: SocketAddr, tls: Option<&Servers>) -> Self {
        Self {
            address,
            tls_version: tls.map_or(0, Servers::version),
        }
    }
}

/// If it is dropped, the server gets a RST, and no bytes that were still waiting.
pub(crate) struct ServerSocket {
    pub(crate) socket: Socket,
    pub(crate) peer: Peer,
    /// The address and port that the server sees.
    pub(crate) source: SocketAddr,
    /// `None` if the server has no `max_connections`.
    pub(crate) place: Option<Place>,
    reuse: Reuse,
    _descriptor: Descriptor,
}

impl ServerSocket {
    /// Connects, and sends `header` first. With `tls`, then makes the handshake for this `version`.
    /// `is_unanswered` is true while the server has not answered the SYN.
    pub(crate) async fn connect(
        shared: &Shared,
        peer: Peer,
        header: &[u8],
        tls: Option<&Arc<Servers>>,
        version: Alpn,
        is_unanswered: &Cell<bool>,
    ) -> Result<Box<Self>, ConnectError> {
        let server = peer.address;
        if tls.is_some_and(|it| it.is_paused(server)) {
            return Err(ConnectError::Tls);
        }
        let descriptor = shared
            .reserve_descriptor()
            .ok_or(ConnectError::NoDescriptor)?;
        is_unanswered.set(true);
        let opened = open(server, header).await;
        is_unanswered.set(false);
        let (socket, source) = opened.map_err(|error| {
            debug!(%server, %error, "cannot connect to a server for a request");
            match error.kind() {
                ErrorKind::ConnectionRefused
                | ErrorKind::ConnectionReset
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable => ConnectError::Refused,
                _ => ConnectError::Local,
            }
        })?;
        if let Some(servers) = tls {
            // The future is large, and most connections have no use for it.
            Box::pin(encrypt(&socket, servers, server, version)).await?;
        }
        Ok(Box::new(Self {
            socket,
            peer,
            source,
            place: None,
            reuse: Reuse::AnyClient,
            _descriptor: descriptor,
        }))
    }

    pub(crate) const fn reuse(&self) -> Reuse {
        self.reuse
    }

    /// Limits the requests that it may carry, for the rest of its life.
    pub(crate) fn restrict(&mut self, reuse: Reuse) {
        self.reuse = self.reuse.max(reuse);
    }

    /// Lets it end with a FIN, unless the source ports would become scarce. It must be between two requests.
    pub(crate) fn prepare_close(&self) {
        // A server that has answered early may still be reading, and a RST would drop the rest of the body.
        if source_ports::admit_fin(self.peer.address) || is_sending(&*self.socket) {
            // Between two requests, nothing can be cut, so it may as well be lost.
            let _ = self.socket.try_notify_close();
            self.socket.reset_on_close(false);
        }
    }
}

/// Returns the socket and its own address.
async fn open(server: SocketAddr, header: &[u8]) -> io::Result<(Socket, SocketAddr)> {
    let stream = TcpStream::connect(server).await?;
    let source = stream.local_addr()?;
    let socket = Socket::new(stream);
    socket.reset_on_close(true);
    // If nothing listens on a port of this host, the kernel can select it as the source port.
    if source == server {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    sockopt::set_tcp_nodelay(&*socket, true)?;
    sockopt::set_tcp_keepidle(&*socket, KEEPALIVE_TIME)?;
    sockopt::set_socket_keepalive(&*socket, true)?;
    socket.send_all(header).await?;
    Ok((socket, source))
}

async fn encrypt(
    socket: &Socket,
    servers: &Arc<Servers>,
    server: SocketAddr,
    version: Alpn,
) -> Result<(), ConnectError> {
    let handshake = async {
        let connection = servers
            .connect(server, version)
            .map_err(HandshakeError::Tls)?;
        let tls = Tls::new(connection, Some((Arc::clone(servers), server)));
        socket.encrypt(tls, Vec::new(), None).await
    };
    handshake.await.map_err(|error| {
        servers.count_failure(server, error.to_failure());
        match error {
            HandshakeError::Tls(Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
                ConnectError::OtherVersion(version)
            }
            _ => ConnectError::Tls,
        }
    })
}
