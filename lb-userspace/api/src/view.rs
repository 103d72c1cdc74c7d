//! What `lb status`, `lb stats`, `lb top` and the web page show in the same way.

use std::collections::BTreeMap;

use lb_config::wildcard_of;

use crate::{
    CheckCause, PoolStatus, Role, ServerState, ServerStatus, ServiceStatus, Stats, Status,
    TargetStatus,
};

impl Status {
    /// Returns the services, with one entry for all listeners of a wildcard.
    pub fn merged_services(&self) -> Vec<ServiceStatus> {
        let mut merged: Vec<ServiceStatus> = Vec::new();
        let mut indices = BTreeMap::new();
        // The further listeners follow the first one, and have its targets and its queue.
        for listener in &self.services {
            let name = listener.name.without_address();
            let index = *indices.entry(name).or_insert(merged.len());
            match merged.get_mut(index) {
                Some(service) => {
                    service.connections += listener.connections;
                    service.listen = wildcard_of(service.listen);
                }
                None => merged.push(listener.clone()),
            }
        }
        merged
    }
}

impl ServiceStatus {
    /// Returns the targets of `route`, and then those of `reads`. A server can be in both.
    pub fn all_targets(&self) -> impl Iterator<Item = &TargetStatus> {
        let reads = self.reads.iter().flat_map(|reads| &reads.targets);
        self.targets.iter().chain(reads)
    }

    /// Returns the servers for display, at most `limit` of each route: `n1; reads (any): n1 n2 +3`.
    pub fn describe_targets(&self, limit: usize) -> String {
        let list = |targets: &[TargetStatus]| {
            let shown = targets.iter().take(limit);
            let mut names = Vec::from_iter(shown.map(|target| target.server.to_string()));
            match targets.len() {
                0 => names.push("-".to_owned()),
                all if all > limit => names.push(format!("+{}", all - limit)),
                _ => {}
            }
            names.join(" ")
        };
        let targets = list(&self.targets);
        match &self.reads {
            Some(reads) => format!(
                "{targets}; reads ({}): {}",
                reads.route,
                list(&reads.targets)
            ),
            None => targets,
        }
    }
}

impl Stats {
    /// Returns the open connections of all clients. The targets of the mode `http` count requests instead.
    pub fn open_connections(&self) -> u64 {
        let of_http = self.services.iter().filter_map(|service| service.open);
        let others = self.targets.iter().filter(|it| it.requests.is_none());
        of_http.chain(others.map(|target| target.open)).sum()
    }
}

impl PoolStatus {
    /// Returns true if `server` is only DOWN because another server leads.
    pub fn is_unused_follower(&self, server: &ServerStatus) -> bool {
        let cause = server.check.as_ref().and_then(|check| check.cause);
        cause == Some(CheckCause::NotLeader)
            && self.leader.is_some()
            && server.state == ServerState::Down
            && server.refusal.is_none()
            && !server.is_removed
    }

    /// Returns the role for display. `leader?` is a server that claims to lead, but gets no writes.
    pub fn role_label(&self, server: &ServerStatus) -> &'static str {
        match server.role {
            _ if self.leader.as_ref() == Some(&server.name) => "leader",
            Role::Leader => "leader?",
            _ if self.is_unused_follower(server) => "follower",
            role => role.word(),
        }
    }
}
