//! Relays an upgraded connection with TLS at either end. The proxy's threads only take plain ones.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;

use super::client::Client;
use crate::request::{End, Request};
use crate::transport::{ServerSocket, Socket};

/// The most that one read takes, which is one record.
const READ: usize = 16 << 10;

/// Runs until both directions have ended. They begin with the bytes `to_server` and `to_client`.
pub(super) async fn relay(
    client: &mut Client<'_>,
    request: &Request<'_>,
    server: &ServerSocket,
    [to_server, to_client]: [Vec<u8>; 2],
) -> End {
    request.begin_tunnel();
    let (socket, held) = (client.socket, [Cell::new(0), Cell::new(0)]);
    let up = copy(socket, &server.socket, to_server, &held[0], |it| {
        request.count_sent(it)
    });
    let down = copy(&server.socket, socket, to_client, &held[1], |it| {
        request.count_received(it)
    });
    let mut both = pin!(async { tokio::try_join!(up, down) });
    let result = poll_fn(|context| {
        let result = both.as_mut().poll(context);
        client.account(held[0].get() + held[1].get());
        result
    });
    match result.await {
        Ok(_) => {
            server.prepare_close();
            End::Close
        }
        Err(_) => End::Reset,
    }
}

/// Copies one direction with its end. `held` gets the memory that it takes, and `count` the bytes that it reads.
async fn copy(
    from: &Socket,
    to: &Socket,
    mut bytes: Vec<u8>,
    held: &Cell<usize>,
    count: impl Fn(usize),
) -> io::Result<()> {
    loop {
        held.set(bytes.capacity());
        to.send_all(&bytes).await?;
        held.set(0);
        drop(bytes);
        bytes = poll_fn(|context| from.poll_receive(context, READ, <[u8]>::to_vec)).await?;
        if bytes.is_empty() {
            return to.send_end().await;
        }
        count(bytes.len());
    }
}
