//! Changes of a pool's configuration while the agent runs.
//!
//! A server that does not change keeps its state, and its checks continue. Terms are kept, too. A
//! changed role check resets the terms, because the terms that it reads may have a different
//! meaning. The leader then stays until the first checks have finished, as after a restart of the
//! agent.

use std::time::{Duration, Instant};

use lb_config::{IdentityCheck, RoleCheck, Server};

use super::{Pool, PoolSettings, index_by_name};
use crate::action::{Action, Notice};
use crate::event::Role;
use crate::pool::leadership::unresolved_hosts;
use crate::pool::member::Member;
use crate::record::Record;
use crate::server::agent_check::AgentCheckState;
use crate::verdict::Verdict;
use crate::verdict::sentinels::Sentinels;

impl Pool {
    /// Applies a new configuration of the pool.
    pub fn reconfigure(&mut self, now: Instant, pool: &lb_config::Pool) -> Vec<Action> {
        let selected = self
            .leadership
            .selected
            .map(|index| self.members[index].server.clone());
        let previous_leader = selected.clone().filter(|_| self.has_roles());
        let members = self.keep_members(now, pool);
        let mut actions = Vec::new();
        let role_check_changed =
            is_role_check_changed(self.settings.role.as_ref(), pool.role.as_ref())
                || without_pin(self.settings.identity.as_ref())
                    != without_pin(pool.identity.as_ref());
        if role_check_changed {
            self.record = Record::default();
        }
        if members.iter().all(Option::is_none) {
            *self = Self {
                record: std::mem::take(&mut self.record),
                ..Self::new(pool, now)
            };
        } else {
            self.leadership.selected = selected.and_then(|leader| {
                let is_leader = |member: &Member| is_same_server(&leader, &member.server);
                let mut kept = members.iter();
                kept.position(|member| member.as_ref().is_some_and(is_leader))
            });
            let servers = pool.servers.iter().zip(members);
            let members = servers.map(|(server, kept)| {
                kept.unwrap_or_else(|| Member::joining(server, &pool.check, now))
            });
            self.members = members.collect();
            self.index_by_name = index_by_name(&pool.servers);
            self.no_expiry_before = None;
            self.settings = PoolSettings::new(pool);
            self.leadership
                .unresolved
                .retain(|host| unresolved_hosts(pool).contains(host));
            if role_check_changed {
                self.leadership.created_at = now;
                self.reset_roles();
            }
        }
        self.align_record(pool);
        self.merge_standings(now);
        self.leadership.changed_at = now;
        self.discovery.resume();
        if let (Some(leader), None) = (previous_leader, self.leadership.selected) {
            self.leadership.leaderless_since = Some(now);
            actions.push(Action::Notice(Notice::Leader {
                pool: self.name.clone(),
                from: Some(leader.name),
                to: None,
                term: None,
                reason: Some("it was removed from the pool".to_owned()),
                leaderless_time: Some(Duration::ZERO),
            }));
            self.request_checks(0..self.members.len(), None, &mut actions);
        }
        for index in 0..self.members.len() {
            // For a new server, the first check reports the state.
            if self.members[index].reported_state.is_some() {
                self.report_state_change(now, index, &mut actions);
            }
        }
        // The servers that could not be checked may be gone.
        self.report_missing_checks(None, &mut actions);
        self.update_leader(now, None, &mut actions);
        // The `shell` may have restarted checks, which then use the normal interval. So set the
        // interval of each server again.
        let intervals = self.members.iter();
        actions.extend(intervals.map(|member| member.set_check_interval(&self.name)));
        actions
    }

    /// Takes all members out of the pool. Returns one item for each server in the new
    /// configuration: its existing member, or `None` if the server is new.
    fn keep_members(&mut self, now: Instant, pool: &lb_config::Pool) -> Vec<Option<Member>> {
        let mut old: Vec<Option<Member>> = self.members.drain(..).map(Some).collect();
        let take_member = |server: &Server| {
            let is_same = |old_member: &&mut Option<Member>| {
                old_member
                    .as_ref()
                    .is_some_and(|member| is_same_server(&member.server, server))
            };
            let mut member = old.iter_mut().find(is_same)?.take()?;
            if member.server.agent_address != server.agent_address {
                member.agent_check = AgentCheckState::default();
                member.agent_check_error = None;
            }
            member.server = server.clone();
            // Its checks may be restarted, so its next result may take as long as for a new server.
            member.last_checked = now;
            member.check_requested = false;
            Some(member)
        };
        pool.servers.iter().map(take_member).collect()
    }

    /// Resets what the servers have reported about their roles. The current leader stays.
    fn reset_roles(&mut self) {
        let state = &mut self.leadership;
        let leader = state.selected.take();
        (state.sentinels, state.vote, state.problem) = (Sentinels::default(), None, None);
        (state.first_checks_done, self.leader_position) = (false, None);
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let role = member.verdict.role();
            // The leader decision waits for this server's first check again. Clear the flag, so
            // that `expire` can end that wait.
            (member.last_check, member.is_overdue) = (None, false);
            (member.answer, member.lag, member.verdict) = (None, None, Verdict::NONE);
            (member.last_watch_message, member.watch) = (None, None);
            if self.has_roles()
                && (role == Role::Replica || role == Role::Leader && leader == Some(index))
            {
                self.assume_role(index, role);
            }
        }
    }
}

/// Returns true if both are the same server, so its state can be kept. The name does not
/// matter: a discovered server gets another one when it is added to the file.
fn is_same_server(a: &Server, b: &Server) -> bool {
    a.address == b.address && a.check_address == b.check_address
}

/// Returns true if the servers' answers have another meaning with the new role check. Limits of
/// lag, `watch`, `follower_status` and the tests of services do not matter for this.
fn is_role_check_changed(old: Option<&RoleCheck>, new: Option<&RoleCheck>) -> bool {
    let without_limits = |role: Option<&RoleCheck>| {
        role.cloned().map(|role| RoleCheck {
            watch: None,
            follower_status: Vec::new(),
            replica_tests: Vec::new(),
            ..role.without_lag_limits()
        })
    };
    without_limits(old) != without_limits(new)
}

/// The pinned name does not change what the answers mean.
fn without_pin(identity: Option<&IdentityCheck>) -> Option<IdentityCheck> {
    identity
        .cloned()
        .map(|it| IdentityCheck { expect: None, ..it })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_limit_of_lag_keeps_the_record_of_the_cluster() {
        let old = RoleCheck::from_paths("/primary", "/replica?lag=16MB");
        for (replica, expected) in [("/replica?lag=104857600", false), ("/sync?lag=16MB", true)] {
            let new = RoleCheck::from_paths("/primary", replica);
            assert_eq!(is_role_check_changed(Some(&old), Some(&new)), expected);
        }
    }
}
