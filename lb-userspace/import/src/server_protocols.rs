//! Requests of other load balancers' health checks, in the protocols of the servers.

use lb_config::{CheckKind, Pattern, Protocol, Regex, StatusRange};

use super::model::{CheckRequest, KnownServer, Role, RoleQuery};
use super::systems;

impl KnownServer {
    /// Returns the part of the answer that shows this role.
    pub(super) const fn answer(self, role: Role) -> &'static [u8] {
        match (self, role) {
            (Self::Redis, Role::Leader) => b"role:master",
            (Self::Redis, Role::Replica) => b"role:slave",
            // A data row with one column of one byte: `f` or `t`.
            (Self::Postgres, Role::Leader) => b"D\0\0\0\x0b\0\x01\0\0\0\x01f",
            (Self::Postgres, Role::Replica) => b"D\0\0\0\x0b\0\x01\0\0\0\x01t",
        }
    }

    /// Returns a pattern for the answers of servers with this role.
    pub(super) fn pattern(self, role: Role) -> Pattern {
        Pattern::Bytes(self.answer(role).to_vec())
    }

    /// Returns the role that `expected` matches, or `None` if it matches both roles or neither.
    fn role_of(self, expected: &Pattern) -> Option<Role> {
        let (leader, replica): (&[u8], &[u8]) = match self {
            Self::Redis => (
                b"role:master\r\n",
                b"role:slave\r\nmaster_host:10.0.0.1\r\n",
            ),
            Self::Postgres => (
                b"D\0\0\0\x0b\0\x01\0\0\0\x01fC\0\0\0\x0dSELECT 1\0",
                b"D\0\0\0\x0b\0\x01\0\0\0\x01tC\0\0\0\x0dSELECT 1\0",
            ),
        };
        match (expected.matches(leader), expected.matches(replica)) {
            (true, false) => Some(Role::Leader),
            (false, true) => Some(Role::Replica),
            _ => None,
        }
    }
}

/// Returns a check that sends bytes and expects a response.
pub(super) fn tcp_exchange(send: &[u8], expect: Option<Pattern>) -> CheckRequest {
    CheckRequest::Health(CheckKind::Tcp {
        send: send.to_vec(),
        expect,
    })
}

/// Returns a check that logs in and sends the default query of the protocol.
pub(super) fn default_query(protocol: Protocol) -> CheckKind {
    CheckKind::Query {
        protocol,
        query: vec![protocol.default_query().to_owned()],
        expect: None,
    }
}

/// Returns a regular expression for a response, or `None` if it is not valid.
pub(super) fn regex(text: &str) -> Option<Pattern> {
    Regex::new(text).ok().map(Pattern::Regex)
}

/// Detects checks for a role by their path, as in Patroni and similar scripts.
pub(super) fn detect_role_by_path(path: &str, port: Option<u16>) -> Option<(Role, RoleQuery)> {
    let name = path.split('?').next().unwrap_or_default();
    let role = match name.trim_end_matches('/').to_ascii_lowercase().as_str() {
        "/primary" | "/master" | "/leader" | "/read-write" => Role::Leader,
        // Patroni returns 200 for `/` if the server is the primary.
        "" if systems::is_patroni_port(port) => Role::Leader,
        "/replica" | "/secondary" | "/sync" | "/synchronous" | "/quorum" | "/async"
        | "/asynchronous" => Role::Replica,
        _ => return None,
    };
    let path = Some(path.to_owned());
    let kind = match role {
        Role::Leader => RoleQuery::Pages {
            leader: path,
            replica: None,
        },
        Role::Replica => RoleQuery::Pages {
            leader: None,
            replica: path,
        },
    };
    Some((role, kind))
}

/// Detects checks for a role by what they send and expect: `INFO replication` for Redis, or
/// `pg_is_in_recovery()` for PostgreSQL. `condition` is the single pattern that combines all
/// patterns in `expected`.
pub(super) fn detect_role_by_exchange(
    send: &[u8],
    expected: &[Pattern],
    condition: &Pattern,
) -> Option<(Role, RoleQuery)> {
    let sent = String::from_utf8_lossy(send).to_ascii_lowercase();
    let server = match () {
        () if sent.contains("pg_is_in_recovery()") => KnownServer::Postgres,
        () if sent.contains("info") => KnownServer::Redis,
        () => return None,
    };
    let role = expected
        .iter()
        .find_map(|expected| server.role_of(expected))?;
    let condition_of = |wanted| (role == wanted).then(|| condition.clone());
    let query = RoleQuery::Answer {
        server,
        send: send.to_vec(),
        leader: condition_of(Role::Leader),
        replica: condition_of(Role::Replica),
    };
    Some((role, query))
}

/// Returns a pattern for answers with all of these patterns, each after the previous one.
pub(super) fn in_order(patterns: &[Pattern]) -> Option<Pattern> {
    join(patterns, "(?s-u:.*)")
}

/// Returns a pattern for answers with all of these patterns, in any order. More than three patterns
/// only match in the given order, because they have too many permutations.
pub(super) fn all_of(patterns: &[Pattern]) -> Option<Pattern> {
    let orders: &[&[usize]] = match patterns.len() {
        2 => &[&[0, 1], &[1, 0]],
        3 => &[
            &[0, 1, 2],
            &[0, 2, 1],
            &[1, 0, 2],
            &[1, 2, 0],
            &[2, 0, 1],
            &[2, 1, 0],
        ],
        _ => return in_order(patterns),
    };
    let order = |order: &&[usize]| {
        let patterns: Vec<Pattern> = order.iter().map(|index| patterns[*index].clone()).collect();
        in_order(&patterns)
    };
    let orders: Option<Vec<Pattern>> = orders.iter().map(order).collect();
    any_of(&orders?)
}

/// Returns a pattern for answers with at least one of these patterns.
pub(super) fn any_of(patterns: &[Pattern]) -> Option<Pattern> {
    join(patterns, "|")
}

fn join(patterns: &[Pattern], separator: &str) -> Option<Pattern> {
    if let [single] = patterns {
        return Some(single.clone());
    }
    let parts: Vec<String> = patterns.iter().map(pattern_text).collect();
    regex(&parts.join(separator)).filter(|_| !patterns.is_empty())
}

/// Returns the regular expression of a pattern.
fn pattern_text(pattern: &Pattern) -> String {
    match pattern {
        Pattern::Bytes(bytes) => {
            let text: String = bytes.iter().map(|byte| escape_byte(*byte)).collect();
            match bytes.is_ascii() {
                true => text,
                false => format!("(?-u:{text})"),
            }
        }
        Pattern::Regex(regex) => match regex.as_str() {
            text if text.contains('|') || text.starts_with("(?") => format!("(?:{text})"),
            text => text.to_owned(),
        },
    }
}

fn escape_byte(byte: u8) -> String {
    match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b' ' | b':' | b'_' | b'/' | b'=' => {
            char::from(byte).into()
        }
        b'+' | b'.' | b'$' | b'(' | b')' | b'-' => format!("\\{}", char::from(byte)),
        _ => format!("\\x{byte:02x}"),
    }
}

/// Returns PostgreSQL's startup message.
pub(super) fn postgres_startup(user: &str) -> Vec<u8> {
    let body = [b"\0\x03\0\0user\0", user.as_bytes(), b"\0\0"].concat();
    let length = u32::try_from(body.len() + 4).unwrap_or_default();
    [&length.to_be_bytes()[..], &body].concat()
}

/// A login without a password, for a check of MySQL or MariaDB.
#[derive(Clone, Copy, Debug)]
pub(super) struct MySqlLogin<'a> {
    pub(super) user: &'a str,
    /// Whether the login names its authentication plugin, as MySQL 8 requires.
    pub(super) has_plugin: bool,
}

/// Returns a check for MySQL and MariaDB. With a login, it logs in and quits. Otherwise, it only
/// expects the server's first packet.
pub(super) fn mysql_check(login: Option<MySqlLogin<'_>>) -> CheckRequest {
    let Some(MySqlLogin { user, has_plugin }) = login else {
        // The initial handshake packet with protocol version 10.
        return tcp_exchange(b"", regex(r"(?s-u)^...\x00\x0a"));
    };
    let (capabilities, plugin): (&[u8], &[u8]) = match has_plugin {
        true => (b"\x00\x82\x08\0", b"mysql_native_password\0"),
        false => (b"\x00\x82\0\0", b""),
    };
    // The maximum packet size, the character set UTF-8, and reserved bytes.
    let settings = [b"\0\x80\0\x01\x21", &[0; 23][..]].concat();
    let login = [capabilities, &settings, user.as_bytes(), b"\0\0", plugin].concat();
    let length = u32::try_from(login.len()).unwrap_or_default();
    let packet = [&length.to_le_bytes()[..3], b"\x01", &login].concat();
    let quit = b"\x01\0\0\0\x01";
    // The server's second packet: OK, or a request for another authentication method.
    let accepted_pattern = r"(?s-u)[^\x00]\x00\x00\x02[\x00\xfe]";
    tcp_exchange(&[&packet[..], quit].concat(), regex(accepted_pattern))
}

/// Returns a check for SMTP: the server's greeting.
pub(super) fn smtp_check() -> CheckRequest {
    tcp_exchange(b"", regex(r"^2\d\d"))
}

/// Returns a check for LDAP: an anonymous bind that succeeds.
pub(super) fn ldap_check() -> CheckRequest {
    let bind = b"\x30\x0c\x02\x01\x01\x60\x07\x02\x01\x03\x04\x00\x80\x00";
    tcp_exchange(bind, Some(Pattern::Bytes(b"\x0a\x01\x00".to_vec())))
}

/// Returns the ranges of status codes for which `is_accepted` is true.
pub(super) fn status_ranges(is_accepted: impl Fn(u16) -> bool) -> Vec<StatusRange> {
    let mut ranges: Vec<StatusRange> = Vec::new();
    for status in (100..=599).filter(|status| is_accepted(*status)) {
        match ranges.last_mut() {
            Some(range) if range.last + 1 == status => range.last = status,
            _ => ranges.push(StatusRange {
                first: status,
                last: status,
            }),
        }
    }
    ranges
}

/// Converts a path or URL to a valid path for a request.
pub(super) fn normalize_path(text: &str) -> String {
    let text = match text.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("/", |at| &rest[at..]),
        None => text,
    };
    let is_allowed = |character: char| character.is_ascii_graphic() && character != '#';
    let characters = text.chars().map(|character| match is_allowed(character) {
        true => character.to_string(),
        false => {
            let bytes = character.to_string().into_bytes();
            bytes.iter().map(|byte| format!("%{byte:02X}")).collect()
        }
    });
    let path: String = characters.collect();
    match path.starts_with('/') {
        true => path,
        // `OPTIONS *` is a request for the server as a whole.
        false => format!("/{}", path.trim_start_matches('*')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_startup_message_has_a_correct_length_field() {
        let startup = postgres_startup("check");
        assert_eq!(usize::from(startup[3]), startup.len());
    }

    #[test]
    fn logins_for_mysql_have_a_correct_length_field() {
        for has_plugin in [false, true] {
            let user = "haproxy";
            let check = mysql_check(Some(MySqlLogin { user, has_plugin }));
            let CheckRequest::Health(CheckKind::Tcp { send, expect }) = check else {
                panic!("{check:?}")
            };
            // The header has 4 bytes, and the packet that quits has 5.
            assert_eq!(usize::from(send[0]), send.len() - 4 - 5);
            let expect = expect.unwrap();
            assert!(expect.matches(b"\x07\0\0\x02\0\0\0\x02\0\0\0"));
            assert!(expect.matches(b"\x2c\0\0\x02\xfecaching_sha2_password\0"));
            assert!(!expect.matches(b"\x48\0\0\x02\xff\x15\x04#28000Access denied"));
        }
    }

    #[test]
    fn all_of_matches_patterns_in_any_order() {
        let bytes = |text: &str| Pattern::Bytes(text.into());
        let patterns = [bytes("a.b"), regex("^c|d").unwrap(), bytes("\n")];
        let all = all_of(&patterns).unwrap();
        assert!(all.matches(b"c a.b \n") && all.matches(b"\n d a.b"));
        assert!(!all.matches(b"c a-b \n") && !all.matches(b"a.b c \n") && !all.matches(b"a.b d"));
        assert_eq!(all_of(&[]), None);
        assert_eq!(all_of(&patterns[..1]), Some(bytes("a.b")));
    }

    #[test]
    fn only_patterns_that_distinguish_the_servers_show_a_role() {
        let role = |expected: &str| {
            let expected = regex(expected).unwrap();
            let found =
                detect_role_by_exchange(b"INFO\r\n", std::slice::from_ref(&expected), &expected);
            found.map(|(role, _)| role)
        };
        assert_eq!(role("role:master"), Some(Role::Leader));
        assert_eq!(role("^role:slave"), Some(Role::Replica));
        // Replicas have the line `master_host`.
        assert_eq!(role("master"), None);
    }

    #[test]
    fn statuses_are_grouped_into_ranges() {
        let ranges = status_ranges(|status| status / 100 == 2 || status == 404);
        let ranges: Vec<_> = ranges
            .iter()
            .map(|range| (range.first, range.last))
            .collect();
        assert_eq!(ranges, [(200, 299), (404, 404)]);
    }

    #[test]
    fn paths_are_normalized() {
        let table = [
            ("/a b", "/a%20b"),
            ("*", "/"),
            ("http://x/y", "/y"),
            ("http://x", "/"),
            ("status", "/status"),
        ];
        for (text, expected) in table {
            assert_eq!(normalize_path(text), expected);
        }
    }
}
