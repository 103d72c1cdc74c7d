//! Tests the connection log. It must have a line for each connection and must never delay a
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lb_tests::balancer::{READ_SERVICE, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::count_answers;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::{wait_for, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT};

/// More connections than the kernel's buffer, a pipe and the agent can store.
const MANY_CONNECTIONS: usize = 20_000;
const CLIENTS: usize = 8;

/// Returns the configuration line for the connection log.
pub fn log(connections: &str, output: &Path, format: &str) -> String {
    let output = output.display();
    format!(
        "log = {{ connections = \"{connections}\", output = \"{output}\", format = \"{format}\" }}"
    )
}

/// Starts a site that logs these connections as JSON. Also returns the path of the log.
fn site(connections: &str) -> (Site, PathBuf) {
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let path = lab.run_directory().join("connections.log");
    let site = Site::builder().lab(lab).start_with(|configuration| {
        configuration.top = log(connections, &path, "json");
    });
    (site, path)
}

/// Changes the log settings with a reload. The thread of the log applies them a moment later.
fn reload_with_log(site: &Site, log: String) {
    let mut configuration = site.configuration.clone();
    configuration.top = log;
    site.balancer.write(&configuration).unwrap();
    site.balancer.reload().unwrap();
}

/// Returns the complete lines of a log in JSON format.
fn lines(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let complete_lines = text.lines().filter(|line| line.ends_with('}'));
    complete_lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Returns the log line of the connection from the client port `port`.
fn line_of(path: &Path, port: u16) -> Value {
    let found = wait_for(WAIT_TIMEOUT, || {
        let mut all = lines(path).into_iter();
        all.find(|line| line["client_port"] == port)
    });
    found.unwrap_or_else(|| panic!("no log line for port {port}: {:?}", lines(path)))
}

/// Sends `bytes` bytes and reads them back.
fn exchange(echo: &Echo, bytes: usize) {
    let mut stream = echo.stream();
    let sent = vec![7; bytes];
    let mut received = vec![0; bytes];
    std::thread::scope(|scope| {
        scope.spawn(|| stream.write_all(&sent).unwrap());
        let mut stream = echo.stream();
        stream.read_exact(&mut received).unwrap();
    });
    stream.flush().unwrap();
    assert_eq!(sent, received);
}

#[test]
fn each_connection_has_a_log_line_with_its_result() {
    privileged!();
    const BYTES: usize = 3_000_001;
    let (mut site, path) = site("all");
    let closed = site.connect_from(30_001).unwrap();
    exchange(&closed, BYTES);
    drop(closed);
    let mut aborted = site.connect_from(30_002).unwrap();
    aborted.ping().unwrap();
    aborted.abort();
    let mut long_lived = site.connect_from(30_003).unwrap();
    long_lived.ping().unwrap();

    let line = line_of(&path, 30_001);
    assert_eq!(line["bytes_read"], BYTES, "{line}");
    assert_eq!(line["bytes_uploaded"], BYTES, "{line}");
    assert_eq!(line["frontend_name"], WRITE_SERVICE, "{line}");
    assert_eq!(line["server_name"], "n1", "{line}");
    assert_eq!(line["end"], "client_closed", "{line}");
    assert_eq!(line["termination_state"], "--", "{line}");
    let line = line_of(&path, 30_002);
    assert_eq!(
        (&line["end"], &line["bytes_read"]),
        (&"client_reset".into(), &1.into())
    );

    let reset = site.connect_from(30_005).unwrap();
    site.balancer.lb(&["reset", &reset.client()]).unwrap();
    let line = line_of(&path, 30_005);
    assert_eq!(line["end"], "operator_reset", "{line}");
    assert_eq!(line["termination_state"], "KD", "{line}");

    // Restart the agent, as for an upgrade: the byte counts are kept.
    site.balancer.kill().unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    long_lived.ping().unwrap();
    // The leader loses its role.
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    assert!(wait_until(WAIT_TIMEOUT, || long_lived.ping().is_err()));
    let line = line_of(&path, 30_003);
    assert_eq!(line["end"], "lost_lead", "{line}");
    assert!(line["bytes_uploaded"].as_u64() >= Some(2), "{line}");
    assert!(line["Tt"].as_u64() > Some(0), "{line}");

    site.wait_for_writer(Some(2));

    // There is no leader.
    site.set_role(2, ReportedRole::replica(2));
    site.wait_for_writer(None);
    assert_eq!(site.connect_from(30_004).unwrap_err(), Failure::Refused);
    let line = line_of(&path, 30_004);
    assert_eq!(line["end"], "no_target", "{line}");
    assert_eq!(line["server_name"], "<NOSRV>", "{line}");
}

#[test]
fn rotating_or_reconfiguring_the_log_loses_no_line_and_no_connection() {
    privileged!();
    let (mut site, path) = site("off");
    let mut open = site.connect_from(30_001).unwrap();
    open.ping().unwrap();
    let steady = SteadyLoad::start(site.client(), address::READ, 2);
    assert!(steady.wait_for_more(50, WAIT_TIMEOUT));
    assert!(!path.exists());
    reload_with_log(&site, log("all", &path, "json"));
    assert!(wait_until(WAIT_TIMEOUT, || !lines(&path).is_empty()));
    open.ping().unwrap();
    drop(open);
    // A connection that was opened before the log was enabled gets a line, too. The values that
    // were not recorded are null.
    let line = line_of(&path, 30_001);
    assert_eq!(line["end"], "client_closed");
    assert!(
        line["bytes_read"].is_null() && line["accept_date"].is_null(),
        "{line}"
    );

    let rotated: Vec<PathBuf> = (1..=3)
        .map(|n| path.with_extension(format!("{n}")))
        .collect();
    for (number, rotated) in rotated.iter().enumerate() {
        assert!(steady.wait_for_more(200, WAIT_TIMEOUT));
        fs::rename(&path, rotated).unwrap();
        if number == 1 {
            site.balancer.signal(Signal::HUP).unwrap();
        }
        assert!(wait_until(WAIT_TIMEOUT, || path.exists()));
    }
    let answers = steady.stop();
    assert_eq!(answers.failures, BTreeMap::new());
    // All log lines must be in one of the files.
    let files = || rotated.iter().chain([&path]).flat_map(|path| lines(path));
    let log_stats = || site.balancer.stats().unwrap().connection_log.unwrap();
    let all_written = wait_until(WAIT_TIMEOUT, || files().count() as u64 == log_stats().lines);
    assert!(all_written, "{} lines, {:?}", files().count(), log_stats());
    assert_eq!(log_stats().lost, 0);
    let ports = files().map(|line| line["client_port"].as_u64());
    let distinct_ports: BTreeSet<_> = ports.collect();
    assert!(distinct_ports.len() > 100);

    reload_with_log(&site, log("off", &path, "json"));
    let has_stopped = wait_until(WAIT_TIMEOUT, || {
        let before = fs::metadata(&path).unwrap().len();
        site.connect().unwrap().ping().unwrap();
        std::thread::sleep(Duration::from_millis(300));
        fs::metadata(&path).unwrap().len() == before
    });
    assert!(has_stopped);
}

mod endurance {
    use super::*;

    #[test]
    fn a_log_that_cannot_be_written_stops_no_connection_and_lost_lines_are_counted() {
        privileged!();
        let site = Site::start(|configuration| {
            configuration.top = log("all", Path::new("/dev/full"), "text")
        });
        let path = site.lab.run_directory().join("connections.log");
        let answers = count_answers(site.client(), address::READ, MANY_CONNECTIONS, CLIENTS);
        assert_eq!(answers.failures, BTreeMap::new());

        let log_stats = || site.balancer.stats().unwrap().connection_log.unwrap();
        let all_counted = wait_until(WAIT_TIMEOUT, || {
            log_stats().lines + log_stats().lost == MANY_CONNECTIONS as u64
        });
        assert!(all_counted, "{:?}", log_stats());
        assert!(log_stats().lost > 0);
        let status = || site.lb_output(&["status"]);
        let is_reported = wait_until(WAIT_TIMEOUT, || {
            status().contains("/dev/full: No space left")
        });
        assert!(is_reported, "{}", status());

        // When the log is writable again, the buffered lines are written to it.
        reload_with_log(&site, log("all", &path, "text"));
        let written = || {
            fs::read_to_string(&path)
                .unwrap_or_default()
                .lines()
                .count() as u64
        };
        assert!(
            wait_until(WAIT_TIMEOUT, || written() == log_stats().lines),
            "{} {:?}",
            written(),
            log_stats()
        );
        let text = fs::read_to_string(&path).unwrap();
        let line = text.lines().next().unwrap();
        assert!(line.contains(&format!(" {READ_SERVICE} kv/n")), "{line}");
        assert!(line.contains(" -- "), "{line}");
    }
}
