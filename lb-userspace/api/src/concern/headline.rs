//! The end of the first line of `lb status`. It tells three things apart: a server cannot serve, it
//! turns the checks away, or nothing is known about it.

use std::collections::BTreeMap;

use super::down::only_leads_elsewhere;
use super::join_names;
use crate::{CheckCause, ServerState, ServerStatus, Status};

/// What is said about one server, and about several.
type Words = [&'static str; 2];

fn trouble(server: &ServerStatus) -> Option<Words> {
    let check = server.check.as_ref()?;
    Some(match (check.code.as_str(), check.cause) {
        _ if server.is_full => ["takes no new clients", "take no new clients"],
        _ if server.rejects_login => ["rejects the checks' login", "reject the checks' login"],
        _ if check.is_inconclusive() => ["cannot be checked"; 2],
        _ if server.state != ServerState::Down => return None,
        _ if server.refusal.is_some() => ["is not in the cluster", "are not in the cluster"],
        _ if server.is_rising => ["is coming up", "are coming up"],
        (_, Some(CheckCause::NotLeader)) => return None,
        _ if matches!(check.http_status, Some(401 | 403)) => {
            ["rejects the checks' login", "reject the checks' login"]
        }
        ("L6RSP", _) | (_, Some(CheckCause::OnlyCheckPort)) => ["cannot be checked"; 2],
        ("L4TOUT" | "L6TOUT" | "L7TOUT", _) | (_, Some(CheckCause::Network)) => {
            ["does not answer", "do not answer"]
        }
        _ => ["cannot serve"; 2],
    })
}

impl Status {
    /// Returns what is wrong with the pools and servers in a few words, if anything is.
    #[must_use]
    pub fn headline(&self) -> Option<String> {
        let mut of_pools: BTreeMap<Words, Vec<String>> = BTreeMap::new();
        let (mut of_servers, leaders) = (of_pools.clone(), self.leader_addresses());
        for pool in &self.pools {
            let words = match (pool.is_blind, pool.has_roles && pool.leader.is_none()) {
                (true, _) => Some([
                    "is unchecked, so lb cannot see a failover",
                    "are unchecked, so lb cannot see a failover",
                ]),
                (false, lacks_leader) => {
                    lacks_leader.then_some(["has no leader", "have no leader"])
                }
            };
            if let Some(words) = words {
                of_pools
                    .entry(words)
                    .or_default()
                    .push(pool.name.to_string());
            }
            for server in pool
                .servers
                .iter()
                .filter(|it| !only_leads_elsewhere(pool, it, &leaders))
            {
                if let Some(words) = trouble(server) {
                    of_servers
                        .entry(words)
                        .or_default()
                        .push(match self.pools.len() {
                            1 => server.name.to_string(),
                            _ => format!("{}/{}", pool.name, server.name),
                        });
                }
            }
        }
        let parts = of_pools.iter().chain(&of_servers).map(|(words, names)| {
            let names = Vec::from_iter(names.iter().map(String::as_str));
            format!(
                "{} {}",
                join_names(&names),
                words[usize::from(names.len() > 1)]
            )
        });
        Some(Vec::from_iter(parts).join("; ")).filter(|text| !text.is_empty())
    }
}
