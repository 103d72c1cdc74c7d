//! Reads the keys of a service in the mode `http`, and rejects those that cannot work in it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use toml::Spanned;
use toml::de::DeValue;

use super::pool::ParsedPool;
use super::{fresh_reads, service_tls};
use crate::model::{ForwardedFor, Mode, PortTls, Route, ServerTls};
use crate::parser::fields::{Fields, type_name};
use crate::parser::value;

const ANSWER_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_hours(24);

/// The keys that only this mode has.
#[derive(Default)]
pub(super) struct HttpKeys {
    pub(super) reads: Option<Spanned<Route>>,
    /// `None` without `fresh_reads`.
    pub(super) catch_up_time: Option<Duration>,
    pub(super) read_paths: Vec<String>,
    pub(super) write_paths: Vec<String>,
    pub(super) forwarded_for: ForwardedFor,
    pub(super) forwarded_for_except: Vec<IpNet>,
    pub(super) redirect_is_refusal: Option<bool>,
    pub(super) server_reads_bodies: bool,
    pub(super) answer_timeout: Option<Duration>,
    pub(super) tls: Option<Arc<PortTls>>,
    pub(super) server_tls: Option<Arc<ServerTls>>,
}

pub(super) fn read(
    fields: &mut Fields<'_>,
    mode: Mode,
    route: Option<&Spanned<Route>>,
    pool: Option<&ParsedPool>,
) -> HttpKeys {
    if mode != Mode::Http {
        let keys = [
            "reads",
            "fresh_reads",
            "catch_up_time",
            "read_paths",
            "write_paths",
            "forwarded_for",
            "forwarded_for_except",
            "redirect_is_refusal",
            "server_reads_bodies",
            "answer_timeout",
        ];
        let reason = "only a service that reads HTTP requests can use this; set mode = \"http\"";
        fields.report_unsupported_keys(&keys, reason);
        let reason = "in this mode, TLS passes through from the clients to the servers; remove the \
                      key, or set mode = \"http\"";
        fields.report_unsupported_keys(&["tls", "server_tls"], reason);
        return HttpKeys::default();
    }
    report_kernel_settings(fields);
    if let Some(pool) = pool {
        report_other_protocol(fields, pool);
    }
    let mut reads = fields.read_spanned("reads", |value| match value.as_str() {
        Some("followers") => {
            Err("unknown value \"followers\"; write \"replicas-first\"".to_owned())
        }
        _ => value::word(value),
    });
    let catch_up_time = fresh_reads::read(fields, route, &mut reads, pool);
    let read_paths = fields.read_list("read_paths", parse_path);
    let write_paths = fields.read_list("write_paths", parse_path);
    for path in read_paths.iter().filter(|path| write_paths.contains(path)) {
        let reason = format!(
            "read_paths: \"{}\" is in write_paths, too; remove one",
            path.get_ref()
        );
        fields.report(&path.span(), reason);
    }
    let (forwarded_for, forwarded_for_except) = read_forwarded_for(fields);
    HttpKeys {
        reads,
        catch_up_time,
        read_paths: read_paths.into_iter().map(Spanned::into_inner).collect(),
        write_paths: write_paths.into_iter().map(Spanned::into_inner).collect(),
        forwarded_for,
        forwarded_for_except,
        redirect_is_refusal: fields.read("redirect_is_refusal", value::boolean),
        server_reads_bodies: fields.read("server_reads_bodies", value::boolean) == Some(true),
        answer_timeout: fields.read("answer_timeout", value::duration(ANSWER_TIMEOUT_RANGE)),
        tls: service_tls::read_port(fields),
        server_tls: service_tls::read_servers(fields, pool.map(|parsed| &parsed.pool)),
    }
}

/// Reads `forwarded_for` and `forwarded_for_except`.
fn read_forwarded_for(fields: &mut Fields<'_>) -> (ForwardedFor, Vec<IpNet>) {
    let rule = fields.read("forwarded_for", parse_forwarded_for);
    let is_invalid = rule.is_none() && fields.peek("forwarded_for").is_some();
    let rule = rule.unwrap_or_default();
    let except = fields.read_list("forwarded_for_except", value::prefix);
    if let Some(first) = except.first()
        && rule == ForwardedFor::Off
        && !is_invalid
    {
        let reason = "forwarded_for_except: no effect without forwarded_for; add forwarded_for = true, or remove it";
        fields.report(&first.span(), reason);
    }
    (rule, except.into_iter().map(Spanned::into_inner).collect())
}

fn parse_forwarded_for(value: &DeValue<'_>) -> Result<ForwardedFor, String> {
    let values = "true, false, \"replace\" or \"if-none\"";
    match (value.as_bool(), value.as_str()) {
        (Some(false), _) => Ok(ForwardedFor::Off),
        (Some(true), _) => Ok(ForwardedFor::Append),
        (_, Some(ForwardedFor::REPLACE)) => Ok(ForwardedFor::Replace),
        (_, Some(ForwardedFor::IF_NONE)) => Ok(ForwardedFor::IfNone),
        (_, Some(text)) => Err(format!("unknown value \"{text}\"; write {values}")),
        (None, None) => Err(format!("expected {values}, found {}", type_name(value))),
    }
}

fn parse_path(value: &DeValue<'_>) -> Result<String, String> {
    let path = value::path(value)?;
    if let Some(found) = path.chars().find(|letter| "?*%;\\".contains(*letter)) {
        return Err(format!(
            "a path cannot contain {found:?}; write its first whole segments, such as \"/v1/kv\", \
             which also match all longer paths"
        ));
    }
    Ok(match path.trim_end_matches('/') {
        "" => "/".to_owned(),
        trimmed => trimmed.to_owned(),
    })
}

fn report_kernel_settings(fields: &Fields<'_>) {
    let answers = "lb answers such a request with the status 503";
    for (key, word, why) in [
        (
            "local_clients",
            "connect",
            "lb would not see the requests of these clients",
        ),
        ("on_no_target", "drop", answers),
        ("on_full", "drop", answers),
        ("on_idle", "remove", "an idle connection is closed"),
    ] {
        if let Some(value) = fields
            .peek(key)
            .filter(|it| it.get_ref().as_str() == Some(word))
        {
            let reason =
                format!("{key}: \"{word}\" cannot work in the mode \"http\": {why}; remove it");
            fields.report(&value.span(), reason);
        }
    }
}

/// Reports a pool whose checks show that the port for clients does not speak the protocol of the service.
fn report_other_protocol(fields: &Fields<'_>, parsed: &ParsedPool) {
    let (Some(mode), None) = (fields.peek("mode"), fields.peek("server_port")) else {
        return;
    };
    let pool = &parsed.pool;
    let mut servers = pool.servers.iter();
    let checks_client_port = match pool.host_servers.first() {
        Some(first) => first
            .check_port
            .is_none_or(|port| Some(port) == first.host.port()),
        None => servers.any(|server| server.check_address == server.address),
    };
    let server_tls = fields.peek("server_tls").map(Spanned::get_ref);
    let is_plain = server_tls.is_none_or(|it| it.as_bool() == Some(false));
    let why = if pool.sessions.is_some() || pool.check.kind.protocol().is_some() {
        "do not speak HTTP with their clients; remove mode = \"http\""
    } else if pool.check.tls.is_some() && checks_client_port && is_plain {
        "need TLS; add server_tls = true"
    } else {
        return;
    };
    let name = &pool.name;
    let reason = format!(
        "mode: the servers of pool \"{name}\" {why}, or name their port for plain HTTP in server_port"
    );
    fields.report(&mode.span(), reason);
}
