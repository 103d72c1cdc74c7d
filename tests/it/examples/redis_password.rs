//! The example `examples/redis-password`: Redis or Valkey with Sentinel and a password.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lb_tests::lab::address;
use lb_tests::wait::wait_until;
use lb_tests::{privilege, privileged};

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::haproxy_comparison::{Comparison, WAIT_TIMEOUT};
use super::redis::{Client, PASSWORD_FILE, TIMEOUT, sentinels_are_ready};
use super::servers::NodeFailure;
use super::systems::install_for_lb;

const WRITE: u16 = 6379;
const READ: u16 = 6380;
/// The password of the user `lb` in `redis.conf`.
const CHECK_PASSWORD: &str = "change-me-2";

/// The example with the programs `NAME-server` and `NAME-sentinel`.
struct WithAcl(&'static str);

impl Dialect for WithAcl {
    const EXAMPLE: &'static str = "redis-password";
    // The programs depend on the test.
    const REQUIREMENTS: &'static [&'static str] = &[];
    const PORT: u16 = 6379;
    const SERVICES: [u16; 2] = [WRITE, READ];
    const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

    fn prepare(&self, directory: &Path, toml: &mut String) -> Result<()> {
        let script = directory.join("node.sh");
        let text = fs::read_to_string(&script)?;
        fs::write(script, text.replace("redis-s", &format!("{}-s", self.0)))?;
        *toml = toml.replace("system = \"redis\"", &format!("system = \"{}\"", self.0));
        install_for_lb(directory, toml, PASSWORD_FILE, CHECK_PASSWORD)
    }

    fn is_ready(&self) -> Result<bool> {
        sentinels_are_ready()
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        Client::log_in(target, TIMEOUT)?.set(key, value)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        Client::log_in(target, TIMEOUT)?.get(key)
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        Client::log_in(target, limit)?.into_session()
    }
}

/// Changes the password for the checks, first on the servers and then in the file. Then fails the
/// primary: `lb` can only follow it with the new password.
fn change_password_and_fail_over(name: &'static str) {
    let programs = [format!("{name}-server"), format!("{name}-sentinel")];
    if !privilege::has_requirements(&[&programs[0], &programs[1]]) {
        return;
    }
    let mut example = Example::start(WithAcl(name), |_| {}).unwrap();
    let epoch = example.expect_term();
    example.expect_no_lag();
    let file = example.file_for_lb(PASSWORD_FILE);
    let options = ["--user", "lb", "--password-file", file.to_str().unwrap()];
    example.expect_detection("redis", &options, 3);

    let session = example.in_client(|_| Client::log_in((address::VIP, WRITE).into(), TIMEOUT));
    let mut session = session.unwrap();
    let primary = session.set("color", "blue").unwrap();
    for id in 1..=3 {
        let changed = example.in_client(|_| {
            let mut server = Client::log_in((address::node(id), WithAcl::PORT).into(), TIMEOUT)?;
            server.ask("ACL SETUSER lb resetpass >a-new-password")?;
            server.ask("CLIENT KILL USER lb")
        });
        changed.unwrap();
    }
    let rejections = |example: &Example<WithAcl>| {
        let status = example.balancer.lb(&["status"]).unwrap();
        let lines = status.lines().filter(|line| line.contains("L7AUTH"));
        lines.count()
    };
    let is_shown = wait_until(WithAcl::WAIT_TIMEOUT, || rejections(&example) >= 3);
    assert!(is_shown, "{}", example.logs());
    // A rejected password does not show that the primary has failed.
    assert_eq!(session.set("color", "green").unwrap(), primary);
    assert_eq!(example.write_until_success(Duration::ZERO), primary);
    fs::write(file, "a-new-password\n").unwrap();
    let is_accepted = wait_until(WithAcl::WAIT_TIMEOUT, || rejections(&example) == 0);
    assert!(is_accepted, "{}", example.logs());

    example.fail_primary(NodeFailure::Power);
    example.expect_term_after(epoch);
    example.finish();
}

#[test]
fn writes_follow_the_primary_of_redis_with_an_acl_user() {
    privileged!();
    change_password_and_fail_over("redis");
}

#[test]
fn writes_follow_the_primary_of_valkey_with_an_acl_user() {
    privileged!();
    change_password_and_fail_over("valkey");
}

fn connected_node(target: SocketAddr) -> Result<usize> {
    let mut client = Client::log_in(target, TIMEOUT)?;
    match target.port() {
        WRITE => client.set("color", "blue"),
        _ => client.node(),
    }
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
    let directory = site.servers.directory().to_owned();
    site.restart_with_example(|toml| {
        install_for_lb(&directory, toml, PASSWORD_FILE, CHECK_PASSWORD).unwrap();
    });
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
