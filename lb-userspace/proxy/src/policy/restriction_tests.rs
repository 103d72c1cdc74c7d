//! Adding a restriction or a server to a file never admits a client that was refused before.
//!
//! The engine writes the tables for random files, and the policy of both data paths judges the clients.

use std::collections::BTreeSet;
use std::time::Instant;

use fastrand::Rng;
use lb_config::{Clock, Config};
use lb_engine::balancer::Startup;
use lb_engine::layers::{HostNetwork, PodReports};

use super::*;

const SEEDS: u64 = 300;
/// The number of additions to each file.
const STEPS: usize = 5;

/// Addresses of one family. The first address of `host` is public.
struct Network {
    any: &'static str,
    host: [&'static str; 2],
    servers: &'static [&'static str],
    prefixes: &'static [&'static str],
    clients: &'static [&'static str],
}

const NETWORKS: [Network; 2] = [
    Network {
        any: "0.0.0.0",
        host: ["203.0.113.1", "10.0.0.5"],
        servers: &[
            "10.0.0.11",
            "192.168.0.12",
            "198.51.100.13",
            "198.51.100.14",
        ],
        prefixes: &[
            "0.0.0.0/0",
            "0.0.0.0/1",
            "10.0.0.0/7",
            "10.0.0.0/8",
            "10.9.0.0/16",
            "10.9.0.14/32",
            "203.0.113.0/24",
            "203.0.113.9/32",
        ],
        clients: &[
            "10.9.0.14",
            "10.9.0.15",
            "10.1.0.1",
            "11.0.0.1",
            "127.0.0.1",
            "192.168.0.1",
            "203.0.113.9",
            "203.0.113.10",
            "198.18.0.1",
        ],
    },
    Network {
        any: "::",
        host: ["2001:db8::1", "fd00::5"],
        servers: &["fd00::11", "fd00::12", "2001:db8:1::13", "2001:db8:1::14"],
        prefixes: &[
            "::/0",
            "8000::/1",
            "fc00::/7",
            "fd00::/64",
            "fd00::9/128",
            "2001:db8::/64",
            "2001:db8::9/128",
        ],
        clients: &[
            "fd00::9",
            "fd00::a",
            "fd01::1",
            "::1",
            "2001:db8::9",
            "2001:db8::a",
            "2001:db8:2::1",
        ],
    },
];

/// The answers of DNS.
const NAMES: [(&str, &[&str]); 4] = [
    ("private.example", &["10.0.0.21:80", "[fd00::21]:80"]),
    (
        "public.example",
        &["198.51.100.22:80", "[2001:db8:1::22]:80"],
    ),
    ("mixed.example", &["10.0.0.23:80", "[2001:db8:1::23]:80"]),
    ("missing.example", &[]),
];

const POOLS: [&str; 4] = [
    "",
    "system = 'raft'",
    "system = 'galera'",
    "check.type = 'http'\nrole.leader = '/leader'",
];

const RESTRICTIONS: [&str; 6] = [
    "source.rate = 100",
    "source.connections = 10",
    "max_connections = 10",
    "on_full = 'drop'",
    "tls = { certificate = '/a', client_ca_file = '/b' }",
    "server_tls = true",
];

#[derive(Clone)]
struct File {
    network: &'static Network,
    pool: &'static str,
    listen: SocketAddr,
    mode: &'static str,
    servers: BTreeSet<String>,
    allow: BTreeSet<&'static str>,
    deny: BTreeSet<&'static str>,
    restrictions: BTreeSet<&'static str>,
}

fn pick<T: Copy>(random: &mut Rng, values: &[T]) -> T {
    values[random.usize(..values.len())]
}

fn at_port(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

impl File {
    fn new(random: &mut Rng) -> Self {
        let network = &NETWORKS[random.usize(..NETWORKS.len())];
        let listen = pick(random, &[network.any, network.any, network.host[0]]);
        let words = [&["private", "private", "all"], network.prefixes].concat();
        let count = pick(random, &[0, 0, 1, 2]);
        let mut file = Self {
            network,
            pool: pick(random, &POOLS),
            listen: at_port(listen, 5000),
            mode: pick(random, &["nat", "proxy", "http"]),
            servers: BTreeSet::new(),
            allow: (0..count).map(|_| pick(random, &words)).collect(),
            deny: BTreeSet::new(),
            restrictions: BTreeSet::new(),
        };
        file.add_server(random);
        file
    }

    fn add_server(&mut self, random: &mut Rng) {
        self.servers.insert(match random.bool() {
            true => at_port(pick(random, self.network.servers), 80).to_string(),
            false => format!("{}:80", pick(random, &NAMES).0),
        });
    }

    fn with_addition(&self, random: &mut Rng) -> Self {
        let mut file = self.clone();
        match random.u8(..3) {
            0 => file.add_server(random),
            1 => _ = file.deny.insert(pick(random, self.network.prefixes)),
            _ => _ = file.restrictions.insert(pick(random, &RESTRICTIONS)),
        }
        file
    }

    fn to_toml(&self) -> String {
        let Self {
            pool, listen, mode, ..
        } = self;
        let servers = Vec::from_iter(&self.servers);
        let mut text = format!(
            "[pool.p]\n{pool}\nserver = {servers:?}\n\
             [service.s]\npool = 'p'\nroute = 'any'\nlisten = '{listen}'\nmode = '{mode}'\n"
        );
        for (key, values) in [("allow", &self.allow), ("deny", &self.deny)] {
            if !values.is_empty() {
                text += &format!("{key} = {:?}\n", Vec::from_iter(values));
            }
        }
        text + &Vec::from_iter(self.restrictions.iter().copied()).join("\n")
    }
}

/// Returns the tables of a new agent.
fn install(file: Config, network: &Network) -> KernelTables {
    let clock = Clock {
        now: Instant::now(),
        unix_ms: 0,
        boot_id: 1,
        uptime_ms: 0,
    };
    let mut startup = Startup::new(file);
    let (mut resolved, _) = startup.host_names();
    for named in resolved
        .pools
        .values_mut()
        .flat_map(|it| &mut it.host_servers)
    {
        let mut names = NAMES.into_iter();
        let (_, found) = names
            .find(|(name, _)| named.host.to_string().starts_with(name))
            .unwrap();
        named.addresses = named
            .addresses
            .update(&found.iter().map(|it| it.parse().unwrap()).collect());
    }
    startup.set_servers(&resolved, &PodReports::new());
    let host = HostNetwork {
        interfaces: vec!["eth0".to_owned()],
        addresses: network.host.map(|it| it.parse().unwrap()).to_vec(),
    };
    startup.set_network(host, clock).unwrap();
    let empty = KernelTables {
        service_room: ServiceId::CAPACITY,
        ..KernelTables::default()
    };
    let mut balancer = startup.finish(empty, false, Vec::new(), clock);
    while balancer.next_action(clock).is_some() {}
    balancer.agent().installed().clone()
}

/// Returns those of the `clients` that can connect to the host's public address.
fn admit(file: Config, network: &Network, clients: &[&'static str]) -> BTreeSet<&'static str> {
    let policy = Arc::new(Policy::new(install(file, network), None));
    let listen = at_port(network.host[0], 5000);
    let is_admitted = |client: &&str| {
        let client = at_port(client, 40_000);
        let request = Addresses {
            client,
            source: client.ip(),
            listen,
            destination: listen,
        };
        let refusal = policy.admit_client(&request, false).err();
        assert!(refusal.iter().all(|it| it.reason == Reason::Denied));
        refusal.is_none()
    };
    clients.iter().copied().filter(is_admitted).collect()
}

#[test]
fn no_restriction_and_no_server_admits_a_refused_client() {
    let (mut compared, mut narrowed) = (0, 0);
    for seed in 0..SEEDS {
        let random = &mut Rng::with_seed(seed);
        let mut file = File::new(random);
        let network = file.network;
        let clients = [network.clients, &network.host].concat();
        let Ok(config) = Config::parse(&file.to_toml()) else {
            continue;
        };
        let mut admitted = admit(config, network, &clients);
        for _ in 0..STEPS {
            let next = file.with_addition(random);
            let text = next.to_toml();
            let Ok(config) = Config::parse(&text) else {
                continue;
            };
            let after = admit(config, network, &clients);
            assert!(
                after.is_subset(&admitted),
                "seed {seed}: {:?} are admitted after the change from\n{}\nto\n{text}",
                &after - &admitted,
                file.to_toml()
            );
            compared += 1;
            narrowed += u64::from(after != admitted);
            (file, admitted) = (next, after);
        }
    }
    // Otherwise, a change of the syntax could leave nothing to compare.
    assert!(
        compared > 2 * SEEDS && narrowed > SEEDS / 4,
        "{compared} {narrowed}"
    );
}

#[test]
fn a_printed_file_admits_the_same_remote_clients() {
    for seed in 0..SEEDS {
        let random = &mut Rng::with_seed(seed);
        let file = File::new(random)
            .with_addition(random)
            .with_addition(random);
        if let Ok(config) = Config::parse(&file.to_toml()) {
            let printed = Config::parse(&config.to_string()).unwrap();
            assert_eq!(printed.services["s"].rules, config.services["s"].rules);
            // `lb check --print` looks up the names first, which this test cannot do.
            if config.describe_assumed_private().is_none() {
                let admit = |config| admit(config, file.network, file.network.clients);
                assert_eq!(admit(printed), admit(config), "{}", file.to_toml());
            }
        }
    }
}
