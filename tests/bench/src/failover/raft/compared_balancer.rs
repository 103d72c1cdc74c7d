//! A running balancer with its decisions.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use lb_lab::balancer::{Balancer, READ_SERVICE, WRITE_SERVICE};
use lb_lab::lab::{Lab, NIC, Namespace, ThreadCgroup, ip};

use super::SETTLE_TIMEOUT;
use super::decision::{Clock, Decision, LogReader, TargetChange, parse_haproxy_line};
use super::event_log::{EventLog, Listener, READ_TIMEOUT};
use super::settings::{addresses, haproxy_cfg, lb_toml};
use crate::failover::harness::{Haproxy, NODES, Polling, Way, new_lines, sends_only_to, start_lb};

/// Timeout for the start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A running `lb` or HAProxy, and the decisions that were read from its log.
#[derive(Debug)]
pub struct ComparedBalancer {
    pub way: Way,
    /// All decisions about the servers for writes.
    decisions: Vec<Decision>,
    /// The nodes that get new connections for writes.
    writers: BTreeSet<usize>,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Lb {
        lb: Box<Balancer>,
        /// Number of bytes of the log that were read.
        read: u64,
        reader: LogReader,
    },
    Haproxy {
        haproxy: Haproxy,
        /// Number of log lines that were read.
        read: usize,
        log: EventLog<String>,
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
        let (kind, writers) = if way.is_lb() {
            let mut lb = Box::new(start_lb(
                lab,
                host,
                way,
                &lb_toml(way, client_cgroup),
                |lb| {
                    lb.set_log_filter("info,lb=debug");
                    Ok(())
                },
            )?);
            lb.wait_until_serving(START_TIMEOUT)?;
            let (read, reader) = (0, LogReader::default());
            (Kind::Lb { lb, read, reader }, BTreeSet::new())
        } else {
            let vip = *addresses(way)[0].ip();
            ip::batch(host.name(), &[format!("addr add {vip}/32 dev {NIC}")])?;
            let (read, (log, log_address)) = (0, start_log_server(host)?);
            let haproxy = Haproxy::start(lab, host, way, &haproxy_cfg(way, log_address))?;
            // HAProxy assumes that all servers are UP until the first check.
            (Kind::Haproxy { haproxy, read, log }, NODES.into())
        };
        Ok(Self {
            way,
            decisions: Vec::new(),
            writers,
            kind,
        })
    }

    /// Reads new log lines.
    ///
    /// # Errors
    /// The balancer has exited, or its log cannot be read.
    pub fn refresh(&mut self) -> Result<()> {
        let first_new = self.decisions.len();
        let exit_status = match &mut self.kind {
            Kind::Lb { lb, read, reader } => {
                let clock = Clock::now();
                for line in new_lines(lb.log(), read)? {
                    self.decisions.extend(reader.read(clock, &line));
                }
                lb.exit_status()
            }
            Kind::Haproxy { haproxy, read, log } => {
                for (at, line) in log.skip(*read) {
                    *read += 1;
                    if let Some((WRITE_SERVICE, change)) = parse_haproxy_line(&line) {
                        self.decisions.push(Decision {
                            change,
                            decided: at,
                            applied: at,
                        });
                    }
                }
                haproxy.process.exit_status()
            }
        };
        if let Some(status) = exit_status {
            bail!("{} exited ({status})", self.way.name());
        }
        for decision in &self.decisions[first_new..] {
            match decision.change {
                TargetChange::Added(node) => self.writers.insert(node),
                TargetChange::Removed(node) => self.writers.remove(&node),
            };
        }
        Ok(())
    }

    /// Waits until only `leader` gets writes.
    pub fn wait_for_writer(&mut self, leader: usize) -> Result<()> {
        let waited = self.wait(&format!("writes only to n{leader}"), |compared| {
            Ok(compared.writers == BTreeSet::from([leader]))
        });
        waited.with_context(|| format!("the nodes {:?} get writes", self.writers))
    }

    /// Waits until exactly these nodes get reads.
    pub fn wait_for_readers(&mut self, nodes: &[usize]) -> Result<()> {
        let what = format!("reads only from the nodes {nodes:?}");
        self.wait(&what, |compared| match &compared.kind {
            Kind::Lb { lb, .. } => Ok(sends_only_to(&lb.status()?, READ_SERVICE, nodes)),
            Kind::Haproxy { haproxy, .. } => Ok(haproxy.sends_only_to(READ_SERVICE, nodes)),
        })
    }

    fn wait(&mut self, what: &str, condition: impl Fn(&Self) -> Result<bool>) -> Result<()> {
        let what = format!("{what} through {}", self.way.name());
        Polling::within(SETTLE_TIMEOUT).wait(&what, || {
            let is_met = self.refresh().and_then(|()| condition(self));
            is_met.map(|is_met| is_met.then_some(())).transpose()
        })?
    }

    /// Returns the decisions since `time`.
    pub fn decisions_since(&self, time: Instant) -> Vec<Decision> {
        let decisions = self.decisions.iter().copied();
        decisions.filter(|it| it.applied >= time).collect()
    }
}

/// Receives HAProxy's log, and records when each line has arrived. Returns the address for HAProxy.
fn start_log_server(host: &Namespace) -> Result<(EventLog<String>, SocketAddrV4)> {
    let socket = host.enter(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)))?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, socket.local_addr()?.port());
    let mut log = EventLog::empty();
    log.start_listener(host, move |listener: &Listener<String>| {
        let mut datagram = [0; 2048];
        while listener.is_active() {
            if let Ok(length) = socket.recv(&mut datagram) {
                listener.record(String::from_utf8_lossy(&datagram[..length]).into_owned());
            }
        }
    });
    Ok((log, address))
}
