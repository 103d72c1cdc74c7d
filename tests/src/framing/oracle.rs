//! Lets hyper read one message from bytes in memory. This file uses no code of `lb-http`.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io::{self, Write as _};
use std::pin::{Pin, pin};
use std::sync::mpsc;
use std::task::{Context, Poll, Waker};

use hyper::body::{Body as _, Bytes, Incoming};
use hyper::ext::{ReasonPhrase, on_informational};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Response, StatusCode, Version, client, server};

use super::{Request, Side};

/// A message as hyper has read it.
#[derive(Debug, Default)]
pub(super) struct Message {
    /// The heads with a status 1xx before an answer.
    pub(super) interim: Vec<(StatusCode, HeaderMap)>,
    /// The method and the target in percent-encoding, or the status and the reason.
    pub(super) first_line: String,
    /// The status of an answer.
    pub(super) status: Option<StatusCode>,
    pub(super) is_http10: bool,
    pub(super) fields: HeaderMap,
    pub(super) body: Vec<u8>,
    pub(super) trailers: HeaderMap,
    /// The lines of the last head with their ends, because hyper hides some fields that frame.
    pub(super) lines: Vec<Vec<u8>>,
    /// The number of bytes behind the message.
    pub(super) unread: usize,
}

impl Message {
    /// Returns true if the body has taken all bytes including `end`, and removes `end` from it.
    pub(super) fn remove_end(&mut self, end: &[u8]) -> bool {
        let has_end = self.unread == 0 && self.body.ends_with(end);
        if has_end {
            self.body.truncate(self.body.len() - end.len());
        }
        has_end
    }

    /// Returns the number of lines in the head with a field of this name.
    pub(super) fn count_lines(&self, name: &str) -> usize {
        let names = self.lines.iter().skip(1);
        let names = names.filter_map(|line| line.split(|&byte| byte == b':').next());
        names
            .filter(|it| it.trim_ascii_end().eq_ignore_ascii_case(name.as_bytes()))
            .count()
    }
}

/// Returns the first message that `lb` has got, or `None` if it is invalid or incomplete.
pub(super) fn read_input(side: Side, bytes: &[u8]) -> Option<Message> {
    read(side, bytes, true)
}

/// Returns the first message that `lb` has sent, which must need no repair.
pub(super) fn read_output(side: Side, bytes: &[u8]) -> Option<Message> {
    read(side, bytes, false)
}

fn read(side: Side, bytes: &[u8], repairs: bool) -> Option<Message> {
    let mut message = match side {
        Side::Requests(_) => read_request(encode_target(bytes)?)?,
        Side::Answers(request) => read_answer(bytes, request, repairs)?,
    };
    let lines = bytes.split_inclusive(|&byte| byte == b'\n');
    let lines = Vec::from_iter(lines.map(<[u8]>::to_vec));
    let mut heads = lines
        .split_inclusive(|line| is_empty_line(line))
        .filter(|head| head.len() > 1);
    message.lines = heads.nth(message.interim.len())?.to_vec();
    Some(message)
}

fn is_empty_line(line: &[u8]) -> bool {
    matches!(line, b"\n" | b"\r\n")
}

/// Returns `bytes` with the first target as a path in percent-encoding, because hyper refuses targets that
/// other servers accept. Different targets stay different, and control characters stay invalid.
fn encode_target(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut words = bytes.splitn(3, |&byte| byte == b' ');
    let (method, target, rest) = (words.next()?, words.next()?, words.next()?);
    let mut encoded = [method, if target.is_empty() { b" " } else { b" /" }].concat();
    for &byte in target {
        if byte.is_ascii_alphanumeric() || byte.is_ascii_control() {
            encoded.push(byte);
        } else {
            write!(encoded, "%{byte:02X}").ok()?;
        }
    }
    Some([&encoded[..], b" ", rest].concat())
}

fn read_request(bytes: Vec<u8>) -> Option<Message> {
    let request = Cell::new(None);
    // Without an answer, hyper does not go on to the next request.
    let service = service_fn(|received: hyper::Request<Incoming>| {
        request.set(Some(received));
        pending::<Result<Response<String>, Infallible>>()
    });
    let length = bytes.len();
    let mut connection = server::conn::http1::Builder::new()
        .max_headers(count_lines(&bytes))
        .half_close(true)
        .header_read_timeout(None)
        .serve_connection(Peer::new(bytes, true), service);
    let reader = async {
        let received = poll_fn(|_| request.take().map_or(Poll::Pending, Poll::Ready)).await;
        let (head, body) = received.into_parts();
        let message = Message {
            first_line: format!("{} {}", head.method, head.uri),
            is_http10: head.version == Version::HTTP_10,
            fields: head.headers,
            ..Message::default()
        };
        read_body(message, body).await
    };
    let mut message = run(reader, length, |it| connection.poll_without_shutdown(it))?;
    let parts = connection.into_parts();
    message.unread = parts.read_buf.len() + parts.io.unread.len();
    Some(message)
}

fn read_answer(bytes: &[u8], request: Request, repairs: bool) -> Option<Message> {
    let handshake = client::conn::http1::Builder::new()
        .max_headers(count_lines(bytes))
        .allow_spaces_after_header_name_in_responses(repairs)
        .allow_obsolete_multiline_headers_in_responses(repairs)
        .handshake(Peer::new(bytes.to_vec(), false));
    let (mut sender, mut connection) = run(async { handshake.await.ok() }, 0, |_| Poll::Pending)?;
    let mut sent = hyper::Request::new(String::new());
    if request == Request::Head {
        *sent.method_mut() = Method::HEAD;
    }
    let (interim_sender, interim) = mpsc::channel();
    on_informational(&mut sent, move |head| {
        let head = (head.status(), head.headers().clone());
        interim_sender.send(head).expect("the receiver is open");
    });
    let reader = async {
        let (head, body) = sender.send_request(sent).await.ok()?.into_parts();
        let reason = head.extensions.get().map(ReasonPhrase::as_bytes);
        let message = Message {
            interim: interim.try_iter().collect(),
            first_line: format!("{} {reason:?}", head.status),
            status: Some(head.status),
            is_http10: head.version == Version::HTTP_10,
            fields: head.headers,
            ..Message::default()
        };
        read_body(message, body).await
    };
    let mut message = run(reader, bytes.len(), |it| {
        connection.poll_without_shutdown(it)
    })?;
    let parts = connection.into_parts();
    message.unread = parts.read_buf.len() + parts.io.unread.len();
    Some(message)
}

/// Returns the most fields that a head in `bytes` can have. By default, hyper accepts fewer than `lb`.
fn count_lines(bytes: &[u8]) -> usize {
    bytes.split(|&byte| byte == b'\n').count()
}

async fn read_body(mut message: Message, mut body: Incoming) -> Option<Message> {
    while let Some(frame) = poll_fn(|it| Pin::new(&mut body).poll_frame(it)).await {
        match frame.ok()?.into_data() {
            Ok(data) => message.body.extend(data),
            Err(frame) => message.trailers = frame.into_trailers().ok()?,
        }
    }
    Some(message)
}

/// Polls `reader` and its connection in turn. Returns `None` if the connection ends before `reader`.
///
/// # Panics
/// hyper takes more rounds than `length` bytes can need.
fn run<T>(
    reader: impl Future<Output = Option<T>>,
    length: usize,
    mut poll_connection: impl FnMut(&mut Context<'_>) -> Poll<hyper::Result<()>>,
) -> Option<T> {
    let (mut reader, mut context) = (pin!(reader), Context::from_waker(Waker::noop()));
    let mut has_ended = false;
    for _ in 0..length + 16 {
        match reader.as_mut().poll(&mut context) {
            Poll::Ready(result) => return result,
            Poll::Pending if has_ended => return None,
            Poll::Pending => has_ended = poll_connection(&mut context).is_ready(),
        }
    }
    panic!("hyper makes no progress");
}

/// The other end of hyper's connection. It sends its bytes and a FIN, and discards what it gets.
struct Peer {
    unread: Bytes,
    /// False for a server that has no request yet.
    may_send: bool,
}

impl Peer {
    fn new(bytes: Vec<u8>, may_send: bool) -> Self {
        let unread = bytes.into();
        Self { unread, may_send }
    }
}

impl Read for Peer {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.may_send {
            return Poll::Pending;
        }
        let length = buffer.remaining().min(self.unread.len());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl Write for Peer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.may_send = true;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
