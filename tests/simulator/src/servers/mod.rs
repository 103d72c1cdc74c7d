//! The truth about the servers. `system` has the properties of each system, `behaviour` what its
//! servers do by themselves, `steps` what happens to them, `procedures` what administrators do with
//! their data, and `answers` what they say.

mod answers;
mod behaviour;
mod procedures;
mod steps;
mod system;

use std::net::IpAddr;

pub use answers::Word;
pub use system::System;

use crate::Time;
use crate::scenario::{Feature, Scenario};

/// The number of a server's host, from 1.
pub type Host = usize;

/// The source of a channel from outside. No host has this number.
const OUTSIDE_SOURCE: Host = 999;

/// Returns the address of a host. It is that of the same node in the lab.
pub fn address(host: Host) -> IpAddr {
    [10, 87, 0, 10 + host as u8].into()
}

pub(crate) fn host_at(address: IpAddr) -> Host {
    match address {
        IpAddr::V4(address) => usize::from(address.octets()[3]) - 10,
        IpAddr::V6(_) => unreachable!("all servers have IPv4 addresses"),
    }
}

/// The role that a server believes it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// With Galera, each node of a primary component.
    Leader,
    /// It follows a leader, or waits for one.
    Replica,
    /// Neither role.
    #[default]
    None,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Power {
    #[default]
    Running,
    /// The host refuses connections.
    Stopped,
    /// The host does not answer.
    Off,
    /// The host accepts connections, and the process does nothing.
    Frozen,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub(crate) cluster: usize,
    pub(crate) power: Power,
    pub(crate) started: Time,
    pub(crate) role: Role,
    pub(crate) role_since: Time,
    /// The [`Cluster::identity`] of its data.
    identity: u64,
    scope: usize,
    term: u64,
    /// The [`Cluster::election`] in which it has last led or followed.
    pub(crate) election: u64,
    /// The leader to which it is connected.
    upstream: Option<Host>,
    /// The last server from which it has replicated since its start.
    source: Option<Host>,
    /// When it was last in contact with its cluster.
    last_contact: Time,
    /// When it was last part of a cluster with a leader.
    last_confirmed: Time,
    /// When it last got the chance to reach its cluster.
    returned: Time,
    pub(crate) is_isolated: bool,
    /// True for a replica that is no member, so it is neither listed nor elected.
    pub(crate) is_outside: bool,
    /// True if the file names it as a backup server.
    pub(crate) is_backup: bool,
    /// While it is empty: when it has copied the leader's data.
    pub(crate) copied_at: Option<Time>,
    /// True if it does not apply what it replicates.
    pub(crate) is_paused: bool,
    /// True if it has its own history, or data from before a restore.
    pub(crate) has_diverged: bool,
    /// True if it lacks MySQL's `read_only`.
    is_writable: bool,
    has_been_writable: bool,
    pub(crate) busy_until: Time,
    /// True if it refuses new connections, although it runs.
    pub(crate) lacks_listener: bool,
    lags_until: Time,
    donor_until: Time,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) members: Vec<Host>,
    /// Changes with a restore.
    identity: u64,
    /// Its name in Patroni or for the Sentinels.
    scope: usize,
    /// True if its leader replicates from a server that no balancer knows.
    has_channel: bool,
    /// The member from which its leader replicates.
    pub(crate) partner: Option<Host>,
    /// The last leader that was elected or promoted, even if it is dead.
    pub(crate) leader: Host,
    /// The term, timeline or epoch of `leader`.
    pub(crate) term: u64,
    /// Counts the leaders. Unlike the term, it never starts again, and no answer contains it.
    pub(crate) election: u64,
    /// When the leader is replaced, unless it is heard of.
    failover_at: Time,
    pub(crate) lacks_store: bool,
    /// The size of Galera's primary component.
    component: usize,
}

/// All servers. They belong to several clusters of one system.
#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) system: System,
    pub(crate) now: Time,
    /// By host. The element 0 is not used.
    pub(crate) nodes: Vec<Node>,
    pub(crate) clusters: Vec<Cluster>,
    /// The cluster that the operator wants to use.
    pub(crate) wanted: usize,
    /// True after a restore or an upgrade, with which the terms start again.
    pub(crate) was_restored: bool,
    /// True if a server tells the balancers which sessions are idle.
    pub(crate) lists_sessions: bool,
    /// True if the balancers send reads to each node that does not claim to lead.
    pub(crate) has_follower_reads: bool,
    /// Since when all servers have rejected the login of the checks.
    pub(crate) rejects_checks_since: Option<Time>,
    lacks_replica_path: bool,
    lacks_sentinels: bool,
    has_status_page: bool,
}

impl Servers {
    pub(crate) fn new(system: System) -> Self {
        let mut servers = Self {
            system,
            now: Time::ZERO,
            nodes: vec![Node::default()],
            clusters: Vec::new(),
            wanted: 0,
            was_restored: false,
            lists_sessions: system.lists_sessions(),
            has_follower_reads: false,
            rejects_checks_since: None,
            lacks_replica_path: false,
            lacks_sentinels: false,
            has_status_page: false,
        };
        servers.wanted = servers.add_cluster(3);
        servers
    }

    pub(crate) fn of(scenario: &Scenario) -> Self {
        let mut servers = Self::new(scenario.system);
        servers.lists_sessions |= scenario.has(Feature::Login);
        servers.has_follower_reads = scenario.has(Feature::FollowerReads);
        servers.lacks_replica_path = scenario.has(Feature::OnlyPrimary);
        servers.lacks_sentinels = scenario.has(Feature::NoSentinels);
        servers.has_status_page = scenario.has(Feature::NonVoter);
        servers
    }

    /// Returns true if Patroni's etcd or the Sentinels cannot act for this cluster.
    const fn is_unmanaged(&self, cluster: &Cluster) -> bool {
        cluster.lacks_store || self.lacks_sentinels
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.clusters[self.wanted]
    }

    pub(crate) fn cluster_of(&self, host: Host) -> &Cluster {
        &self.clusters[self.nodes[host].cluster]
    }

    /// Returns true if the server runs and is in contact with its cluster.
    pub(crate) fn is_connected(&self, host: Host) -> bool {
        self.nodes[host].power == Power::Running && !self.nodes[host].is_isolated
    }

    /// Returns true if the writes of the server's cluster belong on this server.
    pub(crate) fn is_true_leader(&self, host: Host) -> bool {
        let node = &self.nodes[host];
        let is_elected = self.system == System::Galera || self.cluster_of(host).leader == host;
        node.role == Role::Leader && !node.has_diverged && is_elected
    }

    /// Returns true if no answer shows that the server has other data than its cluster.
    pub(crate) fn looks_current(&self, host: Host) -> bool {
        let (node, cluster) = (&self.nodes[host], self.cluster_of(host));
        (node.term == cluster.term || !self.system.has_terms())
            && (node.identity == cluster.identity || !self.system.has_identity())
    }

    /// Returns true if a server has missed a failover, and the leader that it last followed still runs.
    pub(crate) fn follows_deposed_leader(&self, host: Host) -> bool {
        let source = self.nodes[host]
            .source
            .filter(|&source| source != self.cluster_of(host).leader);
        source.is_some_and(|source| {
            self.nodes[source].role == Role::Leader && self.nodes[source].power == Power::Running
        })
    }

    /// Returns what the server would say now.
    pub(crate) fn word(&self, host: Host) -> Word {
        let node = &self.nodes[host];
        Word {
            system: self.system,
            lacks_replica_path: self.lacks_replica_path,
            host,
            identity: node.identity,
            scope: node.scope,
            is_empty: node.copied_at.is_some(),
            source: match node.role {
                Role::Leader if self.cluster_of(host).has_channel => Some(OUTSIDE_SOURCE),
                Role::Leader if self.is_true_leader(host) => {
                    self.cluster_of(host).partner.or(node.source)
                }
                _ => node.source,
            },
            is_paused: node.is_paused,
            role: node.role,
            term: node.term,
            upstream: node.upstream,
            last_contact: (self.has_status_page)
                .then(|| (self.now - node.last_confirmed).as_secs()),
            has_vote: !node.is_outside,
            is_lagging: node.role == Role::Replica && self.now < node.lags_until,
            is_writable: node.role == Role::Leader || node.is_writable,
            is_donor: self.now < node.donor_until,
            component: match self.system == System::Galera && self.is_true_leader(host) {
                true => self
                    .cluster_of(host)
                    .members
                    .iter()
                    .filter(|&&other| self.is_connected(other) && self.is_true_leader(other))
                    .count()
                    .max(1),
                false => 1,
            },
        }
    }

    /// Returns the members that a server lists, or else its replication partners. Returns `None` if it
    /// cannot answer.
    pub(crate) fn listed_members(&self, host: Host) -> Option<Vec<Host>> {
        let cluster = self.cluster_of(host);
        let mut members = cluster.members.clone();
        if !self.system.lists_members() {
            let upstream = |host: Host| {
                self.nodes[host]
                    .upstream
                    .filter(|_| self.is_connected(host))
            };
            let is_partner = |&other: &Host| {
                other != host && (upstream(other) == Some(host) || upstream(host) == Some(other))
            };
            return Some((1..self.nodes.len()).filter(is_partner).collect());
        }
        if self.nodes[host].is_outside {
            return Some(vec![host]);
        }
        if self.system == System::Patroni {
            if cluster.lacks_store || !self.is_connected(host) {
                return None;
            }
            members
                .retain(|&member| self.now < self.nodes[member].last_contact + system::PATRONI_TTL);
        }
        Some(members)
    }

    /// Returns the primary and its epoch, if the Sentinels publish them on this server.
    pub(crate) fn sentinel_word(&self, host: Host) -> Option<Word> {
        let cluster = self.cluster_of(host);
        let word = Word {
            scope: cluster.scope,
            ..Word::healthy(self.system, cluster.leader, cluster.leader, cluster.term)
        };
        (self.is_connected(host) && !self.is_unmanaged(cluster)).then_some(word)
    }
}
