//! Runs one deployment with the faults of one seed, and checks the result.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::check::check;
use super::clients::{ClientThreads, read_all};
use super::faults::FaultInjector;
use super::history::{Clock, History, Operation, Outcome};
use super::schedule::{Fault, schedule};
use crate::balancer::leader_history::contradictions;
use crate::balancer::{
    Balancer, Configuration, DataPath, Flows, READ_SERVICE, Status, WRITE_SERVICE,
};
use crate::cluster::{self, RaftCluster};
use crate::deployment::Deployment;
use crate::http;
use crate::lab::{Lab, Spec, ThreadCgroup, address};
use crate::traffic::leader_probe::LeaderProbe;
use crate::traffic::sampling::Sample;
use crate::wait::{pause, wait_for, wait_until};

/// Number of nodes.
const NODES: usize = 3;
/// Number of clients.
const CLIENTS: usize = 8;
/// General timeout for waiting. It is long enough for slow machines.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of log entries between two snapshots. It is low, so that nodes that were down receive
/// snapshots.
const SNAPSHOT_EVERY: u64 = 500;
/// Pause between two calls of `lb status`, which is a new process each time.
const STATUS_PAUSE: Duration = Duration::from_millis(15);
/// The setting that lets new connections wait for a server. Its timeout is longer than that of the
/// clients.
const QUEUE: &str = "queue_timeout = \"5s\"";
/// Limit for `lb flows`. It is higher than the number of connections that an episode leaves in the
/// table.
const FLOWS_MAX: &str = "1000000";
/// After the last fault, no request may fail for this time.
const STABLE_TIME: Duration = Duration::from_secs(3);
/// Number of errors of each kind that are shown.
const ERRORS_SHOWN: usize = 5;
/// Timeout for a read from one node.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of an episode.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seed of all random decisions.
    pub seed: u64,
    /// Time during which faults are injected.
    pub faults: Duration,
    /// Directory for the history and, after an error, for the logs.
    pub out: PathBuf,
}

/// Result of an episode.
#[derive(Debug)]
pub struct Summary {
    /// Path of the history.
    pub history: PathBuf,
    incidents: usize,
    written: usize,
    found: usize,
    unknown: usize,
    refused: usize,
    terms: usize,
    longest_gap: Duration,
    statuses: usize,
    answers: usize,
}

/// Returns the data path of an episode: every third seed uses the proxy.
pub fn data_path(seed: u64) -> DataPath {
    match seed % 3 {
        0 => DataPath::Proxy,
        _ => DataPath::Kernel,
    }
}

/// Runs an episode and checks the result. Calls `log` with a description of each event.
///
/// # Errors
/// A check failed. The error describes how to repeat the episode.
pub fn run(plan: &Plan, log: &mut dyn FnMut(&str)) -> Result<Summary> {
    let file = plan.out.join(format!("{}.jsonl", plan.seed));
    // Create the cgroup before the lab. The lab's processes are in its parent cgroup.
    let steered = ThreadCgroup::new()?;
    let deployed = deploy(plan.seed, &steered);
    let mut deployment = deployed.context("cannot start the deployment")?;
    let observed = observe(plan, &mut deployment, &steered, log)?;
    observed.history.write(&file)?;
    let mut errors = observed.errors;
    let violations = check(&observed.history);
    errors.extend(first_errors(violations.iter().map(ToString::to_string)));
    if !errors.is_empty() {
        let logs = plan.out.join(plan.seed.to_string());
        keep_logs(deployment.lab.run_directory(), &logs)?;
        bail!(
            "{}\n\nhistory: {}; logs: {}; to repeat: cargo xtask chaos --minutes 1 --seed {}",
            errors.join("\n\n"),
            file.display(),
            logs.display(),
            plan.seed
        );
    }
    deployment.shut_down()?;
    Ok(summary(
        file,
        &observed.history,
        observed.statuses,
        observed.answers,
    ))
}

/// Starts three nodes with frequent snapshots, and an `lb` that receives connections on its NIC and
/// through `connect()` in the cgroup `cgroup`, or with its proxy. With odd seeds, `lb` uses the
/// nodes' `/watch` in addition to health checks.
fn deploy(seed: u64, cgroup: &ThreadCgroup) -> Result<Deployment> {
    let reason = "the clients that use connect() are in another network namespace";
    let data_path = data_path(seed);
    let (spec, top) = match data_path {
        DataPath::Kernel => (
            Spec::for_test(NODES).agent_as_root(reason),
            format!("cgroup = \"{}\"", cgroup.path()),
        ),
        DataPath::Proxy => (Spec::for_test(NODES), String::new()),
    };
    let lab = Lab::new(&spec)?;
    let mut cluster = RaftCluster::new(&lab).snapshot_every(SNAPSHOT_EVERY);
    for id in cluster.ids() {
        cluster.start_node(id)?;
    }
    cluster.wait_until_settled(TIMEOUT)?;
    let configuration = Configuration {
        data_path,
        top,
        write_service: QUEUE.to_owned(),
        read_service: format!("{QUEUE}\n"),
        ..Configuration::for_nodes(&lab)
    };
    let mut toml = configuration.to_toml();
    if seed % 2 == 1 {
        let role = "replica = \"/replica\"";
        toml = toml.replace(role, &format!("{role}, watch = \"/watch\""));
    }
    let mut balancer = Balancer::with_configuration(&lab, &toml)?;
    balancer.start_process()?;
    balancer.wait_until_serving(TIMEOUT)?;
    Ok(Deployment {
        balancer,
        cluster,
        lab,
    })
}

struct Observed {
    history: History,
    /// Errors that were found during the run.
    errors: Vec<String>,
    statuses: usize,
    answers: usize,
}

fn observe(
    plan: &Plan,
    deployment: &mut Deployment,
    cgroup: &ThreadCgroup,
    log: &mut dyn FnMut(&str),
) -> Result<Observed> {
    let client = deployment.lab.client().clone();
    let clock = Clock::start();
    let clients = ClientThreads::start(&client, cgroup, clock, plan.seed, CLIENTS);
    let statuses = deployment.balancer.watch_status(STATUS_PAUSE);
    let start_probe = || LeaderProbe::start(&client, address::WRITE);
    let leader_probe = start_probe().merge(cgroup.enter(start_probe));
    let mut steps = schedule(plan.seed, NODES, plan.faults);
    if data_path(plan.seed) == DataPath::Proxy {
        // The proxy has no pins.
        steps.retain(|step| step.fault != Fault::RemovePins);
    }
    let mut injector = FaultInjector::new(deployment, &steps, clock, log);
    let fault_result = injector.run();
    let incidents = std::mem::take(&mut injector.incidents);
    drop(injector);
    let stable = fault_result
        .and_then(|()| wait_until_stable(deployment, &clients, log))
        .and_then(|()| match data_path(plan.seed) {
            DataPath::Kernel => check_connect_and_packet_steering(&deployment.balancer),
            DataPath::Proxy => check_proxy_is_used(&deployment.balancer),
        });

    let mut operations = clients.stop();
    let probe_results = leader_probe.stop();
    let statuses = statuses.stop();
    let mut errors = Vec::new();
    match stable {
        Ok(()) => {
            let keys: BTreeSet<&str> = operations
                .iter()
                .map(|operation| operation.key.as_str())
                .collect();
            let keys: Vec<String> = keys.into_iter().map(str::to_owned).collect();
            let final_reads = read_all(&client, clock, CLIENTS, &keys)?;
            errors.extend(differing_nodes(deployment, &final_reads));
            operations.extend(final_reads);
        }
        Err(error) => errors.push(format!("{error:#}")),
    }
    errors.extend(first_errors(contradictions(&statuses).into_iter()));
    let answers = probe_results.contradictions();
    errors.extend(first_errors(answers.iter().map(ToString::to_string)));
    let has_status = |sample: &&Sample<Result<Status>>| sample.value.is_ok();
    Ok(Observed {
        errors,
        statuses: statuses.iter().filter(has_status).count(),
        answers: probe_results.answers().count(),
        history: History {
            operations,
            incidents,
        },
    })
}

/// Waits until the cluster and `lb` agree on the leader and the replicas, and no request fails for
/// [`STABLE_TIME`].
fn wait_until_stable(
    deployment: &mut Deployment,
    clients: &ClientThreads,
    log: &mut dyn FnMut(&str),
) -> Result<()> {
    let started = Instant::now();
    let mut last_failure = String::from("the cluster and lb never agreed");
    let stable = wait_for(TIMEOUT, || {
        let leader = agreed_leader(deployment)?;
        let before = clients.progress();
        pause(STABLE_TIME);
        let after = clients.progress();
        if after.without_failures_since(&before) && agreed_leader(deployment) == Some(leader) {
            return Some(());
        }
        last_failure =
            format!("n{leader} was the leader, but then requests failed: {before:?}, {after:?}");
        None
    });
    if stable.is_none() {
        bail!(
            "not stable within {TIMEOUT:?} after the last fault: {last_failure}; {:?}; {:?}",
            deployment.cluster.roles(),
            deployment.balancer.status()
        );
    }
    log(&format!(
        "stable {:.1} s after the last fault",
        (started.elapsed() - STABLE_TIME).as_secs_f64()
    ));
    Ok(())
}

/// Checks that some connections were made through `connect()` and others by forwarding packets.
fn check_connect_and_packet_steering(balancer: &Balancer) -> Result<()> {
    let flows = balancer.lb(&["flows", "--json", "--limit", FLOWS_MAX])?;
    let Flows { flows, .. } = serde_json::from_str(&flows)?;
    // With `connect()`, the server sees the client's own address.
    let steered = flows.iter().filter(|flow| flow.snat == flow.client).count();
    ensure!(
        0 < steered && steered < flows.len(),
        "{steered} of {} connections used connect()",
        flows.len()
    );
    Ok(())
}

/// Checks that the connections of the running clients pass through the proxy.
fn check_proxy_is_used(balancer: &Balancer) -> Result<()> {
    ensure!(balancer.status()?.proxied > 0, "no connection is proxied");
    Ok(())
}

/// Returns the leader, if the cluster and `lb` agree on all roles.
fn agreed_leader(deployment: &Deployment) -> Option<usize> {
    let Deployment {
        balancer, cluster, ..
    } = deployment;
    let leader = cluster.leader()?;
    let status = balancer.status().ok()?;
    let name = |id| format!("n{id}");
    let other_nodes = cluster.ids().filter(|&id| id != leader);
    let replicas: Vec<String> = other_nodes.map(name).collect();
    let mut reads = status.targets(READ_SERVICE);
    reads.sort_unstable();
    (status.targets(WRITE_SERVICE) == [name(leader)] && reads == replicas).then_some(leader)
}

/// Compares the values on each node with the linearizable reads at the end. Returns the nodes that
/// still differ after a timeout.
fn differing_nodes(deployment: &Deployment, reads: &[Operation]) -> Vec<String> {
    let client = deployment.lab.client();
    let differs = |id, read: &Operation| {
        let Outcome::Found { value, .. } = &read.outcome else {
            return false;
        };
        let path = format!("/kv/{}?consistency=eventual", read.key);
        let answer = http::get(cluster::api_address(id), &path, READ_TIMEOUT);
        !answer.is_ok_and(|answer| answer.json()["value"].as_str() == value.as_deref())
    };
    let shared_key_reads = || reads.iter().filter(|read| read.key.starts_with("hot-"));
    let compare = |id| -> Option<String> {
        let read = client.enter(|| {
            let mut differing = shared_key_reads().find(|read| differs(id, read));
            wait_until(TIMEOUT / 3, || {
                differing = shared_key_reads().find(|read| differs(id, read));
                differing.is_none()
            });
            differing
        })?;
        Some(format!("n{id} has other data than {read:?}"))
    };
    deployment.cluster.ids().filter_map(compare).collect()
}

/// Returns the first [`ERRORS_SHOWN`] errors, followed by a line with the number of omitted errors.
fn first_errors(errors: impl ExactSizeIterator<Item = String>) -> Vec<String> {
    let count = errors.len();
    let mut shown: Vec<String> = errors.take(ERRORS_SHOWN).collect();
    if count > ERRORS_SHOWN {
        shown.push(format!("and {} more", count - ERRORS_SHOWN));
    }
    shown
}

fn keep_logs(from: &Path, to: &Path) -> Result<()> {
    let copy_logs = || -> std::io::Result<()> {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let is_log = entry.path().extension().is_some_and(|kind| kind == "log");
            if is_log {
                fs::copy(entry.path(), to.join(entry.file_name()))?;
            }
        }
        Ok(())
    };
    copy_logs().with_context(|| format!("cannot copy the logs to {}", to.display()))
}

fn summary(file: PathBuf, history: &History, statuses: usize, answers: usize) -> Summary {
    let count = |wanted: fn(&Outcome) -> bool| {
        let operations = history.operations.iter();
        operations
            .filter(|operation| wanted(&operation.outcome))
            .count()
    };
    let mut ends: Vec<u64> = Vec::new();
    let mut terms = BTreeSet::new();
    for operation in &history.operations {
        if let Outcome::Written { term, .. } = operation.outcome {
            ends.push(operation.ended);
            terms.insert(term);
        }
    }
    ends.sort_unstable();
    let gaps = ends.windows(2).map(|pair| pair[1] - pair[0]);
    Summary {
        history: file,
        incidents: history.incidents.len(),
        written: ends.len(),
        found: count(|outcome| matches!(outcome, Outcome::Found { .. })),
        unknown: count(|outcome| matches!(outcome, Outcome::Unknown(_))),
        refused: count(|outcome| matches!(outcome, Outcome::Refused(_))),
        terms: terms.len(),
        longest_gap: Duration::from_nanos(gaps.max().unwrap_or_default()),
        statuses,
        answers,
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            history,
            incidents,
            written,
            found,
            unknown,
            refused,
            terms,
            longest_gap,
            statuses,
            answers,
        } = self;
        writeln!(
            out,
            "{written} writes acknowledged in {terms} terms, {found} reads, {unknown} writes with unknown result, {refused} rejected; \
         longest time without a write: {:.2} s",
            longest_gap.as_secs_f64()
        )?;
        write!(
            out,
            "linearizable, no lost writes, one writer at a time: {incidents} events, {statuses} samples of lb status, {answers} of the write VIP; {}",
            history.display()
        )
    }
}
