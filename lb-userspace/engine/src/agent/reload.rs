//! Applies a new configuration while the agent runs.
//!
//! Unchanged parts keep their state. Servers and services that were removed get no new connections,
//! and their existing connections are drained. The VIP of a removed service stays on the network
//! interface until its last connection has expired.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use lb_common::tables::service::ServiceId;
use lb_config::{Config, Service, Vips};

use crate::action::{Action, NicVips, UnconfiguredVips};
use crate::agent::Agent;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::{Records, take_renamed};

impl Agent {
    /// Applies a new configuration.
    pub(crate) fn apply_config(&mut self, now: Instant, config: Config) -> Vec<Action> {
        // This comes first, because only the old services and pools lead to a removed server.
        self.remember_clusters(|pool, member| {
            let word = pool.record.servers.get(&member?.server.name)?;
            word.claim.cluster.clone()
        });
        self.config = Arc::new(config);
        let actions = self.configure_pools(now);
        self.lookups.configure(&self.config, now);
        self.paths.configure(&self.config);
        self.services.configure(&self.config, &self.installed);
        // This comes last, because it reads the new services.
        self.planner.configure(&self.config, &self.services);
        actions
    }

    /// Adds, changes and removes pools, so that they match the configuration.
    fn configure_pools(&mut self, now: Instant) -> Vec<Action> {
        let (config, mut actions) = (&self.config, Vec::new());
        // This includes the pools that are removed next, so that their saved records are deleted.
        self.touched_records.extend(self.pools.keys().cloned());
        // Pools are removed before others are added, because a renamed pool keeps its record.
        let gone = self
            .pools
            .extract_if(.., |name, _| !config.pools.contains_key(name));
        let mut gone = Records::from_iter(gone.map(|(name, pool)| (name, pool.record.clone())));
        let mut new_pools = BTreeSet::new();
        for pool in config.pools.values() {
            if let Some(existing) = self.pools.get_mut(&pool.name) {
                actions.extend(Arc::make_mut(existing).reconfigure(now, pool));
                self.member_lists.remove_servers_left_behind(existing);
            } else {
                new_pools.insert(pool.name.clone());
                let new = Pool::with_record(pool, take_renamed(&mut gone, pool), now);
                self.touched_records.insert(pool.name.clone());
                self.pools.insert(pool.name.clone(), Arc::new(new));
            }
        }
        // A renamed pool needs its roles before its first decision, or it would lose its leader.
        self.adopt_servers(|name| new_pools.contains(name));
        let pools = self.pools.iter_mut();
        for (_, pool) in pools.filter(|(name, _)| new_pools.contains(*name)) {
            Arc::make_mut(pool).update_leader(now, None, &mut actions);
        }
        actions
    }

    /// Stores the cluster of each target in a pool without roles, whose server may be about to leave.
    /// The second argument of `cluster_of` is the server, if it is still in the pool.
    pub(super) fn remember_clusters(
        &mut self,
        cluster_of: impl Fn(&Pool, Option<&Member>) -> Option<String>,
    ) {
        let clusters = self.installed.targets.iter().filter_map(|(&id, target)| {
            let (service, pool) = self.service_of_target(target)?;
            let member = || pool.member_of_target(service, target.server);
            let is_needed = pool.is_cluster() && !pool.has_roles();
            Some((id, is_needed.then(|| cluster_of(pool, member()))??))
        });
        let clusters = Vec::from_iter(clusters);
        Arc::make_mut(&mut self.draining).remember_clusters(clusters);
    }

    /// Returns the VIPs that the agent adds to the network interface.
    pub fn wanted_vips(&self) -> Option<&BTreeSet<IpAddr>> {
        self.last_vips.as_ref().map(|vips| &vips.wanted)
    }

    /// Requests a change of the VIPs on the network interface if necessary.
    pub(crate) fn update_vips(&mut self, actions: &mut Vec<Action>) {
        let installed = self.installed.services.values();
        let installed_ids: BTreeSet<ServiceId> = installed.map(|entry| entry.id).collect();
        let mut targets = self.installed.targets.values();
        let vips = NicVips {
            wanted: match self.config.vips {
                // All clients run on this host. They reach a VIP even if it is not assigned to any
                // network interface.
                Vips::Managed if self.config.interfaces.is_empty() => BTreeSet::new(),
                Vips::Managed => {
                    let vips = self.config.services.values().filter_map(Service::vip);
                    vips.filter(|vip| !vip.is_loopback()).collect()
                }
                Vips::External => BTreeSet::new(),
            },
            unconfigured: match targets.all(|target| installed_ids.contains(&target.service)) {
                true => UnconfiguredVips::Remove,
                false => UnconfiguredVips::Keep,
            },
        };
        if self.last_vips.as_ref() != Some(&vips) {
            self.last_vips = Some(vips.clone());
            actions.push(Action::SetVips(vips));
        }
    }
}
