//! What `lb status`, `lb stats`, `lb top` and the web page show in the same way.

use std::collections::BTreeMap;

use lb_config::wildcard_of;

use crate::{CheckCause, PoolStatus, Role, ServerState, ServerStatus, ServiceStatus, Status};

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
