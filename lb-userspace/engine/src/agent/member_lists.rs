//! Asks the servers of pools with `discover` for the members of their cluster.
//!
//! Only the leader's list can remove servers, because a server that is isolated from its cluster has
//! an outdated list. Without a leader, the leader may be a server that the pool does not have yet,
//! so the lists of other servers can add servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use lb_config::{Member, PoolName, ServerName};

use crate::action::{Action, Notice, ProblemSource};
use crate::agent::Agent;
use crate::event::Role;
use crate::layers::Discovered;
use crate::pool::Pool;

impl Agent {
    /// Requests the lists for which `discover.interval` has passed. A new leader is asked at once.
    pub(crate) fn request_member_lists(&mut self, now: Instant, actions: &mut Vec<Action>) {
        for (name, pool) in &mut self.pools {
            let pool_config = self.config.pools.get(name);
            let Some(discover) = pool_config.and_then(|pool| pool.discover.as_ref()) else {
                continue;
            };
            let server = match pool.leader() {
                Some((leader, _)) => Some(leader.server.name.clone()),
                None => {
                    pool.discovery
                        .next_in_turn(now, &informed_servers(pool), discover.interval)
                }
            };
            let Some(server) = server else { continue };
            if Arc::make_mut(pool)
                .discovery
                .start_if_due(now, &server, discover.interval)
            {
                let pool = name.clone();
                actions.push(Action::ListMembers { pool, server });
            }
        }
    }

    /// Handles a list of members.
    pub(crate) fn record_member_list(
        &mut self,
        now: Instant,
        pool_name: &PoolName,
        server: &ServerName,
        report: Result<Vec<Member>, String>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let Some(pool) = self.pools.get_mut(pool_name).map(Arc::make_mut) else {
            return actions;
        };
        let is_leader = match pool.leader() {
            Some((leader, _)) if leader.server.name == *server => true,
            None if informed_servers(pool).contains(&server) => false,
            Some(_) | None => return actions,
        };
        let valid_members = report.and_then(|members| {
            self.config.check_members(pool_name, &members)?;
            Ok(members)
        });
        // During an election, many systems have no list. That is not worth a report.
        if valid_members.is_err() && !is_leader && pool.discovery.has_list() {
            return actions;
        }
        let problem = valid_members.as_ref().err().cloned();
        if pool.discovery.record_answer(now, server, problem.clone()) {
            let source = ProblemSource::MemberList(pool_name.clone());
            actions.push(Action::Notice(Notice::Problem { source, problem }));
        }
        let members = match valid_members {
            Ok(members) if members.is_empty() => return actions,
            Ok(members) if is_leader => members,
            Ok(members) => add_to_current(pool, members),
            Err(_) => return actions,
        };
        // The configuration file or an operator may override the settings of a listed server. Then
        // every list differs from the pool. This is harmless, because a known list is ignored.
        let servers = pool.members.iter().map(|member| &member.server);
        let current: BTreeSet<_> = servers
            .map(|current_server| (current_server.address, current_server.check_address))
            .collect();
        let listed: BTreeSet<_> = members.iter().map(Member::addresses).collect();
        if current != listed {
            self.discovered
                .push(Discovered::Members(pool_name.clone(), members));
        }
        actions
    }
}

/// Returns the servers that are asked while the pool has no leader: the replicas. Until there has
/// been a list, any server that answers is asked, because it may be the only one that is configured.
fn informed_servers(pool: &Pool) -> Vec<&ServerName> {
    let informed = pool.members.iter().filter(|member| {
        let role = member.last_role.as_ref().map(|report| report.role);
        role == Some(Role::Replica) || role == Some(Role::Unknown) && !pool.discovery.has_list()
    });
    informed.map(|member| &member.server.name).collect()
}

/// Returns the current servers of the pool, and the `listed` members that it lacks.
fn add_to_current(pool: &Pool, mut listed: Vec<Member>) -> Vec<Member> {
    let servers = pool.members.iter().map(|member| &member.server);
    listed.retain(|member| {
        let mut servers = servers.clone();
        !servers.any(|server| server.address == member.address || server.name == member.name)
    });
    let current = servers.map(|server| Member {
        name: server.name.clone(),
        address: server.address,
        check_address: server.check_address,
        host: server.host.clone(),
    });
    current.chain(listed).collect()
}
