//! Reads `check` of `[pool.NAME]`.

use std::ops::RangeInclusive;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeValue;

use super::condition::{read_condition, read_json_test, read_pattern};
use super::credentials::{read_headers, read_tls};
use super::pool::RoleTable;
use crate::base::name::check_grpc_service;
use crate::model::{
    AgentCheck, Breaker, Check, CheckKind, CheckType, Condition, Method, Observe, Protocol,
    StatusRange, Tls, UncheckedTimeout,
};
use crate::parser::fields::Fields;
use crate::parser::value;

/// Allowed intervals. More frequent checks would only add load to the server.
pub(super) const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_hours(1);
/// Allowed values for `rise`, `fall` and `error_limit`.
pub(super) const COUNT_RANGE: RangeInclusive<u32> = 1..=1000;
/// Allowed values for `error_window` and `open_time`.
const BREAKER_TIME_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_hours(24);
/// Allowed durations for `unchecked_timeout`.
const UNCHECKED_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(7 * 24);

/// Keys that only HTTP checks have.
const HTTP_KEYS: [&str; 6] = [
    "method",
    "path",
    "expect_status",
    "expect_body",
    "json",
    "headers",
];
/// Keys that only TCP checks have.
const TCP_KEYS: [&str; 2] = ["send", "expect"];

pub(super) fn read(mut fields: Fields<'_>, role_key: RoleTable) -> Check {
    let check_type = fields.read_required("type", "type = \"tcp\" or type = \"http\"", value::word);
    // Without a valid type, it is unknown which keys belong to it.
    let check_type = check_type.map(Spanned::into_inner);
    let protocol = check_type.and_then(CheckType::protocol);
    let kind = match protocol {
        Some(protocol) => read_query_kind(&mut fields, protocol),
        None if check_type == Some(CheckType::Grpc) => read_grpc_kind(&mut fields, role_key),
        None => read_kind(&mut fields, check_type, role_key),
    };
    match check_type {
        Some(CheckType::Grpc) | None => _ = fields.value("service"),
        Some(_) => fields.report_unsupported_keys(&["service"], NEEDS_GRPC),
    }
    let tls = read_check_tls(&mut fields, check_type);
    if !protocol.is_some_and(Protocol::negotiates_tls) {
        report_optional_tls(&mut fields, "tls");
    }
    report_optional_tls(&mut fields, "agent_tls");
    let mut check = Check {
        tls,
        headers: read_headers(&mut fields),
        port: fields.read("port", value::port),
        ..Check::with_defaults(kind)
    };
    fields.set("service_port", value::boolean, &mut check.service_port);
    check.last_resort = fields
        .table("last_resort", "last_resort")
        .and_then(read_condition);
    match check.kind {
        CheckKind::Http { .. } => {
            check.alive_path = fields.read("alive_path", value::path);
            check.login_path = fields.read("login_path", value::path);
            check.last_resort_path = fields.read("last_resort_path", value::path);
            fields.set("keep_alive", value::boolean, &mut check.keep_alive);
        }
        CheckKind::Grpc { .. } => {
            fields.set("keep_alive", value::boolean, &mut check.keep_alive);
            let keys = ["alive_path", "login_path", "last_resort_path"];
            fields.report_unsupported_keys(&keys, "only for an http check; remove it");
        }
        _ => fields.report_unsupported_keys(
            &["alive_path", "login_path", "keep_alive", "last_resort_path"],
            "only for an http check; remove it",
        ),
    }
    check.send_proxy = fields.read("send_proxy", value::boolean);
    fields.set("rise", value::number(COUNT_RANGE), &mut check.rise);
    fields.set("fall", value::number(COUNT_RANGE), &mut check.fall);
    fields.set("space_failures", value::boolean, &mut check.space_failures);
    fields.set("init_state", value::word, &mut check.init_state);
    check.agent = read_agent(&mut fields, check.tls.as_ref());
    (check.observe, check.breaker) = read_breaker(&mut fields);
    read_times(&mut fields, &mut check);
    fields.report_unknown_keys();
    check
}

/// Reads the intervals and the timeout. Their defaults depend on `interval`.
fn read_times(fields: &mut Fields<'_>, check: &mut Check) {
    let interval = fields.read("interval", value::duration(INTERVAL_RANGE));
    let fast = fields.read_spanned("fast_interval", value::duration(INTERVAL_RANGE));
    // An invalid `interval` has already been reported. In that case, do not compare other settings
    // with the default interval.
    let is_interval_known = interval.is_some() || fields.value("interval").is_none();
    let interval = interval.unwrap_or(Check::INTERVAL);
    if let Some(time) = &fast
        && *time.get_ref() > interval
        && is_interval_known
    {
        let longest = humantime::format_duration(interval);
        let reason =
            format!("fast_interval: longer than the interval; write at most \"{longest}\"");
        fields.report(&time.span(), reason);
    }
    check.interval = interval;
    check.fast_interval = fast.map_or(Check::default_fast_interval(interval), Spanned::into_inner);
    (check.down_interval, check.timeout) = (interval, interval);
    let time = value::duration(INTERVAL_RANGE);
    // A system sets this key, and must not conflict with a shorter interval in the file.
    let queue_interval = fields.read("queue_interval", &time);
    check.queue_interval = queue_interval
        .unwrap_or(Duration::MAX)
        .min(check.fast_interval);
    fields.set("down_interval", &time, &mut check.down_interval);
    fields.set("timeout", &time, &mut check.timeout);
    check.connect_timeout = fields.read("connect_timeout", &time);
    let unchecked = &mut check.unchecked_timeout;
    fields.set("unchecked_timeout", parse_unchecked_timeout, unchecked);
}

fn parse_unchecked_timeout(value: &DeValue<'_>) -> Result<UncheckedTimeout, String> {
    if value.as_str() == Some("off") {
        return Ok(UncheckedTimeout::Off);
    }
    match value::duration(UNCHECKED_RANGE)(value) {
        Ok(time) => Ok(UncheckedTimeout::After(time)),
        Err(reason) => Err(format!("\"off\" sets no limit, but {reason}")),
    }
}

/// Reads `tls`. HTTPS checks use TLS even without this key.
fn read_check_tls(fields: &mut Fields<'_>, check_type: Option<CheckType>) -> Option<Tls> {
    let tls = read_tls(fields, "tls");
    if check_type != Some(CheckType::Https) {
        return tls;
    }
    if let Some(value) = fields.value("tls")
        && matches!(value.get_ref(), DeValue::Boolean(false))
    {
        let reason = "tls: an https check always uses TLS; remove tls, or set type = \"http\"";
        fields.report(&value.span(), reason);
    }
    tls.or_else(|| Some(Tls::default()))
}

/// Reports `required = false` for a protocol in which the server cannot decline TLS.
fn report_optional_tls(fields: &mut Fields<'_>, key: &'static str) {
    let required = fields
        .value(key)
        .and_then(|tls| tls.get_ref().get("required"));
    if let Some(required) = required.filter(|value| value.get_ref().as_bool() == Some(false)) {
        let reason = "required: only PostgreSQL and MySQL can decline TLS; remove it";
        fields.report(&required.span(), reason);
    }
}

/// The problem of `service` with a check of another type.
const NEEDS_GRPC: &str = "only for a grpc check; remove it, or set type = \"grpc\"";

fn read_grpc_kind(fields: &mut Fields<'_>, role_key: RoleTable) -> CheckKind {
    let reason = "not allowed in a grpc check, which calls grpc.health.v1; remove it, or write \
                  service = \"NAME\"";
    let for_http = Vec::from_iter(HTTP_KEYS.into_iter().filter(|&key| key != "headers"));
    fields.report_unsupported_keys(&for_http, reason);
    fields.report_unsupported_keys(&TCP_KEYS, reason);
    fields.report_unsupported_keys(&["query"], NEEDS_DATABASE);
    let service = fields.read("service", parse_service);
    // With roles, the whole server may only be SERVING on the leader.
    let whole_server = (role_key == RoleTable::Absent).then(String::new);
    CheckKind::Grpc {
        service: service.or(whole_server),
    }
}

/// Parses the name of a gRPC service.
pub(super) fn parse_service(value: &DeValue<'_>) -> Result<String, String> {
    check_grpc_service(value::text(value)?)
}

fn read_query_kind(fields: &mut Fields<'_>, protocol: Protocol) -> CheckKind {
    let reason = format!("not allowed in a {protocol} check; remove it, or write query and expect");
    fields.report_unsupported_keys(&HTTP_KEYS, &reason);
    fields.report_unsupported_keys(&["send"], &reason);
    let mut query = read_queries(fields, protocol);
    if query.is_empty() {
        query.push(protocol.default_query().to_owned());
    }
    let expect = match fields.value("expect") {
        Some(table) if table.get_ref().is_table() => {
            fields.subtable(table, "expect").and_then(read_condition)
        }
        _ => read_pattern(fields, "expect").map(Condition::Contains),
    };
    CheckKind::Query {
        protocol,
        query,
        expect,
    }
}

/// Reads `query`: one query, or a list.
pub(super) fn read_queries(fields: &mut Fields<'_>, protocol: Protocol) -> Vec<String> {
    let queries = fields.read_list("query", |value| match value::query(value)? {
        query if protocol == Protocol::Mongodb && query.contains(char::is_whitespace) => {
            Err("expected the name of a command without arguments, such as \"hello\"".to_owned())
        }
        query => Ok(query),
    });
    queries.into_iter().map(Spanned::into_inner).collect()
}

/// The problem of `query` in a check of another type.
pub(super) const NEEDS_DATABASE: &str =
    "only for checks of type \"postgresql\", \"mysql\", \"redis\" or \"mongodb\"; remove it";

fn read_kind(
    fields: &mut Fields<'_>,
    check_type: Option<CheckType>,
    role_key: RoleTable,
) -> CheckKind {
    let method = fields.read("method", value::word).unwrap_or_default();
    let path = fields.read("path", value::path);
    let expect_status = fields.read("expect_status", value::status_ranges);
    let expect_body = read_pattern(fields, "expect_body");
    let json = read_json_test(fields, "json");
    let send = fields.read("send", parse_send).unwrap_or_default();
    let expect = read_pattern(fields, "expect");
    match check_type {
        Some(_) => fields.report_unsupported_keys(&["query"], NEEDS_DATABASE),
        None => _ = fields.value("query"),
    }
    match check_type {
        Some(CheckType::Tcp) => {
            let reason = "not allowed in a tcp check; remove it, or set type = \"http\"";
            fields.report_unsupported_keys(&HTTP_KEYS, reason);
            return CheckKind::Tcp { send, expect };
        }
        Some(_) => {
            let reason = "not allowed in an http check; remove it, or set type = \"tcp\"";
            fields.report_unsupported_keys(&TCP_KEYS, reason);
        }
        // A missing type is already reported, so the result does not matter.
        None => {}
    }
    if method == Method::Head {
        let reason = "the response to HEAD has no body; remove it, or set method = \"GET\"";
        fields.report_unsupported_keys(&["expect_body", "json"], reason);
    }
    if check_type.is_some() && fields.value("path").is_none() {
        check_missing_path(fields, role_key);
    }
    CheckKind::Http {
        method,
        path,
        expect_status: expect_status.unwrap_or(vec![StatusRange::SUCCESS]),
        expect_body,
        json,
    }
}

/// Validates an HTTP check without a path. Such a check only asks for the role, so the pool needs
/// `role`, and the keys for the check's own request are not allowed.
fn check_missing_path(fields: &mut Fields<'_>, role_key: RoleTable) {
    if role_key == RoleTable::Absent {
        let reason = "an http check without a role needs a path; add path = \"/health\"";
        fields.report(fields.span(), reason);
        return;
    }
    let reason = "the check has no path; add path = \"/health\"";
    fields.report_unsupported_keys(&["method", "expect_status", "expect_body", "json"], reason);
}

/// Reads the `agent_…` keys. With `agent_tls = true`, agent checks use the TLS settings of the
/// health check.
fn read_agent(fields: &mut Fields<'_>, check_tls: Option<&Tls>) -> AgentCheck {
    let port = fields.read("agent_port", value::port);
    let send = fields.read("agent_send", parse_send);
    let tls = read_tls(fields, "agent_tls");
    let tls = tls.map(|tls| match check_tls {
        Some(check_tls) if tls == Tls::default() => check_tls.clone(),
        _ => tls,
    });
    AgentCheck {
        port,
        send: send.unwrap_or_default(),
        tls,
        interval: fields.read("agent_interval", value::duration(INTERVAL_RANGE)),
    }
}

fn read_breaker(fields: &mut Fields<'_>) -> (Observe, Breaker) {
    let observe = fields.read("observe", value::word::<Observe>);
    let mut breaker = Breaker::default();
    let limit = value::number(COUNT_RANGE);
    fields.set("error_limit", limit, &mut breaker.error_limit);
    let time = value::duration(BREAKER_TIME_RANGE);
    fields.set("error_window", &time, &mut breaker.error_window);
    fields.set("open_time", &time, &mut breaker.open_time);
    let observe_given = fields.value("observe").is_some();
    let is_observing = observe.map_or(observe_given, |word| word != Observe::None);
    if !is_observing {
        let reason = "no effect without observe; add observe = \"layer4\"";
        fields.report_unsupported_keys(&["error_limit", "error_window", "open_time"], reason);
    }
    (observe.unwrap_or_default(), breaker)
}

/// Reads a nonempty sequence of bytes to send.
fn parse_send(value: &DeValue<'_>) -> Result<Vec<u8>, String> {
    let bytes = value::bytes(value)?;
    if bytes.is_empty() {
        return Err("the value is empty; remove the key".to_owned());
    }
    Ok(bytes)
}
