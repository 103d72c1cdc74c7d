//! The example `examples/mysql-group`: MySQL with Group Replication.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use lb_tests::lab::address;
use lb_tests::privileged;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::{Example, READ, WRITE};
use super::mysql::expect_lag;
use super::servers::{NodeFailure, target_nodes};
use super::sql::Database::Mysql;
use super::sql::{Session, sleeping_session};
use super::sql_init::Cluster;

struct Group;

impl Dialect for Group {
    const EXAMPLE: &'static str = "mysql-group";
    const REQUIREMENTS: &'static [&'static str] = Mysql.requirements();
    const PORT: u16 = Mysql.port();
    const SERVICES: [u16; 2] = [3306, 3307];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

    fn write(&self, target: SocketAddr, key: &str, _value: &str) -> Result<usize> {
        Mysql.write(target, key)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let (node, has_key) = Mysql.read(target, key)?;
        Ok((node, has_key.then(|| key.to_owned())))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut session = Session::open(Mysql, target)?;
        session.sleep()?;
        Ok(Box::new(move || session.wait_for_end(limit)))
    }
}

#[test]
fn writes_follow_the_primary_of_the_majority_of_a_mysql_group() {
    privileged!();
    let Some(mut example) = Example::start(Group, |_| {}) else {
        return;
    };
    expect_lag(&example.balancer);
    let failed_node = example.fail_primary(NodeFailure::Power);
    example.restart_as_replica(failed_node);

    // An isolated primary stays writable, and still calls itself an online primary.
    let isolated = example.write_until_success(Duration::ZERO);
    let service = (address::VIP, Group::SERVICES[0]).into();
    let session = sleeping_session(&example.lab, Mysql, service);
    example.lab.isolate(isolated).unwrap();
    let status = example.wait_for("the majority", |status| {
        let [writers, readers] = [WRITE, READ].map(|service| target_nodes(status, service));
        matches!((&writers[..], &readers[..]), (&[writer], &[reader])
            if writer != reader && writer != isolated && reader != isolated)
    });
    session.expect_disconnect();
    let own_view = "SELECT @@read_only, MEMBER_STATE, MEMBER_ROLE
        FROM performance_schema.replication_group_members WHERE MEMBER_ID = @@server_uuid";
    let own_view = Mysql.administer(&example.lab, isolated, own_view);
    assert_eq!(own_view.unwrap(), "0\tONLINE\tPRIMARY");
    let primary = example.write_until_success(Duration::ZERO);
    assert_eq!(target_nodes(&status, WRITE), [primary]);

    let cluster = Cluster {
        lab: &example.lab,
        database: Mysql,
        system: "mysql",
        primary,
        readers: &target_nodes(&status, READ),
    };
    cluster.check_init(&mut example.balancer);
}
