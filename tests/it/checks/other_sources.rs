//! Server states from sources other than HTTP health checks: TCP responses, agent checks, watch
//! messages, and failed client connections.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use lb_tests::balancer::{Balancer, Configuration, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, Server};
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::{count_answers, request_node_id};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

const REDIS_PORT: u16 = 6379;
const AGENT_PORT: u16 = 7777;
/// A port on which no server listens.
const DEAD_PORT: u16 = 9;

/// A response that a server sends. Tests can change it while the server runs.
#[derive(Clone, Default)]
struct SharedResponse(Arc<Mutex<String>>);

impl SharedResponse {
    fn set(&self, text: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = text.to_owned();
    }

    fn get(&self) -> String {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// A simulated Redis server with an agent for agent checks.
struct Redis {
    replication: SharedResponse,
    agent_response: SharedResponse,
    _servers: (Server, Server, FakeNode),
}

const MASTER: &str = "role:master\r\n";
const SLAVE: &str = "role:slave\r\nmaster_link_status:up\r\nmaster_last_io_seconds_ago:1\r\n";
const LAGGING_SLAVE: &str =
    "role:slave\r\nmaster_link_status:up\r\nmaster_last_io_seconds_ago:99\r\n";

impl Redis {
    fn start(lab: &Lab, id: usize, replication: &str) -> Self {
        let (replication_info, agent_response) =
            (SharedResponse::default(), SharedResponse::default());
        replication_info.set(replication);
        let (served_info, served_agent_response) =
            (replication_info.clone(), agent_response.clone());
        let at = |port| SocketAddr::from((address::node(id), port));
        let redis = Server::start(lab.node(id), at(REDIS_PORT), move |stream| {
            answer_info(stream, &served_info.get())
        });
        let agent = Server::start(
            lab.node(id),
            at(AGENT_PORT),
            move |mut stream: TcpStream| {
                stream.write_all(format!("{}\n", served_agent_response.get()).as_bytes())
            },
        );
        // The service port returns the node's ID.
        let node = FakeNode::start(
            lab.node(id),
            id as u64,
            address::node(id),
            ReportedRole::none(),
        );
        Self {
            replication: replication_info,
            agent_response,
            _servers: (redis.unwrap(), agent.unwrap(), node.unwrap()),
        }
    }
}

fn answer_info(mut stream: TcpStream, replication: &str) -> io::Result<()> {
    let mut request = [0; b"INFO replication\r\n".len()];
    stream.read_exact(&mut request)?;
    let text = format!("# Replication\r\n{replication}repl_backlog_histlen:0\r\n");
    stream.write_all(format!("${}\r\n{text}\r\n", text.len()).as_bytes())
}

fn redis_configuration() -> String {
    let server = |id| {
        format!(
            "{{ name = \"n{id}\", address = \"{}:{API_PORT}\" }},",
            address::node(id)
        )
    };
    let servers: String = (1..=3).map(server).collect();
    format!(
        r#"interface = "{NIC}"
[pool.cache]
server = [{servers}]
[pool.cache.check]
type = "tcp"
port = {REDIS_PORT}
send = "INFO replication\r\n"
expect = "repl_backlog_histlen:"
agent_port = {AGENT_PORT}
interval = "100ms"
rise = 1
fall = 2
[pool.cache.role]
leader = {{ body = "role:master" }}
replica = {{ regex = "role:slave[^$]*master_link_status:up" }}
lag = {{ regex = "master_last_io_seconds_ago:(\\d+)" }}
max_lag = 10
[service.{WRITE_SERVICE}]
listen = "{write}"
pool = "cache"
route = "leader"
[service.{READ_SERVICE}]
listen = "{read}"
pool = "cache"
route = "replicas-first"
"#,
        write = address::WRITE,
        read = address::READ,
    )
}

fn wait_for(balancer: &mut Balancer, what: &str, condition: impl FnMut(&Status) -> bool) {
    balancer
        .wait_for_status(what, WAIT_TIMEOUT, condition)
        .unwrap();
}

fn has_read_targets(status: &Status, expected: &[&str]) -> bool {
    let mut targets = status.targets(READ_SERVICE);
    targets.sort_unstable();
    targets == expected
}

/// Runs `lb explain` for a server.
fn explain(balancer: &Balancer, server: &str) -> String {
    let mut command = Command::new(binaries::find("lb").unwrap());
    command
        .args(["explain", server, "--socket"])
        .arg(balancer.socket());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn redis_roles_and_agent_checks_are_used() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let nodes: Vec<Redis> = [MASTER, SLAVE, LAGGING_SLAVE]
        .iter()
        .zip(1..)
        .map(|(replication_info, id)| Redis::start(&lab, id, replication_info))
        .collect();
    nodes.iter().for_each(|node| node.agent_response.set("up"));
    let mut balancer = Balancer::with_configuration(&lab, &redis_configuration()).unwrap();
    balancer.start_process().unwrap();
    wait_for(
        &mut balancer,
        "n1 gets writes, n2 reads, and n3 is behind",
        |status| status.targets(WRITE_SERVICE) == ["n1"] && has_read_targets(status, &["n2"]),
    );
    assert_eq!(
        lab.client().enter(|| request_node_id(address::WRITE)),
        Ok(1)
    );
    assert_eq!(lab.client().enter(|| request_node_id(address::READ)), Ok(2));
    let explained = explain(&balancer, "n3");
    assert!(
        explained.contains("lag 99, too large for reads"),
        "{explained}"
    );

    nodes[1].agent_response.set("drain");
    wait_for(&mut balancer, "the leader gets reads", |status| {
        has_read_targets(status, &["n1"]) && status.pools[0].servers[1].state == "DRAIN"
    });
    nodes[2].replication.set(SLAVE);
    wait_for(&mut balancer, "n3 gets reads again", |status| {
        has_read_targets(status, &["n3"])
    });

    // A leader change without terms: there is no target for writes until only one server reports
    // that it is the leader.
    nodes[0].replication.set(SLAVE);
    nodes[1].replication.set(MASTER);
    wait_for(
        &mut balancer,
        "n2 is the leader, and is drained",
        |status| {
            status.pools[0].leader.as_deref() == Some("n2")
                && status.targets(WRITE_SERVICE).is_empty()
        },
    );
    let refused =
        || lab.client().enter(|| request_node_id(address::WRITE)) == Err(Failure::Refused);
    assert!(refused());
    nodes[1].agent_response.set("ready 100% up");
    wait_for(&mut balancer, "n2 writes, n1 and n3 read", |status| {
        status.targets(WRITE_SERVICE) == ["n2"] && has_read_targets(status, &["n1", "n3"])
    });
    assert_eq!(
        lab.client().enter(|| request_node_id(address::WRITE)),
        Ok(2)
    );
    assert!(balancer.terminate().unwrap().success());
}

#[test]
fn watch_messages_are_used_between_health_checks() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let start = |id: usize, role| {
        FakeNode::start(lab.node(id), id as u64, address::node(id), role).unwrap()
    };
    let nodes = [
        start(1, ReportedRole::leader(5)),
        start(2, ReportedRole::replica(5)),
        start(3, ReportedRole::replica(5)),
    ];
    // The interval is longer than the test, so only watch messages can report changes.
    let configuration = Configuration {
        check: r#"interval = "10m", fast_interval = "10m", timeout = "1s", rise = 1, fall = 2"#
            .to_owned(),
        ..Configuration::for_nodes(&lab)
    };
    let role = r#"replica = "/replica""#;
    let toml = configuration.to_toml();
    let toml = toml.replace(role, &format!("{role}, watch = \"/watch\""));
    assert!(toml.contains("watch"));
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.start_process().unwrap();
    let expect_write_target = |balancer: &mut Balancer, id: usize| {
        let name = format!("n{id}");
        wait_for(balancer, &format!("{name} gets writes"), |status| {
            status.targets(WRITE_SERVICE) == [&name[..]]
        });
        let answered = || lab.client().enter(|| request_node_id(address::WRITE)) == Ok(id as u64);
        assert!(wait_until(WAIT_TIMEOUT, answered));
    };
    expect_write_target(&mut balancer, 1);
    for term in 6..20_usize {
        let (old, new) = ((term - 6) % 3, (term - 5) % 3);
        nodes[new].set_role(ReportedRole::leader(term as u64));
        nodes[old].set_role(ReportedRole::replica(term as u64));
        expect_write_target(&mut balancer, new + 1);
    }
    // The leader reports that it has lost its role, so there is no target for writes.
    nodes[(19 - 5) % 3].set_role(ReportedRole::none());
    wait_for(&mut balancer, "no server gets writes", |status| {
        status.targets(WRITE_SERVICE).is_empty()
    });
    let explained = explain(&balancer, "n1");
    assert!(explained.contains("watch: connected"), "{explained}");
}

#[test]
fn a_server_that_refuses_clients_is_not_used_for_some_time() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let start = |id: usize, role| {
        FakeNode::start(lab.node(id), id as u64, address::node(id), role).unwrap()
    };
    let _nodes = [
        start(1, ReportedRole::leader(5)),
        start(2, ReportedRole::replica(5)),
        start(3, ReportedRole::replica(5)),
    ];
    let mut configuration = Configuration {
        check: r#"interval = "100ms", rise = 2, fall = 2, service_port = false, observe = "layer4",
            error_limit = 3, open_time = "3s""#
            .replace('\n', ""),
        read_service: "algorithm = \"round-robin\"".to_owned(),
        ..Configuration::for_nodes(&lab)
    };
    // The server passes its health checks, but refuses client connections.
    configuration.servers[2].address.set_port(DEAD_PORT);
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    wait_for(&mut balancer, "n2 and n3 get reads", |status| {
        has_read_targets(status, &["n2", "n3"])
    });
    // Refused connections are retried on another server, so clients do not notice.
    let ask = || {
        let answers = count_answers(lab.client(), address::READ, 10, 1);
        assert_eq!(answers.failures, BTreeMap::new());
    };
    let refused = |balancer: &Balancer| balancer.stats().unwrap().packets("refusal_withheld");
    ask();
    let before = refused(&balancer);
    assert!(before >= 3, "{before} refused connections");
    wait_for(&mut balancer, "n3 gets no connections", |status| {
        has_read_targets(status, &["n2"]) && status.pools[0].servers[2].state == "DOWN"
    });
    let before = refused(&balancer);
    ask();
    assert_eq!(refused(&balancer), before);
    let explained = explain(&balancer, "n3");
    assert!(explained.contains("circuit: "), "{explained}");
    wait_for(&mut balancer, "n3 gets connections again", |status| {
        has_read_targets(status, &["n2", "n3"])
    });
}
