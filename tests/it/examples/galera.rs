//! The example `examples/galera`: all nodes accept writes, but `lb` sends them to only one node.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::address;
use lb_tests::privileged;

use super::haproxy_comparison::Comparison;
use super::servers::NodeFailure;

const WRITE: u16 = 3306;
const READ: u16 = 3307;

fn connected_node(target: SocketAddr) -> Result<usize> {
    let mut client = Command::new("mariadb");
    client.args(["--no-defaults", "--user=app", "--password=change-me"]);
    client.args(["--connect-timeout=3", "--skip-column-names"]);
    client.arg(format!("--host={}", target.ip()));
    client.arg(format!("--port={}", target.port()));
    let output = client
        .args(["--execute", "select @@wsrep_node_name"])
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "mariadb: {stderr}");
    let name = String::from_utf8(output.stdout)?;
    let id = name.trim().strip_prefix('n');
    Ok(id.context("unknown node name")?.parse()?)
}

#[test]
fn writes_stay_on_one_galera_node() {
    privileged!();
    let requirements = [
        "mariadbd",
        "mariadb-install-db",
        "mariadb",
        "rsync",
        "/usr/lib/galera/libgalera_smm.so",
        "user mysql",
    ];
    let Some(mut site) = Comparison::start("galera", &requirements, 3, connected_node) else {
        return;
    };
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes(WRITE, &[1]);
    site.restart_with_example(|_| {});
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes(WRITE, &[1]);
    site.servers
        .fail_node(&site.lab, 1, NodeFailure::Kill)
        .unwrap();
    site.expect_nodes(READ, &[2, 3]);
    site.expect_nodes(WRITE, &[2]);
    // HAProxy moves the writes back to the restarted node, and `lb` does not.
    site.servers.start_node(&site.lab, 1).unwrap();
    site.expect_nodes(READ, &[1, 2, 3]);
    site.expect_nodes_through(address::BALANCER, WRITE, &[1]);
    site.expect_nodes_through(address::VIP, WRITE, &[2]);
}
