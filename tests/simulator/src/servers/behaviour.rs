//! What servers do by themselves: elect a leader, follow it, and give up their role without it.

use std::time::Duration;

use super::{Host, Role, Servers, System};
use crate::{Time, seconds};

/// Time until the Sentinels make a returned primary a replica.
const CONVERSION_TIME: Duration = seconds(10);
/// Time that a Galera node needs to get the data of its donor.
const TRANSFER_TIME: Duration = seconds(4);

impl Servers {
    /// Lets the time pass. Returns the new leader if there was an election.
    pub(crate) fn advance(&mut self, now: Time) -> Option<Host> {
        self.now = now;
        self.finish_copies();
        let mut members = self.cluster().members.clone();
        members.retain(|&host| self.nodes[host].copied_at.is_none());
        let mut connected = members.clone();
        connected.retain(|&host| self.is_connected(host));
        for host in 1..self.nodes.len() {
            if self.is_connected(host) {
                self.nodes[host].last_contact = now;
            }
        }
        if self.system == System::Galera {
            self.advance_galera(&members, &connected);
            return None;
        }
        let voters = |hosts: &[Host]| {
            let hosts = hosts.iter();
            hosts
                .filter(|&&host| !self.nodes[host].has_diverged)
                .count()
        };
        let has_quorum = !self.system.is_raft() || voters(&connected) * 2 > voters(&members);
        let has_leader = self.has_leader() && has_quorum;
        members.extend(self.outside_replicas());
        for &host in &members {
            match has_leader && self.is_connected(host) {
                true => self.hear_leader(host),
                false => self.miss_leader(host),
            }
        }
        let is_unmanaged = self.is_unmanaged(self.cluster());
        let (failover_time, cluster) = (
            self.system.failover_time()?,
            &mut self.clusters[self.wanted],
        );
        if has_leader {
            cluster.failover_at = now + failover_time;
        }
        if now < cluster.failover_at || !has_quorum || is_unmanaged {
            return None;
        }
        connected.retain(|&host| {
            !self.nodes[host].has_diverged && self.nodes[host].role != Role::Leader
        });
        let winner = connected[(cluster.election as usize).checked_rem(connected.len())?];
        self.promote(winner);
        Some(winner)
    }

    pub(super) fn has_leader(&self) -> bool {
        let mut members = self.cluster().members.iter();
        members.any(|&host| self.is_connected(host) && self.is_true_leader(host))
    }

    fn hear_leader(&mut self, host: Host) {
        self.nodes[host].last_confirmed = self.now;
        let (node, cluster) = (&self.nodes[host], self.cluster());
        let follows = match (self.system, node.role) {
            _ if host == cluster.leader || node.has_diverged => false,
            _ if node.is_paused => node.upstream == Some(cluster.leader),
            (System::Redis, Role::Leader) => {
                !self.is_unmanaged(cluster) && self.now >= node.returned + CONVERSION_TIME
            }
            (System::Postgresql | System::Mysql, role) => role == Role::Replica,
            _ => true,
        };
        if follows {
            self.follow(host);
        }
    }

    fn miss_leader(&mut self, host: Host) {
        let expiry = self
            .system
            .lease()
            .map(|lease| self.nodes[host].last_confirmed + lease);
        match expiry {
            _ if (self.system, self.nodes[host].role) == (System::Raft, Role::Leader) => {}
            Some(expiry) if self.now < expiry => {}
            Some(_) => self.give_up_role(host),
            None => self.nodes[host].upstream = None,
        }
    }

    fn advance_galera(&mut self, members: &[Host], connected: &[Host]) {
        let mut synced = connected.to_vec();
        synced.retain(|&host| self.is_true_leader(host));
        if synced.len() * 2 <= self.cluster().component {
            synced.clear();
        }
        self.clusters[self.wanted].component = synced.len();
        for &host in members {
            match synced.first() {
                _ if self.nodes[host].has_diverged => {}
                _ if synced.contains(&host) => self.follow(host),
                Some(&donor) if connected.contains(&host) => {
                    let end = self.nodes[host].returned + TRANSFER_TIME;
                    self.nodes[donor].donor_until = end;
                    if self.now >= end {
                        self.follow(host);
                    }
                }
                _ => self.give_up_role(host),
            }
        }
    }

    pub(super) fn promote(&mut self, host: Host) {
        let cluster = &mut self.clusters[self.nodes[host].cluster];
        (cluster.leader, cluster.component, cluster.partner) = (host, 1, None);
        cluster.term += 1;
        cluster.election += 1;
        cluster.failover_at = self.now + self.system.failover_time().unwrap_or_default();
        self.follow(host);
    }

    /// Gives a server its place under the current leader.
    pub(super) fn follow(&mut self, host: Host) {
        let node = &mut self.nodes[host];
        let cluster = &self.clusters[node.cluster];
        (node.term, node.election) = (cluster.term, cluster.election);
        (node.upstream, node.last_confirmed) = (Some(cluster.leader), self.now);
        node.identity = cluster.identity;
        node.source = node.upstream.filter(|&leader| leader != host);
        node.is_paused &= cluster.leader != host;
        if !node.is_outside {
            node.scope = cluster.scope;
        }
        let leads = cluster.leader == host || self.system == System::Galera;
        self.set_role(host, if leads { Role::Leader } else { Role::Replica });
    }

    pub(super) fn give_up_role(&mut self, host: Host) {
        self.nodes[host].upstream = None;
        match self.system {
            System::Patroni if self.nodes[host].copied_at.is_none() => {
                self.set_role(host, Role::Replica)
            }
            _ => self.set_role(host, Role::None),
        }
    }

    pub(super) fn set_role(&mut self, host: Host, role: Role) {
        let node = &mut self.nodes[host];
        if node.role != role {
            (node.role, node.role_since) = (role, self.now);
        }
    }
}
