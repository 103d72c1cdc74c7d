//! Applies what DNS, clusters and Kubernetes report about the servers, and the host about itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lb_config::{Clock, Config, Member, Pool, ServerName};

use super::output::report_dropped;
use super::transaction::Transaction;
use super::{Balancer, Report};
use crate::layers::{Discovered, PodReports};
use crate::{Notice, ProblemSource};

impl Balancer {
    /// Applies new servers, or reports why they cannot be used.
    pub(super) fn discover(&mut self, found: Discovered, clock: Clock) {
        let Err(blocked) = self.try_discover(&found, clock) else {
            return;
        };
        let text = match found {
            Discovered::Members(pool, members) => {
                self.layers.members.reject(pool.clone(), members);
                format!("pool {pool}: cannot use its new members: {blocked}")
            }
            _ => format!("cannot use the new addresses of host names: {blocked}"),
        };
        self.report(Report::Unusable(text));
    }

    fn try_discover(&mut self, found: &Discovered, clock: Clock) -> Result<(), String> {
        let mut layers = self.layers.clone();
        match found {
            Discovered::Addresses(hosts) => layers.hosts.extend(hosts.clone()),
            Discovered::Members(pool, members) => {
                let file = layers.with_host_addresses();
                if layers.members.is_known(&file, pool, members) {
                    return Ok(());
                }
                layers.members.set(&file, pool.clone(), members.clone());
                layers
                    .overrides
                    .follow_renames(&layers.renames_since(&self.layers));
            }
            Discovered::Pods(pods) if *pods == layers.pods => return Ok(()),
            Discovered::Pods(pods) => layers.pods.clone_from(pods),
        }
        let mut reports = match found {
            // An override waits for its server if DNS lacks the address for a while.
            Discovered::Addresses(_) => Vec::new(),
            _ => report_dropped(layers.remove_invalid_overrides()),
        };
        let config = self.validate(&layers, clock)?;
        reports.extend(
            describe(found, self.config(), &config)
                .into_iter()
                .map(Into::into),
        );
        self.begin(Transaction::new(layers, reports));
        Ok(())
    }

    /// Applies the last reports about pods, and stores the problem of each pool.
    pub fn set_pods(&mut self, reports: &PodReports, clock: Clock) {
        let pods = self.layers.pods_after(reports);
        let blocked = self
            .try_discover(&Discovered::Pods(pods.clone()), clock)
            .err();
        let (file, mut problems) = (&self.layers.file, BTreeMap::new());
        for pool in file.pools.values() {
            let kubernetes = pool.kubernetes.as_ref();
            let Some(report) = kubernetes.and_then(|pods| reports.get(&pods.service)) else {
                continue;
            };
            let problem = (report.problem.clone())
                .or_else(|| file.servers_for_pods(pool, &pods).err())
                .or_else(|| blocked.clone());
            problems.extend(problem.clone().map(|text| (pool.name.clone(), text)));
            if problem.as_ref() != self.pod_problems.get(&pool.name) {
                let source = ProblemSource::MemberList(pool.name.clone());
                self.actions
                    .push_back(Notice::Problem { source, problem }.into());
            }
        }
        self.pod_problems = problems;
    }

    /// Stores the addresses of this host, and applies them to the services that listen on them or allow them.
    pub fn set_own_addresses(&mut self, addresses: Vec<IpAddr>, clock: Clock) {
        self.agent.change_own_addresses(&addresses, clock.now);
        self.network.addresses = addresses;
        let needs_addresses = self
            .config()
            .services
            .values()
            .any(|service| service.is_wildcard || service.rules.allows_private);
        if self.network == self.layers.network || !needs_addresses {
            return self.layers.network.clone_from(&self.network);
        }
        let mut layers = self.layers.clone();
        layers.network.clone_from(&self.network);
        match self.validate(&layers, clock) {
            Ok(_) => self.begin(Transaction::new(layers, Vec::new())),
            Err(blocked) => {
                let text = format!("cannot listen on the new addresses of this host: {blocked}");
                self.report(Report::Unusable(text));
            }
        }
    }
}

/// Returns the notices for `found`, which changes the configuration from `old` to `new`.
fn describe(found: &Discovered, old: &Config, new: &Config) -> Vec<Notice> {
    match found.clone() {
        Discovered::Addresses(hosts) => {
            let notice = |(host, addresses)| Notice::HostAddresses { host, addresses };
            hosts.into_iter().map(notice).collect()
        }
        Discovered::Members(pool, members) => {
            // A server of the file keeps its name, whatever the cluster calls it.
            let servers = new.pools.get(&pool).map_or(&[][..], |pool| &pool.servers);
            let name_in_status = |member: Member| {
                let server = servers
                    .iter()
                    .find(|server| server.address == member.address);
                server.map_or(member.name, |server| server.name.clone())
            };
            let members = members.into_iter().map(name_in_status).collect();
            vec![Notice::Members { pool, members }]
        }

        Discovered::Pods(_) => {
            let pools = new.pools.values().filter(|pool| pool.kubernetes.is_some());
            let notices = pools.filter_map(|pool| {
                let (members, pool) = (server_names(pool), pool.name.clone());
                let is_new = old.pools.get(&pool).map(server_names).as_ref() != Some(&members);
                is_new.then_some(Notice::Members { pool, members })
            });
            notices.collect()
        }
    }
}

fn server_names(pool: &Pool) -> Vec<ServerName> {
    let servers = pool.servers.iter();
    servers.map(|server| server.name.clone()).collect()
}
