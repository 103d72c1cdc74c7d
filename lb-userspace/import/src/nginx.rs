//! Reads the `stream` block of an `nginx.conf`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lb_config::{Algorithm, BreakerKeys, ConnectionAction, Observe, ProxyVersion, SourceLimits};

use super::access_rules::OrderedRules;
use super::address::{
    AddressSpec, OwnAddress, ServerAddresses, is_local_socket, parse_ports, parse_prefix,
};
use super::blocks::{self, Directive, Syntax};
use super::files::Files;
use super::limits::Size;
use super::line::Line;
use super::mapping::{
    DIRECTIVES, Effect, NO_LOCAL_RETRIES, OWN_NAME_SERVER, UNKNOWN_OPTION, default_number,
    default_time,
};
use super::model::{Host, Notes, Pool, Server, ServerAddress, Service, SourceConfig};
use super::names::Names;
use super::proxy_mode::is_balanced_in_connect;
use super::values::{VALUES, find_mistyped, invalid_value};
use super::{ImportError, ImportOptions};

/// Parses and converts an `nginx.conf`, or files that its `stream` block includes.
pub(super) fn read(
    files: &mut Files,
    options: &ImportOptions,
) -> Result<SourceConfig, ImportError> {
    let mut source = SourceConfig::default();
    let mut stream = Vec::new();
    for directive in blocks::read(files, Syntax::Nginx, &mut source)? {
        let line = &directive.line;
        source.sections.insert(line.number);
        match directive.name().as_str() {
            "stream" => stream.extend(directive.block),
            "server"
                if directive
                    .block
                    .iter()
                    .any(|inner| inner.name() == "location") =>
            {
                line.warn("it is for HTTP: keep nginx for it", &mut source.notes);
            }
            "upstream" | "server" => stream.push(directive),
            // These blocks often contain only general settings.
            "http" | "mail" if !directive.block.iter().any(can_have_servers) => {
                line.info("it has no servers", &mut source.notes);
            }
            _ => match DIRECTIVES.nginx.find(&line.words).map(|row| row.effect) {
                // A file that `stream` includes has directives such as `deny` at its top level.
                Some(Effect::Converted) => stream.push(directive),
                Some(_) => line.report_omitted(&DIRECTIVES.nginx, &mut source.notes),
                None => match find_mistyped(&directive.name(), &["stream", "upstream", "server"]) {
                    Some(name) => {
                        line.warn_about_access(
                            format!("write `{name}`, and import again"),
                            &mut source.notes,
                        );
                    }
                    None => line.report_omitted(&DIRECTIVES.nginx, &mut source.notes),
                },
            },
        }
    }
    let inner = stream
        .iter()
        .filter(|outer| matches!(&*outer.name(), "upstream" | "server"));
    for Directive { line, .. } in inner.flat_map(|outer| &outer.block).chain(&stream) {
        VALUES.nginx.check_line(line, parse_time, &mut source.notes);
    }
    let is_block =
        |directive: &Directive| matches!(directive.name().as_str(), "upstream" | "server");
    source.sections.extend(files.first_lines());
    let lines = stream
        .iter()
        .map(|directive: &Directive| directive.line.number);
    source.sections.extend(lines);
    let (blocks, common_directives): (Vec<_>, Vec<_>) = stream.into_iter().partition(is_block);
    for include in common_directives
        .iter()
        .filter(|directive| directive.name() == "include")
    {
        include
            .line
            .report_omitted(&DIRECTIVES.nginx, &mut source.notes);
    }
    let mut names = Names::default();
    let mut upstreams = BTreeMap::new();
    for block in blocks.iter().filter(|block| block.name() == "upstream") {
        let name = names.reserve(block.line.word(1));
        let upstream = Upstream::read(block, name, &mut source.notes);
        upstreams.insert(block.line.word(1).to_owned(), upstream);
    }
    let inherited = common_directives.iter().map(|outer| Size::of(&outer.line));
    let inherited: Size = inherited.sum();
    let mut servers = Vec::new();
    for block in blocks.iter().filter(|block| block.name() == "server") {
        source.budget.charge(inherited, block.line.number)?;
        servers.push(ServerBlock::read(
            block,
            &common_directives,
            &mut source.notes,
        ));
    }
    source.snat_addresses = read_source_addresses(&servers, &mut source.notes);
    let mut services = Names::default();
    // A pool has one `send_proxy`, so an upstream becomes a pool for each value that it is used with.
    let mut used: BTreeMap<(String, Option<ProxyVersion>), Upstream> = BTreeMap::new();
    for server in servers {
        for line in server
            .listen
            .iter()
            .filter(|it| !it.words.iter().any(|word| word == "udp"))
        {
            let own = OwnAddress::of(&AddressSpec::parse(line.word(1)), line);
            source.own_addresses.extend(own);
        }
        let Some(target) = &server.proxy_pass else {
            server
                .line
                .warn("it has no `proxy_pass`", &mut source.notes);
            continue;
        };
        let name = target.word(1);
        let key = (name.to_owned(), server.send_proxy);
        if !used.contains_key(&key) {
            let earlier = used
                .range((name.to_owned(), None)..)
                .next()
                .filter(|((other, _), _)| other == name);
            let mut upstream = match (upstreams.remove(name), earlier) {
                (Some(upstream), _) => upstream,
                (None, Some((_, earlier))) => {
                    let mut copy = earlier.clone();
                    copy.pool.name = names.reserve(&earlier.pool.name);
                    copy
                }
                (None, None) => {
                    let pool = names.reserve(&AddressSpec::parse(name).host);
                    Upstream::from_address(target, pool, &mut source.notes)
                }
            };
            upstream.pool.send_proxy = server.send_proxy;
            used.insert(key.clone(), upstream);
        }
        let upstream = &used[&key];
        server.add_services(upstream, &mut services, options, &mut source)?;
    }
    source.pools.extend(
        upstreams
            .into_values()
            .chain(used.into_values())
            .map(|upstream| upstream.pool),
    );
    source.pools.sort_by_key(|pool| pool.line);
    Ok(source)
}

/// Returns true for a directive of the block `http` or `mail` that is a server or can add one.
fn can_have_servers(directive: &Directive) -> bool {
    match directive.name().as_str() {
        "server" => true,
        "include" => !directive.line.word(1).ends_with("mime.types"),
        _ => false,
    }
}

/// An `upstream` block.
#[derive(Clone, Debug)]
struct Upstream {
    pool: Pool,
    addresses: ServerAddresses,
    algorithm: Algorithm,
    /// `max_fails` and `fail_timeout` of each server.
    failures: Vec<(u32, Duration)>,
}

impl Upstream {
    fn read(block: &Directive, name: String, notes: &mut Notes) -> Self {
        let mut upstream = Self::new(name, block.line.number);
        let mut names = Names::default();
        for Directive { line, .. } in &block.block {
            let algorithm = match (
                line.lowercase_word(0).as_str(),
                line.lowercase_word(1).as_str(),
            ) {
                ("server", _) => {
                    upstream.add_server(line, &mut names, notes);
                    continue;
                }
                ("resolver", _) => {
                    line.warn(OWN_NAME_SERVER, notes);
                    continue;
                }
                ("least_conn", _) => Algorithm::LeastConnections,
                ("least_time", _) => Algorithm::LeastLatency,
                ("random", "two") => Algorithm::LeastConnections,
                ("random", _) => Algorithm::Random,
                ("hash", key) if is_client_address(key) => Algorithm::SourceHash,
                _ => {
                    line.report_omitted(&DIRECTIVES.nginx, notes);
                    continue;
                }
            };
            upstream.algorithm = algorithm;
        }
        upstream.set_passive_checks(notes);
        upstream
    }

    /// Returns an upstream for a `proxy_pass` with an address.
    fn from_address(target: &Line, name: String, notes: &mut Notes) -> Self {
        let mut upstream = Self::new(name, target.number);
        upstream.add_server(target, &mut Names::default(), notes);
        upstream.set_passive_checks(notes);
        upstream
    }

    fn new(name: String, line: usize) -> Self {
        Self {
            pool: Pool {
                name,
                line,
                ..Pool::default()
            },
            addresses: ServerAddresses::default(),
            algorithm: Algorithm::RoundRobin,
            failures: Vec::new(),
        }
    }

    /// Converts `max_fails` and `fail_timeout`. In `lb`, all servers of a pool have the same values.
    fn set_passive_checks(&mut self, notes: &mut Notes) {
        let first = self.failures.first().copied();
        let servers = &self.pool.servers;
        // nginx never excludes the only server. A pool with a backup gets no `observe` either,
        // because a single lost SYN would move its clients to the backup.
        let can_exclude_servers = servers.len() > 1 && !servers.iter().any(|server| server.backup);
        let failure_limits = first.filter(|(max_fails, timeout)| {
            *max_fails > 0 && !timeout.is_zero() && can_exclude_servers
        });
        self.pool.check.keys.rise = Some(1);
        self.pool.check.keys.observe = failure_limits.map(|_| Observe::Layer4);
        self.pool.check.breaker = BreakerKeys {
            error_limit: failure_limits.map(|(max_fails, _)| max_fails),
            error_window: failure_limits.map(|(_, timeout)| timeout),
            open_time: failure_limits.map(|(_, timeout)| timeout),
        };
        if can_exclude_servers && self.failures.iter().any(|other| Some(*other) != first) {
            let reason = "those of the first server are used for all";
            notes.warn(self.pool.line, "`max_fails` and `fail_timeout`", reason);
        }
    }

    fn add_server(&mut self, line: &Line, names: &mut Names, notes: &mut Notes) {
        let spec = AddressSpec::parse(line.word(1));
        let host = spec.address().map(Host::Address);
        let mut server = Server {
            address: ServerAddress {
                host: host.unwrap_or_else(|| Host::Name(spec.host.clone())),
                port: spec.port.parse().unwrap_or_default(),
            },
            ..Server::default()
        };
        let (mut max_fails, mut fail_timeout) = (
            default_number("nginx", "max_fails"),
            default_time("nginx", "fail_timeout"),
        );
        for word in line.words_from(2) {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            let key = key.to_ascii_lowercase();
            match key.as_str() {
                _ if !is_valid_option(line, (&key, value), notes) => {}
                "weight" => server.weight = value.parse().ok(),
                "max_conns" => server.max_connections = value.parse().ok().filter(|n| *n > 0),
                "max_fails" => max_fails = value.parse().unwrap_or(max_fails),
                "fail_timeout" => fail_timeout = parse_time(value).unwrap_or(fail_timeout),
                "service" => {
                    server.address.host = Host::Name(format!("_{value}._tcp.{}", spec.host))
                }
                "backup" => server.backup = true,
                "down" => {
                    return line
                        .with_words(&["server", "down"])
                        .report_omitted(&DIRECTIVES.nginx, notes);
                }
                "slow_start" => {
                    self.pool.slow_start = parse_time(value).filter(|time| !time.is_zero());
                }
                // `lb` resolves host names periodically even without this option.
                "resolve" => {}
                _ => line.warn_about_access(format!("`lb` does not support `{word}`"), notes),
            }
        }
        // nginx allows several servers with the same address, but `lb` does not. So merge them.
        if let Some(position) = self.addresses.position(&server.address) {
            let existing_server = &mut self.pool.servers[position];
            if existing_server.backup != server.backup {
                if existing_server.backup {
                    (existing_server.backup, existing_server.weight) = (false, server.weight);
                }
                return line.warn(
                    "the same address with and without `backup`: imported without `backup`",
                    notes,
                );
            }
            let weight = |server: &Server| server.weight.unwrap_or(1);
            existing_server.weight = Some(weight(existing_server).saturating_add(weight(&server)));
            return line.info("the same address again: its weight was added", notes);
        }
        let reason = if is_local_socket(line.word(1)) {
            Some("`lb` only supports TCP ports")
        } else if line.word(1).contains('$') {
            Some("`lb` does not support variables")
        } else {
            self.addresses.add(&server.address).err()
        };
        match reason {
            Some(reason) => line.warn(reason, notes),
            None => {
                server.name = names.reserve(&spec.host);
                self.failures.push((max_fails, fail_timeout));
                self.pool.servers.push(server);
            }
        }
    }
}

/// Returns false and adds a warning if the value of `KEY=VALUE` is not valid.
fn is_valid_option(line: &Line, option: (&str, &str), notes: &mut Notes) -> bool {
    VALUES
        .nginx_options
        .check_option(line, option, parse_time, notes)
}

/// Returns true if a hash key only depends on the client's address. The key may also contain the
/// destination address, port and protocol, because they are the same for all clients of a service.
fn is_client_address(key: &str) -> bool {
    let names = key.split('$').skip(1).map(|text| {
        let end = text.find(|character: char| character != '_' && !character.is_alphanumeric());
        &text[..end.unwrap_or(text.len())]
    });
    let mut names =
        names.filter(|name| !matches!(*name, "server_addr" | "server_port" | "protocol"));
    let is_address = |name: &str| matches!(name, "remote_addr" | "binary_remote_addr");
    key.starts_with('$') && names.next().is_some_and(is_address) && names.all(is_address)
}

/// A `server` block, with the directives that it inherits.
#[derive(Debug, Default)]
struct ServerBlock {
    line: Line,
    listen: Vec<Line>,
    proxy_pass: Option<Line>,
    resolver: Option<Line>,
    /// The line `proxy_socket_keepalive on`.
    keepalives: Option<Line>,
    idle: Option<Duration>,
    /// How many other servers are tried if a connection is refused. `None`: the default of `lb`.
    retries: Option<u8>,
    rules: OrderedRules,
    /// The maximum number of open connections per client address.
    client_connections: Option<u32>,
    /// The source address of connections to the servers.
    source_address: Option<IpAddr>,
    /// The header of the PROXY protocol for the servers.
    send_proxy: Option<ProxyVersion>,
    /// True if `set_real_ip_from` lets a header of the PROXY protocol replace the client's address.
    has_real_ip: bool,
    /// The variables that `set` defines.
    variables: BTreeMap<String, String>,
}

impl ServerBlock {
    fn read(block: &Directive, common_directives: &[Directive], notes: &mut Notes) -> Self {
        let mut server = Self {
            line: block.line.clone(),
            ..Self::default()
        };
        // A directive of the block replaces those with the same name that it would inherit.
        let own: BTreeSet<String> = block.block.iter().map(inheritance_group).collect();
        let inherited = common_directives.iter();
        let inherited = inherited.filter(|outer| !own.contains(&inheritance_group(outer)));
        let client_zones = client_zones(common_directives);
        for Directive { line, .. } in inherited.chain(&block.block) {
            match line.lowercase_word(0).as_str() {
                "listen" => server.listen.push(line.clone()),
                "set" => {
                    let name = line.word(1).trim_start_matches('$').to_owned();
                    server.variables.insert(name, line.word(2).to_owned());
                }
                "proxy_pass" => server.proxy_pass = Some(line.clone()),
                "resolver" => server.resolver = Some(line.clone()),
                "limit_conn" if client_zones.contains(line.word(1)) => {
                    let limit = line.word(2).parse().ok();
                    server.client_connections = server.client_connections.min(limit).or(limit);
                }
                "limit_conn" => {
                    line.warn_about_access(
                        "`lb` only limits the connections of a client address",
                        notes,
                    );
                }
                "limit_conn_zone" => {}
                "set_real_ip_from" => {
                    server.has_real_ip = true;
                    line.report_omitted(&DIRECTIVES.nginx, notes);
                }
                "proxy_socket_keepalive" if line.lowercase_word(1) == "on" => {
                    server.keepalives = Some(line.clone())
                }
                "proxy_protocol" => {
                    server.send_proxy = match line.lowercase_word(1).as_str() {
                        "off" => None,
                        "v2" => Some(ProxyVersion::V2),
                        _ => Some(ProxyVersion::V1),
                    }
                }
                "health_check" => {
                    // The options decide whether clients notice that the check is omitted.
                    let mut options = line.words_from(1).iter();
                    let is_test =
                        |word: &&String| word.starts_with("match=") || word.starts_with("port=");
                    let line = match options.find(is_test) {
                        Some(option) => &line.with_words(&["health_check", option]),
                        None => line,
                    };
                    line.report_omitted(&DIRECTIVES.nginx, notes);
                }
                "proxy_timeout" => server.idle = parse_time(line.word(1)).or(server.idle),
                "proxy_next_upstream" if line.lowercase_word(1) == "off" => {
                    server.retries = Some(0)
                }
                "proxy_next_upstream" => server.retries = None,
                "proxy_next_upstream_tries" if server.retries != Some(0) => {
                    // The number includes the first server, and 0 means no limit.
                    let tries = line
                        .word(1)
                        .parse::<u8>()
                        .ok()
                        .and_then(|n| n.checked_sub(1));
                    server.retries = tries.filter(|tries| *tries < lb_config::Service::RETRIES);
                }
                rule @ ("allow" | "deny") => {
                    let prefix = parse_prefix(line.word(1));
                    if prefix.is_none() && line.lowercase_word(1) != "all" {
                        match line.word(1) {
                            "unix:" => line.warn("it is not an address", notes),
                            _ => line.warn_about_access("it is not an address", notes),
                        }
                    } else if !server.rules.add(prefix, rule == "allow") {
                        let reason = "no effect, because an earlier rule matches all its clients";
                        line.info(reason, notes);
                    }
                }
                "proxy_bind" if line.lowercase_word(1) != "off" => match line.word(1).parse() {
                    Ok(address) => server.source_address = Some(address),
                    Err(_) if line.word(1).starts_with('$') => {
                        line.report_omitted(&DIRECTIVES.nginx, notes);
                    }
                    Err(_) => line.warn(invalid_value("write an IP address"), notes),
                },
                // Most directives are off by default.
                _ if line.lowercase_word(1) == "off"
                    && DIRECTIVES.nginx.find(&line.words).is_some() => {}
                _ => line.report_omitted(&DIRECTIVES.nginx, notes),
            }
        }
        if let Some(target) = &mut server.proxy_pass {
            let name = target.word(1).trim_start_matches('$');
            let name = name.trim_start_matches('{').trim_end_matches('}');
            let value = server.variables.get(name);
            if let Some(value) = value.filter(|_| target.word(1).starts_with('$')) {
                *target = target.with_words(&["proxy_pass", value]);
            }
        }
        server
    }

    fn add_services(
        &self,
        upstream: &Upstream,
        names: &mut Names,
        options: &ImportOptions,
        source: &mut SourceConfig,
    ) -> Result<(), ImportError> {
        let pool = &upstream.pool;
        if pool.servers.is_empty() {
            let reason = "not imported, because none of its servers can be used";
            source.notes.warn(self.line.number, &pool.name, reason);
            return Ok(());
        }
        let servers = Size::words(pool.servers.len() * self.listen.len().max(1));
        source.budget.charge(servers, self.line.number)?;
        let has_host_name = |server: &Server| matches!(server.address.host, Host::Name(_));
        if let Some(line) = &self.resolver
            && pool.servers.iter().any(has_host_name)
        {
            line.warn(OWN_NAME_SERVER, &mut source.notes);
        }
        for line in &self.listen {
            let word = line.word(1);
            let spec = match parse_ports(word) {
                Some(_) => AddressSpec::parse(&format!("*:{word}")),
                None => AddressSpec::parse(word),
            };
            let ports =
                parse_ports(&spec.port).filter(|_| !line.words_from(2).contains(&"udp".to_owned()));
            let Some(ports) = ports else {
                let reason = match parse_ports(&spec.port).is_some() || is_local_socket(word) {
                    true => "`lb` only supports TCP".to_owned(),
                    false => invalid_value("write a port"),
                };
                line.warn(reason, &mut source.notes);
                continue;
            };
            if !source.has_room_for(ports.len(), line) {
                continue;
            }
            let rules = Size::words(ports.len() * self.rules.prefix_count());
            source.budget.charge(rules, line.number)?;
            for word in line.words_from(2) {
                let option = word.split_once('=').unwrap_or((word, ""));
                if is_valid_option(line, option, &mut source.notes)
                    && !matches!(option.0, "ipv6only" | "proxy_protocol" | "so_keepalive")
                {
                    report_listen_option(&line.with_words(&["listen", word]), &mut source.notes);
                }
            }
            let is_dual_stack = line.words.iter().any(|word| word == "ipv6only=off");
            let notes = &mut source.notes;
            let address =
                spec.resolve_listener(line, is_dual_stack, pool.is_ipv4(), options, notes)?;
            for (address, port) in address
                .into_iter()
                .flat_map(|address| ports.clone().map(move |port| (address, port)))
            {
                let name = names.reserve(&pool.name);
                let listen = SocketAddr::new(address, port);
                if is_balanced_in_connect(address, pool)
                    && self.retries != Some(0)
                    && pool.servers.len() > 1
                {
                    let number = self.line.number;
                    let directive = "`proxy_next_upstream`, on by default";
                    source.notes.warn(number, directive, NO_LOCAL_RETRIES);
                }
                let mut service = Service::new(&name, self.line.number, listen, pool);
                service.keys.algorithm = Some(upstream.algorithm);
                service.keys.retries = self.retries.filter(|_| pool.servers.len() > 1);
                let idle = self.idle;
                service.keys.idle_timeout =
                    Some(idle.unwrap_or_else(|| default_time("nginx", "proxy_timeout")));
                let mut values = line
                    .words
                    .iter()
                    .filter_map(|it| it.strip_prefix("so_keepalive="));
                let to_clients = values.any(|value| value != "off").then_some(line);
                for line in self.keepalives.iter().chain(to_clients) {
                    service.send_keepalives(line, &mut source.notes);
                }
                service.keys.on_down = Some(ConnectionAction::Keep);
                service.keys.source = self.client_connections.map(|limit| SourceLimits {
                    connections: Some(limit),
                    ..SourceLimits::default()
                });
                (service.allow, service.deny) = self.rules.to_allow_and_deny(address.is_ipv4());
                if line.words.iter().any(|word| word == "proxy_protocol") {
                    service.expect_proxy_headers(line, &mut source.notes);
                    let uses_address = self.send_proxy.is_some() || service.keys.source.is_some();
                    if uses_address && !self.has_real_ip {
                        let reason = "unlike nginx, `lb` uses the address in the header, which a client \
                                      can forge. Restrict `accept_proxy` to the balancers in front";
                        line.warn_about_access(reason, &mut source.notes);
                    }
                }
                source.services.push(service);
            }
        }
        Ok(())
    }
}

/// Reports a dropped option, which is the second word of `line`.
fn report_listen_option(line: &Line, notes: &mut Notes) {
    match DIRECTIVES.nginx.find(&line.words).map(|row| row.effect) {
        // This is the row of `listen` itself.
        Some(Effect::Converted) => {
            line.warn_about_access(UNKNOWN_OPTION, notes);
        }
        _ => line.report_omitted(&DIRECTIVES.nginx, notes),
    }
}

/// Returns the addresses of all `proxy_bind`. In `lb`, all services share the source addresses.
fn read_source_addresses(servers: &[ServerBlock], notes: &mut Notes) -> Vec<IpAddr> {
    let addresses = servers.iter().filter_map(|server| server.source_address);
    let addresses: BTreeSet<IpAddr> = addresses.collect();
    let differing_server = servers.iter().find(|server| {
        let mut source_addresses = addresses.iter();
        source_addresses.any(|address| server.source_address != Some(*address))
    });
    if let Some(server) = differing_server {
        let reason = "all services use the same source addresses: those of all `proxy_bind`";
        server.line.warn_about_access(reason, notes);
    }
    addresses.into_iter().collect()
}

/// Returns the name of a directive, or of the group of directives that a block inherits together.
fn inheritance_group(directive: &Directive) -> String {
    match directive.name().as_str() {
        "deny" => "allow".to_owned(),
        name => name.to_owned(),
    }
}

/// Returns the zones of `limit_conn_zone` that count the connections of a client address.
fn client_zones(common_directives: &[Directive]) -> BTreeSet<&str> {
    let zones = common_directives.iter().filter(|directive| {
        directive.name() == "limit_conn_zone" && is_client_address(directive.line.word(1))
    });
    let zones = zones.filter_map(|zone| {
        let name = zone.line.word(2).strip_prefix("zone=")?;
        name.split(':').next()
    });
    zones.collect()
}

/// Parses a duration such as `10m` or `1h 30m`. Without a unit, it is in seconds.
fn parse_time(word: &str) -> Option<Duration> {
    const UNITS: [&str; 9] = ["", "ms", "s", "m", "h", "d", "w", "M", "y"];
    let mut units = word.split(|found: char| found.is_ascii_digit() || found == ' ');
    let seconds = word.parse().map(Duration::from_secs).ok();
    let time = seconds.or_else(|| humantime::parse_duration(word).ok());
    time.filter(|_| units.all(|unit| UNITS.contains(&unit)))
}
