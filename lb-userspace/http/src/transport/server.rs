//! A connection to a server.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;
use tracing::debug;

use super::{Socket, source_ports};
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
    /// The server has accepted it, but not HTTP/2.
    NoHttp2,
}

/// If it is dropped, the server gets a RST, and no bytes that were still waiting.
pub(crate) struct ServerSocket {
    pub(crate) socket: Socket,
    pub(crate) server: SocketAddr,
    /// The address and port that the server sees.
    pub(crate) source: SocketAddr,
    reuse: Reuse,
    _descriptor: Descriptor,
}

impl ServerSocket {
    /// Connects, and sends `header` first.
    pub(crate) async fn connect(
        shared: &Shared,
        server: SocketAddr,
        header: &[u8],
    ) -> Result<Box<Self>, ConnectError> {
        let descriptor = shared
            .reserve_descriptor()
            .ok_or(ConnectError::NoDescriptor)?;
        let (socket, source) = open(server, header).await.map_err(|error| {
            debug!(%server, %error, "cannot connect to a server for a request");
            match error.kind() {
                ErrorKind::ConnectionRefused
                | ErrorKind::ConnectionReset
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable => ConnectError::Refused,
                _ => ConnectError::Local,
            }
        })?;
        Ok(Box::new(Self {
            socket,
            server,
            source,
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
        if source_ports::admit_fin(self.server) {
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
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_TIME)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    socket.send_all(header).await?;
    Ok((socket, source))
}
