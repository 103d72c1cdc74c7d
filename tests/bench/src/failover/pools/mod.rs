//! Counts the requests that real connection pools lose during planned work. Each library runs twice
//! at the same time, through `lb` and through HAProxy.
//!
//! - `postgresql`, `redis`: the servers. `balancers`: `lb` and HAProxy. `client`: the clients.
//! - [`scoreboard`]: faults and planned work, with more load.

mod balancers;
mod client;
mod postgresql;
mod redis;
pub mod scoreboard;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use lb_lab::lab::{Lab, Spec};
use lb_lab::wait::{interrupted, pause, wait_for};

use self::balancers::{Balancers, Service, Way};
use self::client::{Client, Library, Tally};
use self::redis::Redis;
use super::patroni::api;
use super::patroni::cluster::{Cluster, NODES};
use crate::options::{Options, POOL_CLIENTS, Work};
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-pools";
/// Timeout for the start, and for the recovery after each step.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Time between two looks at the servers, each of which starts several processes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A client has recovered after this many successful requests in a row.
const RECOVERY_REQUESTS: u64 = 60;

impl Work {
    const fn name(self) -> &'static str {
        match self {
            Self::PatroniSwitchover => "Patroni switchover",
            Self::RedisSwitchover => "Redis switchover",
            Self::ReplicaRestart => "restart of the replicas",
        }
    }

    const fn writes(self) -> bool {
        !matches!(self, Self::ReplicaRestart)
    }
}

/// Measures this work, or all if the list is empty. `out` has the directory with the clients.
pub fn run(works: &[Work], options: &Options, out: &Path) -> Result<Vec<Row>> {
    let clients = out.join(POOL_CLIENTS);
    ensure!(
        clients.is_dir(),
        "{} is missing; run: cargo xtask bench failover --pools",
        clients.display()
    );
    if let Some(incidents) = &options.scoreboard {
        return scoreboard::run(incidents, options, &clients);
    }
    let works = match works {
        [] => Work::value_variants(),
        selected => selected,
    };
    let rounds = options.rounds.unwrap_or(if options.quick { 1 } else { 10 });
    let mut rows = Vec::new();
    for &work in works {
        let mut testbed = Testbed::start(work, options)?;
        let measured = testbed.measure(&clients, options.default_settings, rounds);
        if interrupted() {
            break;
        }
        rows.extend(measured.with_context(|| format!("{}\n{}", work.name(), testbed.logs()))?);
    }
    Ok(rows)
}

/// A cluster on the three nodes of a lab.
trait Servers {
    /// Returns the primary, if each replica could replace it.
    fn settled_primary(&self, lab: &Lab) -> Option<usize>;
    /// Returns the operator's command for a switchover.
    fn switchover_command(&self, primary: usize) -> Vec<String>;
    /// Returns a line `CLIENT NUMBER` for each stored write.
    fn stored_writes(&self, lab: &Lab, primary: usize) -> Result<String>;
    /// Returns the last log lines, for error messages.
    fn logs(&self) -> String;
}

/// The lab is last, so that it is dropped last.
struct Testbed {
    work: Work,
    clients: Vec<Client>,
    balancers: Balancers,
    servers: Box<dyn Servers>,
    lab: Lab,
}

impl Testbed {
    fn start(work: Work, options: &Options) -> Result<Self> {
        // The clients and the servers have connection tracking, which each FIN of `lb` must pass.
        let spec = Spec::for_test(NODES.len()).clients(2);
        let lab = Lab::new(&spec.without_peer_program())?;
        let servers: Box<dyn Servers> = match work {
            Work::RedisSwitchover => Box::new(Redis::start(&lab)?),
            Work::PatroniSwitchover | Work::ReplicaRestart => {
                Box::new(Cluster::start(&lab, false)?)
            }
        };
        Ok(Self {
            work,
            clients: Vec::new(),
            balancers: Balancers::start(&lab, work, options)?,
            servers,
            lab,
        })
    }

    fn measure(
        &mut self,
        directory: &Path,
        has_default_settings: bool,
        rounds: u32,
    ) -> Result<Vec<Row>> {
        let (work, mut primary) = (self.work, self.settle()?);
        let libraries = match work {
            Work::RedisSwitchover => Library::REDIS,
            Work::PatroniSwitchover | Work::ReplicaRestart => {
                postgresql::create_table(&self.lab, primary)?;
                postgresql::enable_tls(&self.lab)?;
                Library::POSTGRESQL
            }
        };
        for &library in libraries {
            for way in Way::BOTH {
                let (kind, service) = ((library, way), Service::of(work));
                let client =
                    Client::start(&self.lab, directory, kind, service, has_default_settings);
                self.clients.push(client?);
            }
        }
        self.settle()?;
        for client in &mut self.clients {
            // The first requests have waited for the start of the program.
            client.tally.longest_ms = 0;
        }
        for round in 1..=rounds {
            eprintln!("  {}: round {round} of {rounds}", work.name());
            primary = match work {
                Work::ReplicaRestart => self.restart_replicas(primary)?,
                Work::PatroniSwitchover | Work::RedisSwitchover => self.switch_over(primary)?,
            };
        }
        // The tallies no longer change, so each write in them was acknowledged before this query.
        let stored = self.servers.stored_writes(&self.lab, primary)?;
        let rows = self.clients.iter().flat_map(|it| report(work, it, &stored));
        Ok(rows.collect())
    }

    /// Returns the new primary.
    fn switch_over(&mut self, old: usize) -> Result<usize> {
        let command = self.servers.switchover_command(old);
        self.balancers.pause_for(&self.lab, old, &command)?;
        let new = self.settle()?;
        self.balancers.end_haproxy_drain(old)?;
        self.settle()?;
        ensure!(new != old, "n{old} still leads after the switchover");
        Ok(new)
    }

    /// Returns the primary.
    fn restart_replicas(&mut self, primary: usize) -> Result<usize> {
        for id in NODES.into_iter().filter(|&id| id != primary) {
            self.balancers.drain(id)?;
            api::restart(&self.lab, id)?;
            wait("the replica", || self.servers.settled_primary(&self.lab))?;
            self.balancers.end_drain(id)?;
            let leader = self.settle()?;
            ensure!(leader == primary, "n{leader} has replaced the primary");
        }
        Ok(primary)
    }

    /// Waits until the cluster, the balancers and then the clients are stable. Returns the primary.
    fn settle(&mut self) -> Result<usize> {
        let primary = wait("a stable cluster", || {
            let primary = self.servers.settled_primary(&self.lab)?;
            self.balancers.follow(primary).then_some(primary)
        })?;
        wait_for_recovery(&mut self.clients)?;
        Ok(primary)
    }

    fn logs(&self) -> String {
        let clients: String = self.clients.iter().map(Client::last_lines).collect();
        let (servers, lb) = (self.servers.logs(), self.balancers.lb.last_lines(20));
        format!("{servers}log of lb:\n{lb}\n{clients}")
    }
}

/// Waits until `poll` returns a value.
fn wait<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> Result<T> {
    let found = wait_for(TIMEOUT, || {
        pause(POLL_INTERVAL);
        poll()
    });
    found.with_context(|| format!("timeout while waiting for {what}"))
}

/// Reads the output of the clients until their earlier requests have ended, and new ones succeed.
fn wait_for_recovery(clients: &mut [Client]) -> Result<()> {
    clients.iter_mut().try_for_each(Client::refresh)?;
    let ends: Vec<u64> = clients.iter().map(|it| it.tally.end()).collect();
    wait("the clients", || {
        let read = clients.iter_mut().try_for_each(Client::refresh);
        let mut clients = clients.iter().zip(&ends);
        let are_well = clients.all(|(it, &end)| it.tally.has_recovered(end, RECOVERY_REQUESTS));
        (are_well || read.is_err()).then_some(read)
    })?
}

/// Prints the errors of a client, and returns its rows. Each row has the total of all rounds.
fn report(work: Work, client: &Client, stored: &str) -> Vec<Row> {
    let Tally {
        errors,
        crashes,
        longest_ms,
        ..
    } = &client.tally;
    for (error, count) in errors {
        eprintln!("  {}: {count} x {error}", client.name);
    }
    let mut values = vec![
        ("requests", "count", client.tally.end()),
        ("failed", "count", errors.values().sum()),
        ("longest request", "ms", *longest_ms),
    ];
    if *crashes > 0 {
        values.push(("crashes", "count", *crashes));
    }
    if work.writes() {
        let [lost, doubled] = client.lost_and_doubled(stored);
        values.extend([
            ("lost writes", "count", lost),
            ("doubled writes", "count", doubled),
        ]);
    }
    let row = |(what, unit, value): (&str, &str, u64)| {
        let name = format!("{}, {}: {what}", work.name(), client.library.name);
        Row::new(NAME, &name, client.way.name(), unit, &[value as f64])
    };
    values.into_iter().map(row).collect()
}

/// Returns true if this row counts writes that were lost or doubled through `lb`.
pub fn shows_harm(row: &Row) -> bool {
    row.bench == NAME
        && row.path == Way::Lb.name()
        && row.name.ends_with(" writes")
        && row.max > 0.0
}

/// Runs a command on the clients' host, and returns its output.
fn output_of(lab: &Lab, command: &mut Command) -> Result<String> {
    let output = lab.client().enter(|| command.output());
    let output = output.with_context(|| format!("cannot start {command:?}"))?;
    let [text, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "{command:?}: {text}{errors}");
    Ok(text.into_owned())
}
