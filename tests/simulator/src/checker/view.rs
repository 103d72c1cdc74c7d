//! What the checker sees of a balancer: its input, and what clients and `lb status` would see.

use std::collections::BTreeSet;

use crate::Time;
use crate::servers::{Host, Power, Role, Servers, System};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Write,
    Read,
}

impl Service {
    pub const BOTH: [Self; 2] = [Self::Write, Self::Read];

    pub(super) const fn noun(self) -> &'static str {
        match self {
            Self::Write => "writes",
            Self::Read => "reads",
        }
    }
}

/// What a message that a balancer has received really shows.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    pub(super) host: Host,
    pub(super) cluster: usize,
    /// Changes with a restore, even if no answer shows it.
    pub(super) identity: u64,
    /// `None` for a message of a Sentinel.
    pub(super) role: Option<Role>,
    pub(super) sent: Time,
    /// The message proves that the leaders before this election are deposed.
    pub(super) election: u64,
    /// The term in the message, or 0.
    pub(super) term: u64,
    pub(super) has_diverged: bool,
    /// True for the only node of a Galera component.
    pub(super) is_alone: bool,
}

impl Evidence {
    pub fn of_answer(servers: &Servers, host: Host) -> Self {
        let node = &servers.nodes[host];
        let (is_proof, has_term) = match (servers.system, node.role) {
            (System::Redis | System::Mysql, _)
            | (_, Role::None)
            | (System::Postgresql, Role::Replica) => (false, false),
            (System::Galera, _) => (true, false),
            (System::Patroni, Role::Replica) => (false, true),
            _ => (true, true),
        };
        Self {
            host,
            cluster: node.cluster,
            sent: servers.now,
            identity: servers.word(host).identity,
            role: Some(node.role),
            election: if is_proof { node.election } else { 0 },
            term: if has_term { servers.word(host).term } else { 0 },
            has_diverged: node.has_diverged,
            is_alone: servers.system == System::Galera && servers.word(host).component == 1,
        }
    }

    pub fn of_sentinel(servers: &Servers, host: Host) -> Self {
        let cluster = servers.cluster_of(host);
        Self {
            role: None,
            election: cluster.election,
            term: cluster.term,
            ..Self::of_answer(servers, host)
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct View {
    /// The start of the last agent.
    pub started: Time,
    /// `None` while the agent is dead or frozen.
    pub running_since: Option<Time>,
    /// True if the previous agent could not save all that it knew.
    pub has_lost_state: bool,
    pub has_vip: bool,
    /// The servers in its file.
    pub file: Vec<Host>,
    pub file_since: Time,
    /// The servers that it checks.
    pub pool: BTreeSet<Host>,
    /// The servers that it cannot reach.
    pub blocked: BTreeSet<Host>,
    /// The servers that an operator has drained or put into maintenance.
    pub disabled: BTreeSet<Host>,
    pub is_paused: bool,
    /// The servers for new connections of each service. `None` without a data path.
    pub targets: Option<[Vec<Host>; 2]>,

    // The remaining fields are about one tick.
    /// The balancers that it is connected to.
    pub peers: Vec<usize>,
    /// The balancers whose notices it gets, even if they do not get its own.
    pub heard: Vec<usize>,
    pub evidence: Vec<Evidence>,
    /// The server for writes after each plan, with the length of `evidence` at that time.
    pub selections: Vec<(usize, Host)>,
    pub resets: Vec<(Service, Host)>,
    /// The servers that it has asked for their members.
    pub list_requests: Vec<Host>,
}

impl View {
    pub fn end_tick(&mut self) {
        self.peers.clear();
        self.heard.clear();
        self.evidence.clear();
        self.selections.clear();
        self.resets.clear();
        self.list_requests.clear();
    }

    pub(super) fn targets(&self, service: Service) -> &[Host] {
        self.targets
            .as_ref()
            .map_or(&[], |targets| &targets[service as usize])
    }

    pub(super) fn reaches(&self, servers: &Servers, host: Host) -> bool {
        servers.nodes[host].power == Power::Running && !self.blocked.contains(&host)
    }

    /// Returns true if a client of this balancer is right to be on this server.
    pub(super) fn is_right(&self, servers: &Servers, service: Service, host: Host) -> bool {
        let node = &servers.nodes[host];
        // No answer tells two timelines with the same number apart.
        let has_diverged =
            node.has_diverged && servers.word(host).term != servers.cluster_of(host).term;
        let may_read = service == Service::Read && node.role != Role::Leader && !has_diverged;
        self.reaches(servers, host)
            && node.cluster == servers.wanted
            && (servers.is_true_leader(host) || may_read)
    }

    /// Returns true if each new connection to `targets` reaches a right server.
    pub(super) fn are_right(&self, servers: &Servers, service: Service, targets: &[Host]) -> bool {
        !targets.is_empty()
            && targets
                .iter()
                .all(|&host| self.is_right(servers, service, host))
    }

    pub(super) fn serves(&self, servers: &Servers, service: Service) -> bool {
        self.are_right(servers, service, self.targets(service))
    }

    /// Returns true if an operator keeps the clients of a service from this server.
    pub(super) fn is_held(&self, service: Service, host: Host) -> bool {
        self.disabled.contains(&host) || service == Service::Write && self.is_paused
    }
}
