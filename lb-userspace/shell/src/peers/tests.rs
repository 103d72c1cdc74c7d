//! Tests of the replication that need no connection table.

use std::io::Write as _;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

use tokio_rustls::rustls::{ClientConnection, ServerConnection, StreamOwned};

use super::message::Status;
use super::state::{Completeness, Role};
use super::*;
use crate::fixtures::SMALLEST_CONFIG;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns the state of a balancer that is connected to the other balancer, but has no connection
/// from it.
fn reporting_balancer() -> Link {
    let group = Arc::new(Group {
        own_address: LOCALHOST,
        addresses: vec![LOCALHOST],
        keys: ChannelKeys::from_secret(&[b'a'; 64]).unwrap(),
        are_all_active: false,
        requests: mpsc::channel(1).0,
        last_sweep: Arc::default(),
        events: HostEvents::channel().0,
        started: Instant::now(),
        states: Mutex::new(vec![State {
            reporting_since: Instant::now().checked_sub(2 * TIMEOUT),
            ..State::default()
        }]),
        hello: hello_of_this_release(),
        notice: Mutex::default(),
        known: Arc::default(),
    });
    group.links().next().unwrap()
}

#[test]
fn a_reload_changes_the_sync_interval_of_both_balancers() {
    let (mut reloaded, mut other) = (State::default(), State::default());
    for (timeout, seconds) in [("350s", 30), ("15s", 5), ("60s", 20)] {
        let text = format!("{SMALLEST_CONFIG}idle_timeout = \"{timeout}\"");
        reloaded.configure(&Config::parse(&text).unwrap());
        other.status = Some(reloaded.own_status.clone());
        assert_eq!(reloaded.sync_interval().as_secs(), seconds);
        assert_eq!(other.sync_interval().as_secs(), seconds);
    }
}

#[test]
fn a_sync_during_which_the_roles_change_is_incomplete() {
    let results = |steps: [bool; 3]| {
        let mut completeness = Completeness::at_start();
        steps.map(|is_sender_active| completeness.record(is_sender_active))
    };
    assert_eq!(results([true; 3]), [true; 3]);
    assert_eq!(results([false, true, true]), [false; 3]);
    assert_eq!(results([true, false, true]), [true, false, false]);
}

#[test]
fn a_target_that_is_accepted_during_a_sync_needs_another_sync() {
    let mut state = State {
        is_sync_current: true,
        ..State::default()
    };
    state.set_refused(vec![(1, "DOWN".to_owned())], false);
    assert!(state.is_sync_current && !state.own_status.needs_sync);
    state.set_refused(Vec::new(), true);
    assert!(!state.is_sync_current && state.own_status.needs_sync);
}

#[tokio::test]
async fn the_status_says_why_a_greeting_failed() {
    let link = reporting_balancer();
    let port = TcpListener::bind((LOCALHOST, 0)).unwrap();
    let peer = TcpStream::connect(port.local_addr().unwrap()).unwrap();
    peer.shutdown(Shutdown::Write).unwrap();
    assert!(listener::greet(&link, port.accept().unwrap().0).is_err());
    let problem = link.status().problem.unwrap();
    assert_eq!(problem, "it has closed the connection");
}

#[tokio::test]
async fn the_status_says_that_the_port_is_in_use() {
    let link = reporting_balancer();
    let other_program = TcpListener::bind((LOCALHOST, 0)).unwrap();
    listener::listen(&link.group, other_program.local_addr().unwrap()).unwrap_err();
    let problem = link.status().problem.unwrap();
    assert!(problem.contains("cannot listen"), "{problem}");
}

#[tokio::test]
async fn slow_handshakes_do_not_block_the_port() {
    let link = reporting_balancer();
    let (keys, hello) = (link.group.keys.clone(), link.group.hello.clone());
    let port = TcpListener::bind((LOCALHOST, 0)).unwrap();
    let address = port.local_addr().unwrap();
    let (sender, greeted) = std::sync::mpsc::sync_channel(0);
    thread::spawn(move || {
        listener::accept_connections(&port, &[listener::Entrance::new(link, sender)], || false)
    });
    let start_long_record = |_| {
        let mut tcp = TcpStream::connect(address).unwrap();
        tcp.write_all(&[0x16, 3, 1, 0x3f, 0]).unwrap();
        tcp
    };
    let mut slow: Vec<_> = (0..=listener::HANDSHAKES_MAX)
        .map(start_long_record)
        .collect();
    thread::spawn(move || {
        while !slow.is_empty() {
            slow.retain_mut(|tcp| tcp.write_all(&[1]).is_ok());
            thread::sleep(CONNECT_TIMEOUT / 10);
        }
    });
    let tcp = TcpStream::connect(address).unwrap();
    tcp.set_read_timeout(Some(10 * TIMEOUT)).unwrap();
    let tls = ClientConnection::new(keys.client, LOCALHOST.into()).unwrap();
    message::exchange_hello(&mut StreamOwned::new(tls, tcp), &hello).unwrap();
    assert!(greeted.recv_timeout(10 * TIMEOUT).is_ok());
}

#[test]
fn texts_of_the_other_balancer_are_printable() {
    let messages = |text: &str| {
        let hello = Hello {
            release: text.to_owned(),
            ..hello_of_this_release()
        };
        let status = Status {
            refused: vec![(1, text.to_owned())],
            rejected: vec![(text.to_owned(), 1)],
            ..Status::default()
        };
        [
            message::Control::Hello(hello),
            message::Control::Status(status),
        ]
    };
    for (sent, expected) in messages("\u{1b}[2J\n\u{202e}")
        .iter()
        .zip(messages("?[2J??"))
    {
        let mut bytes = Vec::new();
        message::write_control(&mut bytes, sent).unwrap();
        let message::Message::Control(received) = message::read(&mut &bytes[..]).unwrap() else {
            panic!("not a control message");
        };
        assert_eq!(received, expected);
    }
}

#[test]
fn both_balancers_report_different_protocol_versions() {
    let exchange = |first_version, second_version| {
        let (first, second) = UnixStream::pair().unwrap();
        let hello = |version| Hello {
            version,
            ..hello_of_this_release()
        };
        let keys = ChannelKeys::from_secret(&[b'a'; 64]).unwrap();
        let server = ServerConnection::new(keys.server).unwrap();
        let client = ClientConnection::new(keys.client, LOCALHOST.into()).unwrap();
        let receiver = thread::spawn(move || {
            message::exchange_hello(&mut StreamOwned::new(server, first), &hello(first_version))
        });
        let mut stream = StreamOwned::new(client, second);
        let reporter = message::exchange_hello(&mut stream, &hello(second_version));
        [receiver.join().unwrap(), reporter]
    };
    assert!(exchange(1, 1).iter().all(Result::is_ok));
    let [older, newer] = exchange(1, 2).map(|result| explain(&result.unwrap_err()));
    assert!(older.starts_with("it uses version 2 "), "{older}");
    assert!(newer.starts_with("it uses version 1 "), "{newer}");
}

#[test]
fn a_standby_follows_the_only_active_balancer() {
    let role = |is_active, peers: [bool; 2]| {
        let state = |peer| State {
            is_active,
            status: Some(Status {
                is_active: peer,
                ..Status::default()
            }),
            ..State::default()
        };
        let mut states = peers.map(state);
        let before = Role::of(&states, 0);
        Role::update(&mut states, 0, false);
        (before, Role::of(&states, 0))
    };
    let several = Role::SeveralOrNone;
    assert_eq!(role(true, [false, false]), (Role::Active, Role::Active));
    assert_eq!(role(false, [false, false]), (several, several));
    assert_eq!(role(false, [true, true]), (several, several));
    // The balancer of the other link has taken over.
    assert_eq!(role(true, [false, true]), (several, Role::Standby(1)));
}

fn hello_of_this_release() -> Hello {
    Hello {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        ..Hello::default()
    }
}
