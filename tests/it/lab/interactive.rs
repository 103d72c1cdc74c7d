//! Tests of the `lab` binary.
//!
//! Its lab has fixed names, so these tests fail while another `lab` is running.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use lb_tests::{binaries, http, privileged};
use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::footprint::footprint;

/// A whole tour must fit into this time, even if it repeats steps on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Configuration file of the lab's `lb`.
const LB_CONFIGURATION: &str = "/run/lb-lab/lb/lb.toml";
/// The lab copies the log of a failed `lb` to this file.
const KEPT_LOG: &str = "/var/log/lb-lab.log";

/// A running `lab`, killed when dropped.
struct RunningLab {
    child: Child,
    output: PathBuf,
}

impl RunningLab {
    fn start(subcommand: &str) -> Self {
        Self::start_program(Command::new(binaries::find("lab").unwrap()), subcommand)
    }

    fn start_program(mut program: Command, subcommand: &str) -> Self {
        let output = PathBuf::from(format!("/tmp/lb-it-{}-{subcommand}", std::process::id()));
        let file = File::create(&output).unwrap();
        let child = program
            .arg(subcommand)
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        Self { child, output }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    fn wait_for_output(&mut self, text: &str) {
        let printed = wait_until(WAIT_TIMEOUT, || {
            self.output().contains(text) || self.child.try_wait().unwrap().is_some()
        });
        assert!(printed && self.output().contains(text), "{}", self.output());
    }

    /// Sends `signal`, waits until the process ends and returns its exit code.
    fn end(&mut self, signal: Signal) -> Option<i32> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap();
        self.wait()
    }

    fn wait(&mut self) -> Option<i32> {
        let ended = wait_until(WAIT_TIMEOUT, || self.child.try_wait().unwrap().is_some());
        assert!(ended, "timeout: {}", self.output());
        self.child.wait().unwrap().code()
    }
}

impl Drop for RunningLab {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.output);
    }
}

/// Waits until no other test uses the interactive lab.
fn lock_interactive_lab() -> File {
    let program = File::open(binaries::find("lab").unwrap()).unwrap();
    program.lock().unwrap();
    program
}

/// Returns everything that remains of the interactive lab.
fn remaining_parts() -> Vec<String> {
    footprint(|lab| lab == "lb")
}

#[test]
fn the_tour_passes_and_leaves_nothing_behind() {
    privileged!();
    let _lock = lock_interactive_lab();
    let mut tour = RunningLab::start("tour");
    let code = tour.wait();
    let output = tour.output();
    println!("{output}");
    assert_eq!(code, Some(0), "{output}");
    assert!(!output.contains("FAIL  "));
    assert_eq!(output.matches("PASS").count(), 10);
    assert_eq!(remaining_parts(), Vec::<String>::new());
}

#[test]
fn the_lab_runs_until_sigint_and_leaves_nothing_behind() {
    privileged!();
    let _lock = lock_interactive_lab();
    let mut lab = RunningLab::start("up");
    lab.wait_for_output("Press Ctrl-C");
    // Connect from the host's own network namespace, as the printed guide describes.
    request_node_id(address::READ).unwrap();
    request_node_id(address::HTTP).unwrap();
    let output = lab.output();
    assert!(output.contains(&format!("http://{}/whoami", address::HTTP)));
    let (_, link) = output.split_once("in a browser   http://").unwrap();
    let page: SocketAddr = link.split('/').next().unwrap().parse().unwrap();
    let page = http::get(page, "/", WAIT_TIMEOUT).unwrap();
    assert_eq!(page.status, 200, "{page:?}");
    assert!(!remaining_parts().is_empty());
    let second = Command::new(binaries::find("lab").unwrap())
        .arg("up")
        .output()
        .unwrap();
    assert!(!second.status.success());
    let error = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(error.contains("is already running"), "{error}");

    let code = lab.end(Signal::INT);
    assert_eq!(code, Some(0), "{}", lab.output());
    assert_eq!(remaining_parts(), Vec::<String>::new());
}

/// Kills the process with the ID that is printed after `label`.
fn kill_printed_pid(output: &str, label: &str) {
    let (_, after) = output.split_once(label).unwrap();
    let mut words = after.split(|letter: char| !letter.is_ascii_digit());
    // Skip the 9 of `kill -9`.
    let pid = words.find_map(|word| word.parse().ok().filter(|&pid| pid > 9));
    kill_process(Pid::from_raw(pid.unwrap()).unwrap(), Signal::KILL).unwrap();
}

#[test]
fn a_killed_lab_can_be_cleaned_up() {
    privileged!();
    let _lock = lock_interactive_lab();
    let mut lab = RunningLab::start("up");
    lab.wait_for_output("starting the Raft nodes");
    assert!(!remaining_parts().is_empty());
    lab.end(Signal::KILL);
    let mut clean = RunningLab::start("clean");
    assert_eq!(clean.wait(), Some(0), "{}", clean.output());
    // Each new lab also removes killed labs, so another test may still be doing this.
    let is_removed = wait_until(WAIT_TIMEOUT, || remaining_parts().is_empty());
    assert!(is_removed, "{:?}", remaining_parts());
}

#[test]
fn sigterm_during_the_start_leaves_nothing_behind() {
    privileged!();
    let _lock = lock_interactive_lab();
    let mut lab = RunningLab::start("up");
    lab.wait_for_output("waiting for a leader");
    assert_ne!(lab.end(Signal::TERM), Some(0));
    assert_eq!(remaining_parts(), Vec::<String>::new());
}

mod variants {
    use super::*;

    #[test]
    fn the_tour_passes_without_root_and_leaves_nothing_behind() {
        const NOBODY: u32 = 65_534;
        privileged!();
        // The lab provides a network namespace, and a directory that any user can access.
        let lab = Lab::new(&Spec::for_test(1).data_in_memory()).unwrap();
        let (programs, temporary) = (lab.run_directory(), lab.data_directory().join("tmp"));
        for name in ["lab", "lb", "raft-node"] {
            fs::copy(binaries::find(name).unwrap(), programs.join(name)).unwrap();
        }
        fs::create_dir(&temporary).unwrap();
        chown(&temporary, Some(NOBODY), Some(NOBODY)).unwrap();
        let mut program = Command::new(programs.join("lab"));
        program
            .env("TMPDIR", &temporary)
            .env("LB_BIN_DIR", programs);
        program.current_dir(programs).uid(NOBODY).gid(NOBODY);
        let mut tour = lab
            .client()
            .enter(|| RunningLab::start_program(program, "tour"));
        let code = tour.wait();
        let output = tour.output();
        assert_eq!(code, Some(0), "{output}");
        assert_eq!(output.matches("PASS").count(), 10);
        assert!(
            output.contains("lb runs as a proxy on loopback"),
            "{output}"
        );
        assert_eq!(fs::read_dir(temporary).unwrap().count(), 0);
    }

    #[test]
    fn a_killed_lb_is_restarted() {
        privileged!();
        let _lock = lock_interactive_lab();
        let mut lab = RunningLab::start("up");
        lab.wait_for_output("Press Ctrl-C");
        let lab_output = lab.output();
        kill_printed_pid(&lab_output, "kill the agent of lb");
        lab.wait_for_output("(signal: 9 (SIGKILL)); the data path in the kernel continues to work");
        lab.wait_for_output("lb does not answer");
        request_node_id(address::WRITE).unwrap();
        lab.wait_for_output("; it adopted the existing data path");
        request_node_id(address::WRITE).unwrap();
        request_node_id(address::READ).unwrap();

        // If `lb` cannot start, the lab gives up.
        fs::write(LB_CONFIGURATION, "nonsense").unwrap();
        fs::remove_file("/run/lb-lab/lb/last-valid.toml").unwrap();
        let output_before_kill = lab.output();
        kill_printed_pid(&output_before_kill, "lb was restarted with pid");
        assert_eq!(lab.wait(), Some(1), "{}", lab.output());
        let output = lab.output();
        assert!(output.contains("everything was removed"), "{output}");
        let (_, end) = output.split_once("lab: error: lb exited again").unwrap();
        assert!(end.contains("syntax error"), "{output}");
        assert!(end.lines().count() <= 21, "{output}");
        assert_eq!(remaining_parts(), Vec::<String>::new());
        fs::remove_file(KEPT_LOG).unwrap();
    }
}
