//! The TLS of one connection, at either end.

use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, Read as _, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use lb_tls::rustls::{self, AlertDescription, Connection};
use lb_tls::{Failure, Servers};

use super::READ_MAX;
use super::tcp::Tcp;

/// The kind of each error of TLS itself.
pub(crate) const TLS_ERROR: ErrorKind = ErrorKind::InvalidData;

/// With these alerts, a server refuses the certificate of `lb`, or demands one.
const REFUSALS: [AlertDescription; 10] = [
    AlertDescription::AccessDenied,
    AlertDescription::BadCertificate,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateRequired,
    AlertDescription::CertificateRevoked,
    AlertDescription::CertificateUnknown,
    AlertDescription::DecryptError,
    AlertDescription::HandshakeFailure,
    AlertDescription::UnknownCA,
    AlertDescription::UnsupportedCertificate,
];

thread_local! {
    static CIPHERTEXT: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

/// Why there is no connection with TLS.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    Tls(rustls::Error),
    Closed,
}

impl HandshakeError {
    pub(crate) const fn to_failure(&self) -> Failure<'_> {
        match self {
            Self::Tls(error) => Failure::Tls(error),
            Self::Closed => Failure::Closed,
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

/// What follows the bytes that were decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Open,
    /// Many peers send no `close_notify`, so a FIN also counts.
    Ended,
    Failed,
    /// The server has refused the certificate of `lb` before any data.
    Refused,
}

pub(crate) struct Tls {
    connection: Connection,
    input: Input,
    /// True if rustls has decrypted bytes that were not taken.
    has_plaintext: bool,
    /// The bytes of the last write that are encrypted, and that the kernel has not got completely.
    in_flight: usize,
    /// A server that has sent no data yet. In TLS 1.3, it verifies `lb` after the handshake.
    unconfirmed: Option<(Arc<Servers>, SocketAddr)>,
}

impl Tls {
    /// `server` is `None` for the connection of a client.
    pub(crate) fn new(
        connection: impl Into<Connection>,
        server: Option<(Arc<Servers>, SocketAddr)>,
    ) -> Self {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(READ_MAX));
        Self {
            connection,
            input: Input::Open,
            has_plaintext: false,
            in_flight: 0,
            unconfirmed: server,
        }
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns the certificate that the peer has proven, in DER.
    pub(crate) fn peer_certificate(&self) -> Option<&[u8]> {
        Some(self.connection.peer_certificates()?.first()?)
    }

    /// Returns true if the server has refused the certificate of `lb`, and so has read no request.
    pub(crate) fn is_refused(&self) -> bool {
        self.input == Input::Refused
    }

    /// Returns true if the peer may have got a part of the write that has not ended.
    pub(crate) const fn is_writing(&self) -> bool {
        self.in_flight > 0
    }

    /// Returns true if a read has a result without the socket.
    pub(super) fn has_input(&self) -> bool {
        self.has_plaintext || self.input != Input::Open
    }

    /// Takes bytes of the handshake, and sends the answer if the kernel has room.
    pub(super) fn advance(&mut self, tcp: &Tcp, bytes: &[u8]) -> Result<(), HandshakeError> {
        let result = self.decrypt(bytes, &mut [], &mut 0);
        // After an error, this sends the alert.
        let _ = self.try_flush(tcp, false);
        result.map_err(HandshakeError::Tls)?;
        (self.input == Input::Open || !self.is_handshaking()).ok_or(HandshakeError::Closed)
    }

    /// Like [`Tcp::try_read`].
    pub(super) fn try_read(&mut self, tcp: &Tcp, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut filled = 0;
        if self.has_plaintext {
            self.take_plaintext(buffer, &mut filled);
        } else if self.input == Input::Open {
            // With no more ciphertext than fits into `buffer`, at most one record is left over.
            CIPHERTEXT.with_borrow_mut(|bytes| {
                match tcp.try_read(&mut bytes[..buffer.len()])? {
                    None => {}
                    Some(0) => self.input = Input::Ended,
                    Some(length) => {
                        if let Err(error) = self.decrypt(&bytes[..length], buffer, &mut filled) {
                            self.fail(&error, filled > 0);
                        }
                    }
                }
                io::Result::Ok(())
            })?;
        }
        if filled > 0
            && let Some((servers, server)) = self.unconfirmed.take()
        {
            servers.count_success(server);
        }
        match (filled, self.input) {
            (1.., _) | (0, Input::Ended) => Ok(Some(filled)),
            (0, Input::Open) => Ok(None),
            (0, Input::Failed | Input::Refused) => Err(TLS_ERROR.into()),
        }
    }

    /// Puts the plaintext of `bytes` behind the `filled` part of `buffer`, as far as it fits.
    fn decrypt(
        &mut self,
        mut bytes: &[u8],
        buffer: &mut [u8],
        filled: &mut usize,
    ) -> Result<(), rustls::Error> {
        while !bytes.is_empty() && self.input == Input::Open {
            let read = self.connection.read_tls(&mut bytes);
            read.or(Err(rustls::Error::PeerSentOversizedRecord))?;
            let state = self.connection.process_new_packets();
            self.take_plaintext(buffer, filled);
            if state?.peer_has_closed() {
                self.input = Input::Ended;
            }
        }
        Ok(())
    }

    fn take_plaintext(&mut self, buffer: &mut [u8], filled: &mut usize) {
        // Its only error says that it has nothing.
        *filled += self
            .connection
            .reader()
            .read(&mut buffer[*filled..])
            .unwrap_or(0);
        let rest = self.connection.reader().into_first_chunk();
        self.has_plaintext = rest.is_ok_and(|it| !it.is_empty());
    }

    fn fail(&mut self, error: &rustls::Error, has_data: bool) {
        self.input = Input::Failed;
        if let Some((servers, server)) = self.unconfirmed.take_if(|_| !has_data) {
            servers.count_failure(server, Failure::Tls(error));
            if matches!(error, rustls::Error::AlertReceived(alert) if REFUSALS.contains(alert)) {
                self.input = Input::Refused;
            }
        }
    }

    /// Like [`Tcp::try_write`], but bytes only count as written when the kernel has all their records. Until
    /// then, each call must begin with the same bytes. So no caller has to flush.
    pub(super) fn try_write(
        &mut self,
        tcp: &Tcp,
        parts: &[IoSlice<'_>],
        is_last: bool,
    ) -> io::Result<Option<usize>> {
        if self.in_flight == 0 {
            self.in_flight = self.connection.writer().write_vectored(parts)?;
            if is_last && self.in_flight == parts.iter().map(|it| it.len()).sum::<usize>() {
                self.connection.send_close_notify();
            }
        }
        let flushed = self.try_flush(tcp, is_last)?;
        Ok(flushed.map(|()| std::mem::take(&mut self.in_flight)))
    }

    /// Sends `close_notify`, once. Returns `None` if the kernel has no room yet.
    pub(super) fn try_close(&mut self, tcp: &Tcp) -> io::Result<Option<()>> {
        self.connection.send_close_notify();
        self.try_flush(tcp, true)
    }

    /// Returns `None` if records are left.
    pub(super) fn try_flush(&mut self, tcp: &Tcp, is_last: bool) -> io::Result<Option<()>> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut Records { tcp, is_last }) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                result => _ = result?,
            }
        }
        Ok(Some(()))
    }
}

/// The socket, as rustls writes to it.
struct Records<'a> {
    tcp: &'a Tcp,
    is_last: bool,
}

impl Write for Records<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let length = self.tcp.try_write(parts, self.is_last)?;
        length.ok_or(ErrorKind::WouldBlock.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
