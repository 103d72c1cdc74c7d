//! Recognizes the `tcp-check` steps for Redis and PostgreSQL that a check in the database's own
//! protocol can replace. All other steps are imported as bytes.

use lb_config::{CheckKind, Condition, Expected, JsonTest, Login, Password, Pattern, Protocol};

use crate::model::{CheckRequest, KnownServer, Role, RoleQuery};
use crate::systems::{self, POSTGRESQL, REDIS};

/// Consecutive `send` steps, and the `expect` steps after them.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) sent: Vec<u8>,
    pub(super) expected: Vec<Pattern>,
}

/// Returns a check that the same servers pass, and its login.
pub(super) fn convert(
    exchanges: &[Exchange],
    uses_tls: bool,
) -> Option<(CheckRequest, Option<Login>)> {
    // HAProxy starts TLS before the first byte, but PostgreSQL's check starts it in the protocol.
    convert_redis(exchanges).or_else(|| convert_postgres(exchanges).filter(|_| !uses_tls))
}

fn field_equals(field: &str, value: &str) -> Condition {
    Condition::Json(JsonTest {
        pointer: format!("/{field}"),
        expected: Expected::OneOf(vec![value.to_owned()]),
    })
}

/// Converts `AUTH`, `PING`, `INFO` and `QUIT`.
fn convert_redis(exchanges: &[Exchange]) -> Option<(CheckRequest, Option<Login>)> {
    let (mut login, mut query, mut fields) = (None, Vec::new(), Vec::new());
    for (index, exchange) in exchanges.iter().enumerate() {
        let command = str::from_utf8(&exchange.sent).ok()?.strip_suffix('\n')?;
        // Redis removes quotes.
        if command.contains(['\n', '\0', '"', '\'']) {
            return None;
        }
        let words: Vec<&str> = command.split_ascii_whitespace().collect();
        let expected = exchange.expected.iter().map(expected_text);
        let expected: Vec<&str> = expected.collect::<Option<_>>()?;
        let (name, arguments) = words.split_first()?;
        let is_replication = |section: &&str| section.eq_ignore_ascii_case("replication");
        match (&*name.to_ascii_uppercase(), arguments, &expected[..]) {
            // Without `expect`, HAProxy also accepts a server that has no password.
            ("AUTH", [user @ .., password], ["OK"]) if index == 0 && user.len() < 2 => {
                login = Some(Login {
                    user: user.first().map(|user| (*user).to_owned()),
                    password: Some(Password((*password).to_owned())),
                    ..Login::default()
                });
            }
            ("PING", [], ["PONG"]) => query.push("PING".to_owned()),
            ("INFO", [] | [_], [_, ..]) if arguments.iter().all(is_replication) => {
                query.push("INFO replication".to_owned());
                fields.extend(expected);
            }
            ("QUIT", [], [] | ["OK"]) if index + 1 == exchanges.len() => {}
            _ => return None,
        }
    }
    fields.sort_unstable();
    let (role, field) = match fields[..] {
        [] if !query.is_empty() => (None, None),
        [field @ "role:master"] => (Some(Role::Leader), Some(field)),
        // Only a replica has a link to a primary.
        [field @ "role:slave"] | [field @ "master_link_status:up", "role:slave"] => {
            (Some(Role::Replica), Some(field))
        }
        [field @ "master_link_status:up"] => (None, Some(field)),
        _ => return None,
    };
    let condition = field.and_then(|field| field.split_once(':'));
    let condition = condition.map(|(field, value)| field_equals(field, value));
    let check = |query, expect| CheckKind::Query {
        protocol: Protocol::Redis,
        query,
        expect,
    };
    let health = check(query.clone(), condition.clone());
    let Some(role) = role else {
        return Some((CheckRequest::Health(health), login));
    };
    // Without the system's further queries, a server that the Sentinels know by another address would
    // count as two servers. A query that the user may not send is skipped.
    let further = systems::queries(REDIS).filter(|&it| !query.iter().any(|own| own == it));
    let further = Vec::from_iter(further.map(str::to_owned));
    query.extend(further);
    let kind = RoleQuery::Database {
        system: REDIS,
        request: Box::new(check(query, None)),
        leader: None,
        replica: condition.filter(|_| role == Role::Replica),
    };
    Some((CheckRequest::Role { kind, role, health }, login))
}

/// Returns the text of a pattern, without the `+` of a simple string in Redis's protocol.
fn expected_text(pattern: &Pattern) -> Option<&str> {
    let text = match pattern {
        Pattern::Bytes(bytes) => str::from_utf8(bytes).ok()?,
        Pattern::Regex(regex) => regex.as_str().trim_start_matches("\\+"),
    };
    Some(text.trim_start_matches('+').trim_end_matches(['\r', '\n']))
}

/// Converts a startup message and the query `SELECT pg_is_in_recovery()`. The server only answers
/// this query if the user needs no password.
fn convert_postgres(exchanges: &[Exchange]) -> Option<(CheckRequest, Option<Login>)> {
    const COLUMN: &str = "pg_is_in_recovery";
    let sent = exchanges.iter().flat_map(|exchange| &exchange.sent);
    let sent: Vec<u8> = sent.copied().collect();
    let (startup, rest) = split_message(&sent)?;
    let (text, rest) = split_message(rest.strip_prefix(b"Q")?)?;
    let text = str::from_utf8(text)
        .ok()?
        .trim_end_matches(['\0', ';', ' ']);
    let query = format!("SELECT {COLUMN}()");
    if !text.eq_ignore_ascii_case(&query) || !matches!(rest, b"" | b"X\0\0\0\x04") {
        return None;
    }
    let passes = |role| {
        let answer = postgres_answer(role);
        let mut expected = exchanges.iter().flat_map(|exchange| &exchange.expected);
        expected.all(|pattern| pattern.matches(&answer))
    };
    let role = match (passes(Role::Leader), passes(Role::Replica)) {
        (true, false) => Role::Leader,
        (false, true) => Role::Replica,
        _ => return None,
    };
    let condition = |role| Some(field_equals(COLUMN, &(role == Role::Replica).to_string()));
    let check = |expect| CheckKind::Query {
        protocol: Protocol::Postgresql,
        query: vec![query.clone()],
        expect,
    };
    let kind = RoleQuery::Database {
        system: POSTGRESQL,
        request: Box::new(check(None)),
        leader: condition(Role::Leader),
        replica: condition(Role::Replica),
    };
    let health = check(condition(role));
    let login = parse_startup(startup)?;
    Some((CheckRequest::Role { kind, role, health }, Some(login)))
}

/// Returns the body of a message that starts with its length, and the bytes after the message.
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    rest.split_at_checked(length.checked_sub(4)?)
}

fn parse_startup(body: &[u8]) -> Option<Login> {
    let parameters = str::from_utf8(body.strip_prefix(b"\0\x03\0\0")?).ok()?;
    let parameters: Vec<&str> = parameters.strip_suffix("\0\0")?.split('\0').collect();
    let mut login = Login::default();
    for parameter in parameters.chunks(2) {
        match *parameter {
            ["user", user] => login.user = Some(user.to_owned()),
            ["database", database] => login.database = Some(database.to_owned()),
            ["application_name" | "client_encoding", _] => {}
            _ => return None,
        }
    }
    // The server's default for the database is the name of the user.
    login.database.get_or_insert(login.user.clone()?);
    Some(login)
}

/// Returns the messages that every server with this role sends: the login is accepted, the server
/// is ready, the description of the row, the row, and the end of the query.
fn postgres_answer(role: Role) -> Vec<u8> {
    let start = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05IT\0\0\0\x2a\0\x01pg_is_in_recovery\0";
    let column = b"\0\0\0\0\0\0\0\0\0\x10\0\x01\xff\xff\xff\xff\0\0";
    let row = KnownServer::Postgres.answer(role);
    [
        start,
        &column[..],
        row,
        b"C\0\0\0\x0dSELECT 1\0Z\0\0\0\x05I",
    ]
    .concat()
}
