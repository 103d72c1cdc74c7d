//! Sends a request to a server. The body is sent as it arrives, and a small one is kept for a repeat.

use std::iter::once;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep};

use super::client::Client;
use super::pass;
use crate::message::{Invalid, RequestHead};
use crate::request::{COPY_MAX, Request};
use crate::service::Reservation;
use crate::transport::Socket;

/// How long a body waits for the server's `100 Continue`. curl waits as long.
const CONTINUE_TIME: Duration = Duration::from_secs(1);

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// A client that gave up while its request waited has its FIN behind the body. The end of such a body is
/// held back for this time, in which that FIN can arrive.
const FIN_TIME: Duration = Duration::from_millis(1);

/// A smaller copy belongs to the fixed cost of its connection.
const FREE_COPY: usize = 4 << 10;

/// A copy is kept in parts of at least this size. One growing block would be copied, and get new pages.
const COPY_PART: usize = 32 << 10;

/// What a repeat needs beside the bytes of the head.
struct BodyCopy<'a> {
    memory: Reservation<'a>,
    /// Earlier values of these bytes, each of which begins with the head.
    parts: Vec<Vec<u8>>,
}

pub(super) struct Upload<'a> {
    /// Its `bytes` also have the part of the body that is unsent, or kept for a repeat.
    pub(super) head: RequestHead,
    head_length: usize,
    pub(super) has_body: bool,
    /// The bytes that the present server has got.
    sent: usize,
    /// `None` once the bytes of the body are dropped as they are sent.
    copy: Option<BodyCopy<'a>>,
    /// True if the head's bytes have the body from its start.
    is_whole: bool,
    /// True once the client may send its body. Until then, a request of any size can be repeated.
    is_invited: bool,
    /// True once the client has got `100 Continue`.
    has_continued: bool,
    /// The wait for the invitation, or [`FIN_TIME`].
    timer: Option<Pin<Box<Sleep>>>,
    /// True if the present server takes no more bytes. It may still have answered.
    pub(super) is_rejected: bool,
}

impl<'a> Upload<'a> {
    pub(super) fn new(head: RequestHead, memory: Reservation<'a>) -> Self {
        let has_body = !head.body.is_complete();
        Self {
            head_length: head.bytes.len(),
            has_body,
            sent: 0,
            copy: Some(BodyCopy {
                memory,
                parts: Vec::new(),
            }),
            is_whole: true,
            is_invited: !has_body || !head.expects_continue,
            has_continued: false,
            timer: None,
            is_rejected: false,
            head,
        }
    }

    /// Must be called before each attempt.
    pub(super) fn restart(&mut self) {
        (self.sent, self.is_rejected, self.timer) = (0, false, None);
        if let Some(copy) = self.copy.as_mut().filter(|_| !self.is_whole) {
            let (head, last) = self.head.bytes.split_at(self.head_length);
            let earlier = copy.parts.iter().map(|part| &part[head.len()..]);
            self.head.bytes = Vec::from_iter(once(head).chain(earlier).chain([last])).concat();
            copy.parts.clear();
            self.is_whole = true;
        }
    }

    pub(super) const fn is_repeatable(&self) -> bool {
        self.is_whole || self.copy.is_some()
    }

    /// Returns true if the present server has got the whole request.
    pub(super) fn is_complete(&self) -> bool {
        self.head.body.is_complete() && self.unsent().is_empty()
    }

    /// Returns true if the client sends its body without further invitation, and the server has not refused it.
    pub(super) const fn is_expected(&self) -> bool {
        self.is_invited && !self.is_rejected
    }

    pub(super) fn unsent(&self) -> &[u8] {
        &self.head.bytes[self.sent..]
    }

    /// Returns the memory that it takes beside that of its copy.
    pub(super) fn size(&self) -> usize {
        match self.copy.as_ref().map_or(0, |it| it.memory.bytes()) {
            0 => self.head.bytes.capacity(),
            _ => self.head_length,
        }
    }

    /// Lets the body follow. Returns true if the client has not got `100 Continue` yet, and is to get it now.
    pub(super) fn invite(&mut self) -> bool {
        self.timer.take_if(|_| !self.is_invited);
        self.is_invited = true;
        !std::mem::replace(&mut self.has_continued, true)
    }

    /// Must be called when the answer begins. An answer can go on for days, and must not keep the copy.
    pub(super) fn end_attempts(&mut self) {
        self.invite();
        self.copy = None;
        self.drop_sent();
    }

    /// Moves bytes from the client to the server, as far as that is possible now.
    ///
    /// # Errors
    /// The client has sent an invalid body, or only a part.
    pub(super) fn drive(
        &mut self,
        context: &mut Context<'_>,
        client: &mut Client<'_>,
        server: &Socket,
        request: &Request<'_>,
    ) -> Result<(), Invalid> {
        while !self.is_rejected && !self.is_complete() {
            if !self.is_invited && self.has_sent_early(context, client) {
                (self.is_invited, self.timer) = (true, None);
            }
            if !self.is_invited {
                let timer = self
                    .timer
                    .get_or_insert_with(|| Box::pin(sleep(CONTINUE_TIME)));
                if timer.as_mut().poll(context).is_ready() && self.invite() {
                    client.push(CONTINUE.to_vec());
                }
            }
            // The first read comes before the first write, so that a head and a small body leave in one segment.
            let has_room = self.sent == 0 || self.unsent().is_empty();
            let has_read = self.is_invited && has_room && self.read(context, client, request)?;
            if self.holds_end(context, client.socket) {
                break;
            }
            if self.unsent().is_empty() {
                match has_read {
                    true => continue,
                    false => break,
                }
            }
            let sent = server.poll_send(context, self.unsent(), false);
            if server.with_tls(|it| it.is_writing()) == Some(true) {
                request.count_sent(0);
            }
            match sent {
                Poll::Pending => break,
                Poll::Ready(Err(_)) => self.is_rejected = true,
                Poll::Ready(Ok(length)) => {
                    self.sent += length;
                    request.count_sent(length);
                    self.drop_sent();
                }
            }
        }
        Ok(())
    }

    /// Returns true if the client has not waited for the invitation, and its body need not wait either. A body
    /// that is too large for a copy does, because it could not be repeated after a refusal.
    fn has_sent_early(&self, context: &mut Context<'_>, client: &mut Client<'_>) -> bool {
        let limit = client.read_limit();
        self.head.body.least_length() <= COPY_MAX
            && (!client.input.is_empty()
                || client
                    .socket
                    .poll_append(context, limit, client.input)
                    .is_ready())
    }

    /// Takes what has arrived of the body. Returns false if the client has sent nothing new.
    fn read(
        &mut self,
        context: &mut Context<'_>,
        client: &mut Client<'_>,
        request: &Request<'_>,
    ) -> Result<bool, Invalid> {
        let RequestHead { body, bytes, .. } = &mut self.head;
        if body.is_complete() {
            return Ok(false);
        }
        pass(body, client.input, &[], bytes)?;
        let (is_complete, limit) = (body.is_complete(), client.read_limit());
        let take = |new: &[u8]| match new {
            [] => Err(Invalid::Malformed),
            _ => pass(body, client.input, new, bytes),
        };
        let mut has_read = false;
        if !is_complete
            && let Poll::Ready(result) = client.socket.poll_receive(context, limit, take)
        {
            result.unwrap_or(Err(Invalid::Malformed))?;
            has_read = true;
            if !request.has_waited() {
                client.last_spoken.set(Instant::now());
            }
        }
        if body.is_complete() {
            request.is_uploading.set(false);
            self.timer = request.has_waited().then(|| Box::pin(sleep(FIN_TIME)));
        }
        self.copy.take_if(|copy| {
            let size = bytes.capacity() + copy.parts.iter().map(Vec::capacity).sum::<usize>();
            body.least_length() > COPY_MAX || size > FREE_COPY && !copy.memory.grow_to(size)
        });
        Ok(has_read)
    }

    /// Returns true while the end of a body that has waited must not be sent, because its client may be gone.
    fn holds_end(&mut self, context: &mut Context<'_>, client: &Socket) -> bool {
        let timer = self.timer.as_mut().filter(|_| self.is_invited);
        // The connection watches for the FIN, and decides what it means.
        timer.is_some_and(|it| it.as_mut().poll(context).is_pending() || client.has_unnoticed_end())
    }

    /// Removes the body so far from the head's bytes, if the server has got it.
    fn drop_sent(&mut self) {
        if self.sent <= self.head_length || !self.unsent().is_empty() {
            return;
        }
        let (bytes, is_complete) = (&mut self.head.bytes, self.head.body.is_complete());
        match &mut self.copy {
            Some(_) if is_complete || self.sent < self.head_length + COPY_PART => return,
            Some(copy) => {
                let head = bytes[..self.head_length].to_vec();
                copy.parts.push(std::mem::replace(bytes, head));
            }
            None => {
                // The next part is likely to be as large as this one.
                let needed = if is_complete { 0 } else { self.sent };
                bytes.truncate(self.head_length);
                if bytes.capacity() > FREE_COPY.max(2 * needed) {
                    bytes.shrink_to(needed);
                }
            }
        }
        (self.sent, self.is_whole) = (self.head_length, false);
    }
}
