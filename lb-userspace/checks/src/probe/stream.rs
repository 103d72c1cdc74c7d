//! A connection to a server, with or without TLS.

use std::io;

use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The connection of a check.
pub type Stream = Box<dyn Transport>;

/// A TCP connection, or TLS on a TCP connection.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + Sync {
    /// Returns the TCP connection.
    fn tcp(&self) -> &TcpStream;

    /// Returns true if the server has neither closed the connection nor sent unexpected data.
    fn is_idle(&mut self) -> bool;
}

impl Transport for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }

    fn is_idle(&mut self) -> bool {
        let read = self.try_read(&mut [0]);
        read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

impl Transport for TlsStream<TcpStream> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().0
    }

    fn is_idle(&mut self) -> bool {
        // Read through TLS, because the data may be a TLS message without content.
        self.read(&mut [0]).now_or_never().is_none()
    }
}
