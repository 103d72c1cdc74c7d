//! Tests `lb top` and the confirmation prompts of other commands in a terminal.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};

use lb_tests::fake::ReportedRole;
use lb_tests::privilege::has_requirements;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privileged};
use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::{Site, WAIT_TIMEOUT};

/// A terminal of 80 × 24 characters that runs one program. It is a tmux server that is stopped on
/// drop.
pub struct Terminal {
    socket: PathBuf,
}

impl Terminal {
    /// Runs `lb` with the subcommand `command` against the site's agent.
    fn run(site: &Site, command: &str) -> Self {
        let lb = binaries::find("lb").unwrap();
        let socket = site.balancer.socket();
        let program = format!(
            "{} {command} --socket {}; echo exit code $?; exec cat",
            lb.display(),
            socket.display()
        );
        Self::start(site, &program)
    }

    /// Runs a shell command, in an ASCII locale.
    pub fn start(site: &Site, program: &str) -> Self {
        // Each terminal has its own socket: `kill-server` returns before the server has ended, and
        // a client that connects to that server fails.
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let terminal = Self {
            socket: site.lab.run_directory().join(format!("tmux-{number}.sock")),
        };
        let size = ["-x", "80", "-y", "24"];
        let session = ["-f", "/dev/null", "new-session", "-d"];
        terminal.tmux(&[&session[..], &size, &[program]].concat());
        terminal
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let Output {
            status,
            stdout,
            stderr,
        } = Command::new("tmux")
            .arg("-S")
            .arg(&self.socket)
            .args(arguments)
            .env("LC_ALL", "C")
            .output()
            .unwrap();
        let error_text = String::from_utf8_lossy(&stderr);
        assert!(status.success(), "tmux {arguments:?}: {error_text}");
        String::from_utf8_lossy(&stdout).into_owned()
    }

    fn press(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat());
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits until the screen contains all of these texts.
    pub fn expect_text(&self, texts: &[&str]) {
        let is_shown = || {
            let screen = self.screen();
            texts.iter().all(|text| screen.contains(text))
        };
        let shown = wait_until(WAIT_TIMEOUT, is_shown);
        let screen = self.screen();
        assert!(shown, "{texts:?} are not all on the screen:\n{screen}");
        println!("{screen}");
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let mut tmux = Command::new("tmux");
        drop(tmux.arg("-S").arg(&self.socket).arg("kill-server").status());
    }
}

#[test]
fn top_shows_a_failover_and_can_drain_a_server() {
    privileged!();
    if !has_requirements(&["tmux"]) {
        return;
    }
    let mut site = Site::start(|_| {});
    let _open = site.connect().unwrap();
    let top = Terminal::run(&site, "top");
    top.expect_text(&[
        "every service has a server",
        "1 open",
        ">kv/n1",
        "leader",
        "EVENTS",
    ]);

    // The leader fails, and another leader is elected.
    site.set_role(1, ReportedRole::none());
    top.expect_text(&[
        "! kv-write rejects new connections: kv has no leader.",
        "n1 no longer leads, no new leader",
    ]);
    site.set_role(2, ReportedRole::leader(2));
    top.expect_text(&["n2 leads, term 2, after"]);

    // The search matches one server, and Enter shows its details.
    top.press(&["/", "n3"]);
    top.expect_text(&["/n3_", ">kv/n3"]);
    assert!(!top.screen().contains("kv/n2 "), "{}", top.screen());
    top.press(&["Enter", "Enter"]);
    top.expect_text(&["kv/n3 at ", "last check: L7OK"]);
    top.press(&["Escape"]);

    // Any key except `y` cancels.
    top.press(&["d"]);
    top.expect_text(&["(y/n) Drain kv/n3?"]);
    top.press(&["n"]);
    top.press(&["d"]);
    top.expect_text(&["(y/n) Drain kv/n3?"]);
    assert!(!site.lb_output(&["status"]).contains("overrides"));
    top.press(&["y"]);
    top.expect_text(&["kv/n3: drain", "DRAIN"]);
    top.press(&["r"]);
    top.press(&["y"]);
    top.expect_text(&["UP"]);
    let is_cleared = || !site.lb_output(&["status"]).contains("DRAIN");
    assert!(wait_until(WAIT_TIMEOUT, is_cleared));

    // Without an agent, `lb top` waits for the next one.
    site.balancer.kill().unwrap();
    top.expect_text(&["! no agent answers on", "! waiting for the agent"]);
    site.balancer.start_process().unwrap();
    top.expect_text(&["! n1 of kv is DOWN: L7STS"]);

    top.press(&["Escape"]);
    top.press(&["q"]);
    top.expect_text(&["exit code 0"]);
    let screen = top.screen();
    assert!(
        !screen.contains("EVENTS"),
        "the previous screen was not restored:\n{screen}"
    );
}

#[test]
fn top_restores_the_terminal_on_sigterm() {
    privileged!();
    if !has_requirements(&["tmux"]) {
        return;
    }
    let site = Site::start(|_| {});
    let top = Terminal::run(&site, "top");
    top.expect_text(&["EVENTS"]);
    let shell = top.tmux(&["display-message", "-p", "#{pane_pid}"]);
    let shell = shell.trim();
    let children = fs::read_to_string(format!("/proc/{shell}/task/{shell}/children"));
    let lb: i32 = children.unwrap().trim().parse().unwrap();
    kill_process(Pid::from_raw(lb).unwrap(), Signal::TERM).unwrap();
    top.expect_text(&["exit code 0"]);
    assert!(!top.screen().contains("EVENTS"));
}

#[test]
fn draining_the_leader_needs_a_confirmation() {
    privileged!();
    if !has_requirements(&["tmux"]) {
        return;
    }
    let site = Site::start(|_| {});
    for (answer, result) in [("n", "exit code 1"), ("y", "kv/n1: drain")] {
        let drain = Terminal::run(&site, "drain kv/n1");
        drain.expect_text(&["kv/n1 is the leader: new connections of kv-write", "[y/N]"]);
        assert!(!site.lb_output(&["status"]).contains("overrides"));
        drain.press(&[answer, "Enter"]);
        drain.expect_text(&[result]);
    }
    assert!(site.lb_output(&["status"]).contains("overrides"));
}
