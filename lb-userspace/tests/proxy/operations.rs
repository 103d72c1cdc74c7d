//! Reloads, ports in use, a lack of descriptors, and the commands for connections.

use std::io::ErrorKind;
use std::net::TcpStream;

use lb_api::Flows;
use rustix::process::Signal;

use crate::agent::{Agent, TO_LEADER, leader_and_agent};
use crate::server::{LEADER, Port, REPLICA, Server};
use crate::{connect, exchange, expect_end, expect_reset, wait_for, with_timeouts};

/// Returns the keys of the service `s`, and a second service.
fn with_second_service(port: &Port) -> String {
    let listen = port.address;
    format!("{TO_LEADER}\n[service.t]\nlisten = \"{listen}\"\npool = \"p\"\n{TO_LEADER}")
}

#[test]
fn a_reload_keeps_connections_and_opens_and_closes_listeners() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    let port = Port::new();
    agent.configure(
        &[&server, &Server::new(REPLICA)],
        &with_second_service(&port),
    );
    agent.lb(&["reload"]);
    exchange(&client, &accepted);
    exchange(&connect(port.address), &server.accept());

    agent.configure(&[&server], TO_LEADER);
    agent.lb(&["reload"]);
    wait_for("the end of the listener", || {
        let error = TcpStream::connect(port.address).err()?;
        (error.kind() == ErrorKind::ConnectionRefused).then_some(())
    });
    exchange(&client, &accepted);
}

#[test]
fn a_port_in_use_stops_the_start() {
    let port = Port::new();
    let _other_program = port.listen();
    let log = Agent::new(&[&Server::new(LEADER)], &with_second_service(&port)).run_and_fail();
    let error = log.lines().last().unwrap();
    assert!(
        error.contains(&port.address.to_string()) && error.contains("another program"),
        "{log}"
    );
}

#[test]
fn a_reload_with_a_port_in_use_is_rejected_and_changes_nothing() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    let port = Port::new();
    let _other_program = port.listen();
    agent.configure(&[&Server::new(LEADER)], &with_second_service(&port));
    let error = agent.error(&["reload"]);
    assert!(
        error.contains(&port.address.to_string()) && error.contains("another program"),
        "{error}"
    );
    exchange(&client, &accepted);
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
}

#[test]
fn without_descriptors_for_clients_checks_and_commands_work_and_the_proxy_recovers() {
    const FILES_MAX: u32 = 600;
    let (old, new) = (Server::new(LEADER), Server::new(REPLICA));
    let mut agent = Agent::new(&[&old, &new], TO_LEADER);
    agent.files_max = Some(FILES_MAX);
    agent.run();
    agent.wait_for_targets(&["n1"]);
    let (client, accepted) = agent.connect(&old);
    // Each connection needs two descriptors, so these are too many.
    let flood = (0..FILES_MAX / 2).filter_map(|_| TcpStream::connect(agent.address()).ok());
    let flood: Vec<TcpStream> = flood.map(with_timeouts).collect();
    let advice = format!("limit of {FILES_MAX} open files");
    let has_advice = || {
        let status = agent.lb(&["status"]);
        let words: Vec<&str> = status.split_whitespace().collect();
        words.join(" ").contains(&advice)
    };
    wait_for("the advice about the limit", || has_advice().then_some(()));
    exchange(&client, &accepted);
    old.set_role(REPLICA);
    expect_reset(&client);
    flood.iter().for_each(expect_reset);
    wait_for("the end of the advice", || (!has_advice()).then_some(()));

    new.set_role(LEADER);
    agent.wait_for_targets(&["n2"]);
    let (client, accepted) = agent.connect(&new);
    exchange(&client, &accepted);
}

#[test]
fn flows_lists_a_connection_and_reset_ends_only_this_one() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    let other = agent.connect(&server);
    exchange(&client, &accepted);
    exchange(&other.0, &other.1);
    let address = client.local_addr().unwrap();
    let flows = agent.query::<Flows>("flows");
    assert_eq!(flows.total, 2);
    let flow = flows
        .flows
        .iter()
        .find(|flow| flow.client == address)
        .unwrap();
    assert_eq!(
        (flow.vip, flow.server),
        (agent.address(), Some(server.address()))
    );
    assert_eq!(
        (flow.snat, &*flow.state),
        (Some(accepted.peer_addr().unwrap()), "established")
    );

    let output = agent.lb(&["reset", &address.to_string()]);
    assert_eq!(output, format!("{address}: reset, service s, server n1\n"));
    expect_reset(&client);
    expect_reset(&accepted);
    exchange(&other.0, &other.1);
    assert_eq!(agent.log_line(address)["end"], "operator_reset");
    agent.wait_for_connections(1);
}

#[test]
fn trace_shows_the_server_or_the_rule_that_rejects_a_client() {
    let server = Server::new(LEADER);
    let agent = Agent::start(
        &[&server],
        &format!("{TO_LEADER}\ndeny = [\"127.1.0.0/16\"]"),
    );
    agent.wait_for_targets(&["n1"]);
    let trace = agent.lb(&["trace", "127.0.0.1:4000", "s"]);
    assert!(
        trace.contains(&format!("to n1 ({})", server.address())),
        "{trace}"
    );
    let denied = agent.output(&["trace", "127.1.0.1", "s"]);
    assert_eq!(denied.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&denied.stdout).contains("deny 127.1.0.0/16"),
        "{denied:?}"
    );
    let remote = agent.output(&["trace", "10.0.0.1", "s"]);
    assert!(
        String::from_utf8_lossy(&remote.stdout).contains("only programs on this host"),
        "{remote:?}"
    );
    assert!(server.try_accept().is_none());
}

#[test]
fn the_connection_log_has_the_server_and_the_bytes() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
    let (address, source) = (client.local_addr().unwrap(), accepted.peer_addr().unwrap());
    drop(client);
    expect_end(&accepted);
    drop(accepted);
    let line = agent.log_line(address);
    assert_eq!(line["server_name"], "n1");
    assert_eq!(line["bytes_uploaded"], "request".len());
    assert_eq!(line["bytes_read"], "response".len());
    assert_eq!(line["backend_source_port"], source.port());
}

#[test]
fn an_added_server_can_have_a_loopback_address() {
    let (first, added) = (Server::new(REPLICA), Server::new(LEADER));
    let agent = Agent::start(&[&first], TO_LEADER);
    let address = format!("localhost:{}", added.address().port());
    let check_port = added.check_port.to_string();
    agent.lb(&["add", "p", "n2", &address, "--check-port", &check_port]);
    agent.wait_for_targets(&["n2"]);
    let (client, accepted) = agent.connect(&added);
    exchange(&client, &accepted);
}

#[test]
fn after_a_stop_the_next_agent_gets_the_port_at_once() {
    let (server, mut agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
    assert!(agent.stop(Signal::TERM).success());
    agent.run();
    agent.wait_for_targets(&["n1"]);
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
}

#[test]
fn the_status_says_that_a_dead_agent_serves_no_clients() {
    let (_leader, mut agent) = leader_and_agent();
    agent.stop(Signal::KILL);
    let error = agent.error(&["status"]);
    assert!(
        error.contains("has died, and clients are not served"),
        "{error}"
    );
    assert!(
        !error.contains("kernel") && !error.contains("keeps"),
        "{error}"
    );
}

#[test]
fn the_log_of_the_start_names_a_build_that_is_not_for_benchmarks() {
    let (_server, agent) = leader_and_agent();
    let has_started = |log: &String| log.contains("the data path is up");
    let log = wait_for("the start", || Some(agent.log()).filter(has_started));
    let is_named = log.contains("not fully optimized");
    assert_eq!(is_named, cfg!(debug_assertions), "{log}");
}
