//! Checks that log in to a database and run queries.
//!
//! A login costs a password hash, and in PostgreSQL a process. So the connection stays open between
//! checks. It is replaced regularly, because it does not prove that a new client can log in, and
//! because a shutdown may wait for open sessions.
//!
//! Servers log each failed login, and MySQL blocks an address after too many unfinished handshakes.
//! In `nat` mode, that would block all clients. So a login continues after the timeout of its
//! check, and the pause after a failure grows.

mod connection;
mod mongodb;
pub mod mysql;
mod postgresql;
pub mod redis;
mod response;
mod unanswered;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use connection::{Account, Connection, Denied};
use lb_config::{Check, CheckKind, Protocol};
use lb_engine::Outcome;
use lb_host::process::panics::catch_panic;
#[cfg(test)]
pub use response::QueryResult;
pub use response::Response;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use unanswered::Unanswered;

use super::check::CheckResult;
use super::connect::{Purpose, connect_in_time, end_if_dead, explain_error};
use super::peer::Peer;
use crate::credentials::{Credentials, is_about_client_certificate};

/// Time after which a connection is replaced.
const LIFETIME: Duration = Duration::from_secs(15);

/// Time after which a new login without an answer counts as failed.
const HUNG_LOGIN_TIME: Duration = Duration::from_secs(10);

/// Time after which a dead connection ends, so that its query no longer counts as unanswered.
const DEAD_TIME: Duration = Duration::from_secs(4);

/// Time for a login. MySQL gives up after 10 s.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The connection to one server.
#[derive(Debug)]
pub struct Database {
    account: Arc<Account>,
    timeout: Duration,
    connect_timeout: Duration,
    /// The query that a new connection must answer before it replaces the old one. Redis only then says
    /// that it is full, and MariaDB that the password has expired.
    first_query: Option<String>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The open connection, and the time of its login.
    connection: Option<(Connection, Instant)>,
    /// The running login, if there is one.
    login: JoinSet<Result<Connection, CheckResult>>,
    /// The credentials of the last login.
    credentials: Option<Arc<Credentials>>,
    failed_login: Option<Backoff>,
    failed_query: Option<Backoff>,
    /// Since when the logins that should replace the connection have had no answer.
    renewing_since: Option<Instant>,
    unanswered: Unanswered,
}

/// A failure that is reported again, instead of repeating the attempt.
#[derive(Debug)]
struct Backoff {
    result: CheckResult,
    pause: Duration,
    until: Instant,
}

impl Backoff {
    /// Records a failure. The pause is twice as long as the previous one, from `first` up to `last`.
    fn record(slot: &mut Option<Self>, result: &CheckResult, (first, last): (Duration, Duration)) {
        let previous = slot
            .as_ref()
            .map_or(Duration::ZERO, |backoff| backoff.pause);
        let pause = (previous * 2).clamp(first, last);
        *slot = Some(Self {
            result: result.clone(),
            pause,
            until: Instant::now() + pause,
        });
    }

    fn current(slot: Option<&Self>) -> Option<&CheckResult> {
        let backoff = slot.filter(|backoff| Instant::now() < backoff.until)?;
        Some(&backoff.result)
    }
}

/// Returns the first and the longest pause after a failed login.
const fn login_pauses(outcome: Outcome) -> (Duration, Duration) {
    match outcome {
        // Only an operator can end these.
        Outcome::LoginRejected
        | Outcome::LoginRequired
        | Outcome::TlsFailed
        | Outcome::InvalidAnswer => (Duration::from_secs(1), Duration::from_secs(30)),
        Outcome::TooManyConnections => (Duration::from_secs(1), Duration::from_secs(10)),
        // The server is starting or stopping, and may be the next leader.
        _ => (Duration::from_millis(50), Duration::from_secs(1)),
    }
}

/// The first and the longest pause after a failed query.
const QUERY_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

impl Database {
    /// Returns `None` if the check sends no queries.
    pub fn new(check: &Check, peer: &Peer) -> Option<Self> {
        let CheckKind::Query { query, .. } = &check.kind else {
            return None;
        };
        Some(Self {
            first_query: query.first().cloned(),
            ..Self::with_answer_limit(check, peer, wire::ANSWER_MAX)?
        })
    }

    /// Like [`Self::new`], for queries whose answers have up to `answer_max` bytes.
    pub fn with_answer_limit(check: &Check, peer: &Peer, answer_max: usize) -> Option<Self> {
        let mut account = Account::new(check, peer)?;
        account.answer_max = answer_max;
        Some(Self {
            account: Arc::new(account),
            timeout: check.timeout,
            connect_timeout: check
                .timeout
                .min(check.connect_timeout.unwrap_or(Duration::MAX)),
            first_query: None,
            state: Mutex::default(),
        })
    }

    /// Runs the queries of a health check. The first one must succeed. Further queries are skipped
    /// if the user lacks a privilege for them.
    ///
    /// # Errors
    /// The result of the check.
    pub async fn check(
        &self,
        queries: &[String],
        deadline: Instant,
    ) -> Result<Response, CheckResult> {
        self.until(deadline, async {
            let mut state = self.state.lock().await;
            if let Some(result) = Backoff::current(state.failed_query.as_ref()) {
                let result = result.clone();
                return Err(self.unless_gone(&mut state, result, deadline).await);
            }
            let response = self
                .run(&mut state, queries, Denied::FailsFirst, deadline)
                .await;
            match &response {
                Err(result) if state.connection.is_some() => {
                    Backoff::record(&mut state.failed_query, result, QUERY_PAUSES);
                }
                Ok(_) | Err(_) => state.failed_query = None,
            }
            let mut response = response?;
            let limit = HUNG_LOGIN_TIME.max(self.timeout);
            let hung = state.renewing_since.filter(|since| since.elapsed() > limit);
            let hung = hung.map(|_| {
                (
                    Outcome::AnswerTimeout,
                    format!("no answer within {limit:?}"),
                )
            });
            if let Some((outcome, why)) =
                hung.or(state.failed_login.as_ref().map(|it| it.result.clone()))
            {
                response.new_login = Some(match outcome {
                    Outcome::TlsFailed if is_about_client_certificate(&why) => {
                        Outcome::LoginRejected
                    }
                    other => other,
                });
                response.warnings.push(format!("a new login fails: {why}"));
            }
            Ok(response)
        })
        .await
    }

    /// Runs the queries for a list of members or sessions. Those for which the user lacks a privilege are skipped.
    ///
    /// # Errors
    /// The reason why there is no response.
    pub async fn list(
        &self,
        queries: &[String],
        deadline: Instant,
    ) -> Result<Response, CheckResult> {
        self.until(deadline, async {
            let mut state = self.state.lock().await;
            self.run(&mut state, queries, Denied::IsSkipped, deadline)
                .await
        })
        .await
    }

    /// Closes the connection, unless it is in use.
    pub fn disconnect(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            state.connection = None;
            drop(state.login.try_join_next());
        }
    }

    async fn until<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = Result<T, CheckResult>>,
    ) -> Result<T, CheckResult> {
        timeout_at(deadline, work).await.unwrap_or_else(|_| {
            let detail = format!("no complete answer within {:?}", self.timeout);
            Err((Outcome::AnswerTimeout, detail))
        })
    }

    /// Runs the queries on the open connection, or on a new one.
    async fn run(
        &self,
        state: &mut State,
        queries: &[String],
        denied: Denied,
        deadline: Instant,
    ) -> Result<Response, CheckResult> {
        let credentials = self.account.peer.credentials().await;
        let credentials = credentials.map_err(|error| explain_error(&error))?;
        self.renew(state, credentials);
        if !state.unanswered.has_room() {
            // A server that dies now is still noticed at once.
            if let Err(failure) = self.connect(Purpose::ProbePort, deadline).await {
                state.unanswered = Unanswered::default();
                return Err(failure);
            }
            state.unanswered.wait().await;
        }
        loop {
            let is_new = state.connection.is_none();
            if is_new {
                state.renewing_since = None;
                self.log_in(state, deadline).await?;
            }
            let Some((mut connection, since)) = state.connection.take() else {
                continue;
            };
            let (account, queries) = (Arc::clone(&self.account), queries.to_vec());
            let cancellation = connection.cancellation.clone();
            let query = Box::pin(async move {
                let response = connection.run(&queries, denied, &account.peer).await;
                (connection, response)
            });
            let (connection, response) = state.unanswered.run(query, cancellation).await;
            match response {
                // The server may have ended the session for a reason that is harmless.
                Err((Outcome::Closed, _)) if !is_new => {}
                Err(
                    result @ (Outcome::Closed | Outcome::InvalidAnswer | Outcome::TlsFailed, _),
                ) => {
                    Backoff::record(&mut state.failed_login, &result, login_pauses(result.0));
                    return Err(result);
                }
                response => {
                    if is_new {
                        state.failed_login = None;
                    }
                    state.connection = Some((connection, since));
                    return response;
                }
            }
        }
    }

    /// Replaces an old connection in the background. The old one stays in use if the server is only
    /// full or slow, or rejects the password.
    fn renew(&self, state: &mut State, credentials: Option<Arc<Credentials>>) {
        let address = |credentials: &Option<_>| credentials.as_ref().map(Arc::as_ptr);
        let has_new_credentials = address(&credentials) != address(&state.credentials);
        if has_new_credentials {
            (state.credentials, state.failed_login) = (credentials, None);
        }
        let Some((_, since)) = &state.connection else {
            return;
        };
        let is_due = has_new_credentials || since.elapsed() >= LIFETIME;
        match state.login.try_join_next().and_then(Result::ok) {
            Some(Ok(connection)) => {
                state.renewing_since = None;
                (state.connection, state.failed_login) = (Some((connection, Instant::now())), None);
            }
            Some(Err(result)) => {
                state.renewing_since.take_if(|_| !result.0.is_timeout());
                Backoff::record(&mut state.failed_login, &result, login_pauses(result.0));
                if matches!(result.0, Outcome::Refused | Outcome::UnexpectedStatus) {
                    state.connection = None;
                }
            }
            None if (is_due || state.failed_login.is_some())
                && state.login.is_empty()
                && Backoff::current(state.failed_login.as_ref()).is_none() =>
            {
                let connect = self.connect(self.purpose(), Instant::now() + self.connect_timeout);
                self.start_login(state, connect);
                state.renewing_since.get_or_insert_with(Instant::now);
            }
            None => {}
        }
    }

    /// Opens `state.connection`.
    async fn log_in(&self, state: &mut State, deadline: Instant) -> Result<(), CheckResult> {
        if state.login.is_empty() {
            if let Some(result) = Backoff::current(state.failed_login.as_ref()) {
                let result = result.clone();
                return Err(self.unless_gone(state, result, deadline).await);
            }
            let stream = self.connect(self.purpose(), deadline).await?;
            self.start_login(state, async { Ok(stream) });
        }
        let login = state.login.join_next().await.and_then(Result::ok);
        match login
            .unwrap_or_else(|| Err((Outcome::NotChecked, "the agent is stopping".to_owned())))
        {
            Ok(connection) => state.connection = Some((connection, Instant::now())),
            Err(result) => {
                Backoff::record(&mut state.failed_login, &result, login_pauses(result.0));
                return Err(result);
            }
        }
        Ok(())
    }

    fn start_login(
        &self,
        state: &mut State,
        connect: impl Future<Output = Result<TcpStream, CheckResult>> + Send + 'static,
    ) {
        let (account, credentials) = (Arc::clone(&self.account), state.credentials.clone());
        let dead_time = DEAD_TIME.max(self.timeout);
        let query = self
            .first_query
            .clone()
            .filter(|_| state.connection.is_some());
        state.login.spawn(async move {
            let stream = connect.await?;
            end_if_dead(&stream, dead_time);
            let password = credentials
                .as_ref()
                .and_then(|found| found.password.as_ref());
            let login = timeout(LOGIN_TIMEOUT, async {
                let mut connection = account.log_in(stream, password).await?;
                connection
                    .run(query.as_slice(), Denied::FailsFirst, &account.peer)
                    .await?;
                Ok(connection)
            });
            match catch_panic(async { Ok(login.await) }).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(_)) => Err((
                    Outcome::AnswerTimeout,
                    format!("no login within {LOGIN_TIMEOUT:?}"),
                )),
                Err(why) => Err((Outcome::InvalidAnswer, why)),
            }
        });
    }

    /// Returns the earlier `result`, unless the server's port is closed by now.
    async fn unless_gone(
        &self,
        state: &mut State,
        result: CheckResult,
        deadline: Instant,
    ) -> CheckResult {
        match self.connect(Purpose::ProbePort, deadline).await {
            Ok(_) => result,
            Err(failure) => {
                (state.failed_login, state.failed_query) = (None, None);
                failure
            }
        }
    }

    fn purpose(&self) -> Purpose {
        match self.account.protocol {
            Protocol::Mysql => Purpose::Listen,
            Protocol::Postgresql | Protocol::Redis | Protocol::Mongodb => Purpose::Request,
        }
    }

    fn connect(
        &self,
        purpose: Purpose,
        deadline: Instant,
    ) -> impl Future<Output = Result<TcpStream, CheckResult>> + use<> {
        let (peer, limit) = (&self.account.peer, self.connect_timeout);
        let (address, port, opened) = (peer.address, peer.service_port.clone(), Instant::now());
        let deadline = (deadline.min(opened + limit), limit);
        let connect = connect_in_time(address, peer.ports, purpose, peer.send_proxy, deadline);
        async move {
            let stream = connect.await?;
            port.record(address, opened.into_std());
            Ok(stream)
        }
    }
}
