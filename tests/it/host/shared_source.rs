//! A host that sends from the VIP, which is the source address of `lb`, too.

use std::net::SocketAddr;

use lb_tests::cluster::API_PORT;
use lb_tests::lab::address::{Family, VIP};
use lb_tests::lab::{NIC, firewall};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, ip};

const NOTE: &str = "clients only get the source ports 61000-65535";

/// Lets a client use the port of one of the host's own connections.
fn expect_separate_ports(send_from_vip: impl Fn(&mut Site, SocketAddr)) {
    const PORT: u16 = 40_000;
    // These are the defaults of a pair.
    let mut site = Site::start(|configuration| {
        configuration.top = format!("snat = {{ address = '{VIP}', ports = '32768-65535' }}");
    });
    let server = SocketAddr::new(site.lab.node_address(Family::V4, 1), API_PORT);
    let is_noted = |site: &Site| site.lb_output(&["status"]).contains(NOTE);
    let mut earlier = site.connect_from(PORT + 1).unwrap();
    assert!(!is_noted(&site));
    send_from_vip(&mut site, server);
    assert!(wait_until(WAIT_TIMEOUT, || is_noted(&site)));

    let from = SocketAddr::new(Family::V4.unspecified(), PORT);
    let own = site.lab.balancer().enter(|| Echo::connect(from, server));
    let mut own = own.unwrap();
    own.ping().unwrap();
    let mut client = site.connect_from(PORT).unwrap();
    for session in [&mut client, &mut own, &mut earlier] {
        session.ping().unwrap();
    }
    assert_eq!(site.balancer.status().unwrap().proxied, 0);
}

#[test]
fn clients_avoid_the_ports_of_a_host_whose_route_prefers_the_vip() {
    privileged!();
    expect_separate_ports(|site, server| {
        let route = format!("route add {} dev {NIC} src {VIP}", server.ip());
        ip(site.lab.balancer(), &route);
    });
}

mod variants {
    use super::*;

    #[test]
    fn clients_avoid_the_ports_of_a_host_with_snat_to_the_vip() {
        privileged!();
        expect_separate_ports(|site, _| {
            let table = format!(
                "table ip own {{ chain out {{ type nat hook postrouting priority 100; \
                 oifname {NIC} snat to {VIP}; }}; }}"
            );
            firewall::load(site.lab.balancer(), &table).unwrap();
            // On a busy host, an agent can take minutes to read the firewall again.
            site.restart();
        });
    }
}
