//! Asks the servers of pools with `discover` for the members of their cluster.
//!
//! Only the leader's list can remove servers, because a server that is isolated from its cluster has
//! an outdated list. Without a leader, the leader may be a server that the pool does not have yet,
//! so the lists of other servers can add servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{
    AdminState, Config, ListedMembers, MEMBERS_MAX, Member, MemberList, Origin, ServerName,
};

use super::Pools;
use crate::action::{Action, Notice, ProblemSource};
use crate::event::Role;
use crate::layers::Discovered;
use crate::pool::Pool;
use crate::pool::member::Member as PoolMember;
use crate::verdict::{Reason, Usability};

/// How long a discovered server that is neither listed nor UP stays in its pool.
const MISSING_TIME: Duration = Duration::from_hours(24);

/// Requests the lists for which `discover.interval` has passed. A new leader is asked at once.
pub(super) fn request_due<'a>(
    now: Instant,
    configured: impl IntoIterator<Item = &'a lb_config::Pool>,
    pools: &mut Pools,
    actions: &mut Vec<Action>,
) {
    for lb_config::Pool { name, discover, .. } in configured {
        let Some(discover) = discover else {
            continue;
        };
        let Some(pool) = pools.get_mut(name) else {
            continue;
        };
        let server = match pool.leader() {
            Some((leader, _)) => Some(leader.server.name.clone()),
            None => pool
                .discovery
                .next_in_turn(now, &informed_servers(pool), discover.interval),
        };
        let Some((server, address)) =
            server.and_then(|server| address_of(pool, &server).map(|address| (server, address)))
        else {
            continue;
        };
        if Arc::make_mut(pool)
            .discovery
            .start_if_due(now, (&server, address), discover.interval)
        {
            let pool = name.clone();
            actions.push(Action::ListMembers { pool, server });
        }
    }
}

/// The new members of pools, until they are taken for the next configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberLists(Vec<Discovered>);

impl MemberLists {
    /// Removes and returns the new lists, the oldest first.
    pub fn take(&mut self) -> Vec<Discovered> {
        std::mem::take(&mut self.0)
    }

    /// Handles a list of members.
    pub fn record(
        &mut self,
        now: Instant,
        config: &Config,
        pool: &mut Pool,
        server: &ServerName,
        report: Result<MemberList, String>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Some(address) = address_of(pool, server) {
            pool.discovery.record_end(now, address, report.is_ok());
        }
        let is_leader = match pool.leader() {
            Some((leader, _)) if leader.server.name == *server => true,
            None if informed_servers(pool).contains(&server) => !pool.has_roles(),
            Some(_) | None => return actions,
        };
        // During an election, many systems have no list. That is not worth a report.
        if report.is_err() && !is_leader && pool.discovery.has_list() {
            return actions;
        }
        let list = report.map(|mut list| {
            for member in std::mem::take(&mut list.members) {
                let checked = config.check_members(&pool.name, std::slice::from_ref(&member));
                let member = list.usable(checked.map(|()| member));
                list.members.extend(member);
            }
            list
        });
        let problem = match &list {
            Ok(list) => list
                .skipped
                .as_ref()
                .map(|why| format!("one is left out, because {why}")),
            Err(why) => Some(why.clone()),
        };
        if pool
            .discovery
            .record_answer(now, list.is_ok().then_some(server), problem.clone())
        {
            let source = ProblemSource::MemberList(pool.name.clone());
            actions.push(Action::Notice(Notice::Problem { source, problem }));
        }
        let (Ok(list), Some(discover)) = (list, &config.pools[&pool.name].discover) else {
            return actions;
        };
        let is_search = discover.regex.is_some();
        if !is_leader || list.skipped.is_some() || list.members.is_empty() && !is_search {
            self.add_members(config, pool, list.members);
            return actions;
        }
        let listed = list.members.iter().map(|member| member.address);
        pool.discovery
            .set_list((!is_search).then(|| listed.collect()));
        let keeps_missing = discover.members == ListedMembers::Running;
        let kept = pool
            .members
            .iter()
            .filter(|member| match member.server.origin {
                Origin::Discovered => keeps_missing && may_return(member, now),
                // A search does not even find the server that answers it.
                Origin::Configured | Origin::Unlisted => is_search,
            });
        let members = join(list.members, kept.map(|member| (&member.server).into()));
        self.set_members(pool, members);
        actions
    }

    /// Adds the `members` that a pool lacks.
    pub fn add_members(&mut self, config: &Config, pool: &Pool, mut members: Vec<Member>) {
        members.retain(|member| {
            config
                .check_members(&pool.name, std::slice::from_ref(member))
                .is_ok()
        });
        // Only the leader can take a removed server back: a reused host lists itself, too.
        if !pool.is_working() {
            let is_unlisted = |index: usize| pool.members[index].server.origin == Origin::Unlisted;
            members.retain(|member| !pool.index_at(member.address).is_some_and(is_unlisted));
        }
        // A member that is DOWN may have another address now, and may lead there.
        let up = listed(pool).filter(|member| {
            pool.index_of(&member.name)
                .is_some_and(|index| pool.members[index].phase.is_up())
        });
        let members = join(join(up.collect(), members), listed(pool));
        self.set_members(pool, members);
    }

    /// Removes the discovered servers of a cluster from which the pool's names have moved away.
    pub fn remove_servers_left_behind(&mut self, pool: &Pool) {
        let members = &pool.members;
        if members.iter().any(|member| member.is_left_behind) {
            let kept = members.iter().filter(|member| !member.is_left_behind);
            let kept = kept.map(|member| (&member.server).into()).collect();
            self.0.push(Discovered::Members(pool.name.clone(), kept));
        }
    }

    /// Adds the primary that the Sentinels name, and removes former ones that have not returned.
    pub fn add_named_server(&mut self, now: Instant, config: &Config, pool: &Pool) {
        let Some(settings) = config.pools.get(&pool.name) else {
            return;
        };
        let named = pool
            .leadership
            .vote
            .as_ref()
            .filter(|_| settings.kubernetes.is_none());
        let Some(address) = named.map(|named| named.address) else {
            return;
        };
        let named = [Member {
            name: Member::name_for(address),
            address,
            check_address: SocketAddr::new(
                address.ip(),
                settings.check.port.unwrap_or(address.port()),
            ),
            host: None,
        }];
        let stays = |member: &&PoolMember| {
            member.server.origin != Origin::Discovered
                || member.server.address == address
                || may_return(member, now) && !pool.is_only_address(member)
        };
        if pool.index_at(address).is_some() && pool.members.iter().all(|member| stays(&member)) {
            return;
        }
        // The loopback address of a Sentinel on another host is not that of this host.
        let is_local = pool
            .members
            .iter()
            .all(|member| member.server.address.ip().is_loopback());
        if config.check_members(&pool.name, &named).is_ok()
            && (is_local || !address.ip().is_loopback())
        {
            let kept = pool
                .members
                .iter()
                .filter(stays)
                .map(|member| (&member.server).into());
            self.set_members(pool, join(kept.collect(), named));
        }
    }

    fn set_members(&mut self, pool: &Pool, members: Vec<Member>) {
        // The configuration file or an operator may override the settings of a listed server. Then
        // every list differs from the pool. This is harmless, because a known list is ignored.
        let current: BTreeSet<_> = listed(pool).map(|member| member.addresses()).collect();
        if current != members.iter().map(Member::addresses).collect() {
            self.0.push(Discovered::Members(pool.name.clone(), members));
        }
    }
}

fn address_of(pool: &Pool, server: &ServerName) -> Option<SocketAddr> {
    Some(pool.members[pool.index_of(server)?].server.address)
}

fn may_return(member: &PoolMember, now: Instant) -> bool {
    member.verdict.reason != Reason::Foreign
        && (member.phase.is_up()
            || member.server.admin != AdminState::Ready
            || now < member.state_since + MISSING_TIME)
}

/// Returns the servers that are asked while the pool has no leader: those with a role, even if their
/// claim is refused. Until there has been a list, any server that answers is asked, because it may be
/// the only one that is configured.
fn informed_servers(pool: &Pool) -> Vec<&ServerName> {
    let informed = pool.members.iter().filter(|member| {
        let is_informed = match member.present_role().filter(|_| pool.has_roles()) {
            Some(report) => report.role != Role::Unknown || !pool.discovery.has_list(),
            None => member.has_passed(),
        };
        let cluster = member
            .answer
            .as_ref()
            .and_then(|answer| answer.identity.cluster.as_ref());
        // A server without a role has no verdict about its cluster.
        let is_ours = match (&pool.record.cluster, cluster) {
            (_, None) => true,
            (Some(ours), Some(own)) => ours == own || member.role() != Role::Unknown,
            (None, Some(_)) => !pool.is_starting(),
        };
        is_informed && is_ours && member.verdict.usability == Usability::Up
    });
    informed.map(|member| &member.server.name).collect()
}

/// Returns the servers of the pool, without those that the cluster no longer lists.
fn listed(pool: &Pool) -> impl Iterator<Item = Member> {
    let servers = pool.members.iter().map(|member| &member.server);
    servers
        .filter(|server| server.origin != Origin::Unlisted)
        .map(Member::from)
}

/// Returns `members`, and those of `others` that have another name and address.
fn join(mut members: Vec<Member>, others: impl IntoIterator<Item = Member>) -> Vec<Member> {
    for other in others {
        let is_new = !members
            .iter()
            .any(|member| member.address == other.address || member.name == other.name);
        if is_new && members.len() < MEMBERS_MAX {
            members.push(other);
        }
    }
    members
}
