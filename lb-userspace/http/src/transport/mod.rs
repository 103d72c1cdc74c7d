//! The sockets of clients and servers.

mod idle;
mod limited;
mod server;
mod socket;
mod source_ports;
mod stream;
mod tcp;
mod tls;

pub(crate) use idle::{IDLE_TIME, IdleSockets};
pub(crate) use limited::{LimitedServers, Place};
pub(crate) use server::{ConnectError, Peer, ServerSocket};
pub(crate) use socket::{HANDSHAKE_READ, READ_MAX, Socket};
pub(crate) use stream::{ClientStream, ServerStream};
pub(crate) use tls::{HandshakeError, TLS_ERROR, Tls};
