//! A running balancer with its decisions.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::decision::{Clock, Decision, LogReader, TargetChange, parse_haproxy_line};
use super::event_log::{EventLog, Listener, READ_TIMEOUT};
use super::way::{Way, haproxy_cfg, lb_toml};
use lb_lab::balancer::{Balancer, READ_SERVICE};
use lb_lab::lab::{Lab, NIC, Namespace, Process, ThreadCgroup};
use lb_lab::wait::wait_for;

/// Timeout for the start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A running `lb` or HAProxy, and the decisions that were read from its log.
#[derive(Debug)]
pub struct ComparedBalancer {
    /// Which balancer it is.
    pub way: Way,
    /// All decisions about the servers for writes.
    pub decisions: Vec<Decision>,
    /// The nodes that get new connections for writes.
    pub writers: BTreeSet<usize>,
    /// The nodes that get new connections for reads. Only used for HAProxy.
    readers: BTreeSet<usize>,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Lb {
        balancer: Box<Balancer>,
        /// Number of bytes of the log that were read.
        read: u64,
        reader: LogReader,
    },
    Haproxy {
        event_log: EventLog<String>,
        /// Number of log lines that were read.
        read: usize,
        process: Process,
    },
}

impl ComparedBalancer {
    /// Starts `way` on `host`. `client_cgroup` is the cgroup of the clients that are load balanced
    /// in `connect()`. Does not wait for a decision.
    pub fn start(
        lab: &Lab,
        host: &Namespace,
        way: Way,
        client_cgroup: &ThreadCgroup,
    ) -> Result<Self> {
        let kind = match way {
            Way::Push | Way::Poll | Way::Connect => start_lb(lab, host, way, client_cgroup)?,
            Way::Tuned | Way::Usual => start_haproxy(lab, host, way)?,
        };
        // HAProxy assumes that all servers are UP until the first check.
        let initial_nodes: BTreeSet<usize> = match way {
            Way::Push | Way::Poll | Way::Connect => BTreeSet::new(),
            Way::Tuned | Way::Usual => (1..=lab.nodes().len()).collect(),
        };
        Ok(Self {
            way,
            decisions: Vec::new(),
            writers: initial_nodes.clone(),
            readers: initial_nodes,
            kind,
        })
    }

    /// Reads new log lines.
    ///
    /// # Errors
    /// The balancer has exited, or its log cannot be read.
    pub fn refresh(&mut self) -> Result<()> {
        let mut decisions = Vec::new();
        match &mut self.kind {
            Kind::Lb {
                balancer,
                read,
                reader,
            } => {
                if let Some(status) = balancer.exit_status() {
                    bail!("lb exited ({status}):\n{}", balancer.output());
                }
                let clock = Clock::now();
                for line in new_lines(balancer.log(), read)? {
                    decisions.extend(reader.read(clock, &line));
                }
            }
            Kind::Haproxy {
                event_log,
                read,
                process,
            } => {
                if let Some(status) = process.exit_status() {
                    bail!("haproxy exited ({status}):\n{}", process.last_lines(5));
                }
                for (at, line) in event_log.skip(*read) {
                    *read += 1;
                    match parse_haproxy_line(&line) {
                        Some(("write", change)) => decisions.push(Decision {
                            change,
                            decided: at,
                            applied: at,
                        }),
                        Some((_, change)) => apply_change(&mut self.readers, change),
                        None => {}
                    }
                }
            }
        }
        for decision in decisions {
            apply_change(&mut self.writers, decision.change);
            self.decisions.push(decision);
        }
        Ok(())
    }

    /// Waits until only `leader` gets writes.
    pub fn wait_for_writer(&mut self, leader: usize, time_limit: Duration) -> Result<()> {
        self.wait("writes only to the leader", time_limit, |compared| {
            compared.refresh()?;
            Ok(compared.writers == BTreeSet::from([leader]))
        })
        .with_context(|| format!("n{leader} leads"))
    }

    /// Waits until exactly these nodes get reads.
    pub fn wait_for_readers(
        &mut self,
        nodes: &BTreeSet<usize>,
        time_limit: Duration,
    ) -> Result<()> {
        self.wait("reads from exactly the replicas", time_limit, |compared| {
            compared.refresh()?;
            let Kind::Lb { balancer, .. } = &compared.kind else {
                return Ok(compared.readers == *nodes);
            };
            let status = balancer.status()?;
            let names = nodes.iter().map(|id| format!("n{id}"));
            let mut targets = status.targets(READ_SERVICE);
            targets.sort_unstable();
            Ok(targets.into_iter().eq(names))
        })
        .with_context(|| format!("{nodes:?} are replicas"))
    }

    fn wait(
        &mut self,
        description: &str,
        time_limit: Duration,
        mut condition: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<()> {
        let outcome = wait_for(time_limit, || match condition(self) {
            Ok(true) => Some(Ok(())),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        });
        outcome.unwrap_or_else(|| {
            let (name, writers, readers) = (self.way.name(), &self.writers, &self.readers);
            bail!("{name}: no {description} within {time_limit:?}; nodes with writes {writers:?}, with reads {readers:?}")
        })
    }

    /// Returns the decisions since `time`.
    pub fn decisions_since(&self, time: Instant) -> Vec<Decision> {
        let decisions = self.decisions.iter();
        decisions
            .filter(|decision| decision.applied >= time)
            .copied()
            .collect()
    }
}

fn apply_change(nodes: &mut BTreeSet<usize>, change: TargetChange) {
    match change {
        TargetChange::Added(node) => drop(nodes.insert(node)),
        TargetChange::Removed(node) => drop(nodes.remove(&node)),
    }
}

fn start_lb(lab: &Lab, host: &Namespace, way: Way, client_cgroup: &ThreadCgroup) -> Result<Kind> {
    let toml = lb_toml(lab, way, client_cgroup);
    let mut balancer = Balancer::on_host(lab, host, way.slug(), &toml)?;
    balancer.set_log_filter("info,lb=debug");
    balancer.start_process()?;
    balancer.wait_until_serving(START_TIMEOUT)?;
    Ok(Kind::Lb {
        balancer: Box::new(balancer),
        read: 0,
        reader: LogReader::default(),
    })
}

fn start_haproxy(lab: &Lab, host: &Namespace, way: Way) -> Result<Kind> {
    let (run, name) = (lab.run_directory(), way.slug());
    let mut ip = Command::new("ip");
    ip.args(["addr", "add", &format!("{}/32", way.vip()), "dev", NIC]);
    let mut ip = host.spawn(ip, &run.join("setup.log"))?;
    let status = wait_for(START_TIMEOUT, || ip.exit_status()).context("`ip` does not exit")?;
    ensure!(status.success(), "{}", ip.last_lines(5));

    let socket = host.enter(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)))?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    let log = SocketAddrV4::new(Ipv4Addr::LOCALHOST, socket.local_addr()?.port());
    let mut event_log = EventLog::empty();
    event_log.start_listener(host, move |listener: &Listener<String>| {
        let mut datagram = [0; 2048];
        while listener.is_active() {
            if let Ok(length) = socket.recv(&mut datagram) {
                listener.record(String::from_utf8_lossy(&datagram[..length]).into_owned());
            }
        }
    });
    let file = run.join(format!("haproxy-{name}.cfg"));
    fs::write(&file, haproxy_cfg(lab, way, log))?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    let process = host.spawn(command, &run.join(format!("haproxy-{name}.log")))?;
    Ok(Kind::Haproxy {
        event_log,
        read: 0,
        process,
    })
}

/// Returns the complete lines of a file after the first `read` bytes, and adds their length to
/// `read`.
pub(super) fn new_lines(path: &Path, read: &mut u64) -> Result<Vec<String>> {
    let mut text = Vec::new();
    let mut file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    file.seek(SeekFrom::Start(*read))?;
    file.read_to_end(&mut text)?;
    let last_newline = text.iter().rposition(|&byte| byte == b'\n');
    text.truncate(last_newline.map_or(0, |last| last + 1));
    *read += text.len() as u64;
    let text = String::from_utf8_lossy(&text);
    Ok(text.lines().map(str::to_owned).collect())
}
