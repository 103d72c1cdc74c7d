//! Tests `lb` with `hook = "none"`, with real connections on loopback. The agent never has
//! privileges, also if the tests run as root.

mod agent;
mod bytes;
mod certificates;
mod changed_files;
mod container;
mod giving_up;
mod hanging;
mod healthy;
mod http;
mod imported;
mod init;
mod kubernetes;
mod operations;
mod own_service;
mod passwords;
mod request_views;
mod selection;
mod server;
mod stored_state;
mod trial;
mod user;
mod web_port;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;

/// Timeout for everything that a test waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Calls `poll` until it returns a value.
#[track_caller]
fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "timeout: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Reports the calling test as skipped, which must then return. In CI, fails the test instead.
#[track_caller]
fn skip(requirement: &str) {
    let reason = format!("this test requires {requirement}");
    assert!(std::env::var_os("CI").is_none(), "{reason}");
    eprintln!("SKIPPED: {reason}");
}

fn with_timeouts(stream: TcpStream) -> TcpStream {
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

#[track_caller]
fn connect(address: SocketAddr) -> TcpStream {
    with_timeouts(TcpStream::connect_timeout(&address, WAIT_TIMEOUT).unwrap())
}

/// Checks that `text` gets from one end of a connection to the other.
#[track_caller]
fn transfer(mut from: &TcpStream, to: &TcpStream, text: &str) {
    from.write_all(text.as_bytes()).unwrap();
    expect_text(to, text);
}

#[track_caller]
fn expect_text(mut stream: &TcpStream, text: &str) {
    let mut received = vec![0; text.len()];
    stream.read_exact(&mut received).unwrap();
    assert_eq!(String::from_utf8_lossy(&received), text);
}

/// Checks that a connection works in both directions.
#[track_caller]
fn exchange(client: &TcpStream, server: &TcpStream) {
    transfer(client, server, "request");
    transfer(server, client, "response");
}

/// Closes `stream` with a RST.
fn reset(stream: TcpStream) {
    set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
}

#[track_caller]
fn expect_reset(mut stream: &TcpStream) {
    let result = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset));
}

#[track_caller]
fn expect_end(mut stream: &TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}
