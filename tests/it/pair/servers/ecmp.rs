//! Tests `examples/bird-ecmp`: both balancers announce the VIP, and a router distributes
//! connections over them with ECMP.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, Namespace, Process, Spec, address};
use lb_tests::traffic::Failure;
use lb_tests::{binaries, privileged};

use crate::fixture::{ServerConnection, WAIT_TIMEOUT, ip};
use crate::pair::replication::open_connections;
use crate::pair::setup::{Clients, Pair, example, has_vip, replication_settings, wait};

const EXAMPLE: &str = "bird-ecmp";
/// MTU of the path to the clients, which are behind the router.
const MTU: u16 = 1400;
const ROUNDS: usize = 3;
/// With this number of connections, each balancer gets at least one (except once in 2^23 runs).
const CONNECTIONS: usize = 24;
/// The source addresses in the README of the example, and their network.
const SOURCES: [&str; 2] = ["10.87.1.1", "10.87.1.2"];
const SOURCE_NETWORK: &str = "10.87.1.0/24";

/// Two balancers that announce the VIP to a router.
struct EcmpPair {
    // The processes of `vip-while-ready.sh`, one per balancer. The fields are dropped in this
    // order, so the pair must be last.
    announcers: Vec<Process>,
    _daemons: Vec<Process>,
    pair: Pair,
}

impl EcmpPair {
    /// Starts the pair and waits until the router has a route through each balancer. Returns `None`
    /// if BIRD is not installed.
    fn start() -> Option<Self> {
        let spec = Spec::for_test(3).remote_host(MTU);
        let pair = Pair::start(EXAMPLE, spec.without_elections(), &["bird"])?;
        Some(Self::announce(pair, [None, None]))
    }

    /// Same as [`start`](Self::start), with the settings in the README for replicated connections.
    fn start_replicating() -> Option<Self> {
        let spec = Spec::for_test(3).remote_host(MTU);
        let settings = |lab: &Lab| replication_settings(lab, EXAMPLE);
        let pair = Pair::start_with(EXAMPLE, spec.without_elections(), &["bird"], settings)?;
        // In a data center, the router is the default gateway of the servers.
        for node in pair.lab.nodes() {
            let via = Family::V4.router().to_string();
            ip(node, &format!("route add {SOURCE_NETWORK} via {via}"));
        }
        for key in ["all", NIC] {
            let key = format!("ipv4/conf/{key}/send_redirects");
            pair.lab.router().set_sysctl(&key, "0").unwrap();
        }
        Some(Self::announce(pair, SOURCES.map(Some)))
    }

    /// Starts BIRD, and the scripts that announce the VIP and each balancer's source address.
    fn announce(pair: Pair, sources: [Option<&'static str>; 2]) -> Self {
        let router = pair.lab.router();
        router
            .set_sysctl("ipv4/fib_multipath_hash_policy", "1")
            .unwrap();
        let mut daemons = vec![start_bird(&pair, router, "router.conf")];
        for number in [1, 2] {
            daemons.push(start_bird(&pair, pair.namespace(number), "balancer.conf"));
        }
        let announcers = [1, 2].map(|number| start_announcer(&pair, number, sources[number - 1]));
        let ecmp = Self {
            announcers: announcers.into(),
            _daemons: daemons,
            pair,
        };
        ecmp.wait_for_routes(&[1, 2]);
        ecmp
    }

    /// Waits until the router uses exactly these balancers.
    fn wait_for_routes(&self, numbers: &[usize]) {
        let expected: BTreeSet<String> = numbers
            .iter()
            .map(|&number| Family::V4.nth_balancer(number).to_string())
            .collect();
        wait(&format!("routes through {expected:?}"), || {
            self.next_hops() == expected
        });
    }

    /// Returns the next hops of the router's route to the VIP.
    fn next_hops(&self) -> BTreeSet<String> {
        let vip = format!("{}/32", address::VIP);
        let mut command = Command::new("ip");
        command.args(["-n", self.pair.lab.router().name(), "route", "show", &vip]);
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let words: Vec<&str> = text.split_whitespace().collect();
        let pairs = words.windows(2).filter(|pair| pair[0] == "via");
        pairs.map(|pair| pair[1].to_owned()).collect()
    }

    /// Opens connections to the read service from behind the router.
    fn connections(&self) -> Vec<ServerConnection> {
        let from = SocketAddr::new(Family::V4.unspecified(), 0);
        let connection = || ServerConnection::connect(from, Family::V4.read()).unwrap();
        let client = self.pair.lab.remote();
        client.enter(|| (0..CONNECTIONS).map(|_| connection()).collect())
    }

    /// Waits until each balancer has all connections.
    fn wait_until_replicated(&mut self) {
        for balancer in &mut self.pair.balancers {
            let replicated = balancer.wait_for_status("replication", WAIT_TIMEOUT, |status| {
                let peer = status.peer.as_ref();
                open_connections(status) == CONNECTIONS as u64
                    && peer.is_some_and(|peer| peer.missing.is_empty())
            });
            replicated.unwrap();
        }
    }

    /// Returns the client addresses and ports of the connections through a balancer.
    fn clients_of(&self, number: usize) -> BTreeSet<String> {
        let flows = self.pair.balancers[number - 1].flows().unwrap();
        flows.flows.into_iter().map(|flow| flow.client).collect()
    }

    fn shut_down(mut self) {
        for announcer in &mut self.announcers {
            announcer.terminate(WAIT_TIMEOUT).unwrap();
        }
        self.pair.shut_down();
    }
}

/// Starts BIRD in `namespace` with a configuration file of the example.
fn start_bird(pair: &Pair, namespace: &Namespace, file: &str) -> Process {
    let path = |suffix: &str| {
        let name = format!("{}{suffix}", namespace.name());
        pair.lab.run_directory().join(name)
    };
    let mut command = Command::new("bird");
    command.arg("-f").arg("-c").arg(example(EXAMPLE, file));
    command.arg("-s").arg(path(".ctl"));
    command.arg("-P").arg(path(".pid"));
    namespace.spawn_server(command, &path("-bird.log")).unwrap()
}

/// Starts the example's script for balancer `number`.
fn start_announcer(pair: &Pair, number: usize, source: Option<&str>) -> Process {
    let mut command = Command::new(example(EXAMPLE, "vip-while-ready.sh"));
    command.args(source);
    let lb = binaries::find("lb").unwrap();
    let lb_directory = lb.parent().map(Path::to_path_buf);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = lb_directory.into_iter().chain(std::env::split_paths(&path));
    command.env("PATH", std::env::join_paths(directories).unwrap());
    command.env("LB_SOCKET", pair.balancers[number - 1].socket());
    let log = format!("vip-while-ready{number}.log");
    let log = pair.lab.run_directory().join(log);
    pair.namespace(number).spawn(command, &log).unwrap()
}

/// Returns the client addresses of the connections that still work, and checks that all other
/// connections were reset.
fn working_connections(connections: &mut [ServerConnection]) -> BTreeSet<String> {
    let mut survivors = BTreeSet::new();
    for connection in connections {
        match connection.ping() {
            Ok(()) => drop(survivors.insert(connection.client())),
            Err(failure) => assert_eq!(failure, Failure::Reset),
        }
    }
    survivors
}

#[test]
fn a_failed_balancer_only_loses_its_own_connections() {
    privileged!();
    let Some(ecmp) = EcmpPair::start() else {
        return;
    };
    let mut connections = ecmp.connections();
    let shares = [1, 2].map(|number| ecmp.clients_of(number));
    let all_clients: BTreeSet<String> = connections.iter().map(ServerConnection::client).collect();
    assert!(shares.iter().all(|share| !share.is_empty()), "{shares:?}");
    assert_eq!(shares[0].len() + shares[1].len(), all_clients.len());

    let unplugged_at = Instant::now();
    ecmp.pair.lab.unplug_balancer(1).unwrap();
    ecmp.wait_for_routes(&[2]);
    println!(
        "disconnected balancer: BFD, BGP and the route took {:?}",
        unplugged_at.elapsed()
    );
    assert_eq!(working_connections(&mut connections), shares[1]);

    // When a second next hop is added, some existing connections move to it: the router's kernel
    // selects the next hop by a hash of the ports and the number of next hops.
    let mut connections = ecmp.connections();
    ecmp.pair.lab.plug_balancer(1).unwrap();
    ecmp.wait_for_routes(&[1, 2]);
    let not_moved = working_connections(&mut connections).len();
    println!("a balancer returned: {not_moved} of {CONNECTIONS} connections were not moved");
    assert!(
        not_moved < CONNECTIONS,
        "no connection was moved to the new route"
    );
    ecmp.shut_down();
}

#[test]
fn open_connections_continue_when_the_router_moves_them() {
    privileged!();
    let Some(mut ecmp) = EcmpPair::start_replicating() else {
        return;
    };
    let mut connections = ecmp.connections();
    let changes = ecmp.pair.role_changes();
    let all_clients: BTreeSet<String> = connections.iter().map(ServerConnection::client).collect();
    let mut check = |ecmp: &EcmpPair, what: &str| {
        let working = working_connections(&mut connections);
        let lost = Vec::from_iter(all_clients.difference(&working));
        ecmp.pair.expect_none(&lost, changes, what);
    };
    ecmp.wait_until_replicated();

    let unplugged_at = Instant::now();
    ecmp.pair.lab.unplug_balancer(1).unwrap();
    ecmp.wait_for_routes(&[2]);
    check(&ecmp, "the first balancer has failed");
    println!(
        "all connections continue after {:?}",
        unplugged_at.elapsed()
    );

    // The returning balancer gets the client's packets of some connections, and the server's
    // packets of some other connections.
    ecmp.pair.lab.plug_balancer(1).unwrap();
    ecmp.wait_for_routes(&[1, 2]);
    check(&ecmp, "the first balancer is back");
    ecmp.wait_until_replicated();
    ecmp.pair.lab.unplug_balancer(2).unwrap();
    ecmp.wait_for_routes(&[1]);
    check(&ecmp, "the second balancer has failed");
    ecmp.pair.lab.plug_balancer(2).unwrap();
    ecmp.wait_for_routes(&[1, 2]);
    check(&ecmp, "the second balancer is back");
    ecmp.wait_until_replicated();

    // Both balancers notice the end of each connection, although routing is asymmetric.
    drop(connections);
    for balancer in &mut ecmp.pair.balancers {
        let ended = balancer.wait_for_status("no open connections", WAIT_TIMEOUT, |status| {
            open_connections(status) == 0
        });
        ended.unwrap();
    }
    ecmp.shut_down();
}

#[test]
fn stopping_the_announcement_before_lb_refuses_no_connection() {
    privileged!();
    let Some(mut ecmp) = EcmpPair::start() else {
        return;
    };
    let changes = ecmp.pair.role_changes();
    let client = ecmp.pair.lab.remote().clone();
    let clients = Clients::start(&client);
    ecmp.pair.wait_for_writes(&clients);

    // In a planned stop, the announcement is stopped first, and then `lb`.
    ecmp.announcers[0].terminate(WAIT_TIMEOUT).unwrap();
    ecmp.wait_for_routes(&[2]);
    assert!(ecmp.pair.balancer(1).terminate().unwrap().success());
    ecmp.pair.wait_for_writes(&clients);
    let reports = clients.stop();
    let failures = reports
        .frequent_writes
        .failures()
        .chain(reports.patient_writes.failures());
    let refusals = Vec::from_iter(failures.filter(|(_, failure)| **failure == Failure::Refused));
    ecmp.pair.expect_none(&refusals, changes, "a planned stop");

    // In an unplanned stop, only the agent stops. The script detects this and removes the VIP.
    ecmp.pair.balancer(1).start_process().unwrap();
    ecmp.announcers[0] = start_announcer(&ecmp.pair, 1, None);
    ecmp.wait_for_routes(&[1, 2]);
    assert!(ecmp.pair.balancer(2).terminate().unwrap().success());
    let took = wait("removal of the VIP", || !has_vip(ecmp.pair.namespace(2)));
    println!("lb stopped without notice: the VIP was removed after {took:?}");
    ecmp.wait_for_routes(&[1]);
    drop(ecmp.connections());
    ecmp.shut_down();
}

mod bench {
    use super::*;

    #[test]
    fn time_without_writes_after_a_balancer_with_ecmp_is_disconnected() {
        privileged!();
        let Some(ecmp) = EcmpPair::start() else {
            return;
        };
        let client = ecmp.pair.lab.remote().clone();
        for round in 0..ROUNDS {
            let number = 1 + round % 2;
            let clients = Clients::start(&client);
            ecmp.pair.wait_for_writes(&clients);
            let unplugged_at = Instant::now();
            ecmp.pair.lab.unplug_balancer(number).unwrap();
            ecmp.wait_for_routes(&[3 - number]);
            ecmp.pair.wait_for_writes(&clients);
            println!("BFD 3 × 50 ms: {}", clients.stop().outage(unplugged_at));
            ecmp.pair.lab.plug_balancer(number).unwrap();
            ecmp.wait_for_routes(&[1, 2]);
        }
        ecmp.shut_down();
    }
}
