//! The server of `e2e`. It does as little as possible, so that the balancer's part of the time is
//! as large as possible.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};

use lb_lab::lab::Namespace;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{SocketFlags, accept_with, listen};

use crate::peers::PORT;

/// The server answers when it has read this byte, and keeps the connection.
pub const END_OF_REQUEST: u8 = b'\n';
/// The server answers when it has read this byte, and closes the connection.
pub const END_OF_LAST_REQUEST: u8 = b'.';
/// Each response fits into one segment.
pub const RESPONSE: [u8; 100] = [b'r'; 100];

/// A running server. Dropping it ends its thread.
#[derive(Debug)]
pub struct Server {
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server on [`PORT`] of `host`.
    pub fn start(host: &Namespace) -> io::Result<Self> {
        Self::with_listener(host.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))?)
    }

    pub(super) fn with_listener(listener: TcpListener) -> io::Result<Self> {
        listen(&listener, 4096)?;
        listener.set_nonblocking(true)?;
        let (stop, stopped) = UnixStream::pair()?;
        let thread = thread::spawn(move || {
            if let Err(error) = serve(&listener, &stopped) {
                eprintln!("the server has failed: {error}");
            }
        });
        Ok(Self {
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

fn serve(listener: &TcpListener, stopped: &UnixStream) -> io::Result<()> {
    let poller = epoll::create(CreateFlags::CLOEXEC)?;
    let (listener_key, stop_key) = (watch(&poller, listener)?, watch(&poller, stopped)?);
    let mut streams = HashMap::new();
    let mut events = Vec::with_capacity(256);
    let mut buffer = vec![0; 1 << 17];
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
                    let stream = TcpStream::from(socket);
                    if answer(&stream, &mut buffer) {
                        streams.insert(watch(&poller, &stream)?, stream);
                    }
                }
            } else if streams
                .get(&key)
                .is_some_and(|stream| !answer(stream, &mut buffer))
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
