//! A single health check of one server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use lb_api::{NO_ROLE, ONLY_CHECK_PORT_REFUSES};
use lb_config::{
    CheckKind, Condition, JsonTest, Method, ParsedResponse, Pattern, Pool, RoleCheck, RolePage,
    RoleRequest, RoleSource, Server, StatusRange,
};
use lb_engine::{CheckReport, Outcome, Role, RoleReport};
use serde_json::Value as Json;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::connect::{Purpose, connect, explain_error};
use super::http::{BODY_MAX, Request, RequestError, Response, Session};
use super::peer::Peer;
use super::stream::Stream;
use super::tcp::{ANSWER_MAX, ExchangeResult, exchange};
use super::{close, role_report, tls_hint};

/// Maximum delay between the deadline of a check and the moment at which the timeout is noticed.
/// After a longer delay, the timeout is attributed to this host and not to the server.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(200);

/// Settings that the checks of all servers in a pool share.
#[derive(Debug)]
pub struct CheckSettings {
    check: lb_config::Check,
    role: Option<RoleCheck>,
}

impl CheckSettings {
    /// Returns the settings of `pool`.
    pub fn new(pool: &Pool) -> Self {
        Self {
            check: pool.check.clone(),
            role: pool.role.clone(),
        }
    }
}

/// The health check of one server. This struct is small, because it is read for every check. The
/// shared settings are usually in the CPU's cache already.
#[derive(Clone, Debug)]
pub struct Check {
    server: Peer,
    /// Address for clients, if it differs from the check address.
    service_address: Option<SocketAddr>,
    settings: Arc<CheckSettings>,
}

/// Result of a check, and its description for operators.
pub type CheckResult = (Outcome, String);

impl Check {
    /// Creates the check of `server`. `peer` describes how to connect to its check port.
    pub fn new(server: &Server, peer: Peer, settings: &Arc<CheckSettings>) -> Self {
        let has_check_address = server.check_address != server.address;
        Self {
            server: peer,
            service_address: has_check_address.then_some(server.address),
            settings: Arc::clone(settings),
        }
    }

    /// Returns true if the check asks for the server's role, so the leader decision needs it.
    pub fn finds_role(&self) -> bool {
        self.settings.role.is_some()
    }

    /// Returns the maximum number of connections that the check has open at the same time.
    pub fn connections(&self) -> usize {
        1 + usize::from(self.service_address.is_some())
    }

    /// Checks the server once, with the configured timeout.
    pub async fn run(&self) -> CheckReport {
        let started = Instant::now();
        let deadline = started + self.settings.check.timeout;
        let mut role = None;
        let service_address = self
            .service_address
            .filter(|_| self.settings.check.service_port);
        let (result, mut service) = tokio::join!(
            self.check_server(deadline, &mut role),
            self.probe_port(service_address, deadline)
        );
        // If only the check port refuses, the server may still accept clients. Probe the service
        // port before new connections are stopped.
        if service.is_none() && result.0 == Outcome::Refused {
            service = self.probe_port(self.service_address, deadline).await;
        }
        let service_outcome = service.as_ref().map(|(outcome, _)| *outcome);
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
        let (outcome, mut detail) = attribute_delay((outcome, detail), deadline);
        if outcome.passed()
            && let Some(warning) = self.server.expiry_warning()
        {
            let separator = if detail.is_empty() { "" } else { "; " };
            detail += &format!("{separator}{warning}");
        }
        CheckReport {
            outcome,
            detail,
            role,
            began: started.into_std(),
            took: started.elapsed(),
            service: service_outcome,
        }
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
                    format!("service port {port} {ONLY_CHECK_PORT_REFUSES}"),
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
        let check = &self.settings.check;
        let limit = check.connect_timeout.unwrap_or(check.timeout);
        let deadline = deadline.min(Instant::now() + limit);
        match timeout_at(deadline, connect(server, self.server.ports, purpose)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(explain_error(&error)),
            Err(_) => {
                let detail = format!("no connection within {:?}", limit.min(check.timeout));
                Err(attribute_delay((Outcome::ConnectTimeout, detail), deadline))
            }
        }
    }

    /// Checks the server at its check port. `role` is set as soon as the server reported it, even
    /// if a later step fails: the engine must learn at once that a leader has lost its role.
    async fn check_server(&self, deadline: Instant, role: &mut Option<RoleReport>) -> CheckResult {
        let purpose = match &self.settings.check.kind {
            _ if self.settings.check.tls.is_some() => Purpose::Request,
            CheckKind::Tcp { expect: None, .. } => Purpose::ProbePort,
            CheckKind::Tcp { send, .. } if send.is_empty() => Purpose::Listen,
            CheckKind::Tcp { .. } | CheckKind::Http { .. } => Purpose::Request,
        };
        let stream = match self.connect(self.server.address, purpose, deadline).await {
            Ok(stream) => stream,
            Err(result) => return result,
        };
        if purpose == Purpose::ProbePort {
            return (Outcome::Connected, String::new());
        }
        let stream = match timeout_at(deadline, Box::pin(self.server.start_tls(stream))).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return explain_error(&error),
            Err(_) => {
                let detail = format!("no TLS handshake within {:?}", self.settings.check.timeout);
                return (Outcome::TlsTimeout, detail);
            }
        };
        let mut answer_start = Vec::new();
        // Boxed, because this future is large and not every check needs it.
        let exchange = Box::pin(self.run_exchange(stream, deadline, role, &mut answer_start));
        let result = match timeout_at(deadline, exchange).await {
            Ok(Ok(result)) => result,
            Ok(Err(RequestError::Connect(error))) => explain_error(&error),
            Ok(Err(error @ RequestError::NoAnswer(_))) => match error.tls_error() {
                Some(why) => (Outcome::TlsFailed, why),
                None => (Outcome::Closed, error.to_string()),
            },
            Ok(Err(error)) => (
                Outcome::InvalidAnswer,
                format!("{error}: {}", self.server.quote_line(&answer_start)),
            ),
            Err(_) => self.answer_timeout(&answer_start),
        };
        match self.settings.check.tls.is_some() {
            true => result,
            false => tls_hint::add_tls_hint(&self.settings.check.kind, result, &answer_start),
        }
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
        stream: Stream,
        deadline: Instant,
        role: &mut Option<RoleReport>,
        answer_start: &mut Vec<u8>,
    ) -> Result<CheckResult, RequestError> {
        match &self.settings.check.kind {
            CheckKind::Tcp {
                send,
                expect: Some(expect),
            } => {
                self.check_tcp(stream, deadline, (send, expect), role, answer_start)
                    .await
            }
            CheckKind::Tcp { expect: None, .. } => {
                close::close(stream);
                Ok((Outcome::TlsConnected, String::new()))
            }
            CheckKind::Http { .. } => {
                let mut session = Session::new(&self.server, stream, answer_start);
                let result = self.check_http(&mut session, role).await;
                session.end();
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
        role: &mut Option<RoleReport>,
        answer_start: &mut Vec<u8>,
    ) -> Result<CheckResult, RequestError> {
        let exchange =
            timeout_at(deadline, exchange(&mut stream, send, expect, answer_start)).await;
        let failed = |why: &str| {
            let detail = format!("answered {}, {why}", self.server.quote(answer_start));
            Ok((Outcome::UnexpectedContent, detail))
        };
        match exchange {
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
        let Some(check) = &self.settings.role else {
            return Ok((Outcome::Answered, String::new()));
        };
        let RoleSource::Answer {
            leader, replica, ..
        } = &check.source
        else {
            return Ok((Outcome::Answered, String::new()));
        };
        let (conditions, answer) = ((leader, replica), ParsedResponse::parse(answer_start));
        let (report, result) = evaluate_role(
            &self.server,
            check,
            conditions,
            "the answer",
            &HeaderMap::new(),
            &answer,
        );
        *role = Some(report);
        Ok(result)
    }

    /// Sends the HTTP requests of a check and evaluates the responses.
    async fn check_http(
        &self,
        session: &mut Session<'_>,
        role: &mut Option<RoleReport>,
    ) -> Result<CheckResult, RequestError> {
        let mut result = (Outcome::Answered, String::new());
        if let CheckKind::Http {
            method,
            path: Some(path),
            expect_status,
            expect_body,
            json,
        } = &self.settings.check.kind
        {
            let request = Request {
                method: match method {
                    Method::Get => &hyper::Method::GET,
                    Method::Head => &hyper::Method::HEAD,
                    Method::Options => &hyper::Method::OPTIONS,
                },
                is_last: self.settings.role.is_none(),
                ..Request::get(path)
            };
            let expected = (expect_body.as_ref(), json.as_ref());
            result = check_page(session, request, expect_status, expected).await?;
        }
        let Some(check) = &self.settings.role else {
            return Ok(result);
        };
        let (outcome, detail) = match &check.source {
            RoleSource::Paths { leader, replica } => {
                find_role_by_path(session, check, (leader, replica), role).await?
            }
            RoleSource::Answer {
                page: Some(page),
                leader,
                replica,
            } => find_role_by_answer(session, check, page, (leader, replica), role).await?,
            RoleSource::Answer { page: None, .. } => return Ok(result),
        };
        // The role is requested even if the request to the check path failed, because the engine
        // must always learn that a leader has lost its role.
        Ok(if result.0.passed() {
            (outcome, detail)
        } else {
            result
        })
    }
}

/// Returns true if the result says nothing about the server.
fn is_not_checked((outcome, _): &CheckResult) -> bool {
    *outcome == Outcome::NotChecked
}

/// Changes a timeout to [`Outcome::NotChecked`] if it was noticed too late: this host had no CPU time
/// for the check, and the answer may have arrived in time.
fn attribute_delay((outcome, detail): CheckResult, deadline: Instant) -> CheckResult {
    let delay = Instant::now().saturating_duration_since(deadline);
    if outcome.is_timeout() && delay > MAX_TIMER_DELAY {
        let detail = format!("this host had no CPU time for the check for {delay:.1?}");
        return (Outcome::NotChecked, detail);
    }
    (outcome, detail)
}

async fn check_page(
    session: &mut Session<'_>,
    request: Request<'_>,
    expected_status: &[StatusRange],
    (expected_body, expected_json): (Option<&Pattern>, Option<&JsonTest>),
) -> Result<CheckResult, RequestError> {
    let peer = session.peer();
    let answer = session.send(request).await?;
    let status_text = describe_status(peer, request.path, &answer);
    let status = answer.status.as_u16();
    if !expected_status.iter().any(|range| range.contains(status)) {
        return Ok((Outcome::UnexpectedStatus, status_text));
    }
    let failed = |what: String| {
        Ok((
            Outcome::UnexpectedContent,
            format!("{status_text}, but {what}"),
        ))
    };
    let truncation_note = match answer.truncated {
        true => format!(" in its first {BODY_MAX} bytes"),
        false => String::new(),
    };
    if let Some(pattern) = expected_body
        && !pattern.matches(&answer.body)
    {
        let body = peer.quote(&answer.body);
        return failed(format!(
            "the body does not contain the expected text{truncation_note}: {body}"
        ));
    }
    if let Some(test) = expected_json {
        match serde_json::from_slice::<Json>(&answer.body) {
            Err(_) => {
                let body = peer.quote(&answer.body);
                return failed(format!("the body is not JSON{truncation_note}: {body}"));
            }
            Ok(json) if !test.matches(&json) => {
                let found = json.pointer(&test.pointer);
                let found = found.map_or("missing".to_owned(), |found| {
                    peer.excerpt(&found.to_string())
                });
                return failed(format!("{} is {found}", peer.redact_setting(&test.pointer)));
            }
            Ok(_) => {}
        }
    }
    Ok((Outcome::Answered, status_text))
}

/// Determines the role by requesting the leader's path and then the replica's path. The server has
/// the role of the first path that returns status 200 and meets its condition, if it has one.
async fn find_role_by_path(
    session: &mut Session<'_>,
    check: &RoleCheck,
    (leader, replica): (&RolePage, &RolePage),
    role: &mut Option<RoleReport>,
) -> Result<CheckResult, RequestError> {
    let peer = session.peer();
    let mut failure_details = Vec::new();
    for (page, page_role) in [(leader, Role::Leader), (replica, Role::Replica)] {
        let RolePage {
            path,
            condition: required_condition,
        } = page;
        let request = Request {
            is_last: page_role == Role::Replica,
            ..Request::get(path)
        };
        let answer = session.send(request).await?;
        let answer_content = ParsedResponse::parse(&answer.body);
        let required_condition = required_condition
            .as_ref()
            .filter(|_| answer.status == StatusCode::OK);
        let unmet_condition =
            required_condition.filter(|condition| !condition.matches(&answer_content));
        let has_role = answer.status == StatusCode::OK && unmet_condition.is_none();
        let reported_role = if has_role { page_role } else { Role::Unknown };
        *role = Some(role_report::parse(
            peer,
            check,
            reported_role,
            &answer.headers,
            &answer_content,
        ));
        let status_text = describe_status(peer, path, &answer);
        if has_role {
            return Ok((Outcome::Answered, status_text));
        }
        failure_details.push(match unmet_condition {
            Some(condition) => format!(
                "{status_text}, but {}",
                role_report::describe_mismatch(peer, condition, &answer_content)
            ),
            None => status_text,
        });
    }
    Ok((Outcome::UnexpectedStatus, failure_details.join(", ")))
}

/// Determines the role by conditions on one response.
async fn find_role_by_answer(
    session: &mut Session<'_>,
    check: &RoleCheck,
    page: &RoleRequest,
    conditions: (&Condition, &Condition),
    role: &mut Option<RoleReport>,
) -> Result<CheckResult, RequestError> {
    let peer = session.peer();
    let mut request = Request::get(&page.path);
    if let Some(body) = &page.post {
        (request.method, request.body) = (&hyper::Method::POST, body);
    }
    let answer = session.send(request).await?;
    let (name, answer_content) = (
        describe_status(peer, &page.path, &answer),
        ParsedResponse::parse(&answer.body),
    );
    let (report, result) = evaluate_role(
        peer,
        check,
        conditions,
        &name,
        &answer.headers,
        &answer_content,
    );
    *role = Some(report);
    Ok(result)
}

/// Determines the role by the answer. `name` is how the result's description refers to the answer,
/// such as `200 OK at /status`.
fn evaluate_role(
    peer: &Peer,
    check: &RoleCheck,
    conditions: (&Condition, &Condition),
    name: &str,
    headers: &HeaderMap,
    answer: &ParsedResponse<'_>,
) -> (RoleReport, CheckResult) {
    let role = role_report::find_role(conditions, answer);
    let role_result = match role {
        Role::Leader | Role::Replica => (Outcome::Answered, format!("{role} by {name}")),
        Role::Unknown => {
            let missing_role = role_report::describe_missing_role(peer, conditions, answer);
            let detail = format!("{name} {NO_ROLE}: {missing_role}");
            (Outcome::UnexpectedContent, detail)
        }
    };
    (
        role_report::parse(peer, check, role, headers, answer),
        role_result,
    )
}

/// Returns for example `503 Service Unavailable at /primary`.
fn describe_status(peer: &Peer, path: &str, answer: &Response) -> String {
    format!("{} at {}", answer.status, peer.redact_setting(path))
}
