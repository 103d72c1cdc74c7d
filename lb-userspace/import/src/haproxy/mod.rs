//! Reads a `haproxy.cfg`.

mod access;
mod check;
mod conditional_blocks;
mod log;
mod pools;
mod proxy;
mod quoting;
mod sections;
mod server;
mod services;
mod time;
mod tracking;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proxy::{Proxy, StickTable};
use sections::{Kind, Section};
use server::BaseDirectories;
use services::Builder;

use super::line::Line;
use super::mapping::{DIRECTIVES, OLD_PROCESS_ONLY, OWN_NAME_SERVER};
use super::model::{Host, Notes, SourceConfig};
use super::names::Names;
use super::{ImportError, ImportOptions};

/// Parses and converts a `haproxy.cfg`.
pub(super) fn read(text: &str, options: &ImportOptions) -> Result<SourceConfig, ImportError> {
    let mut source = SourceConfig::default();
    let sections = sections::read(
        text,
        &options.variables,
        &mut source.notes,
        &mut source.budget,
    )?;
    source.sections = sections.iter().map(|section| section.line).collect();
    let base_directories = BaseDirectories::from_sections(&sections);
    let mut global = GlobalLines::default();
    let mut proxies = Vec::new();
    let statistics_sections = proxy::find_statistics_sections(&sections);
    for section in &sections {
        match section.kind {
            Kind::Global => read_global(section, &mut global, &mut source),
            // These lines are reported in the sections that inherit them.
            Kind::Defaults => {}
            // `report_name_servers` reports a `resolvers` section if a server uses it.
            Kind::Other if has_name_servers(section) => {}
            Kind::Other => {
                let reason = "applies only to HAProxy itself";
                source.notes.info(section.line, &section.name, reason);
            }
            Kind::Frontend | Kind::Backend | Kind::Listen
                if statistics_sections.contains(&section.line) =>
            {
                let reason = "use `lb status`, `lb stats` and the port of `[web]`";
                let name = format!("section {}", section.name);
                source.notes.info(section.line, name, reason);
            }
            Kind::Frontend | Kind::Backend | Kind::Listen => {
                source
                    .budget
                    .charge(proxy::server_defaults_size(section), section.line)?;
                proxies.push(Proxy::read(section, &base_directories, &mut source.notes));
            }
        }
    }
    tracking::copy_tracked_checks(&mut proxies, &mut source.notes, &mut source.budget)?;
    source.log = log::read_log(&global.logs, &proxies, &mut source.notes);
    report_name_servers(&sections, &proxies, &mut source);
    source.snat_addresses = read_source_addresses(&proxies, &mut source.notes);
    let builder = Builder {
        proxies: &proxies,
        backends: services::index_backends(&proxies),
        stick_tables: &StickTable::by_section(&proxies),
        options,
        source: &mut source,
        pool_names: Names::default(),
        service_names: Names::default(),
        pools: BTreeMap::new(),
        targets: 0,
        global_limit: global.max_connections,
    };
    builder.run()?;
    Ok(source)
}

/// Returns the addresses of all `source` lines. In `lb`, all services share the source addresses.
fn read_source_addresses(proxies: &[Proxy], notes: &mut Notes) -> Vec<IpAddr> {
    let mut backends = proxies
        .iter()
        .filter(|proxy| !proxy.disabled && !proxy.servers.is_empty());
    let addresses: BTreeSet<IpAddr> = backends.clone().filter_map(|proxy| proxy.source).collect();
    let differs = |proxy: &&Proxy| addresses.iter().any(|used| proxy.source != Some(*used));
    if let Some(proxy) = backends.find(differs) {
        let reason = "all services use the same source addresses: those of all `source` lines";
        notes.warn(proxy.line, format!("section {}", proxy.name), reason);
    }
    addresses.into_iter().collect()
}

/// The lines of `global` that other sections need.
#[derive(Default)]
struct GlobalLines {
    logs: Vec<Line>,
    max_connections: Option<Line>,
}

fn read_global(section: &Section, global: &mut GlobalLines, source: &mut SourceConfig) {
    for line in &section.lines {
        match line.lowercase_word(0).as_str() {
            "maxconn" => global.max_connections = Some(line.clone()),
            "log" => global.logs.push(line.clone()),
            "setenv" | "presetenv" | "ca-base" | "crt-base" => {}
            _ if DIRECTIVES.haproxy_sections.find(&line.words).is_some() => {
                line.report_omitted(&DIRECTIVES.haproxy_sections, &mut source.notes)
            }
            _ => line.info(OLD_PROCESS_ONLY, &mut source.notes),
        }
    }
}

/// Returns true for a section `resolvers` with its own name servers.
fn has_name_servers(section: &Section) -> bool {
    let mut lines = section.lines.iter();
    lines.any(|line| line.lowercase_word(0) == "nameserver")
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
            source.notes.warn(section.line, name, OWN_NAME_SERVER);
        }
    }
}
