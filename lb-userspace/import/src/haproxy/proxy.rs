//! Reads a `frontend`, `backend` or `listen` section.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::by_mode::HttpLoss;
use super::check::CheckLines;
use super::conditions::{Subject, find_subject};
use super::forwarded_for::HeaderRule;
use super::forwarded_proto::SchemeRule;
use super::probes::answers_probes;
use super::sections::{Kind, Section};
use super::server::{Port, Server, ServerOptions};
use super::time::parse_time;
use super::tls::GlobalTls;
use crate::address::AddressSpec;
use crate::limits::{Budget, Size};
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::Notes;
use crate::values::{VALUES, invalid_value};
use crate::{ImportError, RunningBackend};

/// A `frontend`, `backend` or `listen` section.
#[derive(Debug, Default)]
pub(super) struct Proxy {
    pub(super) name: String,
    pub(super) line: usize,
    pub(super) kind: Kind,
    pub(super) disabled: bool,
    /// The line `mode http`.
    pub(super) http_mode: Option<Line>,
    /// The last line `option forwardfor`.
    pub(super) forwardfor_option: Option<Line>,
    /// The `http-request` lines that `forwarded_for` can replace.
    pub(super) forwarded_for_rules: Vec<Line>,
    /// The `http-request` lines that set `X-Forwarded-Proto`.
    pub(super) forwarded_proto_rules: Vec<Line>,
    /// The dropped lines that matter in the mode `http`.
    pub(super) http_losses: Vec<HttpLoss>,
    /// The line `cookie`.
    pub(super) cookie: Option<Line>,
    pub(super) binds: Vec<Line>,
    pub(super) servers: Vec<Server>,
    pub(super) has_template: bool,
    pub(super) default_backend: Option<String>,
    /// `use_backend` lines.
    pub(super) use_backend_lines: Vec<Line>,
    /// `use-server` lines.
    pub(super) server_rules: Vec<Line>,
    pub(super) acls: BTreeMap<String, Vec<Line>>,
    /// `tcp-request` and `http-request` lines with access rules.
    pub(super) connection_rules: Vec<Line>,
    /// `log` lines.
    pub(super) logs: Vec<Line>,
    /// The option that enables a log line for each connection.
    pub(super) log_option: Option<Line>,
    pub(super) check: CheckLines,
    /// True if the operator says that only the leader passes the check.
    pub(super) has_leader_check: bool,
    pub(super) check_timeout: Option<Duration>,
    pub(super) connect_timeout: Option<Duration>,
    client_timeout: Option<Duration>,
    server_timeout: Option<Duration>,
    tunnel_timeout: Option<Duration>,
    pub(super) queue_timeout: Option<Duration>,
    pub(super) max_connections: Option<u32>,
    pub(super) retries: Option<u32>,
    /// The line `option redispatch`.
    pub(super) redispatch: Option<Line>,
    /// The line that turns on TCP keepalives to the clients.
    pub(super) client_keepalives: Option<Line>,
    /// The line that turns on TCP keepalives to the servers.
    pub(super) server_keepalives: Option<Line>,
    pub(super) balance: Option<Line>,
    pub(super) all_backups: bool,
    pub(super) stick: Option<Stickiness>,
    pub(super) stick_table: Option<StickTable>,
    /// Source address of connections to the servers.
    pub(super) source: Option<IpAddr>,
    /// The size of the lines that are evaluated again for each port of a listener.
    pub(super) size_per_port: Size,
}

/// Session persistence of `stick` lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stickiness {
    /// A client address keeps its server. `table` is the section with the `stick-table`. If it is
    /// `None`, the table is in the section of the `stick` line.
    Source { table: Option<String> },
    /// All clients use the same server.
    AllClients,
}

/// The stick tables by the name of their section.
pub(super) type StickTables<'a> = BTreeMap<&'a str, StickTable>;

/// A `stick-table` line.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StickTable {
    pub(super) expire: Option<Duration>,
    /// The period of `conn_rate`.
    pub(super) rate_period: Option<Duration>,
}

impl Proxy {
    pub(super) fn read(section: &Section, files: &GlobalTls, notes: &mut Notes) -> Self {
        let mut proxy = Self {
            name: section.name.clone(),
            line: section.line,
            kind: section.kind,
            ..Self::default()
        };
        // `listen NAME ADDRESS`, the syntax of old versions.
        if let Some(address) = section.rest.first().filter(|word| word.contains(':')) {
            proxy.binds.push(Line {
                number: section.line,
                words: vec!["bind".to_owned(), address.clone()],
                inherited: false,
            });
        }
        // Directives for HTTP requests have no effect in `mode tcp`. The last `mode` line decides.
        let mode = section
            .lines
            .iter()
            .rfind(|line| line.lowercase_word(0) == "mode");
        let is_http = mode.is_some_and(|line| line.lowercase_word(1) == "http");
        proxy.http_mode = mode.filter(|_| is_http).cloned();
        let is_tcp = mode.is_none_or(|line| line.lowercase_word(1) == "tcp");
        let is_ignored = |line: &&Line| {
            let row = DIRECTIVES.haproxy_sections.find(&line.words);
            is_tcp && row.is_some_and(|row| row.needs_http)
        };
        let mut defaults = ServerOptions::new(files);
        for line in section.lines.iter().filter(|line| !is_ignored(line)) {
            proxy.add_line(line, &mut defaults, notes);
        }
        proxy.http_losses = HttpLoss::find_all(section);
        proxy.size_per_port = proxy.measure_size_per_port();
        proxy
    }

    /// Reports the `use-server` lines.
    pub(super) fn report_server_rules(
        &self,
        budget: &mut Budget,
        notes: &mut Notes,
    ) -> Result<(), ImportError> {
        let reason = "the rule is ignored, so clients reach any server that passes the pool's check, \
                      even if the rule or the votes of Sentinels select another server";
        for line in &self.server_rules {
            // An ACL can have many lines, and each rule can use it.
            let acls = line
                .words
                .iter()
                .filter_map(|word| self.acls.get(word.trim_start_matches('!')));
            budget.charge(Size::words(acls.map(Vec::len).sum()), line.number)?;
            match find_subject(&self.acls, line.words_from(2)) {
                Subject::Servers => line.warn(reason, notes),
                _ => line.warn_about_access(reason, notes),
            }
        }
        Ok(())
    }

    /// Returns the lines that put the client's address into a header.
    pub(super) fn forwarded_for_lines(&self) -> impl Iterator<Item = &Line> + Clone {
        self.forwardfor_option
            .iter()
            .chain(&self.forwarded_for_rules)
    }

    /// Returns what `lb try` needs to read the statistics of this section.
    pub(super) fn to_running(&self, servers_min: u32) -> RunningBackend {
        let has_limit = self
            .servers
            .iter()
            .any(|it| it.options.max_connections > Some(0));
        RunningBackend {
            name: self.name.clone(),
            servers_min,
            uses_all_backups: self.all_backups,
            uses_first_server: !has_limit
                && self
                    .balance
                    .iter()
                    .any(|it| it.lowercase_word(1) == "first"),
            has_fixed_ports: self
                .servers
                .iter()
                .all(|it| matches!(it.port, Port::Fixed(_))),
        }
    }

    fn measure_size_per_port(&self) -> Size {
        let acls = self.acls.iter();
        let acls = acls.map(|(name, lines)| (name.as_str(), lines.iter().map(Size::of).sum()));
        let acls: BTreeMap<&str, Size> = acls.collect();
        let rules = self.use_backend_lines.iter().chain(&self.connection_rules);
        let rules = rules.chain(self.forwarded_for_lines());
        let rules = rules.chain(&self.forwarded_proto_rules);
        let words = rules.clone().flat_map(|line| &line.words);
        let used_acls = words.filter_map(|word| acls.get(word.trim_start_matches('!')).copied());
        let rules: Size = rules.map(Size::of).chain(used_acls).sum();
        rules + self.check.size() + Size::words(self.servers.len() + self.http_losses.len())
    }

    fn add_line(&mut self, line: &Line, defaults: &mut ServerOptions, notes: &mut Notes) {
        if self.check.add_line(line) {
            return;
        }
        let (first, second) = (line.lowercase_word(0), line.lowercase_word(1));
        match (first.as_str(), second.as_str()) {
            ("bind", _) => self.binds.push(line.clone()),
            ("server", _) => self.servers.extend(Server::read(line, defaults, notes)),
            ("server-template", _) => {
                self.has_template = true;
                let server = Server::read_template(line, defaults, notes);
                self.servers.extend(server);
            }
            ("default-server", _) => defaults.add_words(line, 1, notes),
            ("default_backend", _) => self.default_backend = Some(line.word(1).to_owned()),
            ("use_backend", _) => self.use_backend_lines.push(line.clone()),
            ("use-server", _) => self.server_rules.push(line.clone()),
            ("acl", _) => {
                let name = line.word(1).to_owned();
                self.acls.entry(name).or_default().push(line.clone());
            }
            ("tcp-request", "connection" | "session" | "content")
            | ("http-request", "allow" | "deny" | "reject" | "silent-drop") => {
                self.connection_rules.push(line.clone());
            }
            ("mode", _) => {}
            ("balance", _) => self.balance = Some(line.clone()),
            ("option", "allbackups") => self.all_backups = true,
            ("option", "forwardfor") => self.forwardfor_option = Some(line.clone()),
            ("http-request", _) if HeaderRule::parse(line).is_some() => {
                self.forwarded_for_rules.push(line.clone());
            }
            ("http-request", _) if SchemeRule::parse(line).is_some() => {
                self.forwarded_proto_rules.push(line.clone());
            }
            ("cookie", _) => self.cookie = Some(line.clone()),
            ("option", "clitcpka") => self.client_keepalives = Some(line.clone()),
            ("option", "srvtcpka") => self.server_keepalives = Some(line.clone()),
            ("option", "tcpka") => {
                self.client_keepalives = Some(line.clone());
                self.server_keepalives = Some(line.clone());
            }
            ("log", _) => self.logs.push(line.clone()),
            ("option", "tcplog" | "httplog" | "httpslog") => self.log_option = Some(line.clone()),
            ("disabled", _) => self.disabled = true,
            ("enabled", _) => self.disabled = false,
            ("maxconn", _) => self.max_connections = line.word(1).parse().ok(),
            ("retries", _) => self.retries = line.word(1).parse().ok(),
            ("option", "redispatch") | ("redispatch", _) => self.redispatch = Some(line.clone()),
            ("timeout", "check") => self.check_timeout = parse_time(line.word(2)),
            ("timeout", "connect") => self.connect_timeout = parse_time(line.word(2)),
            ("timeout", "queue") => self.queue_timeout = parse_time(line.word(2)),
            ("timeout", "client") => self.client_timeout = parse_time(line.word(2)),
            ("timeout", "server") => self.server_timeout = parse_time(line.word(2)),
            ("timeout", "tunnel") => self.tunnel_timeout = parse_time(line.word(2)),
            // The syntax before HAProxy 1.5.
            ("clitimeout", _) => self.client_timeout = parse_time(line.word(1)),
            ("srvtimeout", _) => self.server_timeout = parse_time(line.word(1)),
            ("contimeout", _) => self.connect_timeout = parse_time(line.word(1)),
            ("stick-table", _) => self.stick_table = Some(StickTable::read(line, notes)),
            ("source", _) => self.read_source(line, notes),
            ("stick", _) => self.read_stick(line, notes),
            // `no …` reverts an earlier line, for example one of a `defaults` section.
            ("no", "option") if line.lowercase_word(2) == "allbackups" => self.all_backups = false,
            ("no", "option") if line.word(2) == "clitcpka" => self.client_keepalives = None,
            ("no", "option") if line.word(2) == "srvtcpka" => self.server_keepalives = None,
            ("no", "log") => self.logs.clear(),
            ("no", "option") if line.lowercase_word(2).ends_with("log") => self.log_option = None,
            ("no", "option") if line.lowercase_word(2) == "redispatch" => self.redispatch = None,
            ("no", _)
                if DIRECTIVES
                    .haproxy_sections
                    .find(line.words_from(1))
                    .is_none()
                    && DIRECTIVES.haproxy_checks.find(line.words_from(1)).is_none() =>
            {
                line.report_omitted(&DIRECTIVES.haproxy_sections, notes);
            }
            ("no", _) => line.info("there is nothing to disable", notes),
            _ => line.report_omitted(&DIRECTIVES.haproxy_sections, notes),
        }
    }

    fn read_source(&mut self, line: &Line, notes: &mut Notes) {
        let spec = AddressSpec::parse(line.word(1));
        let address = spec.address().or(line.word(1).parse().ok());
        self.source = address.filter(|_| !spec.is_any());
        if address.is_none() && !spec.is_any() {
            line.warn(invalid_value("write an IP address"), notes);
        }
        for word in line.words_from(2) {
            let reason = match word.to_ascii_lowercase().as_str() {
                "usesrc" => {
                    "servers see the client's address only in the modes `dsr`, `ipip` and `local`"
                }
                "interface" => {
                    "`lb` reaches the servers through `interface` at the top of the file, by the \
                     host's routes"
                }
                _ => continue,
            };
            line.warn_about_access(reason, notes);
        }
    }

    fn read_stick(&mut self, line: &Line, notes: &mut Notes) {
        // The line is `stick on src`, `stick match src` or `stick store-request src`.
        if line
            .word_after("if")
            .or(line.word_after("unless"))
            .is_some()
        {
            line.warn("`lb` ignores the condition", notes);
        }
        self.stick = match line.lowercase_word(2).as_str() {
            "src" => Some(Stickiness::Source {
                table: line.word_after("table").map(str::to_owned),
            }),
            "dst" | "dst_port" | "int(1)" | "always_true" => Some(Stickiness::AllClients),
            _ => {
                line.warn("`lb` identifies clients only by their address", notes);
                None
            }
        };
    }

    /// Returns `timeout server`, or `None` if it is unlimited.
    pub(super) fn answer_timeout(&self) -> Option<Duration> {
        self.server_timeout.filter(|time| !time.is_zero())
    }

    /// Returns the idle timeout of connections: `timeout tunnel`, or else the shorter one of
    /// `timeout client` and `timeout server`. In `mode http`, it is the longest of the three. Without a
    /// limit, connections get the longest timeout that `lb` supports.
    pub(super) fn idle_timeout(&self, backend: &Self, notes: &mut Notes) -> Duration {
        const LONGEST: Duration = Duration::from_hours(168);
        let nonzero = |time: Option<Duration>| time.filter(|time| !time.is_zero());
        let [client, tunnel] = [self.client_timeout, self.tunnel_timeout].map(nonzero);
        let [server, backend_tunnel] =
            [backend.server_timeout, backend.tunnel_timeout].map(nonzero);
        let tunnel = backend_tunnel.or(tunnel);
        let idle = match self.http_mode.is_some() || backend.http_mode.is_some() {
            // HAProxy only applies the timeout of the side that it waits for, as in a long poll.
            true => client.and(server).and(client.max(server).max(tunnel)),
            false => tunnel.or(client.into_iter().chain(server).min()),
        };
        let used = idle.map_or(LONGEST, |idle| idle.clamp(Duration::from_secs(1), LONGEST));
        if idle.is_some_and(|idle| idle != used) {
            let timeout = humantime::format_duration(used);
            let reason = format!("idle connections end after {timeout}, the closest value of `lb`");
            notes.warn_minor(self.line, "timeout client", reason);
        }
        used
    }
}

impl StickTable {
    /// Returns the table of each section that has one.
    pub(super) fn by_section(proxies: &[Proxy]) -> StickTables<'_> {
        // In reverse order, so that the first section with a name wins.
        let proxies = proxies.iter().rev();
        proxies
            .filter_map(|proxy| Some((&*proxy.name, proxy.stick_table?)))
            .collect()
    }

    fn read(line: &Line, notes: &mut Notes) -> Self {
        if line.words.iter().any(|word| word == "peers") {
            line.warn_minor("`lb` does not share its tables with other balancers", notes);
        }
        let data = line.words.iter().flat_map(|word| word.split(','));
        let mut periods = data.filter_map(|word| {
            let period = word.strip_prefix("conn_rate(")?.strip_suffix(')')?;
            parse_time(period)
        });
        if let Some(expire) = line.word_after("expire") {
            let values = &VALUES.haproxy_other;
            values.check_option(line, ("expire", expire), parse_time, notes);
        }
        Self {
            expire: line.word_after("expire").and_then(parse_time),
            rate_period: periods.next(),
        }
    }
}

/// Returns the first lines of the sections that only serve statistics or answer probes, themselves
/// or with their backend.
pub(super) fn find_statistics_sections(sections: &[Section]) -> BTreeSet<usize> {
    let mut backends = BTreeMap::new();
    for backend in sections
        .iter()
        .filter(|section| section.kind == Kind::Backend)
    {
        backends
            .entry(&*backend.name)
            .or_insert_with(|| only_serves_statistics(backend));
    }
    let found = sections.iter().filter(|section| {
        let mut own_lines = section.lines.iter().filter(|line| !line.inherited);
        let backend = own_lines.find(|line| line.lowercase_word(0) == "default_backend");
        let backend = backend.and_then(|line| backends.get(line.word(1)).copied());
        backend.unwrap_or_else(|| only_serves_statistics(section))
    });
    found.map(|section| section.line).collect()
}

/// Returns the size of the copies of `default-server` lines, which each server of a section gets.
pub(super) fn server_defaults_size(section: &Section) -> Size {
    let (mut bytes, mut total) = (0, 0);
    for line in &section.lines {
        match line.lowercase_word(0).as_str() {
            "default-server" => bytes += Size::of(line).bytes,
            "server" | "server-template" => total += bytes,
            _ => {}
        }
    }
    Size::bytes(total)
}

fn only_serves_statistics(section: &Section) -> bool {
    let has_any = |keywords: &[&str]| {
        let mut own_lines = section.lines.iter().filter(|line| !line.inherited);
        own_lines.any(|line| keywords.contains(&line.lowercase_word(0).as_str()))
    };
    let server_keywords = [
        "server",
        "server-template",
        "default_backend",
        "use_backend",
    ];
    !has_any(&server_keywords)
        && (has_any(&["stats"])
            || (section.lines.iter())
                .any(|line| answers_probes(line) || line.lowercase_word(1) == "use-service"))
}
