//! Requests for a cluster's list of members, and their results.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_config::ServerName;

/// A request that has failed after this time may still occupy a thread of its server. Patroni has
/// five, and needs one for `failsafe_mode` just when its list hangs.
const SLOW_TIME: Duration = Duration::from_secs(1);
/// The time until that server is asked again, also if a request has had no result.
const PAUSE: Duration = Duration::from_secs(30);
/// Reloads end a pause. Even so, a server gets no more unanswered requests than this in
/// [`THREAD_TIME`].
const UNANSWERED_MAX: usize = 3;
/// How long a request occupies a thread: the default of Patroni's `retry_timeout`.
const THREAD_TIME: Duration = Duration::from_secs(10);

/// State of the member list requests of one pool.
#[derive(Clone, Debug, Default)]
pub struct Discovery {
    /// The server that was asked last, and when.
    last_request: Option<(ServerName, Instant)>,
    /// The server that last returned a valid list, and when.
    last_list: Option<(ServerName, Instant)>,
    /// The members in the last complete list of a leader.
    listed: Option<BTreeSet<SocketAddr>>,
    /// Why the last answer is not used.
    error: Option<String>,
    /// The requests that have returned no list, and may have occupied a thread.
    unanswered: Vec<Request>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    server: SocketAddr,
    start: Instant,
    /// False if a reload may have canceled it, or the leader or a claim has changed since.
    pauses: bool,
}

impl Discovery {
    /// Returns true if `leader` should be asked now, and then records the request. A new leader is
    /// asked at once.
    pub fn start_if_due(
        &mut self,
        now: Instant,
        (leader, address): (&ServerName, SocketAddr),
        interval: Duration,
    ) -> bool {
        let is_too_early = self.last_request.as_ref().is_some_and(|(last_server, at)| {
            last_server == leader && now.saturating_duration_since(*at) < interval
        });
        if is_too_early {
            return false;
        }
        self.last_request = Some((leader.clone(), now));
        // Without any list, the pool may lack its leader.
        let pause = if self.has_list() { PAUSE } else { THREAD_TIME };
        self.unanswered.retain(|request| {
            now <= request.start + if request.pauses { pause } else { THREAD_TIME }
        });
        let mut own = self
            .unanswered
            .iter()
            .filter(|request| request.server == address);
        let is_free = own.clone().count() < UNANSWERED_MAX && own.all(|request| !request.pauses);
        self.unanswered.extend(is_free.then_some(Request {
            server: address,
            start: now,
            pauses: true,
        }));
        is_free
    }

    /// Records that a request has a result. A failure may be that of any unanswered request, so it
    /// only counts as quick if all of them are young.
    pub fn record_end(&mut self, now: Instant, server: SocketAddr, has_list: bool) {
        let is_slow =
            |request: &Request| request.server == server && now >= request.start + SLOW_TIME;
        if has_list || !self.unanswered.iter().any(is_slow) {
            self.unanswered.retain(|request| request.server != server);
        }
    }

    /// Ends all pauses, because the servers, their claims or their leader have changed.
    pub fn resume(&mut self) {
        for request in &mut self.unanswered {
            request.pauses = false;
        }
    }

    /// Returns the one of `servers` that follows the last one that was asked, if `interval` has
    /// passed.
    pub fn next_in_turn(
        &self,
        now: Instant,
        servers: &[&ServerName],
        interval: Duration,
    ) -> Option<ServerName> {
        let start = match &self.last_request {
            Some((_, at)) if now.saturating_duration_since(*at) < interval => return None,
            Some((last, _)) => servers
                .iter()
                .position(|server| *server == last)
                .map_or(0, |index| index + 1),
            None => 0,
        };
        servers.get(start).or(servers.first()).copied().cloned()
    }

    pub fn set_list(&mut self, listed: Option<BTreeSet<SocketAddr>>) {
        self.listed = listed;
    }

    /// Returns false if the last complete list of a leader lacks this server.
    pub fn lists(&self, server: SocketAddr) -> bool {
        self.listed
            .as_ref()
            .is_none_or(|listed| listed.contains(&server))
    }

    /// Returns true if a server has returned a valid list.
    pub const fn has_list(&self) -> bool {
        self.last_list.is_some()
    }

    /// Stores the result of a request. Returns true if its error differs from the previous one.
    pub fn record_answer(
        &mut self,
        now: Instant,
        lister: Option<&ServerName>,
        error: Option<String>,
    ) -> bool {
        if let Some(server) = lister {
            self.last_list = Some((server.clone(), now));
        }
        let is_changed = self.error != error;
        self.error = error;
        is_changed
    }

    /// Returns the error of the last request.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Describes the source and age of the list, or the error, for `lb status`.
    pub fn describe(&self, now: Instant) -> String {
        let listed = self.last_list.as_ref().map(|(server, at)| {
            let ago = now.saturating_duration_since(*at);
            format!("listed by {server} {ago:.1?} ago")
        });
        match (&self.error, listed) {
            (None, None) => "not listed yet".to_owned(),
            (None, Some(listed)) => listed,
            (Some(error), None) => error.clone(),
            (Some(error), Some(listed)) => format!("{listed}; the last request failed: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_asked_once_an_interval_and_a_new_one_at_once() {
        let second = Duration::from_secs(1);
        let start = Instant::now();
        let mut discovery = Discovery::default();
        let mut starts = |ms: u64, leader: &str| {
            let now = start + Duration::from_millis(ms);
            let address = SocketAddr::from(([10, 0, 0, 1], 5432));
            discovery.record_end(now, address, true);
            discovery.start_if_due(now, (&leader.into(), address), second)
        };
        assert!(starts(0, "n1"));
        assert!(!starts(900, "n1"));
        assert!(starts(1000, "n1"));
        assert!(starts(1100, "n2"));
        assert!(!starts(2000, "n2"));
        assert!(starts(2100, "n2"));
    }
}
