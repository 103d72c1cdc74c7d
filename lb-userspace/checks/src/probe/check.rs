//! A single health check of one server.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::HeaderMap;
use lb_config::{
    CheckKind, Condition, IdentityCheck, ParsedResponse, Pattern, Pool, RoleCheck, RoleSource,
    Server,
};
use lb_engine::{CheckReport, Identity, Outcome, Role, RoleReport};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connect::{Purpose, connect_in_time, explain_error};
use super::database::{Database, mysql};
use super::grpc::{self, Channel};
use super::http::{KeptConnection, Request, RequestError, Session, Usage};
use super::peer::Peer;
use super::stream::Stream;
use super::tcp::{ANSWER_MAX, ExchangeResult, exchange};
use super::{close, http_check, identity, role_report, tls_hint};
use crate::credentials::is_about_client_certificate;

/// Maximum delay between the deadline of a check and the moment at which the timeout is noticed.
/// After a longer delay, the timeout is attributed to this host and not to the server.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(200);

/// Settings that the checks of all servers in a pool share.
#[derive(Debug)]
pub struct CheckSettings {
    pub(super) check: lb_config::Check,
    pub(super) role: Option<RoleCheck>,
    pub(super) identity: Option<IdentityCheck>,
    max_timer_delay: Duration,
    /// True if a server has passed a check, so these settings are right.
    has_passed: AtomicBool,
}

impl CheckSettings {
    /// Returns the settings of `pool`.
    pub fn new(pool: &Pool) -> Self {
        Self {
            check: pool.check.clone(),
            role: pool.role.clone(),
            identity: pool.identity.clone(),
            max_timer_delay: MAX_TIMER_DELAY,
            has_passed: AtomicBool::new(false),
        }
    }

    /// Returns settings with which a timeout stays a timeout, however busy the host is.
    #[cfg(test)]
    pub fn with_any_timer_delay(self) -> Self {
        Self {
            max_timer_delay: Duration::MAX,
            ..self
        }
    }

    /// Adds the hint that the server may use TLS. After a passed check, a connection that ends without
    /// an answer has another cause.
    fn add_tls_hint(&self, result: CheckResult, answer_start: &[u8]) -> CheckResult {
        match self.check.tls.is_some() || answer_start.is_empty() && self.has_passed.load(Relaxed) {
            true => result,
            false => tls_hint::add_tls_hint(&self.check.kind, result, answer_start),
        }
    }

    /// Returns the result for a server that has closed the connection without an answer. With TLS, gRPC
    /// servers do that if the client has not asked for HTTP/2.
    fn explain_closing(&self, error: &RequestError) -> CheckResult {
        let is_https =
            self.check.tls.is_some() && matches!(self.check.kind, CheckKind::Http { .. });
        let hint = match is_https && !self.has_passed.load(Relaxed) {
            true => ": if it only speaks HTTP/2, as gRPC does, set `type = \"grpc\"` and `tls`",
            false => "",
        };
        (Outcome::Closed, format!("{error}{hint}"))
    }

    /// Returns the result for a failure that only shows that the server has begun to turn the checks
    /// away. The status of a path that the operator tests is the server's answer, as for HAProxy.
    fn as_rejection(
        &self,
        (outcome, detail): (Outcome, &str),
        found: &Findings,
    ) -> Option<CheckResult> {
        let role = found
            .role
            .as_ref()
            .filter(|_| outcome == Outcome::UnexpectedContent);
        let says_nothing = role.is_some_and(|it| *it == RoleReport::default());
        let (outcome, fix) = match (outcome, found.http_status.filter(|_| says_nothing)) {
            _ if !self.has_passed.load(Relaxed) => return None,
            (Outcome::TlsFailed, _) if is_about_client_certificate(detail) => (
                Outcome::LoginRejected,
                "renew the certificate of the checks",
            ),
            (_, Some(401 | 403)) => (Outcome::LoginRequired, "give the pool a valid `login`"),
            (_, Some(429)) => (
                Outcome::TooManyConnections,
                "increase the server's limit for one client address",
            ),
            _ => return None,
        };
        Some((outcome, format!("{detail}; {fix}")))
    }

    /// Changes a timeout to [`Outcome::NotChecked`] if it was noticed too late: this host had no CPU
    /// time for the check, and the answer may have arrived in time.
    fn attribute_delay(&self, (outcome, detail): CheckResult, deadline: Instant) -> CheckResult {
        let delay = Instant::now().saturating_duration_since(deadline);
        if outcome.is_timeout() && delay > self.max_timer_delay {
            let detail = format!("this host had no CPU time for the check for {delay:.1?}");
            return (Outcome::NotChecked, detail);
        }
        (outcome, detail)
    }
}

/// The health check of one server. This struct is small, because it is read for every check. The
/// shared settings are usually in the CPU's cache already.
#[derive(Clone, Debug)]
pub struct Check {
    server: Peer,
    /// Address for clients, if it differs from the check address.
    service_address: Option<SocketAddr>,
    /// The connection to a database, which stays open between checks.
    database: Option<Arc<Database>>,
    /// The connection of an HTTP or gRPC check, if it may stay open between checks.
    kept: Option<Arc<KeptConnection>>,
    /// True if that connection also stays open after an answer that fails the check.
    expects_failures: bool,
    settings: Arc<CheckSettings>,
}

/// Result of a check, and its description for operators.
pub type CheckResult = (Outcome, String);

/// What a check has learned so far. The steps of a check write it instead of returning it, so that
/// it survives a timeout: the engine must learn at once that a leader has lost its role.
#[derive(Debug, Default)]
pub struct Findings {
    pub role: Option<RoleReport>,
    /// See [`CheckReport::http_status`].
    pub http_status: Option<u16>,
    pub identity: Identity,
    pub is_last_resort: bool,
    /// How the server has said that it does not lead, in a few words.
    pub denial: Option<String>,
    /// How a new login has failed, if the check has passed in an open session.
    new_login: Option<Outcome>,
    settings: Option<Arc<CheckSettings>>,
}

impl Findings {
    pub fn new(settings: &Arc<CheckSettings>) -> Self {
        Self {
            settings: Some(Arc::clone(settings)),
            ..Self::default()
        }
    }

    /// Stores the identity in an answer, and whether it meets `last_resort`.
    pub fn read(&mut self, peer: &Peer, answer: &ParsedResponse<'_>) {
        let Some(settings) = &self.settings else {
            return;
        };
        let found = settings
            .identity
            .as_ref()
            .map(|check| identity::parse(peer, check, answer));
        if let Some(found) = found.filter(|found| *found != Identity::default()) {
            self.identity = found;
        }
        let last_resort = settings.check.last_resort.as_ref();
        self.is_last_resort = last_resort.is_some_and(|condition| condition.matches(answer));
    }

    /// Returns the page of `last_resort_path`. A server that says that it leads must not become a replica.
    pub fn last_resort_page(&self) -> Option<lb_config::RolePage> {
        let path = self.settings.as_ref()?.check.last_resort_path.as_ref()?;
        self.role
            .as_ref()
            .is_none_or(|it| it.role != Role::Leader)
            .then(|| lb_config::RolePage::new(path))
    }

    /// Returns true if the pool says itself which servers are the last resort.
    pub fn has_last_resort_condition(&self) -> bool {
        let settings = self.settings.as_ref();
        settings.is_some_and(|settings| settings.check.last_resort.is_some())
    }

    pub fn needs_identity(&self) -> bool {
        self.settings
            .as_ref()
            .is_some_and(|settings| settings.identity.is_some())
    }

    /// Applies `last_resort` to the result for the last answer.
    pub fn conclude(&mut self, (outcome, detail): CheckResult) -> CheckResult {
        if outcome.passed() || !self.is_last_resort {
            return (outcome, detail);
        }
        if let Some(report) = &mut self.role {
            // The term of a candidate must not depose a leader.
            (report.role, report.term) = (Role::Replica, None);
        }
        let may_follow = self.role.as_ref().is_some_and(|report| report.may_follow);
        let detail = match &self.denial {
            Some(denial) if may_follow => format!("follower ({denial})"),
            _ => format!("only as the last resort: {detail}"),
        };
        (Outcome::LastResort, detail)
    }
}

impl Check {
    /// Creates the check of `server`. `peer` describes how to connect to its check port.
    pub fn new(server: &Server, peer: Peer, settings: &Arc<CheckSettings>) -> Self {
        let has_check_address = server.check_address != server.address;
        Self {
            database: Database::new(&settings.check, &peer).map(Arc::new),
            kept: None,
            expects_failures: false,
            server: peer,
            service_address: has_check_address.then_some(server.address),
            settings: Arc::clone(settings),
        }
    }

    /// Lets a check with `keep_alive` keep its connection for the next checks. With false, closes that connection.
    pub fn allow_keeping(&mut self, is_allowed: bool) {
        if !is_allowed {
            self.kept = None;
        } else if self.settings.check.keep_alive {
            self.kept.get_or_insert_default();
        }
    }

    /// Sets whether clients wait for an election. Servers then fail many checks in a short time, and
    /// each answer must not cost them a new connection.
    pub fn expect_failures(&mut self, are_expected: bool) {
        self.expects_failures = are_expected;
    }

    /// Returns the connection to the server, if it is a database.
    pub fn database(&self) -> Option<Arc<Database>> {
        self.database.clone()
    }

    /// Returns true if the check asks for the server's role, so the leader decision needs it.
    pub fn finds_role(&self) -> bool {
        self.settings.role.is_some()
    }

    /// Returns the maximum number of connections that the check has open at the same time.
    pub fn connections(&self) -> usize {
        1 + usize::from(self.service_address.is_some())
    }

    /// Returns the findings at the start of a check.
    pub fn no_findings(&self) -> Findings {
        Findings::new(&self.settings)
    }

    /// Checks the server, after it has been recognized.
    pub async fn run(&self) -> CheckReport {
        if let Err(report) = self.server.recognize().await {
            return *report;
        }
        let report = self.run_once().await;
        if let Some(recognition) = &self.server.recognition {
            recognition.record(report.outcome);
        }
        report
    }

    /// Returns true if the server gets no secrets, because it has not been recognized.
    pub fn withholds_login(&self) -> bool {
        let recognition = self.server.recognition.as_ref();
        recognition.is_some_and(|recognition| !recognition.is_recognized())
    }

    /// Checks the server once, with the configured timeout.
    pub async fn run_once(&self) -> CheckReport {
        let started = Instant::now();
        let deadline = started + self.settings.check.timeout;
        let mut found = self.no_findings();
        let service_address = self
            .service_address
            .filter(|_| self.settings.check.service_port);
        let (result, mut service) = tokio::join!(
            self.check_server(deadline, &mut found),
            self.probe_port(service_address, deadline)
        );
        // If only the check port refuses, the server may still accept clients. Probe the service
        // port before new connections are stopped.
        if service.is_none() && result.0 == Outcome::Refused {
            service = self.probe_port(self.service_address, deadline).await;
        }
        let service_outcome = service.as_ref().map(|(outcome, _)| *outcome);
        let only_service_port_fails =
            result.0.passed() && service_outcome.is_some_and(|it| it.code().is_connect_failure());
        let (outcome, detail) = match service {
            Some((Outcome::Connected, service_detail)) if result.0 == Outcome::Refused => {
                let port = self.server.address.port();
                (
                    result.0,
                    format!("{} at port {port}, {service_detail}", result.1),
                )
            }
            Some((Outcome::ConnectTimeout, detail)) if result.0.passed() => {
                (Outcome::ServicePortTimeout, detail)
            }
            // Report a failure of the service port only if the check port passed or was not
            // checked. If both ports fail, the check port's result is more useful.
            Some(service)
                if !service.0.passed() && (result.0.passed() || is_not_checked(&result)) =>
            {
                service
            }
            _ => result,
        };
        let (mut outcome, mut detail) = self.settings.attribute_delay((outcome, detail), deadline);
        if outcome == Outcome::AnswerTimeout && Box::pin(self.is_alive()).await {
            (outcome, detail) = (Outcome::Busy, format!("it is alive, but busy: {detail}"));
        }
        if outcome.passed() {
            self.settings.has_passed.store(true, Relaxed);
        } else if let Some(rejection) = self.settings.as_rejection((outcome, &detail), &found) {
            (outcome, detail) = rejection;
            found.role = None;
        }
        let has_answered = matches!(
            outcome,
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent
        );
        let is_usual = outcome.passed() || has_answered && self.expects_failures;
        if let Some(kept) = self.kept.as_ref().filter(|_| !is_usual) {
            kept.forget();
        }
        let expiry = outcome.passed().then(|| self.server.expiry_warning());
        if let Some(warning) = expiry.flatten() {
            let separator = if detail.is_empty() { "" } else { "; " };
            detail += &format!("{separator}{warning}");
        }
        CheckReport {
            outcome,
            detail,
            role: found.role,
            identity: found.identity,
            http_status: found.http_status,
            began: started.into_std(),
            took: started.elapsed(),
            service: service_outcome.or(found.new_login),
            only_service_port_fails,
            service_port_reached: self.server.service_port.reached(),
            certificate: self.server.certificate(),
        }
    }

    /// Returns true if the check has an `alive_path`, and the server answers it.
    async fn is_alive(&self) -> bool {
        let check = &self.settings.check;
        let request = async {
            let request = Request::get(check.alive_path.as_ref()?);
            let stream = self.server.connect(Purpose::Request).await.ok()?;
            Some(
                Session::new(&self.server, stream, &mut Vec::new())
                    .send(request)
                    .await,
            )
        };
        let answer = timeout(check.timeout, request).await;
        matches!(
            answer,
            Ok(Some(Ok(_) | Err(RequestError::LoginRejected(_))))
        )
    }

    /// Checks whether the service port accepts connections.
    async fn probe_port(
        &self,
        service: Option<SocketAddr>,
        deadline: Instant,
    ) -> Option<CheckResult> {
        let service = service?;
        let port = service.port();
        Some(
            match self.connect(service, Purpose::ProbePort, deadline).await {
                Ok(_) => (
                    Outcome::Connected,
                    format!("service port {port} accepts connections"),
                ),
                Err((outcome, detail)) => (outcome, format!("service port {port}: {detail}")),
            },
        )
    }

    async fn connect(
        &self,
        server: SocketAddr,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<TcpStream, CheckResult> {
        let (limit, opened) = (self.connect_limit(), Instant::now());
        let deadline = deadline.min(opened + limit);
        let Peer {
            ports, send_proxy, ..
        } = self.server;
        let stream = connect_in_time(server, ports, purpose, send_proxy, (deadline, limit)).await;
        if stream.is_ok() {
            self.server.service_port.record(server, opened.into_std());
        }
        stream.map_err(|result| self.settings.attribute_delay(result, deadline))
    }

    fn connect_limit(&self) -> Duration {
        let check = &self.settings.check;
        check
            .connect_timeout
            .unwrap_or(check.timeout)
            .min(check.timeout)
    }

    /// Returns only if the server accepts no new connection. A host that has vanished is silent on a
    /// kept connection, as a slow server is, so a handshake tells them apart within `connect_timeout`.
    async fn wait_until_unreachable(&self, deadline: Instant) -> CheckResult {
        let deadline = deadline.min(Instant::now() + self.connect_limit());
        sleep(self.connect_limit() / 4).await;
        let probe = self.connect(self.server.address, Purpose::ProbePort, deadline);
        match Box::pin(probe).await.map(drop) {
            Ok(()) => std::future::pending().await,
            Err(result) => result,
        }
    }

    /// Checks the server at its check port.
    async fn check_server(&self, deadline: Instant, found: &mut Findings) -> CheckResult {
        let purpose = match &self.settings.check.kind {
            CheckKind::Query { query, expect, .. } => {
                // Boxed, because this future is large and not every check needs it.
                return Box::pin(self.check_database(deadline, (query, expect.as_ref()), found))
                    .await;
            }
            CheckKind::Grpc { service } => {
                return Box::pin(self.check_grpc(service.as_deref(), deadline, found)).await;
            }
            _ if self.settings.check.tls.is_some() => Purpose::Request,
            CheckKind::Tcp { expect: None, .. } => Purpose::ProbePort,
            CheckKind::Tcp { send, .. } if send.is_empty() => Purpose::Listen,
            CheckKind::Tcp { .. } | CheckKind::Http { .. } => Purpose::Request,
        };
        if let Some(connection) = self.kept.as_ref().and_then(|kept| kept.take()) {
            let exchange = Box::pin(self.exchange_in_time(connection, deadline, found));
            return Box::pin(self.exchange_on_kept(exchange, deadline)).await;
        }
        let stream = match self.connect(self.server.address, purpose, deadline).await {
            Ok(stream) => stream,
            Err(result) => return result,
        };
        if purpose == Purpose::ProbePort {
            return (Outcome::Connected, String::new());
        }
        let stream = match self.start_tls(stream, deadline).await {
            Ok(stream) => stream,
            Err(result) => return result,
        };
        self.exchange_in_time((stream, Usage::first()), deadline, found)
            .await
    }

    async fn start_tls(&self, stream: TcpStream, deadline: Instant) -> Result<Stream, CheckResult> {
        match timeout_at(deadline, self.server.start_tls(stream)).await {
            Ok(stream) => stream.map_err(|error| explain_error(&error)),
            Err(_) => {
                let detail = format!("no TLS handshake within {:?}", self.settings.check.timeout);
                Err((Outcome::TlsTimeout, detail))
            }
        }
    }

    /// Calls gRPC's health service, on the kept connection if there is one.
    async fn check_grpc(
        &self,
        service: Option<&str>,
        deadline: Instant,
        found: &mut Findings,
    ) -> CheckResult {
        if let Some(kept) = self.kept.as_ref().and_then(|kept| kept.take_channel()) {
            let calls = self.call_in_time(kept, service, deadline, found);
            let result = self.exchange_on_kept(calls, deadline).await;
            // A server may send GOAWAY, or close an idle connection, at any time.
            if result.0 != Outcome::Closed {
                return result;
            }
        }
        let open = async {
            let stream = self.connect(self.server.address, Purpose::Request, deadline);
            self.start_tls(stream.await?, deadline).await
        };
        match open.await {
            Ok(stream) => {
                let channel = (Channel::new(stream), Usage::first());
                self.call_in_time(channel, service, deadline, found).await
            }
            Err(result) => result,
        }
    }

    /// Runs the calls of a gRPC check until the deadline, and keeps the connection if that is allowed.
    async fn call_in_time(
        &self,
        (mut channel, usage): (Channel, Usage),
        service: Option<&str>,
        deadline: Instant,
        found: &mut Findings,
    ) -> CheckResult {
        let CheckSettings { check, role, .. } = &*self.settings;
        let calls = grpc::run(&self.server, (service, role.as_ref()), &mut channel, found);
        let result = match timeout_at(deadline, calls).await {
            Ok(Ok(result)) => {
                let may_keep = usage.allows_another(check.interval);
                if let Some(kept) = self.kept.as_ref().filter(|_| may_keep) {
                    channel.limit_silence(check.timeout / 2);
                    kept.keep_channel(channel, usage);
                }
                return result;
            }
            Ok(Err(result)) => result,
            Err(_) => self.answer_timeout(&channel.foreign_answer().unwrap_or_default()),
        };
        match channel.foreign_answer() {
            Some(answer_start) => self.settings.add_tls_hint(result, &answer_start),
            None => result,
        }
    }

    /// Awaits an `exchange` on a kept connection, and notices that the server takes no new connection.
    async fn exchange_on_kept(
        &self,
        exchange: impl Future<Output = CheckResult>,
        deadline: Instant,
    ) -> CheckResult {
        let mut unreachable = pin!(self.wait_until_unreachable(deadline));
        tokio::select! {
            biased;
            result = exchange => match result.0 {
                // Both can have the same deadline.
                Outcome::AnswerTimeout => unreachable.now_or_never().unwrap_or(result),
                _ => result,
            },
            result = &mut unreachable => result,
        }
    }

    /// Runs [`Self::run_exchange`] until the deadline, and explains its errors.
    async fn exchange_in_time(
        &self,
        connection: (Stream, Usage),
        deadline: Instant,
        found: &mut Findings,
    ) -> CheckResult {
        let mut answer_start = Vec::new();
        // Boxed, because this future is large and not every check needs it.
        let exchange = Box::pin(self.run_exchange(connection, deadline, found, &mut answer_start));
        let result = match timeout_at(deadline, exchange).await {
            Ok(Ok(result)) => result,
            Ok(Err(RequestError::Connect(error))) => explain_error(&error),
            Ok(Err(error @ RequestError::NoAnswer(_))) => match error.tls_error() {
                Some(why) => (Outcome::TlsFailed, why),
                None => self.settings.explain_closing(&error),
            },
            Ok(Err(
                error @ (RequestError::LoginRejected(_) | RequestError::CertificateHasName),
            )) => (Outcome::LoginRejected, error.to_string()),
            Ok(Err(error @ RequestError::OnlyHttp2)) => (
                Outcome::OnlyHttp2,
                format!("{error}: set `type = \"grpc\"`"),
            ),
            Ok(Err(error @ RequestError::NoToken(_))) => {
                (Outcome::UnexpectedStatus, error.to_string())
            }
            Ok(Err(error)) => (
                Outcome::InvalidAnswer,
                format!("{error}: {}", self.server.quote_line(&answer_start)),
            ),
            Err(_) => {
                if let Some(token) = self.server.token() {
                    token.forget();
                }
                self.answer_timeout(&answer_start)
            }
        };
        self.settings.add_tls_hint(result, &answer_start)
    }

    /// Returns the result for an incomplete answer after the timeout.
    fn answer_timeout(&self, answer_start: &[u8]) -> CheckResult {
        let partial_answer = match answer_start {
            [] => String::new(),
            answer_start => format!(", only {}", self.server.quote_line(answer_start)),
        };
        let detail = format!(
            "no complete answer within {:?}{partial_answer}",
            self.settings.check.timeout
        );
        (Outcome::AnswerTimeout, detail)
    }

    /// Sends the requests of a check and evaluates the answers. `answer_start` gets the start of
    /// the last answer, even if the exchange is aborted.
    async fn run_exchange(
        &self,
        (stream, usage): (Stream, Usage),
        deadline: Instant,
        found: &mut Findings,
        answer_start: &mut Vec<u8>,
    ) -> Result<CheckResult, RequestError> {
        match &self.settings.check.kind {
            CheckKind::Tcp {
                send,
                expect: Some(expect),
            } => {
                self.check_tcp(stream, deadline, (send, expect), found, answer_start)
                    .await
            }
            CheckKind::Tcp { expect: None, .. }
            | CheckKind::Grpc { .. }
            | CheckKind::Query { .. } => {
                close::close(stream);
                Ok((Outcome::TlsConnected, String::new()))
            }
            kind @ CheckKind::Http { .. } => {
                let mut session = Session::new(&self.server, stream, answer_start);
                if !usage.is_first() {
                    session.mark_as_reused();
                }
                let interval = self.settings.check.interval;
                if self.kept.is_some() && usage.allows_another(interval) {
                    session.keep_connection();
                }
                let settings = (kind, self.settings.role.as_ref());
                let result = http_check::run(&self.server, settings, &mut session, found).await;
                match &self.kept {
                    Some(kept) => session.end_or_keep(kept, usage, self.settings.check.timeout),
                    None => session.end(),
                }
                result
            }
        }
    }

    /// Sends the configured bytes and checks the answer.
    async fn check_tcp(
        &self,
        mut stream: Stream,
        deadline: Instant,
        (send, expect): (&[u8], &Pattern),
        found: &mut Findings,
        answer_start: &mut Vec<u8>,
    ) -> Result<CheckResult, RequestError> {
        let exchange =
            timeout_at(deadline, exchange(&mut stream, send, expect, answer_start)).await;
        let mut failed = |why: &str| {
            // If only the leader passes the check, each other answer means "I do not lead".
            let mut denial = Findings::default();
            self.find_role(&self.server.parse(answer_start), &mut denial);
            found.role = denial.role.filter(|it| it.may_follow);
            let detail = format!("answered {}, {why}", self.server.quote(answer_start));
            Ok((Outcome::UnexpectedContent, detail))
        };
        match exchange {
            Ok(ExchangeResult::Found) if send.is_empty() => {
                mysql::finish_handshake(stream, answer_start).unwrap_or_else(close::close)
            }
            Ok(ExchangeResult::Found) => close::close(stream),
            Err(_) if answer_start.is_empty() => return Ok(self.answer_timeout(answer_start)),
            // This may be a complete answer, but not the expected one.
            Err(_) => {
                close::close(stream);
                return failed(&format!(
                    "and no more within {:?}",
                    self.settings.check.timeout
                ));
            }
            Ok(ExchangeResult::Ended(error)) if answer_start.is_empty() => {
                return Err(RequestError::NoAnswer(error));
            }
            Ok(ExchangeResult::Ended(_)) => return failed("and closed the connection"),
            Ok(ExchangeResult::TooLong) => {
                let why = format!("and the expected text is not in the first {ANSWER_MAX} bytes");
                return failed(&why);
            }
        }
        let result = self.find_role(&self.server.parse(answer_start), found);
        Ok(found.conclude(result))
    }

    /// Runs the queries and checks their result.
    async fn check_database(
        &self,
        deadline: Instant,
        (queries, expect): (&[String], Option<&Condition>),
        found: &mut Findings,
    ) -> CheckResult {
        let Some(database) = &self.database else {
            return (Outcome::NotChecked, String::new());
        };
        let response = match database.check(queries, deadline).await {
            Ok(response) => response,
            Err(result) => return self.settings.add_tls_hint(result, &[]),
        };
        let (outcome, detail) = self.check_results(response.to_object(), expect, found);
        found.new_login = response.new_login.filter(|_| outcome.passed());
        let parts = [detail].into_iter().chain(response.warnings);
        let parts: Vec<String> = parts.filter(|part| !part.is_empty()).collect();
        (outcome, parts.join("; "))
    }

    /// Checks the results of the queries, which are the fields of `json`.
    pub fn check_results(
        &self,
        json: serde_json::Value,
        expect: Option<&Condition>,
        found: &mut Findings,
    ) -> CheckResult {
        let text = json.to_string();
        let answer = self.server.with_json(text.as_bytes(), json);
        let mut result = self.find_role(&answer, found);
        if let Some(expect) = expect.filter(|expect| !expect.matches(&answer)) {
            let found = role_report::describe_missing_role(&self.server, (expect, None), &answer);
            result = (
                Outcome::UnexpectedContent,
                format!("unexpected result: {found}"),
            );
        }
        found.conclude(result)
    }

    /// Determines the role by the answer to the check, if the pool has roles.
    fn find_role(&self, answer: &ParsedResponse<'_>, found: &mut Findings) -> CheckResult {
        found.read(&self.server, answer);
        let Some(
            check @ RoleCheck {
                source:
                    RoleSource::Answer {
                        leader, replica, ..
                    },
                ..
            },
        ) = &self.settings.role
        else {
            return (Outcome::Answered, String::new());
        };
        let (conditions, headers) = ((leader, replica.as_ref()), HeaderMap::new());
        let (report, result) =
            role_report::evaluate(&self.server, check, conditions, "it", &headers, answer);
        found.role = Some(report);
        result
    }
}

/// Returns true if the result says nothing about the server.
fn is_not_checked((outcome, _): &CheckResult) -> bool {
    *outcome == Outcome::NotChecked
}
