//! Writes an imported configuration as `lb.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lb_config::text::is_unprintable;
use lb_config::toml_text::{format_sections, quote_key, to_table};
use lb_config::{Firewall, HaproxySocket, Limits, Log, Vips};
use serde::Serialize;
use toml::Table;

use super::files::Files;
use super::model::{Note, Pool, Service, SourceConfig};
use super::pool_keys::pool_keys;
use super::{ImportOptions, assumptions, gains, leader_checks, systems};

/// The keys that do not belong to a pool or service.
#[derive(Serialize)]
struct GeneralKeys<'a> {
    #[serde(rename = "interface")]
    interfaces: &'a [String],
    firewall: Firewall,
    vips: Option<Vips>,
    limits: LimitKeys,
    snat: BTreeMap<&'static str, &'a [IpAddr]>,
    haproxy_socket: Option<&'a HaproxySocket>,
    log: Option<&'a Log>,
}

#[derive(Serialize)]
struct LimitKeys {
    connections: Option<u32>,
    max_connections: Option<u32>,
}

/// Returns the text of the `lb.toml`, with a comment for each note. Also returns what the operator
/// must know about the pools.
pub(super) fn write(
    files: &Files,
    source: &SourceConfig,
    options: &ImportOptions,
) -> (String, Vec<String>) {
    let mut remarks = Vec::new();
    let name = files.describe().replace(is_unprintable, "");
    let heading = format!(
        "# Converted from {name} by `lb import`. `!` marks what clients or servers notice.\n"
    );
    let pools = source.pools.iter().map(|pool| pool.line);
    let services = source.services.iter().map(|service| service.line);
    let sections: BTreeSet<usize> = pools.chain(services).collect();
    // Notes without a pool or service have the key `None`.
    let mut notes: BTreeMap<Option<usize>, Vec<&Note>> = BTreeMap::new();
    for note in source.notes.all() {
        let section = source.section_of(note.line);
        let section = section.filter(|line| sections.contains(line));
        notes.entry(section).or_default().push(note);
    }
    let mut take_notes =
        |section| format_notes(files, notes.remove(&section).into_iter().flatten());
    let mut text = vec![heading + &take_notes(None)];
    let table_size = Limits::default().connections;
    // The other balancers add no address, so another program does, and may move it between hosts.
    let has_foreign_address = |service: &crate::model::Service| {
        let address = service.listen.ip();
        let is_own = options.adds_addresses || options.addresses.contains(&address);
        !address.is_unspecified() && !address.is_loopback() && !is_own
    };
    let keys = GeneralKeys {
        interfaces: &options.interfaces,
        limits: LimitKeys {
            connections: source.max_connections.filter(|limit| *limit > table_size),
            max_connections: source.max_connections,
        },
        firewall: Firewall::Obey,
        vips: (source.has_external_vips || source.services.iter().any(has_foreign_address))
            .then_some(Vips::External),
        snat: [("addresses", &source.snat_addresses[..])].into(),
        haproxy_socket: Some(&source.socket).filter(|it| **it != HaproxySocket::default()),
        log: source.log.as_ref(),
    };
    text.push(format_sections("", &to_table(&keys)));

    let mut services: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
    for service in &source.services {
        services.entry(&service.pool).or_default().push(service);
    }
    let mut service_sections = BTreeMap::new();
    for pool in &source.pools {
        let services = services.remove(&*pool.name).unwrap_or_default();
        let improved = options.improve.then(|| gains::can_discover(pool, source));
        let sections = Sections::shortest(pool, &services, improved);
        let mut comments = assumptions::describe(pool, &services, sections.has_system);
        let losses = gains::describe(pool, &services, source).filter(|_| !options.improve);
        let unprotected = gains::describe_missing_protection(pool, &services, options.improve);
        // The first comment of such a pool is the guess that it has one leader.
        let has_leader = services
            .iter()
            .any(|service| service.route == lb_config::Route::Leader);
        let important = comments
            .first()
            .filter(|_| has_leader)
            .into_iter()
            .chain(&unprotected)
            .chain(&losses);
        remarks.extend(important.map(|text| format!("pool {}: {text}", pool.name)));
        let gaps = [
            leader_checks::describe_missing_roles(pool),
            gains::describe_unknown_system(pool).filter(|_| options.improve),
        ];
        remarks.extend(
            gaps.iter()
                .flatten()
                .map(|text| format!("pool {}: {text}", pool.name)),
        );
        comments.extend(unprotected);
        comments.extend(losses);
        let comments = comments.into_iter();
        let comments: String = comments.map(|comment| format_comment(&comment)).collect();
        text.push(take_notes(Some(pool.line)) + &comments + &sections.pool);
        let names = services.iter().map(|service| &service.name);
        service_sections.extend(names.zip(sections.services));
    }
    for service in &source.services {
        text.push(take_notes(Some(service.line)) + &service_sections[&service.name]);
    }
    text.retain(|part| !part.is_empty());
    (text.join("\n"), remarks)
}

fn format_notes<'a>(files: &Files, notes: impl Iterator<Item = &'a Note>) -> String {
    let lines = notes.map(|note| {
        let marker = if note.is_warning() { "! " } else { "" };
        let line = files.describe_line(note.line);
        format_comment(&format!(
            "{marker}{line}, {}: {}",
            note.directive, note.reason
        ))
    });
    lines.collect()
}

fn format_comment(text: &str) -> String {
    format!("# {}\n", text.replace(is_unprintable, " ").trim_end())
}

/// The text of a pool and of its services.
struct Sections {
    pool: String,
    services: Vec<String>,
    has_system: bool,
}

impl Sections {
    /// Returns the text with `system` and overrides, unless the text without `system` is shorter.
    /// With `improved`, the system's defaults stay on; its value says whether that includes discovery.
    fn shortest(pool: &Pool, services: &[&Service], improved: Option<bool>) -> Self {
        let format = |keys: &Table, service_keys: &[Table]| {
            let services = services.iter().zip(service_keys).map(|(service, keys)| {
                format_sections(&format!("service.{}", quote_key(&service.name)), keys)
            });
            Self {
                pool: format_sections(&format!("pool.{}", quote_key(&pool.name)), keys),
                services: services.collect(),
                has_system: keys.contains_key("system"),
            }
        };
        let keys = pool_keys(pool);
        let service_keys: Vec<Table> = services.iter().copied().map(service_keys).collect();
        let system = pool.check.system().map(systems::get);
        if let Some((system, can_discover)) = system.zip(improved) {
            return format(
                &systems::with_defaults(system, &keys, can_discover),
                &service_keys,
            );
        }
        let overrides = system.and_then(|it| systems::to_overrides(it, &keys, &service_keys));
        let explicit = format(&keys, &service_keys);
        match overrides.map(|(keys, service_keys)| format(&keys, &service_keys)) {
            Some(with_system) if with_system.length() <= explicit.length() => with_system,
            _ => explicit,
        }
    }

    fn length(&self) -> usize {
        self.pool.len() + self.services.iter().map(String::len).sum::<usize>()
    }
}

fn service_keys(service: &Service) -> Table {
    // `*` has the family of the servers, which the clients of the proxy need not have.
    let is_proxied = service.mode == Some(lb_config::Mode::Proxy);
    let mut listen = match service.listen {
        listen if listen.is_ipv4() && listen.ip().is_unspecified() && !is_proxied => {
            format!("*:{}", listen.port())
        }
        listen => listen.to_string(),
    };
    if service.last_port != service.listen.port() {
        listen = format!("{listen}-{}", service.last_port);
    }
    let mut keys = to_table(service);
    keys["listen"] = listen.into();
    keys
}
