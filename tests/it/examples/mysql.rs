//! The example `examples/mysql`: asynchronous replication with MySQL and with MariaDB.

use std::fs;
use std::net::SocketAddr;

use lb_simulator::servers::{Role, System, Word};
use lb_tests::balancer::Balancer;
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use serde_json::Value;

use super::failover::{READ, WRITE};
use super::models::expect_model;
use super::servers::{NodeFailure, directory_of, target_nodes};
use super::sql::{Database, WAIT_TIMEOUT, retry, sleeping_session};
use super::sql_init::Cluster;
use super::sql_site::Site;

const USER: &str = "lb@'10.87.0.10'";
/// The statements from the example's README.
const PROMOTE: &str = "STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF";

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
    let toml = fs::read_to_string(example.join("lb.toml")).unwrap();
    site.restart_lb(&toml);
    let [write, read] = [3306, 3307].map(|port| SocketAddr::from((address::VIP, port)));
    expect_targets(&mut site, &[1], &[2]);
    expect_lag(&site.balancer);
    let expect_like = |site: &Site, host, role, is_writable| {
        let model = Word {
            role,
            is_writable,
            ..Word::healthy(System::Mysql, host, 1, 1)
        };
        if database == Database::Mariadb {
            expect_model(&site.lab, &site.balancer, model);
        }
    };
    expect_like(&site, 1, Role::Leader, true);
    expect_like(&site, 2, Role::Replica, false);

    for thread in ["SQL_THREAD", "IO_THREAD"] {
        site.administer(2, &format!("STOP REPLICA {thread}"));
        expect_targets(&mut site, &[1], &[1]);
        site.administer(2, "START REPLICA");
        expect_targets(&mut site, &[1], &[2]);
    }
    let privilege = match database {
        Database::Mariadb => "REPLICA MONITOR ON *.*",
        Database::Mysql | Database::Postgresql => "REPLICATION CLIENT ON *.*",
    };
    // A global privilege only changes for new sessions.
    site.administer(
        2,
        &format!("SET sql_log_bin = 0; REVOKE {privilege} FROM {USER}"),
    );
    site.restart_lb(&toml);
    expect_in_status(&site, "privilege");
    expect_targets(&mut site, &[1], &[1]);
    site.administer(
        2,
        &format!("SET sql_log_bin = 0; GRANT {privilege} TO {USER}"),
    );
    site.restart_lb(&toml);
    expect_targets(&mut site, &[1], &[2]);

    if database == Database::Mysql {
        // A server that is only prepared for a group keeps its role.
        site.administer(
            1,
            "INSTALL PLUGIN group_replication SONAME 'group_replication.so';
            SET GLOBAL group_replication_group_name = 'aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa'",
        );
        site.restart_lb(&toml);
        expect_targets(&mut site, &[1], &[2]);
    }

    // A writable replica is no rival. If its replication stops, it only loses its readers.
    site.administer(2, "SET GLOBAL read_only = OFF");
    expect_like(&site, 2, Role::Replica, true);
    let is_explained = || {
        site.balancer
            .lb(&["explain", "10.87.0.12"])
            .unwrap()
            .contains("accepts writes, but still has a replication source")
    };
    assert!(wait_until(WAIT_TIMEOUT, is_explained), "{}", site.logs());
    expect_targets(&mut site, &[1], &[2]);
    site.administer(2, "STOP REPLICA");
    expect_targets(&mut site, &[1], &[1]);
    site.administer(2, "SET GLOBAL read_only = ON; START REPLICA");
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
    expect_targets(&mut site, &[], &[2]);
    site.administer(2, PROMOTE);
    session.expect_disconnect();
    let writer = site.in_client(|| retry(|| database.write(write, "after")));
    assert_eq!(writer.unwrap(), 2);

    // The old primary is read-only, but does not replicate.
    site.servers.start_node(&site.lab, 1).unwrap();
    expect_in_status(&site, "neither leader nor replica");
    expect_like(&site, 1, Role::None, false);
    let status = site.balancer.status().unwrap();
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

pub fn expect_targets(site: &mut Site, writers: &[usize], readers: &[usize]) {
    site.wait_for(
        &format!("writes to {writers:?}, reads from {readers:?}"),
        |status| target_nodes(status, WRITE) == writers && target_nodes(status, READ) == readers,
    );
}

fn expect_in_status(site: &Site, text: &str) {
    let has_text = || {
        site.balancer
            .lb(&["status"])
            .is_ok_and(|status| status.contains(text))
    };
    assert!(
        wait_until(WAIT_TIMEOUT, has_text),
        "no {text:?}\n{}",
        site.logs()
    );
}

/// Waits until `lb` knows the lag of a replica, which it needs for `max_lag`.
pub fn expect_lag(balancer: &Balancer) {
    let mut status = Value::Null;
    let is_known = wait_until(WAIT_TIMEOUT, || {
        status = balancer.query("status").unwrap();
        let mut servers = status["pools"][0]["servers"].as_array().unwrap().iter();
        servers.any(|server| server["role"] == "replica" && server["lag"].is_u64())
    });
    assert!(is_known, "{status}");
}

mod extended {
    use super::*;

    #[test]
    fn writes_follow_the_writable_mysql_server() {
        privileged!();
        check_failover(Database::Mysql);
    }
}
