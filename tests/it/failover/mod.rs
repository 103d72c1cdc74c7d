//! Failover tests: leaders are killed, stopped or disconnected while clients write and read. At the
//! end, the results of all clients must be consistent.

mod attacks;
mod blocked;
mod kills;
mod multipath;
mod no_server;
mod reads;
pub mod trial;

use std::process::Command;
use std::time::Duration;

use lb_tests::lab::Namespace;

/// Timeout for all waits. It is long enough for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `ip` in a namespace.
pub fn ip(namespace: &Namespace, arguments: &str) {
    let mut command = Command::new("ip");
    command.args(["-n", namespace.name()]);
    command.args(arguments.split(' '));
    let status = command.status().unwrap();
    assert!(status.success(), "ip {arguments}: {status}");
}
