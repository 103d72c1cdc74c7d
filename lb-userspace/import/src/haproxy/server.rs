//! Reads `server` lines: the address and the options.

use std::net::IpAddr;
use std::time::Duration;

use lb_config::{ProxyVersion, Tls};

use super::time::parse_time;
use super::tls::{GlobalTls, remove_unused_ca};
use super::tls_policy::Policy;
use crate::address::{AddressSpec, is_local_socket};
use crate::line::Line;
use crate::mapping::{DIRECTIVES, Effect, UNKNOWN_OPTION};
use crate::model::{Host, Notes};
use crate::values::{VALUES, find_mistyped, invalid_value};

/// The options of a server, including those of `default-server`.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerOptions {
    pub(super) check: bool,
    pub(super) port: Option<u16>,
    pub(super) interval: Option<Duration>,
    pub(super) fast_interval: Option<Duration>,
    pub(super) down_interval: Option<Duration>,
    pub(super) rise: Option<u32>,
    pub(super) fall: Option<u32>,
    pub(super) weight: Option<u32>,
    pub(super) backup: bool,
    pub(super) has_id: bool,
    pub(super) max_connections: Option<u32>,
    pub(super) slow_start: Option<Duration>,
    pub(super) agent: bool,
    pub(super) agent_port: Option<u16>,
    pub(super) agent_interval: Option<Duration>,
    pub(super) agent_send: Vec<u8>,
    pub(super) observe: bool,
    /// `on-error mark-down`: errors of clients' connections make the server DOWN.
    pub(super) marks_down_on_error: bool,
    pub(super) error_limit: Option<u32>,
    /// `on-marked-down shutdown-sessions`: connections are reset if the server is DOWN.
    pub(super) resets_on_down: bool,
    /// `on-marked-up shutdown-backup-sessions`: connections to backups are reset if the server is
    /// UP again.
    pub(super) resets_backups_on_up: bool,
    pub(super) disabled: bool,
    /// Clients' connections use TLS.
    pub(super) ssl: bool,
    /// The value of `proto`, in lower case.
    pub(super) protocol: Option<String>,
    /// The value of `check-proto`, in lower case. Without it, checks use `protocol`.
    pub(super) check_protocol: Option<String>,
    /// The value of `alpn`, in lower case.
    pub(super) alpn: Option<String>,
    /// Whether health checks use TLS. `None`: it depends on `ssl`.
    pub(super) check_ssl: Option<bool>,
    /// The settings for health checks.
    pub(super) tls: Tls,
    /// The settings for clients' connections, with the name of `verifyhost`.
    pub(super) requests: Tls,
    /// The name in `sni str(NAME)`.
    pub(super) sni: Option<String>,
    /// `sni` has another expression.
    pub(super) has_sni_of_request: bool,
    pub(super) policy: Policy,
    pub(super) send_proxy: Option<ProxyVersion>,
    /// The header of the PROXY protocol describes the client's TLS.
    pub(super) sends_tls_details: bool,
    /// Health checks send a header of the PROXY protocol, even to a port of their own.
    pub(super) check_send_proxy: bool,
    /// `track SECTION/SERVER`: the server has no check of its own.
    pub(super) track: Option<String>,
    /// The name of the `resolvers` section that resolves the server's host name.
    pub(super) resolvers: Option<String>,
    pub(super) files: GlobalTls,
}

/// A `server` line.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) line: usize,
    pub(super) summary: String,
    pub(super) name: String,
    pub(super) host: Host,
    pub(super) port: Port,
    pub(super) options: ServerOptions,
}

/// The port of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Port {
    Fixed(u16),
    /// The port that the client connected to, plus this offset.
    Offset(i32),
}

impl Port {
    /// Returns the port for clients that connect to port `listen`.
    pub(super) fn for_listener(self, listen: u16) -> Option<u16> {
        match self {
            Self::Fixed(port) => Some(port),
            Self::Offset(offset) => u16::try_from(i32::from(listen) + offset).ok(),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "" => Some(Self::Offset(0)),
            text if text.starts_with(['+', '-']) => text.parse().ok().map(Self::Offset),
            text => text.parse().ok().map(Self::Fixed),
        }
    }
}

impl ServerOptions {
    /// Returns options with default values.
    pub(super) fn new(files: &GlobalTls) -> Self {
        let tls = Tls {
            verify: !files.trusts_all,
            ..Tls::default()
        };
        Self {
            files: files.clone(),
            requests: tls.clone(),
            tls,
            policy: files.server_policy.clone(),
            ..Self::default()
        }
    }

    /// Reads the options of a line, beginning with word `from`. They override options that were set
    /// before.
    pub(super) fn add_words(&mut self, line: &Line, from: usize, notes: &mut Notes) {
        let mut index = from;
        while index < line.words.len() {
            let (key, value) = (line.lowercase_word(index), line.word(index + 1));
            let is_own_address = AddressSpec::parse(line.word(2)).host == value;
            if matches!(key.as_str(), "addr" | "agent-addr") && is_own_address {
                index += 2;
                continue;
            }
            self.policy.add(line, &key, value);
            let is_known = self.set_flag(&key) || {
                index += usize::from(!is_flag(&key));
                let values = &VALUES.haproxy_server;
                !values.check_option(line, (&key, value), parse_time, notes)
                    || self.set_value(&key, value)
            };
            if !is_known {
                report_option(line, &key, notes);
            }
            index += 1;
        }
    }

    /// Sets an option without a value. Returns false if `key` is not such an option.
    fn set_flag(&mut self, key: &str) -> bool {
        match key {
            "ssl" => self.ssl = true,
            "no-ssl" => self.ssl = false,
            "no-verifyhost" => (self.tls.server_name, self.requests.server_name) = (None, None),
            "check" => self.check = true,
            "no-check" => self.check = false,
            "backup" => self.backup = true,
            "no-backup" => self.backup = false,
            "agent-check" => self.agent = true,
            "no-agent-check" => self.agent = false,
            "disabled" => self.disabled = true,
            "enabled" => self.disabled = false,
            "check-ssl" => self.check_ssl = Some(true),
            "no-check-ssl" => self.check_ssl = Some(false),
            "send-proxy" => self.send_proxy = Some(ProxyVersion::V1),
            "send-proxy-v2" | "send-proxy-v2-ssl" | "send-proxy-v2-ssl-cn" => {
                self.send_proxy = Some(ProxyVersion::V2);
                self.sends_tls_details |= key.contains("ssl");
            }
            "no-send-proxy" => {
                _ = self
                    .send_proxy
                    .take_if(|version| *version == ProxyVersion::V1)
            }
            "no-send-proxy-v2" | "no-send-proxy-v2-ssl" | "no-send-proxy-v2-ssl-cn" => {
                self.send_proxy
                    .take_if(|version| *version == ProxyVersion::V2);
                self.sends_tls_details = false;
            }
            "check-send-proxy" => self.check_send_proxy = true,
            "no-check-send-proxy" => self.check_send_proxy = false,
            _ => return false,
        }
        true
    }

    /// Sets an option with a valid value. Returns false if the option is not converted.
    fn set_value(&mut self, key: &str, value: &str) -> bool {
        let (time, number) = (parse_time(value), value.parse::<u32>().ok());
        let is = |word: &str| value.eq_ignore_ascii_case(word);
        self.has_id |= key == "id";
        match key {
            "proto" => self.protocol = Some(value.to_ascii_lowercase()),
            "check-proto" => self.check_protocol = Some(value.to_ascii_lowercase()),
            "port" => self.port = value.parse().ok(),
            "agent-port" => self.agent_port = value.parse().ok(),
            "inter" => self.interval = time,
            "fastinter" => self.fast_interval = time,
            "downinter" => self.down_interval = time,
            "slowstart" => self.slow_start = time,
            "agent-inter" => self.agent_interval = time,
            "agent-send" => self.agent_send = super::quoting::decode_bytes(value),
            "rise" => self.rise = number,
            "fall" => self.fall = number,
            "weight" => self.weight = number,
            "maxconn" => self.max_connections = number,
            "error-limit" => self.error_limit = number,
            "observe" => self.observe = !is("none"),
            "on-error" => self.marks_down_on_error = is("mark-down"),
            "track" => self.track = Some(value.to_owned()),
            "resolvers" => self.resolvers = Some(value.to_owned()),
            "verify" => (self.tls.verify, self.requests.verify) = (!is("none"), !is("none")),
            "ca-file" => {
                self.tls.ca_file = Some(self.files.ca_file(value));
                self.requests.ca_file.clone_from(&self.tls.ca_file);
            }
            "crt" => {
                let (certificate, key) = self.files.certificate(value);
                for tls in [&mut self.tls, &mut self.requests] {
                    (tls.certificate, tls.key) = (Some(certificate.clone()), key.clone());
                }
            }
            "verifyhost" => {
                self.tls.server_name = Some(value.to_owned());
                self.requests.server_name = Some(value.to_owned());
            }
            "check-sni" => self.tls.server_name = Some(value.to_owned()),
            "sni" => {
                let name = value.strip_prefix("str(");
                let name = name.and_then(|rest| rest.strip_suffix(')'));
                self.sni = name.filter(|name| !name.contains(')')).map(str::to_owned);
                self.has_sni_of_request = self.sni.is_none();
            }
            "alpn" => self.alpn = Some(value.to_ascii_lowercase()),
            "on-marked-down" => self.resets_on_down = true,
            "on-marked-up" => self.resets_backups_on_up = true,
            _ => return false,
        }
        true
    }
}

/// Returns true if `key` is an option that `lb` does not convert and that takes no value.
fn is_flag(key: &str) -> bool {
    let prefixes = ["no-", "force-", "send-proxy", "check-send-proxy"];
    let flags = [
        "tfo",
        "allow-0rtt",
        "non-stick",
        "stick",
        "check-via-socks4",
        "strict-maxconn",
        "check-reuse-pool",
        "check-sni-auto",
        "sni-auto",
        "ssl-reuse",
        "tls-tickets",
        "renegotiate",
        "pha",
    ];
    prefixes.iter().any(|start| key.starts_with(start)) || flags.contains(&key)
}

fn report_option(line: &Line, key: &str, notes: &mut Notes) {
    let directive = format!("{} of `{}`", key, line.summary());
    // The table ignores all other options that start with `no-`.
    if let Some(option) = find_mistyped(key, &["no-check", "no-backup", "no-check-ssl"]) {
        return notes.warn(
            line.number,
            directive,
            format!("write `{option}`, and import again"),
        );
    }
    match DIRECTIVES.haproxy_server.find(&[key.to_owned()]) {
        Some(row) if row.effect == Effect::Converted => {
            notes.warn(line.number, directive, "its value is not valid");
        }
        Some(row) => notes.add(line.number, directive, row.remark.clone(), row.severity()),
        None => notes.warn_about_access(line.number, directive, UNKNOWN_OPTION),
    }
}

impl ServerOptions {
    /// Returns true if the server gets no clients before a command changes it.
    pub(super) fn is_parked(&self) -> bool {
        self.disabled || self.weight == Some(0)
    }

    /// Returns the TLS settings for health checks. `is_required` is set if the section requires
    /// TLS.
    pub(super) fn check_tls(&self, is_required: bool) -> Option<Tls> {
        let mut tls = (is_required || self.checks_with_tls()).then(|| self.tls.clone())?;
        // Without `ca-file`, HAProxy only starts if certificates are not verified.
        tls.verify &= tls.ca_file.is_some();
        remove_unused_ca(&mut tls);
        Some(tls)
    }

    /// Returns true if the options turn on TLS for health checks.
    pub(super) fn checks_with_tls(&self) -> bool {
        self.check_ssl.unwrap_or(self.ssl && self.port.is_none())
    }

    /// Returns the TLS settings for clients' connections.
    pub(super) fn request_tls(&self) -> Option<Tls> {
        let mut tls = self.ssl.then(|| self.requests.clone())?;
        remove_unused_ca(&mut tls);
        // HAProxy only uses `verifyhost` if it sends no name.
        let verified_name = tls.server_name.take().filter(|_| tls.verify);
        tls.server_name = self.sni.clone().or(verified_name);
        Some(tls)
    }
}

impl Server {
    /// Reads `server NAME ADDRESS …`. Returns `None` and reports the reason if `lb` cannot use it.
    pub(super) fn read(line: &Line, defaults: &ServerOptions, notes: &mut Notes) -> Option<Self> {
        let mut options = defaults.clone();
        options.add_words(line, 3, notes);
        Self::from_address(line, line.word(1), line.word(2), options, notes)
    }

    /// Reads `server-template PREFIX COUNT ADDRESS …`.
    pub(super) fn read_template(
        line: &Line,
        defaults: &ServerOptions,
        notes: &mut Notes,
    ) -> Option<Self> {
        let mut options = defaults.clone();
        options.add_words(line, 4, notes);
        if crate::address::parse_ports(line.word(2)).is_none() {
            line.warn(invalid_value("write the number of servers"), notes);
        }
        let name = format!("{}1", line.word(1));
        Self::from_address(line, &name, line.word(3), options, notes)
    }

    fn from_address(
        line: &Line,
        name: &str,
        address: &str,
        options: ServerOptions,
        notes: &mut Notes,
    ) -> Option<Self> {
        let summary = line.summary();
        let spec = AddressSpec::parse(address);
        if options.agent && options.agent_port.is_none() {
            let directive = format!("agent-check of `{summary}`");
            notes.warn(line.number, directive, "add `agent-port`, and import again");
        }
        let reason = if is_local_socket(address) {
            "`lb` only supports TCP ports"
        } else if spec.is_any() {
            "it is not the address of a host"
        } else if let Some(port) = Port::parse(&spec.port) {
            let host = match spec.address() {
                Some(IpAddr::V6(address)) => Host::Address(address.to_canonical()),
                Some(address) => Host::Address(address),
                None => Host::Name(spec.host),
            };
            return Some(Self {
                line: line.number,
                summary,
                name: name.to_owned(),
                host,
                port,
                options,
            });
        } else {
            "the port is not valid"
        };
        notes.warn(line.number, summary, reason);
        None
    }
}
