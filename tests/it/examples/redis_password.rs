//! The example `examples/redis-password`: Redis with Sentinel and a password.

use std::net::SocketAddr;

use anyhow::Result;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use super::haproxy_comparison::{Comparison, WAIT_TIMEOUT};
use super::redis::{Client, TIMEOUT, sentinels_are_ready};
use super::servers::NodeFailure;

const WRITE: u16 = 6379;
const READ: u16 = 6380;

fn connected_node(target: SocketAddr) -> Result<usize> {
    let mut client = Client::open(target, TIMEOUT)?;
    client.ask("AUTH change-me-1")?;
    if target.port() == WRITE {
        client.ask("SET color blue")?;
    }
    client.node()
}

#[test]
fn lb_and_haproxy_select_the_same_redis_servers() {
    privileged!();
    let requirements = ["redis-server", "redis-sentinel"];
    let Some(mut site) = Comparison::start("redis-password", &requirements, 3, connected_node)
    else {
        return;
    };
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2, 3]);
    site.restart_with_example(|_| {});
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2, 3]);
    let client = site.lab.client();
    let ready = wait_until(WAIT_TIMEOUT, || {
        client.enter(|| sentinels_are_ready().is_ok_and(|ready| ready))
    });
    assert!(ready, "{}", site.logs());
    site.servers
        .fail_node(&site.lab, 1, NodeFailure::Kill)
        .unwrap();
    // The Sentinels select the new primary. Both load balancers must use it.
    let new_primary = site.common_node(WRITE);
    // Of the nodes 2 and 3, the one that is not the new primary gets the reads.
    site.expect_nodes(READ, &[5 - new_primary]);
}
