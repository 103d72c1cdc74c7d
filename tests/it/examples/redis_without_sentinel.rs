//! The example `examples/redis`: Redis with a password, and with a failover by hand.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lb_tests::privileged;

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::Example;
use super::redis::{Client, PASSWORD, PASSWORD_FILE, TIMEOUT};
use super::servers::NodeFailure;
use super::systems::install_for_lb;

struct Redis;

impl Dialect for Redis {
    const EXAMPLE: &'static str = "redis";
    const REQUIREMENTS: &'static [&'static str] = &["redis-server", "redis-cli"];
    const PORT: u16 = 6379;
    const SERVICES: [u16; 2] = [6379, 6380];
    // This command promotes a replica.
    const COMMAND: Option<&'static str> = Some("redis-cli -h 10.87.0.12");
    const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

    fn prepare(&self, directory: &Path, toml: &mut String) -> Result<()> {
        install_for_lb(directory, toml, PASSWORD_FILE, PASSWORD)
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

#[test]
fn writes_follow_a_redis_replica_that_the_operator_promotes() {
    privileged!();
    let Some(mut example) = Example::start(Redis, |_| {}) else {
        return;
    };
    example.expect_no_lag();
    let file = example.file_for_lb(PASSWORD_FILE);
    example.expect_detection("redis", &["--password-file", file.to_str().unwrap()], 3);
    example.fail_primary(NodeFailure::Power);
    example.finish();
}
