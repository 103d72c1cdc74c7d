//! Tests direct server return (DSR): the servers have the VIP and answer clients directly.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use lb_tests::balancer::{Hook, READ_SERVICE};
use lb_tests::fake::{Server, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Namespace, Spec};
use lb_tests::traffic::bulk;

use crate::fixture::{Site, WAIT_TIMEOUT, test_each_hook_and_family};

/// Starts a server on the VIP. The channel receives the address of each client.
fn serve(node: &Namespace, vip: SocketAddr) -> (Server, mpsc::Receiver<SocketAddr>) {
    let (sender, client_addresses) = mpsc::channel();
    let server = Server::start(node, vip, move |stream| {
        let _ = sender.send(stream.peer_addr()?);
        echo(stream)
    });
    (server.unwrap(), client_addresses)
}

test_each_hook_and_family!(
    with_dsr_the_server_sees_the_client_and_answers_directly,
    check_connection
);

fn check_connection(hook: Hook, family: Family, what: &str) {
    let lab = Lab::new(&Spec::for_test(2)).unwrap();
    let vip = family.read();
    let mut servers = Vec::new();
    for id in [1, 2] {
        lab.add_vips_to_loopback(id).unwrap();
        servers.push(serve(lab.node(id), vip));
    }
    let site = Site::builder()
        .lab(lab)
        .hook(hook)
        .family(family)
        .reads_from_all()
        .start_with(|configuration| {
            configuration.read_service = "mode = \"dsr\"\nalgorithm = \"round-robin\"".to_owned();
        });
    for seed in 0..4 {
        bulk::echo(site.client(), vip, 500_000, seed).unwrap();
    }
    for (_, client_addresses) in &servers {
        for _ in 0..2 {
            let peer = client_addresses.recv_timeout(WAIT_TIMEOUT).unwrap();
            assert_eq!(peer.ip(), family.client(1), "{what}");
        }
        assert!(client_addresses.recv_timeout(Duration::ZERO).is_err());
    }
    let service_stats = site.balancer.stats().unwrap().service(READ_SERVICE);
    assert_eq!(
        (service_stats.connections, service_stats.refused),
        (4, 0),
        "{what}"
    );
    site.wait_until_all_closed();
}
