//! Tests `mode = "http"`. The tests play both the client and the servers, byte by byte.

mod descriptors;
mod early_answers;
mod faults;
mod flows;
mod forwarded_for;
mod fresh;
mod http2;
mod imported;
mod keepalives;
mod log;
mod operations;
mod queue;
mod repeats;
mod reuse;
mod times;
mod tls;
mod unchanged;

use std::io::{Read, Write};
use std::net::TcpStream;

use lb_api::Role;

use crate::agent::Agent;
use crate::server::{LEADER, REPLICA, Server};
use crate::{connect, wait_for};

/// The keys of a service that sends everything to the leader, and for which no wait ends in a test.
const TO_LEADER: &str = "mode = 'http'\nroute = 'leader'\nqueue_timeout = '5m'\n";
const SPREAD: &str =
    "mode = 'http'\nroute = 'leader'\nqueue_timeout = '5m'\nreads = 'replicas-first'\n";

const GET: &str = "GET /kv HTTP/1.1\r\nhost: a\r\n\r\n";
const PUT: &str = "PUT /kv HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nvalue";
/// After this answer, the next request arrives on a new connection.
const OK: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok";
const OK_AND_KEEP: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

/// Starts a leader, replicas, and an agent with these keys in its service.
fn cluster<const N: usize>(keys: &str) -> ([Server; N], Agent) {
    let servers: [Server; N] =
        std::array::from_fn(|index| Server::new(if index == 0 { LEADER } else { REPLICA }));
    let agent = Agent::start(&servers.each_ref(), keys);
    wait_for_leader(&agent, Some(0));
    (servers, agent)
}

fn wait_for_leader(agent: &Agent, index: Option<usize>) {
    agent.wait_for_status("the leader", |status| {
        let leader = status.pools[0]
            .servers
            .iter()
            .position(|server| server.role == Role::Leader);
        leader == index
    });
}

fn send(mut stream: impl Write, text: &str) {
    stream.write_all(text.as_bytes()).unwrap();
}

/// Opens a connection, and sends a request.
fn ask(agent: &Agent, request: &str) -> TcpStream {
    let client = connect(agent.address());
    send(&client, request);
    client
}

fn try_read_until(mut stream: impl Read, end: &str) -> std::io::Result<String> {
    let (mut bytes, mut byte) = (Vec::new(), [0]);
    while !bytes.ends_with(end.as_bytes()) {
        stream.read_exact(&mut byte)?;
        bytes.push(byte[0]);
    }
    Ok(String::from_utf8(bytes).unwrap())
}

#[track_caller]
fn read_head(stream: &TcpStream) -> String {
    try_read_until(stream, "\r\n\r\n").unwrap()
}

/// Reads a request or an answer whose body has a length.
fn try_read(mut stream: impl Read) -> std::io::Result<String> {
    let head = try_read_until(&mut stream, "\r\n\r\n")?;
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body)?;
    Ok(head + &String::from_utf8(body).unwrap())
}

#[track_caller]
fn read(stream: impl Read) -> String {
    try_read(stream).unwrap()
}

#[track_caller]
fn expect_status(client: impl Read, status: u16) -> String {
    let answer = read(client);
    assert_eq!(answer[9..12], status.to_string(), "{answer}");
    answer
}

/// Returns the server that gets the next connection, that connection, and its request.
#[track_caller]
fn receive(servers: &[Server]) -> (usize, TcpStream, String) {
    let accept = |(index, server): (usize, &Server)| Some((index, server.try_accept()?));
    let (index, stream) = wait_for("a request", || servers.iter().enumerate().find_map(accept));
    let request = read(&stream);
    (index, stream, request)
}

/// Gives this answer to the next request. Returns the server that has got it.
#[track_caller]
fn reply(servers: &[Server], answer: &str) -> usize {
    let (index, stream, _) = receive(servers);
    send(&stream, answer);
    index
}

fn failure(status: u16, header: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} -\r\n{header}connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn not_leader() -> String {
    failure(503, "", r#"{"error": "not_leader"}"#)
}

fn large_put(length: usize) -> String {
    // The letters show the order of the parts.
    let body = &"abcdefghijklmnopqrstuvw".repeat(length / 23 + 1)[..length];
    format!("PUT /kv HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Returns the server of each request, which all use one connection.
fn servers_of(servers: &[Server], client: &TcpStream, requests: &[&str]) -> Vec<usize> {
    let serve = |request: &&str| {
        send(client, request);
        let index = reply(servers, OK);
        expect_status(client, 200);
        index
    };
    requests.iter().map(serve).collect()
}

#[test]
fn one_connection_writes_to_the_leader_and_reads_from_each_replica() {
    let (servers, agent) = cluster::<3>(&format!(
        "{SPREAD}read_paths = '/range'\nwrite_paths = '/own'"
    ));
    let client = connect(agent.address());
    let java = "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n\r\n";
    let apache = "GET / HTTP/1.1\r\nHost: a\r\nUpgrade: TLS/1.2\r\nConnection: Upgrade\r\n\r\n";
    let range = PUT.replace("PUT /kv", "POST /range");
    for read in [GET, java, apache, &range] {
        let mut readers = servers_of(&servers, &client, &[read; 4]);
        readers.sort_unstable();
        assert_eq!(readers, [1, 1, 2, 2], "{read}");
    }
    assert_eq!(
        servers_of(&servers, &client, &[PUT, &GET.replace("/kv", "/own/a")]),
        [0, 0]
    );

    servers[0].set_role(REPLICA);
    servers[1].set_role(LEADER);
    wait_for_leader(&agent, Some(1));
    assert_eq!(servers_of(&servers, &client, &[PUT]), [1]);
    wait_for("reads at the former leader", || {
        (servers_of(&servers, &client, &[GET]) == [0]).then_some(())
    });
}

#[test]
fn only_a_file_with_this_mode_starts_its_threads() {
    let has_threads = |agent: &Agent| {
        let mut tasks = std::fs::read_dir(format!("/proc/{}/task", agent.pid()))
            .unwrap()
            .flatten();
        tasks.any(|task| {
            std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "http\n")
        })
    };
    let (servers, agent) = cluster::<1>("route = 'leader'");
    assert!(!has_threads(&agent));
    agent.configure(&servers.each_ref(), TO_LEADER);
    agent.lb(&["reload"]);
    assert_eq!(servers_of(&servers, &connect(agent.address()), &[GET]), [0]);
    assert!(has_threads(&agent));
}
