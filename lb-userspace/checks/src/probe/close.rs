//! Closes connections after the server has answered. Many servers log an error if a connection is
//! reset while they wait for the next request.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::stream::Stream;

/// Time for the server to close a connection that it no longer needs.
const SERVER_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for the server to close its side after we closed ours. Then the connection is reset.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes that are read and discarded.
const MAX_DISCARDED: usize = 64 * 1024;

/// Closes a connection on which the server waits for another request.
pub fn close(stream: Stream) {
    tokio::spawn(shut_down(stream));
}

/// Waits until the server closes the connection. If the server does not do so in time, closes it
/// from our side. If the server closes first, our reset does not disturb it and leaves no TIME_WAIT
/// on either side.
pub fn close_after_server(mut stream: Stream) {
    tokio::spawn(async move {
        if timeout(SERVER_CLOSE_TIMEOUT, wait_for_end(&mut stream))
            .await
            .is_err()
        {
            shut_down(stream).await;
        }
    });
}

async fn shut_down(mut stream: Stream) {
    if stream.shutdown().await.is_ok() {
        // If the server keeps sending, dropping the stream resets the connection.
        let _ = timeout(CLOSE_TIMEOUT, wait_for_end(&mut stream)).await;
    }
}

/// Waits until the server has closed its side, or has sent too much.
async fn wait_for_end(stream: &mut Stream) {
    let mut discarded_bytes = 0;
    let mut buffer = [0; 512];
    while let Ok(length @ 1..) = stream.read(&mut buffer).await {
        discarded_bytes += length;
        if discarded_bytes > MAX_DISCARDED {
            return;
        }
    }
}
