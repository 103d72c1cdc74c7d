//! Sends bytes and waits for an answer that contains a pattern.

use std::io;

use lb_config::Pattern;
use tokio::io::AsyncReadExt as _;

use super::connect::send_request;
use super::stream::Stream;

/// Maximum size of the answer in bytes.
pub const ANSWER_MAX: usize = 16 * 1024;

/// Result of an exchange.
pub enum ExchangeResult {
    /// The answer contains the pattern.
    Found,
    /// The connection ended before that.
    Ended(io::Error),
    /// The pattern is not in the first [`ANSWER_MAX`] bytes.
    TooLong,
}

/// Sends `send`, then reads until the `answer` contains `expect`. `answer` gets all received bytes
/// in any case. The caller has to set a timeout.
pub async fn exchange(
    stream: &mut Stream,
    send: &[u8],
    expect: &Pattern,
    answer: &mut Vec<u8>,
) -> ExchangeResult {
    send_request(stream, send).await;
    loop {
        if answer.len() >= ANSWER_MAX {
            return ExchangeResult::TooLong;
        }
        let remaining = ANSWER_MAX - answer.len();
        let mut buffer = [0; 2048];
        match stream.read(&mut buffer[..remaining.min(2048)]).await {
            Ok(0) => return ExchangeResult::Ended(io::ErrorKind::UnexpectedEof.into()),
            Err(error) => return ExchangeResult::Ended(error),
            Ok(length) => answer.extend_from_slice(&buffer[..length]),
        }
        if expect.matches(answer) {
            return ExchangeResult::Found;
        }
    }
}
