//! `lab tour`: demonstrates and checks the features of `lb` in several steps.

mod connections;
mod fresh_reads;
mod repetition;
mod transfer;

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lb_lab::balancer::{READ_SERVICE, WRITE_SERVICE};
use lb_lab::cluster::Role;
use lb_lab::deployment::START_TIMEOUT;
use lb_lab::http::{self, Connection};
use lb_lab::lab::Namespace;
use lb_lab::traffic::Failure;
use lb_lab::traffic::sampling::Sampler;
use lb_lab::traffic::writes::{Plan, Report, WriteStream};
use lb_lab::wait::{interrupted, pause, wait_until};
use lb_lab::{binaries, traffic};
use serde_json::json;

use self::repetition::{Conclusive, Disturbance, RoleHistory};
use crate::Outcome;
use crate::demo::{Demo, Purpose, WITH_ROOT};

/// Number of requests in the steps that count them.
const REQUESTS: usize = 100;
/// How often a step is tried while the nodes change their roles by themselves.
const ATTEMPTS_MAX: usize = 4;
/// After a disturbance, the nodes' timers are this many times as long. They start with their defaults,
/// so that a machine that is not busy shows a fast failover.
const SLOWDOWN: u32 = 10;
/// How long a node may take to log a new role.
const LOG_DELAY: Duration = Duration::from_secs(1);
/// How long clients write before the leader is killed, and after the election.
const STREAM_TIME: Duration = Duration::from_secs(2);
/// Maximum time from the end of the election to the first successful write.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// Pause between two new connections.
const CONNECT_PAUSE: Duration = Duration::from_millis(5);
/// Timeout for everything else.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the tour and prints PASS or FAIL for each step.
pub fn tour() -> Result<Outcome> {
    println!(
        "Tour of lb: three Raft nodes, a port for writes, one for reads, and an HTTP port for both."
    );
    match lb_lab::privilege::is_privileged() {
        true => {
            println!("The client is behind a NAT, and lb has the restrictions of lb.service.\n")
        }
        false => println!("{WITH_ROOT}\n"),
    }
    let started = Instant::now();
    let demo = Demo::start(Purpose::Tour, |step| println!("      {step} …"))?;
    println!(
        "PASS  the lab is running ({:.1} s)",
        started.elapsed().as_secs_f64()
    );
    let mut tour = Tour {
        demo,
        killed_node: None,
        kills: 0,
        fresh_keys: 0,
        failed_steps: 0,
    };
    tour.step("writes reach the leader", |tour| {
        tour.repeat(Disturbance::AnyChange, Tour::write)
    })?;
    tour.step("reads reach the replicas", |tour| {
        tour.repeat(Disturbance::AnyChange, Tour::read)
    })?;
    let title = match tour.demo.lab() {
        Some(_) => "this machine reaches the VIP",
        None => "a replica names itself",
    };
    tour.step(title, |tour| {
        tour.repeat(Disturbance::AnyChange, Tour::read_from_host)
    })?;
    tour.step("writes continue after the leader is killed", |tour| {
        tour.repeat(Disturbance::LeaderLosesRole, Tour::kill_leader)
    })?;
    tour.step("the killed node returns", Tour::restart)?;
    tour.step("one HTTP connection outlasts a transfer", |tour| {
        tour.repeat(Disturbance::SecondLeaderLosesRole, Tour::transfer)
    })?;
    tour.step("reads at the followers miss no write", |tour| {
        tour.repeat(Disturbance::AnyChange, Tour::read_own_writes)
    })?;
    tour.step("lb counts all connections", Tour::stats)?;
    tour.finish()
}

struct Tour {
    demo: Demo,
    /// The node that was killed, until it is restarted.
    killed_node: Option<usize>,
    kills: usize,
    /// The number of keys that were written for fresh reads.
    fresh_keys: usize,
    failed_steps: usize,
}

impl Tour {
    /// Runs a step. If it fails, prints the error and continues with the next step.
    ///
    /// # Errors
    /// Only if the user interrupts the tour.
    fn step(&mut self, title: &str, action: fn(&mut Self) -> Result<String>) -> Result<()> {
        let outcome = action(self);
        if interrupted() {
            bail!("interrupted");
        }
        match outcome {
            Ok(detail) => println!("PASS  {title}: {detail}"),
            Err(error) => {
                self.failed_steps += 1;
                println!("FAIL  {title}: {error:#}");
            }
        }
        Ok(())
    }

    /// Runs `action` as soon as `lb` knows the roles of all nodes. If it fails during a disturbance
    /// of the cluster, repeats it with slower nodes.
    fn repeat(
        &mut self,
        disturbance: Disturbance,
        action: fn(&mut Self) -> Result<String>,
    ) -> Result<String> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let earlier = RoleHistory::read(&self.demo.cluster);
            let error = match self.wait_for_targets().and_then(|()| action(self)) {
                Ok(detail) => return Ok(detail),
                Err(error) if error.is::<Conclusive>() || interrupted() => return Err(error),
                Err(error) => error,
            };
            // A request can fail before the node has logged its new role.
            pause(LOG_DELAY);
            let later = RoleHistory::read(&self.demo.cluster);
            let Some(id) = later.find_disturbed_node(&earlier, disturbance) else {
                return Err(error);
            };
            if attempts == ATTEMPTS_MAX {
                return Err(error.context(format!(
                    "the nodes changed their roles by themselves in each of {attempts} attempts, \
                     so this machine is too busy for the cluster"
                )));
            }
            let error = format!("{error:#}");
            let error = error.lines().next().unwrap_or_default();
            println!("      n{id} changed its role by itself, as on a busy machine: {error}");
            println!("      repeating the step, with {SLOWDOWN} times the nodes' usual timeouts …");
            self.killed_node = None;
            self.demo.cluster.restart_slower(SLOWDOWN)?;
            self.demo.cluster.wait_until_settled(START_TIMEOUT)?;
        }
    }

    /// Waits until the write service uses the leader, and the read service all other running nodes.
    fn wait_for_targets(&mut self) -> Result<()> {
        let Demo {
            balancer, cluster, ..
        } = &mut self.demo;
        let running = cluster
            .ids()
            .filter(|&id| cluster.pid(id).is_some())
            .count();
        let description = "waiting until lb uses the leader for writes and the replicas for reads";
        let status = balancer.wait_for_status(description, STEP_TIMEOUT, |status| {
            let roles = cluster.roles();
            let is_used_for = |service, role, count| {
                let nodes = roles.iter().filter(|(_, own_role)| **own_role == role);
                let names: Vec<String> = nodes.map(|(id, _)| format!("n{id}")).collect();
                let mut targets = status.targets(service);
                targets.sort_unstable();
                names.len() == count && targets == names
            };
            is_used_for(WRITE_SERVICE, Role::Leader, 1)
                && is_used_for(READ_SERVICE, Role::Replica, running - 1)
        });
        status.map(drop)
    }

    fn finish(self) -> Result<Outcome> {
        let Self {
            demo, failed_steps, ..
        } = self;
        let shutdown = demo.shut_down();
        match &shutdown {
            Ok(()) => println!("PASS  all processes exited normally, and the lab was removed"),
            Err(error) => println!("FAIL  shutdown of the lab: {error:#}"),
        }
        if failed_steps == 0 && shutdown.is_ok() {
            println!("\nAll steps passed.");
            return Ok(Outcome::Passed);
        }
        println!("\nSome steps failed.");
        Ok(Outcome::Failed)
    }

    fn client(&self) -> &Namespace {
        self.demo.client()
    }

    /// Checks that the leader answers all writes. Uses a new connection for each write, because
    /// `lb` selects the server for each connection.
    fn write(&mut self) -> Result<String> {
        let leader = self.demo.cluster.wait_for_leader(None, STEP_TIMEOUT)?;
        let write = self.demo.write;
        let counts_by_node = self.client().enter(|| {
            count_answers(|number| {
                let mut connection = Connection::open(write, STEP_TIMEOUT)?;
                write_value(&mut connection, &tour_key(number), &tour_value(number))
            })
        })?;
        ensure!(
            counts_by_node.keys().eq([&leader]),
            "n{leader} is the leader, but the writes were answered by {}",
            format_counts(&counts_by_node)
        );
        Ok(format!(
            "{REQUESTS} of {REQUESTS} writes were answered by the leader, n{leader}"
        ))
    }

    fn read(&mut self) -> Result<String> {
        let leader = self.demo.cluster.wait_for_leader(None, STEP_TIMEOUT)?;
        let read = self.demo.read;
        let counts_by_node = self.client().enter(|| {
            count_answers(|number| {
                let mut connection = Connection::open(read, STEP_TIMEOUT)?;
                expect_value(&mut connection, &tour_key(number), &tour_value(number))
            })
        })?;
        let replicas = self.demo.cluster.ids().filter(|&id| id != leader);
        ensure!(
            counts_by_node.keys().copied().eq(replicas),
            "n{leader} is the leader, but the reads were answered by {}",
            format_counts(&counts_by_node)
        );
        Ok(format!(
            "all values were correct; answered by {}",
            format_counts(&counts_by_node)
        ))
    }

    fn read_from_host(&mut self) -> Result<String> {
        let read = self.demo.read;
        let node = traffic::connections::request_node_id(read);
        let node = node.map_err(|failure| anyhow::anyhow!("request to {read}: {failure}"))?;
        Ok(format!("n{node} answered a request to {read}"))
    }

    fn kill_leader(&mut self) -> Result<String> {
        let (write, is_proxied) = (self.demo.write, self.demo.lab().is_none());
        // With the keys of an earlier attempt, a lost write would not be noticed.
        self.kills += 1;
        let plan = Plan::steady(&format!("tour-stream-{}", self.kills));
        let stream = WriteStream::start(self.client(), write, &plan);
        let sampler = Sampler::start(self.client(), CONNECT_PAUSE, move || {
            let connected = match is_proxied {
                // The proxy accepts each connection, so only an answer proves that it has a server.
                true => http::get(write, "/whoami", STEP_TIMEOUT).map(drop),
                false => TcpStream::connect(write).map(drop),
            };
            connected.map_err(Failure::from)
        });
        pause(STREAM_TIME);
        let cluster = &mut self.demo.cluster;
        let old_leader = cluster.wait_for_leader(None, STEP_TIMEOUT)?;
        let signalled_at = Instant::now();
        cluster.kill(old_leader)?;
        let killed_at = Instant::now();
        self.killed_node = Some(old_leader);
        println!("      the leader, n{old_leader}, was killed (SIGKILL)");
        let new_leader = cluster.wait_for_leader(Some(old_leader), STEP_TIMEOUT)?;
        let election_time = killed_at.elapsed();
        pause(STREAM_TIME);
        // One of the writers has then started a successful write after the election.
        stream.wait_for_more(plan.writers + 1, STEP_TIMEOUT);
        let (report, attempts) = (stream.stop(), sampler.stop());
        self.check_nothing_lost(&report, new_leader)?;
        let slowest = connections::check(&attempts, &(signalled_at..killed_at))?;

        let outage = report
            .outage(killed_at)
            .context("no write was acknowledged after the leader was killed")?;
        println!(
            "      n{new_leader} is the new leader; first successful write after {} ms, last failed write after {} ms",
            outage.until_acknowledged.as_millis(),
            outage.until_last_failure.unwrap_or_default().as_millis()
        );
        ensure!(
            outage.until_acknowledged < election_time + RECOVERY_MAX,
            "no successful write for {:?}, although the election took only {election_time:?}",
            outage.until_acknowledged
        );
        self.wait_for_targets()?;
        Ok(format!(
            "writes continued on n{new_leader} after {} ms; no new connection was refused, and the slowest \
             took {} ms; {} writes acknowledged, none lost, {} failed",
            outage.until_acknowledged.as_millis(),
            slowest.as_millis(),
            report.acknowledged().count(),
            report.failures().count()
        ))
    }

    fn check_nothing_lost(&self, report: &Report, leader: usize) -> Result<()> {
        let lost = report.lost(self.client(), self.demo.cluster.addresses(leader).api)?;
        ensure!(
            lost.is_empty(),
            Conclusive(format!(
                "{} acknowledged writes are lost, for example {:?}",
                lost.len(),
                lost.first()
            ))
        );
        Ok(())
    }

    fn restart(&mut self) -> Result<String> {
        let id = self.killed_node.take().context("no node was killed")?;
        let cluster = &mut self.demo.cluster;
        let known_roles = cluster.logged_roles(id).len();
        cluster.start_node(id)?;
        let started = Instant::now();
        // The node's first line follows its line as the leader, and would count as a disturbance.
        wait_until(STEP_TIMEOUT, || {
            cluster.logged_roles(id).len() > known_roles
        });
        // This only waits until lb uses all nodes. The node may win a further election, and then
        // gets the writes instead of reads.
        self.repeat(Disturbance::LeaderLosesRole, |_| Ok(String::new()))?;
        Ok(format!(
            "n{id} gets connections again after {} ms",
            started.elapsed().as_millis()
        ))
    }

    fn stats(&mut self) -> Result<String> {
        let output = Command::new(binaries::find("lb")?)
            .args(["stats", "--socket"])
            .arg(self.demo.balancer.socket())
            .output()?;
        ensure!(
            output.status.success(),
            "`lb stats` failed: {}",
            output.status
        );
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            println!("      {line}");
        }
        let stats = self.demo.balancer.stats()?;
        let connections = |service: &str| {
            let targets = stats
                .targets
                .iter()
                .filter(|target| target.service == service);
            targets.map(|target| target.connections).sum::<u64>()
        };
        let (writes, reads) = (connections(WRITE_SERVICE), connections(READ_SERVICE));
        // Both counts must exceed `REQUESTS`, because `kill_leader` and `read_from_host` opened
        // connections, too.
        ensure!(
            writes > REQUESTS as u64 && reads > REQUESTS as u64,
            "lb counted only {writes} connections for writes and {reads} for reads"
        );
        Ok(format!(
            "{writes} connections for writes, {reads} for reads"
        ))
    }
}

fn tour_key(number: usize) -> String {
    format!("tour-{number}")
}

fn tour_value(number: usize) -> String {
    format!("value {number}")
}

/// Writes a value, and returns the node that has answered.
fn write_value(connection: &mut Connection, key: &str, value: &str) -> Result<usize> {
    let body = json!({ "key": key, "value": value });
    node_of(&connection.request("POST", "/kv", Some(&body))?)
}

/// Checks that `key` has the `expected` value, and returns the node that has answered.
fn expect_value(connection: &mut Connection, key: &str, expected: &str) -> Result<usize> {
    let answer = connection.request("GET", &format!("/kv/{key}"), None)?;
    let node = node_of(&answer)?;
    let value = &answer.json()["value"];
    ensure!(
        *value == expected,
        Conclusive(format!("wrong value: {value}"))
    );
    Ok(node)
}

/// Sends [`REQUESTS`] requests and returns how many each node has answered.
fn count_answers(
    mut request: impl FnMut(usize) -> Result<usize>,
) -> Result<BTreeMap<usize, usize>> {
    let mut counts_by_node = BTreeMap::new();
    for number in 0..REQUESTS {
        let node = request(number).with_context(|| format!("request {number}"))?;
        *counts_by_node.entry(node).or_default() += 1;
    }
    Ok(counts_by_node)
}

/// Returns the node that has sent a successful answer.
fn node_of(answer: &lb_lab::http::Response) -> Result<usize> {
    ensure!(
        answer.status == 200,
        "status {}: {}",
        answer.status,
        String::from_utf8_lossy(&answer.body).trim()
    );
    let id = answer
        .header("x-raft-node")
        .context("the response contains no node ID")?;
    id.parse()
        .with_context(|| format!("invalid node ID {id:?}"))
}

fn format_counts(counts_by_node: &BTreeMap<usize, usize>) -> String {
    let parts: Vec<String> = counts_by_node
        .iter()
        .map(|(id, count)| format!("n{id} ({count})"))
        .collect();
    parts.join(", ")
}
