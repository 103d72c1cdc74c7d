//! What administrators do with the data of servers: copies, restores, upgrades and a second site.

use std::time::Duration;

use super::{Cluster, Host, Power, Role, Servers, System};
use crate::Time;

impl Servers {
    pub(super) fn outside_replicas(&self) -> Vec<Host> {
        let is_attached =
            |&host: &Host| self.nodes[host].is_outside && self.nodes[host].cluster == self.wanted;
        (1..self.nodes.len()).filter(is_attached).collect()
    }

    /// Removes the data of a server, which has a new copy at `copied_at`.
    pub(super) fn erase(&mut self, host: Host, copied_at: Time) {
        self.rebuild(host);
        let node = &mut self.nodes[host];
        (node.copied_at, node.term) = (Some(copied_at), 0);
        (node.upstream, node.source) = (None, None);
        // PostgreSQL does not run during pg_basebackup.
        if self.system == System::Postgresql {
            node.power = Power::Stopped;
        }
        self.set_role(host, Role::None);
    }

    pub(super) fn finish_copies(&mut self) {
        for host in self.cluster().members.clone() {
            let node = &self.nodes[host];
            let can_copy = self.is_connected(host) || self.system == System::Postgresql;
            if node.copied_at.is_some_and(|at| at <= self.now) && can_copy && self.has_leader() {
                self.rebuild(host);
            }
        }
    }

    /// Stops all members, and starts `leader` alone with other data. The others keep theirs.
    fn start_alone(&mut self, leader: Host) {
        for host in self.cluster().members.clone() {
            let node = &mut self.nodes[host];
            (node.has_diverged, node.upstream) = (node.copied_at.is_none(), None);
            if node.power == Power::Running {
                node.power = Power::Stopped;
            }
        }
        let cluster = &mut self.clusters[self.wanted];
        (cluster.term, cluster.lacks_store) = (0, false);
        self.was_restored = true;
        self.promote(leader);
        self.rebuild(leader);
        self.outside_replicas()
            .into_iter()
            .for_each(|host| self.rebuild(host));
    }

    pub(super) fn upgrade(&mut self, host: Host) -> String {
        self.clusters[self.wanted].identity += 1;
        self.start_alone(host);
        format!("all servers are stopped; n{host} is upgraded, and leads in term 1")
    }

    /// Restores a backup on one server. Those that ran copy it, except for the former leader if it
    /// `keeps_data`.
    pub(super) fn restore_one(
        &mut self,
        host: Host,
        copy_time: Duration,
        keeps_data: bool,
    ) -> String {
        let former = self.cluster().leader;
        let mut others = self.cluster().members.clone();
        others.retain(|&other| other != host && self.nodes[other].power == Power::Running);
        // These systems do not keep their identity in a backup.
        if matches!(self.system, System::Etcd | System::Galera) {
            self.clusters[self.wanted].identity += 1;
        }
        self.start_alone(host);
        let mut text = format!("n{host} is restored, and leads in term 1");
        for other in others {
            if other == former && keeps_data && self.system == System::Patroni {
                self.start(other, false);
                text += &format!("; n{other} starts with its old data");
            } else {
                self.erase(other, self.now + copy_time);
                text += &format!("; n{other} copies it for {copy_time:?}");
            }
        }
        text
    }

    /// Moves all members but the leader into a new cluster, which `new_leader` leads once it starts.
    pub(super) fn build_beside(&mut self, new_leader: Host) -> String {
        let cluster = &mut self.clusters[self.wanted];
        let old_leader = cluster.leader;
        let mut hosts = std::mem::replace(&mut cluster.members, vec![old_leader]);
        cluster.component = 1;
        hosts.retain(|&host| host != old_leader);
        hosts.sort_by_key(|&host| host != new_leader);
        self.create_cluster(hosts.clone(), 1);
        for host in hosts {
            self.nodes[host].power = Power::Stopped;
        }
        format!(
            "the replicas of n{old_leader} are stopped, and set up as the cluster of n{new_leader}"
        )
    }

    pub(super) fn cut_over(&mut self, new_leader: Host) -> String {
        let old_leader = self.cluster().leader;
        self.stop(old_leader);
        self.wanted = self.nodes[new_leader].cluster;
        format!("n{old_leader} is stopped, and the writes belong on n{new_leader}")
    }

    pub(crate) fn add_copy(&mut self) -> Host {
        let host = self.add_host();
        self.nodes[host].is_outside = true;
        self.nodes[host].scope = self.cluster().scope;
        self.rebuild(host);
        host
    }

    /// Adds the replica in the second site, whose Patroni may have its own scope.
    pub(crate) fn add_second_site(&mut self, has_own_scope: bool) -> Host {
        let host = self.add_copy();
        self.nodes[host].is_backup = true;
        self.nodes[host].scope += 500 * usize::from(has_own_scope);
        host
    }

    pub(super) fn detach(&mut self, host: Host) -> String {
        let copy = Cluster {
            members: vec![host],
            identity: self.nodes[host].identity,
            scope: self.nodes[host].scope,
            term: self.nodes[host].term,
            // No Sentinel monitors it.
            lacks_store: self.system == System::Redis,
            ..Cluster::default()
        };
        self.nodes[host].cluster = self.clusters.len();
        self.clusters.push(copy);
        self.promote(host);
        format!("n{host} is promoted for a test, beside the leader")
    }

    pub(super) fn discard(&mut self, host: Host) -> String {
        if !self.nodes[host].is_backup {
            self.nodes[host].power = Power::Off;
            return format!("the copy n{host} is switched off");
        }
        self.nodes[host].cluster = self.wanted;
        self.rebuild(host);
        format!("the second site n{host} is rebuilt")
    }

    pub(super) fn fail_over_to_site(&mut self, host: Host) -> String {
        for member in self.cluster().members.clone() {
            let node = &mut self.nodes[member];
            (node.power, node.has_diverged) = (Power::Off, true);
            // An empty server stays empty.
            node.copied_at = node.copied_at.and(Some(Time::MAX));
        }
        self.nodes[host].is_outside = false;
        let cluster = &mut self.clusters[self.wanted];
        (cluster.scope, cluster.lacks_store) = (self.nodes[host].scope, false);
        cluster.members.push(host);
        self.promote(host);
        format!("the first site loses power, and n{host} is promoted")
    }

    /// Gives each server an arbitrary answer, which no procedure has to explain.
    #[cfg(test)]
    pub(crate) fn scramble(&mut self, rng: &mut fastrand::Rng) {
        use crate::scenario::choose;
        let hosts = 1..self.nodes.len();
        for host in hosts.clone() {
            if rng.bool() {
                continue;
            }
            let other = rng.usize(hosts.clone());
            let other = rng.bool().then_some(other);
            let node = &mut self.nodes[host];
            node.power = choose(
                rng,
                &[Power::Running, Power::Running, Power::Stopped, Power::Off],
            );
            node.role = choose(
                rng,
                &[Role::Leader, Role::Leader, Role::Replica, Role::None],
            );
            (node.identity, node.scope, node.term) = (rng.u64(1..3), rng.usize(..2), rng.u64(..6));
            (node.upstream, node.source) = (other.filter(|_| rng.bool()), other);
            (node.is_writable, node.is_paused, node.has_diverged) =
                (rng.bool(), rng.bool(), rng.bool());
            node.copied_at = (rng.u8(..6) == 0).then_some(Time::MAX);
        }
        let cluster = &mut self.clusters[self.wanted];
        (cluster.leader, cluster.term) = (rng.usize(hosts.clone()), rng.u64(..6));
        (cluster.scope, cluster.lacks_store) = (rng.usize(..2), rng.u8(..4) == 0);
        cluster.members = hosts.filter(|_| rng.u8(..4) > 0).collect();
    }

    /// Makes `members` a healthy cluster with an arbitrary identity and term. The other servers keep
    /// their answers, as members of a cluster of their own.
    #[cfg(test)]
    pub(crate) fn heal(&mut self, members: &[Host], leader: Host, rng: &mut fastrand::Rng) {
        self.wanted = self.clusters.len();
        self.clusters.push(Cluster {
            members: members.to_vec(),
            identity: rng.u64(1..4),
            scope: rng.usize(..2),
            term: rng.u64(..6),
            lacks_store: self.system == System::Redis && rng.bool(),
            ..Cluster::default()
        });
        members
            .iter()
            .for_each(|&host| self.nodes[host].cluster = self.wanted);
        self.promote(leader);
        members.iter().for_each(|&host| self.rebuild(host));
    }
}
