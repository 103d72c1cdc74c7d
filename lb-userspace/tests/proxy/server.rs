//! Servers on loopback. The test itself accepts their connections, and sets their roles.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use crate::{connect, wait_for, with_timeouts};

/// The path that a leader answers with 200.
pub const LEADER: &str = "/primary";
/// The path that a replica answers with 200.
pub const REPLICA: &str = "/replica";

/// A port that refuses connections. The kernel gives it to no other test, but `lb` can listen on it.
pub struct Port {
    pub address: SocketAddr,
    socket: OwnedFd,
}

impl Port {
    pub fn new() -> Self {
        Self::on(Ipv4Addr::LOCALHOST.into()).unwrap()
    }

    /// Returns `None` if this host does not have the address.
    pub fn on(ip: IpAddr) -> Option<Self> {
        Self::at(SocketAddr::new(ip, 0))
    }

    /// Returns `None` if the address is not available.
    pub fn at(address: SocketAddr) -> Option<Self> {
        let family = match address.ip() {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(family, SocketType::STREAM, flags, None).ok()?;
        net::bind(&socket, &address).ok()?;
        // Before `bind`, this option would allow the port of another test.
        net::sockopt::set_socket_reuseaddr(&socket, true).unwrap();
        let address = net::getsockname(&socket).unwrap().try_into().unwrap();
        Some(Self { address, socket })
    }

    /// Starts to listen, without blocking.
    pub fn listen(&self) -> TcpListener {
        net::listen(&self.socket, 1024).unwrap();
        self.socket.try_clone().unwrap().into()
    }
}

pub struct Server {
    port: Port,
    listener: Option<TcpListener>,
    pub check_port: u16,
    report: Arc<Mutex<Report>>,
}

/// What a server answers to checks.
#[derive(Clone, Copy)]
struct Report {
    role: &'static str,
    term: Option<u64>,
    applied: Option<u64>,
}

impl Server {
    pub fn new(role: &'static str) -> Self {
        Self::on(Port::new(), role)
    }

    pub fn on(port: Port, role: &'static str) -> Self {
        let mut server = Self::refusing_on(port, role);
        server.listen();
        server
    }

    /// Returns a server that passes its checks, but refuses clients until it listens.
    pub fn refusing_on(port: Port, role: &'static str) -> Self {
        let checks = TcpListener::bind((port.address.ip(), 0)).unwrap();
        let server = Self {
            port,
            listener: None,
            check_port: checks.local_addr().unwrap().port(),
            report: Arc::new(Mutex::new(Report {
                role,
                term: None,
                applied: None,
            })),
        };
        let report = Arc::clone(&server.report);
        thread::spawn(move || {
            for check in checks.incoming().flatten() {
                let report = Arc::clone(&report);
                thread::spawn(move || answer_checks(&check, &report));
            }
        });
        server
    }

    pub fn listen(&mut self) {
        self.listener = Some(self.port.listen());
    }

    /// Fills the listen queue, so that the server answers no SYN. Returns the connection in the queue.
    pub fn stop_answering(&self) -> TcpStream {
        net::listen(&self.port.socket, 0).unwrap();
        let queued = connect(self.address());
        let mut listener = [PollFd::new(&self.port.socket, PollFlags::IN)];
        poll(&mut listener, None).unwrap();
        queued
    }

    pub fn set_role(&self, role: &'static str) {
        self.report.lock().role = role;
    }

    /// Makes the server the leader of `term`.
    pub fn lead_in_term(&self, term: u64) {
        self.set_role_in_term(LEADER, term);
    }

    pub fn set_role_in_term(&self, role: &'static str, term: u64) {
        let mut report = self.report.lock();
        (report.role, report.term) = (role, Some(term));
    }

    /// Runs `work` while no check gets an answer.
    pub fn while_checks_hang<T>(&self, work: impl FnOnce() -> T) -> T {
        let _report = self.report.lock();
        work()
    }

    /// Sets the position for fresh reads.
    pub fn set_applied(&self, applied: Option<u64>) {
        self.report.lock().applied = applied;
    }

    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Returns the next connection, if there is one.
    pub fn try_accept(&self) -> Option<TcpStream> {
        match self.listener.as_ref().unwrap().accept() {
            Ok((stream, _)) => Some(with_timeouts(stream)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            Err(error) => panic!("{error}"),
        }
    }

    #[track_caller]
    pub fn accept(&self) -> TcpStream {
        wait_for("a connection at the server", || self.try_accept())
    }
}

fn answer_checks(mut stream: &TcpStream, report: &Mutex<Report>) {
    let mut path = String::new();
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        if let Some(request) = line.strip_prefix("GET ") {
            path = request.split(' ').next().unwrap().to_owned();
        } else if line.is_empty() {
            let Report {
                role,
                term,
                applied,
            } = *report.lock();
            let is_other_role = [LEADER, REPLICA].contains(&&*path) && path != role;
            let status = if is_other_role { 503 } else { 200 };
            let term = term.map_or(String::new(), |term| format!("X-Raft-Term: {term}\r\n"));
            let applied =
                applied.map_or(String::new(), |it| format!("X-Raft-Last-Applied: {it}\r\n"));
            let response =
                format!("HTTP/1.1 {status} -\r\n{term}{applied}Content-Length: 0\r\n\r\n");
            // The agent may have stopped.
            let _ = stream.write_all(response.as_bytes());
        }
    }
}
