//! The server of `e2e --grpc`. It reads all messages of a call, and answers with fixed messages.

use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;

use anyhow::Result;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use super::{CONTENT_TYPE, LARGE, WINDOW, messages, read_to_end, runtime};
use crate::e2e::server::{LARGE_BODY, SMALL_BODY};

/// Serves until `stopped` has a byte.
pub fn serve(listener: TcpListener, stopped: UnixStream) -> io::Result<()> {
    accept_until(listener, stopped, serve_connection)
}

/// Gives each connection to `serve`, until `stopped` has a byte.
pub(super) fn accept_until<F: Future<Output = Result<()>> + Send + 'static>(
    listener: TcpListener,
    stopped: UnixStream,
    serve: fn(TcpStream) -> F,
) -> io::Result<()> {
    stopped.set_nonblocking(true)?;
    runtime()?.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let mut stopped = tokio::net::UnixStream::from_std(stopped)?;
        loop {
            tokio::select! {
                accepted = listener.accept() => drop(tokio::spawn(serve(accepted?.0))),
                byte = stopped.read_u8() => return byte.map(drop),
            }
        }
    })
}

async fn serve_connection(stream: TcpStream) -> Result<()> {
    let handshake = Builder::new()
        .initial_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .handshake(stream);
    let mut connection = handshake.await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(answer(request, respond));
    }
    Ok(())
}

async fn answer(mut request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Result<()> {
    static ANSWERS: LazyLock<[Bytes; 2]> = LazyLock::new(|| [SMALL_BODY, LARGE_BODY].map(messages));
    read_to_end(request.body_mut()).await?;
    let head = Response::builder().header("content-type", CONTENT_TYPE);
    let mut stream = respond.send_response(head.body(())?, false)?;
    let is_large = request.uri().path() == LARGE;
    stream.send_data(ANSWERS[usize::from(is_large)].clone(), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(stream.send_trailers(trailers)?)
}
