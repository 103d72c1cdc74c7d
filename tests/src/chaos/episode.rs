//! Runs one system with the faults of one seed, and checks the result.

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
use super::layout::Layout;
use super::schedule::schedule;
use super::sessions;
use super::system::{HOSTS, System, TIMEOUT, is_ready};
use super::vip::{Tenure, Vip};
use crate::balancer::leader_history::contradictions;
use crate::balancer::{Balancer, Flow, Flows, READ_SERVICE, WRITE_SERVICE};
use crate::lab::{ThreadCgroup, address};
use crate::traffic::leader_probe::{Contradiction, LeaderProbe, ProbeResults};
use crate::wait::{pause, wait_for, wait_until};
use crate::{cluster, http};

/// Number of clients.
const CLIENTS: usize = 8;
/// Pause between two requests for the status.
const STATUS_PAUSE: Duration = Duration::from_millis(15);
/// The same for each of several balancers. It is longer, to save CPU time.
const PEER_STATUS_PAUSE: Duration = Duration::from_millis(80);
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
    /// The balancers.
    pub layout: Layout,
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

/// Runs an episode and checks the result. Calls `log` with a description of each event.
///
/// # Errors
/// A check failed. The error describes how to repeat the episode.
pub fn run(plan: &Plan, log: &mut dyn FnMut(&str)) -> Result<Summary> {
    let name = format!("{}-{}", plan.layout, plan.seed);
    let file = plan.out.join(format!("{name}.jsonl"));
    // Create the cgroup before the lab. The lab's processes are in its parent cgroup.
    let steered = ThreadCgroup::new()?;
    let started = System::start(plan.layout, plan.seed, &steered);
    let mut system = started.context("cannot start the nodes and balancers")?;
    let observed = observe(plan, &mut system, &steered, log)?;
    observed.history.write(&file)?;
    let mut errors = observed.errors;
    let violations = check(&observed.history);
    errors.extend(first_errors(violations.iter().map(ToString::to_string)));
    if !errors.is_empty() {
        let logs = plan.out.join(name);
        keep_logs(&system, &logs)?;
        bail!(
            "{}\n\nhistory: {}; logs: {}; to repeat: cargo xtask chaos --minutes 1 --seed {} --layout {}",
            errors.join("\n\n"),
            file.display(),
            logs.display(),
            plan.seed,
            plan.layout
        );
    }
    system.shut_down()?;
    Ok(summary(
        file,
        &observed.history,
        observed.statuses,
        observed.answers,
    ))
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
    system: &mut System,
    cgroup: &ThreadCgroup,
    log: &mut dyn FnMut(&str),
) -> Result<Observed> {
    let client = system.lab.client().clone();
    let has_peers = plan.layout.has_peers();
    let clock = Clock::start();
    let mut vip = has_peers.then(|| Vip::start(system)).transpose()?;
    let hosts = [&client, system.steered_host()];
    let clients = ClientThreads::start_on(hosts, cgroup, clock, plan.seed, CLIENTS);
    let status_pause = if has_peers {
        PEER_STATUS_PAUSE
    } else {
        STATUS_PAUSE
    };
    let balancers = system.balancers.iter();
    let watches = balancers.map(|balancer| balancer.watch_status(status_pause));
    let watches: Vec<_> = watches.collect();
    let start_probe = || LeaderProbe::start(&client, address::WRITE);
    let leader_probe = match has_peers {
        true => start_probe(),
        false => start_probe().merge(cgroup.enter(start_probe)),
    };
    let steps = schedule(plan.seed, plan.layout, plan.faults);
    let mut injector = FaultInjector::new(system, vip.as_mut(), &steps, clock, log);
    let fault_result = injector.run();
    let incidents = std::mem::take(&mut injector.incidents);
    drop(injector);
    let stable = fault_result
        .and_then(|()| wait_until_stable(system, &clients, log))
        .and_then(|()| check_data_paths_are_used(system, cgroup));

    let mut operations = clients.stop();
    let probe_results = leader_probe.stop();
    let statuses: Vec<_> = watches.into_iter().map(|watch| watch.stop()).collect();
    let mut errors = Vec::new();
    match stable {
        Ok(()) => {
            let keys: BTreeSet<&str> = operations
                .iter()
                .map(|operation| operation.key.as_str())
                .collect();
            let keys: Vec<String> = keys.into_iter().map(str::to_owned).collect();
            let final_reads = read_all(&client, clock, CLIENTS, &keys)?;
            errors.extend(differing_nodes(system, &final_reads));
            operations.extend(final_reads);
            if let Some(Err(error)) = vip.as_mut().map(|vip| check_replication(system, vip)) {
                errors.push(format!("{error:#}"));
            }
        }
        Err(error) => errors.push(format!("{error:#}")),
    }
    for (number, statuses) in (1..).zip(&statuses) {
        let found = contradictions(statuses).into_iter();
        errors.extend(first_errors(
            found.map(|error| format!("lb{number}: {error}")),
        ));
    }
    let answers = match &vip {
        Some(vip) => {
            errors.extend(first_errors(vip.sessions.losses().into_iter()));
            contradictions_of_each_balancer(&probe_results, &vip.tenures)
        }
        None => probe_results.contradictions(),
    };
    errors.extend(first_errors(answers.iter().map(ToString::to_string)));
    let statuses = statuses.iter().flatten();
    Ok(Observed {
        errors,
        statuses: statuses.filter(|sample| sample.value.is_ok()).count(),
        answers: probe_results.answers().count(),
        history: History {
            operations,
            incidents,
        },
    })
}

/// Returns the contradictions among the answers that one balancer has forwarded. Each balancer
/// detects a leader change with its own checks, so two balancers may disagree for a short time.
fn contradictions_of_each_balancer(
    results: &ProbeResults,
    tenures: &[Tenure],
) -> Vec<Contradiction> {
    let of_balancer = |number| {
        let samples = results.samples.iter().filter(|sample| {
            tenures.iter().any(|tenure| {
                tenure.balancer == number
                    && tenure.from <= sample.started
                    && tenure.until.is_none_or(|until| sample.ended <= until)
            })
        });
        let samples = samples.cloned().collect();
        ProbeResults { samples }.contradictions()
    };
    (1..=HOSTS).flat_map(of_balancer).collect()
}

/// Checks that the replication has recovered: each balancer gets all sessions, and the sessions
/// continue while the VIP moves to each other balancer.
fn check_replication(system: &System, vip: &mut Vip) -> Result<()> {
    vip.sessions.wait_for_answers()?;
    let holder = vip.holder().context("no balancer has the VIP")?;
    for step in 1..HOSTS {
        let number = (holder - 1 + step) % HOSTS + 1;
        let balancer = &system.balancers[number - 1];
        let is_ready = wait_until(TIMEOUT, || is_ready(balancer));
        ensure!(is_ready, "lb{number}: {:?}", balancer.lb(&["ready"]));
        let replicated = vip.sessions.wait_until_replicated(balancer);
        replicated.with_context(|| format!("lb{number} after the last fault"))?;
        vip.assign(system, number)?;
        let answered = vip.sessions.wait_for_answers();
        answered.with_context(|| format!("after the final move to lb{number}"))?;
    }
    Ok(())
}

/// Waits until the cluster and `lb` agree on the leader and the replicas, and no request fails for
/// [`STABLE_TIME`].
fn wait_until_stable(
    system: &mut System,
    clients: &ClientThreads,
    log: &mut dyn FnMut(&str),
) -> Result<()> {
    let started = Instant::now();
    let mut last_failure = String::from("the cluster and lb never agreed");
    let stable = wait_for(TIMEOUT, || {
        let leader = agreed_leader(system)?;
        let before = clients.progress();
        pause(STABLE_TIME);
        let after = clients.progress();
        if after.without_failures_since(&before) && agreed_leader(system) == Some(leader) {
            return Some(());
        }
        last_failure =
            format!("n{leader} was the leader, but then requests failed: {before:?}, {after:?}");
        None
    });
    if stable.is_none() {
        bail!(
            "not stable within {TIMEOUT:?} after the last fault: {last_failure}; {:?}; {:?}",
            system.cluster.roles(),
            system
                .balancers
                .iter()
                .map(Balancer::status)
                .collect::<Vec<_>>()
        );
    }
    log(&format!(
        "stable {:.1} s after the last fault",
        (started.elapsed() - STABLE_TIME).as_secs_f64()
    ));
    Ok(())
}

/// Checks that the clients' connections take the paths that the layout is meant to test.
fn check_data_paths_are_used(system: &System, cgroup: &ThreadCgroup) -> Result<()> {
    let balancer = &system.balancers[0];
    if system.layout == Layout::Proxy {
        ensure!(balancer.status()?.proxied > 0, "no connection is proxied");
        return Ok(());
    }
    // A connection that was steered in `connect()` is only listed while it is open. Those of the
    // clients last for half a second, and a busy machine can need longer for the list.
    let connect = || http::Connection::open(address::WRITE, TIMEOUT);
    let _lasting = cgroup.enter(|| system.steered_host().enter(connect))?;
    let flows = balancer.lb(&["flows", "--json", "--limit", FLOWS_MAX])?;
    let Flows { flows, .. } = serde_json::from_str(&flows)?;
    // With `connect()`, the server sees the client's own address. A server on a balancer's host
    // may also see the address of the remote client.
    let remote_client = format!("{}:", address::client(1));
    let is_remote =
        |flow: &Flow| system.layout.has_peers() && flow.client.starts_with(&remote_client);
    let is_steered = |flow: &&Flow| flow.snat == flow.client && !is_remote(flow);
    let steered = flows.iter().filter(is_steered).count();
    ensure!(
        0 < steered && steered < flows.len(),
        "{steered} of {} connections used connect()",
        flows.len()
    );
    if system.layout == Layout::Direct {
        for id in system.cluster.ids() {
            let seen = || Some(system.lab.client().enter(|| sessions::connect(id)).ok()?.1);
            let is_direct = wait_until(TIMEOUT, || seen() == Some(address::client(1)));
            ensure!(is_direct, "n{id} sees the client as {:?}", seen());
        }
    }
    Ok(())
}

/// Returns the leader, if the cluster and all balancers agree on all roles.
fn agreed_leader(system: &System) -> Option<usize> {
    let leader = system.cluster.leader()?;
    let name = |id| format!("n{id}");
    let other_nodes = system.cluster.ids().filter(|&id| id != leader);
    let replicas: Vec<String> = other_nodes.map(name).collect();
    let agrees = |balancer: &Balancer| {
        balancer.status().is_ok_and(|status| {
            let mut reads = status.targets(READ_SERVICE);
            reads.sort_unstable();
            status.targets(WRITE_SERVICE) == [name(leader)] && reads == replicas
        })
    };
    system.balancers.iter().all(agrees).then_some(leader)
}

/// Compares the values on each node with the linearizable reads at the end. Returns the nodes that
/// still differ after a timeout.
fn differing_nodes(system: &System, reads: &[Operation]) -> Vec<String> {
    let client = system.lab.client();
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
    system.cluster.ids().filter_map(compare).collect()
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

fn keep_logs(system: &System, to: &Path) -> Result<()> {
    let copy_logs = || -> std::io::Result<()> {
        fs::create_dir_all(to)?;
        for (number, balancer) in (1..).zip(&system.balancers) {
            fs::copy(balancer.log(), to.join(format!("lb{number}.log")))?;
        }
        for entry in fs::read_dir(system.lab.run_directory())? {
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
