//! Prints a configuration as TOML with its defaults, for `lb check --print`. Reading the output
//! gives the same configuration.
//!
//! The types derive `Serialize`, which prints each field as a key. The functions here print fields
//! that have another form in TOML. They also take an `Option`, for types such as `ServiceKeys`.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use http::header::HeaderValue;
use regex::bytes::Regex;
use serde::{Serialize, Serializer};
use toml::{Table, Value};

use super::config::NO_CGROUP;
use super::secrets::{HIDDEN, Secrets, hide_passwords, hide_query};
use super::{
    Condition, Config, ConnectionAction, Header, LocalClients, LogOutput, LoggedConnections,
    Pattern, Pool, Protocol, RolePage, ServerTls, StatusRange, Tls,
};
use crate::base::size::format_size;
use crate::base::toml_text::{Writer, to_table};
use crate::word::Word as _;

/// Keys with data that checks send, which may contain a password.
const SENT_DATA: [&str; 4] = ["send", "agent_send", "post", "password"];

impl fmt::Display for Config {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&Writer::format_file(self.to_toml_table()))
    }
}

impl Config {
    /// Formats the configuration for a bug report: `…` replaces headers, data that checks send,
    /// and the values of `variables`.
    pub(crate) fn to_toml_without_secrets(&self, variables: &Secrets) -> String {
        let mut file = self.to_toml_table();
        hide_secrets(&mut file, variables);
        Writer::format_file(file)
    }

    pub(super) fn to_toml_table(&self) -> Table {
        let mut file = to_table(self);
        for (name, pool) in &self.pools {
            if let Some(keys) = file["pool"][name.as_str()].as_table_mut() {
                if pool.kubernetes.is_none() {
                    keys.insert("server".to_owned(), server_rows(pool));
                }
                if let Some(login) = &pool.check.login {
                    keys.insert("login".to_owned(), to_table(login).into());
                }
                add_allow_cleartext(keys, pool);
                if let Some(discover) = &pool.discover
                    && let [pointer] = discover.list.as_slice()
                {
                    keys["discover"]["list"] = pointer.as_str().into();
                }
            }
        }
        let services = file.get_mut("service").and_then(Value::as_table_mut);
        for (_, service) in services.into_iter().flatten() {
            if let Some(keys) = service.as_table_mut() {
                keys.entry("on_down")
                    .or_insert(None::<ConnectionAction>.word().into());
            }
        }
        remove_unsupported_keys(&mut file);
        file
    }
}

/// Adds the default of `allow_cleartext` to the logins for PostgreSQL. All others reject the key.
fn add_allow_cleartext(keys: &mut Table, pool: &Pool) {
    let add = |login: Option<&mut Value>, protocol| {
        if let (Some(Value::Table(login)), Some(Protocol::Postgresql)) = (login, protocol) {
            login.entry("allow_cleartext").or_insert(false.into());
        }
    };
    add(keys.get_mut("login"), pool.check.kind.protocol());
    let of_sessions = keys.get_mut("sessions").and_then(|it| it.get_mut("login"));
    add(of_sessions, pool.sessions.as_ref().map(|it| it.protocol));
}

pub(super) fn hide_secrets(table: &mut Table, variables: &Secrets) {
    for (key, value) in table.iter_mut() {
        match value {
            value if SENT_DATA.contains(&key.as_str()) && !is_named_table(value) => {
                *value = HIDDEN.into()
            }
            Value::Table(headers) if key == "headers" => {
                for (_, header) in headers.iter_mut() {
                    match header {
                        Value::String(text) => HIDDEN.clone_into(text),
                        from_file => hide_in_value(from_file, variables),
                    }
                }
            }
            value => hide_in_value(value, variables),
        }
    }
}

/// Returns true for a pool or a service, which can have the same name as a key.
fn is_named_table(value: &Value) -> bool {
    ["server", "kubernetes", "listen"]
        .iter()
        .any(|key| value.get(key).is_some())
}

fn hide_in_value(value: &mut Value, variables: &Secrets) {
    match value {
        Value::String(path) if path.starts_with('/') => *path = variables.hide(&hide_query(path)),
        Value::String(text) => *text = variables.hide(&hide_passwords(text)),
        Value::Array(values) => {
            for value in values {
                hide_in_value(value, variables);
            }
        }
        Value::Table(table) => hide_secrets(table, variables),
        _ => {}
    }
}

/// Returns the servers in the order of the configuration file.
fn server_rows(pool: &Pool) -> Value {
    // Servers that were resolved from host names are not in the configuration file.
    let static_servers = pool.servers.iter().filter(|server| server.host.is_none());
    let mut rows: Vec<Table> = static_servers.map(to_table).collect();
    for (index, host_entry) in pool.host_servers.iter().enumerate() {
        let mut row = to_table(&host_entry.template);
        row["address"] = host_entry.host.to_string().into();
        if host_entry.check_port.is_none() {
            row.remove("check_port");
        }
        rows.insert(host_entry.position + index, row);
    }
    rows.into()
}

/// Removes keys that the parser would reject because of the values of other keys.
fn remove_unsupported_keys(table: &mut Table) {
    let has = |key: &str, text: &str| table.get(key).and_then(Value::as_str) == Some(text);
    let has_path = table.contains_key("path");
    let can_keep_connection = has("type", "http") || has("type", "grpc");
    let counts_errors = has("observe", "layer4");
    let uses_one_server = has("algorithm", "first");
    let reads_requests = has("mode", "http");
    table.retain(|key, value| match key {
        // Pools and services can have the same names as these keys.
        _ if value.is_table() => true,
        "method" | "expect_status" => has_path,
        "keep_alive" => can_keep_connection,
        "error_limit" | "error_window" | "open_time" => counts_errors,
        "fresh_reads" | "forwarded_for" | "redirect_is_refusal" | "server_reads_bodies" => {
            reads_requests
        }
        "failback" => uses_one_server,
        _ => true,
    });
    for (_, inner) in table.iter_mut() {
        inner
            .as_table_mut()
            .into_iter()
            .for_each(remove_unsupported_keys);
    }
}

/// Prints a duration with its unit.
pub fn duration<S: Serializer>(
    time: &(impl Copy + Into<Option<Duration>>),
    out: S,
) -> Result<S::Ok, S::Error> {
    let time: Option<Duration> = (*time).into();
    let text = time.map(|time| humantime::format_duration(time).to_string());
    text.serialize(out)
}

/// Prints a size with its unit.
pub(super) fn size<S: Serializer>(
    bytes: &(impl Copy + Into<Option<usize>>),
    out: S,
) -> Result<S::Ok, S::Error> {
    let bytes: Option<usize> = (*bytes).into();
    bytes.map(format_size).serialize(out)
}

/// Prints bytes as a string if they are printable, else as hexadecimal digits.
pub fn bytes<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    match printable_text(bytes) {
        Some("") => out.serialize_none(),
        Some(text) => out.serialize_str(text),
        None => out.collect_map([("hex", to_hex(bytes))]),
    }
}

/// Prints bytes as hexadecimal digits.
pub(super) fn hex<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&to_hex(bytes))
}

/// Prints a pattern as a condition, with `body`, `hex` or `regex`.
pub(super) fn pattern_condition<S: Serializer>(
    pattern: &Pattern,
    out: S,
) -> Result<S::Ok, S::Error> {
    let text = match pattern {
        Pattern::Bytes(bytes) => printable_text(bytes),
        Pattern::Regex(_) => None,
    };
    match text {
        Some(text) => out.collect_map([("body", text)]),
        None => pattern.serialize(out),
    }
}

/// Prints a condition that is nested in another condition. It is converted to a table first,
/// because the compiler would otherwise instantiate the generic serializer types without end.
pub(super) fn condition<S: Serializer>(condition: &Condition, out: S) -> Result<S::Ok, S::Error> {
    to_table(condition).serialize(out)
}

pub(super) fn regex<S: Serializer>(regex: &Regex, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(regex.as_str())
}

/// Prints a page as a table if it has a condition, and as a plain path otherwise.
pub(super) fn role_page<S: Serializer>(page: &RolePage, out: S) -> Result<S::Ok, S::Error> {
    match page.condition {
        Some(_) => page.serialize(out),
        None => page.path.serialize(out),
    }
}

/// Like [`role_page`], for a key that may be missing.
pub(super) fn optional_role_page<S: Serializer>(
    page: &Option<RolePage>,
    out: S,
) -> Result<S::Ok, S::Error> {
    match page {
        Some(page) => role_page(page, out),
        None => out.serialize_none(),
    }
}

/// Returns the bytes as text, if all characters are printable.
fn printable_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let is_printable = |letter: char| !letter.is_control() || matches!(letter, '\n' | '\r' | '\t');
    text.chars().all(is_printable).then_some(text)
}

/// Returns two hexadecimal digits for each byte.
fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn is_true<'a>(value: impl Into<Option<&'a bool>>) -> bool {
    value.into() == Some(&true)
}

pub(super) fn cgroup<'a, S: Serializer>(
    clients: impl Into<Option<&'a LocalClients>>,
    out: S,
) -> Result<S::Ok, S::Error> {
    let cgroup = match clients.into() {
        None | Some(LocalClients::SameNetwork) => None,
        Some(LocalClients::None) => Some(NO_CGROUP),
        Some(LocalClients::Cgroup(path)) => Some(path.as_str()),
    };
    cgroup.serialize(out)
}

pub(super) fn port_range<'a, S: Serializer>(
    ports: impl Into<Option<&'a RangeInclusive<u16>>>,
    out: S,
) -> Result<S::Ok, S::Error> {
    let text = ports
        .into()
        .map(|ports| format!("{}-{}", ports.start(), ports.end()));
    text.serialize(out)
}

/// Prints the port of an address.
pub(super) fn port<S: Serializer>(
    address: &(impl Copy + Into<Option<SocketAddr>>),
    out: S,
) -> Result<S::Ok, S::Error> {
    let address: Option<SocketAddr> = (*address).into();
    address.map(|address| address.port()).serialize(out)
}

pub(super) fn listener<S: Serializer>(
    listen: &Option<SocketAddr>,
    out: S,
) -> Result<S::Ok, S::Error> {
    match listen {
        Some(listen) => listen.serialize(out),
        None => out.serialize_str("none"),
    }
}

pub(super) fn logged_connections<S: Serializer>(
    connections: &LoggedConnections,
    out: S,
) -> Result<S::Ok, S::Error> {
    match connections {
        LoggedConnections::Off => out.serialize_str("off"),
        LoggedConnections::Refused => out.serialize_str("refused"),
        LoggedConnections::All => out.serialize_str("all"),
        LoggedConnections::Sampled(share) => out.collect_str(&format_args!("sampled:{share}")),
    }
}

pub(super) fn log_output<S: Serializer>(output: &LogOutput, out: S) -> Result<S::Ok, S::Error> {
    match output {
        LogOutput::Stderr => out.serialize_str("stderr"),
        LogOutput::File(path) => path.serialize(out),
        LogOutput::Syslog(path) => out.collect_str(&format_args!("syslog:{}", path.display())),
        LogOutput::RemoteSyslog(address) => out.collect_str(&format_args!("syslog:{address}")),
    }
}

pub(super) fn header_names<S: Serializer>(
    names: &[http::HeaderName],
    out: S,
) -> Result<S::Ok, S::Error> {
    out.collect_seq(names.iter().map(http::HeaderName::as_str))
}

/// Prints `true` for the default TLS settings.
pub fn tls<S: Serializer>(tls: &Option<Tls>, out: S) -> Result<S::Ok, S::Error> {
    match tls {
        Some(tls) if *tls == Tls::default() => out.serialize_bool(true),
        tls => tls.serialize(out),
    }
}

/// Prints `true` for the default settings.
pub(super) fn server_tls<S: Serializer>(
    tls: &Option<Arc<ServerTls>>,
    out: S,
) -> Result<S::Ok, S::Error> {
    match tls {
        Some(tls) if **tls == ServerTls::default() => out.serialize_bool(true),
        tls => tls.serialize(out),
    }
}

pub(super) fn header_value<S: Serializer>(value: &HeaderValue, out: S) -> Result<S::Ok, S::Error> {
    // The value was read from a string, so it is UTF-8.
    out.serialize_str(&String::from_utf8_lossy(value.as_bytes()))
}

pub(super) fn headers<'a, S: Serializer>(
    headers: impl Into<Option<&'a Vec<Header>>>,
    out: S,
) -> Result<S::Ok, S::Error> {
    let headers = headers.into().into_iter().flatten();
    out.collect_map(headers.map(|header| (header.name.as_str(), &header.value)))
}

impl Serialize for StatusRange {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.first == self.last {
            true => out.serialize_u16(self.first),
            false => out.collect_str(&format_args!("{}-{}", self.first, self.last)),
        }
    }
}
