//! Converts `option tcplog` and `log` to the connection log.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use lb_config::{Facility, LineHeader, Log, LogOutput, LoggedConnections};

use super::proxy::Proxy;
use super::sections::Kind;
use super::time::parse_time;
use crate::address::AddressSpec;
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::Notes;
use crate::values::VALUES;

/// The default port of syslog.
const SYSLOG_PORT: u16 = 514;

/// Returns the connection log of the first section that has one. Other `log` lines are reported
/// as omitted.
pub(super) fn read_log(global: &[Line], proxies: &[Proxy], notes: &mut Notes) -> Option<Log> {
    let parse = |line: &Line| Some((line.number, parse_log_line(line)?));
    let global_log = global.iter().find_map(parse);
    let logging_proxies = proxies
        .iter()
        .filter(|proxy| proxy.kind != Kind::Backend && proxy.log_option.is_some());
    let mut lines = logging_proxies.flat_map(|proxy| &proxy.logs);
    let found = lines.find_map(|line| match is_global(line) {
        true => global_log.clone(),
        false => parse(line),
    });
    let used_line = found.as_ref().map(|(number, _)| *number);
    let proxy_lines = proxies.iter().flat_map(|proxy| &proxy.logs);
    let all_log_lines = global
        .iter()
        .chain(proxy_lines)
        .filter(|line| !is_global(line));
    for line in all_log_lines {
        let (_, words) = split_options(line);
        let facility = words.first().map_or("", String::as_str);
        let values = &VALUES.haproxy_other;
        values.check_option(line, ("facility", facility), parse_time, notes);
        for level in words.iter().skip(1) {
            values.check_option(line, ("level", level), parse_time, notes);
        }
        if Some(line.number) != used_line {
            line.report_omitted(&DIRECTIVES.haproxy_sections, notes);
        }
    }
    if found.is_none() {
        for line in proxies.iter().filter_map(|proxy| proxy.log_option.as_ref()) {
            let reason = "connections are not logged: no `log` line has level `info` and a target \
                          that `lb` supports. To log them, add `[log]`";
            line.info(reason, notes);
        }
    }
    found.map(|(_, log)| log)
}

/// Returns true for `log global`, which refers to the `log` lines of the section `global`.
fn is_global(line: &Line) -> bool {
    line.lowercase_word(1) == "global"
}

/// Returns the format of a `log` line, and the words after its options.
fn split_options(line: &Line) -> (String, &[String]) {
    let mut words = line.words_from(2);
    let mut format = String::new();
    while let [key, value, rest @ ..] = words
        && ["len", "format", "sample", "profile"].contains(&key.to_ascii_lowercase().as_str())
    {
        if key.eq_ignore_ascii_case("format") {
            format = value.to_ascii_lowercase();
        }
        words = rest;
    }
    (format, words)
}

/// Parses `log TARGET [len N] [format F] [sample S] FACILITY [LEVEL …]`. Returns `None` if its
/// level excludes connections, or `lb` cannot write to the target.
fn parse_log_line(line: &Line) -> Option<Log> {
    let (format, words) = split_options(line);
    let level = words.get(1).map(|level| level.to_ascii_lowercase());
    // Connections are logged with level `info`.
    let includes_connections =
        level.is_none_or(|level| ["info", "debug"].contains(&level.as_str()));
    let facility = words.first().map(|word| word.to_ascii_lowercase());
    let mut known = Facility::ALL.iter();
    let facility = known.find(|known| Some(known.word()) == facility.as_deref());
    let output = parse_log_target(line.word(1))?;
    includes_connections.then_some(Log {
        connections: LoggedConnections::All,
        // By default, HAProxy sends the format of RFC 3164 to syslog servers.
        header: match output {
            LogOutput::RemoteSyslog(_) if format != "rfc5424" => LineHeader::Rfc3164,
            _ => LineHeader::Default,
        },
        output,
        facility: facility.copied().unwrap_or_default(),
        ..Log::default()
    })
}

fn parse_log_target(target: &str) -> Option<LogOutput> {
    match target {
        "stdout" | "stderr" | "fd@1" | "fd@2" => return Some(LogOutput::Stderr),
        _ if target.starts_with('/') => return Some(LogOutput::Syslog(target.into())),
        _ => {}
    }
    let spec = AddressSpec::parse(target.strip_prefix("udp@").unwrap_or(target));
    // If the whole target is an IP address, it has no port, even if it contains colons (IPv6).
    let ip_address = target.parse::<IpAddr>().ok();
    let address = match spec.host.as_str() {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _ => ip_address.or(spec.address()),
    };
    let port = match spec.port.as_str() {
        "" => Some(SYSLOG_PORT),
        _ if ip_address.is_some() => Some(SYSLOG_PORT),
        port => port.parse().ok(),
    };
    Some(LogOutput::RemoteSyslog(SocketAddr::new(address?, port?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_needs_the_level_info() {
        let parse = |text: &str| {
            parse_log_line(&Line {
                number: 1,
                words: text.split(' ').map(str::to_owned).collect(),
                inherited: false,
            })
        };
        let output_and_facility = |text: &str| parse(text).map(|log| (log.output, log.facility));
        let local_syslog = LogOutput::Syslog("/dev/log".into());
        assert_eq!(
            output_and_facility("log /dev/log local1"),
            Some((local_syslog, Facility::Local1))
        );
        assert_eq!(output_and_facility("log /dev/log local1 notice"), None);
        let remote_syslog = |address: &str| {
            let address = address.parse().unwrap();
            Some((LogOutput::RemoteSyslog(address), Facility::Local0))
        };
        let line_with_options = "log 10.0.0.9 len 4096 format rfc5424 local0 info";
        assert_eq!(
            output_and_facility(line_with_options),
            remote_syslog("10.0.0.9:514")
        );
        assert_eq!(
            parse(line_with_options).unwrap().header,
            LineHeader::Default
        );
        let default_log = parse("log 10.0.0.9 local0").unwrap();
        assert_eq!(default_log.header, LineHeader::Rfc3164);
        assert_eq!(
            output_and_facility("log 10.0.0.9:5514 local0"),
            remote_syslog("10.0.0.9:5514")
        );
        assert_eq!(
            output_and_facility("log fd00::9 local0"),
            remote_syslog("[fd00::9]:514")
        );
        assert_eq!(output_and_facility("log ring@errors local0"), None);
    }
}
