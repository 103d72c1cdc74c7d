//! Readiness of the balancer: `lb ready`, and `/readyz` on the HTTP port.
//!
//! Readiness describes the balancer, not the cluster behind it. During an election, all balancers
//! lose their target, so it would not help to use another balancer. Therefore a service is only
//! checked if the caller names it.

use super::{
    LOGIN_REJECTED, NOT_CHECKED, ServerState, ServerStatus, ServiceState, Status, Urgency,
};

impl Status {
    /// Returns why the balancer is not ready, or `None` if it is. Each of `services` must have a
    /// target. There is no need to check that the eBPF program is attached: the agent only answers
    /// after it has attached the program, and exits if it loses all network interfaces.
    #[must_use]
    pub fn why_not_ready(&self, services: &[String]) -> Option<String> {
        if let Some(problem) = self.problems.first() {
            return Some(problem.clone());
        }
        if let Some(failure) = self.failed_feature() {
            return Some(failure.to_owned());
        }
        let has_servers_since_ms = self.has_servers_since_ms();
        let peer = self.peer.as_ref();
        if let Some(peer) = peer.filter(|peer| peer.is_waiting_for_sync(has_servers_since_ms)) {
            return Some(format!(
                "the open connections of the other balancer, {}, have not arrived yet",
                peer.address
            ));
        }
        // Only wait for the first check of servers that have existed since the agent started. A
        // server that was added later must not make the balancer unready.
        let unchecked =
            |server: &ServerStatus| server.check.is_none() && server.since_ms >= self.uptime_ms;
        if let Some((pool, server)) = self.servers().find(|(_, server)| unchecked(server)) {
            let (pool, server) = (&pool.name, &server.name);
            return Some(format!("{pool}/{server} has not been checked yet"));
        }
        if !self.servers().any(|(_, server)| is_reachable(server)) {
            let reason = "no server answers its checks; `lb status` shows them";
            return Some(reason.to_owned());
        }
        services.iter().find_map(|wanted| {
            let mut known_services = self.services.iter();
            match known_services.find(|service| service.name.as_str() == wanted) {
                None => Some(format!(
                    "no service is named \"{wanted}\"; `lb status` lists them"
                )),
                Some(service) => match service.state {
                    // A paused service counts as ready. The other balancer has not paused the
                    // service, so it would admit connections that the planned work then breaks.
                    ServiceState::Serving | ServiceState::Paused => None,
                    ServiceState::NoTarget => Some(format!("service \"{wanted}\" has no target")),
                },
            }
        })
    }

    /// Returns the message about a feature of the configuration that could not start, if any.
    #[must_use]
    pub fn failed_feature(&self) -> Option<&str> {
        let mut concerns = self.host_concerns.iter();
        let failure = concerns.find(|concern| concern.urgency == Urgency::Now)?;
        Some(&failure.what)
    }

    /// Returns how long this balancer has had a server that is UP without interruption, in
    /// milliseconds. If no server is UP, returns the time since the start of the agent.
    fn has_servers_since_ms(&self) -> u64 {
        let servers = self.pools.iter().flat_map(|pool| &pool.servers);
        let up = servers.filter(|server| server.state == ServerState::Up);
        let longest = up.map(|server| server.since_ms).max();
        longest.unwrap_or(u64::MAX).min(self.uptime_ms)
    }
}

/// Returns true if the server was reached. An unexpected answer is enough.
fn is_reachable(server: &ServerStatus) -> bool {
    let check = server.check.as_ref();
    // With a wrong password, this balancer does not find the leader. Another one may.
    let unreachable = ["L4CON", "L4TOUT", NOT_CHECKED, LOGIN_REJECTED];
    check.is_some_and(|check| !unreachable.contains(&check.code.as_str()))
}
