//! The host of a balancer: the real engine, and a simulated shell, kernel, clock and disk.

mod probes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use lb_api::PeerStatus;
use lb_config::{AdminState, Clock, Config, ServerName};
use lb_engine::balancer::{BalancerAction, Request, Round, Startup, StateFile};
use lb_engine::coordination::Notice;
use lb_engine::layers::{HostNetwork, PodReports};
use lb_engine::{Action, Balancer, Event, KernelTables, NextHop, Op, TICK};
use probes::{Network, Probes};

use crate::Time;
use crate::checker::{Service, View};
use crate::scenario::Scenario;
use crate::servers::{self, Host, Servers, host_at};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 87, 1, 100));
pub const POOL: &str = "db";

pub fn address(balancer: usize) -> IpAddr {
    [10, 87, 1, 1 + balancer as u8].into()
}

const fn listen(service: Service) -> SocketAddr {
    SocketAddr::new(VIP, 5000 + service as u16)
}

/// Returns the configuration file. A Maglev table for the reads would take most of the time.
fn file(scenario: &Scenario, hosts: &[Host], edition: usize) -> Config {
    let servers: Vec<_> = hosts
        .iter()
        .map(|&host| match (servers::address(host), edition % 4) {
            (address, 1 | 2) => format!("{{ name = 'db{host}', address = '{address}' }}"),
            (address, _) => format!("'{address}'"),
        })
        .collect();
    let servers = servers.join(", ");
    let balancers: Vec<_> = (0..scenario.balancers)
        .map(|index| address(index).to_string())
        .collect();
    let (system, [write, read]) = (scenario.system, Service::BOTH.map(listen));
    let mut text = format!(
        r#"interface = "eth0"
        vips = "external"
        pool.{POOL} = {{ system = "{system}", server = [{servers}] }}
        [service]
        write = {{ listen = "{write}", pool = "{POOL}", route = "leader" }}
        read = {{ listen = "{read}", pool = "{POOL}", route = "replicas-first", algorithm = "round-robin" }}
        "#
    );
    if balancers.len() > 1 {
        text += &format!("[peers]\nbalancers = {balancers:?}\nkey_file = '/etc/lb/peers.key'");
    }
    Config::parse(&text).expect("the file is valid")
}

struct Agent {
    engine: Balancer,
    probes: Probes,
}

pub struct BalancerHost {
    index: usize,
    agent: Option<Agent>,
    /// `None` without a data path.
    tables: Option<KernelTables>,
    files: BTreeMap<StateFile, String>,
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
    /// The balancers that receive nothing from this balancer.
    pub blocked_peers: BTreeSet<usize>,
    /// The last notice of the agent.
    pub notice: Option<Arc<Notice>>,
    pub view: View,
    pub log: Vec<(Time, String)>,
    now: Time,
    epoch: Instant,
    latency: Duration,
    rng: Rng,
}

impl BalancerHost {
    pub fn new(index: usize, latency: Duration, rng: Rng) -> Self {
        Self {
            index,
            agent: None,
            edition: 0,
            loaded_edition: 0,
            tables: None,
            files: BTreeMap::new(),
            unsaved: BTreeMap::new(),
            resumes_at: Time::ZERO,
            booted: Time::ZERO,
            clock_error_ms: 0,
            has_full_disk: false,
            blocked_peers: BTreeSet::new(),
            notice: None,
            view: View::default(),
            log: Vec::new(),
            now: Time::ZERO,
            // Only differences matter, but an `Instant` has no other constructor.
            epoch: Instant::now(),
            latency,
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
        (self.tables, self.view.targets) = (None, None);
        let deleted = StateFile::deleted_by_detach(false);
        self.files.retain(|file, _| !deleted.contains(file));
    }

    pub fn reboot(&mut self, until: Time) {
        self.booted = until;
        self.stop(until);
        self.files.retain(|file, _| file.survives_reboot());
    }

    /// Starts or continues the agent when it is time, and gives it the current `file`.
    pub fn resume(&mut self, scenario: &Scenario, hosts: &[Host], servers: &Servers) {
        self.now = servers.now;
        if self.now < self.resumes_at {
            return;
        }
        self.view.running_since.get_or_insert(self.now);
        if self.agent.is_none() {
            self.start(file(scenario, hosts, self.edition), servers);
        } else if self.view.file != hosts || self.loaded_edition != self.edition {
            self.request(
                Request::Reload(Box::new(file(scenario, hosts, self.edition))),
                servers,
            );
        }
        self.loaded_edition = self.edition;
        if self.view.file != hosts {
            (self.view.file, self.view.file_since) = (hosts.to_vec(), self.now);
        }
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
        let mut startup = Startup::new(file);
        for (&file, content) in &self.files {
            startup
                .load(file, content.as_bytes())
                .expect("an agent reads its own files");
        }
        startup.set_servers(&startup.host_names().0, &PodReports::new());
        let network = HostNetwork {
            interfaces: vec!["eth0".to_owned()],
            addresses: self.addresses(),
        };
        let config = startup
            .set_network(network, self.clock())
            .expect("there is no loop");
        let is_adopted = self.tables.is_some();
        let installed = self.tables.get_or_insert_default().clone();
        let mut agent = Agent {
            engine: startup.finish(installed, is_adopted, links, self.clock()),
            probes: Probes::new(
                config.pools[POOL].clone(),
                self.epoch,
                self.latency,
                self.rng.fork(),
            ),
        };
        self.view.started = self.now;
        self.configure(&mut agent);
        self.execute(&mut agent, servers);
        self.agent = Some(agent);
    }

    /// Runs the agent for one tick.
    pub fn run(&mut self, round: Round, servers: &Servers) {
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
        agent.engine.coordinate(round, self.clock());
        self.execute(&mut agent, servers);
        let (blocked, end) = (&self.view.blocked.clone(), self.now + TICK);
        let network = Network { servers, blocked };
        agent.probes.push(self.now, network);
        let mut message = Some((Event::Tick, None));
        while let Some((event, evidence)) = message {
            self.view.evidence.extend(evidence);
            agent.engine.handle_events(self.epoch + self.now, [event]);
            self.execute(&mut agent, servers);
            message = agent.probes.next_message(&mut self.now, end, network);
        }
        let mut services = agent.engine.config().services.values();
        self.view.is_paused = services.any(|service| service.pause.is_some());
        self.agent = Some(agent);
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
        status.why_not_ready(&[]).is_none()
    }

    fn execute(&mut self, agent: &mut Agent, servers: &Servers) {
        while let Some(action) = agent.engine.next_action(self.clock()) {
            match action {
                BalancerAction::Agent(action) => {
                    self.execute_for_agent(action, &mut agent.probes, servers)
                }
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
                | BalancerAction::AbandonWaiting(_) => {}
            }
        }
    }

    fn execute_for_agent(&mut self, action: Action, probes: &mut Probes, servers: &Servers) {
        match action {
            Action::Apply(plan) => self.apply(&plan),
            Action::CheckNow { server, .. } => {
                probes.change_schedule(&server, |schedule| schedule.request_now())
            }
            Action::SetCheckInterval {
                server, interval, ..
            } => probes.change_schedule(&server, |schedule| schedule.set_interval(interval)),
            Action::ListMembers { server, .. } => {
                self.view.list_requests.extend(probes.host_of(&server));
                let blocked = &self.view.blocked;
                probes.list_members(server, self.now, Network { servers, blocked });
            }
            Action::Notice(notice) => self.log.push((self.now, notice.to_string())),
            Action::ResolveHost { .. } | Action::SetVips(_) | Action::CloseWhenQuiet(_) => {}
        }
    }

    fn configure(&mut self, agent: &mut Agent) {
        let pool = &agent.engine.config().pools[POOL];
        agent.probes.configure(pool, self.now);
        (self.view.pool, self.view.disabled) = Default::default();
        for server in &pool.servers {
            let (is_disabled, server) = (server.admin != AdminState::Ready, server.address.ip());
            self.view.pool.insert(host_at(server));
            self.view
                .disabled
                .extend(is_disabled.then_some(host_at(server)));
            let route = Ok(NextHop {
                mtu: 1500,
                snat: VIP,
                ..NextHop::PROXY
            });
            agent
                .probes
                .send(self.now, (Event::RouteChanged { server, route }, None));
        }
    }

    fn apply(&mut self, plan: &[Op]) {
        let tables = self.tables.get_or_insert_default();
        for op in plan {
            if let Op::ResetConnections { id } = op {
                let target = tables.targets[id];
                let services = Service::BOTH
                    .into_iter()
                    .filter(|&service| listen(service) == target.listen);
                self.view
                    .resets
                    .extend(services.map(|service| (service, host_at(target.server.ip()))));
            }
            tables.apply(op);
        }
        let targets = Service::BOTH.map(|service| {
            let ids = tables.selectable(listen(service)).into_iter();
            Vec::from_iter(ids.map(|id| host_at(tables.targets[&id].server.ip())))
        });
        let writers = targets[Service::Write as usize].iter();
        self.view
            .selections
            .extend(writers.map(|&host| (self.view.evidence.len(), host)));
        self.view.targets = Some(targets);
    }
}
