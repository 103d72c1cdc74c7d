//! Tests the configurations of `docs/guides/clouds.md` in a network without a floating layer-2 address.

mod network;
mod provider;

use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Status};
use lb_tests::expected_failure::expect_failure;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{NIC, Namespace, join_result};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use self::network::{Cloud, Machine};
use self::provider::{Forwarding, PORT, ProviderBalancer};
use crate::fixture::{Echo, ServerConnection, WAIT_TIMEOUT, ip};
use crate::pair::replication::write_key;

const PAGE: &str = include_str!("../../../docs/guides/clouds.md");
const SERVICE: &str = "write";
/// Replaces the page's pool. The fake nodes stay UP even if their threads have to wait for a CPU.
const POOL: &str = r#"queue_timeout = "60s"

[pool.db]
port = 8081
check = { type = "http", port = 10001, interval = "100ms", timeout = "2s", rise = 1, fall = 10 }
role = { leader = "/primary", replica = "/replica" }
server = [{ name = "n1", address = "10.87.0.11" },
          { name = "n2", address = "10.87.0.12" },
          { name = "n3", address = "10.87.0.13" }]
"#;

/// Returns the first block of TOML below a heading of the page.
fn block(heading: &str) -> &'static str {
    let (_, section) = PAGE.split_once(&format!("# {heading}\n")).unwrap();
    let (_, block) = section.split_once("```toml\n").unwrap();
    block.split_once("```").unwrap().0
}

/// Returns the first configuration below a heading of the page, with the pool.
pub fn recipe(heading: &str) -> String {
    format!("{}{POOL}", block(heading))
}

fn start_balancer(cloud: &Cloud, machine: &Machine, toml: &str) -> Balancer {
    let host = &machine.namespace;
    let mut balancer = Balancer::on_host(&cloud.lab, host, host.name(), toml).unwrap();
    balancer.start_process().unwrap();
    balancer
}

fn wait_for_status(balancer: &mut Balancer, what: &str, condition: impl Fn(&Status) -> bool) {
    let status = balancer.wait_for_status(what, WAIT_TIMEOUT, condition);
    status.unwrap();
}

fn any_source() -> SocketAddr {
    SocketAddr::new(Family::V4.unspecified(), 0)
}

/// Three fake nodes. At the start, node 1 is the leader.
struct Database {
    nodes: [FakeNode; 3],
    leader: usize,
    term: u64,
}

impl Database {
    fn start(cloud: &Cloud) -> Self {
        let nodes = [1, 2, 3].map(|id| {
            let (machine, role) = (&cloud.nodes[id - 1], ReportedRole::replica(1));
            FakeNode::start(&machine.namespace, id as u64, machine.address, role).unwrap()
        });
        nodes[0].set_role(ReportedRole::leader(1));
        Self {
            nodes,
            leader: 1,
            term: 1,
        }
    }

    fn wait_until_known(&self, balancer: &mut Balancer) {
        let leader = format!("n{}", self.leader);
        wait_for_status(balancer, "the leader", |status| {
            status.targets(SERVICE) == [&leader]
        });
    }

    /// Makes node `next` the leader. Checks that an idle connection to the former leader ends, and
    /// that a new connection waits for the new leader. Calls `without_leader` during the election.
    fn check_election(
        &mut self,
        next: usize,
        balancer: &mut Balancer,
        (client, service): (&Namespace, SocketAddr),
        without_leader: impl FnOnce(),
    ) {
        let mut idle = client.enter(|| Echo::connect(any_source(), service).unwrap());
        idle.ping().unwrap();
        self.nodes[self.leader - 1].set_role(ReportedRole::replica(self.term));
        let end = idle.stream().read(&mut [0]).map_err(|error| error.kind());
        let is_reset = [ErrorKind::ConnectionReset, ErrorKind::ConnectionAborted];
        let has_ended = end == Ok(0) || end.is_err_and(|kind| is_reset.contains(&kind));
        assert!(has_ended, "{end:?}\n{}", balancer.output());

        let waiting = thread::scope(|scope| {
            let connect = || client.enter(|| ServerConnection::connect(any_source(), service));
            let waiting = scope.spawn(connect);
            wait_for_status(balancer, "a waiting client", |status| status.waiting() == 1);
            without_leader();
            (self.leader, self.term) = (next, self.term + 1);
            self.nodes[next - 1].set_role(ReportedRole::leader(self.term));
            join_result(waiting.join())
        });
        assert_eq!(waiting.unwrap().server, next as u64);
    }
}

#[test]
fn the_gateway_drops_foreign_sources_and_knows_no_floating_address() {
    privileged!();
    let cloud = Cloud::new();
    let (host, vip) = (&cloud.balancer.namespace, Family::V4.vip());
    let _node = FakeNode::start(host, 1, Family::V4.unspecified(), ReportedRole::none()).unwrap();
    ip(host, &format!("address add {vip}/32 dev {NIC}"));
    let connect = |address: IpAddr, timeout| {
        let open = || Connection::open((address, 8081), timeout);
        cloud.client.namespace.enter(open)
    };
    connect(cloud.balancer.address, WAIT_TIMEOUT).unwrap();
    connect(vip, Duration::from_millis(300)).unwrap_err();
    assert_eq!(cloud.foreign_packets(), 0);

    let socket = host.enter(|| UdpSocket::bind((vip, 0)).unwrap());
    socket.send_to(b"x", (cloud.client.address, 9)).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || cloud.foreign_packets() == 1));
}

#[test]
fn lb_on_the_application_host_follows_the_leader() {
    privileged!();
    let cloud = Cloud::new();
    let mut database = Database::start(&cloud);
    let toml = recipe("On each application host");
    let mut balancer = start_balancer(&cloud, &cloud.client, &toml);
    database.wait_until_known(&mut balancer);

    let (client, service) = (&cloud.client.namespace, "127.0.0.1:5000".parse().unwrap());
    let connection = client.enter(|| ServerConnection::connect(any_source(), service));
    assert_eq!(connection.unwrap().server, 1);
    database.check_election(2, &mut balancer, (client, service), || {});
    assert_eq!(cloud.foreign_packets(), 0);
}

/// Uses a target of its own first, then a target on the host of node 2, where the leader is on
/// another host, on the same host, and on another host again.
fn check_behind_provider(forwarding: Forwarding, heading: &str) {
    let cloud = Cloud::new();
    let mut database = Database::start(&cloud);
    let targets = [&cloud.balancer, &cloud.nodes[1]];
    let provider = ProviderBalancer::start(&cloud, forwarding, &targets);
    let (client, service) = (&cloud.client.namespace, provider.address());
    let toml = recipe(heading);
    let mut balancers = targets.map(|target| start_balancer(&cloud, target, &toml));

    let elections: [&[usize]; 2] = [&[3], &[2, 1]];
    for ((target, balancer), leaders) in targets.into_iter().zip(&mut balancers).zip(elections) {
        provider.select(target);
        let wait_until_healthy = || wait_until(WAIT_TIMEOUT, || provider.is_healthy(target));
        assert!(wait_until_healthy(), "{}", balancer.output());
        database.wait_until_known(balancer);
        let connection = client.enter(|| ServerConnection::connect(any_source(), service));
        let connection = connection.unwrap();
        assert_eq!(connection.server, database.leader as u64);
        let seen_client = match forwarding {
            Forwarding::Proxy => format!("{}:", cloud.provider.address),
            _ => connection.client(),
        };
        let flows = balancer.flows().unwrap().flows;
        let is_seen = flows
            .iter()
            .any(|flow| flow.client.starts_with(&seen_client));
        assert!(is_seen, "{seen_client} is not in {flows:?}");

        for &leader in leaders {
            let stays_healthy = || assert!(wait_until_healthy());
            database.check_election(leader, balancer, (client, service), stays_healthy);
        }
        let problems = balancer.status().unwrap().problems;
        assert!(problems.is_empty(), "{problems:?}");
        assert!(balancer.terminate().unwrap().success());
        assert!(!provider.is_healthy(target));
    }
    assert_eq!(cloud.foreign_packets(), 0);
}

#[test]
fn lb_serves_behind_nat_of_the_destination() {
    privileged!();
    check_behind_provider(Forwarding::DestinationNat, "Address of the host");
}

/// Sends a request on a connection whose last request went from `lb` to the server within one host.
/// The gateway has not seen these bytes, so its firewall expects older sequence numbers. Then exempts
/// this one connection from the firewall, and checks that it continues.
fn check_return_to_the_gateway(
    cloud: &Cloud,
    balancer: &Balancer,
    connection: &mut ServerConnection,
) {
    let flows = balancer.flows().unwrap().flows;
    let flow = flows.iter().find(|flow| flow.client == connection.client());
    let source = flow.unwrap().snat.parse().unwrap();
    thread::scope(|scope| {
        let request = scope.spawn(|| connection.ping());
        let is_decided = || request.is_finished() || cloud.has_dropped(source);
        assert!(wait_until(WAIT_TIMEOUT, is_decided));
        let fault = "a firewall drops a connection after the VIP has been on its server's host";
        expect_failure(fault, || match cloud.has_dropped(source) {
            true => Err("the gateway drops the request"),
            false => Ok(()),
        });
        cloud.exempt(source);
        assert_eq!(join_result(request.join()), Ok(()));
    });
}

/// Moves the VIP between the three database hosts, as keepalived and its script would. The leader is
/// on the first host.
fn check_moves_of_the_vip(has_source_check: bool) {
    let cloud = Cloud::new();
    let mut database = Database::start(&cloud);
    let key = write_key(&cloud.lab, "peers.key", "0123456789abcdef");
    let toml = recipe("keepalived moves the address");
    let toml = toml.replace("/etc/lb/peers.key", key.to_str().unwrap());
    let hosts = cloud.nodes.each_ref();
    let mut balancers = hosts.map(|host| start_balancer(&cloud, host, &toml));
    for (host, balancer) in hosts.iter().zip(&mut balancers) {
        database.wait_until_known(balancer);
        if !has_source_check {
            cloud.allow_source(host, cloud.client.address);
            cloud.allow_source(host, Family::V4.vip());
        }
    }
    let vip = Family::V4.vip();
    let (client, service) = (&cloud.client.namespace, SocketAddr::new(vip, PORT));

    let mut connections: Vec<ServerConnection> = Vec::new();
    let mut previous: Option<&Machine> = None;
    for (index, previous_fails) in [(1, false), (0, false), (2, false), (1, true)] {
        let (host, balancer) = (hosts[index], &balancers[index]);
        let has_all = wait_until(WAIT_TIMEOUT, || {
            let flows = balancer.flows().unwrap().flows;
            let mut clients = connections.iter().map(ServerConnection::client);
            clients.all(|client| flows.iter().any(|flow| flow.client == client))
        });
        assert!(has_all, "{}", balancer.lb(&["status"]).unwrap());
        if let Some(previous) = previous {
            if previous_fails {
                cloud.unplug(previous);
            }
            ip(
                &previous.namespace,
                &format!("address delete {vip}/32 dev {NIC}"),
            );
            if has_source_check {
                cloud.forbid_source(previous, vip);
            }
        }
        ip(&host.namespace, &format!("address add {vip}/32 dev {NIC}"));
        cloud.allow_source(host, vip);
        cloud.route(vip, host);
        previous = Some(host);

        // Only the first connection is older than the VIP's stay on the server's host.
        if index == 2 {
            check_return_to_the_gateway(&cloud, balancer, &mut connections[0]);
        }
        for (number, connection) in connections.iter_mut().enumerate() {
            assert_eq!(
                connection.ping(),
                Ok(()),
                "host {index}, connection {number}"
            );
        }
        let opened = client.enter(|| ServerConnection::connect(any_source(), service));
        let opened = opened.unwrap_or_else(|error| panic!("host {index}: {error}"));
        // On the leader's host, the server sees the client's address, which the gateway does not
        // accept from another host.
        if index != 0 || !has_source_check {
            connections.push(opened);
        }
    }
    database.check_election(2, &mut balancers[1], (client, service), || {});
}

mod variants {
    use super::*;

    #[test]
    fn one_command_pauses_all_application_hosts() {
        privileged!();
        let cloud = Cloud::new();
        let database = Database::start(&cloud);
        let key = write_key(&cloud.lab, "peers.key", "0123456789abcdef");
        let peers = block("Pause all hosts").replace("/etc/lb/peers.key", key.to_str().unwrap());
        // The hosts of the nodes also stand for the application hosts.
        let toml = recipe("On each application host") + &peers.replace("10.87.0.2", "10.87.0.1");
        let hosts = cloud.nodes.each_ref();
        let mut balancers = hosts.map(|host| {
            ip(&host.namespace, "link add docker0 up type bridge");
            ip(&host.namespace, "address add 172.17.0.1/16 dev docker0");
            start_balancer(&cloud, host, &toml)
        });
        for balancer in &mut balancers {
            database.wait_until_known(balancer);
            wait_for_status(balancer, "the peers", |status| {
                status.peers.iter().filter(|peer| peer.connected).count() == 2
            });
        }
        let connect = || ServerConnection::connect(any_source(), "127.0.0.1:5000".parse().unwrap());
        let sessions = hosts.map(|host| host.namespace.enter(connect).unwrap());
        let status = || balancers[0].lb(&["status"]).unwrap();
        assert!(
            wait_until(WAIT_TIMEOUT, || !status().contains("warning")),
            "{}",
            status()
        );

        balancers[0]
            .lb(&["pause", SERVICE, "--drain", "--wait"])
            .unwrap();
        for mut session in sessions {
            session.ping().unwrap_err();
        }
        let waiting = hosts.map(|host| host.namespace.background(connect));
        for balancer in &mut balancers {
            wait_for_status(balancer, "a waiting client", |status| status.waiting() == 1);
        }
        balancers[0].lb(&["resume", SERVICE]).unwrap();
        for client in waiting {
            assert_eq!(join_result(client.join()).unwrap().server, 1);
        }
    }

    #[test]
    fn lb_serves_behind_a_proxy() {
        privileged!();
        check_behind_provider(Forwarding::Proxy, "Address of the host");
    }

    #[test]
    fn lb_serves_behind_a_passthrough_balancer() {
        privileged!();
        let heading = "Address of the provider's balancer";
        check_behind_provider(Forwarding::Passthrough, heading);
    }

    #[test]
    fn connections_from_other_hosts_continue_when_the_provider_moves_the_vip() {
        privileged!();
        check_moves_of_the_vip(true);
    }

    #[test]
    fn all_connections_continue_without_the_source_check_of_the_provider() {
        privileged!();
        check_moves_of_the_vip(false);
    }

    #[test]
    fn lb_serves_behind_a_proxy_with_the_proxy_protocol() {
        privileged!();
        check_behind_provider(Forwarding::ProxyWithHeader, "PROXY protocol");
    }
}
