//! The configuration file of the balancers, and the answers of DNS.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use lb_config::{Config, ResolvedAddresses};

use crate::checker::Service;
use crate::scenario::{Feature, Scenario};
use crate::servers::{self, Host, Servers, System};

pub const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 87, 1, 100));
pub const POOL: &str = "db";
pub const SECOND_POOL: &str = "other";
/// The service for the writes of the second pool.
pub const SECOND_LISTEN: SocketAddr = SocketAddr::new(VIP, 5002);

pub fn address(balancer: usize) -> IpAddr {
    [10, 87, 1, 1 + balancer as u8].into()
}

pub const fn listen(service: Service) -> SocketAddr {
    SocketAddr::new(VIP, 5000 + service as u16)
}

/// Returns the system of the second pool, which has another port than the first.
pub const fn second_system(first: System) -> System {
    match first {
        System::Patroni | System::Postgresql => System::Mysql,
        _ => System::Postgresql,
    }
}

/// Returns the text of the file. A Maglev table for the reads would take most of the time.
pub fn text(scenario: &Scenario, servers: &Servers, hosts: &[Host], edition: usize) -> String {
    let server = |(index, &host): (usize, &Host)| {
        let (number, address) = match scenario.has(Feature::Dns) {
            true => (index, format!("db{index}.example")),
            false => (host, servers::address(host).to_string()),
        };
        match (servers.nodes[host].is_backup, edition % 4) {
            (true, _) => format!("{{ name = 'site', address = '{address}', backup = true }}"),
            _ if index > 0 && scenario.has(Feature::Backups) => {
                format!("{{ name = 'db{number}', address = '{address}', backup = true }}")
            }
            (_, 1 | 2) => format!("{{ name = 'db{number}', address = '{address}' }}"),
            (_, _) => format!("'{address}'"),
        }
    };
    let list = Vec::from_iter(hosts.iter().enumerate().map(server)).join(", ");
    let (system, [write, read]) = (scenario.system, Service::BOTH.map(listen));
    let has_non_voter = scenario.has(Feature::NonVoter);
    let name = if has_non_voter {
        "rqlite"
    } else {
        system.word()
    };
    let mut text = format!(
        r#"interface = "eth0"
        vips = "external"
        [service]
        write = {{ listen = "{write}", pool = "{POOL}", route = "leader" }}
        read = {{ listen = "{read}", pool = "{POOL}", route = "replicas-first", algorithm = "round-robin" }}
        [pool.{POOL}]
        system = "{name}"
        server = [{list}]
        "#
    );
    if has_non_voter {
        text += "discover = false\n";
    }
    if scenario.has(Feature::Login) {
        text += "sessions.login.user = 'lb'\n";
    }
    if scenario.has(Feature::FollowerReads) {
        text += "role.follower_status = 503\n";
    }
    let built_in = lb_config::System::find(system.word()).expect("it is built in");
    if let Some(search) = built_in
        .init
        .members
        .as_ref()
        .filter(|_| scenario.has(Feature::Search))
    {
        text += &format!("[pool.{POOL}.discover]\n{}", search.to_discover());
    }
    if scenario.has(Feature::SecondPool) {
        let list = [1, 2, 3].map(|host| servers::address(host).to_string());
        let system = second_system(system);
        text += &format!(
            "[pool.{SECOND_POOL}]\nsystem = '{system}'\nserver = {list:?}
            [service.other]\nlisten = '{SECOND_LISTEN}'\npool = '{SECOND_POOL}'\nroute = 'leader'\n"
        );
    }
    if scenario.balancers > 1 {
        let balancers =
            Vec::from_iter((0..scenario.balancers).map(|index| address(index).to_string()));
        text += &format!("[peers]\nbalancers = {balancers:?}\nkey_file = '/etc/lb/peers.key'");
    }
    text
}

/// Returns the address of a host name, if the file names `hosts`.
pub fn look_up(name: &lb_config::Host, hosts: &[Host]) -> Option<SocketAddr> {
    let name = name.to_string();
    let (index, port) = name.strip_prefix("db")?.split_once(".example:")?;
    let host = *hosts.get(index.parse::<usize>().ok()?)?;
    Some(SocketAddr::new(servers::address(host), port.parse().ok()?))
}

/// Returns the configuration with the addresses of its host names.
pub fn resolve(mut config: Config, hosts: &[Host]) -> Config {
    for servers in config
        .pools
        .values_mut()
        .flat_map(|pool| &mut pool.host_servers)
    {
        let found = BTreeSet::from_iter(look_up(&servers.host, hosts));
        servers.addresses = ResolvedAddresses::default().update(&found);
    }
    config
}
