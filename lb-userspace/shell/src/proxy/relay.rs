//! Moves the bytes between two sockets.
//!
//! A short message is copied, because that is cheaper than the same two system calls with a pipe.
//! A longer stream is moved with `splice`. Buffers and pipes belong to the thread: a connection only
//! holds one while its reader is slower than its writer.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lb_common::tables::flow::Direction;
use lb_common::tables::log::EndKind;
use lb_kernel::clock;
use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::policy::Assignment;
use super::quiet::LastSpeaker;
use super::socket_queues::{Unread, is_sending, receive};
use super::sockets::send_held_bytes;

/// Size of one read that is copied. A read that fills it starts `splice`.
pub(super) const BUFFER_SIZE: usize = 16 << 10;

/// Capacity of a pipe.
const PIPE_SIZE: usize = 256 << 10;

/// Maximum number of pipes of a thread. If all are in use, streams are copied.
pub(super) const PIPES_MAX: usize = 16;

/// After this many bytes in one direction, the other connections of the thread get their turn.
const BYTES_PER_TURN: usize = 1 << 20;

/// How long the last bytes of an end that has reset the connection may take to be forwarded.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(5);

/// No event says that a socket's bytes are acknowledged, so this is tested at this interval.
const ACKNOWLEDGMENT_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER_SIZE].into());
    static EMPTY_PIPES: RefCell<Vec<Pipe>> = const { RefCell::new(Vec::new()) };
    static PIPES_LEFT: Cell<usize> = const { Cell::new(0) };
}

/// Sets how many pipes this thread may open.
pub(super) fn allow_pipes(count: usize) {
    PIPES_LEFT.set(count);
}

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// Number of bytes in the pipe.
    length: usize,
}

impl Pipe {
    /// Returns an empty pipe, if this thread has one or may open one.
    fn take() -> Option<Self> {
        EMPTY_PIPES.with_borrow_mut(Vec::pop).or_else(|| {
            let left = PIPES_LEFT.get().checked_sub(1)?;
            let (reader, writer) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC).ok()?;
            PIPES_LEFT.set(left);
            // If the user has reached fs.pipe-user-pages-soft, the pipe stays small.
            let _ = fcntl_setpipe_size(&writer, PIPE_SIZE);
            Some(Self {
                reader,
                writer,
                length: 0,
            })
        })
    }

    fn give_back(self) {
        EMPTY_PIPES.with_borrow_mut(|pipes| pipes.push(self));
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        PIPES_LEFT.set(PIPES_LEFT.get() + 1);
    }
}

/// Why a direction has ended before the end of its stream.
enum Broken {
    Source,
    Destination,
    /// The connections of the target were reset.
    Stale,
}

/// One direction of a connection. All its state is here and not in a future, so that it can be
/// interrupted at any time, and handed to the next agent.
#[derive(Default)]
pub(super) struct Stream {
    /// Bytes that the destination has not taken yet. Those in `pipe` follow them.
    pub(super) pending: Vec<u8>,
    pipe: Option<Pipe>,
    is_bulk: bool,
    /// True if the destination holds the last bytes back, to send them in one segment with the FIN.
    awaits_fin: bool,
    /// True if the source has reset the connection, and only its last bytes remain.
    is_reset: bool,
    /// True if a call has reported that an end is gone without a FIN. The kernel reports this only
    /// once, and a later read looks like a FIN.
    has_seen_abort: bool,
    /// Number of bytes that were read from the source.
    pub(super) bytes: u64,
}

/// What a connection shares with other threads while it moves bytes.
#[derive(Clone, Copy)]
pub(super) struct Meter<'a> {
    pub(super) assignment: &'a Assignment,
    /// The tick of the last read.
    pub(super) last_active: &'a AtomicU32,
    pub(super) speaker: &'a LastSpeaker,
}

/// Reads from a socket that is ready. If that has emptied the socket, the next read waits for
/// new data. This saves the system call that would only return `EAGAIN`.
fn read(from: &TcpStream, buffer: &mut [u8]) -> io::Result<(usize, Unread)> {
    let mut received = None;
    let result = from.try_io(Interest::READABLE, || {
        match *received.insert(receive(from, buffer)?) {
            (_, Unread::Nothing) => Err(ErrorKind::WouldBlock.into()),
            read => Ok(read),
        }
    });
    received.map_or(result, Ok)
}

/// Returns `None` in place of the error `WouldBlock`.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

impl Stream {
    /// Returns a direction that has these bytes to forward first.
    pub(super) fn resume(pending: Vec<u8>, bytes: u64) -> Self {
        Self {
            pending,
            bytes,
            ..Self::default()
        }
    }

    /// Appends the next bytes of `from` to the pending ones. Returns false at the end of the stream.
    pub(super) async fn read_ahead(&mut self, from: &TcpStream) -> io::Result<bool> {
        loop {
            from.readable().await?;
            let length = BUFFER.with_borrow_mut(|buffer| {
                let length = unless_blocked(read(from, buffer))?.map(|(length, _)| length);
                self.pending.extend(&buffer[..length.unwrap_or(0)]);
                io::Result::Ok(length)
            })?;
            if let Some(length) = length {
                self.bytes += length as u64;
                return Ok(length > 0);
            }
        }
    }

    /// Returns all bytes that the destination has not taken yet.
    pub(super) fn take_pending(&mut self) -> io::Result<Vec<u8>> {
        let mut pending = std::mem::take(&mut self.pending);
        if let Some(pipe) = self.pipe.take() {
            let start = pending.len();
            pending.resize(start + pipe.length, 0);
            io::Read::read_exact(
                &mut std::fs::File::from(pipe.reader.try_clone()?),
                &mut pending[start..],
            )?;
        }
        Ok(pending)
    }

    /// Writes the pending bytes. Returns false if `to` does not take all of them.
    fn flush(&mut self, to: &TcpStream) -> io::Result<bool> {
        let write = |write: &dyn Fn() -> rustix::io::Result<usize>| {
            unless_blocked(to.try_io(Interest::WRITABLE, || Ok(write()?)))
        };
        while !self.pending.is_empty() {
            let Some(written) = write(&|| send(to, &self.pending, SendFlags::NOSIGNAL))? else {
                return Ok(false);
            };
            self.pending.drain(..written);
        }
        self.pending.shrink_to_fit();
        while let Some(pipe) = self.pipe.as_mut().filter(|pipe| pipe.length > 0) {
            let flags = SpliceFlags::NONBLOCK;
            match write(&|| splice(&pipe.reader, None, to, None, pipe.length, flags))? {
                Some(written) => pipe.length -= written,
                None => return Ok(false),
            }
        }
        if let Some(pipe) = self.pipe.take() {
            pipe.give_back();
        }
        Ok(true)
    }

    /// Reads from `from` into a pipe. Returns `None` if the bytes have to be copied.
    fn splice_from(&mut self, from: &TcpStream) -> Option<io::Result<usize>> {
        let mut pipe = self.is_bulk.then(Pipe::take)??;
        let flags = SpliceFlags::NONBLOCK;
        let result = splice(from, None, &pipe.writer, None, PIPE_SIZE, flags);
        match result {
            Ok(length @ 1..) => {
                (pipe.length, self.is_bulk) = (length, length >= BUFFER_SIZE);
                self.pipe = Some(pipe);
            }
            _ => pipe.give_back(),
        }
        match result {
            // `splice` also returns these at an urgent byte. Only a read gets past it.
            Ok(0) | Err(Errno::AGAIN) => None,
            result => Some(result.map_err(io::Error::from)),
        }
    }

    /// Notes the error of a read or write, and returns `broken`.
    fn fail(&mut self, error: &io::Error, broken: Broken) -> Broken {
        // This is the error for a RST after a FIN.
        self.has_seen_abort |= error.kind() != ErrorKind::BrokenPipe;
        broken
    }

    /// Reads from `from`, and writes as much as `to` takes at once. Returns the number of bytes
    /// read, or `None` if there were none.
    fn transfer(&mut self, from: &TcpStream, to: &TcpStream) -> Result<Option<usize>, Broken> {
        if let Some(result) = self.splice_from(from) {
            return result
                .map(Some)
                .map_err(|error| self.fail(&error, Broken::Source));
        }
        BUFFER.with_borrow_mut(|buffer| {
            let received = read(from, buffer);
            if std::mem::take(&mut self.awaits_fin) && received.is_err() {
                send_held_bytes(to);
            }
            let Some((length, unread)) =
                unless_blocked(received).map_err(|error| self.fail(&error, Broken::Source))?
            else {
                return Ok(None);
            };
            let bytes = &buffer[..length];
            if !bytes.is_empty() {
                self.is_bulk = bytes.len() == BUFFER_SIZE;
                self.awaits_fin = unread == Unread::ProbablyEnd && !self.is_bulk;
                let mut flags = SendFlags::NOSIGNAL;
                flags.set(SendFlags::MORE, self.awaits_fin);
                let sent = send(to, bytes, flags).map_err(io::Error::from);
                let sent =
                    unless_blocked(sent).map_err(|error| self.fail(&error, Broken::Destination))?;
                self.pending.extend(&bytes[sent.unwrap_or(0)..]);
            }
            Ok(Some(length))
        })
    }

    /// Forwards all bytes until the end of the stream.
    async fn pump(
        &mut self,
        (from, to): (&TcpStream, &TcpStream),
        direction: Direction,
        meter: Meter<'_>,
    ) -> Result<(), Broken> {
        let check = || match meter.assignment.is_stale() {
            true => Err(Broken::Stale),
            false => Ok(()),
        };
        let mut turn = 0;
        loop {
            while !self
                .flush(to)
                .map_err(|error| self.fail(&error, Broken::Destination))?
            {
                tokio::select! {
                    biased;
                    _ = poll_fn(|context| to.poll_write_ready(context)) => check()?,
                    _ = from.ready(Interest::ERROR), if !self.is_reset => return Err(Broken::Source),
                }
            }
            meter.speaker.record_flush(direction);
            if turn >= BYTES_PER_TURN {
                turn = 0;
                yield_now().await;
            }
            let ready = poll_fn(|context| from.poll_read_ready(context)).await;
            ready.map_err(|_| Broken::Source)?;
            // The thread may not have seen the reset yet, but no byte may reach a former leader.
            check()?;
            match self.transfer(from, to)? {
                Some(0) => return Ok(()),
                Some(length) => {
                    turn += length;
                    self.bytes += length as u64;
                    let total = &meter.assignment.state.bytes[direction as usize];
                    total.fetch_add(length as u64, Ordering::Relaxed);
                    meter.last_active.store(clock::now().0, Ordering::Relaxed);
                    meter.speaker.record_read(direction);
                }
                None => {}
            }
        }
    }
}

/// Forwards both directions until both have ended, or one end resets the connection. Calls
/// `on_half_close` when the first direction has ended.
pub(super) async fn relay(
    (client, server): (&TcpStream, &TcpStream),
    (to_server, to_client): (&mut Stream, &mut Stream),
    meter: Meter<'_>,
    on_half_close: impl FnOnce(),
) -> EndKind {
    let streams = (&mut *to_server, &mut *to_client);
    let end = pump_both((client, server), streams, meter, on_half_close).await;
    let lacks_fin = to_server.has_seen_abort || to_client.has_seen_abort;
    let (stream, from, to, direction) = match end {
        EndKind::ClientReset => (to_server, client, server, Direction::Forward),
        EndKind::ServerReset => (to_client, server, client, Direction::Reply),
        _ => return end,
    };
    // The source got acknowledgments for these bytes, and a RST would discard them.
    stream.is_reset = true;
    let deliver = async {
        match stream.pump((from, to), direction, meter).await {
            // The source has sent a FIN before its RST, so its stream is complete.
            Ok(()) if !lacks_fin => _ = shutdown(to, Shutdown::Write),
            Ok(()) | Err(Broken::Source) => {}
            Err(Broken::Destination | Broken::Stale) => return,
        }
        while is_sending(to) {
            sleep(ACKNOWLEDGMENT_INTERVAL).await;
        }
    };
    let _ = timeout(LAST_WORDS_TIMEOUT, deliver).await;
    end
}

async fn pump_both(
    (client, server): (&TcpStream, &TcpStream),
    (to_server, to_client): (&mut Stream, &mut Stream),
    meter: Meter<'_>,
    on_half_close: impl FnOnce(),
) -> EndKind {
    use EndKind::{ClientClosed, ClientReset, ResetByBalancer, ServerClosed, ServerReset};
    let mut forward = pin!(to_server.pump((client, server), Direction::Forward, meter));
    let mut reply = pin!(to_client.pump((server, client), Direction::Reply, meter));
    let (is_client_first, first) = tokio::select! {
        biased;
        result = &mut forward => (true, result),
        result = &mut reply => (false, result),
    };
    let (source, destination, other, [closed, source_reset, destination_reset]) =
        match is_client_first {
            true => (
                client,
                server,
                reply,
                [ClientClosed, ClientReset, ServerReset],
            ),
            false => (
                server,
                client,
                forward,
                [ServerClosed, ServerReset, ClientReset],
            ),
        };
    match first {
        Ok(()) => {}
        Err(Broken::Stale) => return ResetByBalancer,
        Err(Broken::Source) => return source_reset,
        Err(Broken::Destination) => return destination_reset,
    }
    meter.speaker.record_half_close();
    on_half_close();
    // If this fails, the destination has reset the connection, and the other direction notices.
    let _ = shutdown(destination, Shutdown::Write);
    tokio::select! {
        biased;
        result = other => match result {
            Ok(()) => closed,
            Err(Broken::Stale) => ResetByBalancer,
            Err(Broken::Source) => destination_reset,
            Err(Broken::Destination) => source_reset,
        },
        _ = source.ready(Interest::ERROR) => source_reset,
    }
}
