//! The sample cluster, two balancers with an example's configuration, and clients that send writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use lb_tests::balancer::Balancer;
use lb_tests::cluster::RaftCluster;
use lb_tests::lab::{Lab, Namespace, Spec, address};
use lb_tests::privilege;
use lb_tests::traffic::writes::{Plan, Report, WriteStream};
use lb_tests::wait::wait_until;

use super::replication::write_key;
use crate::fixture::WAIT_TIMEOUT;

/// Timeout until writes continue. On a busy machine, the cluster may have to elect a new leader
/// first.
const RESUME_TIMEOUT: Duration = Duration::from_secs(40);
/// This number of acknowledgements shows that writes continue. It is higher than the number of
/// writes that can already be in progress when the wait begins.
const RESUMED_WRITES: usize = 40;

/// Returns the path of a file of an example.
pub fn example(example: &str, name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    root.join(example).join(name)
}

/// Two balancers in front of the sample cluster.
pub struct Pair {
    // The fields are dropped in this order, so the lab must be last.
    pub balancers: Vec<Balancer>,
    pub cluster: RaftCluster,
    pub lab: Lab,
}

impl Pair {
    /// Starts everything with the `lb.toml` of an example. Returns `None` and prints a message if
    /// one of `requirements` is not installed.
    pub fn start(name: &str, spec: Spec, requirements: &[&str]) -> Option<Self> {
        Self::start_with(name, spec, requirements, |_| String::new())
    }

    /// Same as [`start`](Self::start), with more lines at the end of `lb.toml`.
    pub fn start_with(
        name: &str,
        spec: Spec,
        requirements: &[&str],
        extra_configuration: impl FnOnce(&Lab) -> String,
    ) -> Option<Self> {
        if !privilege::has_requirements(requirements) {
            return None;
        }
        let lab = Lab::new(&spec.balancers(2).steady_cluster()).unwrap();
        let cluster = RaftCluster::start(&lab).unwrap();
        cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        let toml = fs::read_to_string(example(name, "lb.toml")).unwrap();
        let toml = toml + &extra_configuration(&lab);
        let mut balancers = Balancer::on_each(&lab, &toml).unwrap();
        for balancer in &mut balancers {
            balancer.start_process().unwrap();
        }
        for balancer in &mut balancers {
            balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
        }
        Some(Self {
            balancers,
            cluster,
            lab,
        })
    }

    /// Returns balancer `number`, counted from 1.
    pub fn balancer(&mut self, number: usize) -> &mut Balancer {
        &mut self.balancers[number - 1]
    }

    /// Returns the network namespace of balancer `number`, counted from 1.
    pub fn namespace(&self, number: usize) -> &Namespace {
        &self.lab.balancers()[number - 1]
    }

    /// Returns the number of role changes in the nodes' own logs, on which `lb` has no influence.
    pub fn role_changes(&self) -> usize {
        self.cluster
            .ids()
            .map(|id| self.cluster.logged_roles(id).len())
            .sum()
    }

    /// Fails if there are `failures`. The message says whether the nodes have changed their roles
    /// since `role_changes`, which [`Spec::without_elections`] should prevent.
    #[track_caller]
    pub fn expect_none(&self, failures: &[impl fmt::Debug], role_changes: usize, what: &str) {
        assert!(
            failures.is_empty(),
            "{what}: {failures:?}\nchanges of roles meanwhile: {}\n{}",
            self.role_changes() - role_changes,
            self.logs()
        );
    }

    /// Waits until writes continue.
    pub fn wait_for_writes(&self, clients: &Clients) {
        for stream in [&clients.frequent_writes, &clients.patient_writes] {
            if !stream.wait_for_more(RESUMED_WRITES, RESUME_TIMEOUT) {
                panic!("no write is acknowledged:\n{}", self.logs());
            }
        }
    }

    /// Returns the last lines of all logs in the lab.
    pub fn logs(&self) -> String {
        let files = fs::read_dir(self.lab.run_directory()).unwrap().flatten();
        let logs = files.map(|file| file.path()).filter(|path| path.is_file());
        let tails = logs.map(|path| {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(15)..].join("\n");
            format!("{}:\n{tail}\n", path.display())
        });
        tails.collect()
    }

    /// Terminates all processes and checks their exit status.
    pub fn shut_down(mut self) {
        for balancer in &mut self.balancers {
            if balancer.pid().is_some() {
                assert!(balancer.terminate().unwrap().success());
            }
        }
        self.cluster.terminate_all().unwrap();
    }
}

/// Clients that write almost continuously.
pub struct Clients {
    /// Clients with a short timeout, which then retry with a new connection.
    frequent_writes: WriteStream,
    /// Clients with a timeout of three seconds, which rely on TCP retransmissions.
    patient_writes: WriteStream,
}

impl Clients {
    pub fn start(namespace: &Namespace) -> Self {
        let stream = |timeout: Duration| {
            let plan = Plan {
                pause: Duration::from_millis(4),
                timeout,
                ..Plan::steady(&format!("pair-{}", timeout.as_millis()))
            };
            WriteStream::start(namespace, address::WRITE, &plan)
        };
        Self {
            frequent_writes: stream(Duration::from_millis(100)),
            patient_writes: stream(Duration::from_secs(3)),
        }
    }

    pub fn stop(self) -> ClientReports {
        ClientReports {
            frequent_writes: self.frequent_writes.stop(),
            patient_writes: self.patient_writes.stop(),
        }
    }
}

/// The results of the clients.
#[derive(Debug)]
pub struct ClientReports {
    pub frequent_writes: Report,
    pub patient_writes: Report,
}

impl ClientReports {
    /// Returns the time without writes after `event`, as text.
    pub fn outage(&self, event: Instant) -> String {
        let (frequent_outage, patient_outage) = (
            Outage::new(&self.frequent_writes, event),
            Outage::new(&self.patient_writes, event),
        );
        format!("clients with a timeout of 100 ms: {frequent_outage}; of 3 s: {patient_outage}")
    }
}

/// For each writer, the time until its first acknowledged write after the event.
struct Outage(Vec<Duration>);

impl Outage {
    fn new(report: &Report, event: Instant) -> Self {
        let mut writers = BTreeMap::new();
        for attempt in report
            .acknowledged()
            .filter(|attempt| attempt.started >= event)
        {
            let (writer, _) = attempt.key.rsplit_once('-').unwrap();
            writers.entry(writer).or_insert(attempt.ended - event);
        }
        let mut outages: Vec<Duration> = writers.into_values().collect();
        outages.sort_unstable();
        Self(outages)
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let milliseconds: Vec<String> = self
            .0
            .iter()
            .map(|outage| outage.as_millis().to_string())
            .collect();
        write!(out, "{} ms", milliseconds.join(" / "))
    }
}

/// Reads the settings for replicated connections from the README of an example. Returns them with
/// the path of a new key file in the lab.
pub fn replication_settings(lab: &Lab, name: &str) -> String {
    let readme = fs::read_to_string(example(name, "README.md")).unwrap();
    let (_, block) = readme.split_once("```toml\n").unwrap();
    let (block, _) = block.split_once("```").unwrap();
    let key = write_key(lab, "peers.key", "0123456789abcdef");
    let settings = block.replace("/etc/lb/peers.key", key.to_str().unwrap());
    assert_ne!(settings, block);
    settings
}

/// Returns true if the host has the VIP.
pub fn has_vip(namespace: &Namespace) -> bool {
    let mut command = Command::new("ip");
    command.args(["-n", namespace.name(), "-o", "address", "show", "to"]);
    let output = command.arg(address::VIP.to_string()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    !output.stdout.is_empty()
}

/// Waits until `condition` returns true, and returns the time that it took.
pub fn wait(what: &str, condition: impl FnMut() -> bool) -> Duration {
    let begun = Instant::now();
    assert!(wait_until(WAIT_TIMEOUT, condition), "{what}: timeout");
    begun.elapsed()
}
