//! The directives of HAProxy, nginx and keepalived, with their replacement in `lb`. They are read
//! from `directives.toml`.

use std::sync::LazyLock;
use std::time::Duration;

use serde::Deserialize;

use super::model::Severity;

/// The contents of `directives.toml`.
pub(super) static DIRECTIVES: LazyLock<Directives> = LazyLock::new(|| {
    toml::from_str(include_str!("../directives.toml")).expect("directives.toml is valid")
});

/// Remark for an option that has no row in the tables.
pub(super) const UNKNOWN_OPTION: &str = "`lb import` does not know this option";
/// Remark for retries, if clients on the balancer's own host use the service.
pub(super) const NO_LOCAL_RETRIES: &str = "no retries for clients on this host: they have to connect \
                                     again, and get another server after the next failed check";
/// Remark for a connection limit that several listeners share.
pub(super) const SHARED_LIMIT: &str =
    "`lb` applies this limit to each address and port that clients connect to";
/// Remark for sticky sessions in a service with the algorithm `first`.
pub(super) const NO_AFFINITY: &str =
    "`lb` uses one server at a time: clients move back when a preferred server is UP again";
/// Remark for a configured name server, which may differ from the name servers of the host.
pub(super) const OWN_NAME_SERVER: &str = "`lb` asks the name servers in the host's `resolv.conf`: \
    let one of them forward the servers' domain to this name server";

/// A table for each place in which directives can appear.
#[derive(Debug, Deserialize)]
pub(super) struct Directives {
    pub(super) haproxy_sections: Table,
    pub(super) haproxy_global: Table,
    pub(super) haproxy_bind: Table,
    pub(super) haproxy_server: Table,
    pub(super) haproxy_checks: Table,
    pub(super) nginx: Table,
    pub(super) keepalived: Table,
    defaults: Vec<DefaultRow>,
}

/// What applies if a directive is missing.
#[derive(Debug, Deserialize)]
struct DefaultRow {
    program: String,
    directive: String,
    value: DefaultValue,
}

/// Has neither field if the default is only described for the manual.
#[derive(Debug, Deserialize)]
struct DefaultValue {
    time: Option<String>,
    number: Option<u32>,
}

fn default_of(program: &str, directive: &str) -> Option<&'static DefaultValue> {
    let mut rows = DIRECTIVES.defaults.iter();
    let row = rows.find(|row| row.program == program && row.directive == directive)?;
    Some(&row.value)
}

/// Returns the default number of a directive.
///
/// # Panics
/// `directives.toml` has no such number.
pub(super) fn default_number(program: &str, directive: &str) -> u32 {
    let number = default_of(program, directive).and_then(|value| value.number);
    number.unwrap_or_else(|| panic!("directives.toml has no number for {directive}"))
}

/// Returns the default duration of a directive.
///
/// # Panics
/// `directives.toml` has no such duration.
pub(super) fn default_time(program: &str, directive: &str) -> Duration {
    let text = default_of(program, directive).and_then(|value| value.time.as_ref());
    let time = text.and_then(|text| humantime::parse_duration(text).ok());
    time.unwrap_or_else(|| panic!("directives.toml has no time for {directive}"))
}

/// What happens to a directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Effect {
    /// It is converted.
    Converted,
    /// It is dropped, without any effect on traffic.
    Ignored,
    /// It is dropped, and the same clients still reach suitable servers.
    Minor,
    /// It is dropped, and an operator has to decide. But its loss opens nothing.
    ChangesBehavior,
    /// It is dropped, which can admit a client or a request, remove encryption, or let a header be
    /// forged.
    Invalid,
}

/// One or more directives with the same replacement.
#[derive(Debug, Deserialize)]
pub(super) struct Row {
    /// The first words of the directives. A `*` at the end matches every directive that starts like
    /// this.
    directives: Vec<String>,
    /// What is different in `lb`, or why the directive is not needed.
    #[serde(default)]
    pub(super) remark: String,
    pub(super) effect: Effect,
    /// True if the directives have no effect in HAProxy's `mode tcp`.
    #[serde(default)]
    pub(super) needs_http: bool,
    /// What clients or servers notice if the service of such a line gets the mode `http`.
    pub(super) in_http_mode: Option<String>,
    /// What clients notice if a service has TLS at its port.
    pub(super) with_tls: Option<String>,
}

impl Row {
    /// Returns how much it matters that such a line is dropped.
    pub(super) const fn severity(&self) -> Severity {
        match self.effect {
            Effect::Converted | Effect::Ignored => Severity::Info,
            Effect::Minor => Severity::Minor,
            Effect::ChangesBehavior => Severity::Major,
            Effect::Invalid => Severity::Access,
        }
    }
}

/// The directives that can appear in one place.
#[derive(Debug, Deserialize)]
pub(super) struct Table(Vec<Row>);

impl Table {
    /// Returns the row with the longest match for a line that starts with `words`.
    pub(super) fn find(&self, words: &[String]) -> Option<&Row> {
        let first = words.first()?.bytes().next()?.to_ascii_lowercase();
        let matches = self.0.iter().filter_map(|row| {
            let directives = row.directives.iter();
            // Most directives already differ in their first letter.
            let candidates = directives
                .filter(|directive| matches!(directive.as_bytes(), [start, ..] if *start == first));
            let length = candidates.filter_map(|directive| match_length(directive, words));
            Some((length.max()?, row))
        });
        matches
            .max_by_key(|(length, _)| *length)
            .map(|(_, row)| row)
    }

    /// Returns true if the loss of a line that starts with `words` is known to open nothing.
    pub(super) fn is_harmless(&self, words: &[String]) -> bool {
        self.find(words)
            .is_some_and(|row| !matches!(row.effect, Effect::Converted | Effect::Invalid))
    }
}

/// Returns the length of the match, or `None` if `directive` does not match the line.
fn match_length(directive: &str, words: &[String]) -> Option<usize> {
    let mut words = words.iter();
    let mut length = 0;
    for pattern in directive.split(' ') {
        let word = words.next()?.to_ascii_lowercase();
        length += match pattern.strip_suffix('*') {
            Some(start) if word.starts_with(start) => start.len(),
            None if word == pattern => pattern.len() + 1,
            _ => return None,
        };
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_defaults_that_the_parsers_use_exist() {
        let times = [
            ("HAProxy", "inter", 2),
            ("HAProxy", "agent-inter", 2),
            ("nginx", "proxy_timeout", 600),
            ("nginx", "fail_timeout", 10),
            ("keepalived", "delay_loop", 60),
            ("keepalived", "connect_timeout", 5),
            ("keepalived", "delay_before_retry", 1),
            ("keepalived", "delay_before_retry of http_get", 3),
            ("keepalived", "persistence_timeout", 360),
            ("keepalived", "lvs_timeouts", 900),
        ];
        for (program, directive, seconds) in times {
            let default = default_time(program, directive);
            assert_eq!(default, Duration::from_secs(seconds), "{directive}");
        }
        assert_eq!(default_number("HAProxy", "error-limit"), 10);
        assert_eq!(default_number("nginx", "max_fails"), 1);
        assert_eq!(default_number("keepalived", "retry"), 1);
    }

    #[test]
    fn the_most_specific_row_is_found() {
        let find = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            DIRECTIVES
                .haproxy_sections
                .find(&words)
                .map(|row| row.effect)
        };
        assert_eq!(find("option tcplog"), Some(Effect::Converted));
        assert_eq!(find("Option Redispatch"), Some(Effect::Converted));
        assert_eq!(find("description a"), Some(Effect::Ignored));
        assert_eq!(find("http-request deny"), Some(Effect::Invalid));
        assert_eq!(find("option xyzzy"), None);
        assert_eq!(find("xyzzy"), None);
    }

    #[test]
    fn no_directive_has_two_rows() {
        for table in [
            &DIRECTIVES.haproxy_sections,
            &DIRECTIVES.haproxy_global,
            &DIRECTIVES.haproxy_bind,
            &DIRECTIVES.haproxy_server,
            &DIRECTIVES.haproxy_checks,
            &DIRECTIVES.nginx,
            &DIRECTIVES.keepalived,
        ] {
            let mut seen = BTreeSet::new();
            for directive in table.0.iter().flat_map(|row| &row.directives) {
                assert!(seen.insert(directive), "{directive}");
            }
        }
    }
}
