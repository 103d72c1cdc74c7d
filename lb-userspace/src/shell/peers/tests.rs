//! Tests of the replication that need no connection table.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

use tokio_rustls::rustls::{ClientConnection, ServerConnection, StreamOwned};

use super::*;
use crate::config::SMALLEST_CONFIG;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns the state of a balancer that is connected to the other balancer, but has no connection
/// from it.
fn reporting_balancer() -> Shared {
    Shared {
        own_address: LOCALHOST,
        peer_address: LOCALHOST,
        keys: ChannelKeys::from_secret(&[b'a'; 64]).unwrap(),
        are_both_active: false,
        needs_sync: AtomicBool::new(false),
        requests: mpsc::channel(1).0,
        runtime: Handle::current(),
        last_sweep: Arc::default(),
        events: HostEvents::channel().0,
        started: Instant::now(),
        state: Mutex::new(State {
            reporting_since: Instant::now().checked_sub(2 * TIMEOUT),
            ..State::default()
        }),
        hello: Hello::default(),
    }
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
    let shared = reporting_balancer();
    let listener = TcpListener::bind((LOCALHOST, 0)).unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    peer.shutdown(Shutdown::Write).unwrap();
    assert!(receiver::greet(&shared, listener.accept().unwrap().0).is_err());
    let problem = shared.status().problem.unwrap();
    assert_eq!(problem, "it has closed the connection");
}

#[tokio::test]
async fn the_status_says_that_the_port_is_in_use() {
    let shared = reporting_balancer();
    let other_program = TcpListener::bind((LOCALHOST, 0)).unwrap();
    receiver::listen(&shared, other_program.local_addr().unwrap()).unwrap_err();
    let problem = shared.status().problem.unwrap();
    assert!(problem.contains("cannot listen"), "{problem}");
}

#[test]
fn both_balancers_report_different_protocol_versions() {
    let exchange = |first_version, second_version| {
        let (first, second) = UnixStream::pair().unwrap();
        let hello = |version| Hello {
            version,
            ..Hello::default()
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
