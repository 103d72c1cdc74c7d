//! The example `examples/galera`: all nodes accept writes, but `lb` sends them to only one node.

use std::net::SocketAddr;

use lb_simulator::servers::{Role, System, Word};
use lb_tests::lab::address;
use lb_tests::privileged;

use super::haproxy_comparison::Comparison;
use super::models::expect_model;
use super::servers::NodeFailure;
use super::sql::Database::Mariadb;
use super::sql::{retry, sleeping_session};
use super::sql_init::Cluster;

const WRITE: u16 = 3306;
const READ: u16 = 3307;

#[test]
fn writes_stay_on_one_galera_node() {
    privileged!();
    let galera = ["rsync", "/usr/lib/galera/libgalera_smm.so"];
    let requirements = [Mariadb.requirements(), &galera].concat();
    let connected_node = |target| Mariadb.node_at(target);
    let Some(mut site) = Comparison::start("galera", &requirements, 3, connected_node) else {
        return;
    };
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes(WRITE, &[1]);
    site.restart_with_example(|_| {});
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes(WRITE, &[1]);

    let service = SocketAddr::from((address::VIP, WRITE));
    let write = |site: &Comparison, key| {
        let client = site.lab.client();
        client
            .enter(|| retry(|| Mariadb.write(service, key)))
            .unwrap()
    };
    assert_eq!(write(&site, "before"), 1);
    let session = sleeping_session(&site.lab, Mariadb, service);
    let failed = site.servers.fail_node(&site.lab, 1, NodeFailure::Power);
    failed.unwrap();
    session.expect_disconnect();
    assert_eq!(write(&site, "after"), 2);
    let read = site.lab.client().enter(|| Mariadb.read(service, "before"));
    assert_eq!(read.unwrap(), (2, true));
    site.expect_nodes(READ, &[2, 3]);
    site.expect_nodes(WRITE, &[2]);

    // HAProxy moves the writes back to the restarted node, and `lb` does not.
    site.servers.start_node(&site.lab, 1).unwrap();
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes_through(address::BALANCER, WRITE, &[1]);
    site.expect_nodes_through(address::VIP, WRITE, &[2]);

    let cluster = Cluster {
        lab: &site.lab,
        database: Mariadb,
        system: "galera",
        primary: 2,
        readers: &[1, 2, 3],
    };
    cluster.check_init(&mut site.balancer);

    // A node in a minority still accepts logins.
    site.restart_with_example(|_| {});
    site.expect_nodes_through(address::VIP, READ, &[1, 2, 3]);
    let mut model = Word::healthy(System::Galera, 1, 1, 1);
    expect_model(&site.lab, &site.balancer, model);
    site.lab.isolate(1).unwrap();
    site.expect_nodes_through(address::VIP, READ, &[2, 3]);
    assert_ne!(write(&site, "majority"), 1);
    (model.role, model.component) = (Role::None, 1);
    expect_model(&site.lab, &site.balancer, model);
}
