//! Checks what a balancer does apart from serving: it neither overloads a server, nor forgets one.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Subject, Symptom};
use crate::servers::{Host, Power, System};
use crate::{Time, seconds};

/// Patroni has five threads for its API. A check and `failsafe_mode` each need one.
const THREADS: usize = 3;
/// Patroni's `retry_timeout`: a request waits this long for the consensus store, even if its client
/// has given up.
const STORE_TIMEOUT: Duration = seconds(10);

#[derive(Clone, Default)]
pub(super) struct Conduct {
    /// The requests of this agent that occupy a thread of their server, with their end.
    unanswered: Vec<(Host, Time)>,
    /// The members in the pool that have last run with this identity.
    members: BTreeSet<(Host, u64)>,
}

impl Conduct {
    /// Returns the failure of this tick, if there is one.
    pub(super) fn check(&mut self, subject: Subject<'_>) -> Option<(Symptom, String)> {
        if subject.view.started == subject.servers.now {
            *self = Self::default();
        }
        let overloaded = self.find_overloaded(subject);
        let overload = overloaded.map(|host| {
            (
                Symptom::Overload,
                format!("occupies the threads of n{host}"),
            )
        });
        let lost = self.find_lost(subject);
        overload.or(lost.map(|host| (Symptom::LostMember, format!("forgets the member n{host}"))))
    }

    fn find_overloaded(&mut self, Subject { servers, view, .. }: Subject<'_>) -> Option<Host> {
        let end_of_request = |host: Host| match servers.listed_members(host) {
            Some(_) => servers.nodes[host].busy_until,
            None => servers.now + STORE_TIMEOUT,
        };
        let requests = view.list_requests.iter().copied();
        self.unanswered
            .extend(requests.clone().map(|host| (host, end_of_request(host))));
        self.unanswered.retain(|&(host, end)| {
            servers.now < end.min(end_of_request(host)) && view.reaches(servers, host)
        });
        let count = |host| {
            self.unanswered
                .iter()
                .filter(|request| request.0 == host)
                .count()
        };
        requests.into_iter().find(|&host| count(host) > THREADS)
    }

    /// Only Patroni stops listing a member that is down.
    fn find_lost(&mut self, Subject { servers, view, .. }: Subject<'_>) -> Option<Host> {
        if servers.system != System::Patroni {
            return None;
        }
        let targets = view.targets.iter().flatten().flatten();
        let confirmed = |host| view.evidence.iter().find(|answer| answer.word.host == host);
        self.members
            .extend(targets.filter_map(|&host| Some((host, confirmed(host)?.word.identity))));
        self.members.retain(|&(host, identity)| {
            servers.cluster().members.contains(&host)
                && servers.word(servers.cluster().leader).identity == identity
                && view.file_since + super::NOTICE_TIME < servers.now
        });
        let gone = self
            .members
            .extract_if(.., |(host, _)| !view.pool.contains(host));
        gone.map(|(host, _)| host)
            .find(|&host| servers.nodes[host].power != Power::Running)
    }
}
