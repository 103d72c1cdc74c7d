//! The directives of HAProxy, nginx and keepalived, with their replacement in `lb`.
//!
//! The tables are read from the manual, `docs/coming-from-haproxy.md`. `lb import` uses them for
//! the comments in its output.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

const MANUAL_PAGE: &str = include_str!("../../../docs/coming-from-haproxy.md");

pub(super) static GENERAL: LazyLock<Table> = LazyLock::new(|| Table::read("HAProxy: sections"));
pub(super) static BIND: LazyLock<Table> = LazyLock::new(|| Table::read("HAProxy: `bind`"));
pub(super) static SERVER: LazyLock<Table> = LazyLock::new(|| Table::read("HAProxy: `server`"));
pub(super) static CHECKS: LazyLock<Table> = LazyLock::new(|| Table::read("HAProxy: checks"));
pub(super) static NGINX: LazyLock<Table> = LazyLock::new(|| Table::read("nginx: `stream`"));
pub(super) static KEEPALIVED: LazyLock<Table> =
    LazyLock::new(|| Table::read("keepalived: `virtual_server`"));

/// Remark for process settings that have no row in the tables.
pub(super) const OLD_PROCESS_ONLY: &str = "applies only to the old load balancer's process";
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
/// The manual's remark for directives that only apply in `mode http`.
pub(super) const NO_HTTP: &str = "needs HTTP: `lb` does not read or change requests";

/// The default values that the manual lists, by program and directive.
static DEFAULTS: LazyLock<BTreeMap<(&str, &str), &str>> = LazyLock::new(|| {
    let mut sections = MANUAL_PAGE.split("\n## ");
    let section = sections.find(|section| section.starts_with("Defaults"));
    let rows = section.unwrap_or_default().lines().filter_map(|line| {
        let mut cells = line
            .split('|')
            .skip(1)
            .map(|cell| cell.trim().trim_matches('`'));
        Some(((cells.next()?, cells.next()?), cells.next()?))
    });
    rows.collect()
});

/// Returns the default of a directive, from the table of the manual.
fn default_of(program: &str, directive: &str) -> &'static str {
    DEFAULTS
        .get(&(program, directive))
        .copied()
        .unwrap_or_default()
}

/// Returns the default number of a directive, from the table of the manual.
pub(super) fn default_number(program: &str, directive: &str) -> u32 {
    default_of(program, directive).parse().unwrap_or_default()
}

/// Returns the default duration of a directive, from the table of the manual.
pub(super) fn default_time(program: &str, directive: &str) -> Duration {
    humantime::parse_duration(default_of(program, directive)).unwrap_or_default()
}

/// What happens to a directive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It is converted.
    Converted,
    /// It is dropped, without any effect on traffic.
    Ignored,
    /// It is dropped, and clients or servers notice a difference.
    ChangesBehavior,
}

/// One or more directives with the same replacement.
#[derive(Debug)]
pub(super) struct Row {
    /// The first words of the directives. A `*` at the end matches every directive that starts like
    /// this.
    directives: Vec<&'static str>,
    /// What is different in `lb`, or why the directive is not needed.
    pub(super) remark: &'static str,
    /// What happens to these directives.
    pub(super) effect: Effect,
}

/// A table of the manual.
#[derive(Debug)]
pub(super) struct Table(Vec<Row>);

impl Table {
    /// Reads the table below this heading.
    fn read(heading: &str) -> Self {
        let mut sections = MANUAL_PAGE.split("\n## ");
        let section = sections.find(|section| section.starts_with(heading));
        let lines = section.unwrap_or_default().lines();
        Self(lines.filter_map(Row::read).collect())
    }

    /// Returns the row with the longest match for a line that starts with `words`.
    pub(super) fn find(&self, words: &[String]) -> Option<&Row> {
        let first = words.first()?.bytes().next()?.to_ascii_lowercase();
        let matches = self.0.iter().filter_map(|row| {
            let directives = row.directives.iter();
            // Most directives already differ in their first letter.
            let candidates = directives.filter(|directive| matches!(directive.as_bytes(), [start, ..] if *start == first || *start == b'*'));
            let length = candidates.filter_map(|directive| match_length(directive, words));
            Some((length.max()?, row))
        });
        matches
            .max_by_key(|(length, _)| *length)
            .map(|(_, row)| row)
    }
}

impl Row {
    /// Reads a line such as ``| `bind`, `listen` | none | **!** remark |``. Returns `None` for
    /// other lines.
    fn read(line: &'static str) -> Option<Self> {
        let cells = line.strip_prefix("| `")?.strip_suffix('|')?.split(" | ");
        let cells: Vec<&str> = cells.map(str::trim).collect();
        let [directives, keys, remark] = cells[..] else {
            return None;
        };
        let behavior_change = remark.strip_prefix("**!** ");
        Some(Self {
            directives: directives.trim_end_matches('`').split("`, `").collect(),
            remark: behavior_change.unwrap_or(remark),
            effect: match (keys, behavior_change) {
                ("none", None) => Effect::Ignored,
                ("none", Some(_)) => Effect::ChangesBehavior,
                _ => Effect::Converted,
            },
        })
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

    static TABLES: [&LazyLock<Table>; 6] = [&GENERAL, &BIND, &SERVER, &CHECKS, &NGINX, &KEEPALIVED];

    #[test]
    fn all_rows_of_the_manual_are_read() {
        let (_, tables) = MANUAL_PAGE.split_once("\n## ").unwrap();
        let lines = tables.lines().filter(|line| line.starts_with("| `"));
        let rows = TABLES.iter().map(|table| table.0.len());
        assert_eq!(rows.sum::<usize>(), lines.count());
        assert!(TABLES.iter().all(|table| !table.0.is_empty()));
        assert!(GENERAL.0.iter().any(|row| row.remark == NO_HTTP));
    }

    #[test]
    fn the_manual_has_the_defaults() {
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
            GENERAL.find(&words).map(|row| row.effect)
        };
        assert_eq!(find("option tcplog"), Some(Effect::Converted));
        assert_eq!(find("Option Redispatch"), Some(Effect::Converted));
        assert_eq!(find("clitcpka-cnt 1"), Some(Effect::Ignored));
        assert_eq!(find("http-request deny"), Some(Effect::ChangesBehavior));
        assert_eq!(find("option xyzzy"), None);
        assert_eq!(find("xyzzy"), None);
    }

    #[test]
    fn no_directive_has_two_rows() {
        for table in TABLES {
            let mut seen = BTreeSet::new();
            for directive in table.0.iter().flat_map(|row| &row.directives) {
                assert!(seen.insert(directive), "{directive}");
            }
        }
    }
}
