//! The failover test that several examples share: writes reach the primary and reads reach a
//! replica. The primary fails, its sessions are reset, and writes continue on another node. The
//! failed node is restarted and becomes a replica.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Result;
use lb_tests::balancer::{Balancer, Status};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{binaries, privilege};

use super::Dialect;
use super::commands::{commands_of, shell};
use super::dialect::SessionEnd;
use super::servers::{NodeFailure, Servers, directory_of, target_nodes};

/// Number of nodes in each example.
const NODES: usize = 3;
/// An idle session with a failed node must end within this time, which is much shorter than TCP's
/// own timeout.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of reads to find out which nodes answer. The probability of missing a replica is 2^-20.
const READS: usize = 20;

/// Name of the write service in each example's `lb.toml`.
pub const WRITE: &str = "write";
/// Name of the read service.
pub const READ: &str = "read";

/// An example on the lab's nodes, with `lb` in front of them.
pub struct Example<D> {
    // The order of the fields is the order in which they are dropped.
    pub balancer: Balancer,
    pub servers: Servers,
    pub lab: Lab,
    dialect: D,
    /// Number of written keys. Keys are numbered from 1, and each value is the same as its key.
    written: usize,
}

impl<D: Dialect> Example<D> {
    /// Starts everything with the example's `lb.toml`, modified by `change`, and waits until writes
    /// and reads work. If the servers are not installed, prints what is missing and returns `None`.
    pub fn start(dialect: D, change: impl FnOnce(&mut String)) -> Option<Self> {
        if !privilege::has_requirements(D::REQUIREMENTS) {
            return None;
        }
        let lab = Lab::new(&Spec::for_test(NODES).without_peer_program()).unwrap();
        let toml = directory_of(D::EXAMPLE).join("lb.toml");
        let check = Command::new(binaries::find("lb").unwrap())
            .args(["check", "--offline", "-f"])
            .arg(&toml)
            .output()
            .unwrap();
        assert!(check.status.success(), "{check:?}");
        let mut toml = fs::read_to_string(toml).unwrap();
        change(&mut toml);
        let prepare = |directory: &Path| dialect.prepare(directory, &mut toml);
        let servers = Servers::start_after(&lab, D::EXAMPLE, prepare).unwrap();
        if let Err(error) = dialect.set_up(&lab, servers.directory(), &mut toml) {
            panic!("{error:#}\n{}", servers.logs());
        }
        let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        balancer.start_process().unwrap();
        let mut example = Self {
            balancer,
            servers,
            lab,
            dialect,
            written: 0,
        };
        example.wait_for_all_nodes();
        Some(example)
    }

    /// Restarts `lb` with its file modified by `change`. The servers continue.
    pub fn reconfigure(&mut self, change: impl FnOnce(&mut String)) {
        assert!(self.balancer.terminate().unwrap().success());
        let mut toml = fs::read_to_string(self.balancer.configuration()).unwrap();
        change(&mut toml);
        fs::write(self.balancer.configuration(), toml).unwrap();
        self.balancer.start_process().unwrap();
        self.wait_for_all_nodes();
    }

    /// Waits until `lb` uses a primary and two replicas.
    pub fn wait_for_all_nodes(&mut self) {
        self.wait_for("a primary and two replicas", |status| {
            status.targets(WRITE).len() == 1 && status.targets(READ).len() == NODES - 1
        });
    }

    /// Makes the primary fail and checks the failover. Returns the failed node.
    pub fn fail_primary(&mut self, failure: NodeFailure) -> usize {
        let old_primary = self.check_cluster();
        let key_before_failure = self.last_key();
        let session = self.open_session();
        let failed_at = Instant::now();
        self.servers
            .fail_node(&self.lab, old_primary, failure)
            .unwrap();
        // The client command from the example's README must succeed, because its connection waits
        // for the next primary.
        let command = D::COMMAND.map(|start| commands_of(D::EXAMPLE, start));
        let command = command.and_then(|mut commands| commands.pop());
        let client = self.lab.client();
        let command =
            command.map(|command| client.background(move || shell(&command).output().unwrap()));
        let new_primary = self.write_until_success(D::WAIT_TIMEOUT);
        if let Some(output) = command.map(|command| command.join().unwrap()) {
            assert!(output.status.success(), "{output:?}; {}", self.logs());
        }
        let outage = failed_at.elapsed();
        let (ending, ended_at) = session.join().unwrap();
        // After a power failure, only the balancer can have ended the session. After SIGKILL,
        // either the balancer or the node's kernel has ended it.
        let was_disconnected = matches!(ending, SessionEnd::Reset | SessionEnd::Closed);
        assert!(was_disconnected, "{ending:?}; {}", self.logs());
        println!(
            "{}, {failure:?}: the idle connection ended after {} ms ({ending:?}), writes continued after {} ms",
            D::EXAMPLE,
            (ended_at - failed_at).as_millis(),
            outage.as_millis(),
        );
        assert_ne!(new_primary, old_primary, "{}", self.logs());
        let remaining: Vec<usize> = (1..=NODES).filter(|&id| id != old_primary).collect();
        self.expect_key(&remaining, &key_before_failure);
        self.expect_key(&remaining, &self.last_key());
        let replica = remaining
            .into_iter()
            .find(|&id| id != new_primary)
            .expect("three nodes");
        self.expect_read_nodes(&[replica]);
        old_primary
    }

    /// Restarts a failed node. It must get reads but no writes, and writes must continue without
    /// interruption.
    pub fn restart_as_replica(&mut self, id: usize) {
        let primary = self.write_until_success(Duration::ZERO);
        self.servers.start_node(&self.lab, id).unwrap();
        let rejoined = wait_for(D::WAIT_TIMEOUT, || {
            assert_eq!(self.write_until_success(Duration::ZERO), primary);
            let status = self.balancer.status().unwrap();
            (status.targets(READ).len() == NODES - 1).then_some(())
        });
        assert!(
            rejoined.is_some(),
            "n{id} does not get reads again; {}",
            self.logs()
        );
        assert_eq!(self.check_cluster(), primary);
    }

    /// Stops `lb` and checks that it exits normally.
    pub fn finish(mut self) {
        assert!(self.balancer.terminate().unwrap().success());
    }

    /// Checks that a write reaches the primary, that all nodes receive it, and that reads reach all
    /// other nodes. Returns the primary.
    pub fn check_cluster(&mut self) -> usize {
        let primary = self.write_until_success(Duration::ZERO);
        let all: Vec<usize> = (1..=NODES).collect();
        self.expect_key(&all, &self.last_key());
        let replicas: Vec<usize> = all.into_iter().filter(|&id| id != primary).collect();
        self.expect_read_nodes(&replicas);
        let ready = wait_until(D::WAIT_TIMEOUT, || {
            self.in_client(|dialect| dialect.is_ready())
                .unwrap_or(false)
        });
        assert!(ready, "the cluster is not ready; {}", self.logs());
        primary
    }

    /// Repeats a write through the balancer until it succeeds. Returns the node that has processed
    /// it.
    pub fn write_until_success(&mut self, timeout: Duration) -> usize {
        let mut last_error = None;
        let found = wait_for(timeout, || match self.try_write() {
            Ok(node) => Some(node),
            Err(error) => {
                last_error = Some(error);
                None
            }
        });
        found.unwrap_or_else(|| panic!("no write succeeded: {last_error:?}; {}", self.logs()))
    }

    /// Writes a new key through the balancer once. Returns the node that has processed it.
    pub fn try_write(&mut self) -> Result<usize> {
        let key = key(self.written + 1);
        let target = vip(D::SERVICES[0]);
        let node = self.in_client(|dialect| dialect.write(target, &key, &key))?;
        self.written += 1;
        Ok(node)
    }

    fn last_key(&self) -> String {
        key(self.written)
    }

    /// Waits until each of these nodes has the key. The requests bypass the balancer.
    fn expect_key(&self, nodes: &[usize], key: &str) {
        for &id in nodes {
            let target = SocketAddr::from((address::node(id), D::PORT));
            let mut last_read = Ok((0, None));
            let has_key = wait_until(D::WAIT_TIMEOUT, || {
                last_read = self.in_client(|dialect| dialect.read(target, key));
                matches!(&last_read, Ok((node, Some(value))) if *node == id && value == key)
            });
            assert!(
                has_key,
                "n{id} does not have {key}: {last_read:?}; {}",
                self.logs()
            );
        }
    }

    /// Checks that reads through the balancer reach exactly these nodes.
    fn expect_read_nodes(&mut self, nodes: &[usize]) {
        self.wait_for(&format!("reads from the nodes {nodes:?}"), |status| {
            target_nodes(status, READ) == nodes
        });
        let key = self.last_key();
        let read = |_| {
            let target = vip(D::SERVICES[1]);
            let (node, value) = self
                .in_client(|dialect| dialect.read(target, &key))
                .unwrap();
            assert_eq!(value.as_ref(), Some(&key));
            node
        };
        let readers: BTreeSet<usize> = (0..READS).map(read).collect();
        assert!(
            readers.len() == nodes.len().min(D::READERS)
                && readers.iter().all(|node| nodes.contains(node)),
            "{readers:?} instead of {nodes:?}"
        );
    }

    /// Opens a session with the primary and leaves it idle. The returned thread waits for the end
    /// of the session, and returns how and when it ended.
    fn open_session(&self) -> thread::JoinHandle<(SessionEnd, Instant)> {
        let target = vip(D::SERVICES[0]);
        let session = self.in_client(|dialect| dialect.session(target, SESSION_END_TIMEOUT));
        let wait_for_end = session.unwrap();
        thread::spawn(move || (wait_for_end(), Instant::now()))
    }

    /// Runs `work` with the example's client protocol in the client's namespace.
    pub fn in_client<T: Send>(&self, work: impl FnOnce(&D) -> T + Send) -> T {
        self.lab.client().enter(|| work(&self.dialect))
    }

    pub fn wait_for(&mut self, what: &str, condition: impl FnMut(&Status) -> bool) -> Status {
        let found = self
            .balancer
            .wait_for_status(what, D::WAIT_TIMEOUT, condition);
        found.unwrap_or_else(|error| panic!("{error:#}\n{}", self.servers.logs()))
    }

    /// Returns the status and the logs, for error messages.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        let _ = writeln!(text, "lb status: {:?}", self.balancer.status());
        let _ = writeln!(text, "lb's log:\n{}", self.balancer.output());
        text + &self.servers.logs()
    }
}

/// Returns a key of eight letters and digits. This is valid base64, which some servers need.
fn key(number: usize) -> String {
    format!("key{number:05}")
}

fn vip(port: u16) -> SocketAddr {
    (address::VIP, port).into()
}
