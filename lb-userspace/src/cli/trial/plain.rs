//! The plain balancer: it checks every 3 s with `fall 3` and `rise 2`, and remembers nothing else. It
//! looks at the agent's answers, so the servers get no further checks.

use std::collections::BTreeMap;
use std::time::Duration;

use lb_api::{Role, ServerStatus, ServiceStatus, Status};
use lb_config::{Route, ServerName, ServiceName};

use super::comparison::{Choices, Servers};

const INTERVAL: Duration = Duration::from_secs(3);
const RISE: u32 = 2;
const FALL: u32 = 3;

#[derive(Default)]
pub(super) struct PlainBalancer {
    next_check: Duration,
    /// For each role that a service looks for: whether the server is UP, and how many checks in a row
    /// have disagreed with that.
    servers: BTreeMap<(ServiceName, ServerName, usize), (bool, u32)>,
}

impl PlainBalancer {
    pub(super) fn choices(&mut self, status: &Status, now: Duration) -> Choices {
        let is_due = now >= self.next_check;
        if is_due {
            self.next_check = now + INTERVAL;
        }
        let services = status.services.iter();
        services
            .map(|service| (service.name.clone(), self.choose(status, service, is_due)))
            .collect()
    }

    fn choose(&mut self, status: &Status, service: &ServiceStatus, is_due: bool) -> Servers {
        let roles: &[Option<Role>] = match service.route {
            Route::Leader => &[Some(Role::Leader)],
            Route::Replicas => &[Some(Role::Replica)],
            Route::ReplicasFirst => &[Some(Role::Replica), Some(Role::Leader)],
            Route::LeaderFirst => &[Some(Role::Leader), Some(Role::Replica)],
            Route::Any => &[None],
        };
        let servers = status
            .pool(&service.pool)
            .map_or(&[][..], |pool| &pool.servers);
        let mut chosen = Servers::new();
        for (index, &role) in roles.iter().enumerate() {
            let mut up: Vec<&ServerStatus> = servers.iter().collect();
            up.retain(|server| {
                let passes = server
                    .check
                    .as_ref()
                    .is_some_and(|check| check.has_passed())
                    && role.is_none_or(|role| server.role == role);
                let key = (service.name.clone(), server.name.clone(), index);
                let (is_up, count) = self.servers.entry(key).or_insert((passes, 0));
                if is_due {
                    *count = if passes == *is_up { 0 } else { *count + 1 };
                    if *count == if *is_up { FALL } else { RISE } {
                        (*is_up, *count) = (passes, 0);
                    }
                }
                *is_up
            });
            if up.iter().any(|server| !server.backup) {
                up.retain(|server| !server.backup);
            }
            if chosen.is_empty() && (role != Some(Role::Leader) || up.len() == 1) {
                chosen = up.iter().map(|server| server.name.to_string()).collect();
            }
        }
        chosen
    }
}
