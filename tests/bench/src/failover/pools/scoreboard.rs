//! The scoreboard: what each incident of a Patroni cluster costs the clients of `lb` and of HAProxy.
//! Both balancers go through the same incident at the same time. Two cores cannot serve two busy pools,
//! so a round has each incident twice: with the busy pool at `lb`, and at HAProxy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use lb_lab::lab::{Lab, Spec, address, firewall};
use lb_lab::wait::{interrupted, pause};
use rustix::process::{Pid, Signal, kill_process};

use super::balancers::{Balancers, Service, Way};
use super::client::{Client, Library};
use super::postgresql::{create_table, query};
use super::{Servers as _, wait, wait_for_recovery};
use crate::failover::patroni::api;
use crate::failover::patroni::cluster::{API_PORT, Cluster, NODES, PORT};
use crate::options::{Fault, Incident, Options};
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-scoreboard";
/// A read is stale if it lacks a write of this age.
const STALE_MS: u64 = 2000;
/// How long a failed primary stays as it is, after another node has taken its lock.
const REPAIR_DELAY: Duration = Duration::from_secs(5);

/// What the pools with one rate have seen through one balancer, in all rounds.
#[derive(Default)]
struct Score {
    requests: u64,
    lost: u64,
    failed: u64,
    stale_seconds: u64,
    longest_ms: u64,
}

/// The scores of an incident, by rate and balancer.
type Scores = BTreeMap<(u32, &'static str), Score>;

/// Measures these incidents, or all if the list is empty. `directory` has the clients.
pub(super) fn run(incidents: &[Incident], options: &Options, directory: &Path) -> Result<Vec<Row>> {
    let incidents = match incidents {
        [] => Incident::value_variants(),
        selected => selected,
    };
    let rounds = options.rounds.unwrap_or(1);
    let (mut testbed, mut rows) = (Testbed::start(options)?, Vec::new());
    for &incident in incidents {
        let value = incident.to_possible_value().expect("no variant is hidden");
        let (name, mut scores) = (value.get_name(), Scores::new());
        for (round, busy_way) in (1..=rounds).flat_map(|round| Way::BOTH.map(|way| (round, way))) {
            eprintln!(
                "  {name}: round {round} of {rounds}, busy {}",
                busy_way.name()
            );
            let measured = testbed.measure(incident, busy_way, directory, &mut scores);
            if interrupted() {
                return Ok(rows);
            }
            measured.with_context(|| format!("{name}\n{}", testbed.logs()))?;
        }
        for ((rate, way), score) in scores {
            let values = [
                ("requests", "count", score.requests),
                ("lost writes", "count", score.lost),
                ("failed", "count", score.failed),
                ("stale reads", "s", score.stale_seconds),
                ("longest request", "ms", score.longest_ms),
            ];
            rows.extend(values.map(|(what, unit, value)| {
                let name = format!("{name}, {rate}/s: {what}");
                Row::new(NAME, &name, way, unit, &[value as f64])
            }));
        }
    }
    Ok(rows)
}

/// The lab is last, so that it is dropped last.
struct Testbed {
    has_default_settings: bool,
    clients: Vec<Client>,
    balancers: Balancers,
    cluster: Cluster,
    lab: Lab,
}

impl Testbed {
    fn start(options: &Options) -> Result<Self> {
        let spec = Spec::for_test(NODES.len()).clients(2);
        let lab = Lab::new(&spec.without_peer_program())?;
        let cluster = Cluster::start(&lab, false)?;
        let primary = wait("Patroni", || api::settled_primary(&lab));
        create_table(&lab, primary.with_context(|| cluster.logs())?)?;
        Ok(Self {
            has_default_settings: options.default_settings,
            clients: Vec::new(),
            balancers: Balancers::from_init(&lab, !options.without_login)?,
            cluster,
            lab,
        })
    }

    /// Runs an incident with new pools, so that their connections do not depend on the last one.
    fn measure(
        &mut self,
        incident: Incident,
        busy_way: Way,
        directory: &Path,
        scores: &mut Scores,
    ) -> Result<()> {
        let primary = self.settle()?;
        query(&self.lab, primary, "truncate requests; checkpoint")?;
        let hits_readers = matches!(
            incident,
            Incident::LaggingReplica | Incident::RollingRestart
        );
        for service in Service::OF_INIT {
            for way in Way::BOTH {
                let is_hit = service.writes != hits_readers;
                for library in self.libraries(is_hit, way == busy_way) {
                    let client = Client::start(
                        &self.lab,
                        directory,
                        (library, way),
                        service,
                        self.has_default_settings,
                    );
                    self.clients.push(client?);
                }
            }
        }
        wait_for_recovery(&mut self.clients)?;
        for client in &mut self.clients {
            // The first requests have waited for the start of the program.
            client.tally.longest_ms = 0;
        }
        self.cause(incident, primary)?;
        let primary = self.settle()?;
        wait_for_recovery(&mut self.clients)?;
        self.count(primary, scores)
    }

    /// Returns the pools of one service at one balancer. `is_hit` says that the incident concerns
    /// this service.
    fn libraries(&self, is_hit: bool, is_busy: bool) -> Vec<Library> {
        if self.has_default_settings {
            // The defaults differ much, so two libraries would not represent the others.
            return if is_hit {
                Library::PLAIN.to_vec()
            } else {
                Vec::new()
            };
        }
        let busy = (is_hit && is_busy).then_some(Library::BUSY);
        Library::QUIET.into_iter().chain(busy).collect()
    }

    /// Causes the incident, and repairs the cluster afterwards.
    fn cause(&mut self, incident: Incident, primary: usize) -> Result<()> {
        let (lab, cluster, balancers) = (&self.lab, &mut self.cluster, &self.balancers);
        let replicas = Vec::from_iter(NODES.into_iter().filter(|&id| id != primary));
        let repair = |cluster: &mut Cluster, fault| {
            wait("a successor", || {
                replicas.iter().find(|&&id| api::is_primary(lab, id))
            })?;
            pause(REPAIR_DELAY);
            cluster.repair(lab, fault, primary)
        };
        match incident {
            Incident::PausedSwitchover => {
                query(lab, primary, "checkpoint")?;
                balancers.pause_for(lab, primary, &cluster.switchover_command(primary))?;
                wait("the old primary", || api::settled_primary(lab))?;
                balancers.end_haproxy_drain(primary)
            }
            Incident::Switchover => cluster.inject(lab, Fault::Switchover, primary),
            Incident::Crash => {
                cluster.inject(lab, Fault::Kill, primary)?;
                repair(cluster, Fault::Kill)
            }
            Incident::PowerLoss => {
                cluster.inject(lab, Fault::PowerLoss, primary)?;
                repair(cluster, Fault::PowerLoss)
            }
            Incident::DeadPatroni => {
                cluster.kill_patroni(primary)?;
                repair(cluster, Fault::Kill)
            }
            Incident::LostEtcd => {
                cluster.signal_etcd(Signal::STOP)?;
                pause(Duration::from_secs(25));
                cluster.signal_etcd(Signal::CONT)
            }
            Incident::NetworkGap => cut_off_balancers(lab, Duration::from_secs(5)),
            Incident::LaggingReplica => {
                stop_replay(lab, primary, replicas[0], Duration::from_secs(40))
            }
            Incident::RollingRestart => replicas.iter().try_for_each(|&id| {
                balancers.drain(id)?;
                api::restart(lab, id)?;
                wait("the replica", || api::settled_primary(lab))?;
                balancers.end_drain(id)?;
                self.settle().map(drop)
            }),
        }
    }

    /// Waits until the cluster and the balancers are stable. Returns the primary.
    fn settle(&self) -> Result<usize> {
        wait("a stable cluster", || {
            api::settled_primary(&self.lab).filter(|&primary| self.balancers.follow(primary))
        })
    }

    /// Ends the clients, prints their errors, and adds their results.
    fn count(&mut self, primary: usize, scores: &mut Scores) -> Result<()> {
        let stored = self.cluster.stored_writes(&self.lab, primary)?;
        let times = "select (extract(epoch from at) * 1000)::bigint from requests";
        let times = query(&self.lab, primary, times)?;
        let times = times.lines().map(str::parse).collect::<Result<_, _>>()?;
        for client in self.clients.drain(..) {
            let Client { name, tally, .. } = &client;
            for (error, count) in &tally.errors {
                eprintln!("    {name}: {count} x {error}");
            }
            if tally.crashes > 0 {
                eprintln!("    {name}: {} uncaught exceptions", tally.crashes);
            }
            if tally.longest_ms >= 1000 {
                eprintln!("    {name}: a request took {} ms", tally.longest_ms);
            }
            let is_busy = client.library.name == Library::BUSY.name;
            let rate = if is_busy { 500 } else { 20 };
            let score = scores.entry((rate, client.way.name())).or_default();
            score.requests += tally.end();
            score.failed += tally.errors.values().sum::<u64>();
            score.stale_seconds += stale_seconds(&tally.reads, &times);
            score.longest_ms = score.longest_ms.max(tally.longest_ms);
            if client.writes {
                score.lost += client.lost_and_doubled(&stored)[0];
            }
        }
        Ok(())
    }

    fn logs(&self) -> String {
        let clients: String = self.clients.iter().map(Client::last_lines).collect();
        let (servers, lb) = (self.cluster.logs(), self.balancers.lb.last_lines(20));
        format!("{servers}log of lb:\n{lb}\n{clients}")
    }
}

/// Keeps a replica 32 MB behind for some time. Patroni would undo `pg_wal_replay_pause`.
fn stop_replay(lab: &Lab, primary: usize, replica: usize, time: Duration) -> Result<()> {
    let pid = "select pid from pg_stat_activity where backend_type = 'startup'";
    let pid = Pid::from_raw(query(lab, replica, pid)?.trim().parse()?);
    let pid = pid.context("the replica has no startup process")?;
    kill_process(pid, Signal::STOP)?;
    let message = "select pg_logical_emit_message(true, '', repeat('x', 32 << 20))";
    query(lab, primary, message)?;
    pause(time);
    Ok(kill_process(pid, Signal::CONT)?)
}

/// Drops the packets of clients and checks for some time. Replication and etcd keep working.
fn cut_off_balancers(lab: &Lab, time: Duration) -> Result<()> {
    let nodes = NODES.map(|id| address::node(id).to_string()).join(", ");
    let chain = |hook, address, port| {
        format!(
            "chain {hook} {{ type filter hook {hook} priority filter; \
             ip {address} != {{ {nodes}, 127.0.0.1 }} tcp {port} {{ {PORT}, {API_PORT} }} drop; }}\n"
        )
    };
    let chains = chain("input", "saddr", "dport") + &chain("output", "daddr", "sport");
    let load = |rules: &str| {
        NODES
            .iter()
            .try_for_each(|&id| firewall::load(lab.node(id), rules))
    };
    load(&format!("table ip gap {{\n{chains}}}"))?;
    pause(time);
    load("delete table ip gap")
}

/// Returns the number of seconds with a stale read. Each read has its time, and that of the newest write
/// that it has seen. `writes` has the times of the writes that the cluster has kept.
fn stale_seconds(reads: &[(u64, u64)], writes: &BTreeSet<u64>) -> u64 {
    let stale = reads.iter().filter(|&&(time, newest)| {
        let missed = writes.range(newest + 1..).next();
        missed.is_some_and(|written| written + STALE_MS <= time)
    });
    BTreeSet::from_iter(stale.map(|(time, _)| time / 1000)).len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_only_stale_if_it_lacks_an_old_write() {
        let writes = BTreeSet::from([1000, 30_000]);
        let count = |times: [u64; 3]| stale_seconds(&times.map(|time| (time, 1000)), &writes);
        assert_eq!(count([1500, 29_000, 31_999]), 0);
        assert_eq!(count([32_000, 32_500, 40_000]), 2);
    }
}
