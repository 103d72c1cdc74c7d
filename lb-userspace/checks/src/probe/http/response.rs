//! Reads one HTTP response: the header, and the body with its framing (RFC 9112).

use std::io;

use hyper::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::{HeaderMap, Method, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::{BODY_MAX, HEADER_MAX, Head, RequestError, header_map};

/// Maximum number of header lines.
pub(super) const HEADERS_MAX: usize = 100;
/// Minimum buffer size for a read, in bytes.
const READ_SIZE: usize = 2048;
/// Number of bytes of the answer that are kept for messages.
const ANSWER_START_MAX: usize = 256;

/// How the end of the body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// By its length in bytes.
    Length(u64),
    /// By a chunk of length 0 and the trailer.
    Chunked,
    /// By the end of the connection.
    Close,
}

/// Reads a response from a connection.
pub(super) struct ResponseReader<'a, S> {
    stream: &'a mut S,
    /// Data that was received and not processed yet.
    buffer: Vec<u8>,
    /// Start of everything that was received.
    answer_start: &'a mut Vec<u8>,
    /// True if the server has closed the connection.
    has_ended: bool,
}

impl<'a, S: AsyncRead + Unpin> ResponseReader<'a, S> {
    /// Waits for the first bytes. The start of the answer is copied to `answer_start`.
    pub(super) async fn start(
        stream: &'a mut S,
        answer_start: &'a mut Vec<u8>,
    ) -> Result<Self, RequestError> {
        let mut reader = Self {
            stream,
            buffer: Vec::new(),
            answer_start,
            has_ended: false,
        };
        match reader.read_more().await {
            Ok(true) => Ok(reader),
            Ok(false) => Err(RequestError::NoAnswer(io::ErrorKind::UnexpectedEof.into())),
            Err(error) => Err(RequestError::NoAnswer(error)),
        }
    }

    /// Returns true if all received data was processed.
    pub(super) fn is_buffer_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns true if the end of the connection was read.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Waits for more data. Returns false at the end of the connection.
    async fn read_more(&mut self) -> io::Result<bool> {
        self.buffer.reserve(READ_SIZE);
        let old_length = self.buffer.len();
        let length = self.stream.read_buf(&mut self.buffer).await?;
        let remaining = ANSWER_START_MAX.saturating_sub(self.answer_start.len());
        let new = self.buffer[old_length..].iter().take(remaining);
        self.answer_start.extend(new);
        self.has_ended = length == 0;
        Ok(length > 0)
    }

    /// Like [`read_more`](Self::read_more), but the end of the connection is an error.
    async fn require_more(&mut self) -> Result<(), RequestError> {
        match self.read_more().await? {
            true => Ok(()),
            false => Err(RequestError::Closed),
        }
    }

    /// Reads the header of the response to a request with `method`.
    pub(super) async fn read_head(
        &mut self,
        method: &Method,
    ) -> Result<(Head, Framing), RequestError> {
        loop {
            while let Some((head, length)) = parse_head(&self.buffer)? {
                self.buffer.drain(..length);
                // Skip interim responses such as `100 Continue`.
                if !head.status.is_informational() || head.status == StatusCode::SWITCHING_PROTOCOLS
                {
                    return find_framing(head, method);
                }
            }
            self.require_more_header().await?;
        }
    }

    /// Reads up to [`BODY_MAX`] bytes of the body. Also returns whether the body is longer.
    pub(super) async fn read_body(
        &mut self,
        framing: Framing,
    ) -> Result<(Vec<u8>, bool), RequestError> {
        let mut body = Vec::new();
        match framing {
            Framing::Length(length) => {
                // Scripts have a fixed length in their text, which is often too large.
                let is_complete = self.read_part(length, &mut body).await.is_ok();
                Ok((body, is_complete && length > BODY_MAX as u64))
            }
            Framing::Chunked => loop {
                let size = self.read_chunk_size().await?;
                if size == 0 {
                    self.read_trailer().await?;
                    return Ok((body, false));
                }
                let remaining = (BODY_MAX - body.len()) as u64;
                self.read_part(size, &mut body).await?;
                if size > remaining {
                    return Ok((body, true));
                }
                self.read_chunk_end().await?;
            },
            Framing::Close => loop {
                self.read_part(self.buffer.len() as u64, &mut body).await?;
                if body.len() == BODY_MAX && !self.is_buffer_empty() {
                    return Ok((body, true));
                }
                // If a script exits without reading the request, the connection is reset. So a read
                // error also marks the end of the body.
                if !self.read_more().await.unwrap_or(false) {
                    return Ok((body, false));
                }
            },
        }
    }

    /// Moves `size` bytes to `body`, up to its maximum size.
    async fn read_part(&mut self, size: u64, body: &mut Vec<u8>) -> Result<(), RequestError> {
        let remaining = BODY_MAX - body.len();
        let mut remaining_in_part =
            usize::try_from(size).map_or(remaining, |size| size.min(remaining));
        loop {
            let length = remaining_in_part.min(self.buffer.len());
            body.extend(self.buffer.drain(..length));
            remaining_in_part -= length;
            if remaining_in_part == 0 {
                return Ok(());
            }
            self.require_more().await?;
        }
    }

    async fn read_chunk_size(&mut self) -> Result<u64, RequestError> {
        loop {
            match httparse::parse_chunk_size(&self.buffer) {
                Ok(httparse::Status::Complete((length, size))) => {
                    self.buffer.drain(..length);
                    return Ok(size);
                }
                Ok(httparse::Status::Partial) => self.require_more_header().await?,
                Err(_) => return Err(RequestError::NotHttp),
            }
        }
    }

    /// Reads the line break after a chunk.
    async fn read_chunk_end(&mut self) -> Result<(), RequestError> {
        while self.buffer.len() < 2 {
            self.require_more().await?;
        }
        match self.buffer.starts_with(b"\r\n") {
            true => drop(self.buffer.drain(..2)),
            false => return Err(RequestError::NotHttp),
        }
        Ok(())
    }

    async fn read_trailer(&mut self) -> Result<(), RequestError> {
        loop {
            let mut lines = [httparse::EMPTY_HEADER; HEADERS_MAX];
            match httparse::parse_headers(&self.buffer, &mut lines) {
                Ok(httparse::Status::Complete((length, _))) => {
                    self.buffer.drain(..length);
                    return Ok(());
                }
                Ok(httparse::Status::Partial) => self.require_more_header().await?,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Waits for the rest of an incomplete header, trailer or chunk size. Fails if it is too long.
    async fn require_more_header(&mut self) -> Result<(), RequestError> {
        if self.buffer.len() > HEADER_MAX {
            return Err(RequestError::TooLong);
        }
        self.require_more().await
    }
}

impl From<httparse::Error> for RequestError {
    fn from(error: httparse::Error) -> Self {
        match error {
            httparse::Error::TooManyHeaders => Self::TooLong,
            _ => Self::NotHttp,
        }
    }
}

/// Parses a response header. Returns it with its length in `bytes`, or `None` if it is incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<(Head, usize)>, RequestError> {
    let mut lines = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut answer = httparse::Response::new(&mut lines);
    // HAProxy's checks accept such answers of scripts, too.
    let parsed = httparse::ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .ignore_invalid_headers_in_responses(true)
        .parse_response(&mut answer, bytes)?;
    let httparse::Status::Complete(length) = parsed else {
        return Ok(None);
    };
    let status = answer.code.map(StatusCode::from_u16);
    let (Some(Ok(status)), Some(version), Some(headers)) =
        (status, answer.version, header_map(answer.headers))
    else {
        return Err(RequestError::NotHttp);
    };
    let keep_alive = match version {
        0 => has_connection_option(&headers, "keep-alive"),
        _ => !has_connection_option(&headers, "close"),
    };
    let head = Head {
        status,
        headers,
        keep_alive,
        is_http_1_1: version > 0,
    };
    Ok(Some((head, length)))
}

/// Returns true if the header `Connection` contains this option.
fn has_connection_option(headers: &HeaderMap, option: &str) -> bool {
    let values = headers.get_all(CONNECTION).into_iter();
    let mut options = values.flat_map(|value| value.as_bytes().split(|&byte| byte == b','));
    options.any(|found| found.trim_ascii().eq_ignore_ascii_case(option.as_bytes()))
}

/// Determines the framing of the body: RFC 9112, section 6.3.
fn find_framing(mut head: Head, method: &Method) -> Result<(Head, Framing), RequestError> {
    let has_no_body = matches!(
        head.status,
        StatusCode::SWITCHING_PROTOCOLS | StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED
    );
    let framing = if has_no_body || method == Method::HEAD {
        Framing::Length(0)
    } else if let Some(coding) = head.headers.get_all(TRANSFER_ENCODING).iter().next_back() {
        let codings = coding.as_bytes().rsplit(|&byte| byte == b',');
        let mut last = codings.take(1);
        match last.any(|last| last.trim_ascii().eq_ignore_ascii_case(b"chunked"))
            && head.is_http_1_1
        {
            true => Framing::Chunked,
            false => Framing::Close,
        }
    } else {
        content_length(&head.headers)?
    };
    head.keep_alive &= framing != Framing::Close && head.status != StatusCode::SWITCHING_PROTOCOLS;
    Ok((head, framing))
}

/// Returns the framing by the header `Content-Length`. Repeated headers must have the same value.
fn content_length(headers: &HeaderMap) -> Result<Framing, RequestError> {
    let mut found = None;
    for value in headers.get_all(CONTENT_LENGTH) {
        let digits = value.to_str().ok().filter(|text| {
            let mut bytes = text.bytes();
            bytes.all(|byte| byte.is_ascii_digit())
        });
        let length = digits.and_then(|digits| digits.parse().ok());
        let length: u64 = length.ok_or(RequestError::NotHttp)?;
        if found
            .replace(length)
            .is_some_and(|previous| previous != length)
        {
            return Err(RequestError::NotHttp);
        }
    }
    Ok(found.map_or(Framing::Close, Framing::Length))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns status, body and whether the connection can be used again, for a response that
    /// arrives in pieces of `size` bytes.
    async fn read(method: Method, bytes: &[u8], size: usize) -> Option<(u16, Vec<u8>, bool)> {
        let (mut server, mut client) = tokio::io::duplex(size);
        let sent = async {
            use tokio::io::AsyncWriteExt as _;
            // The client may stop reading early.
            let _ = server.write_all(bytes).await;
            drop(server);
        };
        let found = async {
            let mut answer_start = Vec::new();
            let mut reader = ResponseReader::start(&mut client, &mut answer_start)
                .await
                .ok()?;
            let (head, framing) = reader.read_head(&method).await.ok()?;
            let (body, truncated) = reader.read_body(framing).await.ok()?;
            let is_reusable = head.keep_alive && !truncated && reader.is_buffer_empty();
            let status = head.status.as_u16();
            drop(client);
            Some((status, body, is_reusable))
        };
        tokio::join!(sent, found).1
    }

    const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

    #[tokio::test]
    async fn answers_are_read_in_pieces_of_any_size() {
        let chunks = format!("{CHUNKED}3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nTrailer: 1\r\n\r\n");
        let get = Method::GET;
        let table = [
            (
                &get,
                "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab",
                (200, "ab", true),
            ),
            (
                &get,
                "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nConnection: x, Close\r\n\r\nab",
                (200, "ab", false),
            ),
            (
                &get,
                "HTTP/1.0 503 No\r\nContent-Length: 0\r\n\r\n",
                (503, "", false),
            ),
            (
                &get,
                "HTTP/1.0 200 OK\r\nContent-Length: 0\r\nConnection: keep-alive\r\n\r\n",
                (200, "", true),
            ),
            (
                &get,
                "HTTP/1.1 200 OK\r\n\r\nto the end",
                (200, "to the end", false),
            ),
            (&get, "HTTP/1.1 204 No Content\r\n\r\n", (204, "", true)),
            (
                &get,
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na",
                (200, "a", true),
            ),
            (
                &Method::HEAD,
                "HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n",
                (200, "", true),
            ),
            (
                &get,
                "HTTP/1.0  200  OK\r\nA: b\r\n c\r\nContent-Length: 3\r\n\r\nab",
                (200, "ab", false),
            ),
            (&get, &chunks, (200, "abcde", true)),
        ];
        for (method, text, (status, body, is_reusable)) in table {
            for size in 1..=text.len() {
                let found = read(method.clone(), text.as_bytes(), size).await;
                let expected = Some((status, body.as_bytes().to_vec(), is_reusable));
                assert_eq!(found, expected, "{text:?} in pieces of {size}");
            }
        }
    }

    #[tokio::test]
    async fn invalid_and_incomplete_answers_are_errors() {
        let table = [
            "HTTP/1.1 200 OK\r\nContent-Length: +2\r\n\r\nab",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
            "HTTP/1.1 099 OK\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\n",
            &format!("{CHUNKED}3\r\nabc\r\n"),
            &format!("{CHUNKED}3\r\nabcd\r\n0\r\n\r\n"),
            &format!("{CHUNKED}x\r\n"),
        ];
        for text in table {
            for size in [1, text.len()] {
                let found = read(Method::GET, text.as_bytes(), size).await;
                assert_eq!(found, None, "{text:?} in pieces of {size}");
            }
        }
    }

    #[tokio::test]
    async fn long_bodies_are_truncated_with_every_framing() {
        let (longest_body, too_long_body) = ("x".repeat(BODY_MAX), "x".repeat(BODY_MAX + 1));
        for (body, is_complete) in [(longest_body, true), (too_long_body, false)] {
            let length = body.len();
            let answers = [
                format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"),
                format!("{CHUNKED}{length:x}\r\n{body}\r\n0\r\n\r\n"),
                format!(
                    "{CHUNKED}1\r\nx\r\n{:x}\r\n{}\r\n0\r\n\r\n",
                    length - 1,
                    &body[1..]
                ),
                format!("HTTP/1.1 200 OK\r\n\r\n{body}"),
            ];
            for text in answers {
                let (mut server, mut client) = tokio::io::duplex(text.len());
                tokio::io::AsyncWriteExt::write_all(&mut server, text.as_bytes())
                    .await
                    .unwrap();
                drop(server);
                let mut answer_start = Vec::new();
                let mut reader = ResponseReader::start(&mut client, &mut answer_start)
                    .await
                    .unwrap();
                let (_, framing) = reader.read_head(&Method::GET).await.unwrap();
                let (body, truncated) = reader.read_body(framing).await.unwrap();
                assert_eq!(
                    (body.len(), truncated),
                    (BODY_MAX, !is_complete),
                    "{framing:?}"
                );
            }
        }
    }
}
