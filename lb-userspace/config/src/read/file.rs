//! Reads and validates a configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use toml::Spanned;
use toml::de::DeTable;

use super::cross_checks::ParsedFile;
use super::pool::ParsedPool;
use super::service::ParsedService;
use super::{listen, log, peers, pool, service, web};
use crate::base::name::{PoolName, ServiceName, check_name};
use crate::model::config::{CONNECTIONS_RANGE, HTTP_MEMORY_RANGE, MAX_CONNECTIONS_RANGE};
use crate::model::{
    ActiveBalancers, Config, Firewall, Hook, Limits, LocalClients, Mode, Peers, Snat, Timeouts,
};
use crate::parser::environment::Values;
use crate::parser::fields::{Fields, NamedTable};
use crate::parser::other_balancers::Program;
use crate::parser::problem::{LoadError, Problem, Problems, line_and_column};
use crate::parser::systems::Systems;
use crate::parser::{byte_escapes, environment, limits, syntax, value};

const HALF_OPEN_RANGE: RangeInclusive<u32> = 16..=1_048_576;
/// Allowed timeouts. The connection tables are checked once per second.
const TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);
/// The size of the kernel's table of SNAT addresses.
const SNAT_ADDRESSES_MAX: usize = 64;

impl Config {
    /// The key with which `lb import` makes its result invalid, if it has dropped an access rule.
    pub const DROPPED_RULES_KEY: &str = "dropped_access_rules";

    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read or is invalid. All problems are listed.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        Self::load_with(path, |_| Vec::new())
    }

    /// Like `load`. `inspect` checks the other files that are named in the configuration, and
    /// returns the position and description of each problem.
    ///
    /// # Errors
    /// Same as for `load`, and the problems that `inspect` returns.
    pub fn load_with(
        path: &Path,
        inspect: impl FnOnce(&Self) -> Vec<(usize, String)>,
    ) -> Result<Self, LoadError> {
        Self::from_text(path, &Self::read_text(path)?, inspect)
    }

    /// Returns the content of the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read, is too large, or is not UTF-8.
    pub fn read_text(path: &Path) -> Result<String, LoadError> {
        let bytes = limits::read_file(path).map_err(|source| LoadError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        String::from_utf8(bytes).map_err(|error| LoadError::Invalid {
            path: path.to_owned(),
            problems: vec![utf8_problem(&error)],
        })
    }

    /// Like `load_with`, for a file that has been read already.
    ///
    /// # Errors
    /// The text is invalid, or `inspect` returns problems.
    pub fn from_text(
        path: &Path,
        text: &str,
        inspect: impl FnOnce(&Self) -> Vec<(usize, String)>,
    ) -> Result<Self, LoadError> {
        Self::load_with_values(path, text, inspect).map(|(config, _)| config)
    }

    /// Reads the file at `path`, and formats it for a bug report: `…` replaces its secrets.
    ///
    /// # Errors
    /// Same as for `load`.
    pub fn load_without_secrets(path: &Path) -> Result<String, LoadError> {
        let (config, values) =
            Self::load_with_values(path, &Self::read_text(path)?, |_| Vec::new())?;
        Ok(config.to_toml_without_secrets(&values.secrets()))
    }

    fn load_with_values(
        path: &Path,
        text: &str,
        inspect: impl FnOnce(&Self) -> Vec<(usize, String)>,
    ) -> Result<(Self, Values), LoadError> {
        let invalid = |problems| LoadError::Invalid {
            path: path.to_owned(),
            problems,
        };
        let (config, values) = Self::parse_with_values(text).map_err(invalid)?;
        let problems = Problems::default();
        for (position, reason) in inspect(&config) {
            problems.report(&(position..position), reason);
        }
        match problems.is_empty() {
            true => Ok((config, values)),
            false => Err(invalid(problems.into_sorted(text))),
        }
    }

    /// Validates the text of a configuration.
    ///
    /// # Errors
    /// All problems, in the order of the text.
    pub fn parse(text: &str) -> Result<Self, Vec<Problem>> {
        Self::parse_with_values(text).map(|(config, _)| config)
    }

    fn parse_with_values(text: &str) -> Result<(Self, Values), Vec<Problem>> {
        let problems = Problems::default();
        // Declared before the document, which borrows from it.
        let systems;
        let (mut document, errors) = limits::parse_toml(text);
        if !errors.is_empty() {
            // After a syntax error, the parsed document is not reliable.
            match Program::detect(text) {
                Some(program) => report_other_program(program, &problems),
                None => syntax::report_syntax_errors(&errors, text, &problems),
            }
            return Err(problems.into_sorted(text));
        }
        let variable = |name: &str| env::var(name).ok();
        let values = environment::replace_variables(document.get_mut(), &variable, &problems);
        limits::report_long_keys(document.get_ref(), &problems);
        limits::report_excess_services(document.get_ref(), &problems);
        if !problems.is_empty() {
            return Err(problems.into_sorted(text));
        }
        systems = Systems::load(document.get_ref(), &problems);
        if !problems.is_empty() {
            // The keys that a system would have set are missing, too.
            values.hide_in(&problems);
            return Err(problems.into_sorted(text));
        }
        byte_escapes::report_byte_escapes(document.get_ref(), text, &problems);
        systems.expand(document.get_mut());
        let config = read(document.get_ref(), text, &problems);
        let Some(mut config) = config.filter(|_| problems.is_empty()) else {
            values.hide_in(&problems);
            systems.explain_in(&problems);
            return Err(problems.into_sorted(text));
        };
        for (name, pool) in &mut config.pools {
            let pools = document.get_ref().get("pool");
            let table = pools.and_then(|pools| pools.get_ref().get(name.as_str()));
            pool.check.variables = table
                .map(|table| values.secrets_in(table))
                .unwrap_or_default();
        }
        Ok((config, values))
    }
}

fn report_other_program(program: Program, problems: &Problems) {
    let name = program.name();
    let reason = format!("this is a configuration of {name}; convert it with `lb import FILE`");
    problems.report(&(0..0), reason);
}

fn utf8_problem(error: &std::string::FromUtf8Error) -> Problem {
    let valid_until = error.utf8_error().valid_up_to();
    let valid = String::from_utf8_lossy(&error.as_bytes()[..valid_until]);
    let (line, column) = line_and_column(&valid, valid.len());
    let byte = error.as_bytes()[valid_until];
    let message = format!("byte 0x{byte:02x} is not UTF-8; save the file as UTF-8");
    Problem {
        line,
        column,
        message,
    }
}

fn read<'a>(document: &'a DeTable<'a>, text: &str, problems: &'a Problems) -> Option<Config> {
    let mut fields = Fields::from_table(document, 0..0, "the file", problems);
    if fields.peek(Config::DROPPED_RULES_KEY).is_some() {
        let reason = "`lb import` has left out these lines, which may keep clients out, encrypt, or set \
                      a header; read their comments in this file, replace what you need, and then \
                      remove this line";
        fields.report_unsupported_keys(&[Config::DROPPED_RULES_KEY], reason);
    }
    let interfaces = read_interfaces(&mut fields);
    let cgroup = fields.read("cgroup", value::cgroup).unwrap_or_default();
    let hook = fields.read("hook", value::word);
    let firewall = fields.read("firewall", value::word).unwrap_or_default();
    let path_check = fields.read("path_check", value::boolean).unwrap_or(true);
    let vips = fields.read("vips", value::word).unwrap_or_default();
    let on_stop = fields.read("on_stop", value::word).unwrap_or_default();
    let limits = fields.table("limits", "[limits]").map(read_limits);
    let timeouts = fields.table("timeouts", "[timeouts]").map(read_timeouts);
    let snat = fields.table("snat", "[snat]");
    let snat = snat.map(read_snat);
    let log = fields.table("log", "[log]").map(log::read);
    let (mut snat_addresses, mut snat_ports) = snat.unwrap_or_default();
    let peers_span = fields.value("peers").map(Spanned::span);
    let peers = fields.table("peers", "[peers]");
    let peers = peers.and_then(|fields| peers::read(fields, vips));
    let web = fields.table("web", "[web]");
    let web = web.map(web::read);
    let haproxy_socket = fields.table("haproxy_socket", "[haproxy_socket]");
    let haproxy_socket = haproxy_socket.map(web::read_haproxy_socket);
    let pools = fields.named_tables("pool").map(read_pools);
    let services = fields.named_tables("service");
    let is_obeyed = firewall == Firewall::Obey;
    let mut services = services.map(|tables| read_services(tables, pools.as_ref(), is_obeyed));
    if hook == Some(Hook::None) {
        report_kernel_features(&mut fields, &cgroup);
        for parsed in services.iter_mut().flat_map(BTreeMap::values_mut) {
            parsed.mode = parsed.mode.without_kernel();
            for service in &mut parsed.services {
                service.mode = service.mode.without_kernel();
            }
        }
    }
    // A pair with one active balancer uses the VIPs as SNAT addresses by default. When the VIPs
    // move to the other balancer, the replies of the servers then move with them.
    let is_one_active = peers
        .as_ref()
        .is_none_or(|parsed| parsed.peers.active == ActiveBalancers::One);
    if let (Some(span), true, true) = (peers_span, is_one_active, snat_addresses.is_empty())
        && !services.as_ref().is_some_and(is_application_host)
    {
        let services = services.iter().flat_map(BTreeMap::values);
        let vips = services.flat_map(|service| &service.listen);
        let vips: BTreeSet<IpAddr> = vips.map(|listen| listen.get_ref().ip()).collect();
        let vips = vips.into_iter().take(SNAT_ADDRESSES_MAX);
        snat_addresses = vips.map(|vip| Spanned::new(span.clone(), vip)).collect();
        snat_ports = snat_ports.or(Some(Peers::SNAT_PORTS));
    }
    let parsed = ParsedFile {
        text,
        web: web.unwrap_or_default(),
        cgroup: &cgroup,
        has_interfaces: !interfaces.is_empty(),
        snat_addresses,
        snat_ports: snat_ports.unwrap_or(Snat::default().ports),
        peers,
        pools,
        services,
    };
    fields.report_unknown_keys();
    parsed.check(problems);

    let (mut pools, services) = (parsed.pools?, parsed.services?);
    collect_replica_tests(&mut pools, &services);
    let (pools, services) = (pools.into_iter(), services.into_values());
    Some(Config {
        interfaces,
        has_default_interfaces: false,
        omits_addresses: false,
        private_clients: BTreeSet::new(),
        cgroup: parsed.cgroup.clone(),
        hook: hook.unwrap_or_default(),
        firewall,
        path_check,
        vips,
        on_stop,
        limits: limits.unwrap_or_default(),
        timeouts: timeouts.unwrap_or_default(),
        snat: Snat {
            addresses: into_values(parsed.snat_addresses),
            ports: parsed.snat_ports,
        },
        peers: parsed.peers.map(|parsed| parsed.peers),
        web: parsed.web.web,
        haproxy_socket: haproxy_socket.unwrap_or_default(),
        log: log.unwrap_or_default(),
        pools: pools.map(|(name, parsed)| (name, parsed.pool)).collect(),
        services: services
            .flat_map(|parsed| parsed.services)
            .map(|service| (service.name.clone(), service))
            .collect(),
    })
}

/// Reports the keys that have no meaning without a program in the kernel.
fn report_kernel_features(fields: &mut Fields<'_>, cgroup: &LocalClients) {
    if let Some(span) = fields.value("peers").map(Spanned::span) {
        let reason = "peers: connections of the proxy cannot be replicated; remove [peers], or \
                      hook = \"none\"";
        fields.report(&span, reason);
    }
    if let (Some(_), Some(span)) = (cgroup.cgroup(), fields.value("cgroup").map(Spanned::span)) {
        let reason = "cgroup: no effect with hook = \"none\", because all programs connect to the \
                      proxy; remove cgroup";
        fields.report(&span, reason);
    }
}

/// Adds the `replica` of each service to the role check of its pool, unless it is there already.
fn collect_replica_tests(
    pools: &mut BTreeMap<PoolName, ParsedPool>,
    services: &BTreeMap<ServiceName, ParsedService>,
) {
    for service in services
        .values()
        .filter_map(|parsed| parsed.services.first())
    {
        let pool = pools.get_mut(&service.pool);
        if let Some(role) = pool.and_then(|parsed| parsed.pool.role.as_mut())
            && let Some(test) = &service.replica
            && !role.replica_tests.contains(test)
        {
            role.replica_tests.push(Arc::clone(test));
        }
    }
}

fn read_pools(tables: Vec<NamedTable<'_>>) -> BTreeMap<PoolName, ParsedPool> {
    let pools = tables.into_iter().map(|(name, fields)| {
        check_table_name(&fields, "pool", &name);
        let name = PoolName::from(name.into_inner());
        (name.clone(), pool::read(name, fields))
    });
    pools.collect()
}

fn read_services(
    tables: Vec<NamedTable<'_>>,
    pools: Option<&BTreeMap<PoolName, ParsedPool>>,
    obeys_firewall: bool,
) -> BTreeMap<ServiceName, ParsedService> {
    let mut listeners_left = listen::PORTS_MAX;
    let services = tables.into_iter().map(|(name, fields)| {
        check_table_name(&fields, "service", &name);
        let span = name.span();
        let name = ServiceName::from(name.into_inner());
        (
            name.clone(),
            service::read(
                name,
                span,
                fields,
                pools,
                obeys_firewall,
                &mut listeners_left,
            ),
        )
    });
    services.collect()
}

fn check_table_name(fields: &Fields<'_>, table: &str, name: &Spanned<&str>) {
    if let Err(reason) = check_name(name.get_ref()) {
        fields.report(&name.span(), format!("{table}: {reason}"));
    }
}

fn read_limits(mut fields: Fields<'_>) -> Limits {
    let mut limits = Limits::default();
    let connections = value::number(CONNECTIONS_RANGE);
    fields.set("connections", connections, &mut limits.connections);
    let half_open = value::number(HALF_OPEN_RANGE);
    fields.set("half_open", half_open, &mut limits.half_open);
    let total = fields.read_spanned("max_connections", value::number(MAX_CONNECTIONS_RANGE));
    if let Some(total) = total
        .as_ref()
        .filter(|total| *total.get_ref() > limits.connections)
    {
        let reason = format!(
            "max_connections: the table only has room for {}; also set connections = {}",
            limits.connections,
            total.get_ref()
        );
        fields.report(&total.span(), reason);
    }
    limits.max_connections = total.map(Spanned::into_inner);
    let http_memory = value::size(HTTP_MEMORY_RANGE);
    fields.set("http_memory", http_memory, &mut limits.http_memory);
    fields.report_unknown_keys();
    limits
}

fn read_timeouts(mut fields: Fields<'_>) -> Timeouts {
    let mut timeouts = Timeouts::default();
    let mut set = |key, timeout| fields.set(key, value::duration(TIMEOUT_RANGE), timeout);
    set("half_open", &mut timeouts.half_open);
    set("fin", &mut timeouts.fin);
    set("reset", &mut timeouts.reset);
    set("rest", &mut timeouts.rest);
    fields.report_unknown_keys();
    timeouts
}

fn read_interfaces(fields: &mut Fields<'_>) -> Vec<String> {
    let interfaces = fields.read_list("interface", value::interface);
    report_duplicates(fields, "interface", &interfaces);
    into_values(interfaces)
}

/// Returns true if the services are on loopback, and at most the proxy has further addresses. They
/// do not move between the balancers, and no connection needs SNAT.
fn is_application_host(services: &BTreeMap<ServiceName, ParsedService>) -> bool {
    let is_loopback = |listen: &Spanned<SocketAddr>| listen.get_ref().ip().is_loopback();
    services.values().all(|service| match service.mode {
        Mode::Proxy | Mode::Http => service.listen.iter().any(is_loopback),
        _ => service.listen.iter().all(is_loopback),
    })
}

/// Returns the addresses and the ports, if they are configured.
fn read_snat(mut fields: Fields<'_>) -> (Vec<Spanned<IpAddr>>, Option<RangeInclusive<u16>>) {
    let address = fields.read_spanned("address", value::address);
    let mut addresses = fields.read_list("addresses", value::address);
    let ports = fields.read("ports", value::port_range);
    let address_span = fields.value("address").map(Spanned::span);
    let addresses_span = fields.value("addresses").map(Spanned::span);
    fields.report_unknown_keys();
    if let (Some(_), Some(span)) = (address_span, &addresses_span) {
        let reason = "addresses: not allowed together with address; write all addresses here, and \
                      remove address";
        fields.report(span, reason);
    }
    report_duplicates(&fields, "addresses", &addresses);
    if let (Some(span), true) = (addresses_span, addresses.len() > SNAT_ADDRESSES_MAX) {
        let count = addresses.len();
        let reason = format!("addresses: {count} are too many; write at most {SNAT_ADDRESSES_MAX}");
        fields.report(&span, reason);
        addresses.truncate(SNAT_ADDRESSES_MAX);
    }
    addresses.extend(address);
    (addresses, ports)
}

/// Reports all duplicates in a list.
fn report_duplicates<T: Display + Ord>(fields: &Fields<'_>, key: &str, list: &[Spanned<T>]) {
    let mut seen = BTreeSet::new();
    for value in list {
        if !seen.insert(value.get_ref()) {
            let reason = format!("{key}: {} is a duplicate; remove one", value.get_ref());
            fields.report(&value.span(), reason);
        }
    }
}

fn into_values<T>(list: Vec<Spanned<T>>) -> Vec<T> {
    list.into_iter().map(Spanned::into_inner).collect()
}
