//! What a service needs in the tables: its servers, their weights and its settings. `desired`
//! computes the tables from this.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use lb_config::{
    Access, Algorithm, LocalPath, Mode, QueueWhen, RejectAction, Route, Service, slot_count,
};

use crate::agent::Agent;
use crate::event::NextHop;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::{self, RouteCandidate};
use crate::tables::desired::{ServerSpec, ServiceSpec};
use crate::tables::installed::Settings;

impl Agent {
    /// Returns the servers of the service to which there is a route that it may use.
    pub(super) fn candidates(&self, service: &Service, pool: &Pool) -> Vec<RouteCandidate> {
        if pool.withholds_leader_from(service) {
            return Vec::new();
        }
        let mut candidates = pool.candidates_with(|member| member.passes_test_of(service));
        candidates.retain(|it| {
            self.reaches(service, it.server.ip()) && !self.refuses_plain_text(service, it.server)
        });
        candidates
    }

    /// Returns true if an IPsec policy takes a server from the service. Clients would wait in vain for it.
    fn loses_server_to_ipsec(&self, service: &Service, pool: &Pool) -> bool {
        let candidates = pool.candidates_with(|member| member.passes_test_of(service));
        let mut servers = route::select_accepting_servers(service.route, &candidates).into_iter();
        servers.any(|server| self.refuses_plain_text(service, server))
    }

    /// Returns what the service needs in the tables.
    pub(crate) fn service_spec(&self, service: &Service) -> Option<ServiceSpec> {
        let pool = self.pools.get(&service.pool)?;
        let candidates = self.candidates(service, pool);
        let usable: BTreeSet<SocketAddr> = match service.algorithm {
            _ if service.pause.is_some() => BTreeSet::new(),
            Algorithm::First => self
                .first_server(service, &candidates)
                .into_iter()
                .collect(),
            _ => route::select_accepting_servers(service.route, &candidates)
                .into_iter()
                .collect(),
        };
        let mode = self.select_mode(service, pool, &usable);
        let pool_config = self.config.pools.get(&service.pool)?;
        let weight_steps = slot_count::weight_steps(pool_config);
        let server_spec = |member: &Member, target_mode| {
            let (server, agent_check) = (&member.server, &member.agent_check);
            let weight = agent_check.share.apply_to(server.weight, weight_steps)
                * pool.slow_start_percent(member)
                / 100;
            let next_hop = match target_mode {
                Mode::Proxy => NextHop::PROXY,
                _ => *self.paths.next_hop(server.address.ip())?,
            };
            Some(ServerSpec {
                server: service.server_address(server.address),
                next_hop,
                mode: next_hop.mode(target_mode),
                // A weight of 0 is only valid for unusable servers.
                weight: weight.max(1),
                max_connections: member.max_connections(),
                usable: target_mode == mode && usable.contains(&server.address),
            })
        };
        let servers_in = |mode| {
            pool.members
                .iter()
                .filter_map(move |it| server_spec(it, mode))
        };
        let mut servers = Vec::from_iter(servers_in(mode));
        // The other balancers may still use the kernel path, and their connections need targets here.
        if mode != service.mode.of_targets() && self.config.peers.is_some() {
            let in_kernel = servers_in(service.mode);
            servers.extend(in_kernel.filter(|it| !self.forbids_kernel_path(service, it.server)));
        }
        let has_queue = match service.queue_when {
            QueueWhen::Unavailable => {
                !usable.is_empty() || !self.loses_server_to_ipsec(service, pool)
            }
            // Without a server, connections are rejected and do not wait.
            QueueWhen::Full => !usable.is_empty(),
        };
        let can_wait = has_queue && !service.queue_timeout.is_zero();
        let rules = self.access_rules(service);
        let allow_others = (!rules.is_empty()).then_some(Access::Allow);
        Some(ServiceSpec {
            listen: service.listen,
            route: service.route,
            settings: Settings {
                algorithm: service.algorithm,
                affinity: service.affinity,
                max_connections: service.max_connections,
                // During a pause, drop SYNs instead of answering with a RST. Clients then
                // retransmit their SYN until the service resumes, even if no agent serves the
                // queue.
                on_no_target: match service.pause {
                    Some(_) => RejectAction::Drop,
                    None => service.on_no_target,
                },
                on_full: service.on_full,
                queue: can_wait || service.pause.is_some(),
                retries: service.retries,
                source: service.source,
                rules: service.rules.default_access().or(allow_others),
                allows_private: service.rules.allows_private,
                is_proxied: mode == Mode::Proxy,
                proxies_local_clients: self.config.local_path(service) == LocalPath::Proxy,
                is_direct_only: self.is_direct_only(service),
                needs_agent: service.route == Route::Leader && !service.mode.is_proxy(),
            },
            mode,
            send_proxy: pool_config.send_proxy,
            rules,
            half_length: slot_count::slots_per_table(service.route, service.algorithm, pool_config),
            servers,
        })
    }
}
