//! The bytes of one direction of a connection.
//!
//! A short message is copied, because that is cheaper than the same two system calls with a pipe.
//! A longer stream is moved with `splice`. Buffers and pipes belong to the thread: a connection only
//! holds one while its reader is slower than its writer.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

use super::machine::setup::READ_AHEAD;
use super::machine::{Failure, Read};
use super::sockets::send_at_once;

/// Size of one read that is copied. A read that fills it starts `splice`.
const BUFFER_SIZE: usize = READ_AHEAD;

/// Capacity of a pipe.
const PIPE_SIZE: usize = 256 << 10;

/// Maximum number of pipes of a thread. If all are in use, streams are copied.
pub(super) const PIPES_MAX: usize = 16;

/// Maximum number of connections of a thread that hold megabytes of a request.
const LONG_REQUESTS_MAX: usize = 8;

/// Hands out a limited number of shares. Dropping a share gives it back.
struct Budget(Arc<()>, usize);

impl Budget {
    fn take(&self) -> Option<Arc<()>> {
        (Arc::strong_count(&self.0) <= self.1).then(|| Arc::clone(&self.0))
    }
}

/// What the streams of a thread share.
pub(super) struct Buffers {
    buffer: Box<[u8]>,
    empty_pipes: Vec<Pipe>,
    pipes: Budget,
    long_requests: Budget,
}

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// Number of bytes in the pipe.
    length: usize,
    _share: Arc<()>,
}

impl Buffers {
    /// Returns the buffers of a thread that may open this many `pipes`.
    pub(super) fn new(pipes: usize) -> Self {
        Self {
            buffer: vec![0; BUFFER_SIZE].into(),
            empty_pipes: Vec::new(),
            pipes: Budget(Arc::default(), pipes),
            long_requests: Budget(Arc::default(), LONG_REQUESTS_MAX),
        }
    }

    fn take_pipe(&mut self) -> Option<Pipe> {
        self.empty_pipes.pop().or_else(|| {
            let _share = self.pipes.take()?;
            let (reader, writer) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC).ok()?;
            // If the user has reached fs.pipe-user-pages-soft, the pipe stays small.
            let _ = fcntl_setpipe_size(&writer, PIPE_SIZE);
            Some(Pipe {
                reader,
                writer,
                length: 0,
                _share,
            })
        })
    }

    /// Reads from a socket into the buffer, and returns the bytes.
    fn read(&mut self, from: BorrowedFd<'_>) -> Result<(Read, &[u8]), Failure> {
        let length = unless_blocked(recv(from, &mut *self.buffer, RecvFlags::empty()))?;
        Ok(match length {
            None => (Read::Nothing, &[]),
            Some((0, _)) => (Read::End, &[]),
            Some((BUFFER_SIZE, _)) => (Read::Full, &self.buffer),
            Some((length, _)) => (Read::Short, &self.buffer[..length]),
        })
    }
}

/// Returns `None` in place of the error `EAGAIN`.
fn unless_blocked<T>(result: Result<T, Errno>) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Errno::AGAIN) => Ok(None),
        Err(Errno::PIPE) => Err(Failure::Closed),
        Err(_) => Err(Failure::Aborted),
    }
}

/// The socket whose call has failed.
pub(super) enum Broken {
    Source(Failure),
    Destination(Failure),
}

/// One direction of a connection.
#[derive(Default)]
pub(super) struct Stream {
    /// Bytes that the destination has not taken yet. Those in `pipe` follow them.
    pub(super) pending: Vec<u8>,
    pipe: Option<Pipe>,
    long_request: Option<Arc<()>>,
    is_bulk: bool,
    /// The destination gets `TCP_NODELAY` before this many further writes. Nagle's algorithm never
    /// delays the first one, so a short connection saves the call.
    writes_until_no_delay: u8,
    /// Number of bytes that were read from the source.
    pub(super) bytes: u64,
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

    /// Notes that the destination is a new socket without options.
    pub(super) fn set_new_destination(&mut self) {
        self.writes_until_no_delay = 2;
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.pending.is_empty() || self.pipe.is_some()
    }

    /// Returns true if `pending` may grow to megabytes.
    pub(super) fn reserve_memory(&mut self, buffers: &Buffers) -> bool {
        self.long_request = buffers.long_requests.take();
        self.long_request.is_some()
    }

    /// Appends the next bytes of `from` to the pending ones.
    pub(super) fn read_ahead(
        &mut self,
        from: BorrowedFd<'_>,
        buffers: &mut Buffers,
    ) -> Result<Read, Failure> {
        let (read, bytes) = buffers.read(from)?;
        self.pending.extend_from_slice(bytes);
        self.bytes += bytes.len() as u64;
        Ok(read)
    }

    /// Returns all bytes that the destination has not taken yet.
    pub(super) fn take_pending(&mut self) -> io::Result<Vec<u8>> {
        let mut pending = std::mem::take(&mut self.pending);
        if let Some(pipe) = self.pipe.take() {
            let start = pending.len();
            pending.resize(start + pipe.length, 0);
            io::Read::read_exact(&mut std::fs::File::from(pipe.reader), &mut pending[start..])?;
        }
        Ok(pending)
    }

    fn prepare_write(&mut self, to: BorrowedFd<'_>) {
        if self.writes_until_no_delay == 1 {
            send_at_once(to);
        }
        self.writes_until_no_delay = self.writes_until_no_delay.saturating_sub(1);
    }

    /// Writes the pending bytes. Returns false if `to` does not take all of them.
    pub(super) fn flush(
        &mut self,
        to: BorrowedFd<'_>,
        buffers: &mut Buffers,
    ) -> Result<bool, Failure> {
        while !self.pending.is_empty() {
            self.prepare_write(to);
            let Some(written) = unless_blocked(send(to, &self.pending, SendFlags::NOSIGNAL))?
            else {
                return Ok(false);
            };
            self.pending.drain(..written);
        }
        (self.pending, self.long_request) = (Vec::new(), None);
        if self.pipe.is_some() {
            self.prepare_write(to);
        }
        while let Some(pipe) = self.pipe.as_mut().filter(|pipe| pipe.length > 0) {
            match unless_blocked(splice(
                &pipe.reader,
                None,
                to,
                None,
                pipe.length,
                SpliceFlags::NONBLOCK,
            ))? {
                Some(written) => pipe.length -= written,
                None => return Ok(false),
            }
        }
        buffers.empty_pipes.extend(self.pipe.take());
        Ok(true)
    }

    /// Reads from `from` into a pipe. Returns false if the bytes have to be copied.
    fn splice_from(
        &mut self,
        from: BorrowedFd<'_>,
        buffers: &mut Buffers,
    ) -> Result<bool, Failure> {
        let Some(mut pipe) = self.is_bulk.then(|| buffers.take_pipe()).flatten() else {
            return Ok(false);
        };
        match unless_blocked(splice(
            from,
            None,
            &pipe.writer,
            None,
            PIPE_SIZE,
            SpliceFlags::NONBLOCK,
        )) {
            Ok(Some(length @ 1..)) => {
                (pipe.length, self.is_bulk) = (length, length >= BUFFER_SIZE);
                self.bytes += length as u64;
                self.pipe = Some(pipe);
                Ok(true)
            }
            // `splice` also returns nothing at an urgent byte. Only a read gets past it.
            result => {
                buffers.empty_pipes.push(pipe);
                result.map(|_| false)
            }
        }
    }

    /// See [`Wire::transfer`](super::machine::relay::Wire::transfer).
    pub(super) fn transfer(
        &mut self,
        [from, to]: [BorrowedFd<'_>; 2],
        fin_follows: bool,
        buffers: &mut Buffers,
    ) -> Result<Read, Broken> {
        if self.splice_from(from, buffers).map_err(Broken::Source)? {
            return Ok(Read::Full);
        }
        let (read, bytes) = buffers.read(from).map_err(Broken::Source)?;
        if !bytes.is_empty() {
            (self.bytes, self.is_bulk) = (self.bytes + bytes.len() as u64, read == Read::Full);
            let mut flags = SendFlags::NOSIGNAL;
            flags.set(SendFlags::MORE, fin_follows && read == Read::Short);
            self.prepare_write(to);
            let sent = unless_blocked(send(to, bytes, flags)).map_err(Broken::Destination)?;
            self.pending.extend_from_slice(&bytes[sent.unwrap_or(0)..]);
        }
        Ok(read)
    }
}
