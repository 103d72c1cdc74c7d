//! Tests `lb pause` and `lb resume`.

use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::WRITE_SERVICE;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::connections::{Site, WAIT_TIMEOUT};

#[test]
fn clients_of_a_paused_service_wait_until_it_resumes() {
    privileged!();
    let mut site = Site::start(|_| {});
    let mut open = site.connect().unwrap();
    site.balancer
        .lb(&["pause", WRITE_SERVICE, "--timeout", "1m"])
        .unwrap();
    let status = site.lb_output(&["status"]);
    let warning = format!("warning: {WRITE_SERVICE} is paused for another ");
    assert!(
        status.lines().nth(1).unwrap().starts_with(&warning),
        "{status}"
    );
    let events = site.lb_output(&["events"]);
    assert!(events.contains(&format!("an operator paused {WRITE_SERVICE} for 1m")));
    assert!(site.balancer.trace("10.0.0.50", WRITE_SERVICE).is_ok());

    thread::scope(|scope| {
        let waiting = scope.spawn(|| site.connect());
        thread::sleep(Duration::from_millis(300));
        assert!(!waiting.is_finished(), "the connection must wait");
        open.ping().unwrap();
        site.balancer.lb(&["resume", WRITE_SERVICE]).unwrap();
        waiting.join().unwrap().unwrap().ping().unwrap();
    });
    open.ping().unwrap();

    // A restarted agent continues the pause, and resets no connection.
    site.balancer
        .lb(&["pause", WRITE_SERVICE, "--timeout", "4s"])
        .unwrap();
    let paused = Instant::now();
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok()));
    assert!(site.lb_output(&["status"]).contains(&warning));
    site.connect().unwrap().ping().unwrap();
    assert!(paused.elapsed() >= Duration::from_secs(4));
    open.ping().unwrap();
    let pauses_file = site.lab.run_directory().join("pauses.json");
    assert!(wait_until(WAIT_TIMEOUT, || !pauses_file.exists()));
}

#[test]
fn a_pause_with_a_drain_ends_open_connections() {
    privileged!();
    let site = Site::start(|_| {});
    let mut open = site.connect().unwrap();
    let begun = Instant::now();
    site.balancer
        .lb(&[
            "pause",
            WRITE_SERVICE,
            "--timeout",
            "2s",
            "--drain",
            "--wait",
        ])
        .unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(1));
    assert!(wait_until(WAIT_TIMEOUT, || open.ping().is_err()));
    site.connect().unwrap().ping().unwrap();
}
