//! Reads a `haproxy.cfg`.

mod access;
mod address_files;
mod backends;
mod by_mode;
mod check;
mod conditional_blocks;
mod conditions;
mod databases;
mod forwarded_for;
mod forwarded_proto;
mod http_mode;
mod log;
mod methods;
mod pools;
mod probes;
mod proxy;
pub(super) mod queue;
mod quoting;
mod resets;
mod sections;
mod server;
mod services;
mod sockets;
mod statistics;
mod time;
mod tls;
mod tls_policy;
mod tracking;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proxy::{Proxy, StickTable};
use sections::{Kind, Section};
use services::Builder;
pub use sockets::StatisticsSource;
use tls::GlobalTls;

use super::line::Line;
use super::mapping::{DIRECTIVES, Effect, OWN_NAME_SERVER};
use super::model::{Host, Notes, SourceConfig};
use super::names::Names;
use super::values::{VALUES, find_mistyped};
use super::{ImportError, ImportOptions, ranges};

/// Parses and converts a `haproxy.cfg`.
pub(super) fn read(text: &str, options: &ImportOptions) -> Result<SourceConfig, ImportError> {
    let mut source = SourceConfig::default();
    let mut sections = sections::read(
        text,
        &options.variables,
        &mut source.notes,
        &mut source.budget,
    )?;
    address_files::expand(&mut sections, &mut source)?;
    source.sections = sections.iter().map(|section| section.line).collect();
    let global_tls = GlobalTls::from_sections(&sections);
    let mut global_logs = Vec::new();
    let mut proxies = Vec::new();
    let statistics_sections = proxy::find_statistics_sections(&sections);
    source.statistics = statistics::read(&sections, &statistics_sections);
    sockets::read(&sections, &mut source);
    for section in &sections {
        let own_lines = section.lines.iter().filter(|line| !line.inherited);
        for line in own_lines.filter(|_| section.kind != Kind::Other) {
            let values = &VALUES.haproxy_sections;
            values.check_line(line, time::parse_time, &mut source.notes);
        }
        match section.kind {
            Kind::Global => read_global(section, &mut global_logs, &mut source),
            // These lines are reported in the sections that inherit them.
            Kind::Defaults => {}
            // `report_name_servers` reports a `resolvers` section if a server uses it.
            Kind::Other if has_name_servers(section) => {}
            Kind::Other if section.lines.iter().any(is_service_of_its_own) => {
                let reason = "`lb` runs no other programs, and forwards no logs";
                source.notes.warn_minor(section.line, &section.name, reason);
            }
            Kind::Other => {
                let reason = "applies only to HAProxy itself";
                source.notes.info(section.line, &section.name, reason);
            }
            Kind::Frontend | Kind::Backend | Kind::Listen
                if statistics_sections.contains(&section.line) =>
            {
                if !probes::report_probe_port(section, &mut source.notes) {
                    let reason = "statistics and metrics move to 127.0.0.1:8404. If monitoring on other \
                                  hosts reads them, set `listen` and `token_file` in `[web]`";
                    for line in section
                        .lines
                        .iter()
                        .filter(|line| line.lowercase_word(0) == "bind")
                    {
                        line.warn_minor(reason, &mut source.notes);
                    }
                }
            }
            Kind::Frontend | Kind::Backend | Kind::Listen => {
                source
                    .budget
                    .charge(proxy::server_defaults_size(section), section.line)?;
                let mut proxy = Proxy::read(section, &global_tls, &mut source.notes);
                proxy.report_server_rules(&mut source.budget, &mut source.notes)?;
                proxy.has_leader_check = options.leader_checks.contains(&proxy.name);
                proxies.push(proxy);
            }
        }
    }
    tracking::copy_tracked_checks(&mut proxies, &mut source.notes, &mut source.budget)?;
    source.log = log::read_log(&global_logs, &proxies, &mut source.notes);
    report_name_servers(&sections, &proxies, &mut source);
    source.snat_addresses = read_source_addresses(&proxies, &mut source.notes);
    let builder = Builder {
        proxies: &proxies,
        backends: services::index_backends(&proxies),
        stick_tables: &StickTable::by_section(&proxies),
        statistics_backends: sections
            .iter()
            .filter(|section| statistics_sections.contains(&section.line))
            .filter(|section| statistics::has_page(section))
            .map(|section| section.name.as_str())
            .collect(),
        options,
        global_tls: &global_tls,
        source: &mut source,
        pool_names: Names::default(),
        service_names: Names::default(),
        pools: BTreeMap::new(),
        targets: 0,
    };
    builder.run()?;
    by_mode::report_global(&sections, &mut source);
    tracking::resolve_tracked_states(&proxies, &mut source);
    Ok(source)
}

/// Returns true for the main line of a section `program` or `log-forward`.
fn is_service_of_its_own(line: &Line) -> bool {
    matches!(&*line.lowercase_word(0), "command" | "dgram-bind")
        || line.lowercase_word(0) == "maxconn"
}

/// Returns the addresses of all `source` lines. In `lb`, all services share the source addresses.
fn read_source_addresses(proxies: &[Proxy], notes: &mut Notes) -> Vec<IpAddr> {
    let mut backends = proxies
        .iter()
        .filter(|proxy| !proxy.disabled && !proxy.servers.is_empty());
    let addresses: BTreeSet<IpAddr> = backends.clone().filter_map(|proxy| proxy.source).collect();
    let differs = |proxy: &&Proxy| addresses.iter().any(|used| proxy.source != Some(*used));
    if let Some(proxy) = backends.clone().find(differs) {
        let reason = "all services use the same source addresses: those of all `source` lines";
        notes.warn_about_access(proxy.line, format!("section {}", proxy.name), reason);
    } else if let Some(proxy) = backends.find(|proxy| proxy.source.is_some()) {
        let reason = "the checks and the proxy use the host's own address instead of `source`: allow both \
                      on the servers";
        notes.warn_minor(proxy.line, format!("section {}", proxy.name), reason);
    }
    addresses.into_iter().collect()
}

/// Reads the section `global`. Adds its `log` lines to `logs`.
fn read_global(section: &Section, logs: &mut Vec<Line>, source: &mut SourceConfig) {
    let notes = &mut source.notes;
    for line in &section.lines {
        let keyword = line.lowercase_word(0);
        let row = DIRECTIVES.haproxy_sections.find(&line.words);
        match (keyword.as_str(), row.map(|row| row.effect)) {
            ("maxconn", _) => {
                let limit = line.word(1).parse().ok().filter(|limit| *limit > 0);
                let maximum = *ranges::CONNECTIONS.end();
                if limit > Some(maximum) {
                    line.warn_minor(
                        format!("out of the range of `lb`: {maximum} is used"),
                        notes,
                    );
                }
                source.max_connections = limit.min(Some(maximum));
            }
            ("log", _) => logs.push(line.clone()),
            ("setenv" | "presetenv" | "ca-base" | "crt-base" | "ssl-server-verify", _) => {}
            ("stats", _) if line.lowercase_word(1) == "socket" => {}
            (_, Some(Effect::Converted)) => {
                let reason = "not valid in `global`: move it to a `defaults` or `listen` section, \
                              and import again";
                line.warn_about_access(reason, notes);
            }
            (_, Some(_)) => line.report_omitted(&DIRECTIVES.haproxy_sections, notes),
            (_, None) => match find_mistyped(&keyword, &["maxconn", "defaults"]) {
                Some(keyword) => {
                    line.warn_about_access(format!("write `{keyword}`, and import again"), notes)
                }
                None => line.report_omitted(&DIRECTIVES.haproxy_global, notes),
            },
        }
    }
}

/// Returns true for a section `resolvers` with its own name servers. Docker's name server does not
/// count, because it only exists in containers that have it in their `resolv.conf`.
fn has_name_servers(section: &Section) -> bool {
    let is_docker = |line: &Line| matches!(line.word(2), "127.0.0.11" | "127.0.0.11:53");
    let mut lines = section.lines.iter();
    lines.any(|line| line.lowercase_word(0) == "nameserver" && !is_docker(line))
}

/// Warns about `resolvers` sections that servers use. `lb` uses the name servers of the host, which
/// may be different ones.
fn report_name_servers(sections: &[Section], proxies: &[Proxy], source: &mut SourceConfig) {
    let servers = proxies.iter().flat_map(|proxy| &proxy.servers);
    let servers_with_host_name = servers.filter(|server| matches!(server.host, Host::Name(_)));
    let used_resolvers: BTreeSet<&str> = servers_with_host_name
        .filter_map(|server| server.options.resolvers.as_deref())
        .collect();
    for section in sections {
        if section.kind == Kind::Other
            && has_name_servers(section)
            && used_resolvers.contains(section.name.as_str())
        {
            let name = format!("resolvers {}", section.name);
            source.notes.warn_minor(section.line, name, OWN_NAME_SERVER);
        }
    }
}
