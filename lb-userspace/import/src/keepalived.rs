//! Reads the `virtual_server` blocks of a `keepalived.conf`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lb_config::{Algorithm, CheckKeys, CheckKind, ConnectionAction, Mode, OnIdle, Tls};

use super::address::{LOOPBACK_SERVER, ServerAddresses, other_family};
use super::blocks::{self, Directive, Syntax};
use super::files::Files;
use super::limits::Size;
use super::line::Line;
use super::mapping::{DIRECTIVES, NO_AFFINITY, default_number, default_time};
use super::model::{
    Check, CheckRequest, Host, Notes, Pool, Server, ServerAddress, Service, SourceConfig,
};
use super::names::Names;
use super::values::VALUES;
use super::{ImportError, server_protocols};

/// Returns keepalived's default duration for a directive.
fn default_duration(directive: &str) -> Duration {
    default_time("keepalived", directive)
}

/// Parses and converts a `keepalived.conf`.
pub(super) fn read(files: &mut Files) -> Result<SourceConfig, ImportError> {
    let mut source = SourceConfig::default();
    let file = blocks::read(files, Syntax::Keepalived, &mut source)?;
    let directives_named = |name: &'static str| {
        file.iter()
            .filter(move |directive| directive.name() == name)
    };
    let block_lines = file.iter().map(|directive| directive.line.number);
    source.sections = block_lines.chain(files.first_lines()).collect();
    // keepalived continues to manage the VIPs.
    source.has_external_vips = directives_named("vrrp_instance").next().is_some();
    let mut globals = directives_named("global_defs").flat_map(|directive| &directive.block);
    let timeouts = globals.find(|directive| directive.name() == "lvs_timeouts");
    for directive in directives_named("virtual_server").chain(timeouts) {
        check_values(directive, &mut source.notes);
    }
    let idle = timeouts.and_then(|directive| {
        let at = directive.line.words.iter().position(|word| word == "tcp")?;
        parse_seconds(directive.line.word(at + 1))
    });
    let idle = idle.unwrap_or_else(|| default_duration("lvs_timeouts"));
    let (mut pools, mut services) = (Names::default(), Names::default());
    let mut groups = BTreeMap::new();
    for group in directives_named("virtual_server_group") {
        groups.entry(group.line.word(1)).or_insert(group);
    }
    for block in &file {
        match block.name().as_str() {
            "virtual_server" => {
                let group = groups.get(block.line.word(2));
                let group = group.filter(|_| block.line.lowercase_word(1) == "group");
                let listeners = match group {
                    Some(group) => group
                        .block
                        .iter()
                        .map(|directive| (&directive.line, 0))
                        .collect(),
                    None => vec![(&block.line, 1)],
                };
                let size = listeners.iter().map(|(line, _)| Size::of(line)).sum();
                source.budget.charge(size, block.line.number)?;
                let name = pools.reserve(&virtual_server_name(&block.line));
                let port = listeners.first().map_or("", |(line, at)| line.word(at + 1));
                let server = VirtualServer::read(block, name, port, &mut source.notes);
                server.add_services(&listeners, idle, &mut services, &mut source);
            }
            "virtual_server_group" => {}
            _ => block
                .line
                .report_omitted(&DIRECTIVES.keepalived, &mut source.notes),
        }
    }
    Ok(source)
}

/// Warns about the mistyped values of a directive and of its blocks.
fn check_values(directive: &Directive, notes: &mut Notes) {
    VALUES
        .keepalived
        .check_line(&directive.line, parse_time, notes);
    for inner in &directive.block {
        check_values(inner, notes);
    }
}

/// Returns the name for a virtual server: its group, or its address and port.
fn virtual_server_name(line: &Line) -> String {
    match line.lowercase_word(1).as_str() {
        "group" => line.word(2).to_owned(),
        _ => format!("{}-{}", line.word(1), line.word(2)).replace(':', "-"),
    }
}

/// Check settings that can appear at three levels: in a `virtual_server`, in a `real_server`, and
/// in a check. An inner level overrides the outer ones.
#[derive(Clone, Debug, Default)]
struct CheckSettings {
    interval: Option<Duration>,
    timeout: Option<Duration>,
    retries: Option<u32>,
    retry_interval: Option<Duration>,
    virtual_host: Option<String>,
}

impl CheckSettings {
    /// Reads a line. Returns false if it is not one of these settings.
    fn read_line(&mut self, line: &Line) -> bool {
        let time = parse_seconds(line.word(1));
        match line.lowercase_word(0).as_str() {
            "delay_loop" => self.interval = time.or(self.interval),
            "connect_timeout" => self.timeout = time.or(self.timeout),
            "delay_before_retry" => {
                self.retry_interval = parse_time(line.word(1)).or(self.retry_interval)
            }
            "retry" | "nb_get_retry" => self.retries = line.word(1).parse().ok().or(self.retries),
            "virtualhost" => self.virtual_host = Some(line.word(1).to_owned()),
            _ => return false,
        }
        true
    }

    /// Returns the health check for this request, with keepalived's defaults.
    fn to_check(&self, request: CheckRequest, tls: Option<Tls>) -> Check {
        let is_http = matches!(request, CheckRequest::Health(CheckKind::Http { .. }));
        let retry_interval = match is_http {
            true => default_duration("delay_before_retry of http_get"),
            false => default_duration("delay_before_retry"),
        };
        let interval = self
            .interval
            .unwrap_or_else(|| default_duration("delay_loop"));
        let retry_interval = self.retry_interval.unwrap_or(retry_interval);
        let retries = self.retries;
        let retries = retries.unwrap_or_else(|| default_number("keepalived", "retry"));
        let virtual_host = self.virtual_host.clone().filter(|_| is_http);
        Check {
            request,
            headers: virtual_host
                .map(|name| ("Host".to_owned(), name))
                .into_iter()
                .collect(),
            keys: CheckKeys {
                tls,
                interval: Some(interval),
                // The fast interval cannot be longer than the interval.
                fast_interval: Some(retry_interval.min(interval)),
                timeout: Some(
                    self.timeout
                        .unwrap_or_else(|| default_duration("connect_timeout")),
                ),
                rise: Some(1),
                fall: Some(retries.saturating_add(1)),
                ..CheckKeys::default()
            },
            ..Check::default()
        }
    }
}

/// A `virtual_server` block.
struct VirtualServer {
    line: Line,
    /// The port of the first listener, as text.
    port: String,
    pool: Pool,
    addresses: ServerAddresses,
    algorithm: Algorithm,
    /// False for the schedulers `rr` and `lc`.
    uses_weights: bool,
    /// The weight of servers that have no `weight` line.
    default_weight: Option<u32>,
    /// Whether the hash of `sh` or `mh` includes the client's port.
    hashes_port: bool,
    mode: Mode,
    affinity: Option<Duration>,
    is_tcp: bool,
}

impl VirtualServer {
    fn read(block: &Directive, name: String, port: &str, notes: &mut Notes) -> Self {
        let mut server = Self {
            line: block.line.clone(),
            port: port.to_owned(),
            pool: Pool {
                name,
                line: block.line.number,
                ..Pool::default()
            },
            addresses: ServerAddresses::default(),
            algorithm: Algorithm::LeastConnections,
            uses_weights: true,
            default_weight: None,
            hashes_port: false,
            mode: Mode::Nat,
            affinity: None,
            is_tcp: true,
        };
        let mut settings = CheckSettings::default();
        let is_server = |directive: &&Directive| directive.name() == "real_server";
        for directive in block.block.iter().filter(|directive| !is_server(directive)) {
            if !server.read_line(&directive.line, notes) && !settings.read_line(&directive.line) {
                directive.line.report_omitted(&DIRECTIVES.keepalived, notes);
            }
        }
        let mut names = Names::default();
        for directive in block.block.iter().filter(is_server) {
            server.read_server(directive, &settings, &mut names, notes);
        }
        if server.algorithm == Algorithm::First {
            server.sort_by_weight();
            if server.affinity.take().is_some() {
                notes.warn(block.line.number, "persistence_timeout", NO_AFFINITY);
            }
        }
        for directive in &block.block {
            if directive.name() == "sorry_server" {
                if server.pool.check.request != CheckRequest::CONNECT {
                    let reason = "`lb` only uses this server if it passes the check of the pool";
                    directive.line.warn(reason, notes);
                }
                let backup = Server {
                    backup: true,
                    ..Server::default()
                };
                server.add(&directive.line, backup, &mut names, notes);
            }
        }
        server
    }

    /// Reads a line. Returns false if it is unknown.
    fn read_line(&mut self, line: &Line, notes: &mut Notes) -> bool {
        match (
            line.lowercase_word(0).as_str(),
            line.lowercase_word(1).as_str(),
        ) {
            ("lb_algo" | "lvs_sched", word) => {
                self.uses_weights = !matches!(word, "rr" | "lc");
                self.algorithm = match word {
                    "rr" | "wrr" => Algorithm::RoundRobin,
                    "sh" | "mh" => Algorithm::SourceHash,
                    "fo" => Algorithm::First,
                    "ovf" => {
                        let reason = "the server with the highest weight gets all connections";
                        line.warn(reason, notes);
                        Algorithm::First
                    }
                    "lc" | "wlc" | "sed" | "nq" | "twos" => Algorithm::LeastConnections,
                    "lblc" | "lblcr" | "dh" => {
                        line.warn("`least-connections` is used", notes);
                        Algorithm::LeastConnections
                    }
                    _ => Algorithm::LeastConnections,
                }
            }
            ("lb_kind" | "lvs_method", word) => self.mode = parse_mode(word),
            ("persistence_timeout", "") => {
                self.affinity = Some(default_duration("persistence_timeout"))
            }
            ("persistence_timeout", time) => self.affinity = parse_seconds(time),
            ("sh-port" | "mh-port", _) => self.hashes_port = true,
            ("weight", weight) => self.default_weight = weight.parse().ok(),
            ("protocol", word) => self.is_tcp = !matches!(word, "udp" | "sctp"),
            // `quorum 1` is the default, and has no effect without a `sorry_server`.
            ("quorum", "1") => {}
            ("sorry_server", _) => {}
            _ => return false,
        }
        true
    }

    /// Adds a `real_server` and its health check.
    fn read_server(
        &mut self,
        block: &Directive,
        settings: &CheckSettings,
        names: &mut Names,
        notes: &mut Notes,
    ) {
        let mut settings = settings.clone();
        let mut server = Server::default();
        let mut checks = Vec::new();
        for directive in &block.block {
            let line = &directive.line;
            match line.lowercase_word(0).as_str() {
                "weight" if line.word(1) == "0" => {
                    return line.report_omitted(&DIRECTIVES.keepalived, notes);
                }
                "weight" => server.weight = line.word(1).parse().ok(),
                "uthreshold" => {
                    server.max_connections = line.word(1).parse().ok().filter(|max| *max > 0);
                }
                "lb_kind" | "lvs_method" if parse_mode(&line.lowercase_word(1)) == self.mode => {}
                "lb_kind" | "lvs_method" => {
                    line.warn("all servers use the mode of the `virtual_server`", notes);
                }
                name if name.ends_with("_check") || name.ends_with("_get") => {
                    checks.push(directive);
                }
                _ if settings.read_line(line) => {}
                _ => line.report_omitted(&DIRECTIVES.keepalived, notes),
            }
        }
        server.weight = server
            .weight
            .or(self.default_weight)
            .filter(|_| self.uses_weights);
        let own_port = self.server_port(&block.line);
        let mut check = read_checks(&checks, &settings, &block.line, own_port, notes);
        server.check_port = check
            .keys
            .port
            .take()
            .filter(|port| Some(*port) != own_port);
        if self.pool.servers.is_empty() {
            self.pool.check = check;
        } else if self.pool.check != check {
            let reason = "the health check of the first server is used";
            block.line.warn(reason, notes);
        }
        self.add(&block.line, server, names, notes);
    }

    /// Returns the port of a server for clients. Without a port, and in the modes that do not
    /// translate ports, this is the port of the virtual server.
    fn server_port(&self, line: &Line) -> Option<u16> {
        match line.word(2) {
            port if self.mode.translates_ports() && !matches!(port, "" | "0") => port.parse().ok(),
            _ => self.port.parse().ok(),
        }
    }

    fn add(&mut self, line: &Line, server: Server, names: &mut Names, notes: &mut Notes) {
        let address: Option<IpAddr> = line.word(1).parse().ok();
        let address = ServerAddress {
            host: address.map_or(Host::Name(line.word(1).to_owned()), Host::Address),
            port: self.server_port(line).unwrap_or_default(),
        };
        if self.addresses.position(&address).is_some() {
            return match server.backup {
                true => line.warn("`lb` does not use this server while its check fails", notes),
                false => line.info("keepalived also ignores a duplicate address", notes),
            };
        }
        let reason = match &address.host {
            Host::Address(address) if address.is_loopback() => Some(LOOPBACK_SERVER),
            _ => self.addresses.add(&address).err(),
        };
        if let Some(reason) = reason {
            return line.warn(reason, notes);
        }
        self.pool.servers.push(Server {
            name: names.reserve(&line.word(1).replace(':', "-")),
            address,
            ..server
        });
    }

    /// Sorts the servers for `fo` and `ovf`: the one with the highest weight comes first. Among
    /// servers with the same weight, IPVS prefers the one that was added last.
    fn sort_by_weight(&mut self) {
        let servers = &mut self.pool.servers;
        servers.reverse();
        servers.sort_by_key(|server| Reverse(server.weight.unwrap_or(1)));
        for server in servers {
            server.weight = None;
        }
    }

    /// Adds the services. Each listener is a line and the index of the word with the address.
    fn add_services(
        self,
        listeners: &[(&Line, usize)],
        idle: Duration,
        names: &mut Names,
        source: &mut SourceConfig,
    ) {
        for (line, at) in listeners {
            let address = line.word(*at).parse::<IpAddr>();
            let port = line.word(at + 1).parse::<u16>();
            let reason = match (address, port) {
                _ if !self.is_tcp => "`lb` only supports TCP",
                _ if self.pool.servers.is_empty() => {
                    "not imported, because none of its servers can be used"
                }
                (Ok(address), _) if address.is_unspecified() => "it is not the address of a host",
                (Ok(address), _) if self.pool.is_ipv4() == Some(address.is_ipv6()) => {
                    &other_family(address.is_ipv4())
                }
                (Ok(_), Ok(1..)) if !source.has_room_for(1, line) => continue,
                (Ok(address), Ok(port @ 1..)) => {
                    let listen = SocketAddr::new(address, port);
                    let name = names.reserve(&self.pool.name);
                    let mut service = Service::new(&name, self.line.number, listen, &self.pool);
                    service.keys.algorithm = Some(match self.algorithm {
                        _ if self.affinity.is_some() => Algorithm::SourceHash,
                        Algorithm::SourceHash if self.hashes_port => Algorithm::Maglev,
                        algorithm => algorithm,
                    });
                    service.keys.affinity = self.affinity;
                    service.keys.mode = Some(self.mode).filter(|mode| *mode != Mode::Nat);
                    if !self.mode.translates_ports() && self.port != line.word(at + 1) {
                        service.server_port = Some("same");
                    }
                    // IPVS never resets connections.
                    service.keys.on_down = Some(ConnectionAction::Keep);
                    service.keys.idle_timeout = Some(idle);
                    service.keys.on_idle = Some(OnIdle::Remove);
                    source.services.push(service);
                    continue;
                }
                _ => "firewall marks and ranges are not supported: write an address and a port",
            };
            line.warn(reason, &mut source.notes);
        }
        if self.mode == Mode::Nat {
            let nat_line = self.line.with_words(&["lb_kind", "NAT"]);
            nat_line.report_omitted(&DIRECTIVES.keepalived, &mut source.notes);
        }
        source.pools.push(self.pool);
    }
}

fn parse_mode(word: &str) -> Mode {
    match word {
        "dr" => Mode::Dsr,
        "tun" => Mode::Ipip,
        _ => Mode::Nat,
    }
}

/// Converts the health checks of a server. The last check is used, except that a `TCP_CHECK` of the
/// port for clients never replaces another check.
fn read_checks(
    blocks: &[&Directive],
    settings: &CheckSettings,
    server: &Line,
    own_port: Option<u16>,
    notes: &mut Notes,
) -> Check {
    let mut selected_check: Option<Check> = None;
    // Whether a connection to the port for clients is one of the checks.
    let mut checks_service_port = false;
    for block in blocks {
        let Some(check) = read_check(block, settings, server, notes) else {
            continue;
        };
        let port = check.keys.port.or(own_port);
        if check.request == CheckRequest::CONNECT && port == own_port {
            checks_service_port = true;
            selected_check.get_or_insert(check);
        } else if let Some(other) = selected_check.replace(check)
            && (other.request != CheckRequest::CONNECT
                || ![own_port, port].contains(&other.keys.port.or(own_port)))
        {
            block
                .line
                .warn("`lb` only has the last of these health checks", notes);
        }
    }
    let mut check =
        selected_check.unwrap_or_else(|| settings.to_check(CheckRequest::CONNECT, None));
    let uses_other_port = check.keys.port.is_some_and(|port| Some(port) != own_port);
    if uses_other_port && !checks_service_port {
        check.keys.service_port = Some(false);
    }
    check
}

/// Converts a health check. Returns `None` if `lb` has no equivalent check.
fn read_check(
    block: &Directive,
    settings: &CheckSettings,
    server: &Line,
    notes: &mut Notes,
) -> Option<Check> {
    let page = CheckRequest::Health(CheckKind::http_get(Some("/".to_owned())));
    let tls = Tls {
        verify: false,
        ..Tls::default()
    };
    let (mut request, mut tls) = match block.name().as_str() {
        "tcp_check" => (CheckRequest::CONNECT, None),
        "http_get" => (page, None),
        "ssl_get" => (page, Some(tls)),
        "smtp_check" => (server_protocols::smtp_check(), None),
        _ => {
            block.line.report_omitted(&DIRECTIVES.keepalived, notes);
            return None;
        }
    };
    let mut settings = settings.clone();
    let mut port = None;
    let mut sends_sni = false;
    let mut url_count = 0;
    // Older versions have the settings of `SMTP_CHECK` in a block `host`.
    let hosts = block.block.iter().filter(|inner| inner.name() == "host");
    for directive in block.block.iter().chain(hosts.flat_map(|host| &host.block)) {
        let line = &directive.line;
        match line.lowercase_word(0).as_str() {
            "connect_port" => port = line.word(1).parse().ok(),
            "host" => {}
            "connect_ip" if line.word(1) == server.word(1) => {}
            "enable_sni" => sends_sni = true,
            "url" => {
                url_count += 1;
                if url_count == 1 {
                    read_url(&mut request, &directive.block, &mut settings, notes);
                } else {
                    line.warn("`lb` only requests the first `url`", notes);
                }
            }
            _ if settings.read_line(line) => {}
            _ => line.report_omitted(&DIRECTIVES.keepalived, notes),
        }
    }
    if let Some(tls) = tls.as_mut().filter(|_| sends_sni) {
        tls.server_name.clone_from(&settings.virtual_host);
    }
    let mut check = settings.to_check(request, tls);
    check.keys.port = port;
    Some(check)
}

fn read_url(
    request: &mut CheckRequest,
    block: &[Directive],
    settings: &mut CheckSettings,
    notes: &mut Notes,
) {
    let CheckRequest::Health(CheckKind::Http {
        path,
        expect_status,
        expect_body,
        ..
    }) = request
    else {
        return;
    };
    for Directive { line, .. } in block {
        match line.lowercase_word(0).as_str() {
            "path" => *path = Some(server_protocols::normalize_path(line.word(1))),
            "status_code" => {
                let ranges = line
                    .words_from(1)
                    .iter()
                    .filter_map(|word| super::address::parse_ports(word));
                let ranges: Vec<_> = ranges.collect();
                *expect_status = server_protocols::status_ranges(|code| {
                    ranges.iter().any(|range| range.contains(&code))
                });
            }
            "regex" => match server_protocols::regex(line.word(1)) {
                Some(regex) => *expect_body = Some(regex),
                None => line.warn("the regular expression is not valid", notes),
            },
            "virtualhost" => settings.virtual_host = Some(line.word(1).to_owned()),
            _ => line.report_omitted(&DIRECTIVES.keepalived, notes),
        }
    }
}

/// Parses a number of seconds.
fn parse_time(word: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(word.parse().ok()?).ok()
}

/// Parses a number of seconds. Returns `None` for 0, which selects the default.
fn parse_seconds(word: &str) -> Option<Duration> {
    parse_time(word).filter(|time| !time.is_zero())
}
