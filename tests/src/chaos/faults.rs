//! Runs a [schedule](super::schedule) of faults on a deployment, and undoes each fault.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use super::history::{Clock, Incident};
use super::schedule::{Fault, FaultTarget, Step};
use crate::cluster;
use crate::deployment::Deployment;
use crate::http::Connection;
use crate::lab::{NIC, address, ip};
use crate::wait::{interrupted, pause};

/// For `Fault::Stutter`: how long the node is stopped each time.
const STUTTER_STOP: Duration = Duration::from_millis(60);
/// For `Fault::Stutter`: time between two stops.
const STUTTER_PERIOD: Duration = Duration::from_millis(100);
/// The check interval of the configuration, and the interval that every second reload switches to.
const DEFAULT_INTERVAL: &str = "interval = \"100ms\"";
const SLOWER_INTERVAL: &str = "interval = \"120ms\"";
/// A line that selects another algorithm for the read service. That service is the last one in the
/// file.
const RANDOM: &str = "algorithm = \"random\"\n";
/// Timeout of a leadership transfer.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A device on which every write fails, as on a full disk.
const FULL_DEVICE: &str = "/dev/full";

/// A part of the deployment. It can have one fault at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Node(usize),
    Balancer,
}

impl fmt::Display for Part {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(out, "n{id}"),
            Self::Balancer => out.write_str("the balancer"),
        }
    }
}

/// A future event.
#[derive(Debug, Clone, Copy)]
enum Event {
    Inject(Step),
    /// Stops or continues a node that stutters.
    Signal(usize, Signal),
    Undo(Undo),
}

/// How to undo a fault.
#[derive(Debug, Clone, Copy)]
enum Undo {
    Start(usize),
    /// Continues a stopped node.
    Thaw(usize),
    /// Ends the isolation of a node.
    Rejoin(usize),
    /// Reconnects two nodes.
    Mend(usize, usize),
    /// Sets a link up again.
    Plug(Part),
    StartAgent,
    /// Continues the stopped agent.
    ThawAgent,
    /// Restarts the agent with a log that can be written.
    EmptyLog,
    /// Restores the agent's limit of open files.
    AllowFiles,
}

impl Undo {
    /// Returns the parts that are no longer affected by the fault.
    fn parts(self) -> Vec<Part> {
        match self {
            Self::Start(id) | Self::Thaw(id) | Self::Rejoin(id) => vec![Part::Node(id)],
            Self::Mend(one, other) => vec![Part::Node(one), Part::Node(other)],
            Self::Plug(part) => vec![part],
            Self::StartAgent | Self::ThawAgent | Self::EmptyLog | Self::AllowFiles => {
                vec![Part::Balancer]
            }
        }
    }
}

/// Injects faults into a deployment.
pub struct FaultInjector<'a> {
    deployment: &'a mut Deployment,
    clock: Clock,
    affected: BTreeSet<Part>,
    /// The future events, in any order.
    events: Vec<(Duration, Event)>,
    /// All past events.
    pub incidents: Vec<Incident>,
    log: &'a mut dyn FnMut(&str),
}

impl<'a> FaultInjector<'a> {
    /// Prepares all `steps`. Calls `log` with a description of each event.
    pub fn new(
        deployment: &'a mut Deployment,
        steps: &[Step],
        clock: Clock,
        log: &'a mut dyn FnMut(&str),
    ) -> Self {
        let events = steps.iter().map(|&step| (step.at, Event::Inject(step)));
        Self {
            deployment,
            clock,
            affected: BTreeSet::new(),
            events: events.collect(),
            incidents: Vec::new(),
            log,
        }
    }

    /// Runs all steps. Returns when all faults are undone.
    ///
    /// # Errors
    /// A node or the agent exits by itself.
    pub fn run(&mut self) -> Result<()> {
        let start = Instant::now();
        while let Some((at, event)) = self.next_event() {
            pause((start + at).saturating_duration_since(Instant::now()));
            if interrupted() {
                bail!("interrupted");
            }
            match event {
                Event::Inject(step) => self.inject(step, at)?,
                Event::Signal(id, signal) => self.deployment.cluster.signal(id, signal)?,
                Event::Undo(undo) => self.undo(undo)?,
            }
            self.check_processes()?;
        }
        Ok(())
    }

    fn next_event(&mut self) -> Option<(Duration, Event)> {
        let events = self.events.iter().enumerate();
        let (next, _) = events.min_by_key(|(_, (at, _))| *at)?;
        Some(self.events.remove(next))
    }

    /// Checks that all processes that should be running are running.
    fn check_processes(&mut self) -> Result<()> {
        let Deployment {
            balancer, cluster, ..
        } = &mut *self.deployment;
        if let Some(&id) = cluster.take_exited().first() {
            let log = cluster.last_lines(id, 20);
            bail!("n{id} exited unexpectedly; its log ends with:\n{log}");
        }
        if let Some(status) = balancer.exit_status() {
            bail!("lb exited unexpectedly ({status}):\n{}", balancer.output());
        }
        Ok(())
    }

    fn record(&mut self, what: impl Into<String>) {
        let at = self.clock.now();
        let what = what.into();
        (self.log)(&format!("{:8.3} s  {what}", at as f64 / 1e9));
        self.incidents.push(Incident { at, what });
    }

    fn inject(&mut self, step: Step, at: Duration) -> Result<()> {
        let end = at + step.duration;
        let undo = match step.fault {
            Fault::Kill(victim) => self.inject_into_node("SIGKILL", victim, |deployment, id| {
                deployment.cluster.kill(id)?;
                Ok(Undo::Start(id))
            })?,
            Fault::Terminate(victim) => {
                self.inject_into_node("SIGTERM", victim, |deployment, id| {
                    deployment.cluster.terminate(id)?;
                    Ok(Undo::Start(id))
                })?
            }
            Fault::Suspend(victim) => {
                self.inject_into_node("SIGSTOP", victim, |deployment, id| {
                    deployment.cluster.suspend(id)?;
                    Ok(Undo::Thaw(id))
                })?
            }
            Fault::Stutter(victim) => self.stutter(victim, at, end)?,
            Fault::Isolate(victim) => {
                self.inject_into_node("isolated", victim, |deployment, id| {
                    deployment.lab.isolate(id)?;
                    Ok(Undo::Rejoin(id))
                })?
            }
            Fault::Disconnect(victim) => self.disconnect_nodes(victim)?,
            Fault::Unplug(victim) => {
                self.inject_into_node("link down", victim, |deployment, id| {
                    set_link(deployment, Part::Node(id), "down")?;
                    Ok(Undo::Plug(Part::Node(id)))
                })?
            }
            Fault::KillAgent => self.inject_into_balancer("SIGKILL of lb", |deployment| {
                deployment.balancer.kill()?;
                Ok(Undo::StartAgent)
            })?,
            Fault::SuspendAgent => self.inject_into_balancer("SIGSTOP of lb", |deployment| {
                deployment.balancer.signal(Signal::STOP)?;
                Ok(Undo::ThawAgent)
            })?,
            Fault::UnplugBalancer => {
                self.inject_into_balancer("link of the balancer down", |deployment| {
                    set_link(deployment, Part::Balancer, "down")?;
                    Ok(Undo::Plug(Part::Balancer))
                })?
            }
            Fault::FillLog => {
                self.inject_into_balancer("SIGKILL of lb, and its log is full", |deployment| {
                    deployment.balancer.kill()?;
                    deployment
                        .balancer
                        .start_logging_to(Path::new(FULL_DEVICE))?;
                    Ok(Undo::EmptyLog)
                })?
            }
            Fault::ExhaustFiles => {
                self.inject_into_balancer("lb cannot open more files", exhaust_files)?
            }
            Fault::RemoveVip => return self.remove_vip(),
            Fault::RemovePins => return self.remove_pins(),
            Fault::ChangeMacAddress(victim) => return self.change_mac_address(victim),
            Fault::Reload => return self.reload(),
            Fault::HandOver => return self.hand_over(),
            Fault::KillAll => return self.kill_all(end),
        };
        self.events
            .extend(undo.map(|undo| (end, Event::Undo(undo))));
        Ok(())
    }

    /// Injects a fault into a node that has no other fault.
    fn inject_into_node(
        &mut self,
        what: &str,
        victim: FaultTarget,
        apply_fault: impl FnOnce(&mut Deployment, usize) -> Result<Undo>,
    ) -> Result<Option<Undo>> {
        let Some(id) = self.find_node(victim) else {
            self.record(format!("{what}: skipped, no node without a fault"));
            return Ok(None);
        };
        self.record(format!("n{id}: {what} ({victim:?})"));
        let undo = apply_fault(self.deployment, id)?;
        self.affected.extend(undo.parts());
        Ok(Some(undo))
    }

    fn inject_into_balancer(
        &mut self,
        what: &str,
        apply_fault: impl FnOnce(&mut Deployment) -> Result<Undo>,
    ) -> Result<Option<Undo>> {
        if self.affected.contains(&Part::Balancer) {
            self.record(format!("{what}: skipped, the balancer already has a fault"));
            return Ok(None);
        }
        self.record(what);
        let undo = apply_fault(self.deployment)?;
        self.affected.extend(undo.parts());
        Ok(Some(undo))
    }

    /// Returns the node that `victim` selects. If that node already has a fault, returns the next
    /// node without a fault.
    fn find_node(&self, victim: FaultTarget) -> Option<usize> {
        let nodes = self.deployment.cluster.ids();
        let first = match victim {
            FaultTarget::Node(id) => id,
            FaultTarget::Leader => self.deployment.cluster.leader().unwrap_or(1),
        };
        let count = *nodes.end();
        let mut candidates = (0..count).map(|step| (first - 1 + step) % count + 1);
        candidates.find(|&id| !self.affected.contains(&Part::Node(id)))
    }

    fn stutter(
        &mut self,
        victim: FaultTarget,
        at: Duration,
        end: Duration,
    ) -> Result<Option<Undo>> {
        let undo = self.inject_into_node("repeated SIGSTOP and SIGCONT", victim, |_, id| {
            Ok(Undo::Thaw(id))
        })?;
        if let Some(Undo::Thaw(id)) = undo {
            let mut at = at;
            while at + STUTTER_STOP < end {
                self.events.push((at, Event::Signal(id, Signal::STOP)));
                self.events
                    .push((at + STUTTER_STOP, Event::Signal(id, Signal::CONT)));
                at += STUTTER_PERIOD;
            }
        }
        Ok(undo)
    }

    fn disconnect_nodes(&mut self, victim: FaultTarget) -> Result<Option<Undo>> {
        let one = self.find_node(victim);
        let Some(one) = one else {
            self.record("disconnected pair: skipped, no node without a fault");
            return Ok(None);
        };
        let nodes = self.deployment.cluster.ids();
        let mut other_nodes =
            nodes.filter(|&id| id != one && !self.affected.contains(&Part::Node(id)));
        let Some(other) = other_nodes.next() else {
            self.record(format!(
                "n{one}: disconnected pair: skipped, no other node without a fault"
            ));
            return Ok(None);
        };
        self.record(format!(
            "n{one} and n{other}: disconnected from each other ({victim:?})"
        ));
        self.deployment.lab.disconnect_nodes(one, other)?;
        let undo = Undo::Mend(one, other);
        self.affected.extend(undo.parts());
        Ok(Some(undo))
    }

    /// Removes the VIP, as a restart of systemd-networkd does.
    fn remove_vip(&mut self) -> Result<()> {
        let line = format!("address delete {}/32 dev {NIC}", address::VIP);
        let removal = ip::batch(self.deployment.lab.balancer().name(), &[line]);
        self.record(match removal {
            Ok(()) => "the VIP was removed",
            // The agent may not have added it again after the previous removal.
            Err(_) => "the VIP could not be removed: it does not exist",
        });
        Ok(())
    }

    fn remove_pins(&mut self) -> Result<()> {
        if self.affected.contains(&Part::Balancer) {
            self.record("pins: skipped, the balancer already has a fault");
            return Ok(());
        }
        // If its pins were removed while it starts, `lb` would exit, and a service manager would
        // have to restart it.
        if self.deployment.balancer.status().is_err() {
            self.record("pins: skipped, lb is starting");
            return Ok(());
        }
        self.record("the pins of lb were removed");
        let pins = self.deployment.balancer.pins()?;
        fs::remove_dir_all(&pins).with_context(|| format!("cannot remove {}", pins.display()))
    }

    /// Changes the MAC address of a node and announces it, as in a failover to another machine.
    fn change_mac_address(&mut self, victim: FaultTarget) -> Result<()> {
        let Some(id) = self.find_node(victim) else {
            self.record("new MAC address: skipped, no node without a fault");
            return Ok(());
        };
        let at = self.clock.now().to_be_bytes();
        let mac = format!(
            "02:{:02x}:{:02x}:{:02x}:{:02x}:{id:02x}",
            at[4], at[5], at[6], at[7]
        );
        self.record(format!("n{id}: new MAC address {mac}"));
        let node = self.deployment.lab.node(id);
        node.set_sysctl(&format!("ipv4/conf/{NIC}/arp_notify"), "1")?;
        ip::batch(node.name(), &[format!("link set {NIC} address {mac}")])
    }

    /// Switches between two configurations with different check intervals and algorithms.
    fn reload(&mut self) -> Result<()> {
        if self.affected.contains(&Part::Balancer) {
            self.record("reload: skipped, the balancer already has a fault");
            return Ok(());
        }
        let balancer = &mut self.deployment.balancer;
        let file = balancer.configuration().to_owned();
        let toml = fs::read_to_string(&file)?;
        let new_toml = match toml.strip_suffix(RANDOM) {
            Some(rest) => rest.replace(SLOWER_INTERVAL, DEFAULT_INTERVAL),
            None => toml.replace(DEFAULT_INTERVAL, SLOWER_INTERVAL) + RANDOM,
        };
        fs::write(&file, new_toml)?;
        // A starting agent does not accept commands yet, but reads the new file anyway.
        let reloaded = match balancer.status() {
            Ok(_) => balancer.reload().context("the reload was rejected")?,
            Err(error) => format!("failed: {error:#}"),
        };
        self.record(format!("reload: {}", reloaded.trim_end()));
        Ok(())
    }

    /// Transfers the leadership. The result is recorded but not checked, because the leader may
    /// fail at the same time.
    fn hand_over(&mut self) -> Result<()> {
        let Some(leader) = self.deployment.cluster.leader() else {
            self.record("handover: skipped, there is no leader");
            return Ok(());
        };
        let answer = self.deployment.lab.client().enter(|| {
            Connection::open(cluster::api_address(leader), HANDOVER_TIMEOUT)?.request(
                "POST",
                "/transfer",
                None,
            )
        });
        let result = match answer {
            Ok(answer) => format!("{} {}", answer.status, answer.json()),
            Err(error) => error.to_string(),
        };
        self.record(format!("n{leader}: handover: {result}"));
        Ok(())
    }

    fn kill_all(&mut self, end: Duration) -> Result<()> {
        let nodes = self.deployment.cluster.ids();
        let remaining: Vec<usize> = nodes
            .filter(|&id| !self.affected.contains(&Part::Node(id)))
            .collect();
        self.record(format!("SIGKILL of all other nodes: {remaining:?}"));
        for id in remaining {
            self.deployment.cluster.kill(id)?;
            self.affected.insert(Part::Node(id));
            self.events.push((end, Event::Undo(Undo::Start(id))));
        }
        Ok(())
    }

    fn undo(&mut self, undo: Undo) -> Result<()> {
        let parts = undo.parts();
        let shown: Vec<String> = parts.iter().map(ToString::to_string).collect();
        self.record(format!("{}: fault ended ({undo:?})", shown.join(" and ")));
        let Deployment {
            balancer,
            cluster,
            lab,
        } = &mut *self.deployment;
        match undo {
            Undo::Start(id) => cluster.start_node(id),
            Undo::Thaw(id) => cluster.resume(id),
            Undo::Rejoin(id) => lab.end_isolation(id),
            Undo::Mend(one, other) => lab.reconnect_nodes(one, other),
            Undo::Plug(part) => set_link(self.deployment, part, "up"),
            Undo::StartAgent => balancer.start_process(),
            Undo::ThawAgent => balancer.signal(Signal::CONT),
            Undo::EmptyLog => balancer.kill().and_then(|()| balancer.start_process()),
            Undo::AllowFiles => balancer.limit_open_files(None),
        }
        .with_context(|| format!("cannot undo {undo:?}"))?;
        self.affected.retain(|part| !parts.contains(part));
        Ok(())
    }
}

/// Limits the agent's open files to the current number.
fn exhaust_files(deployment: &mut Deployment) -> Result<Undo> {
    let pid = deployment.balancer.pid().context("lb is not running")?;
    let open = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
    deployment.balancer.limit_open_files(Some(open))?;
    Ok(Undo::AllowFiles)
}

/// Sets the state of a switch port.
fn set_link(deployment: &Deployment, part: Part, state: &str) -> Result<()> {
    let port = match part {
        Part::Node(id) => format!("n{id}"),
        Part::Balancer => "balancer".to_owned(),
    };
    ip::batch(
        deployment.lab.switch().name(),
        &[format!("link set {port} {state}")],
    )
}
