//! The event history: events and outage times are available after a restart of the agent.

use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::fake::ReportedRole;
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use serde_json::Value;

use crate::fixture::{Site, WAIT_TIMEOUT};

#[test]
fn the_event_history_survives_the_agent() {
    const OUTAGE: Duration = Duration::from_millis(300);
    privileged!();
    let mut site = Site::start(|_| {});
    site.balancer.lb(&["set", "kv/n3", "weight", "2"]).unwrap();
    let start = Instant::now();
    site.set_role(1, ReportedRole::replica(1));
    let events = |site: &Site| site.lb_output(&["events"]);
    let leader_lost =
        "WARN pool kv: n1 no longer leads, no new leader: it reports replica in term 1";
    let is_lost = wait_until(WAIT_TIMEOUT, || events(&site).contains(leader_lost));
    assert!(is_lost, "{}", events(&site));
    thread::sleep(OUTAGE);
    site.set_role(2, ReportedRole::leader(2));
    let leader_found = "INFO pool kv: n2 leads, term 2, after ";
    let is_found = wait_until(WAIT_TIMEOUT, || events(&site).contains(leader_found));
    assert!(is_found, "{}", events(&site));

    let events_file = site.lab.run_directory().join("events.json");
    let is_saved = || fs::read_to_string(&events_file).is_ok_and(|text| text.contains("n2 leads"));
    assert!(wait_until(WAIT_TIMEOUT, is_saved));
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok()));
    let history = events(&site);
    let expected = [
        "attached a new data path",
        "an operator changed kv/n3: weight 2",
        leader_lost,
        leader_found,
        "adopted the existing data path",
    ];
    let mut rest = &history[..];
    for line in expected {
        let (_, after) = rest.split_once(line).expect(&history);
        rest = after;
    }

    let status: Value = site.balancer.query("status").unwrap();
    let pool = &status["pools"][0];
    let without_leader_ms = pool["without_leader_ms"].as_u64().unwrap();
    let bounds = OUTAGE.as_millis()..=start.elapsed().as_millis();
    assert!(bounds.contains(&u128::from(without_leader_ms)), "{pool}");
    assert_eq!(pool["leader_changes"], 1);
}
