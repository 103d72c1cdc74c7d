//! Reads `server` of `[pool.NAME]`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use toml::Spanned;
use toml::de::DeValue;

use super::check;
use crate::base::name::{ServerName, check_name};
use crate::model::config::MAX_CONNECTIONS_RANGE;
use crate::model::pool::WEIGHT_RANGE;
use crate::model::{
    AdminState, Check, Endpoint, HostServers, ResolvedAddresses, Server, ServerCheck,
};
use crate::parser::fields::{Fields, Value, type_name};
use crate::parser::value;

const SERVER_EXAMPLE: &str = "server = [\"HOST:PORT\"]";

/// A server in the configuration file, by the kind of its address.
#[derive(Debug)]
pub(super) enum ServerEntry {
    /// A server with an IP address, and the position of the address in the file.
    Address(Server, Range<usize>),
    /// A server with a host name.
    Host(HostServers),
}

/// The keys of a server. A server that is written as a string only has an address.
struct ServerKeys {
    name: Option<Spanned<ServerName>>,
    address: Spanned<Endpoint>,
    options: Options,
}

#[derive(Default)]
struct Options {
    check_port: Option<u16>,
    agent_port: Option<u16>,
    weight: Option<u32>,
    max_connections: Option<u32>,
    backup: Option<bool>,
    disabled: bool,
    track: Option<String>,
    check: ServerCheck,
}

/// Reads the servers of a pool. `port` is for addresses without a port.
pub(super) fn read(fields: &mut Fields<'_>, check: &Check, port: Option<u16>) -> Vec<ServerEntry> {
    let entries = read_entries(fields).into_iter().zip(1..);
    let servers = entries.filter_map(|(entry, number)| {
        if entry.get_ref().is_str() {
            let address = fields.parse_value("server", entry, value::endpoint(port))?;
            return Some(ServerKeys {
                name: None,
                address,
                options: Options::default(),
            });
        }
        let name = format!("server {number} of {}", fields.name());
        read_table(fields.subtable(entry, name)?, port)
    });
    let servers: Vec<ServerKeys> = servers.collect();
    let addresses = servers.iter().map(|server| server.address.get_ref());
    let default_names = Endpoint::default_names(addresses);
    let mut seen = SeenServers::default();
    let servers = servers.into_iter().zip(default_names);
    let servers = servers.map(|(mut server, default_name)| {
        let name = server.name.take();
        let name = name.unwrap_or_else(|| Spanned::new(server.address.span(), default_name));
        seen.add(fields, &name, &server.address);
        to_entry(name.into_inner(), server, check)
    });
    servers.collect()
}

fn read_entries<'a>(fields: &mut Fields<'a>) -> Vec<Value<'a>> {
    let Some(list) = fields.required_value("server", SERVER_EXAMPLE) else {
        return Vec::new();
    };
    let problem = match list.get_ref() {
        DeValue::Array(array) if array.is_empty() => "the pool is empty".to_owned(),
        DeValue::Array(array) => return array.iter().collect(),
        DeValue::Table(_) | DeValue::String(_) => return vec![list],
        other => format!("expected an array, found {}", type_name(other)),
    };
    let reason = format!("server: {problem}; write {SERVER_EXAMPLE}");
    fields.report(&list.span(), reason);
    Vec::new()
}

fn read_table(mut fields: Fields<'_>, port: Option<u16>) -> Option<ServerKeys> {
    let name = fields.read_spanned("name", |value| {
        let name = value::text(value).and_then(check_name);
        name.map(ServerName::from)
    });
    let fix = "address = \"ADDRESS:PORT\"";
    let address = fields.read_required("address", fix, value::endpoint(port));
    let options = Options {
        check_port: fields.read("check_port", value::port),
        agent_port: fields.read("agent_port", value::port),
        weight: fields.read("weight", value::number(0..=*WEIGHT_RANGE.end())),
        max_connections: fields.read("max_connections", value::number(MAX_CONNECTIONS_RANGE)),
        backup: fields.read("backup", value::boolean),
        disabled: fields.read("disabled", value::boolean).unwrap_or_default(),
        track: fields.read("track", |value| value::text(value).map(str::to_owned)),
        check: ServerCheck {
            interval: fields.read("interval", value::duration(check::INTERVAL_RANGE)),
            rise: fields.read("rise", value::number(check::COUNT_RANGE)),
            fall: fields.read("fall", value::number(check::COUNT_RANGE)),
        },
    };
    fields.report_unknown_keys();
    Some(ServerKeys {
        name,
        address: address?,
        options,
    })
}

/// The names and addresses of the servers read so far, to find duplicates.
#[derive(Default)]
struct SeenServers {
    names: BTreeSet<ServerName>,
    addresses: BTreeMap<String, ServerName>,
}

impl SeenServers {
    fn add(
        &mut self,
        fields: &Fields<'_>,
        name: &Spanned<ServerName>,
        address: &Spanned<Endpoint>,
    ) {
        let (name_span, name) = (name.span(), name.get_ref());
        let text = address.get_ref().to_string();
        let same_address = self.addresses.insert(text.clone(), name.clone());
        if let Some(other) = &same_address {
            let reason =
                format!("address: server \"{other}\" has the same address {text}; remove one");
            fields.report(&address.span(), reason);
        }
        let is_reported = same_address.is_some() && name_span == address.span();
        if !self.names.insert(name.clone()) && !is_reported {
            let reason =
                format!("name: another server of the pool has the name \"{name}\"; rename one");
            fields.report(&name_span, reason);
        }
    }
}

fn to_entry(name: ServerName, keys: ServerKeys, check: &Check) -> ServerEntry {
    let (address_span, options) = (keys.address.span(), keys.options);
    let (host, address) = match keys.address.into_inner() {
        Endpoint::Address(address) => (None, address),
        Endpoint::Host(host) => (Some(host.clone()), HostServers::unresolved_address(&host)),
    };
    let check_port = options.check_port.or(check.port);
    let agent_port = options.agent_port.or(check.agent.port);
    let template = Server {
        host: host.clone(),
        weight: options.weight.unwrap_or(Server::WEIGHT),
        max_connections: options.max_connections,
        backup: options.backup.unwrap_or_default(),
        disabled: options.disabled,
        admin: match options.disabled {
            true => AdminState::Maint,
            false => AdminState::Ready,
        },
        track: options.track,
        check: options.check,
        ..Server::new(name, address, check_port, agent_port)
    };
    match host {
        None => ServerEntry::Address(template, address_span),
        Some(host) => ServerEntry::Host(HostServers {
            host,
            position: 0,
            template,
            check_port,
            agent_port,
            addresses: ResolvedAddresses::default(),
        }),
    }
}
