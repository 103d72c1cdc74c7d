//! Selects the servers that a service may use, by their health and role.

use std::net::SocketAddr;

use lb_config::Route;

use crate::event::Role;
pub(crate) use crate::verdict::Usability;

/// What the selection needs to know about a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteCandidate {
    /// Address for connections.
    pub server: SocketAddr,
    /// State according to its checks, its agent check and the operator.
    pub usability: Usability,
    /// Role according to the leader decision. At most one server is the leader.
    pub role: Role,
    /// True if its data is too old for reads, or has another history.
    pub is_outdated: bool,
    /// True if it is only used if there is no other server, for example because its circuit is open.
    /// As the leader, it still gets writes, because no other server accepts them.
    pub is_last_choice: bool,
    /// True for a backup server. It is only used if no regular server is available, but it is
    /// preferred to servers with an open circuit.
    pub backup: bool,
    /// True if it may take no new client now, although it has not failed `fall` checks.
    pub rejects_clients: bool,
    /// True if it was the leader, and there is no proof yet that it has lost this role.
    pub suspect_leader: bool,
    /// True for a suspect leader that only rejects writes. It has the newest data, so it is the last
    /// resort for reads, even if it is DOWN.
    pub is_read_only_leader: bool,
    /// True if its cluster may be electing a leader. A write that it forwards would fail then, and is
    /// better kept in the queue.
    pub awaits_election: bool,
}

/// Priority of a server, independent of its role.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    Regular,
    Backup,
    LastChoice,
}

impl RouteCandidate {
    const fn priority(&self) -> Priority {
        match (self.is_last_choice, self.backup) {
            (true, _) => Priority::LastChoice,
            (false, true) => Priority::Backup,
            (false, false) => Priority::Regular,
        }
    }
}

/// Returns the servers that the route may use.
pub fn select_servers(route: Route, candidates: &[RouteCandidate]) -> Vec<SocketAddr> {
    let up_servers = |accepts: &dyn Fn(&RouteCandidate) -> bool| -> Vec<SocketAddr> {
        let usable = candidates
            .iter()
            .filter(|candidate| candidate.usability == Usability::Up && accepts(candidate));
        usable.map(|candidate| candidate.server).collect()
    };
    let leader = || up_servers(&|candidate| candidate.role == Role::Leader);
    let regular_leader =
        || up_servers(&|candidate| candidate.role == Role::Leader && !candidate.backup);
    let replicas = |priority| {
        up_servers(&|candidate| {
            candidate.role == Role::Replica
                && !candidate.is_outdated
                && candidate.priority() == priority
        })
    };
    let any = |priority| {
        up_servers(&|candidate| !candidate.is_outdated && candidate.priority() == priority)
    };
    let read_only_leader = candidates.iter().filter(|it| it.is_read_only_leader);
    use Priority::{Backup, LastChoice, Regular};
    match route {
        Route::Leader => leader(),
        Route::LeaderFirst if candidates.iter().any(|candidate| candidate.awaits_election) => {
            leader()
        }
        Route::LeaderFirst => {
            first_non_empty([leader(), select_servers(Route::Replicas, candidates)])
        }
        Route::Replicas => first_non_empty([Regular, Backup, LastChoice].map(replicas)),
        Route::ReplicasFirst => first_non_empty([
            replicas(Regular),
            regular_leader(),
            replicas(Backup),
            leader(),
            replicas(LastChoice),
            read_only_leader.map(|it| it.server).collect(),
        ]),
        Route::Any => first_non_empty([Regular, Backup, LastChoice].map(any)),
    }
}

/// Returns the servers for new connections: those of [`select_servers`], but without servers that
/// reject clients if there are others. With `route = "any"`, backup servers do not take over before
/// a server is DOWN, because its open connections continue, and two servers could get writes.
pub fn select_accepting_servers(route: Route, candidates: &[RouteCandidate]) -> Vec<SocketAddr> {
    let selected = select_servers(route, candidates);
    let mut accepting = candidates.to_vec();
    accepting.retain(|candidate| {
        let is_spare =
            route == Route::Any && candidate.backup && !selected.contains(&candidate.server);
        let has_writes = route == Route::LeaderFirst && candidate.role == Role::Leader;
        has_writes || !candidate.rejects_clients && !is_spare
    });
    first_non_empty([select_servers(route, &accepting), selected])
}

/// Returns the server for a service that uses one server at a time: the first one that the route
/// may use. `current` is the server in use. If `failback` is off, `current` stays in use as long as
/// it is usable. If `failback` is on, `current` stays in use until the server that would replace it
/// has finished its first check.
pub fn select_first_server(
    route: Route,
    candidates: &[RouteCandidate],
    current: Option<SocketAddr>,
    failback: bool,
) -> Option<SocketAddr> {
    let can_stay = |candidate: &&RouteCandidate| {
        Some(candidate.server) == current
            && !candidate.is_last_choice
            && !select_servers(route, &[**candidate]).is_empty()
    };
    let serving = candidates
        .iter()
        .find(can_stay)
        .map(|candidate| candidate.server);
    if serving.is_some() && !failback {
        return serving;
    }
    let expected = candidates
        .iter()
        .map(|candidate| match candidate.usability {
            Usability::Unchecked => RouteCandidate {
                usability: Usability::Up,
                ..*candidate
            },
            // Such a server keeps the writes, but does not take them from another server.
            _ if candidate.rejects_clients
                && current.is_some_and(|server| server != candidate.server) =>
            {
                RouteCandidate {
                    is_last_choice: true,
                    ..*candidate
                }
            }
            _ => *candidate,
        });
    let expected = select_servers(route, &expected.collect::<Vec<_>>());
    let first = candidates
        .iter()
        .find(|candidate| Some(&candidate.server) == expected.first())?;
    match first.usability {
        Usability::Unchecked => serving,
        _ => Some(first.server),
    }
}

fn first_non_empty<const N: usize>(lists: [Vec<SocketAddr>; N]) -> Vec<SocketAddr> {
    let mut lists = lists.into_iter();
    lists.find(|list| !list.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, number], 8081))
    }

    fn candidate(number: u8, usability: Usability, role: Role) -> RouteCandidate {
        RouteCandidate {
            server: server(number),
            usability,
            role,
            is_outdated: false,
            is_last_choice: false,
            backup: false,
            rejects_clients: false,
            suspect_leader: false,
            is_read_only_leader: false,
            awaits_election: false,
        }
    }

    fn lagging(candidate: RouteCandidate) -> RouteCandidate {
        RouteCandidate {
            is_outdated: true,
            ..candidate
        }
    }

    fn tripped(candidate: RouteCandidate) -> RouteCandidate {
        RouteCandidate {
            is_last_choice: true,
            ..candidate
        }
    }

    fn backup(candidate: RouteCandidate) -> RouteCandidate {
        let backup = true;
        RouteCandidate {
            backup,
            ..candidate
        }
    }

    #[test]
    fn one_server_at_a_time() {
        use Usability::{Down, Unchecked, Up};
        let candidate = |number, usability| candidate(number, usability, Role::Unknown);
        let all = [candidate(1, Up), candidate(2, Up), backup(candidate(3, Up))];
        let first_down = [
            candidate(1, Down),
            candidate(2, Up),
            backup(candidate(3, Up)),
        ];
        let only_backups = [
            candidate(1, Down),
            candidate(2, Down),
            backup(candidate(3, Up)),
            backup(candidate(4, Up)),
        ];
        let first_unchecked = [candidate(1, Unchecked), candidate(2, Up)];
        let last_unchecked = [candidate(1, Up), candidate(2, Unchecked)];
        let first_tripped = [tripped(candidate(1, Up)), candidate(2, Up)];
        let all_down = [candidate(1, Down), candidate(2, Down)];
        /// Candidates, current server, `failback` and expected server.
        type Case<'a> = (&'a [RouteCandidate], Option<u8>, bool, Option<u8>);
        let table: &[Case<'_>] = &[
            (&all, None, true, Some(1)),
            (&all, None, false, Some(1)),
            (&all, Some(2), true, Some(1)),
            (&all, Some(2), false, Some(2)),
            (&all, Some(3), false, Some(3)),
            (&all, Some(9), false, Some(1)),
            (&first_down, Some(1), false, Some(2)),
            (&first_down, Some(1), true, Some(2)),
            (&only_backups, Some(2), true, Some(3)),
            (&only_backups, Some(4), false, Some(4)),
            (&first_unchecked, None, true, None),
            (&first_unchecked, None, false, None),
            (&first_unchecked, Some(2), true, Some(2)),
            (&last_unchecked, None, true, Some(1)),
            (&first_tripped, Some(1), false, Some(2)),
            (&all_down, Some(1), false, None),
        ];
        for &(candidates, serving, failback, expected) in table {
            let found = select_first_server(Route::Any, candidates, serving.map(server), failback);
            let description = format!("{candidates:?} {serving:?} {failback}");
            assert_eq!(found, expected.map(server), "{description}");
        }
    }

    /// All routes with all kinds of servers.
    #[test]
    fn routes() {
        let all = [
            candidate(1, Usability::Up, Role::Leader),
            candidate(2, Usability::Up, Role::Replica),
            candidate(3, Usability::Down, Role::Replica),
            candidate(4, Usability::Up, Role::Unknown),
            candidate(5, Usability::Unchecked, Role::Replica),
            candidate(6, Usability::Up, Role::Replica),
            candidate(7, Usability::Draining, Role::Replica),
            candidate(8, Usability::NoWeight, Role::Replica),
        ];
        let no_replica = [all[0], all[2], all[3], all[4]];
        let none_usable = [all[2], all[4], all[6], all[7]];
        let draining = [candidate(1, Usability::Draining, Role::Leader)];
        let one_lags = [all[0], lagging(all[1]), all[5]];
        let all_lag = [all[0], lagging(all[1]), lagging(all[5])];
        let one_trips = [all[0], tripped(all[1]), all[5]];
        let all_trip = [tripped(all[0]), tripped(all[1]), tripped(all[5])];
        let replicas_trip = [all[2], tripped(all[1]), tripped(all[5])];
        let with_backup = [all[0], all[1], backup(all[5])];
        let only_backup = [all[0], all[2], backup(all[5])];
        let tripped_backup = [all[2], tripped(all[1]), tripped(backup(all[5]))];
        let untripped_backup = [all[2], tripped(all[1]), backup(all[5])];
        let backup_leads = [backup(all[0]), all[2], backup(all[5])];
        let table: &[(Route, &[RouteCandidate], &[u8])] = &[
            (Route::Leader, &all, &[1]),
            (Route::Leader, &no_replica, &[1]),
            (Route::Leader, &none_usable, &[]),
            (Route::Replicas, &all, &[2, 6]),
            (Route::Replicas, &no_replica, &[]),
            (Route::Replicas, &none_usable, &[]),
            (Route::ReplicasFirst, &all, &[2, 6]),
            (Route::ReplicasFirst, &no_replica, &[1]),
            (Route::ReplicasFirst, &none_usable, &[]),
            (Route::Any, &all, &[1, 2, 4, 6]),
            (Route::Any, &no_replica, &[1, 4]),
            (Route::Any, &none_usable, &[]),
            (Route::Leader, &draining, &[]),
            (Route::Replicas, &one_lags, &[6]),
            (Route::Replicas, &all_lag, &[]),
            (Route::ReplicasFirst, &one_lags, &[6]),
            (Route::ReplicasFirst, &all_lag, &[1]),
            (Route::Any, &one_lags, &[1, 6]),
            (Route::Any, &all_lag, &[1]),
            (Route::Leader, &all_trip, &[1]),
            (Route::Replicas, &one_trips, &[6]),
            (Route::Replicas, &all_trip, &[2, 6]),
            (Route::ReplicasFirst, &one_trips, &[6]),
            (Route::ReplicasFirst, &all_trip, &[1]),
            (Route::ReplicasFirst, &replicas_trip, &[2, 6]),
            (Route::Any, &one_trips, &[1, 6]),
            (Route::Any, &all_trip, &[1, 2, 6]),
            (Route::Leader, &with_backup, &[1]),
            (Route::Leader, &backup_leads, &[1]),
            (Route::Replicas, &with_backup, &[2]),
            (Route::Replicas, &only_backup, &[6]),
            (Route::Replicas, &tripped_backup, &[2, 6]),
            (Route::Replicas, &untripped_backup, &[6]),
            (Route::ReplicasFirst, &with_backup, &[2]),
            (Route::ReplicasFirst, &only_backup, &[1]),
            (Route::ReplicasFirst, &backup_leads, &[6]),
            (Route::ReplicasFirst, &backup_leads[..2], &[1]),
            (Route::Any, &with_backup, &[1, 2]),
            (Route::Any, &only_backup, &[1]),
            (Route::Any, &only_backup[1..], &[6]),
            (Route::Any, &untripped_backup, &[6]),
        ];
        for (route, candidates, expected) in table {
            let expected: Vec<_> = expected.iter().copied().map(server).collect();
            assert_eq!(
                select_servers(*route, candidates),
                expected,
                "{route} of {candidates:?}"
            );
        }
    }
}
