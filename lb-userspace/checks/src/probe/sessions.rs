//! Asks a server which of its sessions are idle.
//!
//! The question has a connection of its own, so that a long list delays no health check.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lb_config::{CheckKind, Origin, Pool, Regex, Server, SessionState, Snat};
use lb_engine::Outcome;
use lb_engine::sessions::{SessionAnswer, SessionList};
use lb_host::process::panics::catch_panic;
use serde_json::Value as Json;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::connect::SourcePorts;
use super::database::{Database, Response};
use super::peer::{Peer, PoolCredentials};

/// Room for about 50,000 sessions of Redis.
const ANSWER_MAX: usize = 16 << 20;
/// The shortest time between two questions. MariaDB only updates its list of transactions if no client
/// has read it for 0.1 s.
const PAUSE: Duration = Duration::from_millis(120);
/// The pause is also this many times as long as the last question, which limits the server's load.
const PAUSE_FACTOR: u32 = 4;
/// The pause after an error, which the server may log.
const ERROR_PAUSE: Duration = Duration::from_secs(2);

/// Why a server does not report all that its sessions do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionProblem {
    /// The cause.
    pub text: String,
    /// False if no grant would help.
    pub needs_grant: bool,
}

/// What a server has answered.
#[derive(Debug)]
pub struct Listing {
    list: SessionList,
    /// Why the list is incomplete.
    pub problem: Option<SessionProblem>,
    /// True if the server has not updated its list, because another client has just read it.
    is_stale: bool,
}

impl Listing {
    /// Returns the time until the next question, if this one `took` so long.
    fn pause(&self, took: Duration) -> Duration {
        // Balancers that ask at the same pace would keep each other's answers stale.
        let percent = match self.is_stale {
            true => RandomState::new().hash_one(()) as u32 % 400,
            false => 0,
        };
        (took * PAUSE_FACTOR).clamp(PAUSE, ERROR_PAUSE) + PAUSE * percent / 100
    }
}

/// Asks one server, one question at a time.
#[derive(Debug)]
pub struct SessionAsker {
    peer: Peer,
    database: Database,
    queries: Vec<String>,
    states: BTreeMap<SessionState, Regex>,
    timeout: Duration,
    /// The last answer, and the earliest time for the next question.
    last: Mutex<Option<(SessionAnswer, Instant)>>,
}

impl SessionAsker {
    /// Prepares questions to the server of `pool` that gets its clients at `address`.
    ///
    /// # Errors
    /// Why the servers of the pool cannot be asked.
    pub fn new(pool: &Pool, address: SocketAddr, snat: &Snat) -> Result<Self, &'static str> {
        let check = pool.session_question()?;
        let servers = pool.servers.iter();
        let known = servers.filter(|server| server.address.ip() == address.ip());
        let known = known.min_by_key(|server| server.address != address);
        // A server that has left the pool keeps its sessions until the end of its drain.
        let removed = || Server {
            origin: Origin::Discovered,
            ..Server::new(address.ip().to_string().into(), address, None, None)
        };
        let server = Server {
            address,
            check_address: address,
            ..known.cloned().unwrap_or_else(removed)
        };
        let pool = Pool {
            check,
            ..pool.clone()
        };
        let ports = SourcePorts::outside(&snat.ports);
        let peer = PoolCredentials::new(&pool).to_server(&pool, &server, ports);
        let database = Database::with_answer_limit(&pool.check, &peer, ANSWER_MAX);
        let (Some(database), CheckKind::Query { query, .. }, Some(sessions)) =
            (database, pool.check.kind, pool.sessions)
        else {
            return Err("the question has no queries");
        };
        Ok(Self {
            peer,
            database,
            queries: query,
            states: sessions.states,
            timeout: pool.check.timeout,
            last: Mutex::default(),
        })
    }

    /// Returns the answer to a question that is sent after this call, or a recent failure. Callers that
    /// wait at the same time share one question.
    pub async fn ask(&self) -> SessionAnswer {
        let called = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((answer, next)) = &*last {
            let list = answer.list.as_ref();
            if list.map_or(called < *next, |list| list.asked >= called.into_std()) {
                return answer.clone();
            }
            sleep_until(*next).await;
        }
        let started = Instant::now();
        let result = catch_panic(async { Ok(self.ask_once().await) }).await;
        let (answer, pause) = match result.unwrap_or_else(|why| Err((Outcome::InvalidAnswer, why)))
        {
            Ok(listing) => {
                let pause = listing.pause(started.elapsed());
                let answer = SessionAnswer {
                    list: Some(Arc::new(listing.list)),
                    problem: listing.problem.map(|problem| problem.text),
                    earlier: None,
                };
                (answer, pause)
            }
            Err((outcome, why)) => {
                let previous = last.as_ref().map(|(answer, _)| answer);
                let pause = if outcome.is_timeout() {
                    PAUSE
                } else {
                    ERROR_PAUSE
                };
                (SessionAnswer::failed(why, previous), pause)
            }
        };
        *last = Some((answer.clone(), Instant::now() + pause));
        answer
    }

    /// Closes the connection if no question has been due for this time. A drain can last for hours after
    /// its last client, and an open session would delay the shutdown of the server.
    pub fn disconnect_if_unused(&self, time: Duration) {
        if let Ok(last) = self.last.try_lock()
            && last
                .as_ref()
                .is_some_and(|(_, next)| next.elapsed() >= time)
        {
            self.database.disconnect();
        }
    }

    /// Returns true if the server has asked for the password in plain text, and has not got it.
    pub fn was_denied_cleartext(&self) -> bool {
        self.peer.was_denied_cleartext.load(Relaxed)
    }

    /// Asks at once.
    ///
    /// # Errors
    /// Why there is no list.
    pub async fn ask_once(&self) -> Result<Listing, (Outcome, String)> {
        let recognized = self.peer.recognize().await;
        recognized.map_err(|report| (report.outcome, report.detail))?;
        let asked = Instant::now();
        let response = self.database.list(&self.queries, asked + self.timeout);
        let response = response.await?;
        // A skipped query may have been the one that finds the locks.
        if let Some(denied) = response.warnings.first() {
            let why = denied.split_once(": ").map_or(&**denied, |(_, why)| why);
            return Err((Outcome::LoginRejected, why.to_owned()));
        }
        Ok(self.read(asked, &response))
    }

    fn read(&self, asked: Instant, response: &Response) -> Listing {
        const UNLISTED: &str = "the server does not list the sessions of lb, as behind a connection \
                                pooler, or before MySQL 8.0.16";
        let list = SessionList::new(asked.into_std(), self.sessions(response), response.port);
        let column = |name: &str| {
            let text = response.rows().find_map(|row| row.get(name)?.as_str());
            text.map(|text| self.peer.excerpt(text))
        };
        let problems = [
            (column("problem"), true),
            (column("unsupported"), false),
            ((!list.has_own_session).then(|| UNLISTED.to_owned()), false),
        ];
        let problem = problems
            .into_iter()
            .find_map(|(text, needs_grant)| text.map(|text| SessionProblem { text, needs_grant }));
        let is_stale = column("stale").is_some();
        Listing {
            list,
            problem,
            is_stale,
        }
    }

    /// Returns the client and the state in each row of SQL, and in each line of Redis.
    fn sessions<'a>(
        &'a self,
        response: &'a Response,
    ) -> impl Iterator<Item = (&'a str, SessionState)> {
        let rows = response.rows().filter_map(|row| {
            let word = row.get("state").and_then(Json::as_str);
            let state = SessionState::ALL
                .iter()
                .find(|state| Some(state.word()) == word);
            Some((row.get("client")?.as_str()?, state.copied()))
        });
        let lines = response.replies().flat_map(str::lines).filter_map(|line| {
            let client = line
                .split(' ')
                .find_map(|field| field.strip_prefix("addr="))?;
            let mut states = self.states.iter().rev();
            let state = states.find(|(_, regex)| regex.is_match(line.as_bytes()));
            // Before 7.4, Redis cannot confirm most sessions, so a pause would wait for them in vain.
            let state = state.map_or(SessionState::Waiting, |(&state, _)| state);
            Some((client, Some(state)))
        });
        let sessions = rows.chain(lines);
        sessions.map(|(client, state)| (client, state.unwrap_or(SessionState::Unknown)))
    }
}

#[cfg(test)]
mod tests {
    use SessionState::{Idle, Statement, Subscription, Transaction, Waiting};
    use lb_config::Config;

    use super::*;
    use crate::probe::database::QueryResult;

    fn asker() -> SessionAsker {
        let file = "pool.p = { system = 'redis', server = '10.0.0.1' }
            service.s = { listen = '10.0.0.9:1', pool = 'p', route = 'leader' }";
        let config = Config::parse(file).unwrap();
        let pool = &config.pools["p"];
        SessionAsker::new(pool, pool.servers[0].address, &config.snat).unwrap()
    }

    /// Reads one row in the answer to a question from port 7.
    fn read(row: &[(&str, &str)]) -> Listing {
        let row = row
            .iter()
            .map(|&(name, text)| (name.to_owned(), text.into()));
        let response = Response {
            results: vec![QueryResult::Rows(vec![row.collect()])],
            port: 7,
            ..Response::default()
        };
        asker().read(Instant::now(), &response)
    }

    #[test]
    fn a_server_that_can_confirm_no_session_has_a_problem() {
        let own = ("client", "10.0.0.5:7");
        for (row, needs_grant) in [
            (&[own][..], None),
            (&[own, ("problem", "why")], Some(true)),
            (&[own, ("unsupported", "why")], Some(false)),
            (&[("client", "127.0.0.1:8")], Some(false)),
            (&[], Some(false)),
        ] {
            assert_eq!(read(row).problem.map(|it| it.needs_grant), needs_grant);
        }
    }

    #[test]
    fn the_pause_after_a_stale_answer_is_random() {
        assert_eq!(read(&[]).pause(Duration::ZERO), PAUSE);
        let stale = read(&[("stale", "yes")]);
        let is_long = [(); 100].map(|()| stale.pause(Duration::ZERO) > 3 * PAUSE);
        assert!(is_long.contains(&true) && is_long.contains(&false));
    }

    #[test]
    fn the_lines_of_redis_have_their_states() {
        let asker = asker();
        for (flags, counts, command, expected) in [
            ("N", "sub=0 psub=0 multi=-1 watch=0", "get", Idle),
            ("N", "sub=0 psub=0 multi=0 watch=0", "exec", Idle),
            ("N", "sub=0 psub=0 multi=-1 watch=2", "get", Transaction),
            ("N", "sub=0 psub=0 multi=-1 watch=0", "hscan", Transaction),
            ("N", "sub=0 psub=0 multi=-1", "get", Waiting),
            ("N", "sub=0 psub=0 multi=-1", "exec", Idle),
            ("N", "sub=0 psub=0 multi=-1", "watch", Transaction),
            ("d", "sub=0 psub=0 multi=-1", "get", Transaction),
            ("x", "sub=0 psub=0 multi=0 watch=0", "multi", Transaction),
            ("b", "sub=0 psub=0 multi=-1 watch=0", "brpop", Waiting),
            ("b", "sub=0 psub=0 multi=-1", "xreadgroup", Waiting),
            ("b", "sub=0 psub=0 multi=-1 watch=0", "wait", Statement),
            ("S", "sub=0 psub=0 multi=-1 watch=0", "sync", Statement),
            (
                "S",
                "sub=0 psub=0 multi=-1 watch=0",
                "replconf",
                Subscription,
            ),
            ("P", "sub=0 psub=1 multi=-1", "ping resp=2", Subscription),
            ("P", "sub=1 psub=0 multi=-1 watch=0", "set resp=3", Waiting),
            ("P", "sub=0 psub=0 ssub=1 multi=-1", "exec resp=3", Waiting),
            ("t", "sub=0 psub=0 ssub=0 multi=-1 watch=0", "get", Idle),
        ] {
            let line = format!(
                "id=3 addr=10.0.0.5:7 laddr=10.0.0.1:6379 name=watch=0 flags={flags} {counts} \
                 qbuf=0 multi-mem=0 cmd={command} user=default\n"
            );
            let reply = [("reply".to_owned(), line.clone().into())].into_iter();
            let response = Response {
                results: vec![QueryResult::Fields(reply.collect())],
                ..Response::default()
            };
            let sessions = Vec::from_iter(asker.sessions(&response));
            assert_eq!(sessions, [("10.0.0.5:7", expected)], "{line}");
        }
    }
}
