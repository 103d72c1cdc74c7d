//! The layers of the effective configuration.

pub(crate) mod blocked;
mod members;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lb_config::{
    Clock, Config, KnownPods, KubernetesService, Member, Overrides, Pauses, Pod, PoolName, Renames,
    ResolvedHosts, ServerKey,
};
pub use members::MemberCache;
pub use network::HostNetwork;

/// All layers. Each one is applied to the result of the layers before it.
#[derive(Clone, Debug)]
pub(crate) struct Layers {
    /// The configuration file.
    pub(crate) file: Arc<Config>,
    /// The last addresses of the host names.
    pub(crate) hosts: ResolvedHosts,
    /// Members that clusters report. They add to the servers in the configuration file.
    pub(crate) members: MemberCache,
    /// The pods of the Services that pools name.
    pub(crate) pods: KnownPods,
    /// Changes by `lb set` and similar commands.
    pub(crate) overrides: Overrides,
    /// Paused services.
    pub(crate) pauses: Pauses,
    /// The NICs and addresses of this host.
    pub(crate) network: HostNetwork,
}

/// New servers from one of the sources of discovery.
#[derive(Clone, Debug)]
pub(crate) enum Discovered {
    /// All addresses of these host names. Each address keeps its index, because the name of its
    /// server is derived from the index.
    Addresses(ResolvedHosts),
    /// All members of a pool's cluster.
    Members(PoolName, Vec<Member>),
    /// The pods of all Services.
    Pods(KnownPods),
}

/// What is known about a Service of Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodReport {
    /// The pods in the last answer. `None` until the API has answered.
    pub pods: Option<Vec<Pod>>,
    /// Why `pods` is missing, outdated or empty.
    pub problem: Option<String>,
}

/// The last report for each watched Service.
pub type PodReports = BTreeMap<KubernetesService, PodReport>;

impl Layers {
    pub(crate) fn new(file: Config) -> Self {
        Self {
            file: Arc::new(file),
            hosts: ResolvedHosts::new(),
            members: MemberCache::default(),
            pods: KnownPods::new(),
            overrides: Overrides::default(),
            pauses: Pauses::default(),
            network: HostNetwork::default(),
        }
    }

    /// Returns the configuration file, and the host names of servers that an operator has added.
    pub(crate) fn with_host_names(&self) -> Config {
        self.overrides.add_host_names(&self.file)
    }

    /// Returns [`Self::with_host_names`], with one server for each known address.
    pub(crate) fn with_host_addresses(&self) -> Config {
        self.with_host_names().resolve_hosts(&self.hosts)
    }

    /// Returns the configuration without overrides, except for host names that an operator added.
    pub(crate) fn without_overrides(&self) -> Config {
        let config = self.members.apply_to(&self.with_host_addresses());
        config.with_pods(&self.pods)
    }

    /// Returns the effective configuration.
    pub(crate) fn effective(&self, clock: Clock) -> Config {
        let mut config = self.overrides.apply(&self.without_overrides(), clock);
        self.pauses.apply_to(&mut config, clock);
        self.network.apply_to(config)
    }

    /// Returns the servers that had another name in `old`.
    pub(crate) fn renames_since(&self, old: &Self) -> Renames {
        Renames::between(
            &old.without_overrides(),
            &self.without_overrides(),
            &old.overrides,
        )
    }

    /// Removes the overrides that no longer fit the servers, and returns them with the reasons.
    pub(crate) fn remove_invalid_overrides(&mut self) -> Vec<(ServerKey, String)> {
        self.overrides.remove_invalid(&self.without_overrides())
    }

    /// Forgets the members of clusters that the file no longer names.
    pub(crate) fn follow_file(&mut self) {
        self.members.follow_file(&self.with_host_addresses());
    }

    /// Stores the addresses that were looked up when the configuration `file` was loaded, and
    /// removes host names that `file` does not contain. Only these addresses can remove the default of
    /// `allow`, so later answers of DNS open no service.
    pub(crate) fn update_hosts(&mut self, file: &Config) {
        let hosts = file.host_servers().filter_map(|servers| {
            let known = self.hosts.get(&servers.host).cloned().unwrap_or_default();
            let found: BTreeSet<_> = servers
                .addresses
                .iter()
                .map(|(_, address)| address)
                .collect();
            let addresses = match found.is_empty() {
                true => known,
                false => known.update(&found),
            };
            (!addresses.is_empty()).then(|| (servers.host.clone(), addresses))
        });
        self.hosts = hosts.collect();
        Arc::make_mut(&mut self.file).open_public_pools(&self.hosts);
    }

    /// Returns the pods of the watched Services. The known pods stay if there is no answer.
    pub(crate) fn pods_after(&self, reports: &PodReports) -> KnownPods {
        let services = reports.iter().filter_map(|(service, report)| {
            let service = service.to_string();
            let pods = report.pods.as_ref().or(self.pods.get(&service))?;
            Some((service, pods.clone()))
        });
        services.collect()
    }
}
