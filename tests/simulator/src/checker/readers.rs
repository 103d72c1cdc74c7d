//! Checks that idle readers leave a server that no longer suits them, but only after a grace time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::faults::is_unfit;
use super::{PATIENCE, Service, Subject, Work};
use crate::servers::{Host, Role, Servers, System};
use crate::{Time, seconds};

/// Readers stay at least this long while another server gets the new ones.
const GRACE: Duration = seconds(20);
/// The same for the sessions that a server over its limit of lag calls idle, if they move to a replica.
const LAG_TIME: Duration = seconds(5);

/// The open connections for reads to one server.
#[derive(Clone, Copy)]
struct Connections {
    last_opened: Time,
    /// Since when only other servers get new connections.
    replaced_since: Option<Time>,
    /// When the server last was the leader, lagged, or was a backup server.
    last_unsuited: Option<Time>,
    /// When the server last lagged, if it reports its sessions, and a replica got the new ones.
    last_lag: Option<Time>,
    /// Since when a running agent has had a reason to move them.
    due_since: Option<Time>,
}

#[derive(Clone, Default)]
pub(super) struct Readers(BTreeMap<Host, Connections>);

impl Readers {
    /// Returns true if the balancer may close the idle sessions for reads with this server.
    pub(super) fn may_move(&self, host: Host, now: Time) -> bool {
        self.0.get(&host).is_some_and(|open| {
            // The balancer notices late that the server has recovered.
            let lags = open.last_lag.is_some_and(|at| now < at + PATIENCE);
            let grace = if lags { LAG_TIME } else { GRACE };
            open.last_unsuited.is_some_and(|at| now < at + PATIENCE)
                && open.replaced_since.is_some_and(|at| now >= at + grace)
        })
    }

    /// Records a tick. Returns a server that has kept its readers for too long.
    pub(super) fn advance(&mut self, Subject { servers, view, .. }: Subject<'_>) -> Option<Host> {
        let (now, targets) = (servers.now, view.targets(Service::Read));
        self.0.retain(|&host, open| {
            view.targets.is_some()
                && servers.nodes[host].started <= open.last_opened
                && !view.resets.contains(&(Service::Read, host))
        });
        let fresh = Connections {
            last_opened: now,
            replaced_since: None,
            last_unsuited: None,
            last_lag: None,
            due_since: None,
        };
        self.0.extend(targets.iter().map(|&host| (host, fresh)));
        let is_good = |&host: &Host| {
            let upstream = servers.word(host).upstream;
            !is_unsuited(servers, host)
                && view.is_right(servers, Service::Read, host)
                && upstream.is_some_and(|leader| servers.is_true_leader(leader))
        };
        let can_move = view.running_since.is_some() && targets.iter().any(is_good);
        let is_current_replica = |&host: &Host| !is_unsuited(servers, host);
        let has_replica = targets.iter().any(is_current_replica);
        let mut stranded = None;
        for (&host, open) in &mut self.0 {
            let is_replaced = !targets.is_empty() && !targets.contains(&host);
            let is_unsuited = is_unsuited(servers, host);
            let may_move = is_unsuited || servers.nodes[host].is_backup;
            // The time starts again if a server leaves the file, and its cluster brings it back.
            let has_left = now < view.file_since + PATIENCE && !view.file.contains(&host);
            let is_due = is_replaced
                && !has_left
                && (is_unsuited && servers.lists_sessions || is_unfit(servers, host))
                && can_move
                && view.hears(servers, host)
                && !view.disabled.contains(&host);
            open.replaced_since = open.replaced_since.or(Some(now)).filter(|_| is_replaced);
            open.last_unsuited = may_move.then_some(now).or(open.last_unsuited);
            let lags = is_unsuited && servers.lists_sessions && servers.word(host).is_lagging;
            open.last_lag = (lags && has_replica).then_some(now).or(open.last_lag);
            let is_closed = view.closes.contains(&(Service::Read, host, Work::Idle));
            open.due_since = open
                .due_since
                .or(Some(now))
                .filter(|_| is_due && !is_closed);
            if open.due_since.is_some_and(|at| now > at + GRACE + PATIENCE) {
                stranded = Some(host);
            }
        }
        stranded
    }
}

/// Returns true if readers are better off on a current replica. All nodes of Galera are equal.
fn is_unsuited(servers: &Servers, host: Host) -> bool {
    let limits_lag = matches!(servers.system, System::Patroni | System::Postgresql);
    servers.system != System::Galera
        && (servers.nodes[host].role == Role::Leader || limits_lag && servers.word(host).is_lagging)
}
