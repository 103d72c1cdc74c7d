//! The example `examples/postgresql`: a primary and a standby without a cluster manager.

use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use lb_simulator::servers::{System, Word};
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use super::haproxy_comparison::Comparison;
use super::models::expect_model;
use super::servers::NodeFailure;
use super::sql::Database::Postgresql;
use super::sql::{WAIT_TIMEOUT, retry, sleeping_session};
use super::sql_init::Cluster;

const WRITE: u16 = 5432;
const READ: u16 = 5433;

fn connected_node(target: SocketAddr) -> Result<usize> {
    if target.port() == WRITE {
        Postgresql.write(target, "any")
    } else {
        Postgresql.node_at(target)
    }
}

#[test]
fn the_newer_of_two_postgresql_primaries_gets_the_writes() {
    privileged!();
    let requirements = Postgresql.requirements();
    let Some(mut site) = Comparison::start("postgresql", requirements, 2, connected_node) else {
        return;
    };
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2]);
    site.restart_with_example(|_| {});
    site.expect_nodes(WRITE, &[1]);
    site.expect_nodes(READ, &[2]);
    for host in [1, 2] {
        expect_model(
            &site.lab,
            &site.balancer,
            Word::healthy(System::Postgresql, host, 1, 1),
        );
    }
    check_lag(&site);
    check_connecting_receiver(&site);

    // Promote the standby while the old primary is still running. The old primary continues to
    // accept writes, which would be lost.
    let session = sleeping_session(&site.lab, Postgresql, (address::VIP, WRITE).into());
    promote(&site, 2);
    site.expect_nodes_through(address::VIP, WRITE, &[2]);
    session.expect_disconnect();
    site.expect_nodes_through(address::BALANCER, WRITE, &[1, 2]);
    site.expect_nodes_through(address::VIP, WRITE, &[2]);

    let Comparison { lab, servers, .. } = &mut site;
    servers.fail_node(lab, 1, NodeFailure::Kill).unwrap();
    fs::remove_dir_all(lab.data_directory().join("n1/data")).unwrap();
    servers.start_replica(lab, 1, 2).unwrap();
    site.expect_nodes_through(address::VIP, READ, &[1]);
    check_power_failure(&mut site);

    let Comparison { lab, servers, .. } = &mut site;
    fs::remove_dir_all(lab.data_directory().join("n2/data")).unwrap();
    servers.start_replica(lab, 2, 1).unwrap();
    site.expect_nodes_through(address::VIP, READ, &[2]);
    let cluster = Cluster {
        lab: &site.lab,
        database: Postgresql,
        system: "postgresql",
        primary: 1,
        readers: &[2],
    };
    cluster.check_init(&mut site.balancer);
}

/// Lets the standby, node 2, fall behind by more than one WAL file, and catch up again. Then delays it.
fn check_lag(site: &Comparison) {
    let run = |id, statements: &str| Postgresql.administer(&site.lab, id, statements).unwrap();
    run(2, "SELECT pg_wal_replay_pause();");
    run(
        1,
        &"DELETE FROM kv; INSERT INTO kv VALUES ('lag'); SELECT pg_switch_wal();".repeat(3),
    );
    site.expect_nodes_through(address::VIP, READ, &[1]);
    run(2, "SELECT pg_wal_replay_resume();");
    site.expect_nodes_through(address::VIP, READ, &[2]);
    for (delay, reader) in [("1h", 1), ("0", 2)] {
        run(
            2,
            &format!("ALTER SYSTEM SET recovery_min_apply_delay = '{delay}';"),
        );
        run(2, "SELECT pg_reload_conf();");
        site.expect_nodes_through(address::VIP, READ, &[reader]);
    }
}

/// PostgreSQL 19 lists a WAL receiver that does not reach its primary. For the user of the checks, a view
/// with that answer hides the real one, so the test also runs with older versions.
fn check_connecting_receiver(site: &Comparison) {
    let run = |statements: &str| Postgresql.administer(&site.lab, 1, statements).unwrap();
    run("CREATE SCHEMA newer; \
        CREATE VIEW newer.pg_stat_wal_receiver AS SELECT 'connecting' AS status, 1 AS received_tli; \
        GRANT USAGE ON SCHEMA newer TO lb; GRANT SELECT ON newer.pg_stat_wal_receiver TO lb;");
    for (setting, reader, message) in [
        (
            "SET search_path = newer, pg_catalog, public",
            1,
            "receives no data from the leader",
        ),
        ("RESET search_path", 2, "replicates again"),
    ] {
        // Unlike a setting of the role, this also applies to the open session of the checks.
        let change = format!("ALTER SYSTEM {setting};");
        for statement in [&change, "SELECT pg_reload_conf();"] {
            Postgresql.administer(&site.lab, 2, statement).unwrap();
        }
        site.balancer.expect_log(message);
        site.expect_nodes_through(address::VIP, READ, &[reader]);
    }
    run("DROP SCHEMA newer CASCADE;");
}

/// Turns off the primary, node 2, and promotes node 1.
fn check_power_failure(site: &mut Comparison) {
    let [write, read] = [WRITE, READ].map(|port| SocketAddr::from((address::VIP, port)));
    let session = sleeping_session(&site.lab, Postgresql, write);
    site.lab.client().enter(|| {
        assert_eq!(Postgresql.write(write, "before").unwrap(), 2);
        let is_copied = || matches!(Postgresql.read(read, "before"), Ok((1, true)));
        assert!(wait_until(WAIT_TIMEOUT, is_copied));
    });
    let failed = site.servers.fail_node(&site.lab, 2, NodeFailure::Power);
    failed.unwrap();
    promote(site, 1);
    site.lab.client().enter(|| {
        assert_eq!(retry(|| Postgresql.write(write, "after")).unwrap(), 1);
        assert_eq!(Postgresql.read(write, "before").unwrap(), (1, true));
    });
    session.expect_disconnect();
}

fn promote(site: &Comparison, id: usize) {
    let promoted = Postgresql.administer(&site.lab, id, "SELECT pg_promote();");
    assert_eq!(promoted.unwrap(), "t");
}
