//! Follows how long each server has failed its checks: rows 2, 3, 4 and 6 of the table of open
//! connections.

use std::collections::BTreeMap;
use std::time::Duration;

use super::unchecked::must_stop_writes;
use super::{Service, Subject};
use crate::servers::{Host, Role, Servers, System, Word};
use crate::{Time, seconds};

/// A failure ends no session before this time.
const FAILURE_TIME: Duration = seconds(10);
/// The same for the silence of a Raft node.
const RAFT_SILENCE: Duration = seconds(2);

/// Since when each server has failed the checks of a balancer.
#[derive(Clone, Default)]
pub(super) struct Faults(BTreeMap<Host, Time>);

impl Faults {
    pub(super) fn advance(&mut self, Subject { servers, view, .. }: Subject<'_>) {
        let fails = |host| !view.hears(servers, host) || is_unfit(servers, host);
        self.0.retain(|&host, _| fails(host));
        for &host in view.pool.iter().filter(|&&host| fails(host)) {
            self.0.entry(host).or_insert(servers.now);
        }
    }

    /// Returns true if a fault of the server allows the end of its sessions.
    pub(super) fn may_end(&self, subject: Subject<'_>, service: Service, host: Host) -> bool {
        let Subject { servers, view, .. } = subject;
        let has_other_target = |service| view.targets(service).iter().any(|&it| it != host);
        // A balancer cannot compare the claim of a server that it does not reach.
        let claims = |&other: &Host| {
            view.hears(servers, other)
                && (servers.nodes[other].role == Role::Leader
                    || servers.cluster().partner == Some(other))
        };
        let seems_replaced = || {
            servers.system != System::Galera
                && !view.reaches(servers, host)
                && view.pool.iter().any(claims)
        };
        let since = servers.rejects_checks_since;
        if since.is_some() && view.reaches(servers, host) {
            return service == Service::Write && must_stop_writes(servers, since);
        }
        let refuses = servers.nodes[host].lacks_listener;
        let patience = match servers.system.is_raft() && !view.hears(servers, host) && !refuses {
            true => RAFT_SILENCE,
            false => FAILURE_TIME,
        };
        self.0.get(&host).is_some_and(|&since| {
            // A leader that has lost the writes is in row 1, even if it is silent.
            servers.nodes[host].role != Role::Replica
                && (has_other_target(Service::Write) || seems_replaced())
                || servers.now >= since + patience
                    && (refuses || is_unfit(servers, host) || has_other_target(service))
        })
    }
}

/// Returns true if the server says that it cannot serve.
pub(super) fn is_unfit(servers: &Servers, host: Host) -> bool {
    let node = &servers.nodes[host];
    let has_never_synced = |word: Word| word.upstream.is_none() && word.source.is_none();
    let lacks_primary = servers.system == System::Redis
        && node.role == Role::Replica
        && has_never_synced(servers.word(host));
    node.role == Role::None || node.is_paused || lacks_primary
}
