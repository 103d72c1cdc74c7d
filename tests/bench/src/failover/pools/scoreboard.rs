//! The scoreboard: what each incident of a Patroni cluster costs the clients of `lb` and of HAProxy.
//! Both balancers go through the same incident at the same time. Two cores cannot serve two busy pools,
//! so a round has each incident twice: with the busy pool at `lb`, and at HAProxy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use lb_lab::lab::{Lab, address, firewall};
use lb_lab::wait::pause;
use rustix::process::{Pid, Signal, kill_process};

use super::client::{Library, Programs};
use super::postgresql::{create_table, query};
use super::settings::{Service, start_from_init};
use super::{POLLING, RECOVERY_REQUESTS, Servers as _};
use crate::failover::harness::{self, LOST, NODES, Table, Way, measure_scenarios, play_rounds};
use crate::failover::patroni::api;
use crate::failover::patroni::cluster::{API_PORT, Cluster, PORT};
use crate::options::{Fault, Incident, Options};
use crate::report::Row;

type Testbed<'a> = harness::Testbed<'a, Cluster>;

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

/// The scores of an incident, by rate and by the name of the balancer.
type Scores = BTreeMap<(u32, &'static str), Score>;

/// Measures these incidents, or all if the list is empty.
pub(super) fn run(
    lab: &Lab,
    incidents: &[Incident],
    options: &Options,
    programs: Programs<'_>,
) -> Result<Vec<Row>> {
    let cluster = Cluster::start(lab, false)?;
    create_table(lab, POLLING.wait("Patroni", || api::settled_primary(lab))?)?;
    let testbed = &mut Testbed::new(lab, cluster, start_from_init(lab, options)?, POLLING);
    measure_scenarios(incidents, |incident| {
        let value = incident.to_possible_value().expect("no variant is hidden");
        let (name, mut scores) = (value.get_name(), Scores::new());
        play_rounds(name, options.rounds.unwrap_or(1), |_| {
            Way::BOTH.into_iter().try_for_each(|busy_way| {
                eprintln!("  {name}: busy {}", busy_way.name());
                measure(testbed, incident, busy_way, programs, &mut scores)
            })
        })?;
        let rows = scores.into_iter().flat_map(|((rate, way), score)| {
            let mut table = Table::new(NAME, &format!("{name}, {rate}/s"));
            let mut add = |what, unit, total| table.add(what, way, unit, &[total as f64]);
            add("requests", "count", score.requests);
            add(LOST, "count", score.lost);
            add("failed", "count", score.failed);
            add("stale reads", "s", score.stale_seconds);
            add("longest request", "ms", score.longest_ms);
            table.rows
        });
        Ok(rows.collect())
    })
}

/// Runs an incident with new pools, so that their connections do not depend on the last one.
fn measure(
    testbed: &mut Testbed<'_>,
    incident: Incident,
    busy_way: Way,
    programs: Programs<'_>,
    scores: &mut Scores,
) -> Result<()> {
    let primary = testbed.wait_for_routes(&Service::OF_INIT)?;
    query(testbed.lab, primary, "truncate requests; checkpoint")?;
    let hits_readers = matches!(
        incident,
        Incident::LaggingReplica | Incident::RollingRestart
    );
    for service in Service::OF_INIT {
        for way in Way::BOTH {
            let is_hit = service.writes != hits_readers;
            let libraries: &[Library] = match (programs.has_default_settings, is_hit) {
                // The defaults differ much, so two libraries would not represent the others.
                (true, true) => Library::PLAIN,
                (true, false) => &[],
                (false, true) if way == busy_way => {
                    &[Library::QUIET[0], Library::QUIET[1], Library::BUSY]
                }
                (false, _) => &Library::QUIET,
            };
            for &library in libraries {
                let client = programs.start(testbed.lab, library, way, service)?;
                testbed.clients.push(client);
            }
        }
    }
    testbed.wait_for_recovery(RECOVERY_REQUESTS)?;
    // The first requests have waited for the start of the program.
    testbed.tallies().for_each(|tally| tally.longest_ms = 0);
    cause(testbed, incident, primary)?;
    let primary = testbed.wait_for_routes(&Service::OF_INIT)?;
    testbed.wait_for_recovery(RECOVERY_REQUESTS)?;
    count(testbed, primary, scores)
}

/// Causes the incident, and repairs the cluster afterwards.
fn cause(testbed: &mut Testbed<'_>, incident: Incident, primary: usize) -> Result<()> {
    let (lab, cluster, [write, read]) = (testbed.lab, &mut testbed.system, Service::OF_INIT);
    let replicas = Vec::from_iter(NODES.into_iter().filter(|&id| id != primary));
    let repair = |cluster: &mut Cluster, fault| {
        POLLING.wait("a successor", || {
            replicas.iter().find(|&&id| api::is_primary(lab, id))
        })?;
        pause(REPAIR_DELAY);
        cluster.repair(lab, fault, primary)
    };
    match incident {
        Incident::PausedSwitchover => {
            query(lab, primary, "checkpoint")?;
            testbed.switch_over_in_pause(write, primary)?;
            POLLING.wait("the old primary", || api::settled_primary(lab))?;
            testbed.set_haproxy_state(write, primary, "ready")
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
        Incident::LaggingReplica => stop_replay(lab, primary, replicas[0], Duration::from_secs(40)),
        Incident::RollingRestart => replicas.iter().try_for_each(|&id| {
            testbed.restart_replica(read, id)?;
            testbed.wait_for_routes(&Service::OF_INIT).map(drop)
        }),
    }
}

/// Ends the clients, prints their errors, and adds their results.
fn count(testbed: &mut Testbed<'_>, primary: usize, scores: &mut Scores) -> Result<()> {
    let copies = testbed.system.copies(testbed.lab, primary)?;
    let times = "select (extract(epoch from at) * 1000)::bigint from requests";
    let times = query(testbed.lab, primary, times)?;
    let times = times.lines().map(str::parse).collect::<Result<_, _>>()?;
    for client in testbed.clients.drain(..) {
        let (name, output) = (&client.name, &client.output);
        client.print_errors();
        if output.crashes > 0 {
            eprintln!("  {name}: {} uncaught exceptions", output.crashes);
        }
        let is_busy = client.library == Library::BUSY.name;
        let rate = if is_busy { 500 } else { 20 };
        let score = scores.entry((rate, client.way.name())).or_default();
        for tally in output.tallies.values() {
            if tally.longest_ms >= 1000 {
                eprintln!("  {name}: a request took {} ms", tally.longest_ms);
            }
            score.requests += tally.count();
            score.failed += tally.failed();
            score.longest_ms = score.longest_ms.max(tally.longest_ms);
        }
        score.stale_seconds += stale_seconds(&output.seen, &times);
        score.lost += client.lost_and_doubled(&copies).map_or(0, |it| it.lost);
    }
    Ok(())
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
