//! Writes an imported configuration as `lb.toml`.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::text::is_unprintable;
use lb_config::toml_text::{Writer, to_table};
use lb_config::{FileKeys, HaproxySocket, LimitKeys, Limits, SnatKeys, Vips};
use toml::Table;

use super::files::Files;
use super::model::{Note, Pool, Service, SourceConfig};
use super::pool_keys::pool_keys;
use super::{ImportOptions, assumptions, gains, leader_checks, systems};

/// Returns the text of the `lb.toml`, with a comment for each note. Also returns what the operator
/// must know about the pools.
pub(super) fn write(
    files: &Files,
    source: &SourceConfig,
    options: &ImportOptions,
) -> (String, Vec<String>) {
    let mut remarks = Vec::new();
    let name = files.describe().replace(is_unprintable, "");
    let mut file = Writer::default();
    file.comment(&format!(
        "Converted from {name} by `lb import`. `!` marks what clients or servers notice."
    ));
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
    let mut write_notes = |file: &mut Writer, section| {
        for note in notes.remove(&section).into_iter().flatten() {
            file.comment(&describe_note(files, note));
        }
    };
    write_notes(&mut file, None);
    write_general_keys(&mut file, source, options);

    let mut services: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
    for service in &source.services {
        services.entry(&service.pool).or_default().push(service);
    }
    let mut service_sections = BTreeMap::new();
    for pool in &source.pools {
        let services = services.remove(&*pool.name).unwrap_or_default();
        let improved = options.improve.then(|| gains::can_discover(pool, source));
        let mut sections = Sections::shortest(pool, &services, improved);
        let has_system = sections.pool.contains_key("system");
        let is_cluster = has_system || sections.pool.contains_key("role");
        for (service, keys) in services.iter().zip(&mut sections.services) {
            // By default, such a service could only admit private clients, unlike the original.
            let has_default = !keys.contains_key("allow") && !keys.contains_key("accept_proxy");
            if is_cluster && has_default && service.listen.ip().is_unspecified() {
                keys.insert("allow".to_owned(), "all".into());
            }
        }
        let comments = assumptions::describe(pool, &services, has_system);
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
            gains::describe_unknown_system(pool, &services).filter(|_| options.improve),
        ];
        remarks.extend(
            gaps.iter()
                .flatten()
                .map(|text| format!("pool {}: {text}", pool.name)),
        );
        write_notes(file.paragraph(), Some(pool.line));
        for comment in comments.iter().chain(&unprotected).chain(&losses) {
            file.comment(comment);
        }
        file.sections(&["pool", &pool.name], &sections.pool);
        let names = services.iter().map(|service| &service.name);
        service_sections.extend(names.zip(sections.services));
    }
    for service in &source.services {
        write_notes(file.paragraph(), Some(service.line));
        file.sections(
            &["service", &service.name],
            &service_sections[&service.name],
        );
    }
    (file.finish(), remarks)
}

/// Writes the keys that do not belong to a pool or service.
fn write_general_keys(file: &mut Writer, source: &SourceConfig, options: &ImportOptions) {
    // The other balancers add no address, so another program does, and may move it between hosts.
    let has_foreign_address = |service: &Service| {
        let address = service.listen.ip();
        let is_own = options.adds_addresses || options.addresses.contains(&address);
        !address.is_unspecified() && !address.is_loopback() && !is_own
    };
    let host = FileKeys {
        interfaces: Some(options.interfaces.clone()),
        vips: (source.has_external_vips || source.services.iter().any(has_foreign_address))
            .then_some(Vips::External),
        ..FileKeys::default()
    };
    let table_size = Limits::default().connections;
    let limits = LimitKeys {
        connections: source.max_connections.filter(|limit| *limit > table_size),
        max_connections: source.max_connections,
        ..LimitKeys::default()
    };
    let snat = SnatKeys {
        addresses: Some(source.snat_addresses.clone()),
        ..SnatKeys::default()
    };
    let monitoring = FileKeys {
        haproxy_socket: Some(source.socket.clone()).filter(|it| *it != HaproxySocket::default()),
        log: source.log.clone(),
        ..FileKeys::default()
    };
    file.paragraph().keys(&[], &host);
    file.paragraph().sections(&["limits"], &limits);
    file.paragraph().sections(&["snat"], &snat);
    file.paragraph().sections(&[], &monitoring);
}

/// Returns a note in one line.
fn describe_note(files: &Files, note: &Note) -> String {
    let marker = if note.is_warning() { "! " } else { "" };
    let line = files.describe_line(note.line);
    format!("{marker}{line}, {}: {}", note.directive, note.reason).replace('\n', " ")
}

/// The keys of a pool and of its services.
struct Sections {
    pool: Table,
    services: Vec<Table>,
}

impl Sections {
    /// Returns the keys with `system` and overrides, unless the text without `system` is shorter.
    /// With `improved`, the system's defaults stay on; its value says whether that includes discovery.
    fn shortest(pool: &Pool, services: &[&Service], improved: Option<bool>) -> Self {
        let explicit = Self {
            pool: pool_keys(pool),
            services: services.iter().copied().map(service_keys).collect(),
        };
        let Some(system) = pool.check.system().map(systems::get) else {
            return explicit;
        };
        if let Some(can_discover) = improved {
            let pool = systems::with_defaults(system, &explicit.pool, can_discover);
            return Self { pool, ..explicit };
        }
        let overrides = systems::to_overrides(system, &explicit.pool, &explicit.services);
        match overrides.map(|(pool, services)| Self { pool, services }) {
            Some(with_system) if with_system.length(&pool.name) <= explicit.length(&pool.name) => {
                with_system
            }
            _ => explicit,
        }
    }

    fn length(&self, name: &str) -> usize {
        let tables = self.services.iter().chain([&self.pool]);
        tables
            .map(|keys| Writer::format(&["pool", name], keys).len())
            .sum()
    }
}

fn service_keys(service: &Service) -> Table {
    // `*` has the family of the servers, which the clients of the proxy need not have.
    let is_proxied = service.keys.mode.is_some_and(lb_config::Mode::is_proxy);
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
