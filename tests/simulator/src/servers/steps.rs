//! What failures and operators do to the servers.

use super::{Cluster, Host, Node, Power, Role, Servers, System};
use crate::scenario::{ServerStep, Step};
use crate::seconds;

const MEMBERS_MAX: usize = 5;

impl Servers {
    /// Returns one of the members that meet `condition`. 0 prefers the leader.
    pub(crate) fn select(
        &self,
        choice: usize,
        condition: impl Fn(Host, &Node) -> bool,
    ) -> Option<Host> {
        let mut hosts = self.cluster().members.clone();
        hosts.retain(|&host| condition(host, &self.nodes[host]));
        hosts.sort_by_key(|&host| !self.is_true_leader(host));
        Some(hosts[choice.checked_rem(hosts.len())?])
    }

    /// Applies a step and returns its description, or `None` if it is impossible.
    pub(crate) fn apply(&mut self, kind: ServerStep, step: &Step) -> Option<String> {
        let (now, leader, duration) = (self.now, self.cluster().leader, step.duration);
        let (host, partner) = (self.host_for(kind, step.server)?, self.cluster().partner);
        let node = &mut self.nodes[host];
        Some(match kind {
            ServerStep::Stop => {
                self.stop(host);
                format!("n{host} is stopped")
            }
            ServerStep::Crash => {
                node.power = Power::Stopped;
                format!("n{host} crashes")
            }
            ServerStep::PowerOff => {
                node.power = Power::Off;
                format!("n{host} loses power")
            }
            ServerStep::Hang => {
                node.power = Power::Frozen;
                format!("n{host} hangs")
            }
            ServerStep::CloseListener => {
                node.lacks_listener = true;
                format!("n{host} closes its listener")
            }
            ServerStep::ToggleLogin => self.toggle_login(),
            ServerStep::Start => {
                self.start(host, false);
                format!("n{host} starts")
            }
            ServerStep::RestartWritable => {
                self.start(host, true);
                format!("n{host} restarts without read_only")
            }
            ServerStep::StopAll => {
                self.cluster()
                    .members
                    .clone()
                    .into_iter()
                    .for_each(|host| self.stop(host));
                kind.to_string()
            }
            ServerStep::StartAll => {
                self.start_all();
                kind.to_string()
            }
            ServerStep::BuildBeside => self.build_beside(host),
            ServerStep::CutOver => self.cut_over(host),
            ServerStep::Switchover if partner == Some(host) => {
                self.promote(host);
                self.follow(leader);
                self.nodes[leader].is_writable = true;
                self.clusters[self.wanted].partner = Some(leader);
                format!("the operator wants the writes on n{host}, and changes no server")
            }
            ServerStep::Switchover => {
                self.promote(host);
                self.rebuild(leader);
                format!("switchover from n{leader} to n{host}")
            }
            ServerStep::Promote => {
                self.promote(host);
                format!("n{host} is promoted by hand")
            }
            ServerStep::Diverge => {
                (node.has_diverged, node.upstream, node.started) = (true, None, now);
                node.term += 1;
                if self.system == System::Patroni {
                    return Some(format!(
                        "n{host} is promoted for a test, and rejoins as a replica"
                    ));
                }
                self.clusters[self.wanted].election += 1;
                format!("n{host} is bootstrapped alone")
            }
            ServerStep::Rebuild => {
                self.rebuild(host);
                format!("n{host} is rebuilt")
            }
            ServerStep::Restore => {
                let cluster = &mut self.clusters[self.wanted];
                (cluster.term, cluster.lacks_store) = (0, false);
                cluster.identity += 1;
                self.was_restored = true;
                self.bootstrap(host);
                format!("the cluster is restored, and n{host} leads in term 1")
            }
            ServerStep::Add => format!("n{} is added", self.add_member()),
            ServerStep::Replace => {
                self.stop(host);
                self.nodes[host].power = Power::Off;
                self.nodes[host].returned = now;
                self.clusters[self.wanted]
                    .members
                    .retain(|&member| member != host);
                format!("n{host} is replaced by n{}", self.add_member())
            }
            ServerStep::Reuse => {
                let term = [90, 1][step.server % 2];
                if step.server < 2 {
                    self.create_cluster(vec![host], term);
                    return Some(format!("n{host} now leads another cluster, in term {term}"));
                }
                let leader = self.add_host();
                self.create_cluster(vec![leader, host], term);
                format!("n{host} now follows n{leader} of another cluster, in term {term}")
            }
            ServerStep::Lag => {
                node.lags_until = now + duration;
                format!("n{host} lags for {duration:?}")
            }
            ServerStep::Busy => {
                // Shorter than the time after which Patroni or a Sentinel would act.
                let duration = duration.min(seconds(15));
                node.busy_until = now + duration;
                format!("n{host} is busy for {duration:?}")
            }
            ServerStep::Isolate | ServerStep::IsolateNonVoter => {
                (node.is_isolated, node.returned) = (!node.is_isolated, now);
                let verb = if node.is_isolated { "loses" } else { "regains" };
                format!("n{host} {verb} the contact with its cluster")
            }
            ServerStep::ToggleStore => {
                self.clusters[self.wanted].lacks_store ^= true;
                let verb = if self.cluster().lacks_store {
                    "fails"
                } else {
                    "returns"
                };
                format!("the consensus store {verb}")
            }
            ServerStep::ResetSentinels => {
                self.clusters[self.wanted].term = 0;
                kind.to_string()
            }
            ServerStep::ToggleReplication => {
                node.is_paused ^= true;
                let verb = if node.is_paused { "stops" } else { "continues" };
                format!("n{host} {verb} its replication")
            }
            ServerStep::Unlock => {
                let source = node.source;
                self.promote(host);
                (self.nodes[host].source, self.nodes[host].upstream) = (source, None);
                format!("n{host} is promoted by read_only alone")
            }
            ServerStep::ToggleChannel => {
                self.clusters[self.wanted].has_channel ^= true;
                kind.to_string()
            }
            ServerStep::Pair => {
                self.clusters[self.wanted].partner = Some(host);
                format!("n{leader} replicates from n{host}, too")
            }
            ServerStep::ResetReplica => {
                (node.has_diverged, node.upstream, node.source) = (true, None, None);
                self.set_role(host, Role::Leader);
                format!("n{host} loses its source, and still lacks read_only")
            }
            ServerStep::ToggleReadOnly => {
                let (role, state) = match node.role {
                    Role::Leader => (Role::None, "read-only"),
                    _ => (Role::Leader, "writable"),
                };
                node.is_writable = false;
                self.set_role(host, role);
                format!("n{host} becomes {state}")
            }
            ServerStep::Recopy => {
                self.erase(host, now + duration);
                format!("n{host} is erased, and copies the data for {duration:?}")
            }
            ServerStep::Upgrade => self.upgrade(host),
            ServerStep::RestoreOne => self.restore_one(host, duration, step.balancer > 0),
            ServerStep::Copy => format!("n{} is a copy outside of the cluster", self.add_copy()),
            ServerStep::Detach => self.detach(host),
            ServerStep::Discard => self.discard(host),
            ServerStep::SiteFailover => self.fail_over_to_site(host),
        })
    }

    fn toggle_login(&mut self) -> String {
        self.rejects_checks_since = self.rejects_checks_since.xor(Some(self.now));
        let verb = self.rejects_checks_since.map_or("accept", |_| "reject");
        format!("the servers {verb} the login of the checks")
    }

    /// Returns the server for a step, or `None` if the step is impossible.
    fn host_for(&self, kind: ServerStep, choice: usize) -> Option<Host> {
        let cluster = self.cluster();
        let is_working = self.has_leader() && !cluster.lacks_store;
        let find = |condition: &dyn Fn(Host, &Node) -> bool| {
            let hosts = (1..self.nodes.len()).filter(|&host| condition(host, &self.nodes[host]));
            hosts.max_by_key(|&host| (choice % 2 == 1).then_some(host))
        };
        let is_attached = |node: &Node| node.is_outside && node.cluster == self.wanted;
        match kind {
            ServerStep::Reuse => {
                let is_free = |&host: &Host| {
                    // raft-node has no identity, so only the next member list can reveal a stranger.
                    let is_installed = self.system != System::RaftNode
                        || self.now >= self.nodes[host].returned + seconds(2);
                    !self.cluster_of(host).members.contains(&host)
                        && !self.nodes[host].is_outside
                        && is_installed
                };
                return (1..self.nodes.len()).find(is_free);
            }
            ServerStep::IsolateNonVoter => return find(&|_, node| is_attached(node)),
            ServerStep::Detach => return find(&|_, node| is_working && is_attached(node)),
            ServerStep::SiteFailover => {
                return find(&|_, node| node.is_backup && is_attached(node));
            }
            ServerStep::Discard => {
                return find(&|host, node| {
                    is_working && node.is_outside && !is_attached(node) && self.is_connected(host)
                });
            }
            ServerStep::CutOver => {
                return find(&|host, node| {
                    node.cluster != self.wanted && self.is_true_leader(host)
                });
            }
            _ => {}
        }
        self.select(choice, |host, node| {
            let has_data = node.copied_at.is_none();
            let is_candidate = self.is_connected(host) && has_data && !node.has_diverged;
            let is_spare = match self.system {
                System::Galera => !self.is_true_leader(host) || cluster.component > 2,
                _ => host != cluster.leader,
            };
            match kind {
                ServerStep::Start => node.power != Power::Running && has_data,
                ServerStep::Unlock => {
                    // Without `read_only`, this promotion would change nothing on the server.
                    self.nodes[cluster.leader].power != Power::Running
                        && is_candidate
                        && node.role == Role::Replica
                        && !node.has_been_writable
                }
                ServerStep::Upgrade => is_working && self.is_true_leader(host),
                ServerStep::Copy => is_working && self.outside_replicas().len() < 2,
                ServerStep::Switchover => is_working && is_candidate && node.role == Role::Replica,
                ServerStep::Promote => {
                    !self.has_leader() && is_candidate && node.role != Role::Leader
                }
                ServerStep::BuildBeside => is_working && host != cluster.leader,
                ServerStep::Diverge => {
                    is_working && is_candidate && is_spare && node.role != Role::None
                }
                ServerStep::Rebuild | ServerStep::Replace | ServerStep::Recopy => {
                    is_working && is_spare
                }
                ServerStep::Add => is_working && cluster.members.len() < MEMBERS_MAX,
                ServerStep::Lag | ServerStep::ToggleReplication => node.role == Role::Replica,
                ServerStep::RestartWritable => has_data,
                ServerStep::Pair | ServerStep::ResetReplica => {
                    is_candidate && node.role == Role::Replica && node.is_writable
                }
                ServerStep::ToggleReadOnly => is_candidate && host == cluster.leader,
                ServerStep::Restore
                | ServerStep::RestoreOne
                | ServerStep::StartAll
                | ServerStep::ToggleStore => true,
                _ => node.power == Power::Running,
            }
        })
    }

    pub(super) fn stop(&mut self, host: Host) {
        if self.is_connected(host) && self.is_true_leader(host) {
            let cluster = &mut self.clusters[self.wanted];
            cluster.component = cluster.component.saturating_sub(1);
            // It releases its lock.
            if self.system == System::Patroni {
                cluster.failover_at = self.now + seconds(2);
            }
        }
        self.nodes[host].power = Power::Stopped;
    }

    pub(super) fn start(&mut self, host: Host, is_writable: bool) {
        let node = &mut self.nodes[host];
        (node.power, node.is_writable) = (Power::Running, is_writable);
        (node.started, node.returned, node.busy_until) = (self.now, self.now, self.now);
        (node.source, node.is_paused, node.lacks_listener) = (None, false, false);
        node.has_been_writable |= is_writable;
        match (self.system, node.role) {
            (System::Redis | System::Postgresql, _) | (System::Mysql, Role::Replica) => {}
            (System::Mysql, _) if is_writable => self.set_role(host, Role::Leader),
            _ => self.give_up_role(host),
        }
    }

    fn start_all(&mut self) {
        for host in 1..self.nodes.len() {
            let node = &self.nodes[host];
            if node.power != Power::Stopped || node.copied_at.is_some() {
                continue;
            }
            if node.cluster == self.wanted {
                self.start(host, false);
            } else {
                // Only the wanted cluster holds elections, so this server gets its role at once.
                self.rebuild(host);
            }
        }
    }

    pub(super) fn rebuild(&mut self, host: Host) {
        self.start(host, false);
        let node = &mut self.nodes[host];
        node.copied_at = None;
        (node.has_diverged, node.is_isolated, node.last_contact) = (false, false, self.now);
        self.follow(host);
    }

    pub(super) fn add_host(&mut self) -> Host {
        self.nodes.push(Node {
            cluster: self.wanted,
            ..Node::default()
        });
        self.nodes.len() - 1
    }

    fn add_member(&mut self) -> Host {
        let host = self.add_host();
        self.clusters[self.wanted].members.push(host);
        self.rebuild(host);
        host
    }

    /// Starts all servers of a cluster again, with this leader.
    fn bootstrap(&mut self, leader: Host) {
        self.promote(leader);
        for host in self.cluster_of(leader).members.clone() {
            self.rebuild(host);
        }
        if self.nodes[leader].cluster == self.wanted {
            self.outside_replicas()
                .into_iter()
                .for_each(|host| self.rebuild(host));
        }
    }

    pub(super) fn create_cluster(&mut self, members: Vec<Host>, term: u64) {
        let (index, leader) = (self.clusters.len(), members[0]);
        members
            .iter()
            .for_each(|&host| self.nodes[host].cluster = index);
        self.clusters.push(Cluster {
            members,
            identity: 1000 * (index as u64 + 1),
            // Every third cluster keeps the default name.
            scope: if index % 3 == 0 { 0 } else { index },
            term: term - 1,
            ..Cluster::default()
        });
        self.bootstrap(leader);
    }

    /// Creates a cluster on new hosts, and returns its index.
    pub(crate) fn add_cluster(&mut self, term: u64) -> usize {
        let members = (0..3).map(|_| self.add_host()).collect();
        self.create_cluster(members, term);
        self.clusters.len() - 1
    }

    /// Ends all faults, as an operator would.
    pub(crate) fn repair(&mut self) {
        self.clusters[self.wanted].lacks_store = false;
        self.rejects_checks_since = None;
        if !self.has_leader() {
            self.bootstrap(self.cluster().leader);
        }
        for host in 1..self.nodes.len() {
            let node = &self.nodes[host];
            if node.is_outside && node.cluster != self.wanted {
                self.discard(host);
            }
        }
        for host in self.cluster().members.clone() {
            let node = &mut self.nodes[host];
            (node.busy_until, node.lags_until) = (self.now, self.now);
            node.lacks_listener = false;
            let is_good_replica = node.role == Role::Replica
                && !(node.has_diverged
                    || node.is_writable
                    || node.is_paused
                    || node.copied_at.is_some());
            if !(self.is_connected(host) && (is_good_replica || self.is_true_leader(host))) {
                self.rebuild(host);
            }
        }
    }
}
