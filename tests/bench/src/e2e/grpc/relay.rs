//! hyper alone: the simplest relay for HTTP/2, without any policy. It shows what the library costs.
//! Like `lb`, it has one connection to the server for each client.

use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;

use anyhow::Result;
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lb_lab::lab::address;
use tokio::net::TcpStream;

use super::server::accept_until;
use crate::peers::PORT;

/// Relays to the first node until `stopped` has a byte.
pub fn serve(listener: TcpListener, stopped: UnixStream) -> io::Result<()> {
    accept_until(listener, stopped, relay)
}

async fn relay(client: TcpStream) -> Result<()> {
    let server = TcpStream::connect((address::node(1), PORT)).await?;
    server.set_nodelay(true)?;
    let handshake = client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(server));
    let (sender, connection) = handshake.await?;
    tokio::spawn(connection);
    let service = service_fn(move |request| sender.clone().send_request(request));
    let mut builder = server::conn::http2::Builder::new(TokioExecutor::new());
    builder.auto_date_header(false);
    Ok(builder
        .serve_connection(TokioIo::new(client), service)
        .await?)
}
