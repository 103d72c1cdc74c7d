//! `lab tour`: demonstrates and checks the features of `lb` in several steps.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lb_lab::balancer::{READ_SERVICE, WRITE_SERVICE};
use lb_lab::cluster::Role;
use lb_lab::http::{self, Connection};
use lb_lab::lab::Namespace;
use lb_lab::traffic::sampling::{Sample, Sampler};
use lb_lab::traffic::writes::{Plan, Report, WriteStream};
use lb_lab::wait::{interrupted, pause};
use lb_lab::{binaries, traffic};
use serde_json::json;

use crate::Outcome;
use crate::demo::{self, Demo, WITH_ROOT};

/// Number of requests in the steps that count them.
const REQUESTS: usize = 100;
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long clients write before the leader is killed, and after the election.
const STREAM_TIME: Duration = Duration::from_secs(2);
/// Maximum time without successful writes. An election in the lab takes about half a second.
const OUTAGE_MAX: Duration = Duration::from_secs(5);
/// Pause between two new connections.
const CONNECT_PAUSE: Duration = Duration::from_millis(5);
/// Timeout for everything else.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the tour and prints PASS or FAIL for each step.
pub fn tour() -> Result<Outcome> {
    println!("Tour of lb: three Raft nodes, one address for writes and one for reads.");
    match demo::has_root() {
        true => {
            println!("The client is behind a NAT, and lb has the restrictions of lb.service.\n")
        }
        false => println!("{WITH_ROOT}\n"),
    }
    let started = Instant::now();
    let demo = Demo::start(|step| println!("      {step} …"))?;
    println!(
        "PASS  the lab is running ({:.1} s)",
        started.elapsed().as_secs_f64()
    );
    let mut tour = Tour {
        demo,
        killed_node: None,
        failed_steps: 0,
    };
    tour.step("writes reach the leader", Tour::write)?;
    tour.step("reads reach the replicas", Tour::read)?;
    let title = match tour.demo.lab() {
        Some(_) => "this machine reaches the VIP",
        None => "a replica names itself",
    };
    tour.step(title, Tour::read_from_host)?;
    tour.step(
        "writes continue after the leader is killed",
        Tour::kill_leader,
    )?;
    tour.step("the killed node returns as a replica", Tour::restart)?;
    tour.step("lb counts all connections", Tour::stats)?;
    tour.finish()
}

struct Tour {
    demo: Demo,
    /// The node that was killed, until it is restarted.
    killed_node: Option<usize>,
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
                let body = json!({ "key": tour_key(number), "value": tour_value(number) });
                let mut connection = Connection::open(write, REQUEST_TIMEOUT)?;
                let answer = connection.request("POST", "/kv", Some(&body))?;
                ensure!(answer.status == 200, "status {}", answer.status);
                node_of(&answer)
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
        let read = self.demo.read;
        let counts_by_node = self.client().enter(|| {
            count_answers(|number| {
                let mut connection = Connection::open(read, REQUEST_TIMEOUT)?;
                let answer =
                    connection.request("GET", &format!("/kv/{}", tour_key(number)), None)?;
                ensure!(answer.status == 200, "status {}", answer.status);
                let value = &answer.json()["value"];
                ensure!(*value == tour_value(number), "wrong value: {value}");
                node_of(&answer)
            })
        })?;
        let roles = self.demo.cluster.roles();
        let replicas = roles.iter().filter(|(_, role)| **role == Role::Replica);
        ensure!(
            counts_by_node.keys().eq(replicas.map(|(id, _)| id)),
            "the roles are {roles:?}, but the reads were answered by {}",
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
        let old_leader = self.demo.cluster.wait_for_leader(None, STEP_TIMEOUT)?;
        let (write, is_proxied) = (self.demo.write, self.demo.lab().is_none());
        let stream = WriteStream::start(self.client(), write, &Plan::steady("tour-stream"));
        let connections = Sampler::start(self.client(), CONNECT_PAUSE, move || {
            let connected = match is_proxied {
                // The proxy accepts each connection, so only an answer proves that it has a server.
                true => http::get(write, "/whoami", STEP_TIMEOUT).map(drop),
                false => TcpStream::connect(write).map(drop),
            };
            connected.map_err(|error| error.to_string())
        });
        pause(STREAM_TIME);
        self.demo.cluster.kill(old_leader)?;
        self.killed_node = Some(old_leader);
        let killed_at = Instant::now();
        println!("      the leader, n{old_leader}, was killed (SIGKILL)");
        let new_leader = self
            .demo
            .cluster
            .wait_for_leader(Some(old_leader), STEP_TIMEOUT)?;
        pause(STREAM_TIME);
        let report = stream.stop();
        let mut connections = connections.stop();
        // A request that has reached the old leader is lost with it.
        connections
            .retain(|sample| !is_proxied || sample.value.is_ok() || sample.started > killed_at);
        let slowest = slowest_connection(&connections)?;

        let outage = report
            .outage(killed_at)
            .context("no write was acknowledged after the leader was killed")?;
        println!(
            "      n{new_leader} is the new leader; first successful write after {} ms, last failed write after {} ms",
            outage.until_acknowledged.as_millis(),
            outage.until_last_failure.unwrap_or_default().as_millis()
        );
        ensure!(
            outage.until_acknowledged < OUTAGE_MAX,
            "no successful write for {:?}",
            outage.until_acknowledged
        );
        let status = self.demo.balancer.status()?;
        let target = status.targets(WRITE_SERVICE);
        ensure!(
            target == [format!("n{new_leader}")],
            "n{new_leader} is the leader, but the write service uses {target:?}"
        );
        self.check_nothing_lost(&report, new_leader)?;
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
            "{} acknowledged writes are lost, for example {:?}",
            lost.len(),
            lost.first()
        );
        Ok(())
    }

    fn restart(&mut self) -> Result<String> {
        let id = self.killed_node.take().context("no node was killed")?;
        self.demo.cluster.start_node(id)?;
        let started = Instant::now();
        let name = format!("n{id}");
        self.demo.balancer.wait_for_status(
            "waiting until the node gets reads",
            STEP_TIMEOUT,
            |status| status.targets(READ_SERVICE).contains(&name.as_str()),
        )?;
        Ok(format!(
            "n{id} gets reads again after {} ms",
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

/// Returns how long the slowest connection took, or an error if one was refused.
fn slowest_connection(connections: &[Sample<Result<(), String>>]) -> Result<Duration> {
    for connection in connections {
        if let Err(error) = &connection.value {
            bail!("a new connection failed: {error}");
        }
    }
    let times = connections
        .iter()
        .map(|sample| sample.ended - sample.started);
    times.max().context("there was no connection")
}

fn tour_key(number: usize) -> String {
    format!("tour-{number}")
}

fn tour_value(number: usize) -> String {
    format!("value {number}")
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

fn node_of(answer: &lb_lab::http::Response) -> Result<usize> {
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
