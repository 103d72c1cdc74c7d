//! Clients that give up before a server has accepted their connection. Such a client may repeat its
//! request, so the first request must not reach a server.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use lb_api::Stats;

use crate::agent::Agent;
use crate::selection::QUEUED;
use crate::server::{LEADER, REPLICA, Server};
use crate::{connect, exchange, expect_end, expect_text, reset, transfer, wait_for};

/// A FIN after this time is not taken for the end of a request.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);

/// No request, a short one, and one that is longer than the proxy's buffer.
const REQUEST_LENGTHS: [usize; 3] = [0, 100, 20_000];

/// Two for each request: one client closes its connection, and one resets it.
const CLIENTS: u64 = 2 * REQUEST_LENGTHS.len() as u64;

fn send_request(agent: &Agent, length: usize) -> TcpStream {
    let mut client = connect(agent.address());
    client.write_all(&vec![b'x'; length]).unwrap();
    client
}

/// Sends the requests, and gives them up after `wait_for_proxy` has returned.
fn send_and_give_up(agent: &Agent, wait_for_proxy: impl FnOnce()) {
    let send = || REQUEST_LENGTHS.map(|length| send_request(agent, length));
    let (closing, resetting) = (send(), send());
    wait_for_proxy();
    thread::sleep(CLIENT_TIMEOUT);
    drop(closing);
    resetting.into_iter().for_each(reset);
}

/// Checks that `patient` is the only client that reaches `server`.
fn expect_only(patient: &TcpStream, server: &Server, agent: &Agent) {
    agent.wait_for_status("the end of the other connections", |status| {
        status.proxied == 1
    });
    exchange(patient, &server.accept());
    assert!(server.try_accept().is_none());
}

#[test]
fn a_client_that_gives_up_leaves_the_queue_and_reaches_no_server() {
    let server = Server::new(REPLICA);
    let agent = Agent::start(&[&server], QUEUED);
    let patient = connect(agent.address());
    send_and_give_up(&agent, || {
        agent.wait_for_queue(|queue| queue.waiting == CLIENTS + 1);
    });
    // Without a request, an early FIN also means that the client has given up.
    drop(connect(agent.address()));
    agent.wait_for_queue(|queue| (queue.waiting, queue.abandoned) == (1, CLIENTS + 1));
    server.set_role(LEADER);
    expect_only(&patient, &server, &agent);
}

#[test]
fn a_client_that_gives_up_on_a_silent_leader_does_not_reach_the_next_leader() {
    let (old, new) = (Server::new(LEADER), Server::new(REPLICA));
    old.lead_in_term(1);
    let _in_listen_queue = old.stop_answering();
    let agent = Agent::start(&[&old, &new], QUEUED);
    agent.wait_for_targets(&["n1"]);
    let patient = connect(agent.address());
    send_and_give_up(&agent, || {
        wait_for("the attempts to connect", || {
            let stats: Stats = agent.query("stats");
            stats
                .verdicts
                .into_iter()
                .find(|verdict| verdict.reason == "opened" && verdict.packets > CLIENTS)
        });
    });
    // Without a newer term, there would be no leader for a moment, and the queue would notice the
    // clients that have given up.
    new.lead_in_term(2);
    expect_only(&patient, &new, &agent);
}

#[test]
fn a_client_that_closes_its_half_right_after_its_request_goes_on_waiting() {
    let (old, new) = (Server::new(LEADER), Server::new(REPLICA));
    let _in_listen_queue = old.stop_answering();
    let agent = Agent::start(&[&old, &new], QUEUED);
    agent.wait_for_targets(&["n1"]);
    let request = "x".repeat(20_000);
    // On a busy machine, the FIN can be late. The client is reset then.
    let client = wait_for("a client with an early FIN", || {
        let client = send_request(&agent, request.len());
        client.shutdown(Shutdown::Write).unwrap();
        thread::sleep(CLIENT_TIMEOUT);
        client.take_error().unwrap().is_none().then_some(client)
    });
    old.set_role(REPLICA);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    new.set_role(LEADER);
    let accepted = new.accept();
    expect_text(&accepted, &request);
    expect_end(&accepted);
    transfer(&accepted, &client, "response");
}

/// The client's FIN waits behind the bytes for which the proxy has no room.
#[test]
fn a_client_that_gives_up_a_very_long_request_reaches_no_server() {
    /// The proxy searches for the FIN for at least this time. Only a busy machine needs longer.
    const SEARCH_TIME: Duration = Duration::from_millis(200);
    const ATTEMPTS: usize = 5;
    for _ in 0..ATTEMPTS {
        let Some(delay) = give_up_a_very_long_request() else {
            return;
        };
        assert!(delay >= SEARCH_TIME, "the request arrived after {delay:?}");
    }
    panic!("the request has reached the server in each attempt");
}

/// Returns how long after its promotion the server gets the first byte, or `None` if it gets none.
fn give_up_a_very_long_request() -> Option<Duration> {
    let server = Server::new(REPLICA);
    let agent = Agent::start(&[&server], QUEUED);
    let mut client = connect(agent.address());
    agent.wait_for_queue(|queue| queue.waiting == 1);
    client.set_write_timeout(Some(CLIENT_TIMEOUT)).unwrap();
    let error = io::copy(&mut io::repeat(b'x'), &mut client).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    // A close would send no FIN while the child of another test, before its exec, has a copy of the socket.
    client.shutdown(Shutdown::Write).unwrap();
    let promoted_at = Instant::now();
    server.set_role(LEADER);
    // Only reading on reveals the FIN, and that begins when a server has accepted.
    if server.accept().read_exact(&mut [0]).is_ok() {
        return Some(promoted_at.elapsed());
    }
    agent.wait_for_status("the end of the connection", |status| status.proxied == 0);
    None
}

#[test]
fn a_very_long_request_of_a_waiting_client_arrives_whole() {
    const LENGTH: u64 = 20 << 20;
    let server = Server::new(REPLICA);
    let agent = Agent::start(&[&server], QUEUED);
    let mut client = connect(agent.address());
    agent.wait_for_queue(|queue| queue.waiting == 1);
    let writer = thread::spawn(move || io::copy(&mut io::repeat(b'x').take(LENGTH), &mut client));
    thread::sleep(CLIENT_TIMEOUT);
    server.set_role(LEADER);
    assert_eq!(
        io::copy(&mut server.accept(), &mut io::sink()).unwrap(),
        LENGTH
    );
    writer.join().unwrap().unwrap();
}
