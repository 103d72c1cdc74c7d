//! Checks what `system = "NAME"` provides besides the roles, on a running example: terms, lag,
//! discovery, and the detection by `lb init`.

use std::fs;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::binaries;
use lb_tests::lab::address;
use lb_tests::wait::{wait_for, wait_until};
use serde_json::Value;

use super::Dialect;
use super::commands::{commands_of, shell};
use super::dialect::{IdleSession, SessionEnd};
use super::failover::{Example, READ, WRITE};

/// The servers in the `lb.toml` of each example.
const SERVERS: &str = r#"["10.87.0.11", "10.87.0.12", "10.87.0.13"]"#;

/// Timeout for a single request. A server on a busy machine can take seconds.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

impl<D: Dialect> Example<D> {
    /// Waits until `lb status` shows a term of the leader, and returns it.
    pub fn expect_term(&mut self) -> u64 {
        let status = self.wait_for("a leader with a term", |status| {
            status.pools[0].leader.is_some() && status.pools[0].term.is_some()
        });
        status.pools[0].term.unwrap()
    }

    /// Waits until `lb status` shows a newer term than `old_term`.
    pub fn expect_term_after(&mut self, old_term: u64) {
        self.wait_for("a newer term", |status| {
            status.pools[0].term > Some(old_term)
        });
    }

    /// Waits until `lb status` shows that both replicas have everything that the leader has.
    pub fn expect_no_lag(&self) {
        let is_shown = wait_until(D::WAIT_TIMEOUT, || {
            let status: Value = self.balancer.query("status").unwrap();
            let servers = status["pools"][0]["servers"].as_array().unwrap().iter();
            let current =
                servers.filter(|server| server["role"] == "replica" && server["lag"] == 0);
            current.count() == 2
        });
        assert!(is_shown, "{:?}", self.balancer.lb(&["status", "--json"]));
    }

    /// Waits until the output of `lb status` contains `words`.
    pub fn expect_in_status(&self, words: &str) {
        let status = || self.balancer.lb(&["status"]).unwrap();
        let is_shown = wait_until(D::WAIT_TIMEOUT, || status().contains(words));
        assert!(is_shown, "no {words:?} in\n{}", status());
    }

    /// Checks that `lb` finds all members if its configuration only has one follower.
    pub fn expect_discovery(&mut self) {
        let follower = self.follower();
        let toml = fs::read_to_string(self.balancer.configuration()).unwrap();
        assert!(toml.contains(SERVERS), "{toml}");
        let toml = toml.replace(SERVERS, &format!("[\"{follower}\"]"));
        assert!(self.balancer.terminate().unwrap().success());
        // Use another run directory, because the first agent has stored the members.
        let host = self.lab.balancer();
        let mut balancer = Balancer::on_host(&self.lab, host, "discovery", &toml).unwrap();
        balancer.start_process().unwrap();
        let found = balancer.wait_for_status("all members", D::WAIT_TIMEOUT, |status| {
            status.targets(WRITE).len() == 1 && status.targets(READ).len() == 2
        });
        found.unwrap();
        assert!(balancer.terminate().unwrap().success());
        let log = balancer.output();
        let mut lists = log.lines().filter(|line| line.contains("members are now"));
        assert!(lists.any(|line| line.contains(&follower)), "{log}");
        self.balancer.start_process().unwrap();
        self.write_until_success(D::WAIT_TIMEOUT);
    }

    /// Checks that `lb init FOLLOWER OPTIONS` writes a valid file for `system`, with at least
    /// `servers` of the nodes.
    pub fn expect_detection(&mut self, system: &str, options: &[&str], servers: usize) {
        let mut init = Command::new(binaries::find("lb").unwrap());
        init.arg("init").arg(self.follower()).args(options);
        let is_complete = |toml: &str| {
            let nodes = (1..=3).filter(|&id| toml.contains(&format!("\"{}", address::node(id))));
            toml.contains(&format!("system = \"{system}\"")) && nodes.count() >= servers
        };
        // On a busy machine, a server can miss the timeout of `lb init`.
        let toml = retry(D::WAIT_TIMEOUT, || {
            let output = self.lab.balancer().enter(|| init.output())?;
            let findings = String::from_utf8(output.stderr)?;
            let toml = String::from_utf8(output.stdout)?;
            println!("{findings}{toml}");
            let is_detected = output.status.success() && is_complete(&toml);
            ensure!(is_detected, "{findings}{toml}");
            Ok(toml)
        });
        let file = self.lab.run_directory().join("detected.toml");
        fs::write(&file, toml.unwrap()).unwrap();
        let mut check = Command::new(binaries::find("lb").unwrap());
        let check = check
            .args(["check", "--offline", "-f"])
            .arg(file)
            .output()
            .unwrap();
        assert!(check.status.success(), "{check:?}");
    }

    /// Returns the path that replaces `/etc/lb/NAME` in the example's `lb.toml`.
    pub fn file_for_lb(&self, name: &str) -> PathBuf {
        self.lab.run_directory().join(name)
    }

    /// Returns the address of a node that is not the leader.
    fn follower(&mut self) -> String {
        let leader = self.write_until_success(D::WAIT_TIMEOUT);
        address::node(leader % 3 + 1).to_string()
    }
}

/// Writes a file that replaces `/etc/lb/NAME` in `toml`. The file is in the lab's run directory,
/// because the agent's user cannot enter `example`, the copy of the example.
pub fn install_for_lb(
    example: &Path,
    toml: &mut String,
    name: &str,
    contents: impl AsRef<[u8]>,
) -> Result<()> {
    let file = example.with_file_name(name);
    fs::write(&file, contents)?;
    let example_path = format!("/etc/lb/{name}");
    ensure!(toml.contains(&example_path), "lb.toml has no {name}");
    *toml = toml.replace(&example_path, file.to_str().context("invalid path")?);
    Ok(())
}

/// Runs the command that begins with `start` in the README of `example`, in `directory`.
pub fn run_readme_command(example: &str, start: &str, directory: &Path) -> Result<()> {
    let mut command = shell(&commands_of(example, start)[0]);
    command.env("PATH", binaries::search_path()?);
    let output = command.current_dir(directory).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Repeats `attempt` until it succeeds. Returns its last error after `timeout`.
pub fn retry<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for(timeout, || attempt().ok()).map_or_else(attempt, Ok)
}

/// Turns a connection into an idle session. The caller has already made a successful request on it.
pub fn idle_session(mut stream: impl Read + Send + 'static) -> IdleSession {
    Box::new(move || match stream.read_exact(&mut [0]) {
        Ok(()) => SessionEnd::Other("unexpected data".to_owned()),
        Err(error) => match error.kind() {
            ErrorKind::ConnectionReset => SessionEnd::Reset,
            ErrorKind::UnexpectedEof => SessionEnd::Closed,
            _ => SessionEnd::Other(error.to_string()),
        },
    })
}

/// Returns the ID of the node with the name `nID`.
pub fn node_named(name: Option<&str>) -> Result<usize> {
    let id = name.and_then(|name| name.strip_prefix('n')?.parse().ok());
    id.with_context(|| format!("{name:?} is not the name of a node"))
}
