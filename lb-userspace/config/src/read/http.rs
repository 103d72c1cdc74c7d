//! Reads the keys of a service in the mode `http`, and rejects those that cannot work in it.

use std::ops::RangeInclusive;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeValue;

use super::pool::ParsedPool;
use crate::model::{Mode, Route};
use crate::parser::fields::Fields;
use crate::parser::value;

const ANSWER_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_hours(24);

/// The keys that only this mode has.
#[derive(Default)]
pub(super) struct HttpKeys {
    pub(super) reads: Option<Spanned<Route>>,
    pub(super) read_paths: Vec<String>,
    pub(super) write_paths: Vec<String>,
    pub(super) forwarded_for: bool,
    pub(super) answer_timeout: Option<Duration>,
}

pub(super) fn read(fields: &mut Fields<'_>, mode: Mode, pool: Option<&ParsedPool>) -> HttpKeys {
    if mode != Mode::Http {
        let keys = [
            "reads",
            "read_paths",
            "write_paths",
            "forwarded_for",
            "answer_timeout",
        ];
        let reason = "only a service that reads HTTP requests can use this; set mode = \"http\"";
        fields.report_unsupported_keys(&keys, reason);
        return HttpKeys::default();
    }
    report_kernel_settings(fields);
    if let Some(pool) = pool {
        report_other_protocol(fields, pool);
    }
    let reads = fields.read_spanned("reads", |value| match value.as_str() {
        Some("followers") => {
            Err("unknown value \"followers\"; write \"replicas-first\"".to_owned())
        }
        _ => value::word(value),
    });
    let read_paths = fields.read_list("read_paths", parse_path);
    let write_paths = fields.read_list("write_paths", parse_path);
    for path in read_paths.iter().filter(|path| write_paths.contains(path)) {
        let reason = format!(
            "read_paths: \"{}\" is in write_paths, too; remove one",
            path.get_ref()
        );
        fields.report(&path.span(), reason);
    }
    HttpKeys {
        reads,
        read_paths: read_paths.into_iter().map(Spanned::into_inner).collect(),
        write_paths: write_paths.into_iter().map(Spanned::into_inner).collect(),
        forwarded_for: fields
            .read("forwarded_for", value::boolean)
            .unwrap_or(false),
        answer_timeout: fields.read("answer_timeout", value::duration(ANSWER_TIMEOUT_RANGE)),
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

/// Reports a pool whose checks show that the port for clients does not speak plain HTTP.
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
    let why = if pool.sessions.is_some() || pool.check.kind.protocol().is_some() {
        "do not speak HTTP with their clients"
    } else if pool.check.tls.is_some() && checks_client_port {
        "need TLS, which this mode lacks"
    } else {
        return;
    };
    let name = &pool.name;
    let reason = format!(
        "mode: the servers of pool \"{name}\" {why}; remove mode = \"http\", or name their port for plain HTTP in server_port"
    );
    fields.report(&mode.span(), reason);
}
