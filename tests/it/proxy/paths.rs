//! Tests the network paths that the kernel cannot serve by rewriting packets.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use lb_tests::fake::Server;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec, Tunnel};
use lb_tests::privileged;
use lb_tests::traffic::bulk;

use super::PROXY_MODE;
use crate::fixture::Site;

/// Port of all servers.
const SERVER_PORT: u16 = 7000;

/// Starts a site with a proxied service for each pair of an address for clients and an address of
/// a server. The services of the kernel exist, too.
fn site(lab: Lab, services: &[(SocketAddr, IpAddr)]) -> Site {
    let mut tables = String::new();
    for (number, &(listen, server)) in services.iter().enumerate() {
        let server = SocketAddr::new(server, SERVER_PORT);
        let _ = write!(
            tables,
            r#"
[pool.p{number}]
check = {{ type = "tcp", interval = "250ms", timeout = "2s", rise = 1, fall = 10 }}
server = [{{ name = "s", address = "{server}" }}]
[service.p{number}]
listen = "{listen}"
pool = "p{number}"
route = "any"
{PROXY_MODE}
"#
        );
    }
    let mut site = Site::builder()
        .lab(lab)
        .start_with(|configuration| configuration.read_service = tables);
    site.wait_for_status("waiting for the proxied services", |status| {
        status
            .services
            .iter()
            .all(|service| !service.targets.is_empty())
    });
    site
}

#[test]
fn clients_and_servers_can_be_behind_tunnels_without_ethernet_frames() {
    privileged!(Tun);
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let ip = |network, host| IpAddr::from([10, 88, network, host]);
    let to_client = [(lab.balancer(), ip(1, 1)), (lab.client(), ip(1, 2))];
    let to_server = [(lab.balancer(), ip(2, 1)), (lab.node(1), ip(2, 2))];
    let _tunnels = [("tun1", to_client), ("tun2", to_server)]
        .map(|(name, ends)| Tunnel::connect(name, ends).unwrap());
    let _server = Server::echo(lab.node(1), (ip(2, 2), SERVER_PORT)).unwrap();
    let listen = SocketAddr::new(ip(1, 1), 9000);
    let site = site(lab, &[(listen, ip(2, 2))]);
    bulk::echo(site.client(), listen, 1 << 20, 1).unwrap();
    assert_eq!(site.balancer.status().unwrap().problems, [""; 0]);
    site.connect().unwrap().ping().unwrap();
}

#[test]
fn servers_can_have_the_other_address_family_or_a_loopback_address() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let paths = [
        (Family::V4, lab.node(1), Family::V6.node(1)),
        (Family::V6, lab.node(1), Family::V4.node(1)),
        (Family::V4, lab.balancer(), Ipv4Addr::LOCALHOST.into()),
    ];
    let _servers =
        paths.map(|(_, host, address)| Server::echo(host, (address, SERVER_PORT)).unwrap());
    let services = paths.iter().zip(9000..);
    let services =
        services.map(|(&(family, _, server), port)| (SocketAddr::new(family.vip(), port), server));
    let services: Vec<_> = services.collect();
    let site = site(lab, &services);
    for (listen, server) in services {
        let outcome = bulk::echo(site.client(), listen, 100_000, 1);
        assert!(outcome.is_ok(), "{listen} to {server}: {outcome:?}");
    }
}
