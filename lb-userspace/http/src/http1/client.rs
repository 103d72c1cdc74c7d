//! The client's side of a connection: its socket, and the bytes from it and for it.

use std::cell::Cell;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use crate::request::Session;
use crate::service::Holding;
use crate::transport::{READ_MAX, Socket};

/// Fewer bytes belong to the fixed cost of a connection.
const HOLDING_FLOOR: usize = 8 << 10;

/// With such reads, the default budget has room for 10,000 slow transfers.
const SMALL_READ: usize = 16 << 10;

pub(super) struct Client<'a> {
    pub(super) session: &'a Session,
    pub(super) socket: &'a Socket,
    /// The bytes that were read, and are not forwarded yet.
    pub(super) input: &'a mut Vec<u8>,
    pub(super) output: Vec<u8>,
    /// The bytes of `output` that the client has got.
    sent: usize,
    /// When the last bytes of the request have arrived. This is not updated once it has waited.
    pub(super) last_spoken: &'a Cell<Instant>,
    holding: Holding<'a>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        session: &'a Session,
        socket: &'a Socket,
        input: &'a mut Vec<u8>,
        last_spoken: &'a Cell<Instant>,
    ) -> Self {
        let holding = Holding::new(&session.thread.shared.held, HOLDING_FLOOR);
        Self {
            session,
            socket,
            input,
            output: Vec::new(),
            sent: 0,
            last_spoken,
            holding,
        }
    }

    /// Returns the most that one read of a body may take. A slower end makes `lb` hold that much.
    pub(super) fn read_limit(&self) -> usize {
        match self.session.thread.shared.held.is_scarce() {
            true => SMALL_READ,
            false => READ_MAX,
        }
    }

    /// Appends bytes to the output.
    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        match self.output.is_empty() {
            true => self.output = bytes,
            false => self.output.extend(bytes),
        }
    }

    /// Sends the output. `is_last` is true if the connection is closed next.
    pub(super) fn poll_flush(
        &mut self,
        context: &mut Context<'_>,
        is_last: bool,
    ) -> Poll<io::Result<()>> {
        while self.sent < self.output.len() {
            self.sent += ready!(self.socket.poll_send(
                context,
                &self.output[self.sent..],
                is_last
            ))?;
        }
        (self.output, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }

    /// Returns the output that the client has not got.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        self.output.split_off(std::mem::take(&mut self.sent))
    }

    /// Must be called before the task waits. `others` is the memory of its request outside of this value.
    pub(super) fn account(&mut self, others: usize) {
        let bytes = self.input.capacity() + self.output.capacity() + others;
        // Bytes that wait are also kept in their encrypted form.
        let bytes = match self.socket.is_encrypted() || self.session.settings.borrow().has_tls() {
            true => 2 * bytes,
            false => bytes,
        };
        self.session
            .hold(&mut self.holding, bytes, self.socket.progress());
    }
}
