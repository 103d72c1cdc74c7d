//! The files that an agent leaves for the next agent.

use serde::Serialize;

use super::BalancerAction;
use crate::layers::Layers;

/// A file in the run directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateFile {
    /// The addresses of host names, so that an agent can start without DNS.
    Hosts,
    /// The members that clusters have reported.
    Members,
    /// The pods of Services, so that an agent can start without the API of Kubernetes.
    Pods,
    /// The overrides of operators.
    Overrides,
    /// The paused services.
    Pauses,
    /// The commands for all balancers.
    Peers,
    /// The identities and the terms of the clusters.
    Clusters,
    /// The history of `lb events`.
    Events,
    /// The NICs with the VIPs of an agent without a kernel program. The NICs of other agents are
    /// found by their pins.
    VipInterfaces,
    /// A copy of the last configuration file with which the agent has run.
    LastValid,
    /// An empty file that exists if the last agent had no kernel program. The commands use it to
    /// say what happens to the clients of a dead agent.
    ProxyOnly,
}

impl StateFile {
    /// The files that [`Startup::load`](super::Startup::load) reads.
    pub const OF_ENGINE: [Self; 7] = [
        Self::Hosts,
        Self::Members,
        Self::Pods,
        Self::Overrides,
        Self::Pauses,
        Self::Peers,
        Self::Clusters,
    ];

    /// Returns true if the state directory has a copy of the file, for the agent after a reboot.
    pub fn survives_reboot(self) -> bool {
        Self::OF_ENGINE.contains(&self) && self != Self::Pods
    }

    /// Returns the name in the run directory.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hosts => "hosts.json",
            Self::Members => "members.json",
            Self::Pods => "pods.json",
            Self::Overrides => "overrides.json",
            Self::Pauses => "pauses.json",
            Self::Peers => "peers.json",
            Self::Clusters => "clusters.json",
            Self::Events => "events.json",
            Self::VipInterfaces => "vip-interfaces.json",
            Self::LastValid => "last-valid.toml",
            Self::ProxyOnly => "proxy-only",
        }
    }

    /// Returns the files that are deleted together with the data path. The next start of a
    /// container still needs its last configuration.
    pub const fn deleted_by_detach(is_container: bool) -> &'static [Self] {
        match is_container {
            true => &[],
            false => &[Self::LastValid, Self::Pods, Self::ProxyOnly],
        }
    }
}

pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("the keys of stored maps are strings")
}

impl Layers {
    /// Returns the action that saves a layer, or `None` if `file` has no layer.
    pub(super) fn save(&self, file: StateFile) -> Option<BalancerAction> {
        let content = match file {
            StateFile::Hosts => Some(to_json(&self.hosts)),
            StateFile::Members => Some(to_json(&self.members)),
            StateFile::Pods => (!self.pods.is_empty()).then(|| to_json(&self.pods)),
            StateFile::Overrides => (!self.overrides.is_empty()).then(|| to_json(&self.overrides)),
            StateFile::Pauses => (!self.pauses.is_empty()).then(|| to_json(&self.pauses)),
            _ => return None,
        };
        Some(BalancerAction::Save(file, content))
    }

    /// Returns the actions that save the layers that differ from `old`.
    pub(super) fn save_changes(&self, old: &Self) -> Vec<BalancerAction> {
        let files = [
            (StateFile::Hosts, self.hosts != old.hosts),
            (StateFile::Members, self.members != old.members),
            (StateFile::Pods, self.pods != old.pods),
            (StateFile::Overrides, self.overrides != old.overrides),
            (StateFile::Pauses, self.pauses != old.pauses),
        ];
        let changed = files.into_iter().filter(|&(_, is_changed)| is_changed);
        changed.filter_map(|(file, _)| self.save(file)).collect()
    }
}
