//! HAProxy's health checks: `option …-check`, `http-check` and `tcp-check`.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::text::parse_hex;
use lb_config::{CheckKind, Login, Method, Pattern, Protocol, RESERVED_HEADERS};
use regex::bytes::Regex;

use super::databases::{self, Exchange};
use super::quoting::decode_bytes;
use crate::address;
use crate::limits::Size;
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::{CheckRequest, Notes, Role, RoleQuery};
use crate::server_protocols::{self, MySqlLogin};
use crate::systems;
use crate::values::{are_statuses, invalid_value};

/// The lines of a section about health checks.
#[derive(Clone, Debug, Default)]
pub(super) struct CheckLines {
    /// `option …-check`. The last one is used.
    kind: Option<Line>,
    /// `http-check`, `tcp-check` and `external-check`.
    steps: Vec<Line>,
}

/// The ports that all servers of a pool share. A port is `None` if it is not set or differs between
/// the servers.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerPorts {
    /// The port for health checks.
    pub(super) check: Option<u16>,
    /// The port for clients.
    pub(super) service: Option<u16>,
    /// Whether the options of a server enable TLS on the port for health checks.
    pub(super) uses_tls: bool,
}

/// The settings of a health check.
#[derive(Debug, Default)]
pub(super) struct CheckSettings {
    pub(super) request: CheckRequest,
    pub(super) login: Option<Login>,
    pub(super) port: Option<u16>,
    /// Whether the check also connects to the port for clients.
    pub(super) checks_service_port: bool,
    /// Whether the check uses TLS, regardless of the options of the servers.
    pub(super) tls: bool,
    /// HTTP headers of each request.
    pub(super) headers: BTreeMap<String, String>,
}

const CHECK_OPTIONS: [&str; 10] = [
    "httpchk",
    "tcp-check",
    "redis-check",
    "pgsql-check",
    "mysql-check",
    "ssl-hello-chk",
    "smtpchk",
    "ldap-check",
    "spop-check",
    "external-check",
];

impl CheckLines {
    /// Adds a line. Returns false if it is not about health checks.
    pub(super) fn add_line(&mut self, line: &Line) -> bool {
        let (first, second) = (line.lowercase_word(0), line.lowercase_word(1));
        match first.as_str() {
            "option" if CHECK_OPTIONS.contains(&second.as_str()) => self.kind = Some(line.clone()),
            "http-check" | "tcp-check" | "external-check" => {
                // A section's own steps replace those of `defaults`.
                let is_same_kind = |step: &Line| step.word(0).eq_ignore_ascii_case(&first);
                let previous = self.steps.iter().rfind(|step| is_same_kind(step));
                if !line.inherited && previous.is_some_and(|step| step.inherited) {
                    self.steps.retain(|step| !is_same_kind(step));
                }
                self.steps.push(line.clone());
            }
            _ => return false,
        }
        true
    }

    /// Returns the size of all lines.
    pub(super) fn size(&self) -> Size {
        self.kind.iter().chain(&self.steps).map(Size::of).sum()
    }

    /// Returns the step with this action.
    pub(super) fn find_step(&self, action: &str) -> Option<&Line> {
        let mut steps = self.steps.iter();
        steps.find(|step| step.lowercase_word(1) == action)
    }

    /// Returns the name of the primary, if the check asks a Redis Sentinel for it.
    pub(super) fn sentinel_primary(&self) -> Option<String> {
        self.steps.iter().find_map(|step| {
            let sent = decode_bytes(step.word(2));
            let sent = String::from_utf8_lossy(&sent);
            let mut words = sent.split_whitespace();
            words
                .next()
                .filter(|it| it.eq_ignore_ascii_case("sentinel"))?;
            words.nth(1).map(str::to_owned)
        })
    }

    /// Converts the health check.
    pub(super) fn to_settings(&self, ports: ServerPorts, notes: &mut Notes) -> CheckSettings {
        let Some(kind) = &self.kind else {
            for step in &self.steps {
                step.info("not used without the matching `option`", notes);
            }
            return CheckSettings::default();
        };
        let name = kind.lowercase_word(1);
        let steps = |keyword: &str| {
            let steps = self
                .steps
                .iter()
                .filter(|step| step.lowercase_word(0) == keyword);
            steps.cloned().collect::<Vec<_>>()
        };
        let request = match name.as_str() {
            "httpchk" => return http_check(kind, &steps("http-check"), ports, notes),
            "tcp-check" => return tcp_check(&steps("tcp-check"), ports, notes),
            "external-check" => external_check(kind, &steps("external-check"), ports, notes),
            "redis-check" => CheckRequest::Health(server_protocols::default_query(Protocol::Redis)),
            "pgsql-check" => {
                let user = if kind.lowercase_word(2) == "user" {
                    kind.word(3)
                } else {
                    "haproxy"
                };
                let reason = "as in HAProxy, a server passes without a login. To test a login, \
                              write `type = \"postgresql\"` instead of `send` and `expect`, and add \
                              `login`";
                kind.info(reason, notes);
                let startup = server_protocols::postgres_startup(user);
                server_protocols::tcp_exchange(&startup, server_protocols::regex("^R"))
            }
            "mysql-check" => return mysql_check(kind, ports, notes),
            "ssl-hello-chk" => {
                return CheckSettings {
                    tls: true,
                    ..CheckSettings::default()
                };
            }
            "smtpchk" => server_protocols::smtp_check(),
            "ldap-check" => server_protocols::ldap_check(),
            _ => {
                kind.warn_minor("`lb` only tests that the port accepts connections", notes);
                CheckRequest::CONNECT
            }
        };
        CheckSettings {
            request,
            ..CheckSettings::default()
        }
    }
}

/// Remark for a check that logs in.
const LOGIN_REMARK: &str = "the check logs in and keeps its connection. A server that later rejects \
    the login or has too many connections keeps its state";

fn mysql_check(kind: &Line, ports: ServerPorts, notes: &mut Notes) -> CheckSettings {
    let login = (kind.lowercase_word(2) == "user").then(|| MySqlLogin {
        user: kind.word(3),
        has_plugin: kind.lowercase_word(4) == "post-80",
    });
    // With `post-80`, HAProxy's check also passes if the user has a password. And HAProxy starts
    // TLS before the first byte, but MySQL's check starts it in the protocol.
    let Some(MySqlLogin { user, .. }) = login.filter(|it| !it.has_plugin && !ports.uses_tls) else {
        return CheckSettings {
            request: server_protocols::mysql_check(login),
            ..CheckSettings::default()
        };
    };
    kind.info(LOGIN_REMARK, notes);
    CheckSettings {
        request: CheckRequest::Health(server_protocols::default_query(Protocol::Mysql)),
        login: Some(Login {
            user: Some(user.to_owned()),
            ..Login::default()
        }),
        ..CheckSettings::default()
    }
}

/// A connection of a check: a `connect` step and the steps after it.
#[derive(Default)]
struct Connection {
    /// `None`: the check begins without a `connect` step.
    connect: Option<Line>,
    port: Option<u16>,
    tls: bool,
    /// The steps that send or expect something.
    exchange: Vec<Line>,
}

impl Connection {
    /// Reads `connect port 8008 ssl`. Other options are ignored or reported.
    fn read(step: &Line, notes: &mut Notes) -> Self {
        let mut connection = Self {
            connect: Some(step.clone()),
            ..Self::default()
        };
        let mut words = (2..step.words.len()).map(|index| step.lowercase_word(index));
        while let Some(word) = words.next() {
            match word.as_str() {
                "port" => {
                    connection.port = words.next().and_then(|port| port.parse().ok());
                    if connection.port.is_none() {
                        step.warn(invalid_value("write a port"), notes);
                    }
                }
                "ssl" => connection.tls = true,
                "comment" => drop(words.next()),
                "sni" | "alpn" | "proto" => {
                    words.next();
                    step.warn_minor(
                        "checks use HTTP/1.1, and the name in `tls.server_name`",
                        notes,
                    );
                }
                "default" | "linger" => {}
                _ => {
                    let reason = format!("`lb` does not support the option `{word}`");
                    step.warn(reason, notes);
                    break;
                }
            }
        }
        connection
    }
}

/// Splits the steps of a check into connections.
fn split_connections(steps: &[Line], notes: &mut Notes) -> Vec<Connection> {
    let mut connections: Vec<Connection> = Vec::new();
    for step in steps {
        let has_format = step
            .words
            .iter()
            .any(|word| word.ends_with("-lf") || word == "hdr");
        if has_format && step.words.iter().any(|word| word.contains("%[")) {
            step.warn_minor("`lb` sends `%[…]` as it is, without its value", notes);
        }
        match step.lowercase_word(1).as_str() {
            "connect" => connections.push(Connection::read(step, notes)),
            "send" | "send-lf" | "send-binary" | "send-binary-lf" | "expect" => {
                match connections.last_mut() {
                    Some(connection) => connection.exchange.push(step.clone()),
                    None => connections.push(Connection {
                        exchange: vec![step.clone()],
                        ..Connection::default()
                    }),
                }
            }
            _ => step.report_omitted(&DIRECTIVES.haproxy_checks, notes),
        }
    }
    connections
}

impl CheckSettings {
    /// Selects the connection that `lb` uses for the check: the first one that sends or expects
    /// something, or else the very first one. Stores its port and TLS setting, and returns its
    /// steps.
    fn select_connection(
        &mut self,
        connections: Vec<Connection>,
        ports: ServerPorts,
        notes: &mut Notes,
    ) -> Vec<Line> {
        let with_exchange = connections
            .iter()
            .position(|connection| !connection.exchange.is_empty());
        let selected = with_exchange.unwrap_or(0);
        let mut steps = Vec::new();
        for (index, connection) in connections.into_iter().enumerate() {
            let port = connection.port.or(ports.check).or(ports.service);
            if index == selected {
                self.port = connection.port;
                self.tls = connection.tls;
                steps = connection.exchange;
            } else if connection.exchange.is_empty() && port.is_some() && port == ports.service {
                self.checks_service_port = true;
            } else if let Some(step) = &connection.connect {
                let reason = "`lb` does not check this port: it sends requests to one port, and \
                              tests that the port for clients accepts connections";
                step.warn(reason, notes);
            }
        }
        steps
    }
}

/// The HTTP request of `option httpchk` and `http-check`.
struct Request {
    method: String,
    path: String,
    headers: BTreeMap<String, String>,
    /// The accepted statuses. `None`: the file does not name any.
    statuses: Option<BTreeSet<u16>>,
    body: Vec<Pattern>,
}

fn http_check(kind: &Line, steps: &[Line], ports: ServerPorts, notes: &mut Notes) -> CheckSettings {
    let (method, path) = match kind.words_from(2) {
        [] => ("OPTIONS", "/"),
        [path] => split_method(path),
        [method, path, ..] => (method.as_str(), path.as_str()),
    };
    // `option httpchk GET / HTTP/1.1\r\nHost:\ example.com`, the syntax before HAProxy 2.2.
    let headers = headers_after_version(&kind.words_from(4).join(" "));
    let mut request = Request {
        method: method.to_owned(),
        path: path.to_owned(),
        headers,
        statuses: None,
        body: Vec::new(),
    };
    let mut settings = CheckSettings::default();
    let connections = split_connections(steps, notes);
    let steps = settings.select_connection(connections, ports, notes);
    let send_count = steps.iter().filter(|step| is_send(step)).count();
    for step in &steps {
        if !is_send(step) {
            request.read_expect_step(step, notes);
            continue;
        }
        if send_count > 1 {
            step.warn("a check has a single request: the last one is used", notes);
        }
        request.read_send_step(step, notes);
    }
    settings.headers = std::mem::take(&mut request.headers);
    let is_reserved = |name: &str| {
        RESERVED_HEADERS
            .iter()
            .any(|reserved| name.eq_ignore_ascii_case(reserved))
    };
    settings.headers.retain(|name, _| !is_reserved(name));
    settings.request = request.into_request(kind, settings.port.or(ports.check), notes);
    settings
}

/// Returns the headers in `HTTP/1.1\r\nHost: example.com`.
fn headers_after_version(version: &str) -> BTreeMap<String, String> {
    let headers = version
        .split("\r\n")
        .skip(1)
        .filter_map(|line| line.split_once(':'));
    headers
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect()
}

/// Splits `OPTIONS/master`, a frequent typo in guides for Patroni, into method and path. The typo
/// works in HAProxy, because Patroni looks for the role anywhere in the path.
fn split_method(path: &str) -> (&str, &str) {
    let method = ["OPTIONS", "GET", "HEAD"].into_iter().find(|method| {
        let rest = path.strip_prefix(method);
        rest.is_some_and(|rest| rest.starts_with('/'))
    });
    match method {
        Some(method) => (method, &path[method.len()..]),
        None => ("OPTIONS", path),
    }
}

fn is_send(step: &Line) -> bool {
    step.lowercase_word(1) != "expect"
}

impl Request {
    fn read_send_step(&mut self, step: &Line, notes: &mut Notes) {
        let mut words = step.words_from(2).iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().cloned().unwrap_or_default();
            match word.to_ascii_lowercase().as_str() {
                "meth" => self.method = value(),
                "uri" | "uri-lf" => self.path = value(),
                "ver" => self.headers.extend(headers_after_version(&value())),
                "comment" => drop(value()),
                "hdr" => {
                    self.headers.insert(value(), value());
                }
                "body" | "body-lf" => {
                    value();
                    step.warn("`lb` sends no body", notes);
                }
                _ => step.warn(invalid_value("write `meth`, `uri`, `ver` or `hdr`"), notes),
            }
        }
    }

    fn read_expect_step(&mut self, step: &Line, notes: &mut Notes) {
        let Some((is_negated, kind, pattern)) = parse_expect(step, notes) else {
            return step.warn(UNKNOWN_EXPECTATION, notes);
        };
        let is_expected: Box<dyn Fn(u16) -> bool> = match kind.as_str() {
            "status" if !pattern.split(',').all(are_statuses) => {
                return step.warn(invalid_value("write a status such as `200`"), notes);
            }
            "status" => {
                let ranges = pattern.split(',').filter_map(address::parse_ports);
                let ranges: Vec<_> = ranges.collect();
                Box::new(move |status| ranges.iter().any(|range| range.contains(&status)))
            }
            "rstatus" => match Regex::new(&pattern) {
                Ok(regex) => Box::new(move |status| regex.is_match(status.to_string().as_bytes())),
                Err(_) => return step.warn(UNKNOWN_EXPECTATION, notes),
            },
            _ => {
                match parse_pattern(&kind, &pattern).filter(|_| !is_negated) {
                    Some(pattern) => self.body.push(pattern),
                    None => step.warn(UNKNOWN_EXPECTATION, notes),
                }
                return;
            }
        };
        let statuses = self.statuses.take().unwrap_or((100..=599).collect());
        let expected = statuses.into_iter();
        self.statuses = Some(
            expected
                .filter(|status| is_expected(*status) != is_negated)
                .collect(),
        );
    }

    fn into_request(self, kind: &Line, port: Option<u16>, notes: &mut Notes) -> CheckRequest {
        let path = server_protocols::normalize_path(&self.path);
        // Servers with another role answer 503.
        let selects_role = |all: &BTreeSet<u16>| all.contains(&200) && !all.contains(&503);
        let role = server_protocols::detect_role_by_path(&path, port)
            .filter(|_| self.statuses.as_ref().is_none_or(selects_role) && self.body.is_empty());
        let statuses = self.statuses.unwrap_or_else(|| match self.body.is_empty() {
            true => (200..=399).collect(),
            false => (100..=599).collect(),
        });
        let method = match self.method.to_ascii_uppercase().as_str() {
            "HEAD" if self.body.is_empty() => Method::Head,
            "GET" | "HEAD" => Method::Get,
            "OPTIONS" => Method::Options,
            method => {
                kind.warn(format!("`lb` sends GET instead of {method}"), notes);
                Method::Get
            }
        };
        let health = CheckKind::Http {
            method,
            path: Some(path),
            expect_status: server_protocols::status_ranges(|status| statuses.contains(&status)),
            expect_body: server_protocols::all_of(&self.body),
            json: None,
        };
        match role {
            Some((role, kind)) => CheckRequest::Role { kind, role, health },
            None => CheckRequest::Health(health),
        }
    }
}

/// The remark for an `expect` step that cannot be converted.
const UNKNOWN_EXPECTATION: &str =
    "`lb` cannot test this, and considers a server UP if the rest of the check passes";

/// The options of an `expect` step. Each option has a value.
const EXPECT_OPTIONS: [&str; 8] = [
    "min-recv",
    "comment",
    "ok-status",
    "error-status",
    "tout-status",
    "on-success",
    "on-error",
    "status-code",
];

/// Parses `expect [min-recv N] [comment C] [!] WHAT PATTERN`. Returns whether the test is
/// negated, what is tested, and the pattern.
fn parse_expect(step: &Line, notes: &mut Notes) -> Option<(bool, String, String)> {
    let mut words = step.words_from(2).iter();
    let mut is_negated = false;
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_str() {
            "!" => is_negated = true,
            option if EXPECT_OPTIONS.contains(&option) => drop(words.next()),
            kind => {
                let (unnegated_kind, pattern) = (kind.strip_prefix('!'), words.next()?);
                let kind = unnegated_kind.unwrap_or(kind).to_owned();
                if words
                    .next()
                    .is_some_and(|word| !EXPECT_OPTIONS.contains(&&**word))
                    && matches!(
                        &*kind,
                        "string" | "rstring" | "status" | "rstatus" | "binary"
                    )
                {
                    step.warn(invalid_value("put the text in quotes"), notes);
                }
                return Some((
                    is_negated || unnegated_kind.is_some(),
                    kind,
                    pattern.clone(),
                ));
            }
        }
    }
    None
}

fn parse_pattern(kind: &str, pattern: &str) -> Option<Pattern> {
    if pattern.is_empty() {
        return None;
    }
    match kind {
        "string" => Some(Pattern::Bytes(decode_bytes(pattern))),
        "binary" => parse_hex(pattern).ok().map(Pattern::Bytes),
        "rstring" => server_protocols::regex(pattern),
        _ => None,
    }
}

fn tcp_check(steps: &[Line], ports: ServerPorts, notes: &mut Notes) -> CheckSettings {
    let mut settings = CheckSettings::default();
    let connections = split_connections(steps, notes);
    let steps = settings.select_connection(connections, ports, notes);
    let (exchanges, is_complete) = read_exchanges(&steps, notes);
    let query = databases::convert(&exchanges, settings.tls || ports.uses_tls);
    if let Some((request, login)) = query.filter(|_| is_complete) {
        if let Some(step) = steps.first().filter(|_| login.is_some()) {
            notes.info(step.number, "tcp-check", LOGIN_REMARK);
        }
        (settings.request, settings.login) = (request, login);
        return settings;
    }
    let sent_bytes = exchanges.iter().flat_map(|exchange| &exchange.sent);
    let sent_bytes: Vec<u8> = sent_bytes.copied().collect();
    // The expectations for each answer.
    let answers = exchanges.into_iter().map(|exchange| exchange.expected);
    let answers: Vec<Vec<Pattern>> = answers.filter(|answer| !answer.is_empty()).collect();
    let expected = answers.concat();
    let answers: Option<Vec<Pattern>> = (0..).zip(&answers).map(pattern_for_answer).collect();
    let Some(condition) = answers
        .as_ref()
        .and_then(|all| server_protocols::in_order(all))
    else {
        // Without an expected answer, HAProxy only needs the connection.
        return settings;
    };
    let is_pipelined = answers.is_some_and(|answers| answers.len() > 1);
    if let (true, Some(last)) = (
        is_pipelined && !accepts_pipelining(&sent_bytes),
        steps.last(),
    ) {
        let reason = "all requests are sent at once, and the responses are tested together";
        notes.warn_minor(last.number, "several requests of `tcp-check`", reason);
    }
    let port = settings.port.or(ports.check);
    let role = server_protocols::detect_role_by_exchange(&sent_bytes, &expected, &condition)
        .or_else(|| detect_role_by_http_text(&sent_bytes, &condition, port));
    let health = CheckKind::Tcp {
        send: sent_bytes,
        expect: Some(condition),
    };
    settings.request = match role {
        Some((role, kind)) => CheckRequest::Role { kind, role, health },
        None => CheckRequest::Health(health),
    };
    settings
}

/// Reads the `send` and `expect` steps of a `tcp-check`. Also returns false if a step is omitted.
fn read_exchanges(steps: &[Line], notes: &mut Notes) -> (Vec<Exchange>, bool) {
    let (mut exchanges, mut is_complete) = (Vec::new(), true);
    let mut exchange = Exchange::default();
    for step in steps {
        if is_send(step) && !exchange.expected.is_empty() {
            exchanges.push(std::mem::take(&mut exchange));
        }
        let result = match step.lowercase_word(1).as_str() {
            "expect" => {
                let expected = parse_expect(step, notes).filter(|(is_negated, ..)| !is_negated);
                let pattern = expected.and_then(|(_, kind, text)| parse_pattern(&kind, &text));
                let added = pattern.map(|pattern| exchange.expected.push(pattern));
                added.ok_or(UNKNOWN_EXPECTATION)
            }
            action => {
                let bytes = match action {
                    "send" | "send-lf" => Ok(decode_bytes(step.word(2))),
                    _ => parse_hex(step.word(2)).or(Err("these are not hexadecimal digits")),
                };
                if !matches!(&*step.lowercase_word(3), "" | "comment") {
                    step.warn(invalid_value("put the text in quotes"), notes);
                }
                bytes.map(|bytes| exchange.sent.extend(bytes))
            }
        };
        if let Err(reason) = result {
            step.warn(reason, notes);
            is_complete = false;
        }
    }
    exchanges.push(exchange);
    (exchanges, is_complete)
}

/// Returns the pattern for answer number `index`. Removes `^` for all answers but the first,
/// because `lb` matches the concatenated answers.
fn pattern_for_answer((index, expected): (usize, &Vec<Pattern>)) -> Option<Pattern> {
    let without_start_anchor = |pattern: &Pattern| match pattern {
        Pattern::Regex(regex) if index > 0 => {
            server_protocols::regex(regex.as_str().trim_start_matches('^'))
        }
        _ => Some(pattern.clone()),
    };
    let expected: Option<Vec<Pattern>> = expected.iter().map(without_start_anchor).collect();
    server_protocols::all_of(&expected?)
}

/// Returns true if `sent` looks like commands of Redis or PostgreSQL. Both accept a request before
/// they have answered the previous one.
fn accepts_pipelining(sent: &[u8]) -> bool {
    let text = String::from_utf8_lossy(sent).to_ascii_lowercase();
    let commands = ["ping", "auth", "info", "role", "select"];
    commands.iter().any(|command| text.contains(command))
}

/// Detects a `tcp-check` that sends an HTTP request, such as `GET /primary HTTP/1.0`, and expects
/// the status 200.
fn detect_role_by_http_text(
    sent: &[u8],
    expected: &Pattern,
    port: Option<u16>,
) -> Option<(Role, RoleQuery)> {
    let text = String::from_utf8_lossy(sent);
    let mut words = text.split_whitespace();
    words
        .next()
        .filter(|method| ["GET", "HEAD", "OPTIONS"].contains(method))?;
    let path = words.next()?;
    let is_expected = |status: &str| {
        let versions = ["1.0", "1.1"].into_iter();
        let mut answers = versions.map(|version| format!("HTTP/{version} {status}\r\n"));
        answers.any(|answer| expected.matches(answer.as_bytes()))
    };
    if !is_expected("200 OK") || is_expected("503 Service Unavailable") {
        return None;
    }
    server_protocols::detect_role_by_path(path, port)
}

/// Converts an external check script. If the script's name suggests that it looks for the primary
/// of MongoDB, returns the equivalent role check. Otherwise, returns a plain connection check.
fn external_check(
    kind: &Line,
    steps: &[Line],
    ports: ServerPorts,
    notes: &mut Notes,
) -> CheckRequest {
    let command = steps
        .iter()
        .rfind(|step| step.lowercase_word(1) == "command");
    let (number, script) = match command {
        Some(step) => (step.number, step.word(2)),
        None => (kind.number, "the script"),
    };
    let name = script.to_ascii_lowercase();
    let name_contains = |words: &[&str]| words.iter().any(|word| name.contains(word));
    if name_contains(&["mongo"]) && name_contains(&["primary", "master", "writ"]) {
        let reason = "`lb` does not run scripts. Its name suggests that it looks for the primary of \
                   MongoDB, so all clients go to the primary. If the script tests more, clients \
                   also reach a primary that it rejects";
        notes.warn(number, script, reason);
        return CheckRequest::Role {
            kind: RoleQuery::Mongo,
            role: Role::Leader,
            health: CheckKind::CONNECT,
        };
    }
    let mut reason = "the script is not run, and `lb` only tests that the port accepts \
        connections. So clients also reach servers that the script rejects, such as read-only \
        replicas. Publish its result on each server as an HTTP page or agent check"
        .to_owned();
    let known = ports.service.map(systems::with_port).unwrap_or_default();
    if !known.is_empty() {
        reason += &format!(
            ", or replace `check` by `system = \"{}\"`, and set `route`",
            known.join("\"` or `\"")
        );
    }
    notes.warn(number, script, reason);
    CheckRequest::CONNECT
}
