//! Idle connections expire after `min_idle_timeout` only while their room is needed.

use std::thread;
use std::time::Duration;

use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT};

/// Starts `lb` with these keys. Checks that the connection number `count` causes a shortage of `limit`,
/// which ends an idle connection, but no busy one.
fn check(top: &str, service: &str, count: u16, limit: &str) {
    let site = Site::start(|configuration| {
        configuration.top = format!("path_check = false\n{top}");
        configuration.write_service = format!("min_idle_timeout = \"3s\"\n{service}");
    });
    let idle = site.connect_from(30_000).unwrap();
    let connect = |number| site.connect_from(30_000 + number).unwrap();
    let mut busy: Vec<Echo> = (1..count - 1).map(connect).collect();
    let has_expired = |busy: &mut [Echo]| {
        thread::sleep(Duration::from_millis(100));
        busy.iter_mut().for_each(|echo| echo.ping().unwrap());
        idle.stream().take_error().unwrap().is_some()
    };
    assert!(!(0..60).any(|_| has_expired(&mut busy)));
    busy.push(connect(count));
    assert!(wait_until(WAIT_TIMEOUT, || has_expired(&mut busy)));
    site.balancer.expect_log(limit);
}

#[test]
fn half_of_the_source_ports_are_a_shortage() {
    privileged!();
    check(r#"snat = { ports = "20000-20009" }"#, "", 5, "snat.ports");
}

mod variants {
    use super::*;

    #[test]
    fn half_of_the_table_is_a_shortage() {
        privileged!();
        check("limits = { connections = 16 }", "", 8, "limits.connections");
    }

    #[test]
    fn a_limit_that_is_nearly_reached_is_a_shortage() {
        privileged!();
        check("", "max_connections = 10", 9, "max_connections");
        check("", "source.connections = 4", 4, "source.connections");
        let total = "limits.max_connections";
        check(&format!("{total} = 4"), "", 4, total);
    }
}
