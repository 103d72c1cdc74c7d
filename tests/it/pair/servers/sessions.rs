//! Tests that `psql` sessions continue when keepalived moves the VIP to the other balancer.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, Namespace, Spec, address};
use lb_tests::{privilege, privileged};

use super::keepalived::{PATIENT_FALL, PATIENT_INTERVAL, start_daemons};
use crate::examples::patroni::command_of;
use crate::examples::servers::Servers;
use crate::fixture::WAIT_TIMEOUT;
use crate::pair::setup::{example, has_vip, replication_settings, wait};

/// Ports of the example for writes and for reads.
const PORTS: [u16; 2] = [5432, 5433];
const SESSIONS: usize = 8;
/// Timeout for the first start of the servers, which create their database.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `psql`.
struct Session {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Session {
    fn start(client: &Namespace, target: SocketAddr) -> Self {
        // If `psql` hangs, `timeout` ends it, and `ask` returns an empty answer.
        let mut command = command_of(&["timeout", "100", "psql"], target);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = client.enter(|| command.spawn()).unwrap();
        Self {
            input: process.stdin.take().unwrap(),
            output: BufReader::new(process.stdout.take().unwrap()),
            process,
        }
    }

    /// Returns the first line of the answer to a statement.
    fn ask(&mut self, statement: &str) -> String {
        // If the write fails, `psql` has ended, and the answer is empty.
        let _ = writeln!(self.input, "{statement};");
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Errors are ignored, because `psql` may already have ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn psql_sessions_continue_when_the_active_balancer_fails() {
    privileged!();
    if !privilege::has_requirements(&["keepalived", "postgres", "psql", "user postgres"]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(2).balancers(2)).unwrap();
    let servers = Servers::start(&lab, "postgresql").unwrap();
    let toml = fs::read_to_string(example("postgresql", "lb.toml")).unwrap();
    let peers = replication_settings(&lab, "keepalived");
    let toml = format!("vips = \"external\"\n{toml}\n{peers}");
    let mut balancers = Balancer::on_each(&lab, &toml).unwrap();
    for balancer in &mut balancers {
        balancer.start_process().unwrap();
    }
    for balancer in &mut balancers {
        let serving = balancer.wait_for_status("all services", START_TIMEOUT, |status| {
            let mut services = status.services.iter();
            services.all(|service| !service.targets.is_empty())
        });
        serving.unwrap_or_else(|error| panic!("{error:#}\n{}", servers.logs()));
    }
    let _daemons = start_daemons(&lab, &balancers, PATIENT_INTERVAL, PATIENT_FALL);
    let has_vip = |index: usize| has_vip(&lab.balancers()[index]);
    wait("the VIP", || has_vip(0) != has_vip(1));
    let active = usize::from(has_vip(1));

    // Neither balancer lets a pause wait for a subscriber, which the deadline would reset.
    let mut subscriber = Session::start(lab.client(), (address::VIP, PORTS[0]).into());
    assert_eq!(
        subscriber.ask("grant pg_read_all_stats to lb; select 1 \\; listen jobs"),
        "1"
    );
    for balancer in &balancers {
        balancer
            .lb(&["pause", "write", "--drain", "--wait"])
            .unwrap();
        balancer.lb(&["resume", "write"]).unwrap();
    }
    assert_eq!(subscriber.ask("select 2"), "2");
    drop(subscriber);

    let mut sessions: Vec<Session> = PORTS
        .into_iter()
        .cycle()
        .take(SESSIONS)
        .map(|port| Session::start(lab.client(), (address::VIP, port).into()))
        .collect();
    for (number, session) in sessions.iter_mut().enumerate() {
        // Give each session its own name, to recognize it after the failover.
        let statement = format!("select set_config('application_name', 's{number}', false)");
        assert_eq!(session.ask(&statement), format!("s{number}"));
    }
    let replicated =
        balancers[active].wait_for_status("replicated sessions", WAIT_TIMEOUT, |status| {
            let peer = status.peer.as_ref();
            peer.is_some_and(|peer| peer.replicated == SESSIONS as u64)
        });
    replicated.unwrap();
    let unplugged_at = Instant::now();
    lab.unplug_balancer(active + 1).unwrap();
    for (number, session) in sessions.iter_mut().enumerate() {
        assert_eq!(session.ask("show application_name"), format!("s{number}"));
    }
    println!(
        "{SESSIONS} sessions of psql continue after {:?}",
        unplugged_at.elapsed()
    );
    assert!(has_vip(1 - active));
}
