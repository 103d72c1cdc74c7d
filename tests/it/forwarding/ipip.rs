//! Tests the mode `ipip`: the servers are behind a tunnel, have the VIP, and answer clients
//! directly.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};

use lb_tests::balancer::{Hook, READ_SERVICE};
use lb_tests::fake::{Server, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::firewall;
use lb_tests::traffic::bulk;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT, strict_lab, test_each_hook_and_family};
use crate::lab::path_mtu;

test_each_hook_and_family!(
    ipip_servers_are_reached_and_clients_learn_the_smaller_mtu,
    check_connection
);

fn check_connection(hook: Hook, family: Family, what: &str) {
    let lab = strict_lab(hook);
    let vip: SocketAddr = family.read();
    lab.add_vips_to_loopback(1).unwrap();
    let _program = lab.attach_decapsulation(1).unwrap();
    let client = family.client(1);
    let _server = Server::start(lab.node(1), vip, move |stream| {
        assert_eq!(stream.peer_addr()?.ip(), client);
        echo(stream)
    });
    let site = Site::builder()
        .lab(lab)
        .hook(hook)
        .family(family)
        .reads_from_all()
        .start_with(|configuration| {
            configuration.read_service = "mode = \"ipip\"".to_owned();
        });
    let outcome = bulk::echo(site.client(), vip, 1_000_000, 1);
    assert!(outcome.is_ok(), "{what}: {outcome:?}");
    // A full-sized packet and the tunnel header exceed the MTU, so the client must learn a smaller
    // path MTU.
    let header = match family {
        Family::V4 => 20,
        Family::V6 => 40,
    };
    let learned = wait_until(WAIT_TIMEOUT, || {
        path_mtu(site.client(), family.vip()) == Some(1500 - header)
    });
    let stats = site.balancer.stats().unwrap();
    assert!(learned, "{what}: {stats:?}");
    assert!(stats.packets("too_big") > 0, "{what}");
    let service = stats.service(READ_SERVICE);
    assert_eq!((service.connections, service.refused), (1, 0), "{what}");
    site.wait_until_all_closed();

    let ban = "table inet ban { chain input { type filter hook input priority -1; \
               tcp flags syn reject with tcp reset; }; }";
    firewall::load(site.lab.balancer(), ban).unwrap();
    let refused = site.client().enter(|| TcpStream::connect(vip)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{what}");
}
