//! Compares the services that the balancers can serve, so that the VIP follows the ability to serve.
//!
//! A balancer only yields to one that serves all of its own services, and more. So the VIP stays if
//! each balancer lacks another cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use lb_api::{Grade, LinkFailure, ServiceState};
use lb_config::ServiceName;

use super::{Coordination, Outlook};
use crate::Agent;

/// The balancers notice a failover at different times, by up to a check's interval and timeout.
const PATIENCE: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub(super) struct Coverage {
    /// The services that have no target, or none that answers.
    pub(super) lacking: BTreeSet<ServiceName>,
    /// True if a silent server is on the host of a balancer behind a firewall. VRRP is then blocked,
    /// too, so that host has the VIP itself, and drops the packets from this one.
    pub(super) is_shadowed: bool,
    silent: BTreeSet<ServiceName>,
    behind_since: Option<Instant>,
}

impl Coverage {
    /// Returns true if another balancer has served more for a while. There is no wait if the last
    /// `grade` was `NoTarget` or worse: this balancer would look fit, and could take the VIP.
    pub(super) fn is_behind(&self, grade: Grade, now: Instant) -> bool {
        self.behind_since
            .is_some_and(|since| grade <= Grade::NoTarget || now >= since + PATIENCE)
    }
}

impl Coordination {
    pub(super) fn update_coverage(&mut self, agent: &Agent, has_vip: bool, now: Instant) {
        let silent = agent.silent_services();
        let mut blocked = self
            .links
            .iter()
            .filter(|link| link.failure == Some(LinkFailure::Blocked));
        // Only a leader counts: if two hosts yielded for each other's servers, neither would have the VIP.
        let is_shadowed = blocked.any(|link| {
            // The proxy could serve, but two hosts would keep the VIP.
            let is_silent = silent.values().any(|hosts| hosts.contains(&link.address))
                || agent.has_failed_path_to(link.address);
            is_silent && has_all_leaders(agent, link.address)
        });
        let peers: Vec<_> = self.outlooks(now).map(|(_, outlook)| outlook).collect();
        // Without clients, this balancer would soon look better than a successor that fails in the
        // same way, and the VIP would move back and forth.
        let fails_there = |service: &&ServiceName| {
            !has_vip
                && peers.iter().any(|peer| {
                    peer.fitness.has_vip && peer.fitness.without_target.contains(*service)
                })
        };
        let unproven = self.coverage.silent.iter().filter(fails_there).cloned();
        let silent: BTreeSet<_> = silent.into_keys().chain(unproven).collect();
        let lacking = &agent.services_in(ServiceState::NoTarget) | &silent;
        let is_behind = peers.iter().any(|peer| serves_more(peer, &lacking, agent));
        let behind_since = self
            .coverage
            .behind_since
            .or(Some(now))
            .filter(|_| is_behind);
        self.coverage = Coverage {
            lacking,
            is_shadowed,
            silent,
            behind_since,
        };
    }
}

fn has_all_leaders(agent: &Agent, host: IpAddr) -> bool {
    let leaders = agent.leaders().into_values().flatten();
    leaders.map(|leader| leader.address.ip() == host).min() == Some(true)
}

/// Returns true if `peer` serves all that `agent` serves, and one of the `lacking` services.
pub(super) fn serves_more(peer: &Outlook, lacking: &BTreeSet<ServiceName>, agent: &Agent) -> bool {
    if lacking.is_empty() || peer.fitness.grade < Grade::NoTarget {
        return false;
    }
    let mut has_more = false;
    for service in agent
        .config()
        .services
        .values()
        .filter(|service| service.is_configured())
    {
        let name = &service.name;
        let serves = peer.digests.contains_key(&format!("service.{name}"))
            && !peer.fitness.without_target.contains(name);
        match lacking.contains(name) {
            true => has_more |= serves && !peer.paused.contains(name),
            false if !serves => return false,
            false => {}
        }
    }
    has_more
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fit_balancer_does_not_yield_if_another_one_only_notices_a_failover_first() {
        let since = Instant::now();
        let coverage = Coverage {
            behind_since: Some(since),
            ..Coverage::default()
        };
        let is_behind = |grade, ms| coverage.is_behind(grade, since + Duration::from_millis(ms));
        assert!(!is_behind(Grade::Fit, 2999));
        assert!(is_behind(Grade::Fit, 3000));
        assert!(is_behind(Grade::Starting, 0));
    }
}
