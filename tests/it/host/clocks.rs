//! The agent in a time namespace, as in a container with a clock offset.

use std::process::Command;
use std::thread;
use std::time::Duration;

use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};

#[test]
fn with_a_clock_offset_only_idle_connections_expire() {
    privileged!();
    let mut site = Site::start(|configuration| {
        configuration.write_service = r#"idle_timeout = "2s""#.to_owned();
    });
    site.balancer.kill().unwrap();
    site.balancer.run_as_root("unshare needs CAP_SYS_ADMIN");
    let agent = site.balancer.command().unwrap();
    let mut command = Command::new("unshare");
    command.args(["--time", "--monotonic=3600", "--fork", "--kill-child"]);
    command.arg(agent.get_program()).args(agent.get_args());
    let _agent = site
        .lab
        .balancer()
        .spawn(command, site.balancer.log())
        .unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok()));

    let (mut busy, idle) = (site.connect().unwrap(), site.connect().unwrap());
    let has_expired = || {
        thread::sleep(Duration::from_millis(50));
        busy.ping().unwrap();
        idle.stream().take_error().unwrap().is_some()
    };
    assert!(wait_until(WAIT_TIMEOUT, has_expired));
    busy.ping().unwrap();
}
