//! What an operator reads about a Raft cluster: a warning only if there is something to do.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;

use crate::agent::Agent;
use crate::wait_for;

/// A web server with a status for `/primary`, and one for `/health`.
struct Node {
    address: SocketAddr,
    health: Arc<AtomicU16>,
}

impl Node {
    fn start(primary: u16, term: u32) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let health = Arc::new(AtomicU16::new(200));
        let node = Self {
            address: listener.local_addr().unwrap(),
            health: health.clone(),
        };
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let request: String = lines.take_while(|line| !line.is_empty()).collect();
                let status = match request.split(' ').nth(1) {
                    Some("/primary") => primary,
                    Some("/health") => health.load(SeqCst),
                    _ => 404,
                };
                let _ = write!(stream, "HTTP/1.0 {status} -\r\nX-Raft-Term: {term}\r\n\r\n");
            }
        });
        node
    }
}

/// Starts an agent for the leader n1 in term 2, and for `other` as n2.
fn start(other: &Node, keys: &str) -> Agent {
    let agent = start_with([&Node::start(200, 2), other], keys);
    agent.wait_for_targets(&["n1"]);
    agent
}

/// Starts an agent for n1 and n2, and waits for their first checks.
fn start_with(nodes: [&Node; 2], keys: &str) -> Agent {
    let [n1, n2] = nodes.map(|node| node.address);
    let mut agent = Agent::new(&[], "");
    agent.configure_pool(&format!(
        "system = 'raft'\ncheck.timeout = '60s'\n{keys}
        server = [{{ name = 'n1', address = '{n1}' }}, {{ name = 'n2', address = '{n2}' }}]"
    ));
    agent.spawn();
    wait_for("the first checks", || {
        let log = agent.log();
        (log.contains("p/n1 is") && log.contains("p/n2 is")).then_some(())
    });
    agent
}

/// Returns the output of a command, with single spaces between its words.
fn words(agent: &Agent, command: &str) -> String {
    Vec::from_iter(agent.lb(&[command]).split_whitespace()).join(" ")
}

#[test]
fn a_follower_is_called_so_and_causes_no_warning() {
    for (primary, in_status, in_stats) in [
        (503, "ago: follower (503 at /primary)", "UP replica"),
        (404, " follower ", "DOWN follower"),
        (429, " follower ", "DOWN follower"),
    ] {
        let agent = start(&Node::start(primary, 2), "");
        let [status, stats, events] = ["status", "stats", "events"].map(|it| words(&agent, it));
        assert!(
            status.contains(in_status) && !status.contains("warning"),
            "{status}"
        );
        assert!(
            stats.contains("UP leader") && stats.contains(in_stats),
            "{stats}"
        );
        assert!(events.contains("INFO server p/n2 is"), "{events}");
    }
}

#[test]
fn a_path_that_no_server_knows_causes_a_warning() {
    let agent = start_with([&Node::start(404, 2), &Node::start(404, 2)], "");
    let [status, events] = ["status", "events"].map(|it| words(&agent, it));
    assert!(status.contains("does not know this path"), "{status}");
    assert!(events.contains("WARN server p/n"), "{events}");
}

#[test]
fn an_unhealthy_follower_causes_a_warning_until_it_rises() {
    let node = Node::start(503, 2);
    let agent = start(
        &node,
        "check.path = '/health'\ncheck.rise = 100\ncheck.fast_interval = '250ms'",
    );
    node.health.store(503, SeqCst);
    agent.wait_for_status("DOWN", |status| status.headline().is_some());
    let status = words(&agent, "status");
    assert!(status.contains("warning: n2 of p is DOWN"), "{status}");
    assert!(words(&agent, "events").contains("WARN server p/n2 is DOWN"));

    node.health.store(200, SeqCst);
    agent.wait_for_status("a passed check", |status| {
        status.pools[0].servers[1].is_rising
    });
    let status = words(&agent, "status");
    assert!(
        status.contains("n2 is coming up") && !status.contains("warning"),
        "{status}"
    );
}

#[test]
fn a_replaced_leader_is_not_shown_as_the_leader() {
    let agent = start(&Node::start(200, 1), "");
    let status = words(&agent, "status");
    assert!(
        status.contains(" leader 2 ") && status.contains(" leader? 1 "),
        "{status}"
    );
}
