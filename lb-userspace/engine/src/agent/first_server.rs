//! Selects the server of a service with `algorithm = "first"`, in agreement with the other balancers.
//!
//! The selection depends on the checks and on the history of a balancer, so two balancers could write
//! to two servers. Therefore one balancer decides, and the others follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Instant;

use lb_common::tables::target::TargetId;
use lb_config::{Algorithm, Route, Service, ServiceName};
use serde::{Deserialize, Serialize};

use crate::agent::Agent;
use crate::pool::member::Member;
use crate::pool::route::{self, RouteCandidate, Usability};

/// What a balancer would select for a service if it decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstChoice {
    /// The server.
    pub server: SocketAddr,
    /// The servers that do not pass the checks of this balancer.
    pub down: BTreeSet<SocketAddr>,
}

/// What the other balancers report about a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerChoices {
    /// The server of the balancer that decides. `None`: this balancer decides.
    pub decided: Option<SocketAddr>,
    /// The servers that do not pass the checks of another balancer.
    pub down: BTreeSet<SocketAddr>,
}

/// The inputs of the selection, besides the state of the servers.
#[derive(Clone, Debug, Default)]
pub(super) struct FirstServers {
    peers: BTreeMap<ServiceName, PeerChoices>,
    /// The last target of each service, by VIP and port. The tables have none during a pause.
    last_target: BTreeMap<SocketAddr, TargetId>,
    /// The last plan in which each target was selected.
    last_selected: BTreeMap<TargetId, Instant>,
}

/// The leader decision needs no agreement: each balancer must check the term itself.
fn is_agreed(service: &Service) -> bool {
    service.algorithm == Algorithm::First && service.route != Route::Leader
}

const fn is_down(candidate: &RouteCandidate) -> bool {
    matches!(candidate.usability, Usability::Down | Usability::Unchecked)
}

fn is_usable(service: &Service, candidate: &RouteCandidate) -> bool {
    !route::select_servers(service.route, &[*candidate]).is_empty()
}

impl Agent {
    /// Returns this balancer's choice for each service that has one, for the other balancers.
    pub fn first_choices(&self) -> BTreeMap<ServiceName, FirstChoice> {
        let services = self.config.services.values();
        let services = services.filter(|service| is_agreed(service) && service.is_configured());
        let choices = services.filter_map(|service| {
            let candidates = self.candidates(service, self.pools.get(&service.pool)?);
            let down = candidates.iter().filter(|candidate| is_down(candidate));
            let choice = FirstChoice {
                server: self.own_first_server(service, &candidates)?,
                down: down.map(|candidate| candidate.server).collect(),
            };
            Some((service.name.clone(), choice))
        });
        choices.collect()
    }

    /// Stores the choices of the other balancers. Returns true if they have changed. Then the caller
    /// must call [`Self::handle_all`], even without an event.
    pub fn set_peer_choices(&mut self, choices: BTreeMap<ServiceName, PeerChoices>) -> bool {
        if self.first_servers.peers == choices {
            return false;
        }
        self.first_servers.peers = choices;
        let services = self.config.services.values();
        let agreed = services.filter(|service| is_agreed(service));
        self.planner.review(agreed.map(|service| &service.pool));
        true
    }

    /// Must be called when the serving targets of a plan are known.
    pub(super) fn remember_first_servers(&mut self, now: Instant) {
        let (state, targets) = (&mut self.first_servers, &self.installed.targets);
        state.last_selected.retain(|id, _| targets.contains_key(id));
        state.last_target.retain(|_, id| targets.contains_key(id));
        let services = self.config.services.values();
        for service in services.filter(|service| service.algorithm == Algorithm::First) {
            for &id in self.services.serving(&service.listen).into_iter().flatten() {
                state.last_selected.insert(id, now);
                state.last_target.insert(service.listen, id);
            }
        }
    }

    /// Returns true if this agent has seen no reason to replace a target: its server has been in the
    /// same state since it was last selected.
    pub(super) fn is_replaced_without_fault(
        &self,
        service: &Service,
        id: TargetId,
        member: &Member,
    ) -> bool {
        let selected = self.first_servers.last_selected.get(&id);
        is_agreed(service)
            && !service.failback
            && selected.is_none_or(|&at| member.last_demoted < Some(at))
            && (member.state_changes == 0 || selected.is_none_or(|&at| member.state_since <= at))
    }

    /// Returns the destination of the service's new connections, or the last one, as before a pause.
    ///
    /// All addresses of a wildcard take that of the first one. A new listener takes that of an equal
    /// service, or the cluster would get a second writer.
    fn current_server(&self, service: &Service) -> Option<SocketAddr> {
        let of = |it: &Service| {
            let last = || self.first_servers.last_target.get(&it.listen).copied();
            let id = self.installed.single_target(it.listen).or_else(last)?;
            Some(self.installed.targets.get(&id)?.server)
        };
        let services = &self.config.services;
        let equal = services.values().filter(|it| {
            (&it.pool, it.route, it.algorithm) == (&service.pool, service.route, service.algorithm)
        });
        let first = services.get(&service.name.without_address());
        let first = first.filter(|_| !service.is_for_reads());
        first.into_iter().chain([service]).chain(equal).find_map(of)
    }

    fn peer_choices(&self, service: &Service) -> Option<&PeerChoices> {
        let choices = self
            .first_servers
            .peers
            .get(&service.name.without_address());
        choices.filter(|_| is_agreed(service) && !service.is_for_reads())
    }

    /// Returns the server for new connections.
    pub(super) fn first_server(
        &self,
        service: &Service,
        candidates: &[RouteCandidate],
    ) -> Option<SocketAddr> {
        let decided = self.peer_choices(service).and_then(|peers| peers.decided);
        match candidates.iter().find(|c| Some(c.server) == decided) {
            Some(decided) if is_usable(service, decided) => Some(decided.server),
            // With another server, two servers would get writes.
            Some(decided) if is_down(decided) => None,
            // This balancer lacks the server, or the server has a local override or another role.
            _ => self.own_first_server(service, candidates),
        }
    }

    fn own_first_server(
        &self,
        service: &Service,
        candidates: &[RouteCandidate],
    ) -> Option<SocketAddr> {
        let current = self.current_server(service);
        let mut servers = candidates.iter().map(|candidate| candidate.server);
        let current = servers.find(|server| Some(service.server_address(*server)) == current);
        let select =
            |failback| route::select_first_server(service.route, candidates, current, failback);
        let preferred = select(service.failback)?;
        match self.peer_choices(service) {
            // A failback can wait until all balancers can follow.
            Some(peers) if peers.down.contains(&preferred) => select(false),
            _ => Some(preferred),
        }
    }
}
