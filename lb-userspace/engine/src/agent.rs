//! The agent's decisions: events in, actions out.
//!
//! An [`Agent`] knows the state of all pools, the routes to the servers and the contents of the BPF
//! maps. After each event, it computes the desired tables and returns a plan: the steps that turn
//! the installed tables into the desired ones. The `shell` must apply each plan completely, because
//! the agent assumes that it was applied.

mod causes;
mod checks;
mod close_rules;
pub(crate) mod drain_policy;
mod draining;
mod explain;
pub mod first_server;
pub(crate) mod invariants;
mod knowledge;
mod lease;
mod limit_hint;
mod links;
pub(crate) mod local_clients;
mod lookups;
mod member_lists;
pub mod outlook;
mod owner_rules;
mod path_check;
mod paths;
mod pauses;
mod planner;
pub mod rebalance_plan;
mod reload;
mod removed_policies;
mod removed_services;
pub mod replication;
pub(crate) mod requests;
mod rotation;
mod service_spec;
mod services;
mod siblings;
mod silence;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;
use lb_config::{
    Clock, Config, Host, Mode, PoolName, Route, ServerName, Service, ServiceName, slot_count,
};

use crate::action::{Action, NicVips};
use crate::agent::draining::Draining;
use crate::agent::first_server::FirstServers;
use crate::agent::invariants::BeforeEvent;
use crate::agent::links::DownLink;
use crate::agent::lookups::Lookups;
use crate::agent::member_lists::MemberLists;
use crate::agent::planner::Planner;
use crate::agent::services::Services;
use crate::durations::COMMAND_WAIT;
use crate::event::{Answer, ClientFailure, Event, HostRules, LookupFailure, Role};
use crate::fate::{Deadline, DrainPolicy};
use crate::layers::Discovered;
use crate::pool::Pool;
use crate::record::{Records, take_renamed};
use crate::server::stalls::Stalls;
use crate::tables::desired::ServiceSpec;
use crate::tables::installed::{KernelTables, Op, TargetEntry};
use crate::tables::plan::plan;

type Pools = BTreeMap<PoolName, Arc<Pool>>;

/// Decides what the balancer does.
///
/// Large fields are shared between clones and copied on the first change. So a clone is cheap, and
/// other threads can read it while the agent continues.
#[derive(Clone, Debug)]
pub struct Agent {
    pub(crate) config: Arc<Config>,
    pub(crate) started: Instant,
    pub(crate) pools: Pools,
    pub(crate) installed: Arc<KernelTables>,
    draining: Arc<Draining>,
    /// Network interfaces that cannot send packets, and why.
    down_links: Arc<BTreeMap<u32, DownLink>>,
    lookups: Lookups,
    /// The VIPs in the last [`Action::SetVips`].
    last_vips: Option<NicVips>,
    /// Pools whose records may have changed since they were saved.
    pub(crate) touched_records: BTreeSet<PoolName>,
    /// When the records were last compared with the saved ones.
    clock: Option<Clock>,
    /// Pools with first checks in the current batch of events.
    undecided: BTreeSet<PoolName>,
    services: Services,
    planner: Planner,
    member_lists: MemberLists,
    stalls: Stalls,
    paths: paths::Paths,
    path_check: path_check::PathCheck,
    first_servers: FirstServers,
    silences: silence::Silences,
}

impl Agent {
    /// Creates an agent that adopts the tables in `installed`.
    ///
    /// Until a server's first check has finished, the server counts as UP if these tables send new
    /// connections to it, and as the leader if it is the target of a write service. So a restart of
    /// the agent changes no connection.
    pub fn new(config: Config, installed: KernelTables, now: Instant) -> (Self, Vec<Action>) {
        Self::with_records(config, installed, Records::new(), Arc::default(), now)
    }

    /// Like [`Self::new`], with what the previous agent knew about the clusters, and with the host's
    /// `rules` for the first plan.
    pub(crate) fn with_records(
        config: Config,
        installed: KernelTables,
        mut records: Records,
        rules: Arc<HostRules>,
        now: Instant,
    ) -> (Self, Vec<Action>) {
        let clusters = records
            .iter()
            .filter_map(|(pool, record)| Some((pool.clone(), record.cluster.clone()?)));
        let clusters: BTreeMap<_, _> = clusters.collect();
        let mut gone =
            Records::from_iter(records.extract_if(.., |name, _| !config.pools.contains_key(name)));
        let pools = config.pools.values().map(|settings| {
            let record = records
                .remove(&settings.name)
                .or_else(|| take_renamed(&mut gone, settings));
            (
                settings.name.clone(),
                Arc::new(Pool::with_record(settings, record, now)),
            )
        });
        let mut agent = Self {
            pools: pools.collect(),
            down_links: Arc::default(),
            draining: Arc::default(),
            lookups: Lookups::default(),
            last_vips: None,
            touched_records: config.pools.keys().cloned().collect(),
            clock: None,
            started: now,
            undecided: BTreeSet::new(),
            services: Services::default(),
            planner: Planner::default(),
            member_lists: MemberLists::default(),
            stalls: Stalls::new(now),
            paths: paths::Paths::new(&config, &installed, rules),
            path_check: path_check::PathCheck::default(),
            first_servers: FirstServers::default(),
            silences: BTreeMap::new(),
            config: Arc::new(config),
            installed: Arc::new(installed),
        };
        agent.lookups.configure(&agent.config, now);
        agent.services.configure(&agent.config, &agent.installed);
        agent.planner.configure(&agent.config, &agent.services);
        // The previous agent may have forgotten a cluster, and died before it had found the next one.
        agent.remember_clusters(|pool, member| {
            let forgotten = member.is_none().then(String::new);
            clusters.get(&pool.name).cloned().or(forgotten)
        });
        Arc::make_mut(&mut agent.draining).adopt(agent.installed.targets.keys().copied());
        agent.adopt_servers(|_| true);
        agent.services.update_states(now, &agent.config);
        let mut actions = Vec::new();
        for pool in agent.pools.values_mut() {
            Arc::make_mut(pool).update_leader(now, None, &mut actions);
        }
        let actions = agent.plan_changes(now, actions);
        (agent, actions)
    }

    /// Handles one event and returns the actions for it.
    #[must_use]
    pub fn handle(&mut self, now: Instant, event: Event) -> Vec<Action> {
        self.handle_all(now, [event])
    }

    /// Handles several events in order and returns the actions for all of them. If the tables
    /// change, there is one plan for all events.
    #[must_use]
    pub fn handle_all(
        &mut self,
        now: Instant,
        events: impl IntoIterator<Item = Event>,
    ) -> Vec<Action> {
        let (mut actions, mut may_change_writes) = (Vec::new(), false);
        for event in events {
            let before = BeforeEvent::record(self, &event);
            actions.extend(self.process_event(now, event));
            may_change_writes |= before.assert_leaders(self);
        }
        may_change_writes |= !self.undecided.is_empty();
        actions.extend(self.decide_after_first_checks(now));
        let actions = self.plan_changes(now, actions);
        // A plan that is missing must be noticed, too.
        if may_change_writes {
            invariants::assert_write_services(self);
        }
        actions
    }

    fn process_event(&mut self, now: Instant, event: Event) -> Vec<Action> {
        match event {
            Event::Checked {
                pool,
                server,
                report,
            } => self.record_check(now, &pool, &server, report),
            Event::RouteChanged { server, route } => {
                self.paths.set_route(server, route, None, &mut self.planner);
                Vec::new()
            }
            Event::HostRules { rules } => {
                self.replace_rules(now, rules);
                Vec::new()
            }
            Event::MarksRouted { server, marks } => {
                self.paths
                    .set_routed_marks(server, marks, &mut self.planner);
                Vec::new()
            }
            Event::LroChanged { nics } => {
                self.paths.lro_nics = nics;
                self.planner.review(self.pools.keys());
                Vec::new()
            }
            Event::Detoured { server, why } => {
                self.paths
                    .set_route(server, Err(why), Some(now), &mut self.planner);
                Vec::new()
            }
            Event::LinksChanged { down } => {
                self.set_down_links(now, down);
                Vec::new()
            }
            Event::Watched {
                pool,
                server,
                report,
            } => {
                let actions =
                    self.update_pool(&pool, |pool| pool.record_watch_report(now, &server, report));
                if let Some(pool) = self.pools.get(&pool) {
                    self.member_lists.add_named_server(now, &self.config, pool);
                }
                actions
            }
            Event::AgentChecked {
                pool,
                server,
                report,
            } => self.update_pool(&pool, |pool| pool.record_agent_report(now, &server, report)),
            Event::ClientFailed { id, failure } => self.record_client_failure(now, id, failure),
            Event::ConnectionsCounted { open } => {
                let frees_ids = Arc::make_mut(&mut self.draining).record_connection_counts(&open);
                self.planner.request_if(frees_ids);
                Vec::new()
            }
            Event::Established { counts } => {
                self.record_established(now, &counts);
                self.count_connections_after_policy(now, &counts);
                Vec::new()
            }
            Event::PathsProbed { results } => self.record_probes(now, results),
            Event::Waiting { services } => self.record_waiting(&services),
            Event::MembersListed {
                pool,
                server,
                report,
            } => self.pools.get_mut(&pool).map_or(Vec::new(), |pool| {
                self.member_lists
                    .record(now, &self.config, Arc::make_mut(pool), &server, report)
            }),
            Event::HostResolved { host, report } => self.record_lookup(now, &host, report),
            Event::Configured { config } => self.apply_config(now, *config),
            Event::Tick => self.expire(now),
        }
    }

    /// Records the services in which connections wait for a server, so that their pools find the
    /// next leader sooner.
    fn record_waiting(&mut self, services: &BTreeSet<SocketAddr>) -> Vec<Action> {
        let names = services
            .iter()
            .filter_map(|listen| self.services.name_at(listen));
        let services = names.filter_map(|name| self.config.services.get(name));
        // During a pause, a new leader would not end the wait.
        let services = services.filter(|service| service.pause.is_none());
        let waiting: BTreeSet<&PoolName> = services.map(|service| &service.pool).collect();
        let mut actions = Vec::new();
        for (name, pool) in &mut self.pools {
            if pool.has_waiting_clients != waiting.contains(name) {
                let pool = Arc::make_mut(pool);
                pool.has_waiting_clients = !pool.has_waiting_clients;
                pool.update_check_intervals(&mut actions);
            }
        }
        actions
    }

    fn record_lookup(
        &mut self,
        now: Instant,
        host: &Host,
        report: Result<Answer, LookupFailure>,
    ) -> Vec<Action> {
        let (lookups, mut actions) = (&mut self.lookups, Vec::new());
        if !lookups.record(now, &self.config, &self.pools, host, report, &mut actions) {
            // The lookup has added no server, so the leader decision does not have to wait for this
            // host name any longer.
            for name in Vec::from_iter(self.pools.keys().cloned()) {
                actions.extend(self.update_pool(&name, |it| it.stop_waiting_for_host(now, host)));
            }
        }
        actions
    }

    /// Removes and returns the changes of servers that are not in the configuration yet.
    pub(crate) fn take_discovered(&mut self) -> impl Iterator<Item = Discovered> + use<> {
        let addresses = self.lookups.take();
        addresses.into_iter().chain(self.member_lists.take())
    }

    /// Applies `change` to a pool and records whether this may change the tables.
    pub(crate) fn update_pool(
        &mut self,
        name: &PoolName,
        change: impl FnOnce(&mut Pool) -> Vec<Action>,
    ) -> Vec<Action> {
        let Some(pool) = self.pools.get_mut(name).map(Arc::make_mut) else {
            return Vec::new();
        };
        let table_inputs = |pool: &Pool| {
            (
                pool.route_candidates(),
                pool.weights_and_limits(),
                pool.is_starting(),
                pool.has_stopped_writes(),
                (pool.members.iter())
                    .map(|member| {
                        (
                            member.passed_tests.clone(),
                            member.failing_tests.len(),
                            member.sole_failure(),
                            member.fails_with_all && !member.phase.is_up(),
                            pool.only_lags(member),
                            pool.is_over_limit(member),
                            pool.is_deposed(member),
                            member.verdict.is_provisional,
                            member.verdict.has_lost(),
                        )
                    })
                    .collect::<Vec<_>>(),
            )
        };
        let previous_inputs = table_inputs(pool);
        let mut actions = change(pool);
        actions.extend(pool.report_unused_followers(&self.config));
        if pool.is_cluster() {
            self.touched_records.insert(name.clone());
        }
        if table_inputs(pool) != previous_inputs {
            self.planner.review([name]);
        }
        self.member_lists.remove_servers_left_behind(pool);
        actions
    }

    /// Returns the contents of the BPF maps after all plans that were returned so far.
    pub fn installed(&self) -> &KernelTables {
        &self.installed
    }

    /// Returns the same tables as [`Self::installed`] without copying them, for another thread.
    pub fn share_installed(&self) -> Arc<KernelTables> {
        Arc::clone(&self.installed)
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the service and the server of a target. Returns `None` if the target does not exist
    /// or is no longer configured.
    pub fn target_names(&self, id: TargetId) -> Option<(&ServiceName, &ServerName)> {
        let target = self.installed.targets.get(&id)?;
        let (service, pool) = self.service_of_target(target)?;
        let member = pool.member_of_target(service, target.server)?;
        Some((&service.name, &member.server.name))
    }

    /// Returns the ID of each target with its service and server, like [`Self::target_names`].
    /// Targets of one service usually follow each other, so the service of the previous target is
    /// reused.
    pub fn all_target_names(&self) -> impl Iterator<Item = (TargetId, &ServiceName, &ServerName)> {
        let mut last: Option<(ServiceId, Option<(&Service, &Pool)>)> = None;
        self.installed
            .targets
            .iter()
            .filter_map(move |(&id, target)| {
                let known = last.filter(|&(service, _)| service == target.service);
                let (_, found) =
                    known.unwrap_or_else(|| (target.service, self.service_by_id(target.service)));
                last = Some((target.service, found));
                let (service, pool) = found?;
                let member = pool.member_of_target(service, target.server)?;
                Some((id, &service.name, &member.server.name))
            })
    }

    /// Lets the servers of new pools keep the roles that they have in the tables, until their first checks.
    fn adopt_servers(&mut self, is_new: impl Fn(&PoolName) -> bool) {
        let services = self.config.services.values();
        for service in services.filter(|service| is_new(&service.pool)) {
            let Some(pool) = self.pools.get_mut(&service.pool).map(Arc::make_mut) else {
                continue;
            };
            // If `route` has changed since the tables were written, the servers' roles cannot be
            // derived from the tables. The number of slots can reveal such a change, because only a
            // service that uses one server at a time has a single slot.
            let is_single = self.installed.single_target(service.listen).is_some();
            let matches_route =
                is_single == slot_count::has_single_slot(service.route, service.algorithm);
            let role = match service.route {
                _ if !matches_route => Role::Unknown,
                Route::Leader => Role::Leader,
                Route::Replicas | Route::ReplicasFirst => Role::Replica,
                Route::Any | Route::LeaderFirst => Role::Unknown,
            };
            for id in self.installed.selectable(service.listen) {
                let target = self.installed.targets.get(&id);
                let member =
                    target.and_then(|target| pool.member_of_target(service, target.server));
                if let Some(server) = member.map(|member| member.server.address) {
                    pool.adopt(server, role, service.replica.as_ref());
                }
            }
            self.services.set_serving(service.listen, &self.installed);
        }
    }

    fn notice_stall(&mut self, now: Instant) {
        if let Some(stall) = self.stalls.record_tick(now) {
            Arc::make_mut(&mut self.draining).extend_grace(stall);
        }
    }

    fn expire(&mut self, now: Instant) -> Vec<Action> {
        self.notice_stall(now);
        let stalls = self.stalls.clone();
        let mut names = Vec::new();
        for (name, pool) in &mut self.pools {
            if !pool.can_skip_expiry(now) && Arc::make_mut(pool).needs_expiry(now, &stalls) {
                names.push(name.clone());
            }
        }
        let pools = names.iter();
        let actions =
            pools.flat_map(|name| self.update_pool(name, |pool| pool.expire(now, &stalls)));
        let mut actions: Vec<Action> = actions.collect();
        self.end_pauses(now);
        self.paths.confirm_detours(&self.pools, &mut self.planner);
        self.expire_removed_policies(now);
        self.planner.request_if(self.draining.is_postponed());
        member_lists::request_due(
            now,
            self.config.pools.values(),
            &mut self.pools,
            &mut actions,
        );
        actions.extend(self.lookups.start_due(now));
        actions.extend(self.check_paths(now));
        actions
    }

    fn record_client_failure(
        &mut self,
        now: Instant,
        id: TargetId,
        failure: ClientFailure,
    ) -> Vec<Action> {
        let Some(target) = self.installed.targets.get(&id).copied() else {
            return Vec::new();
        };
        if target.mode == Mode::Nat {
            self.path_check.suspect(target.server);
        }
        if failure == ClientFailure::Unanswered {
            self.silences.entry(id).or_default().failures += 1;
        }
        let found = self.service_of_target(&target).and_then(|(service, pool)| {
            let member = pool.member_of_target(service, target.server)?;
            Some((pool.name.clone(), member.server.address))
        });
        found.map_or(Vec::new(), |(pool, server)| {
            self.update_pool(&pool, |pool| {
                pool.record_client_failure(now, server, failure)
            })
        })
    }

    /// If the tables must change, inserts the plan before all other `actions`, so that they do not
    /// delay a change that affects client connections.
    fn plan_changes(&mut self, now: Instant, mut actions: Vec<Action>) -> Vec<Action> {
        if !self.planner.is_due() && !self.draining.is_reset_due(now) {
            return actions;
        }
        self.path_check.is_outdated |= self.planner.has_changed_pools();
        // `service_spec` borrows the whole agent, but does not read the planner.
        let mut planner = std::mem::take(&mut self.planner);
        let specs = planner.changed_specs(&self.config, |service| self.service_spec(service));
        self.planner = planner;
        let unused = self.unused_targets(&specs);
        let change = self.planner.table_change(
            &self.config,
            &self.installed,
            &mut self.services,
            specs,
            &unused,
            &mut actions,
        );
        self.planner.finish();
        let resets = self.targets_to_reset(now);
        let ops = plan(&change.installed, &change.desired, &resets);
        if !ops.is_empty() {
            invariants::assert_steps(&self.installed, &ops);
            let installed = Arc::make_mut(&mut self.installed);
            let draining = Arc::make_mut(&mut self.draining);
            let changes_ids = ops.iter().any(|op| installed.changes_ids(op));
            for op in &ops {
                match op {
                    Op::SetTarget { id, .. } => draining.add(*id),
                    Op::ClearTarget { id } => {
                        draining.remove(*id);
                        self.silences.remove(id);
                    }
                    _ => {}
                }
                installed.apply(op);
            }
            invariants::assert_slots(&self.installed, &ops);
            invariants::assert_write_services(self);
            if changes_ids {
                self.services.update_records(&self.config, &self.installed);
            }
            actions.insert(0, Action::Apply(ops));
        }
        actions.extend(self.services.update_states(now, &self.config));
        self.update_vips(&mut actions);
        self.update_close_rules(now, &mut actions);
        actions
    }

    /// Returns true if the last plan has deferred some changes. Then [`Self::handle_all`] must be
    /// called again soon, even without an event.
    pub fn has_deferred_changes(&self) -> bool {
        self.planner.has_deferred_changes()
    }

    /// Returns the targets that need a reset of their connections now.
    fn targets_to_reset(&mut self, now: Instant) -> BTreeSet<TargetId> {
        self.notice_stall(now);
        let serving = self.services.all_serving();
        self.remember_first_servers(now);
        let decide = |id| {
            let mut fates = self.decide_fates(id);
            for fate in &mut fates {
                if let DrainPolicy::Drain(Deadline::At(end)) = &mut fate.policy
                    && self.config.peers.is_some()
                {
                    *end = (self.started + COMMAND_WAIT).max(*end);
                }
            }
            (id, fates)
        };
        let fates = BTreeMap::from_iter(self.draining.undecided(&serving).into_iter().map(decide));
        Arc::make_mut(&mut self.draining).update(now, &serving, |id| fates[&id].clone())
    }

    /// Returns the targets that are no longer configured and have no connections, so their IDs are
    /// free.
    fn unused_targets(&self, specs: &[ServiceSpec]) -> BTreeSet<TargetId> {
        let installed = |id: &TargetId| self.installed.targets.contains_key(id);
        let free = self.draining.free_ids().filter(installed);
        // A service with a new spec may return to its former mode.
        let changes = |id| {
            specs
                .iter()
                .any(|it| it.listen == self.installed.targets[&id].listen)
        };
        let is_in_spec = |id| {
            let target = &self.installed.targets[&id];
            let spec = self.planner.spec(&target.listen);
            let mut servers = spec.into_iter().flat_map(|spec| &spec.servers);
            servers.any(|it| (it.server, it.mode) == (target.server, target.mode))
        };
        let mut unused: BTreeSet<TargetId> = free
            .filter(|&id| {
                self.target_names(id).is_none()
                    || self.has_former_mode(id) && !changes(id) && !is_in_spec(id)
            })
            .collect();
        if !unused.is_empty() {
            let serving = self.services.all_serving();
            unused.retain(|id| !serving.contains(id));
        }
        unused
    }

    /// Returns the service of a target and its pool, unless the service was removed.
    pub(crate) fn service_of_target(&self, target: &TargetEntry) -> Option<(&Service, &Pool)> {
        self.service_by_id(target.service)
    }

    /// Returns the configured service with this ID and its pool.
    pub(crate) fn service_by_id(&self, service: ServiceId) -> Option<(&Service, &Pool)> {
        let record = self.services.records().get(&service)?;
        let service = self.service_at(&record.listen)?;
        Some((service, self.pools.get(&service.pool)?))
    }

    fn service_at(&self, listen: &SocketAddr) -> Option<&Service> {
        self.config.services.get(self.services.name_at(listen)?)
    }

    /// Returns true for a target that only has open or replicated connections, because new ones reach
    /// its server in another mode.
    pub fn has_former_mode(&self, id: TargetId) -> bool {
        let is_former = || {
            let target = self.installed.targets.get(&id)?;
            let spec = self.planner.spec(&target.listen)?;
            let mode = match self.paths.next_hop(target.server.ip()) {
                Some(next_hop) => next_hop.mode(spec.mode),
                // Without a route, a server on this host stays in `local` mode.
                None if target.mode == Mode::Local => Mode::Local,
                None => spec.mode,
            };
            Some(mode != target.mode)
        };
        is_former() == Some(true)
    }
}
