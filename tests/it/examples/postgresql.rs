//! The example `examples/postgresql`: a primary and a standby without a cluster manager.

use std::net::SocketAddr;

use anyhow::Result;
use lb_tests::lab::address;
use lb_tests::privileged;

use super::haproxy_comparison::Comparison;
use super::patroni::{node_of, psql};

const WRITE: u16 = 5432;
const READ: u16 = 5433;

fn connected_node(target: SocketAddr) -> Result<usize> {
    // A standby rejects this statement.
    let write = "create table if not exists t (x int)";
    let statements = ["select inet_server_addr()", write];
    let count = if target.port() == WRITE { 2 } else { 1 };
    node_of(&psql(target, &statements[..count])?)
}

#[test]
fn the_newer_of_two_postgresql_primaries_gets_the_writes() {
    privileged!();
    let requirements = ["postgres", "psql", "user postgres"];
    let Some(mut site) = Comparison::start("postgresql", &requirements, 2, connected_node) else {
        return;
    };
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2]);
    site.restart_with_example(|_| {});
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2]);

    // Promote the standby while the old primary is still running. The old primary continues to
    // accept writes, which would be lost.
    let standby = (address::node(2), WRITE).into();
    let client = site.lab.client();
    client
        .enter(|| psql(standby, &["select pg_promote()"]))
        .unwrap();
    site.expect_nodes_through(address::VIP, WRITE, &[2]);
    site.expect_nodes_through(address::BALANCER, WRITE, &[1, 2]);
    site.expect_nodes_through(address::VIP, WRITE, &[2]);
}
