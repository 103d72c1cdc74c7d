//! Which server gets a connection, and when.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use crate::agent::{Agent, TO_LEADER};
use crate::server::{LEADER, Port, REPLICA, Server};
use crate::{connect, exchange, expect_reset, expect_text, with_timeouts};

/// A service for the leader, whose queue has no timeout during a test.
pub const QUEUED: &str = "route = \"leader\"\nqueue_timeout = \"10m\"";

#[test]
fn a_leader_change_resets_both_ends_and_new_clients_reach_the_new_leader() {
    let (old, new) = (Server::new(LEADER), Server::new(REPLICA));
    let agent = Agent::start(&[&old, &new], TO_LEADER);
    agent.wait_for_targets(&["n1"]);
    let (client, accepted) = agent.connect(&old);
    exchange(&client, &accepted);
    old.set_role(REPLICA);
    new.set_role(LEADER);
    expect_reset(&client);
    expect_reset(&accepted);
    agent.wait_for_targets(&["n2"]);
    let (client, accepted) = agent.connect(&new);
    exchange(&client, &accepted);
    assert!(old.try_accept().is_none());
}

#[test]
fn without_a_leader_a_client_is_reset_at_once_or_after_the_timeout_of_the_queue() {
    for keys in ["", "queue_timeout = \"100ms\""] {
        let server = Server::new(REPLICA);
        let agent = Agent::start(&[&server], &format!("{TO_LEADER}\n{keys}"));
        // The RST can arrive before `connect` returns.
        let client = TcpStream::connect(agent.address());
        let result = client.and_then(|client| with_timeouts(client).read(&mut [0]));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert!(server.try_accept().is_none());
    }
}

#[test]
fn clients_wait_for_a_leader_and_are_admitted_in_the_order_of_arrival() {
    let server = Server::new(REPLICA);
    // With room for one connection, the server sees the order of admission.
    let agent = Agent::start(&[&server], &format!("{QUEUED}\nmax_connections = 1"));
    let clients = (1..=5).map(|number| {
        let mut client = connect(agent.address());
        write!(client, "client {number}").unwrap();
        agent.wait_for_queue(|queue| queue.waiting == number);
        (number, client)
    });
    let clients: Vec<_> = clients.collect();
    assert!(server.try_accept().is_none());
    server.set_role(LEADER);
    for (number, client) in clients {
        let accepted = server.accept();
        expect_text(&accepted, &format!("client {number}"));
        exchange(&client, &accepted);
        assert!(server.try_accept().is_none());
    }
    agent.wait_for_queue(|queue| (queue.waiting, queue.admitted) == (0, 5));
}

#[test]
fn a_refused_connection_is_retried_on_another_server() {
    let (refusing, working) = (
        Server::refusing_on(Port::new(), REPLICA),
        Server::new(REPLICA),
    );
    let keys = "route = \"any\"\nalgorithm = \"round-robin\"";
    let agent = Agent::start(&[&refusing, &working], keys);
    agent.wait_for_targets(&["n1", "n2"]);
    for _ in 0..6 {
        let mut client = connect(agent.address());
        client.write_all(b"early").unwrap();
        let accepted = working.accept();
        expect_text(&accepted, "early");
        exchange(&client, &accepted);
    }
}

#[test]
fn a_client_that_the_old_leader_refuses_waits_for_the_new_leader() {
    let (old, new) = (
        Server::refusing_on(Port::new(), LEADER),
        Server::new(REPLICA),
    );
    let agent = Agent::start(&[&old, &new], QUEUED);
    agent.wait_for_targets(&["n1"]);
    let client = connect(agent.address());
    agent.wait_for_queue(|queue| queue.waiting_max == 1);
    old.set_role(REPLICA);
    new.set_role(LEADER);
    exchange(&client, &new.accept());
}

#[test]
fn new_clients_of_a_paused_service_wait_and_open_connections_continue() {
    let server = Server::new(LEADER);
    let agent = Agent::start(&[&server], QUEUED);
    let open = agent.connect(&server);
    agent.lb(&["pause", "s", "--timeout", "2m"]);
    let client = connect(agent.address());
    agent.wait_for_queue(|queue| queue.waiting == 1);
    exchange(&open.0, &open.1);
    assert!(server.try_accept().is_none());
    agent.lb(&["resume", "s"]);
    exchange(&client, &server.accept());
}
