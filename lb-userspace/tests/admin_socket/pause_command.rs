//! Tests `lb pause SERVICE -- COMMAND`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use lb_api::{CheckStatus, DrainingStatus, Role, ServerState, Status};
use lb_config::Route;
use lb_shell::operator::admin::Query;
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::agent::{Agent, answer, status};
use crate::text;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSED: &str = "kv-write: paused, new connections wait\n";
const RESUMED: &str = "kv-write: resumed, n1 leads\n";
/// A command that prints a line, and ends when it reads a line.
const PROMPT: [&str; 3] = ["sh", "-c", "echo started; read line"];

/// An agent with a status that the test changes. It records the kinds of its requests.
struct RecordingAgent {
    agent: Agent,
    state: Arc<Mutex<(Status, Vec<&'static str>)>>,
}

impl RecordingAgent {
    fn start() -> Self {
        let state = Arc::new(Mutex::new((status(), Vec::new())));
        let shared = Arc::clone(&state);
        let agent = Agent::start_loop(|mut queries| async move {
            while let Some(query) = queries.recv().await {
                let (status, requests) = &mut *shared.lock().unwrap();
                requests.push(match &query {
                    Query::Pause(..) => "pause",
                    Query::Resume(..) => "resume",
                    _ => "status",
                });
                match query {
                    Query::Status(reply) => drop(reply.send(Ok(status.clone()))),
                    other => answer(other),
                }
            }
        });
        Self { agent, state }
    }

    fn change(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.state.lock().unwrap().0);
    }

    fn count(&self, kind: &str) -> usize {
        let requests = &self.state.lock().unwrap().1;
        requests.iter().filter(|request| **request == kind).count()
    }

    /// Waits for three more requests of this kind, and checks that the service has not resumed.
    fn expect_more(&self, kind: &str) {
        let (expected, started) = (self.count(kind) + 3, Instant::now());
        while self.count(kind) < expected {
            assert_eq!(self.count("resume"), 0, "resumed too early");
            assert!(started.elapsed() < WAIT_TIMEOUT, "no request: {kind}");
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn pause(&self, options: &[&str], command: &[&str]) -> Running {
        Running::start(&self.agent, options, command)
    }
}

/// A running `lb pause`.
struct Running {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Running {
    /// Returns when the service is paused.
    fn start(agent: &Agent, options: &[&str], command: &[&str]) -> Self {
        let mut env = Command::new("env");
        Self::start_with(env.stdin(Stdio::piped()), agent, options, command)
    }

    /// Like [`start`](Self::start), with a command line that ends with `env`.
    fn start_with(env: &mut Command, agent: &Agent, options: &[&str], command: &[&str]) -> Self {
        // A test runner in the background of a shell ignores SIGINT, and its children inherit that.
        let mut process = env
            .args(["--default-signal", env!("CARGO_BIN_EXE_lb")])
            .args(["pause", "kv-write"])
            .args((!options.contains(&"--settle")).then_some("--settle=0s"))
            .args([options, &["--"], command].concat())
            .env("LB_SOCKET", agent.socket())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut running = Self { process, output };
        running.expect(PAUSED);
        running
    }

    #[track_caller]
    fn expect(&mut self, expected: &str) {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        assert_eq!(line, expected);
    }

    fn end_prompt(&mut self) {
        writeln!(self.process.stdin.as_mut().unwrap()).unwrap();
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
    }

    /// Checks the last line of the output, the exit code and standard error.
    #[track_caller]
    fn finish(mut self, last_line: &str, code: i32, error: &str) {
        self.expect(last_line);
        let output = self.process.wait_with_output().unwrap();
        let result = (output.status.code(), text(&output.stderr).trim_end());
        assert_eq!(result, (Some(code), error));
    }
}

fn check_of_leader(status: &mut Status) -> &mut CheckStatus {
    status.pools[0].servers[0].check.as_mut().unwrap()
}

#[test]
fn the_pause_is_renewed_while_the_command_runs() {
    let agent = RecordingAgent::start();
    let mut lb = agent.pause(&["--timeout", "1s"], &PROMPT);
    lb.expect("started\n");
    agent.expect_more("pause");
    lb.end_prompt();
    lb.finish(RESUMED, 0, "");
    assert_eq!(agent.state.lock().unwrap().1.last(), Some(&"resume"));
}

#[test]
fn only_a_successful_check_that_began_after_the_command_ends_the_pause() {
    const HOUR_MS: u64 = 3_600_000;
    let unconfirmed: [fn(&mut Status); 5] = [
        |status| check_of_leader(status).ago_ms = HOUR_MS,
        |status| check_of_leader(status).took_ms = HOUR_MS,
        |status| check_of_leader(status).code = "L4CON".into(),
        |status| status.pools[0].servers[0].state = ServerState::Drain,
        |status| status.pools[0].leader = None,
    ];
    let agent = RecordingAgent::start();
    agent.change(unconfirmed[0]);
    let lb = agent.pause(&["--timeout", "10m"], &["true"]);
    for change in unconfirmed {
        agent.change(|current| {
            *current = status();
            change(current);
        });
        agent.expect_more("status");
    }
    agent.change(|current| *current = status());
    lb.finish(RESUMED, 0, "");
}

/// Makes n2 a healthy server that claims to lead.
fn promote_n2(status: &mut Status) {
    let servers = &mut status.pools[0].servers;
    (servers[1].state, servers[1].role) = (ServerState::Up, Role::Leader);
    servers[1].check = servers[0].check.clone();
}

const LONG_WAITS: [&str; 4] = ["--timeout", "10m", "--settle", "10m"];

#[test]
fn the_pause_outlasts_a_command_that_returns_before_the_switchover() {
    let agent = RecordingAgent::start();
    let lb = agent.pause(&LONG_WAITS, &["true"]);
    // The check of the old leader is recent enough after the third request.
    for _ in 0..3 {
        agent.expect_more("status");
    }
    agent.change(|status| {
        promote_n2(status);
        status.pools[0].leader = Some("n2".into());
    });
    lb.finish("kv-write: resumed, n2 leads\n", 0, "");
}

#[test]
fn only_a_switchover_resumes_before_the_end_of_its_command() {
    const MOVED: &str = "kv-write: resumed, n2 leads\n";
    let start = |options: &[&str]| {
        let agent = RecordingAgent::start();
        let mut lb = agent.pause(options, &PROMPT);
        lb.expect("started\n");
        agent.change(promote_n2);
        agent.expect_more("pause");
        agent.change(|status| status.pools[0].leader = Some("n2".into()));
        (agent, lb)
    };
    let (agent, mut lb) = start(&["--timeout=1s"]);
    agent.expect_more("pause");
    lb.end_prompt();
    lb.finish(MOVED, 0, "");

    let (agent, mut lb) = start(&["--timeout=1s", "--switchover"]);
    lb.expect(MOVED);
    lb.signal(Signal::SIGTERM);
    lb.finish("", 1, "lb: sh was ended by SIGTERM");
    assert_eq!(agent.count("resume"), 1);
}

#[test]
fn a_switchover_fails_without_another_leader() {
    let agent = RecordingAgent::start();
    let error = "lb: no switchover: n1 leads as before; check whether the cluster still works on \
                 it, because clients no longer wait";
    let lb = agent.pause(&["--switchover"], &["true"]);
    lb.finish("kv-write: resumed\n", 1, error);

    agent.change(|status| status.services[1].route = Route::Any);
    let arguments = ["pause", "kv-write", "--switchover", "--", "true"];
    let output = crate::lb(&agent.agent.socket(), &arguments);
    assert_eq!((output.status.code(), agent.count("pause")), (Some(1), 1));
}

#[test]
fn the_old_leader_is_not_confirmed_after_a_promotion() {
    let agent = RecordingAgent::start();
    let mut lb = agent.pause(&["--timeout", "1s"], &PROMPT);
    lb.expect("started\n");
    agent.change(promote_n2);
    lb.end_prompt();
    let error = "lb: kv-write has no confirmed server 1s after the command: n1 leads, but n2 has \
                 been promoted";
    lb.finish("kv-write: resumed\n", 1, error);
    // This claim is older than the next command.
    agent.pause(&[], &["true"]).finish(RESUMED, 0, "");
}

#[test]
fn a_command_may_leave_the_leader_unchanged() {
    let agent = RecordingAgent::start();
    let lb = agent.pause(&["--timeout", "1s", "--settle", "10m"], &["true"]);
    lb.finish(RESUMED, 0, "");

    // No switchover follows a failed command, or a restart of the leader.
    let lb = agent.pause(&LONG_WAITS, &["false"]);
    lb.finish(RESUMED, 1, "lb: false failed with exit code 1");
    let mut lb = agent.pause(&LONG_WAITS, &PROMPT);
    lb.expect("started\n");
    agent.change(|status| status.pools[0].servers[0].changes += 2);
    lb.end_prompt();
    lb.finish(RESUMED, 0, "");
}

#[test]
fn other_routes_wait_for_a_server_instead_of_the_leader() {
    let agent = RecordingAgent::start();
    agent.change(|status| status.services[1].route = Route::Replicas);
    let lb = agent.pause(&["--timeout", "10m"], &["true"]);
    agent.expect_more("status");
    agent.expect_more("status");
    agent.change(|status| {
        status.services[1].route = Route::Any;
        status.pools[0].leader = None;
    });
    lb.finish("kv-write: resumed, n1 is UP\n", 0, "");
}

#[test]
fn without_a_leader_the_service_resumes_after_the_timeout() {
    let agent = RecordingAgent::start();
    agent.change(|status| {
        status.pools[0].leader = None;
        status.pools[0].problem = Some("no server is UP".into());
    });
    let error = "lb: false failed with exit code 1; kv-write has no confirmed server 1s after the \
                 command: pool kv has no leader (no server is UP)";
    let lb = agent.pause(&["--timeout", "1s"], &["false"]);
    lb.finish("kv-write: resumed\n", 1, error);
    assert_eq!(agent.count("resume"), 1);
}

#[test]
fn the_service_resumes_if_the_command_fails_or_cannot_be_started() {
    let agent = RecordingAgent::start();
    let lb = agent.pause(&[], &["sh", "-c", "echo why >&2; exit 3"]);
    lb.finish(RESUMED, 1, "why\nlb: sh failed with exit code 3");
    let error = "lb: cannot start /no/program: No such file or directory (os error 2)";
    agent.pause(&[], &["/no/program"]).finish(RESUMED, 1, error);
    assert_eq!(agent.count("resume"), 2);
}

#[test]
fn a_signal_ends_the_command_and_the_service_resumes() {
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        let agent = RecordingAgent::start();
        let mut lb = agent.pause(&[], &["cat"]);
        lb.end_prompt();
        lb.expect("\n");
        lb.signal(signal);
        lb.finish(RESUMED, 1, &format!("lb: cat was ended by {signal}"));
        assert_eq!(agent.count("resume"), 1);
    }
}

#[test]
fn ctrl_c_on_a_terminal_ends_the_command_and_the_service_resumes() {
    let agent = Agent::start(answer);
    let terminal = openpty(None, None).unwrap();
    let mut keyboard = File::from(terminal.master);
    let mut session = Command::new("setsid");
    session.args(["--ctty", "env"]).stdin(terminal.slave);
    let mut lb = Running::start_with(&mut session, &agent, &[], &["cat"]);
    keyboard.write_all(b"started\n").unwrap();
    lb.expect("started\n");
    keyboard.write_all(b"\x03").unwrap();
    lb.finish(RESUMED, 1, "lb: cat was ended by SIGINT");
}

#[test]
fn a_signal_ends_the_wait_for_a_leader() {
    let agent = RecordingAgent::start();
    agent.change(|status| check_of_leader(status).code = "L4CON".into());
    let lb = agent.pause(&["--timeout", "10m"], &["true"]);
    agent.expect_more("status");
    lb.signal(Signal::SIGINT);
    let error = "lb: interrupted by SIGINT before kv-write had a confirmed server: the leader n1 \
                 has not passed a new check";
    lb.finish("kv-write: resumed\n", 1, error);
}

#[test]
fn the_command_does_not_start_after_its_pause_has_expired() {
    let agent = RecordingAgent::start();
    agent.change(|status| status.draining.push(draining_target()));
    let lb = agent.pause(&["--drain", "--timeout", "1s"], &["echo", "started"]);
    let error = "waiting for open connections: 1 not known to be idle\n\
                 lb: the pause has expired before its drain has ended; the command was not started";
    lb.finish("kv-write: resumed\n", 1, error);
}

fn draining_target() -> DrainingStatus {
    DrainingStatus {
        is_for_reads: false,
        id: 1,
        service: "kv-write".into(),
        server: "n1".into(),
        pool: None,
        address: "10.0.0.11:8081".parse().unwrap(),
        connections: 1,
        reset_in_ms: 500,
        sessions: Default::default(),
    }
}

#[test]
fn the_command_starts_after_the_drain() {
    let start = || {
        let agent = RecordingAgent::start();
        agent.change(|status| status.draining.push(draining_target()));
        let lb = agent.pause(&["--drain"], &["echo", "started"]);
        agent.expect_more("status");
        (agent, lb)
    };
    let (agent, mut lb) = start();
    agent.change(|status| status.draining.clear());
    lb.expect("started\n");
    lb.finish(RESUMED, 0, "");

    let (_agent, lb) = start();
    lb.signal(Signal::SIGTERM);
    let error = "lb: interrupted by SIGTERM; the command was not started";
    lb.finish("kv-write: resumed\n", 1, error);
}

#[test]
fn a_drain_is_only_implied_if_a_switchover_would_lose_writes() {
    for loses_writes in [false, true] {
        let agent = RecordingAgent::start();
        agent.change(|status| {
            status.pools[0].loses_writes_in_switchover = loses_writes;
            status.draining.push(draining_target());
        });
        let mut lb = agent.pause(&[], &["echo", "started"]);
        if loses_writes {
            agent.expect_more("status");
            lb.signal(Signal::SIGTERM);
            let error = "lb: interrupted by SIGTERM; the command was not started";
            lb.finish("kv-write: resumed\n", 1, error);
        } else {
            lb.expect("started\n");
            lb.finish(RESUMED, 0, "");
        }
    }
}

#[test]
fn the_command_does_not_run_without_a_pause() {
    let directory = Agent::start(answer).stop();
    let arguments = ["pause", "kv-write", "--", "echo", "started"];
    let output = crate::lb(&directory.path().join("lb.sock"), &arguments);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(3), ""));
}

#[test]
fn an_agent_that_cannot_resume_the_service_is_reported() {
    let agent = Agent::start(answer);
    let mut lb = Running::start(&agent, &["--timeout", "1s"], &PROMPT);
    lb.expect("started\n");
    let _directory = agent.stop();
    lb.end_prompt();
    let output = lb.process.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let error = "lb: cannot resume kv-write, so its pause ends by itself within 1s: no agent";
    assert!(text(&output.stderr).contains(error), "{output:?}");
}

#[test]
fn the_pause_lasts_until_the_other_balancers_have_found_the_leader() {
    let agent = RecordingAgent::start();
    agent.change(|status| {
        let mut report = lb_api::PeerReport::default();
        report.different_leaders.push(lb_api::Difference {
            name: "kv".to_owned(),
            here: Some("n1".to_owned()),
            there: None,
            since_ms: 0,
        });
        let mut peer = lb_api::PeerStatus::new([10, 0, 0, 9].into());
        peer.report = Some(report);
        status.peers.push(peer);
    });
    agent.pause(&["--local"], &["true"]).finish(RESUMED, 0, "");
    let warning = "lb: balancer 10.0.0.9 has not found this leader yet";
    agent.pause(&[], &["true"]).finish(RESUMED, 0, warning);
}
