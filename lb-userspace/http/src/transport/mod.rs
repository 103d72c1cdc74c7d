//! The sockets of clients and servers.

mod idle;
mod server;
mod socket;
mod source_ports;
mod stream;

pub(crate) use idle::{IDLE_TIME, IdleSockets};
pub(crate) use server::{ConnectError, ServerSocket};
pub(crate) use socket::{READ_MAX, Socket};
pub(crate) use stream::{ClientStream, ServerStream};
