//! The server of `e2e`. It does as little as possible, so that the balancer's part of the time is
//! as large as possible.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use lb_lab::lab::Namespace;
use nix::time::ClockId;
use nix::unistd::gettid;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::sockopt::set_tcp_nodelay;
use rustix::net::{SocketFlags, accept_with, listen};

use super::grpc;
use crate::peers::PORT;

/// The server answers when it has read this byte, and keeps the connection.
pub const END_OF_REQUEST: u8 = b'\n';
/// The server answers when it has read this byte, and closes the connection.
pub const END_OF_LAST_REQUEST: u8 = b'.';
/// Each response fits into one segment.
pub const RESPONSE: [u8; 100] = [b'r'; 100];
/// The length of the body of a small HTTP response.
pub const SMALL_BODY: usize = RESPONSE.len();
/// The length of a bulk request, of the body of each `POST`, and of that for `GET /large`.
pub const LARGE_BODY: usize = 1 << 20;
/// The size of the buffers for reading.
pub const READ_LENGTH: usize = 1 << 17;

/// What a server speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Requests that end with a marker.
    Plain,
    /// HTTP/1.1.
    Http,
    /// gRPC.
    Grpc,
    /// gRPC, which it relays to the first node.
    GrpcRelay,
}

/// A running server. Dropping it ends its thread.
#[derive(Debug)]
pub struct Server {
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
    /// The CPU time of its thread.
    pub clock: ClockId,
}

impl Server {
    /// Starts a server on [`PORT`] of `host`.
    pub fn start(host: &Namespace, protocol: Protocol) -> io::Result<Self> {
        host.enter(|| {
            Self::with_listener(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?, protocol)
        })
    }

    pub(super) fn with_listener(listener: TcpListener, protocol: Protocol) -> io::Result<Self> {
        listen(&listener, 4096)?;
        // The connections inherit this. The end of a large body must not wait for an ACK.
        set_tcp_nodelay(&listener, protocol != Protocol::Plain)?;
        listener.set_nonblocking(true)?;
        let (stop, stopped) = UnixStream::pair()?;
        let (own_id, thread_id) = mpsc::channel();
        let thread = thread::spawn(move || {
            let _ = own_id.send(gettid());
            let outcome = match protocol {
                Protocol::Grpc => grpc::server::serve(listener, stopped),
                Protocol::GrpcRelay => grpc::relay::serve(listener, stopped),
                _ => serve(&listener, &stopped, protocol == Protocol::Http),
            };
            if let Err(error) = outcome {
                eprintln!("the server has failed: {error}");
            }
        });
        let thread_id = thread_id.recv().map_err(io::Error::other)?;
        Ok(Self {
            // The kernel's MAKE_THREAD_CPUCLOCK, with CPUCLOCK_SCHED.
            clock: ClockId::from_raw(!thread_id.as_raw() << 3 | 6),
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let (Ok(()), Some(thread)) = (self.stop.write_all(&[0]), self.thread.take()) {
            let _ = thread.join();
        }
    }
}

fn serve(listener: &TcpListener, stopped: &UnixStream, is_http: bool) -> io::Result<()> {
    let poller = epoll::create(CreateFlags::CLOEXEC)?;
    let (listener_key, stop_key) = (watch(&poller, listener)?, watch(&poller, stopped)?);
    let mut streams = HashMap::new();
    let mut events = Vec::with_capacity(256);
    let mut buffer = vec![0; READ_LENGTH];
    let mut advance = |(stream, unread): &mut (TcpStream, usize)| match is_http {
        true => answer_http(stream, unread, &mut buffer)
            .unwrap_or_else(|error| error.kind() == ErrorKind::WouldBlock),
        false => answer(stream, &mut buffer),
    };
    loop {
        match epoll::wait(&poller, spare_capacity(&mut events), None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for key in events.drain(..).map(|event| event.data.u64()) {
            if key == stop_key {
                return Ok(());
            } else if key == listener_key {
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                while let Ok(socket) = accept_with(listener, flags) {
                    let mut connection = (TcpStream::from(socket), 0);
                    if advance(&mut connection) {
                        streams.insert(watch(&poller, &connection.0)?, connection);
                    }
                }
            } else if streams
                .get_mut(&key)
                .is_some_and(|connection| !advance(connection))
            {
                streams.remove(&key);
            }
        }
    }
}

/// Adds a socket to `poller`, and returns the key of its events.
fn watch(poller: &OwnedFd, socket: &impl AsFd) -> io::Result<u64> {
    let key = socket.as_fd().as_raw_fd() as u64;
    epoll::add(poller, socket, EventData::new_u64(key), EventFlags::IN)?;
    Ok(key)
}

/// Reads, and answers a complete request. Returns false if the caller must close the connection.
fn answer(mut stream: &TcpStream, buffer: &mut [u8]) -> bool {
    match stream.read(buffer).map(|length| buffer[..length].last()) {
        Ok(Some(&end @ (END_OF_REQUEST | END_OF_LAST_REQUEST))) => {
            stream.write_all(&RESPONSE).is_ok() && end == END_OF_REQUEST
        }
        Ok(Some(_)) => true,
        Ok(None) => false,
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    }
}

/// Does the same for HTTP. `unread` is the number of bytes that the current request still has.
fn answer_http(mut stream: &TcpStream, unread: &mut usize, buffer: &mut [u8]) -> io::Result<bool> {
    static RESPONSES: LazyLock<[String; 2]> = LazyLock::new(|| {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length:";
        [SMALL_BODY, LARGE_BODY]
            .map(|length| format!("{head} {length}\r\n\r\n{}", "r".repeat(length)))
    });
    let length = stream.read(buffer)?;
    let data = &buffer[..length];
    if data.is_empty() {
        return Ok(false);
    }
    if *unread == 0 {
        let body = if data.starts_with(b"POST") {
            LARGE_BODY
        } else {
            0
        };
        *unread = head_length(data).ok_or(ErrorKind::InvalidData)? + body;
    }
    *unread = unread.checked_sub(length).ok_or(ErrorKind::InvalidData)?;
    let [small, large] = &*RESPONSES;
    if data.starts_with(b"GET /large") {
        // This load has one connection, so no other request waits meanwhile.
        stream.set_nonblocking(false)?;
        stream.write_all(large.as_bytes())?;
        stream.set_nonblocking(true)?;
    } else if *unread == 0 {
        stream.write_all(small.as_bytes())?;
    }
    Ok(true)
}

/// Returns the length of the HTTP head at the start of `data`. Each proxy sends a head at once.
pub fn head_length(data: &[u8]) -> Option<usize> {
    let end = b"\r\n\r\n";
    let position = data.windows(end.len()).position(|bytes| bytes == end)?;
    Some(position + end.len())
}
