//! The circumstances of a failure, by which it is assigned to a known fault. They never decide
//! whether there is a failure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checker, Service, Subject, View};
use crate::servers::{Host, Power, Role, Servers};
use crate::{Time, seconds};

/// How long a state of a server counts after its end.
const RECENT: Duration = seconds(3);

/// "The server" is the one that the failure concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Circumstance {
    /// The pool still has servers, or the term, of the cluster in an earlier file.
    OldCluster,
    /// The agent has heard from a host that another cluster reuses.
    ReusedHost,
    /// The server was discovered, and has then been written into the file.
    Renamed,
    /// The agent has heard a higher term than the leader's, from a diverged replica.
    HigherTermOfReplica,
    /// The agent has heard a higher term than the leader's, before the terms started again.
    HigherTermBeforeRestore,
    /// Only an earlier agent of this balancer knows that the server is deposed.
    KnownToEarlierAgent,
    /// Only another balancer knows that the server is deposed.
    KnownToPeer,
    /// The server is in the file, but is not checked.
    ForgottenServer,
    /// The leader is neither in the file nor checked.
    UnknownLeader,
    /// The balancer cannot reach the server.
    Unreachable,
    /// The balancer cannot reach the server to which another balancer writes.
    PeersServerUnreachable,
    /// A replica in the pool accepts writes.
    WritableReplica,
    /// A server in the pool has its own history.
    DivergedServer,
    /// The consensus store or the Sentinels are away, or do not reach the leader.
    NoStore,
    Busy,
    Lagging,
    Donor,
    /// The server has no leader.
    Leaderless,
}

/// When each server was last in a state.
#[derive(Default)]
pub(super) struct History(BTreeMap<(Host, Circumstance), Time>);

impl History {
    pub(super) fn record(&mut self, servers: &Servers, views: &[&View]) {
        for &host in &servers.cluster().members {
            let (node, word) = (&servers.nodes[host], servers.word(host));
            let states = [
                (Circumstance::Busy, servers.now < node.busy_until),
                (Circumstance::Lagging, word.is_lagging),
                (Circumstance::Donor, word.is_donor),
                (Circumstance::Leaderless, word.upstream.is_none()),
                (
                    Circumstance::WritableReplica,
                    word.role == Role::Replica && word.is_writable,
                ),
                (Circumstance::DivergedServer, node.has_diverged),
                (
                    Circumstance::Renamed,
                    !views.iter().all(|view| view.file.contains(&host)) && servers.now > Time::ZERO,
                ),
            ];
            for (state, holds) in states {
                if holds && (node.power == Power::Running || state == Circumstance::Renamed) {
                    self.0.insert((host, state), servers.now);
                }
            }
        }
    }
}

impl Checker {
    pub(super) fn circumstances(&self, subject: Subject<'_>, host: Host) -> Vec<Circumstance> {
        use Circumstance::*;

        let Subject {
            servers,
            views,
            index,
            view,
        } = subject;
        let (record, cluster) = (&self.records[index], servers.cluster());
        let last_time = |host, state| self.history.0.get(&(host, state)).copied();
        let was = |host, state| last_time(host, state).is_some_and(|at| servers.now <= at + RECENT);
        let any_was = |state| view.pool.iter().any(|&host| was(host, state));
        let is_reused = |cluster: usize| servers.clusters[cluster].members.len() == 1;
        let highest_terms = &record.agent_knowledge.highest_terms;
        let clusters = view.pool.iter().map(|&host| servers.nodes[host].cluster);
        let high_terms = highest_terms
            .values()
            .filter(|heard| heard.term >= cluster.term);
        let mut clusters = clusters.chain(high_terms.map(|heard| heard.cluster));
        let higher = highest_terms.get(&servers.wanted).filter(|heard| {
            let is_of_earlier_leader = (1..cluster.election).contains(&heard.election);
            heard.term > cluster.term || heard.term == cluster.term && is_of_earlier_leader
        });
        let is_known = record.knowledge.proves_deposed(servers, host);
        let is_known_anywhere = self
            .records
            .iter()
            .any(|other| other.knowledge.proves_deposed(servers, host));
        let (is_in_file, is_checked) = (view.file.contains(&host), view.pool.contains(&host));
        let mut writers = views.iter().flat_map(|view| view.targets(Service::Write));
        let all = [
            (ReusedHost, clusters.clone().any(is_reused)),
            (
                OldCluster,
                clusters.any(|other| other != servers.wanted && !is_reused(other)),
            ),
            (Renamed, is_in_file && was(host, Renamed)),
            (
                HigherTermOfReplica,
                higher.is_some_and(|term| term.has_diverged),
            ),
            (
                HigherTermBeforeRestore,
                higher.is_some_and(|term| !term.has_diverged),
            ),
            (
                KnownToEarlierAgent,
                is_known && !record.agent_knowledge.proves_deposed(servers, host),
            ),
            (KnownToPeer, is_known_anywhere && !is_known),
            (ForgottenServer, is_in_file && !is_checked),
            (
                UnknownLeader,
                !view.file.contains(&cluster.leader) && !view.pool.contains(&cluster.leader),
            ),
            (Unreachable, view.blocked.contains(&host)),
            (
                PeersServerUnreachable,
                writers.any(|writer| view.blocked.contains(writer)),
            ),
            (WritableReplica, any_was(WritableReplica)),
            (DivergedServer, any_was(DivergedServer)),
            (
                NoStore,
                cluster.lacks_store || servers.nodes[cluster.leader].is_isolated,
            ),
        ];
        let states = [Busy, Lagging, Donor, Leaderless].map(|state| (state, was(host, state)));
        all.into_iter()
            .chain(states)
            .filter_map(|(circumstance, holds)| holds.then_some(circumstance))
            .collect()
    }
}
