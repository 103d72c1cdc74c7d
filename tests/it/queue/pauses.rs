//! Tests `lb pause` and `lb resume`, also with a stepped clock and without space for their state.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::balancer::{DataPath, READ_SERVICE, WRITE_SERVICE};
use lb_tests::binaries;
use lb_tests::fake::ReportedRole;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT, test_each_data_path};

test_each_data_path!(
    clients_of_a_paused_service_wait_until_it_resumes,
    a_pause_with_a_drain_ends_open_connections,
    a_pause_with_a_command_ends_with_the_new_leader_or_after_lb_pause_is_killed,
    a_step_of_the_system_clock_ends_no_pause_and_no_drain,
    pauses_and_overrides_can_be_undone_if_no_file_can_be_created,
);

fn clients_of_a_paused_service_wait_until_it_resumes(path: DataPath) {
    let mut site = Site::on(path).restartable().start();
    let mut open = site.connect().unwrap();
    site.balancer
        .lb(&["pause", WRITE_SERVICE, "--timeout", "1m"])
        .unwrap();
    let status = site.lb_output(&["status"]);
    let warning = format!("warning: {WRITE_SERVICE} is paused for another ");
    let mut head = status.lines().take_while(|line| !line.is_empty());
    assert!(head.any(|line| line.starts_with(&warning)), "{status}");
    let events = site.lb_output(&["events"]);
    assert!(events.contains(&format!("an operator paused {WRITE_SERVICE} for 1m")));
    assert!(site.balancer.trace("10.0.0.50", WRITE_SERVICE).is_ok());

    thread::scope(|scope| {
        let waiting = scope.spawn(|| site.connect());
        site.wait_for_packets("queued", 1);
        assert!(!waiting.is_finished(), "the connection must wait");
        open.ping().unwrap();
        site.balancer.lb(&["resume", WRITE_SERVICE]).unwrap();
        waiting.join().unwrap().unwrap().ping().unwrap();
    });
    open.ping().unwrap();

    // A restarted agent continues the pause, and resets no connection.
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "10m"]);
    site.restart();
    assert!(is_paused(&site, WRITE_SERVICE));
    // It also ends a pause by itself.
    let paused = Instant::now();
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "4s"]);
    site.restart();
    site.connect().unwrap().ping().unwrap();
    assert!(paused.elapsed() >= Duration::from_secs(4));
    open.ping().unwrap();
    let pauses_file = site.lab.run_directory().join("pauses.json");
    assert!(wait_until(WAIT_TIMEOUT, || !pauses_file.exists()));
}

fn a_pause_with_a_drain_ends_open_connections(path: DataPath) {
    let site = Site::on(path).start();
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

fn a_pause_with_a_command_ends_with_the_new_leader_or_after_lb_pause_is_killed(path: DataPath) {
    let site = Site::on(path).start_with(|configuration| {
        // So the agent most likely still knows the old leader when the command ends.
        configuration.check = r#"interval = "2s", timeout = "2s", rise = 1, fall = 10"#.to_owned();
    });
    let mut lb = pause_until_end_of_input(&site, "1m");
    let service = site.family().write();
    let waiting = site.client().background(move || request_node_id(service));
    site.wait_for_packets("queued", 1);
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    // `wait` closes the input.
    assert!(lb.wait().unwrap().success());
    assert_eq!(waiting.join().unwrap(), Ok(2));
    assert!(!is_paused(&site, WRITE_SERVICE));

    let mut lb = pause_until_end_of_input(&site, "1s");
    let was_renewed = || site.lb_output(&["events"]).matches(" for 1s").count() > 4;
    assert!(wait_until(WAIT_TIMEOUT, was_renewed));
    lb.kill().unwrap();
    lb.wait().unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || !is_paused(
        &site,
        WRITE_SERVICE
    )));
}

/// Starts `lb pause` with a command that ends when its input is closed. Returns when the service is
/// paused.
fn pause_until_end_of_input(site: &Site, timeout: &str) -> Child {
    let mut command = Command::new(binaries::find("lb").unwrap());
    command.args(["pause", WRITE_SERVICE, "--timeout", timeout, "--", "cat"]);
    command.env("LB_SOCKET", site.balancer.socket());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut lb = command.spawn().unwrap();
    // The output is closed after this line, which must not prevent the resume.
    let line = BufReader::new(lb.stdout.take().unwrap()).lines().next();
    assert!(line.unwrap().unwrap().contains(": paused"));
    lb
}

fn is_paused(site: &Site, service: &str) -> bool {
    let status = site.lb_output(&["status"]);
    status.contains(&format!("{service} is paused for another "))
}

fn a_step_of_the_system_clock_ends_no_pause_and_no_drain(path: DataPath) {
    let mut site = Site::on(path).restartable().start();
    let mut open = site.connect().unwrap();
    site.lb_output(&["pause", READ_SERVICE, "--timeout", "10m"]);
    site.lb_output(&["drain", "kv/n1", "--deadline", "10m"]);
    // For the next agent, an earlier saved time is the same as a step ahead.
    for file in ["pauses.json", "overrides.json"] {
        let path = site.lab.run_directory().join(file);
        let saved = fs::read_to_string(&path).unwrap();
        let (before, after) = saved.split_once(r#""since_unix_ms": "#).unwrap();
        fs::write(
            path,
            format!(r#"{before}"since_unix_ms": 1{}"#, &after[2..]),
        )
        .unwrap();
    }
    site.restart();
    site.balancer
        .wait_for_status("the first checks", WAIT_TIMEOUT, |status| {
            status.pools[0].leader.is_some()
        })
        .unwrap();
    site.balancer.reload().unwrap();
    assert!(is_paused(&site, READ_SERVICE));
    open.ping().unwrap();
}

fn pauses_and_overrides_can_be_undone_if_no_file_can_be_created(path: DataPath) {
    let mut site = Site::on(path).restartable().start();
    for service in [WRITE_SERVICE, READ_SERVICE] {
        site.lb_output(&["pause", service, "--timeout", "10m"]);
    }
    for server in ["kv/n1", "kv/n2", "kv/n3"] {
        site.lb_output(&["set", server, "state", "maint"]);
    }
    let run_directory = site.lab.run_directory().to_owned();
    for file in ["pauses.json.new", "overrides.json.new"] {
        fs::create_dir(run_directory.join(file)).unwrap();
    }
    site.lb_output(&["resume", WRITE_SERVICE]);
    site.lb_output(&["clear", "kv/n1"]);
    site.restart();
    assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));
    assert!(is_paused(&site, READ_SERVICE) && !is_paused(&site, WRITE_SERVICE));

    // The old files cannot be overwritten either.
    for file in ["pauses.json", "overrides.json"] {
        fs::remove_file(run_directory.join(file)).unwrap();
        fs::create_dir(run_directory.join(file)).unwrap();
    }
    assert!(site.balancer.lb(&["drain", "kv/n1"]).is_err());
    assert!(site.balancer.lb(&["pause", WRITE_SERVICE]).is_err());
    site.lb_output(&["resume", READ_SERVICE]);
    site.lb_output(&["set", "kv/n2", "state", "ready"]);
    site.balancer
        .wait_for_status("n2 gets reads", WAIT_TIMEOUT, |status| {
            status.targets(READ_SERVICE) == ["n2"]
        })
        .unwrap();
    assert!(
        site.lb_output(&["events"])
            .contains("a restart may undo it")
    );
}
