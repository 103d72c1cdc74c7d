//! Sends HTTP requests at a fixed rate, and measures the time from the moment at which a request is
//! due until its response has arrived.
//!
//! wrk sends a request when the previous response has arrived. So a slow load balancer gets fewer
//! requests than a fast one, and their latencies cannot be compared.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};

use super::load::{CONNECTIONS, Connections};

/// How long the client waits for the last responses.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Latencies in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Latencies {
    /// Median.
    pub p50: f64,
    /// 99th percentile.
    pub p99: f64,
    /// Number of requests without a response.
    pub errors: f64,
}

/// A request and its connection.
struct Request {
    /// When the request is due, measured from the start of the run.
    due: Duration,
    stream: TcpStream,
    is_sent: bool,
    has_response: bool,
}

/// Sends `rate` requests per second to `server`, on at most [`CONNECTIONS`] connections at a time.
pub fn measure(
    server: SocketAddr,
    connections: Connections,
    rate: u32,
    duration: Duration,
) -> io::Result<Latencies> {
    let count = (duration.as_secs_f64() * f64::from(rate)) as u32;
    let mut idle = VecDeque::new();
    if connections == Connections::KeepAlive {
        for _ in 0..CONNECTIONS {
            let stream = TcpStream::connect(server)?;
            stream.set_nonblocking(true)?;
            idle.push_back(stream);
        }
    }
    let (mut sent, mut errors) = (0, 0);
    let mut active: Vec<Request> = Vec::new();
    let mut latencies = Vec::new();
    let start = Instant::now();
    loop {
        let next_due = Duration::from_secs(1) * sent / rate;
        let may_send = sent < count && active.len() < CONNECTIONS as usize;
        if may_send && next_due <= start.elapsed() {
            let stream = idle.pop_front().map_or_else(|| open(server), Ok)?;
            let mut request = Request {
                due: next_due,
                stream,
                is_sent: false,
                has_response: false,
            };
            sent += 1;
            match request.advance(connections) {
                Ok(_) => active.push(request),
                Err(_) => errors += 1,
            }
            continue;
        }
        if active.is_empty() && sent == count {
            break;
        }
        if start.elapsed() > duration + WAIT_TIMEOUT {
            errors += active.len() as u32 + count - sent;
            break;
        }
        let timeout = if may_send {
            next_due.saturating_sub(start.elapsed())
        } else {
            WAIT_TIMEOUT
        };
        // Go backwards, so that `swap_remove` does not move a request that still has to be
        // processed.
        for index in ready(&active, timeout)?.into_iter().rev() {
            let outcome = active[index].advance(connections);
            if matches!(outcome, Ok(false)) {
                continue;
            }
            let request = active.swap_remove(index);
            if outcome.is_err() {
                errors += 1;
                continue;
            }
            latencies.push(start.elapsed() - request.due);
            if connections == Connections::KeepAlive {
                idle.push_back(request.stream);
            }
        }
    }
    latencies.sort_unstable();
    let percentile = |share: f64| {
        let index = (latencies.len() as f64 * share) as usize;
        let latency = latencies.get(index).copied().unwrap_or(WAIT_TIMEOUT);
        latency.as_secs_f64() * 1e6
    };
    Ok(Latencies {
        p50: percentile(0.5),
        p99: percentile(0.99),
        errors: f64::from(errors),
    })
}

/// Starts to open a connection.
fn open(server: SocketAddr) -> io::Result<TcpStream> {
    let family = match server {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, None)?;
    match connect(&socket, &server) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the indices of the requests that can continue.
fn ready(requests: &[Request], timeout: Duration) -> io::Result<Vec<usize>> {
    let mut poll_fds: Vec<PollFd> = requests
        .iter()
        .map(|request| {
            let event = match request.is_sent {
                true => PollFlags::IN,
                false => PollFlags::OUT,
            };
            PollFd::new(&request.stream, event)
        })
        .collect();
    let timeout = Timespec {
        tv_sec: timeout.as_secs() as i64,
        tv_nsec: timeout.subsec_nanos().into(),
    };
    match poll(&mut poll_fds, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    let poll_fds = poll_fds.iter().enumerate();
    let ready = poll_fds.filter(|(_, stream)| !stream.revents().is_empty());
    Ok(ready.map(|(index, _)| index).collect())
}

impl Request {
    /// Sends the request, or reads the response. Returns true if nothing is left to do.
    fn advance(&mut self, connections: Connections) -> io::Result<bool> {
        let outcome = if self.is_sent {
            self.receive(connections)
        } else {
            self.send(connections).map(|()| false)
        };
        match outcome {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            outcome => outcome,
        }
    }

    fn send(&mut self, connections: Connections) -> io::Result<()> {
        let request: &[u8] = match connections {
            Connections::KeepAlive => b"GET / HTTP/1.1\r\nHost: lb\r\n\r\n",
            Connections::Short => b"GET / HTTP/1.1\r\nHost: lb\r\nConnection: close\r\n\r\n",
        };
        self.stream.write_all(request)?;
        self.is_sent = true;
        Ok(())
    }

    /// Reads the response, which fits into one segment. Returns true if the request is complete. On
    /// a short connection, it is only complete when the server has closed the connection.
    fn receive(&mut self, connections: Connections) -> io::Result<bool> {
        let mut buffer = [0; 1024];
        let length = self.stream.read(&mut buffer)?;
        if length == 0 {
            return match self.has_response {
                true => Ok(true),
                false => Err(ErrorKind::UnexpectedEof.into()),
            };
        }
        if !buffer.starts_with(b"HTTP/1.1 200 ") {
            return Err(ErrorKind::InvalidData.into());
        }
        self.has_response = true;
        Ok(connections == Connections::KeepAlive)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Sleeps for `pause`, then answers `count` requests.
    fn serve(listener: &TcpListener, count: usize, pause: Duration) {
        thread::sleep(pause);
        for _ in 0..count {
            let (mut stream, _) = listener.accept().unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).unwrap(), 0);
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nok").unwrap();
        }
    }

    #[test]
    fn a_pause_of_the_server_counts_for_all_requests_that_were_due() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let pause = Duration::from_millis(300);
        let latencies = thread::scope(|scope| {
            scope.spawn(|| serve(&listener, 20, pause));
            measure(server, Connections::Short, 200, Duration::from_millis(100)).unwrap()
        });
        assert_eq!(latencies.errors, 0.0);
        // All requests were due in the first 100 ms, and answered after 300 ms.
        assert!(latencies.p50 > 200_000.0, "{latencies:?}");
        assert!(latencies.p99 >= latencies.p50);
    }
}
