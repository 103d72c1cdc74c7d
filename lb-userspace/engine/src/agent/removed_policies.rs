//! IPsec policies that are gone, but still count for a server.
//!
//! A restart of IPsec removes its policies for seconds. Meanwhile, the host's firewall usually drops the
//! plain text, but the kernel path would bypass it. So a policy counts until a new socket of the host has
//! reached the server without it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_config::{Mode, Service};

use crate::agent::Agent;
use crate::host_rules::{Finding, HostRules, may_proxy_to_protect};
use crate::pool::member::Member;

/// The time in which the agent notices a new policy. Until then, a connection that has succeeded may
/// have used a policy that is back.
const NOTICE_TIME: Duration = Duration::from_secs(2);

/// The removed policies, by the address and port to which the clients go.
pub(super) type RemovedPolicies = BTreeMap<SocketAddr, RemovedPolicy>;

#[derive(Clone, Debug)]
pub(super) struct RemovedPolicy {
    pub(super) finding: Finding,
    since: Instant,
    /// The established connections of the proxy's targets, at the first count after the removal.
    counts: BTreeMap<TargetId, u64>,
    /// When the agent has learned that a new socket has reached the server.
    reached_at: Option<Instant>,
}

impl Agent {
    /// Stores the rules of the host, and the policies that they no longer have.
    pub(super) fn replace_rules(&mut self, now: Instant, rules: Arc<HostRules>) {
        let before = self.policies_of_servers();
        self.paths.set_rules(rules);
        let mut removed = std::mem::take(&mut self.paths.removed_policies);
        for (server, mut finding) in before {
            finding.is_removed = true;
            let policy = RemovedPolicy {
                finding,
                since: now,
                counts: BTreeMap::new(),
                reached_at: None,
            };
            removed.insert(server, policy);
        }
        let present = self.policies_of_servers();
        removed.retain(|server, _| !present.contains_key(server));
        self.paths.removed_policies = removed;
        self.planner.review(self.pools.keys());
    }

    /// Returns the present policy of each server that has one.
    fn policies_of_servers(&self) -> BTreeMap<SocketAddr, Finding> {
        let policies = self.kernel_servers().filter_map(|(service, member)| {
            let server = service.server_address(member.server.address);
            Some((server, self.paths.present_policy(server)?))
        });
        policies.collect()
    }

    /// Returns each service of the kernel path with each of its servers.
    fn kernel_servers(&self) -> impl Iterator<Item = (&Service, &Member)> {
        self.kernel_services().flat_map(|service| {
            let members = self.pools[&service.pool].members.iter();
            members.map(move |member| (service, member))
        })
    }

    /// Returns the proxy's targets whose next connection would end a removed policy.
    pub(super) fn targets_after_policy(&self) -> Vec<(TargetId, SocketAddr)> {
        let removed = &self.paths.removed_policies;
        if removed.is_empty() {
            return Vec::new();
        }
        let targets = self.installed.targets.iter();
        let targets = targets.filter(|(_, it)| it.mode == Mode::Proxy);
        let targets = targets.map(|(&id, target)| (id, target.server));
        targets.filter(|(_, it)| removed.contains_key(it)).collect()
    }

    /// Notes the servers that the proxy has reached. `counts` are the established connections by target.
    pub(super) fn count_connections_after_policy(&mut self, now: Instant, counts: &[u64]) {
        for (id, server) in self.targets_after_policy() {
            let count = counts.get(id.0 as usize).copied().unwrap_or_default();
            if let Some(policy) = self.paths.removed_policies.get_mut(&server)
                && count > *policy.counts.entry(id).or_insert(count)
            {
                policy.reached_at.get_or_insert(now);
            }
        }
    }

    /// Must be called on each tick. Drops the removed policies whose servers have been reached, or are no
    /// longer configured.
    pub(super) fn expire_removed_policies(&mut self, now: Instant) {
        if self.paths.removed_policies.is_empty() {
            return;
        }
        let (mut kept, mut changed_pools) = (RemovedPolicies::new(), Vec::new());
        for (service, member) in self.kernel_servers() {
            let server = service.server_address(member.server.address);
            let Some(policy) = self.paths.removed_policies.get(&server) else {
                continue;
            };
            if policy.reached_at.is_some_and(|at| now >= at + NOTICE_TIME) {
                changed_pools.push(service.pool.clone());
                continue;
            }
            let policy = kept.entry(server).or_insert_with(|| policy.clone());
            if self.has_check_reached(service, member, policy.since) {
                policy.reached_at.get_or_insert(now);
            }
        }
        self.paths.removed_policies = kept;
        if !changed_pools.is_empty() {
            self.planner.review(&changed_pools);
        }
    }

    /// Returns true if a check has reached the clients' port on a connection that was opened after `since`.
    fn has_check_reached(&self, service: &Service, member: &Member, since: Instant) -> bool {
        let Some((report, _)) = &member.last_check else {
            return false;
        };
        let server = &member.server;
        let pool = self.config.pools.get(&service.pool);
        let is_port_checked = service.server_address(server.address) == server.address
            && (server.check_address == server.address
                || pool.is_some_and(|pool| pool.check.service_port));
        if is_port_checked {
            return report.service_port_reached >= Some(since);
        }
        // Without the proxy, no socket would ever try that port, and the server would be refused for good.
        !may_proxy_to_protect(&self.config, service)
            && report.outcome.passed()
            && report.began >= since
    }
}
