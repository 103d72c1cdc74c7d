//! The host of a balancer: the real engine, and a simulated shell, kernel, clock and disk.

mod file;
mod latency;
mod probes;
mod sabotage;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use fastrand::Rng;
pub use file::{POOL, address};
use file::{SECOND_LISTEN, SECOND_POOL, VIP, listen};
use latency::Latency;
use lb_api::PeerStatus;
use lb_config::{AdminState, Clock, Config, PoolName, ServerName};
use lb_engine::balancer::{BalancerAction, Request, Round, Startup, StateFile};
use lb_engine::coordination::Notice;
use lb_engine::layers::{HostNetwork, PodReports};
use lb_engine::sessions::CloseRule;
use lb_engine::{Action, Answer, Balancer, Event, KernelTables, NextHop, Op, TICK, TargetEntry};
use probes::{Network, Probes};
pub use sabotage::Sabotage;

use crate::checker::{Service, View, Work};
use crate::scenario::{Feature, Scenario};
use crate::servers::{Host, Servers, host_at};
use crate::{Time, seconds};

struct Agent {
    engine: Balancer,
    probes: BTreeMap<PoolName, Probes>,
    close_rules: Vec<((Service, Host), CloseRule)>,
}

impl Agent {
    fn probes_of(&mut self, pool: &str) -> &mut Probes {
        self.probes.get_mut(pool).expect("the pools never change")
    }
}

/// Returns the service and the server of a target in the first pool.
fn session_of(target: &TargetEntry) -> Option<(Service, Host)> {
    let mut services = Service::BOTH.into_iter();
    let service = services.find(|&service| listen(service) == target.listen)?;
    Some((service, host_at(target.server.ip())))
}

pub struct BalancerHost {
    index: usize,
    agent: Option<Agent>,
    /// `None` without a data path.
    tables: Option<KernelTables>,
    pub files: BTreeMap<StateFile, String>,
    /// The files that the agent writes as soon as the disk has space.
    unsaved: BTreeMap<StateFile, String>,
    /// When the agent starts or continues.
    pub resumes_at: Time,
    /// The host is off until then.
    pub booted: Time,
    pub clock_error_ms: i64,
    pub has_full_disk: bool,
    /// How often the file was saved. Every second time, its servers get other names.
    pub edition: usize,
    loaded_edition: usize,
    loaded_text: String,
    /// The servers of the second pool.
    second_servers: Option<Servers>,
    sabotage: Option<Sabotage>,
    /// The balancers that receive nothing from this balancer.
    pub blocked_peers: BTreeSet<usize>,
    /// The last notice of the agent.
    pub notice: Option<Arc<Notice>>,
    pub view: View,
    pub log: Vec<(Time, String)>,
    now: Time,
    epoch: Instant,
    latency: Latency,
    rng: Rng,
}

impl BalancerHost {
    pub fn new(index: usize, scenario: &Scenario, sabotage: Option<Sabotage>, rng: Rng) -> Self {
        let second_servers = || Servers::new(file::second_system(scenario.system));
        Self {
            index,
            agent: None,
            edition: 0,
            loaded_edition: 0,
            loaded_text: String::new(),
            second_servers: scenario.has(Feature::SecondPool).then(second_servers),
            sabotage,
            tables: None,
            files: BTreeMap::new(),
            unsaved: BTreeMap::new(),
            resumes_at: Time::ZERO,
            booted: Time::ZERO,
            clock_error_ms: 0,
            has_full_disk: false,
            blocked_peers: BTreeSet::new(),
            notice: None,
            view: View {
                has_second_pool: scenario.has(Feature::SecondPool),
                ..View::default()
            },
            log: Vec::new(),
            now: Time::ZERO,
            // Only differences matter, but an `Instant` has no other constructor.
            epoch: Instant::now(),
            latency: Latency::of(scenario),
            rng,
        }
    }

    fn clock(&self) -> Clock {
        let unix_ms = 1_800_000_000_000 + self.now.as_millis() as u64;
        Clock {
            now: self.epoch + self.now,
            unix_ms: unix_ms.saturating_add_signed(self.clock_error_ms),
            boot_id: self.booted.as_millis() as u64,
            uptime_ms: (self.now - self.booted).as_millis() as i64,
        }
    }

    fn addresses(&self) -> Vec<IpAddr> {
        [address(self.index)]
            .into_iter()
            .chain(self.view.has_vip.then_some(VIP))
            .collect()
    }

    pub fn freeze(&mut self, until: Time) {
        (self.resumes_at, self.view.running_since) = (until.max(self.booted), None);
    }

    pub fn kill(&mut self, until: Time) {
        self.freeze(until);
        (self.agent, self.notice) = (None, None);
    }

    pub fn stop(&mut self, until: Time) {
        self.kill(until);
        (self.tables, self.view.targets, self.view.second_writer) = (None, None, None);
        let deleted = StateFile::deleted_by_detach(false);
        self.files.retain(|file, _| !deleted.contains(file));
    }

    pub fn reboot(&mut self, until: Time) {
        self.booted = until;
        self.stop(until);
        self.files.retain(|file, _| file.survives_reboot());
    }

    pub fn reinstall(&mut self, until: Time) {
        self.reboot(until);
        self.unsaved.append(&mut self.files);
    }

    /// Starts or continues the agent when it is time, and gives it the current `file`.
    pub fn resume(&mut self, scenario: &Scenario, hosts: &[Host], servers: &Servers) {
        self.now = servers.now;
        if self.now < self.resumes_at {
            return;
        }
        self.view.running_since.get_or_insert(self.now);
        let is_changed = self.view.file != hosts;
        if is_changed {
            (self.view.file, self.view.file_since) = (hosts.to_vec(), self.now);
        }
        if self.agent.is_some() && !is_changed && self.loaded_edition == self.edition {
            return;
        }
        let mut text = file::text(scenario, servers, hosts, self.edition);
        if self.breaks(Sabotage::ForgetsMembers) {
            text += &format!("\n[pool.{POOL}.discover]\nmembers = 'all'");
        }
        if self.breaks(Sabotage::WritesUnchecked) {
            text += &format!("\n[pool.{POOL}.check]\nunchecked_timeout = 'off'");
        }
        if self.breaks(Sabotage::ResetsOnDown) {
            text = text.replace("route =", "on_down = 'reset', route =");
        }
        let config = file::resolve(Config::parse(&text).expect("the file is valid"), hosts);
        if self.agent.is_none() {
            self.start(config, servers);
        } else if self.loaded_text != text || self.loaded_edition != self.edition {
            self.request(Request::Reload(Box::new(config)), servers);
        }
        (self.loaded_edition, self.loaded_text) = (self.edition, text);
    }

    fn breaks(&self, sabotage: Sabotage) -> bool {
        self.sabotage == Some(sabotage)
    }

    fn start(&mut self, file: Config, servers: &Servers) {
        let peers = file
            .peers
            .iter()
            .flat_map(|peers| &peers.balancers)
            .copied();
        let links = peers
            .filter(|&peer| peer != address(self.index))
            .map(PeerStatus::new)
            .collect();
        self.view.has_lost_state = !std::mem::take(&mut self.unsaved).is_empty();
        if self.breaks(Sabotage::ForgetsClusters) {
            self.files.remove(&StateFile::Clusters);
        }
        let mut startup = Startup::new(file);
        for (&file, content) in &self.files {
            startup
                .load(file, content.as_bytes())
                .expect("an agent reads its own files");
        }
        let resolved = file::resolve(startup.host_names().0, &self.view.file);
        startup.set_servers(&resolved, &PodReports::new());
        let network = HostNetwork {
            interfaces: vec!["eth0".to_owned()],
            addresses: self.addresses(),
        };
        let config = startup
            .set_network(network, self.clock())
            .expect("there is no loop");
        let is_adopted = self.tables.is_some();
        let installed = self.tables.get_or_insert_default().clone();
        let probes = config.pools.values().map(|pool| {
            let probes = Probes::new(
                pool.clone(),
                self.epoch,
                self.latency.clone(),
                self.rng.fork(),
            );
            (pool.name.clone(), probes)
        });
        let mut agent = Agent {
            probes: probes.collect(),
            close_rules: Vec::new(),
            engine: startup.finish(installed, is_adopted, links, self.clock()),
        };
        self.view.started = self.now;
        self.configure(&mut agent);
        self.execute(&mut agent, servers);
        self.agent = Some(agent);
    }

    /// Runs the agent for one tick.
    pub fn run(&mut self, mut round: Round, servers: &Servers) {
        let Some(mut agent) = self.agent.take_if(|_| self.view.running_since.is_some()) else {
            return;
        };
        if agent.engine.network().addresses.contains(&VIP) != self.view.has_vip {
            agent
                .engine
                .set_own_addresses(self.addresses(), self.clock());
            self.execute(&mut agent, servers);
        }
        if !self.has_full_disk {
            self.files.append(&mut self.unsaved);
        }
        if self.breaks(Sabotage::IgnoresCommands) {
            let notices = round.notices.iter_mut().flat_map(|(_, notice)| notice);
            notices.for_each(|notice| Arc::make_mut(notice).commands.clear());
        }
        agent.engine.coordinate(round, self.clock());
        self.execute(&mut agent, servers);
        agent
            .engine
            .handle_events(self.epoch + self.now, [Event::Tick]);
        self.execute(&mut agent, servers);
        // Nothing fails in the second pool, so its checks of a tick all arrive at its start.
        if let Some(second) = self.second_servers.take() {
            self.run_checks(&mut agent, (SECOND_POOL, &second), servers);
            self.second_servers = Some(second);
        }
        self.run_checks(&mut agent, (POOL, servers), servers);
        let mut services = agent.engine.config().services.values();
        self.view.is_paused = services.any(|service| service.pause.is_some());
        for &((service, host), ref rule) in &agent.close_rules {
            let answers = self.view.hears(servers, host);
            let closed = sessions::closed_by(rule, self.epoch + self.now, answers);
            (self.view.closes).extend(closed.map(|work| (service, host, work)));
        }
        self.agent = Some(agent);
    }

    /// Delivers the messages that the servers of a pool send during one tick.
    fn run_checks(&mut self, agent: &mut Agent, (pool, own): (&str, &Servers), servers: &Servers) {
        let mut blocked = self.view.blocked.clone();
        if pool != POOL && self.breaks(Sabotage::MixesPools) && !blocked.is_empty() {
            blocked.extend(1..=3);
        }
        let network = Network {
            servers: own,
            blocked: &blocked,
        };
        let (mut now, end) = (self.now, self.now + TICK);
        agent.probes_of(pool).push(now, network);
        while let Some((mut event, evidence)) =
            agent.probes_of(pool).next_message(&mut now, end, network)
        {
            if pool == POOL {
                self.now = now;
                self.view.evidence.extend(evidence);
            } else if let Event::Checked { report, .. } = &mut event {
                report.began = report.began.min(self.epoch + self.now);
            }
            self.sabotage
                .inspect(|sabotage| sabotage.distort(&mut event, now));
            agent.engine.handle_events(self.epoch + self.now, [event]);
            self.execute(agent, servers);
        }
        if pool == POOL {
            self.now = now;
        }
    }

    /// Returns `None` if the agent does not run.
    pub fn request(&mut self, request: Request, servers: &Servers) -> Option<()> {
        let mut agent = self.agent.take_if(|_| self.view.running_since.is_some())?;
        agent.engine.request(request, self.clock());
        self.execute(&mut agent, servers);
        self.agent = Some(agent);
        Some(())
    }

    /// Returns the name of a server in `lb status`.
    pub fn server_name(&self, host: Host) -> Option<ServerName> {
        let mut servers = self.agent.as_ref()?.engine.config().pools[POOL]
            .servers
            .iter();
        let server = servers.find(|server| host_at(server.address.ip()) == host)?;
        Some(server.name.clone())
    }

    /// Returns the result of `lb ready`.
    pub fn is_ready(&self) -> bool {
        let (Some(Agent { engine, .. }), Some(_)) = (&self.agent, self.view.running_since) else {
            return false;
        };
        let mut status = engine.agent().status(self.clock().now);
        if let Some((standing, peers)) = engine.peer_status(self.clock().now) {
            (status.standing, status.peers) = (Some(standing), peers);
        }
        lb_engine::coordination::why_not_ready(&status, &[]).is_none()
            || self.breaks(Sabotage::IsAlwaysReady)
    }

    fn execute(&mut self, agent: &mut Agent, servers: &Servers) {
        while let Some(action) = agent.engine.next_action(self.clock()) {
            match action {
                BalancerAction::Agent(action) => self.execute_for_agent(action, agent, servers),
                BalancerAction::Save(file, None) => drop(self.files.remove(&file)),
                BalancerAction::Save(file, Some(content)) => {
                    let room = self.files.get(&file).map_or(0, String::len);
                    self.unsaved.remove(&file);
                    match self.has_full_disk && content.len() > room {
                        true if matches!(file, StateFile::Clusters | StateFile::Members) => {
                            drop(self.unsaved.insert(file, content))
                        }
                        true => agent.engine.handle_unsaved(file, "no space".to_owned()),
                        false => drop(self.files.insert(file, content)),
                    }
                }
                BalancerAction::Configure => self.configure(agent),
                BalancerAction::Publish(notice) => self.notice = Some(notice.into()),
                BalancerAction::Answer(_, answer) => {
                    self.log.push((self.now, format!("{answer:?}")))
                }
                BalancerAction::Report(report) => self.log.push((self.now, format!("{report:?}"))),
                BalancerAction::Prepare(_)
                | BalancerAction::FinishConfiguration
                | BalancerAction::ResetProxied(_)
                | BalancerAction::AbandonWaiting(_) => {}
            }
        }
    }

    fn execute_for_agent(&mut self, action: Action, agent: &mut Agent, servers: &Servers) {
        match action {
            Action::Apply(plan) => self.apply(&plan),
            Action::CheckNow { pool, server } => {
                let probes = agent.probes_of(pool.as_str());
                probes.change_schedule(&server, |schedule| schedule.request_now());
            }
            Action::SetCheckInterval {
                pool,
                server,
                interval,
            } => {
                let probes = agent.probes_of(pool.as_str());
                probes.change_schedule(&server, |schedule| schedule.set_interval(interval));
            }
            Action::ListMembers { pool, server } if pool.as_str() == POOL => {
                let (probes, blocked) = (agent.probes_of(POOL), &self.view.blocked);
                let count = if self.breaks(Sabotage::RepeatsRequests) {
                    4
                } else {
                    1
                };
                self.view
                    .list_requests
                    .extend(Vec::from_iter(probes.host_of(&server)).repeat(count));
                probes.list_members(server, self.now, Network { servers, blocked });
            }
            Action::ResolveHost { host } => {
                let answer = Answer {
                    addresses: Vec::from_iter(file::look_up(&host, &self.view.file)),
                    ttl: seconds(1),
                    complete: true,
                    is_from_docker: false,
                };
                let event = Event::HostResolved {
                    host,
                    report: Ok(answer),
                };
                agent.probes_of(POOL).send(self.now, (event, None));
            }
            Action::CloseSessions(rules) if !self.breaks(Sabotage::KeepsConnections) => {
                let targets = &self.tables.get_or_insert_default().targets;
                let rules = rules.into_iter().filter_map(|(id, mut rule)| {
                    self.sabotage
                        .inspect(|sabotage| sabotage.distort_rule(&mut rule));
                    Some((session_of(targets.get(&id)?)?, rule))
                });
                agent.close_rules = rules.collect();
            }
            Action::Notice(notice) => self.log.push((self.now, notice.to_string())),
            Action::ListMembers { .. }
            | Action::SetVips(_)
            | Action::ProbePaths(_)
            | Action::CloseSessions(_) => {}
        }
    }

    fn configure(&mut self, agent: &mut Agent) {
        for (name, probes) in &mut agent.probes {
            let pool = &agent.engine.config().pools[name];
            probes.configure(pool, self.now);
            for server in pool.servers.iter().map(|server| server.address.ip()) {
                let route = Ok(NextHop {
                    mtu: 1500,
                    snat: VIP,
                    ..NextHop::PROXY
                });
                probes.send(self.now, (Event::RouteChanged { server, route }, None));
            }
        }
        (self.view.pool, self.view.disabled) = Default::default();
        for server in &agent.engine.config().pools[POOL].servers {
            let host = host_at(server.address.ip());
            self.view.pool.insert(host);
            self.view
                .disabled
                .extend((server.admin != AdminState::Ready).then_some(host));
        }
    }

    fn apply(&mut self, plan: &[Op]) {
        let (tables, view) = (self.tables.get_or_insert_default(), &mut self.view);
        for op in plan {
            if let Op::ResetConnections { id } = op
                && self.sabotage != Some(Sabotage::KeepsConnections)
            {
                view.resets.extend(session_of(&tables.targets[id]));
            }
            tables.apply(op);
        }
        let all_sessions = tables.targets.values().filter_map(session_of);
        match self.sabotage {
            Some(Sabotage::ResetsAll) => view.resets.extend(all_sessions),
            Some(Sabotage::ClosesAll) => (view.closes)
                .extend(all_sessions.map(|(service, host)| (service, host, Work::Idle))),
            Some(Sabotage::Panics) => panic!("the plan breaks an invariant"),
            _ => {}
        }
        let hosts_of = |listen| {
            let ids = tables.selectable(listen).into_iter();
            Vec::from_iter(ids.map(|id| host_at(tables.targets[&id].server.ip())))
        };
        let targets = Service::BOTH.map(|service| hosts_of(listen(service)));
        let writers = targets[Service::Write as usize].iter();
        view.selections
            .extend(writers.map(|&host| (view.evidence.len(), host)));
        view.targets = Some(targets);
        view.second_writer = hosts_of(SECOND_LISTEN).first().copied();
    }
}
