//! Reads `[pool.NAME]` with its servers. The modules `check` and `role` read its subtables.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use toml::de::DeValue;

use super::{check, discover, role};
use crate::base::name::{PoolName, ServerName, check_name};
use crate::model::config::MAX_CONNECTIONS_RANGE;
use crate::model::pool::WEIGHT_RANGE;
use crate::model::{
    Check, CheckKind, Endpoint, Host, HostServers, Pool, ResolvedAddresses, Server, ServerCheck,
};
use crate::parser::fields::{Fields, Value, type_name};
use crate::parser::value;

/// Allowed values of `slow_start`.
const SLOW_START_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);

/// Allowed values of `dns_interval`.
const DNS_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(1);

/// A pool as far as it could be read, with the positions that `cross_checks` needs for its error
/// messages. Values that could not be read have their defaults.
pub(super) struct ParsedPool {
    pub(super) pool: Pool,
    pub(super) role_key: RoleTable,
    /// The position of each server's address in the file, in the order of `pool.servers`.
    pub(super) address_spans: Vec<Range<usize>>,
}

/// Whether the pool has the key `role`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleTable {
    /// The pool has the key `role` or a misspelling of it. The value may be invalid.
    Given,
    /// The key does not exist.
    Absent,
}

/// Reads one pool.
pub(super) fn read(name: PoolName, mut fields: Fields<'_>) -> ParsedPool {
    let role_key = if fields.has_similar_key("role") {
        RoleTable::Given
    } else {
        RoleTable::Absent
    };
    let check = match fields.table("check", format!("check of pool \"{name}\"")) {
        Some(check) => check::read(check, role_key),
        None => Check::with_defaults(CheckKind::CONNECT),
    };
    let role = fields.table("role", format!("role of pool \"{name}\""));
    let role = role.and_then(|role| role::read(role, &check));
    let slow_start = fields.read("slow_start", value::duration(SLOW_START_RANGE));
    let dns_interval = fields.read("dns_interval", value::duration(DNS_INTERVAL_RANGE));
    let discover = fields.table("discover", format!("discover of pool \"{name}\""));
    let discover = discover.and_then(discover::read);
    let entries = read_servers(&mut fields, &check);
    fields.report_unknown_keys();
    let (mut servers, mut address_spans, mut host_servers) = (Vec::new(), Vec::new(), Vec::new());
    for entry in entries {
        match entry {
            ServerEntry::Address(server, address_span) => {
                servers.push(server);
                address_spans.push(address_span);
            }
            ServerEntry::Host(host_entry) => host_servers.push(HostServers {
                position: servers.len(),
                ..host_entry
            }),
        }
    }
    ParsedPool {
        pool: Pool {
            name,
            check,
            role,
            slow_start,
            dns_interval: dns_interval.unwrap_or(Pool::DNS_INTERVAL),
            discover,
            servers,
            host_servers,
        },
        role_key,
        address_spans,
    }
}

/// A server in the configuration file, by the kind of its address.
#[derive(Debug)]
enum ServerEntry {
    /// A server with an IP address, and the position of the address in the file.
    Address(Server, Range<usize>),
    /// A server with a host name.
    Host(HostServers),
}

const SERVER_EXAMPLE: &str = "server = [{ name = \"n1\", address = \"ADDRESS:PORT\" }]";

fn read_servers(fields: &mut Fields<'_>, check: &Check) -> Vec<ServerEntry> {
    let Some(list) = fields.required_value("server", SERVER_EXAMPLE) else {
        return Vec::new();
    };
    let entries: Vec<Value<'_>> = match list.get_ref() {
        DeValue::Array(array) => array.iter().collect(),
        DeValue::Table(_) => vec![list],
        other => {
            let found = type_name(other);
            let reason =
                format!("server: expected an array, found {found}; write {SERVER_EXAMPLE}");
            fields.report(&list.span(), reason);
            return Vec::new();
        }
    };
    if entries.is_empty() {
        let reason = format!("server: the pool is empty; write {SERVER_EXAMPLE}");
        fields.report(&list.span(), reason);
    }
    let mut seen = SeenServers::default();
    let entries = entries.into_iter().enumerate();
    let servers = entries.filter_map(|(index, entry)| {
        let number = index + 1;
        let name = format!("server {number} of {}", fields.name());
        if let DeValue::String(address) = entry.get_ref() {
            let reason = format!(
                "{name}: expected a table, found a string; write {{ name = \"n{number}\", \
                 address = \"{address}\" }}"
            );
            fields.report(&entry.span(), reason);
            return None;
        }
        let fields = fields.subtable(entry, name)?;
        read_server(fields, check, &mut seen)
    });
    servers.collect()
}

/// The names and addresses of the servers read so far, to find duplicates.
#[derive(Default)]
struct SeenServers {
    names: BTreeSet<ServerName>,
    addresses: BTreeMap<String, ServerName>,
}

fn read_server(
    mut fields: Fields<'_>,
    check: &Check,
    seen: &mut SeenServers,
) -> Option<ServerEntry> {
    let name = fields.read_required("name", "name = \"n1\"", |value| {
        value::text(value)
            .and_then(check_name)
            .map(ServerName::from)
    });
    let address = fields.read_required("address", "address = \"ADDRESS:PORT\"", value::endpoint);
    let check_port = fields.read("check_port", value::port).or(check.port);
    let agent_port = fields.read("agent_port", value::port).or(check.agent.port);
    let weight = fields.read("weight", value::number(WEIGHT_RANGE));
    let max_connections = fields.read("max_connections", value::number(MAX_CONNECTIONS_RANGE));
    let backup = fields.read("backup", value::boolean);
    let own_check = ServerCheck {
        interval: fields.read("interval", value::duration(check::INTERVAL_RANGE)),
        rise: fields.read("rise", value::number(check::COUNT_RANGE)),
        fall: fields.read("fall", value::number(check::COUNT_RANGE)),
    };
    fields.report_unknown_keys();
    let (name, address) = (name?, address?);
    let (name_span, address_span) = (name.span(), address.span());
    let (name, address) = (name.into_inner(), address.into_inner());
    if !seen.names.insert(name.clone()) {
        let reason =
            format!("name: another server of the pool has the name \"{name}\"; rename one");
        fields.report(&name_span, reason);
    }
    let (host, address) = match address {
        Endpoint::Address(address) => (None, address),
        Endpoint::Host(host) => (Some(host.clone()), HostServers::unresolved_address(&host)),
    };
    let address_text = host.as_ref().map_or(address.to_string(), Host::to_string);
    if let Some(other) = seen.addresses.insert(address_text.clone(), name.clone()) {
        let reason =
            format!("address: server \"{other}\" has the same address {address_text}; remove one");
        fields.report(&address_span, reason);
    }
    let template = Server {
        host: host.clone(),
        weight: weight.unwrap_or(Server::WEIGHT),
        max_connections,
        backup: backup.unwrap_or_default(),
        check: own_check,
        ..Server::new(name, address, check_port, agent_port)
    };
    Some(match host {
        None => ServerEntry::Address(template, address_span),
        Some(host) => ServerEntry::Host(HostServers {
            host,
            position: 0,
            template,
            check_port,
            agent_port,
            addresses: ResolvedAddresses::default(),
        }),
    })
}
