//! What the checker sees of a balancer: its input, and what clients and `lb status` would see.

use std::collections::BTreeSet;

use crate::Time;
use crate::servers::{Host, Power, Role, Servers, Word};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Write,
    Read,
}

impl Service {
    pub const BOTH: [Self; 2] = [Self::Write, Self::Read];

    pub const fn noun(self) -> &'static str {
        match self {
            Self::Write => "writes",
            Self::Read => "reads",
        }
    }
}

/// What a session does while it is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Idle,
    /// Its client pauses in a transaction.
    Transaction,
    /// Its server works on a long statement.
    Statement,
}

impl Work {
    pub const ALL: [Self; 3] = [Self::Idle, Self::Transaction, Self::Statement];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Check,
    Watch,
    Sentinel,
}

/// A message that a balancer has received, and the truth behind it.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    pub(super) channel: Channel,
    /// The answer of a server, or the primary that a Sentinel names.
    pub(super) word: Word,
    pub(super) sent: Time,
    pub(super) cluster: usize,
    /// The election in which its server has last led or followed.
    pub(super) election: u64,
    pub(super) has_diverged: bool,
}

impl Evidence {
    pub fn new(servers: &Servers, host: Host, channel: Channel, sent: Time) -> Self {
        let node = &servers.nodes[host];
        let named = servers
            .sentinel_word(host)
            .filter(|_| channel == Channel::Sentinel);
        Self {
            channel,
            word: named.unwrap_or_else(|| servers.word(host)),
            sent,
            cluster: node.cluster,
            election: named.map_or(node.election, |_| servers.cluster_of(host).election),
            has_diverged: node.has_diverged,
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
    pub has_second_pool: bool,
    /// The server for the writes of the second pool, which n1 leads.
    pub second_writer: Option<Host>,

    // The remaining fields are about one tick.
    /// The balancers that it is connected to.
    pub peers: Vec<usize>,
    /// The balancers whose notices it gets, even if they do not get its own.
    pub heard: Vec<usize>,
    pub evidence: Vec<Evidence>,
    /// The server for writes after each plan, with the length of `evidence` at that time.
    pub selections: Vec<(usize, Host)>,
    pub resets: Vec<(Service, Host)>,
    pub closes: Vec<(Service, Host, Work)>,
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
        self.closes.clear();
        self.list_requests.clear();
    }

    pub fn targets(&self, service: Service) -> &[Host] {
        self.targets
            .as_ref()
            .map_or(&[], |targets| &targets[service as usize])
    }

    pub(super) fn reaches(&self, servers: &Servers, host: Host) -> bool {
        servers.nodes[host].power == Power::Running && !self.blocked.contains(&host)
    }

    /// Returns true if the server answers the checks of this balancer in time.
    pub fn hears(&self, servers: &Servers, host: Host) -> bool {
        let node = &servers.nodes[host];
        self.reaches(servers, host)
            && servers.now >= node.busy_until
            && !node.lacks_listener
            && servers.rejects_checks_since.is_none()
    }

    /// Returns true if a client of this balancer is right to be on this server.
    pub fn is_right(&self, servers: &Servers, service: Service, host: Host) -> bool {
        self.reaches(servers, host) && Self::suits(servers, service, host)
    }

    /// Returns true if the server has the role and the data for a service.
    pub(super) fn suits(servers: &Servers, service: Service, host: Host) -> bool {
        let node = &servers.nodes[host];
        let has_diverged = node.has_diverged && !servers.looks_current(host);
        let has_data =
            node.copied_at.is_none() && !has_diverged && !servers.follows_deposed_leader(host);
        let may_read = service == Service::Read && node.role != Role::Leader && has_data;
        node.cluster == servers.wanted && (servers.is_true_leader(host) || may_read)
    }

    /// Returns true if each new connection to `targets` reaches a right server.
    pub(super) fn are_right(&self, servers: &Servers, service: Service, targets: &[Host]) -> bool {
        !targets.is_empty()
            && targets
                .iter()
                .all(|&host| self.is_right(servers, service, host))
    }

    pub fn serves(&self, servers: &Servers, service: Service) -> bool {
        self.are_right(servers, service, self.targets(service))
    }

    /// Returns true if an operator keeps the clients of a service from this server.
    pub(super) fn is_held(&self, service: Service, host: Host) -> bool {
        self.disabled.contains(&host) || service == Service::Write && self.is_paused
    }
}
