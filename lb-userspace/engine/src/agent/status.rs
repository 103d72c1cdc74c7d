//! State of the agent for the admin API.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_api::{
    CheckCause, CheckStatus, DrainingStatus, FateStatus, MovingStatus, PoolStatus, ReadsStatus,
    Role, ServerState, ServerStatus, ServiceState, ServiceStatus, Status, TargetStatus,
};
use lb_common::tables::target::TargetId;
use lb_config::{Host, HostServers, PoolName, Route, Service, ServiceLabel};

use crate::agent::Agent;
use crate::agent::explain::Explainer;
use crate::agent::rebalance_plan::is_database;
use crate::event::{CheckReport, Outcome};
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::Usability;
use crate::server::health::Phase;
use crate::server::slow_start::SlowStart;
use crate::verdict::Reason;

/// Numbers of services and servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Configured services.
    pub services: usize,
    /// Services with a target.
    pub serving: usize,
    /// Configured servers.
    pub servers: usize,
    /// Servers that are UP.
    pub up: usize,
    /// Servers that were checked at least once.
    pub checked: usize,
}

impl Agent {
    /// Counts services and servers. This is much cheaper than [`Self::status`].
    pub fn summary(&self, now: Instant) -> Summary {
        let services = self.config.configured_services();
        let states = services.map(|service| self.services.state(service));
        let serving = states.filter(|&state| state == ServiceState::Serving);
        let mut summary = Summary {
            services: self.config.configured_services().count(),
            serving: serving.count(),
            ..Summary::default()
        };
        for pool in self.pools.values() {
            for member in pool.members.iter().filter(|it| !pool.is_only_address(it)) {
                summary.servers += 1;
                summary.up += usize::from(member.state() == ServerState::Up);
                summary.checked += usize::from(!member.is_unchecked());
            }
            for unresolved in self.unresolved_servers(pool, now) {
                summary.servers += 1;
                summary.checked += usize::from(unresolved.check.is_some());
            }
        }
        summary
    }

    /// Returns the state at `now`.
    pub fn status(&self, now: Instant) -> Status {
        let mut services_by_pool: BTreeMap<&PoolName, Vec<&Service>> = BTreeMap::new();
        for service in self.config.services.values() {
            let services = services_by_pool.entry(&service.pool).or_default();
            services.push(service);
        }
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            interface: self.config.interfaces.join(", "),
            cgroup: self.config.cgroup.cgroup().map(str::to_owned),
            hook: self.config.hook,
            proxied: 0,
            pid: std::process::id(),
            uptime_ms: milliseconds(now.saturating_duration_since(self.started)),
            services: self
                .config
                .listening_services()
                .map(|service| self.service_status(service, now))
                .collect(),
            pools: self
                .pools
                .values()
                .map(|pool| {
                    let services = services_by_pool.get(&pool.name);
                    self.pool_status(pool, services.map_or(&[], Vec::as_slice), now)
                })
                .collect(),
            draining: self.draining(now),
            moving: self.moving(),
            fates: self.fates(),
            // The shell sets the other fields.
            ..Status::default()
        }
    }

    /// Returns the targets whose connections are reset at a deadline.
    pub fn draining(&self, now: Instant) -> Vec<DrainingStatus> {
        let draining = self.draining.deadlines().filter_map(|(id, at)| {
            let target = self.installed.targets.get(&id)?;
            let pool = self
                .service_of_target(target)
                .map(|(_, pool)| pool.name.clone());
            let record = self.services.records().get(&target.service);
            let server = self.target_names(id).map(|(_, server)| server.clone());
            let label = self.label_at(target.listen);
            Some(DrainingStatus {
                id: id.0,
                // The address of a service is unknown if it was removed before the agent started.
                service: record.map_or_else(|| "-".into(), |_| label.name),
                is_for_reads: label.is_for_reads,
                server: server.unwrap_or_else(|| target.server.to_string().into()),
                pool,
                address: target.server,
                connections: self.draining.connections(id),
                reset_in_ms: milliseconds(at.saturating_duration_since(now)),
                sessions: self.unasked_sessions(id),
            })
        });
        draining.collect()
    }

    /// Returns the name that operators know for the service at `listen`. A removed service is shown by its
    /// address.
    pub(super) fn label_at(&self, listen: SocketAddr) -> ServiceLabel {
        let service = self.service_at(&listen);
        service.map_or_else(|| ServiceLabel::of_removed(listen), Service::label)
    }

    fn fates(&self) -> Vec<FateStatus> {
        let fates = self.draining.fates().filter_map(|(id, (row, fate))| {
            let target = self.installed.targets.get(&id)?;
            let server = self.target_names(id).map(|(_, server)| server.clone());
            let label = self.label_at(target.listen);
            Some(FateStatus {
                id: id.0,
                service: label.name,
                is_for_reads: label.is_for_reads,
                server: server.unwrap_or_else(|| target.server.to_string().into()),
                connections: self.draining.connections(id),
                row: row as u32,
                cause: row.cause().to_owned(),
                fate,
            })
        });
        fates.collect()
    }

    /// Returns the targets whose connections stay until they are idle.
    fn moving(&self) -> Vec<MovingStatus> {
        let ids = self.draining.ending().filter(|(_, at)| at.is_none());
        let moving = ids.filter_map(|(id, _)| {
            let (service, server) = self.target_names(id)?;
            // Each read ends by itself.
            let service = self
                .config
                .services
                .get(service)
                .filter(|it| !it.is_for_reads())?;
            Some(MovingStatus {
                id: id.0,
                service: service.name.clone(),
                pool: service.pool.clone(),
                server: server.clone(),
                connections: self.draining.connections(id),
                sessions: self.unasked_sessions(id),
                is_harmless: self.is_fit_for_readers(id),
            })
        });
        moving.collect()
    }

    /// Returns true if the server of a target has no known fault, and its clients need no leader.
    fn is_fit_for_readers(&self, id: TargetId) -> bool {
        let Some((service, _, member, candidate)) = self.server_of_target(id) else {
            return false;
        };
        let may_have_old_data = candidate.is_outdated
            || candidate.is_last_choice
            || member.is_last_resort && !member.only_follows();
        !matches!(service.route, Route::Leader | Route::LeaderFirst)
            && candidate.usability == Usability::Up
            && candidate.role != Role::Unknown
            && !may_have_old_data
    }

    fn serving_targets(&self, service: &Service) -> Vec<TargetStatus> {
        let serving = self.services.serving(&service.listen);
        let pool = self.pools.get(&service.pool);
        let installed = self.installed.targets_of(serving.into_iter().flatten());
        let mut targets: Vec<TargetStatus> = installed
            .filter_map(|(id, target)| {
                let member = pool?.member_of_target(service, target.server)?;
                Some(TargetStatus {
                    is_silent: self.is_silent(id),
                    id: id.0,
                    server: member.server.name.clone(),
                    address: target.server,
                    connections: self.draining.connections(id),
                })
            })
            .collect();
        targets.sort_by(|a, b| a.server.cmp(&b.server));
        targets
    }

    fn service_status(&self, service: &Service, now: Instant) -> ServiceStatus {
        let since_ms = |service: &Service| {
            let since = self.services.state_since(service).unwrap_or(self.started);
            milliseconds(now.saturating_duration_since(since))
        };
        ServiceStatus {
            name: service.name.clone(),
            listen: service.listen,
            route: service.route,
            algorithm: service.algorithm,
            mode: self.present_mode(service),
            pool: service.pool.clone(),
            state: self.services.state(service),
            resumes_in_ms: service
                .pause
                .map(|pause| milliseconds(pause.until.saturating_duration_since(now))),
            paused_with: None,
            targets: self.serving_targets(service),
            reads: self.config.reads_of(service).map(|reads| ReadsStatus {
                route: reads.route,
                state: self.services.state(reads),
                targets: self.serving_targets(reads),
                since_ms: since_ms(reads),
            }),
            requests: None,
            last_minute: None,
            open_writes: None,
            connections: 0,
            is_imbalanced: false,
            queue: None,
            queues_only_if_full: service.queue_when == lb_config::QueueWhen::Full,
            max_connections: service.max_connections,
            since_ms: since_ms(service),
        }
    }

    /// Returns the state of the cluster's member list, if the pool uses it.
    fn member_list_status(&self, pool: &Pool, now: Instant) -> Option<String> {
        let pool_config = self.config.pools.get(&pool.name)?;
        if let Some(kubernetes) = &pool_config.kubernetes {
            return Some(format!("from the Service {}", kubernetes.service));
        }
        pool_config.discover.as_ref()?;
        Some(pool.discovery.describe(now))
    }

    /// Returns the configured servers with a host name that has no usable address.
    fn unresolved_servers(&self, pool: &Pool, now: Instant) -> Vec<ServerStatus> {
        let Some(pool_config) = self.config.pools.get(&pool.name) else {
            return Vec::new();
        };
        let belongs_to_host = |host_servers: &HostServers, member: &Member| {
            let host = member.server.host.as_ref();
            host == Some(&host_servers.host)
        };
        let host_servers = pool_config.host_servers.iter();
        let host_servers = host_servers.filter(|unresolved| {
            !pool
                .members
                .iter()
                .any(|member| belongs_to_host(unresolved, member))
        });
        let status = host_servers.map(|host_servers| {
            let problem = self.why_unresolved(pool, host_servers, now);
            let member = Member::new(&host_servers.template, &pool_config.check, self.started);
            ServerStatus {
                state: ServerState::Down,
                // If DNS does not know the host name, the server counts as unreachable.
                check: self
                    .lookups
                    .is_unknown(&host_servers.host)
                    .then(|| CheckStatus {
                        code: Outcome::ConnectFailed.code().to_string(),
                        detail: problem.clone(),
                        cause: Some(CheckCause::Network),
                        http_status: None,
                        only_service_port_fails: false,
                        took_ms: 0,
                        ago_ms: 0,
                    }),
                why: vec![format!("address: {problem}").into()],
                unreachable: Some(problem),
                ..server_status(&member, now)
            }
        });
        status.collect()
    }

    fn why_unresolved(&self, pool: &Pool, host_servers: &HostServers, now: Instant) -> String {
        let host = &host_servers.host;
        let has_host_address = |member: &&Member| {
            let mut addresses = host_servers.addresses.iter();
            addresses.any(|(_, address)| address == member.server.address)
        };
        match pool.members.iter().find(has_host_address) {
            Some(duplicate) => {
                let (name, address) = (&duplicate.server.name, duplicate.server.address);
                format!("{host} is {address}, which is already the address of server {name}")
            }
            None => format!("{host}: {}", self.lookups.describe(host, now)),
        }
    }

    fn pool_status(&self, pool: &Pool, services: &[&Service], now: Instant) -> PoolStatus {
        let leader = pool.leader();
        let explainer = Explainer::new(self, pool, services, now);
        let members = pool.members.iter().enumerate();
        let members = members.filter(|(_, member)| !pool.is_only_address(member));
        let members = members.map(|(index, member)| {
            let mut status = server_status(member, now);
            // Redis reports no term, so its leader shows the epoch of the Sentinels.
            if pool.sentinel().is_some() && pool.is_leader(index) {
                status.term = member.verdict.term;
            }
            // Without a login, the lag is unknown although the replication may work.
            let cannot_ask = status.rejects_login && member.lag.is_none();
            status.lagging = pool.is_lagging(member)
                && member.role() != crate::event::Role::Leader
                && !cannot_ask
                || member.verdict.has_other_data();
            if pool.fails_with_lag(member) {
                (status.role, status.lagging) = (Role::Replica, true);
            }
            status.is_removed = pool.has_removed(member);
            status.is_disconnected = pool.is_long_disconnected(member);
            status.refusal = pool.refusal(index);
            status.warmth = pool.slow_start_percent(member);
            let address = member.server.address.ip();
            status.broken_paths =
                self.path_check
                    .broken_sources(&pool.name, &member.server.name, address);
            status.unreachable = self
                .paths
                .why_unreachable(address)
                .filter(|_| self.lacks_path(&pool.name, address))
                .cloned();
            status.why = explainer.explain(index, member);
            status
        });
        let servers = members.chain(self.unresolved_servers(pool, now));
        PoolStatus {
            name: pool.name.clone(),
            leader: leader.map(|(member, _)| member.server.name.clone()),
            term: leader.and_then(|(_, term)| term),
            leader_since_ms: None,
            leader_changes: 0,
            without_leader_ms: 0,
            has_roles: pool.has_roles(),
            last_leader: pool.record.leader.clone().filter(|_| pool.has_roles()),
            is_blind: pool.is_blind(),
            writes_stop_in_ms: (pool.time_until_writes_stop(now))
                .filter(|_| {
                    services
                        .iter()
                        .any(|it| it.route == lb_config::Route::Leader)
                })
                .map(milliseconds),
            loses_writes_in_switchover: (self.config.pools.get(&pool.name))
                .is_some_and(lb_config::Pool::loses_writes_in_switchover),
            may_speak_http: (self.config.pools.get(&pool.name))
                .is_some_and(|pool| !is_database(pool)),
            advice: (*pool.settings.advice).clone(),
            checks: pool.checks.clone(),
            problem: pool.problem(),
            missing_voters: pool.missing_voters(),
            note: pool.note(),
            read_note: pool.read_note(services.iter().copied()),
            members: self.member_list_status(pool, now),
            members_problem: (self.config.pools.get(&pool.name))
                .and_then(|it| it.discover.as_ref().and(pool.discovery.error()))
                .map(str::to_owned),
            pods_problem: None,
            knowledge: pool.knowledge(self.unix_ms(now)),
            has_outdated_file: pool.has_outdated_file(),
            servers: servers.collect(),
        }
    }
}

fn server_status(member: &Member, now: Instant) -> ServerStatus {
    let ago = |time: Instant| milliseconds(now.saturating_duration_since(time));
    let check = |(report, at): &(CheckReport, Instant)| CheckStatus {
        code: report.outcome.code().to_string(),
        detail: report.detail.clone(),
        cause: report.cause(),
        http_status: report.http_status,
        only_service_port_fails: report.only_service_port_fails,
        took_ms: milliseconds(report.took),
        ago_ms: ago(*at),
    };
    ServerStatus {
        name: member.server.name.clone(),
        address: member.server.address,
        host: member.server.host.as_ref().map(Host::to_string),
        check_address: member.server.check_address,
        weight: member.server.weight,
        backup: member.server.backup,
        warmth: SlowStart::FULL,
        max_connections: member.max_connections(),
        state: member.state(),
        role: match (member.present_role(), &member.verdict.reason) {
            (Some(report), Reason::Follows(_)) if report.role == Role::Leader => Role::Replica,
            _ if member
                .last_check
                .as_ref()
                .is_some_and(|(it, _)| it.presumes_replica()) =>
            {
                Role::Replica
            }
            (report, _) => report.map_or(Role::Unknown, |report| report.role),
        },
        term: member.present_role().and_then(|report| report.term),
        check: member.last_check.as_ref().map(check),
        first_failure: member.first_failure().map(check),
        since_ms: ago(member.state_since),
        changes: member.state_changes,
        failed_checks: member.failed_checks,
        lag: member.lag,
        lagging: false,
        agent: member.server.agent_address.map(|_| {
            member
                .agent_check_error
                .clone()
                .unwrap_or(member.agent_check.to_string())
        }),
        why: Vec::new(),
        unreachable: None,
        refusal: None,
        is_full: member.is_full(),
        rejects_login: member
            .last_check
            .as_ref()
            .is_some_and(|(it, _)| it.shows_rejected_login())
            || member.shares_login_failure,
        is_removed: false,
        is_disconnected: false,
        broken_paths: Vec::new(),
        is_rising: member.state() == ServerState::Down
            && matches!(member.phase, Phase::Down { passes: 1.. }),
        certificate: member.certificate().and_then(|it| it.expiry),
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
