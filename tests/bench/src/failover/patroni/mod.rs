//! Measures the failover of PostgreSQL with Patroni. All ways to the primary see the same fault at
//! the same time, so the duration of Patroni's own work cancels out of their differences.
//!
//! - `cluster`: the servers and their faults. [`api`]: requests to Patroni.
//! - `way`: `lb` and its rivals. `client`: the client of each way.
//! - `table`: the result rows.

pub mod api;
mod client;
pub(super) mod cluster;
mod table;
mod way;

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use lb_lab::balancer::Balancer;
use lb_lab::lab::{Lab, Process};
use lb_lab::wait::{interrupted, pause, wait_for};

use self::client::Client;
use self::cluster::{Cluster, NODES, third_namespace};
use self::table::Outage;
use self::way::Way;
use crate::Effort;
pub use crate::options::Fault;
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-patroni";
/// Timeout for the start, for a failover, and for the return of a node.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Each round waits this much longer before its fault, so that the faults do not have a fixed phase
/// to the timers of Patroni and of the checks.
const PHASE_STEP: Duration = Duration::from_millis(430);

impl Fault {
    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Stop => "graceful stop",
            Self::Kill => "SIGKILL",
            Self::PowerLoss => "power loss",
        }
    }

    fn rounds(self, effort: Effort) -> u32 {
        match (effort, self) {
            (Effort::Full, Self::Switchover | Self::Stop) => 5,
            // Each round waits until the primary's lock has expired.
            (Effort::Full, Self::Kill | Self::PowerLoss) => 3,
            (Effort::Quick | Effort::Smoke, _) => 1,
        }
    }
}

/// Measures these faults, or all if the list is empty.
pub fn run(effort: Effort, faults: &[Fault]) -> Result<Vec<Row>> {
    let faults = match faults {
        [] => Fault::value_variants(),
        selected => selected,
    };
    let mut testbed = Testbed::start()?;
    let mut rows = Vec::new();
    for &fault in faults {
        let mut rounds = Vec::new();
        for round in 0..fault.rounds(effort) {
            let outages = testbed.run_round(fault, PHASE_STEP * round);
            if interrupted() {
                return Ok(rows);
            }
            let context = || format!("{}, round {round}\n{}", fault.name(), testbed.logs());
            rounds.push(outages.with_context(context)?);
        }
        rows.extend(table::rows(fault.name(), &rounds));
    }
    Ok(rows)
}

/// The cluster, the balancers and the clients. The lab is last, so that it is dropped last.
struct Testbed {
    clients: Vec<Client>,
    balancer: Balancer,
    _haproxy: Process,
    haproxy_socket: PathBuf,
    cluster: Cluster,
    /// The fault of the last round and its node. The next round repairs the node.
    last_fault: Option<(Fault, usize)>,
    lab: Lab,
}

impl Testbed {
    fn start() -> Result<Self> {
        let spec = crate::benchmark_spec(NODES.len()).clients(2);
        let lab = Lab::new(&spec.without_peer_program())?;
        let cluster = Cluster::start(&lab, true)?;
        let primary = wait_for(TIMEOUT, || api::settled_primary(&lab));
        primary.with_context(|| format!("Patroni does not start:\n{}", cluster.logs()))?;

        let mut balancer = Balancer::with_configuration(&lab, &way::lb_toml())?;
        balancer.start_process()?;
        let run = lab.run_directory();
        let (file, haproxy_socket) = (run.join("haproxy.cfg"), run.join("rival.sock"));
        fs::write(&file, way::haproxy_cfg(&haproxy_socket))?;
        let mut haproxy = Command::new("haproxy");
        haproxy.arg("-db").arg("-f").arg(file);
        let haproxy = third_namespace(&lab).spawn(haproxy, &run.join("haproxy.log"))?;
        balancer.wait_for_status("waiting for a leader", TIMEOUT, |status| {
            !status.targets("write").is_empty()
        })?;
        let clients = Way::ALL.into_iter().map(|way| Client::start(&lab, way));
        Ok(Self {
            clients: clients.collect::<Result<_>>()?,
            balancer,
            _haproxy: haproxy,
            haproxy_socket,
            cluster,
            last_fault: None,
            lab,
        })
    }

    /// Waits until everything is stable, and then for `delay`. Injects the fault, and returns when
    /// all clients write to the next primary.
    fn run_round(&mut self, fault: Fault, delay: Duration) -> Result<Vec<Outage>> {
        if let Some((fault, node)) = self.last_fault.take() {
            self.cluster.repair(&self.lab, fault, node)?;
        }
        let old = self.wait("a stable cluster", |testbed| testbed.settled_primary())?;
        pause(delay);
        for client in &mut self.clients {
            client.attempts.clear();
        }
        let fault_time = client::now()?;
        self.cluster.inject(&self.lab, fault, old)?;
        self.last_fault = Some((fault, old));
        self.wait("writes on the next primary", |testbed| {
            let outage =
                |client: &Client| Outage::of(client.way, &client.attempts, fault_time, old);
            testbed.clients.iter().map(outage).collect()
        })
    }

    /// Reads the attempts of the clients until `poll` returns a value.
    fn wait<T>(&mut self, what: &str, poll: impl Fn(&Self) -> Option<T>) -> Result<T> {
        let found = wait_for(TIMEOUT, || {
            match self.clients.iter_mut().try_for_each(Client::refresh) {
                Ok(()) => poll(self).map(Ok),
                Err(error) => Some(Err(error)),
            }
        });
        found.with_context(|| format!("timeout while waiting for {what}"))?
    }

    /// Returns the primary, if the cluster is stable and all ways lead only to the primary.
    fn settled_primary(&self) -> Option<usize> {
        let mut nodes = NODES.into_iter();
        let node = nodes.find(|&id| self.clients.iter().all(|client| client.writes_to(id)))?;
        let servers = &self.balancer.status().ok()?.pools[0].servers;
        let is_settled = servers.iter().filter(|server| server.state == "UP").count()
            == NODES.len()
            && self.haproxy_servers()? == [format!("n{node}")]
            && api::settled_primary(&self.lab)? == node;
        is_settled.then_some(node)
    }

    /// Returns the servers that get connections from HAProxy.
    fn haproxy_servers(&self) -> Option<Vec<String>> {
        /// The column `status` of `show stat`.
        const STATUS: usize = 17;
        let mut socket = UnixStream::connect(&self.haproxy_socket).ok()?;
        // Type 4 selects the servers.
        socket.write_all(b"show stat -1 4 -1\n").ok()?;
        let mut text = String::new();
        socket.read_to_string(&mut text).ok()?;
        let servers = text.lines().filter_map(|line| {
            let columns: Vec<&str> = line.split(',').collect();
            let is_up = columns.get(STATUS)?.starts_with("UP");
            is_up.then(|| columns[1].to_owned())
        });
        Some(servers.collect())
    }

    fn logs(&self) -> String {
        let clients: Vec<String> = self.clients.iter().map(Client::last_lines).collect();
        let (cluster, lb) = (self.cluster.logs(), self.balancer.last_lines(10));
        format!("{cluster}log of lb:\n{lb}\n{}\n", clients.join("\n"))
    }
}
