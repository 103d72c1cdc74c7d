//! The checks, watches and member lists of one agent. They use the agent's own schedule and its
//! interpretation of answers; only the network is simulated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use fastrand::Rng;
use lb_checks::probe::interpret::Interpreter;
use lb_checks::probe::schedule::{Intervals, Schedule};
use lb_config::{Pool, Server, ServerName};
use lb_engine::{CheckReport, Event, Identity, Outcome, WatchReport};

use super::latency::Latency;
use crate::checker::{Channel, Evidence};
use crate::servers::{Host, Power, Servers, System, Word, host_at};
use crate::{Time, milliseconds, seconds};

/// The servers, and those that this balancer does not reach.
#[derive(Clone, Copy)]
pub struct Network<'a> {
    pub servers: &'a Servers,
    pub blocked: &'a BTreeSet<Host>,
}

impl Network<'_> {
    /// Returns when a request of this time is answered, or why there is no connection.
    fn answer_time(self, host: Host, now: Time) -> Result<Time, Outcome> {
        let node = &self.servers.nodes[host];
        match node.power {
            _ if self.blocked.contains(&host) => Err(Outcome::ConnectTimeout),
            Power::Off => Err(Outcome::ConnectTimeout),
            Power::Frozen => Err(Outcome::AnswerTimeout),
            Power::Stopped => Err(Outcome::Refused),
            Power::Running if node.lacks_listener => Err(Outcome::Refused),
            Power::Running if self.servers.rejects_checks_since.is_some() => {
                Err(Outcome::LoginRejected)
            }
            // Otherwise, a restart without `read_only` would look like a promotion.
            Power::Running
                if self.servers.system == System::Mysql && now < node.started + seconds(1) =>
            {
                Err(Outcome::Refused)
            }
            Power::Running => Ok(now.max(node.busy_until)),
        }
    }
}

/// An event on its way to the engine, and what it really shows.
pub type Message = (Event, Option<Evidence>);

type MemberList = Result<lb_config::MemberList, String>;

struct Probe {
    server: Server,
    host: Host,
    interpreter: Interpreter,
    schedule: Schedule,
    /// The start of the next check. `None` while a check runs.
    due: Option<Time>,
    /// Most answers repeat, and interpreting them would take most of the simulator's time.
    last_check: Option<(Word, CheckReport)>,
    last_list: Option<(Vec<Host>, MemberList)>,
    /// The last word on the current connection of the watch.
    pushed: Option<Word>,
    /// The host of the Sentinel that has sent it.
    sentinel: Host,
    /// When the watch last had a message or failed.
    last_push: Time,
    /// The messages of a watch stay in order.
    last_arrival: Time,
}

pub struct Probes {
    pool: Pool,
    probes: BTreeMap<ServerName, Probe>,
    /// Ordered by the time of arrival.
    messages: Vec<(Time, Message)>,
    epoch: Instant,
    latency: Latency,
    rng: Rng,
}

impl Probes {
    pub fn new(pool: Pool, epoch: Instant, latency: Latency, rng: Rng) -> Self {
        Self {
            pool,
            probes: BTreeMap::new(),
            messages: Vec::new(),
            epoch,
            latency,
            rng,
        }
    }

    /// Stops and starts checks. The messages of stopped checks are discarded.
    pub fn configure(&mut self, pool: &Pool, now: Time) {
        let addresses = |server: &Server| (server.address, server.check_address);
        self.probes.retain(|name, probe| {
            let mut servers = pool.servers.iter();
            servers
                .any(|server| server.name == *name && addresses(server) == addresses(&probe.server))
        });
        self.messages.retain(|(_, (event, _))| {
            event
                .server()
                .is_none_or(|(_, name)| self.probes.contains_key(&name))
        });
        let start = (self.epoch + now).into();
        for server in &pool.servers {
            self.probes
                .entry(server.name.clone())
                .or_insert_with(|| Probe {
                    server: server.clone(),
                    host: host_at(server.address.ip()),
                    interpreter: Interpreter::new(pool, server),
                    schedule: Schedule::new(Intervals::of(&pool.check), start, self.rng.f64(), 0),
                    due: Some(now),
                    last_check: None,
                    last_list: None,
                    pushed: None,
                    sentinel: host_at(server.address.ip()),
                    last_push: now,
                    last_arrival: now,
                });
        }
        self.pool = pool.clone();
    }

    pub fn host_of(&self, server: &ServerName) -> Option<Host> {
        Some(self.probes.get(server)?.host)
    }

    pub fn change_schedule(&mut self, server: &ServerName, change: impl FnOnce(&mut Schedule)) {
        if let Some(probe) = self.probes.get_mut(server) {
            change(&mut probe.schedule);
            probe.due = probe
                .due
                .map(|_| probe.schedule.due().into_std() - self.epoch);
        }
    }

    pub fn send(&mut self, arrival: Time, message: Message) {
        let index = self
            .messages
            .partition_point(|(other, _)| *other <= arrival);
        self.messages.insert(index, (arrival, message));
    }

    /// Runs the checks from `now` until the next message arrives, or else until `end`.
    pub fn next_message(
        &mut self,
        now: &mut Time,
        end: Time,
        network: Network<'_>,
    ) -> Option<Message> {
        loop {
            let arrival = self
                .messages
                .first()
                .map_or(end, |&(arrival, _)| arrival.min(end));
            let checks = self
                .probes
                .iter()
                .filter_map(|(name, probe)| Some((probe.due?, name)));
            let Some((due, name)) = checks.min().filter(|&(due, _)| due < arrival) else {
                *now = arrival.max(*now);
                return (arrival < end).then(|| self.deliver(*now));
            };
            *now = due.max(*now);
            self.begin_check(name.clone(), *now, network);
        }
    }

    fn deliver(&mut self, now: Time) -> Message {
        let (arrival, mut message) = self.messages.remove(0);
        if let Event::Checked { server, report, .. } = &mut message.0
            && let Some(probe) = self.probes.get_mut(server)
        {
            probe
                .schedule
                .end((self.epoch + now).into(), report.outcome);
            probe.due = Some(probe.schedule.due().into_std() - self.epoch);
            // An agent that was frozen does not blame the server for a timeout.
            if report.outcome.is_timeout() && now > arrival + milliseconds(200) {
                report.outcome = Outcome::NotChecked;
            }
        }
        message
    }

    fn begin_check(&mut self, server: ServerName, now: Time, network: Network<'_>) {
        let Some(probe) = self.probes.get_mut(&server) else {
            return;
        };
        let (began, check) = (self.epoch + now, &self.pool.check);
        probe.schedule.begin(began.into());
        probe.due = None;
        let latency = self.latency.draw(probe.host, &mut self.rng);
        let failure = |outcome, took| CheckReport {
            outcome,
            detail: String::new(),
            role: None,
            identity: Identity::default(),
            http_status: None,
            began,
            took,
            service: None,
            only_service_port_fails: false,
            service_port_reached: None,
            certificate: None,
        };
        let mut evidence = None;
        let report = match network
            .answer_time(probe.host, now)
            .map(|at| at - now + latency)
        {
            Err(outcome @ (Outcome::Refused | Outcome::LoginRejected)) => failure(outcome, latency),
            Err(Outcome::AnswerTimeout) => {
                let has_check_port = probe.server.check_address != probe.server.address;
                CheckReport {
                    service: has_check_port.then_some(Outcome::Connected),
                    ..failure(Outcome::AnswerTimeout, check.timeout)
                }
            }
            Err(outcome) => failure(outcome, check.connect_timeout.unwrap_or(check.timeout)),
            Ok(took) if took > check.timeout => failure(Outcome::AnswerTimeout, check.timeout),
            Ok(took) => {
                let word = network.servers.word(probe.host);
                evidence = Some(Evidence::new(
                    network.servers,
                    probe.host,
                    Channel::Check,
                    now + took - latency,
                ));
                probe.last_check.take_if(|(last, _)| *last != word);
                let interpret = || (word, probe.interpreter.check(&word, began));
                let (_, report) = probe.last_check.get_or_insert_with(interpret);
                CheckReport {
                    began,
                    took,
                    ..report.clone()
                }
            }
        };
        let (arrival, pool) = (now + report.took, self.pool.name.clone());
        self.send(
            arrival,
            (
                Event::Checked {
                    pool,
                    server,
                    report,
                },
                evidence,
            ),
        );
    }

    pub fn list_members(&mut self, server: ServerName, now: Time, network: Network<'_>) {
        let (Some(probe), Some(discover)) = (self.probes.get_mut(&server), &self.pool.discover)
        else {
            return;
        };
        let (check, latency) = (
            &self.pool.check,
            self.latency.draw(probe.host, &mut self.rng),
        );
        let listed = network.servers.listed_members(probe.host);
        let (arrival, report) = match (network.answer_time(probe.host, now), listed) {
            (Ok(at), Some(members)) if at < now + check.timeout => {
                probe.last_list.take_if(|(last, _)| *last != members);
                let (_, list) = probe.last_list.get_or_insert_with(|| {
                    let answer = network.servers.word(probe.host).member_list(&members);
                    let list = discover.parse_members(
                        check,
                        probe.server.address,
                        &answer,
                        &BTreeMap::new(),
                    );
                    (members, list)
                });
                (at + latency, list.clone())
            }
            _ => (now + check.timeout, Err("no answer".to_owned())),
        };
        let pool = self.pool.name.clone();
        self.send(
            arrival,
            (
                Event::MembersListed {
                    pool,
                    server,
                    report,
                },
                None,
            ),
        );
    }

    /// Sends what the watches and the Sentinels push.
    pub fn push(&mut self, now: Time, network: Network<'_>) {
        if !matches!(network.servers.system, System::RaftNode | System::Redis) {
            return;
        }
        let mut messages = Vec::new();
        for (server, probe) in &mut self.probes {
            if let Some((report, evidence)) = probe.push(now, network) {
                probe.last_arrival = probe
                    .last_arrival
                    .max(now + self.latency.draw(probe.host, &mut self.rng));
                let (pool, server) = (self.pool.name.clone(), server.clone());
                messages.push((
                    probe.last_arrival,
                    (
                        Event::Watched {
                            pool,
                            server,
                            report,
                        },
                        evidence,
                    ),
                ));
            }
        }
        messages
            .into_iter()
            .for_each(|(arrival, message)| self.send(arrival, message));
    }
}

impl Probe {
    fn push(&mut self, now: Time, network: Network<'_>) -> Option<(WatchReport, Option<Evidence>)> {
        let (servers, host, silence) = (network.servers, self.host, now - self.last_push);
        let (answer_time, is_redis) = (
            network.answer_time(host, now),
            servers.system == System::Redis,
        );
        let word = if is_redis {
            servers.sentinel_word(host)
        } else {
            Some(servers.word(host))
        };
        if let Some(word) = word.filter(|_| answer_time == Ok(now)) {
            // A watch pushes each change at once. Three Sentinels publish every two seconds each.
            if silence < milliseconds(700) && (is_redis || self.pushed == Some(word)) {
                return None;
            }
            self.last_push = now;
            (self.pushed, self.sentinel) = (Some(word), self.sentinel % 3 + 1);
            let channel = if is_redis {
                Channel::Sentinel
            } else {
                Channel::Watch
            };
            return Some((
                self.interpreter.watch(&word.pushed_line(self.sentinel))?,
                Some(Evidence::new(servers, host, channel, now)),
            ));
        }
        let lost = || WatchReport::Disconnected("no message".to_owned());
        let (patience, report) = match (answer_time, self.pushed) {
            (Err(Outcome::Refused), Some(_)) => (Duration::ZERO, lost()),
            (Err(_), None) => (seconds(1), lost()),
            (Ok(at), None) if at == now => (seconds(3), WatchReport::NoSentinel),
            _ => (seconds(if is_redis { 5 } else { 3 }), lost()),
        };
        (silence >= patience).then(|| {
            (self.pushed, self.last_push) = (None, now);
            (report, None)
        })
    }
}
