//! The client of `e2e`. Unlike wrk or iperf3, it can send for a few milliseconds, and keeps its
//! connections until its next turn.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};

use super::server::{END_OF_LAST_REQUEST, END_OF_REQUEST, READ_LENGTH, RESPONSE, head_length};

/// The open requests fail if nothing arrives for this time. It allows for repeated SYNs.
const TIMEOUT: Timespec = Timespec {
    tv_sec: 10,
    tv_nsec: 0,
};

/// What a client sends.
#[derive(Debug, Clone)]
pub struct Requests {
    /// Number of connections at a time.
    pub connections: usize,
    /// The bytes of each request.
    pub request: Vec<u8>,
    /// With HTTP, the length of the body of each response.
    pub http_body: Option<usize>,
    /// If this is false, each request has a new connection, which the server closes.
    pub keep_alive: bool,
}

impl Requests {
    /// Returns requests of `length` bytes for the server without HTTP.
    pub fn plain(connections: usize, length: usize, keep_alive: bool) -> Self {
        let mut request = vec![b'q'; length - 1];
        request.push(match keep_alive {
            true => END_OF_REQUEST,
            false => END_OF_LAST_REQUEST,
        });
        Self {
            connections,
            request,
            http_body: None,
            keep_alive,
        }
    }

    /// Returns the length of the response whose first segment is `start`.
    fn response_length(&self, start: &[u8]) -> io::Result<usize> {
        let Some(body) = self.http_body else {
            return Ok(RESPONSE.len());
        };
        let head = head_length(start).filter(|_| start.starts_with(b"HTTP/1.1 200 "));
        Ok(head.ok_or(ErrorKind::InvalidData)? + body)
    }
}

/// The numbers of requests in a turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests with a complete response.
    pub answered: u32,
    /// All other requests.
    pub failed: u32,
}

/// What sends the requests of a path.
pub trait Source: Send {
    /// Starts requests for `duration`, at least one for each connection, and waits until all have
    /// ended. New connections are in the network namespace of the calling thread.
    fn run(&mut self, duration: Duration) -> io::Result<Counts>;
}

/// A client of one path.
#[derive(Debug)]
pub struct Client {
    server: SocketAddrV4,
    requests: Requests,
    buffer: Vec<u8>,
    poller: OwnedFd,
    connections: Vec<Connection>,
}

#[derive(Debug, Default)]
struct Connection {
    stream: Option<TcpStream>,
    /// The events that the poller reports for the stream.
    watched: Option<EventFlags>,
    is_busy: bool,
    /// Bytes of the current request and its response.
    sent: usize,
    received: usize,
    /// Length of the response, once it has begun.
    expected: usize,
}

impl Client {
    /// Creates a client without connections.
    pub fn new(server: SocketAddrV4, requests: Requests) -> io::Result<Self> {
        let connections = (0..requests.connections).map(|_| Connection::default());
        Ok(Self {
            server,
            requests,
            buffer: vec![0; READ_LENGTH],
            poller: epoll::create(CreateFlags::CLOEXEC)?,
            connections: connections.collect(),
        })
    }

    /// Continues the request of a connection, and counts the request if it has ended.
    fn advance(&mut self, index: usize, counts: &mut Counts) {
        let outcome = self.transfer(index);
        let connection = &mut self.connections[index];
        match outcome {
            Ok(false) => return,
            Ok(true) => counts.answered += 1,
            Err(_) => counts.failed += 1,
        }
        if self.requests.keep_alive && outcome.is_ok() {
            (connection.is_busy, connection.sent, connection.received) = (false, 0, 0);
        } else {
            *connection = Connection::default();
        }
    }

    /// Sends or receives. Returns true if the request is complete.
    fn transfer(&mut self, index: usize) -> io::Result<bool> {
        let connection = &mut self.connections[index];
        let stream = match &mut connection.stream {
            Some(stream) => stream,
            none => none.insert(open(self.server)?),
        };
        if !connection.is_busy {
            // The other end has closed an idle connection.
            return Err(ErrorKind::ConnectionAborted.into());
        }
        let request = &self.requests.request;
        if connection.sent == request.len() {
            let Some(length) = unless_blocked(stream.read(&mut self.buffer))? else {
                return Ok(false);
            };
            if connection.received == 0 {
                connection.expected = self.requests.response_length(&self.buffer[..length])?;
            }
            connection.received += length;
            let has_response = connection.received == connection.expected;
            return match length {
                0 if has_response => Ok(true),
                0 => Err(ErrorKind::UnexpectedEof.into()),
                _ => Ok(has_response && self.requests.keep_alive),
            };
        }
        let rest = &request[connection.sent..];
        connection.sent += unless_blocked(stream.write(rest))?.unwrap_or(0);
        let wanted = match connection.sent == request.len() {
            true => EventFlags::IN,
            false => EventFlags::OUT,
        };
        let key = EventData::new_u64(index as u64);
        match connection.watched.replace(wanted) {
            None => epoll::add(&self.poller, &*stream, key, wanted)?,
            Some(old) if old != wanted => epoll::modify(&self.poller, &*stream, key, wanted)?,
            Some(_) => {}
        }
        Ok(false)
    }
}

impl Source for Client {
    fn run(&mut self, duration: Duration) -> io::Result<Counts> {
        let end = Instant::now() + duration;
        let mut counts = Counts::default();
        let mut events = Vec::with_capacity(self.connections.len());
        let mut may_start = true;
        loop {
            for index in 0..self.connections.len() {
                if may_start && !self.connections[index].is_busy {
                    self.connections[index].is_busy = true;
                    self.advance(index, &mut counts);
                }
            }
            let busy = self.connections.iter().filter(|one| one.is_busy).count();
            if busy > 0 {
                match epoll::wait(&self.poller, spare_capacity(&mut events), Some(&TIMEOUT)) {
                    Ok(0) => {
                        self.connections.fill_with(Connection::default);
                        counts.failed += busy as u32;
                    }
                    Ok(_) | Err(Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            } else if !may_start {
                return Ok(counts);
            }
            for event in events.drain(..) {
                self.advance(event.data.u64() as usize, &mut counts);
            }
            may_start = Instant::now() < end;
        }
    }
}

fn unless_blocked(outcome: io::Result<usize>) -> io::Result<Option<usize>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Starts to open a connection.
fn open(server: SocketAddrV4) -> io::Result<TcpStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    match connect(&socket, &server) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};
    use std::thread;

    use super::super::server::{Protocol, Server};
    use super::*;

    fn client_and_listener(length: usize, keep_alive: bool) -> (Client, TcpListener) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Requests::plain(3, length, keep_alive);
        let client = Client::new(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port), requests);
        (client.unwrap(), listener)
    }

    #[test]
    fn each_connection_completes_a_request_in_the_shortest_turn() {
        for (length, keep_alive) in [(40, false), (40, true), (8 << 20, true)] {
            let (mut client, listener) = client_and_listener(length, keep_alive);
            let _server = Server::with_listener(listener, Protocol::Plain).unwrap();
            for _ in 0..2 {
                let counts = client.run(Duration::ZERO).unwrap();
                assert_eq!((counts.answered, counts.failed), (3, 0));
                let is_open = |connection: &Connection| connection.stream.is_some();
                assert!(
                    client
                        .connections
                        .iter()
                        .all(|one| is_open(one) == keep_alive)
                );
            }
        }
    }

    #[test]
    fn only_a_response_with_the_status_200_counts() {
        let requests = Requests {
            http_body: Some(7),
            ..Requests::plain(1, 40, true)
        };
        let length = |start: &str| requests.response_length(start.as_bytes()).ok();
        assert_eq!(length("HTTP/1.1 200 OK\r\n\r\nrr"), Some(19 + 7));
        assert_eq!(length("HTTP/1.1 503 No\r\n\r\nrr"), None);
    }

    #[test]
    fn a_connection_that_is_closed_without_a_response_has_failed() {
        let (mut client, listener) = client_and_listener(40, false);
        let counts = thread::scope(|scope| {
            scope.spawn(|| {
                for stream in listener.incoming().take(3) {
                    stream.unwrap().read_exact(&mut [0; 40]).unwrap();
                }
            });
            client.run(Duration::ZERO).unwrap()
        });
        assert_eq!((counts.answered, counts.failed), (0, 3));
    }
}
