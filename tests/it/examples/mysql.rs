//! The example `examples/mysql`: asynchronous replication with MySQL and with MariaDB.

use std::fs;
use std::net::SocketAddr;

use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use super::dialect::SessionEnd;
use super::failover::{READ, WRITE};
use super::servers::{NodeFailure, directory_of, target_nodes};
use super::sql::{Database, WAIT_TIMEOUT, retry, sleeping_session};
use super::sql_init::Cluster;
use super::sql_site::Site;

/// The statements from the example's README.
const PROMOTE: &str = "STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF";

#[test]
fn writes_follow_the_writable_mysql_server() {
    privileged!();
    check_failover(Database::Mysql);
}

#[test]
fn writes_follow_the_writable_mariadb_server() {
    privileged!();
    check_failover(Database::Mariadb);
}

fn check_failover(database: Database) {
    let example = directory_of("mysql");
    let readme = fs::read_to_string(example.join("README.md")).unwrap();
    assert!(readme.contains(PROMOTE));
    let Some(mut site) = Site::start(database, 2, |_| Ok(())) else {
        return;
    };
    site.restart_lb(&fs::read_to_string(example.join("lb.toml")).unwrap());
    let [write, read] = [3306, 3307].map(|port| SocketAddr::from((address::VIP, port)));
    expect_targets(&mut site, &[1], &[2]);

    for thread in ["SQL_THREAD", "IO_THREAD"] {
        site.administer(2, &format!("STOP REPLICA {thread}"));
        expect_targets(&mut site, &[1], &[1]);
        site.administer(2, "START REPLICA");
        expect_targets(&mut site, &[1], &[2]);
    }
    // Without a term, nothing shows which of two writable servers is the primary.
    site.administer(2, "SET GLOBAL read_only = OFF");
    site.wait_for("no writes", |status| status.targets(WRITE).is_empty());
    site.administer(2, "SET GLOBAL read_only = ON");
    expect_targets(&mut site, &[1], &[2]);

    let expect_copy = |site: &Site, key, id| {
        let is_copied = || database.read(read, key).is_ok_and(|row| row == (id, true));
        let is_copied = site.in_client(|| wait_until(WAIT_TIMEOUT, is_copied));
        assert!(is_copied, "{}", site.logs());
    };
    assert_eq!(
        site.in_client(|| database.write(write, "before")).unwrap(),
        1
    );
    expect_copy(&site, "before", 2);
    let session = sleeping_session(&site.lab, database, write);
    let failed = site.servers.fail_node(&site.lab, 1, NodeFailure::Power);
    failed.unwrap();
    assert_eq!(session.wait_for_end(WAIT_TIMEOUT), SessionEnd::Closed);
    expect_targets(&mut site, &[], &[2]);
    site.administer(2, PROMOTE);
    let writer = site.in_client(|| retry(|| database.write(write, "after")));
    assert_eq!(writer.unwrap(), 2);

    // The old primary is read-only, but does not replicate.
    site.servers.start_node(&site.lab, 1).unwrap();
    let status = site.wait_for("the old primary", |status| {
        let mut servers = status.pools[0].servers.iter();
        servers.all(|server| server.state == "UP")
    });
    assert_eq!(target_nodes(&status, WRITE), [2]);
    assert_eq!(target_nodes(&status, READ), [2]);
    let failed = site.servers.fail_node(&site.lab, 1, NodeFailure::Kill);
    failed.unwrap();
    site.servers.start_replica(&site.lab, 1, 2).unwrap();
    expect_targets(&mut site, &[2], &[1]);
    expect_copy(&site, "after", 1);

    let cluster = Cluster {
        lab: &site.lab,
        database,
        system: "mysql",
        primary: 2,
        readers: &[1],
    };
    cluster.check_init(&mut site.balancer);
}

fn expect_targets(site: &mut Site, writers: &[usize], readers: &[usize]) {
    site.wait_for(
        &format!("writes to {writers:?}, reads from {readers:?}"),
        |status| target_nodes(status, WRITE) == writers && target_nodes(status, READ) == readers,
    );
}
