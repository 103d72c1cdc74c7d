//! Finds the secrets of a configuration in other texts, and hides them.
//!
//! A server that repeats a secret may truncate it, change its case or escape it. So a text is
//! searched for every short piece of a secret, in each usual encoding.

use std::collections::HashSet;
use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regex::{Match, Regex};
use serde_json::Value as Json;

use super::{CheckKind, ListRequest, Pool, ReplicaTest, RoleRequest, RoleSource};

/// Printed instead of a secret.
pub const HIDDEN: &str = "…";

/// Length of a piece in bytes. Shorter pieces would match too much other text, so a shorter secret
/// is only hidden if it is a whole word.
const PIECE_LENGTH: usize = 6;

/// Minimum length of a word of a request that counts as a secret. Shorter words are mostly parts
/// of a binary protocol.
const WORD_MIN: usize = 3;

/// Words of requests that belong to the protocol. Error messages of servers are useless without
/// them.
const KEYWORDS: &str = "application/json auth basic bearer client default ehlo get head hello helo \
    host http/1.0 http/1.1 info isro mntr options ping post quit replication role ruok select srvr \
    stat status token version";

/// Parameters of a URL that select what Patroni and Kubernetes check.
const PUBLIC_PARAMETERS: [&str; 2] = ["lag", "exclude"];

/// A set of secrets. `Debug` does not show them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secrets {
    /// All pieces of long secrets, and the short secrets, in lower case.
    pieces: HashSet<Vec<u8>>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(HIDDEN)
    }
}

impl Secrets {
    /// Returns the secrets that the checks of a pool send, except for headers and the login, which
    /// may be in files.
    pub fn of_pool(pool: &Pool) -> Self {
        let mut secrets = pool.check.variables.clone();
        secrets.add_words(&pool.check.agent.send);
        let mut paths = Vec::new();
        match &pool.check.kind {
            CheckKind::Tcp { send, .. } => secrets.add_words(send),
            CheckKind::Http { path, .. } => paths.extend(path),
            CheckKind::Grpc { .. } => {}
            CheckKind::Query { query, .. } => {
                for password in query.iter().flat_map(|query| find_passwords(query)) {
                    secrets.add_words(password.as_str().as_bytes());
                }
            }
        }
        let request = pool.discover.as_ref().map(|discover| &discover.request);
        if let Some(ListRequest::Http(page)) = request {
            paths.push(&page.path);
            secrets.add_body(page);
        }
        let replica_tests = pool.role.iter().flat_map(|role| &role.replica_tests);
        paths.extend(replica_tests.filter_map(|test| match &**test {
            ReplicaTest::Page(page) => Some(&page.path),
            ReplicaTest::Condition(_) => None,
        }));
        paths.extend(pool.role.iter().flat_map(|role| &role.watch));
        match pool.role.as_ref().map(|role| &role.source) {
            Some(RoleSource::Paths { leader, replica }) => {
                paths.extend([leader].into_iter().chain(replica).map(|page| &page.path))
            }
            Some(RoleSource::Answer {
                page: Some(page), ..
            }) => {
                paths.push(&page.path);
                secrets.add_body(page);
            }
            Some(RoleSource::Answer { page: None, .. } | RoleSource::Services { .. }) | None => {}
        }
        for parameter in paths.into_iter().flat_map(|path| parameters(path)) {
            if let Some(value) = secret_value(parameter) {
                secrets.add(value.as_bytes());
            }
        }
        secrets
    }

    /// Adds a secret.
    pub fn add(&mut self, secret: &[u8]) {
        let text = String::from_utf8_lossy(secret);
        let json = Json::from(&*text).to_string();
        let json = &json[1..json.len() - 1];
        let html = text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&quot;");
        let encoded = [
            json.to_owned(),
            json.replace('/', "\\/"),
            html.replace('\'', "&#39;"),
            html.replace('\'', "&#x27;"),
            html,
            percent_encode(secret),
        ];
        let decoded = percent_decode(secret);
        let forms = encoded.iter().map(String::as_bytes);
        for form in forms
            .chain([secret, &decoded])
            .filter(|form| !form.is_empty())
        {
            let pieces = form.windows(PIECE_LENGTH.min(form.len()));
            self.pieces.extend(pieces.map(<[u8]>::to_ascii_lowercase));
        }
    }

    /// Adds the words of a request or of a header's value. It is unknown which of them is the
    /// password.
    pub fn add_words(&mut self, request: &[u8]) {
        let words = request.split(|byte| *byte == b' ' || byte.is_ascii_control());
        let mut previous: &[u8] = b"";
        for word in words.filter(|word| !word.is_empty()) {
            let parts = word.split(|byte| b"=:,;&\"'".contains(byte));
            let parts: Vec<&[u8]> = parts.filter(|part| !part.is_empty()).collect();
            if parts.len() > 1 || previous.eq_ignore_ascii_case(b"auth") {
                self.add(word);
            }
            for part in parts {
                let mut keywords = KEYWORDS.split(' ');
                let is_keyword = keywords.any(|known| known.as_bytes().eq_ignore_ascii_case(part));
                if part.len() >= WORD_MIN && !is_keyword {
                    self.add(part);
                }
            }
            if previous.eq_ignore_ascii_case(b"basic")
                && let Ok(user_and_password) = BASE64_STANDARD.decode(word)
            {
                self.add_words(&user_and_password);
            }
            previous = word;
        }
    }

    fn add_body(&mut self, request: &RoleRequest) {
        let body = request.post.as_deref().unwrap_or_default();
        self.add_json(&serde_json::from_str(body).unwrap_or_default());
    }

    fn add_json(&mut self, json: &Json) {
        match json {
            Json::String(text) => self.add_words(text.as_bytes()),
            Json::Number(number) => self.add_words(number.to_string().as_bytes()),
            Json::Array(values) => values.iter().for_each(|value| self.add_json(value)),
            Json::Object(fields) => fields.values().for_each(|value| self.add_json(value)),
            Json::Null | Json::Bool(_) => {}
        }
    }

    /// Returns `text` with `…` instead of each secret.
    pub fn hide(&self, text: &str) -> String {
        Self::hide_all(&[self], text.as_bytes())
    }

    /// Returns `text` with `…` instead of each secret of any set.
    pub fn hide_all(sets: &[&Self], text: &[u8]) -> String {
        if sets.iter().all(|set| set.pieces.is_empty()) {
            return String::from_utf8_lossy(text).into_owned();
        }
        let lower = text.to_ascii_lowercase();
        let is_in_word = |at: usize| text.get(at).is_some_and(u8::is_ascii_alphanumeric);
        let is_secret = |start: usize, end: usize| {
            let is_word = (start == 0 || !is_in_word(start - 1)) && !is_in_word(end);
            (is_word || end - start == PIECE_LENGTH)
                && sets
                    .iter()
                    .any(|set| set.pieces.contains(&lower[start..end]))
        };
        let mut shown = Vec::new();
        let mut hidden_until = 0;
        for (start, &byte) in text.iter().enumerate() {
            let ends = start + 1..=text.len().min(start + PIECE_LENGTH);
            match ends.rev().find(|&end| is_secret(start, end)) {
                Some(end) => {
                    if start >= hidden_until {
                        shown.extend(HIDDEN.as_bytes());
                    }
                    hidden_until = hidden_until.max(end);
                }
                None if start >= hidden_until => shown.push(byte),
                None => {}
            }
        }
        String::from_utf8_lossy(&shown).into_owned()
    }
}

/// Returns `text` with `…` instead of each password that stands where other programs take it: in a
/// URL, in a connection string, or in a login command of Redis.
pub fn hide_passwords(text: &str) -> String {
    let (mut shown, mut end) = (String::new(), 0);
    for password in find_passwords(text) {
        shown.extend([&text[end..password.start()], HIDDEN]);
        end = password.end();
    }
    shown + &text[end..]
}

fn find_passwords(text: &str) -> impl Iterator<Item = Match<'_>> {
    static PLACES: LazyLock<Regex> = LazyLock::new(|| {
        let places = [
            "://([^ ]+)@",
            r#"(?i-u:password)=('[^']*'|[^ "]+)"#,
            "^(?i-u: *(?:hello [0-9] )?auth) +(.+)",
        ];
        Regex::new(&places.join("|")).expect("the pattern is valid")
    });
    let places = PLACES.captures_iter(text);
    places.filter_map(|groups| groups.iter().skip(1).flatten().next())
}

/// Returns a path with `…` instead of each value in its query that may be a secret.
pub fn hide_query(path: &str) -> String {
    let Some((start, _)) = path.split_once('?') else {
        return path.to_owned();
    };
    let shown = parameters(path).map(|parameter| match secret_value(parameter) {
        Some(value) => format!("{}{HIDDEN}", &parameter[..parameter.len() - value.len()]),
        None => parameter.to_owned(),
    });
    format!("{start}?{}", shown.collect::<Vec<_>>().join("&"))
}

/// Returns the positions of the password in `SYSTEM://USER:PASSWORD@HOST`, where the system is optional,
/// and of the values in the query that may be secrets.
pub fn find_in_url(url: &str) -> Vec<Range<usize>> {
    let range_of = |part: &str| {
        let start = part.as_ptr().addr() - url.as_ptr().addr();
        start..start + part.len()
    };
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let login = rest.rsplit_once('@').map(|(login, _)| login);
    let password = login.and_then(|login| Some(login.split_once(':')?.1));
    let values = parameters(rest).filter_map(secret_value);
    password.into_iter().chain(values).map(range_of).collect()
}

fn parameters(path: &str) -> impl Iterator<Item = &str> {
    let query = path.split_once('?').into_iter();
    query.flat_map(|(_, query)| query.split('&'))
}

/// Returns the value of `NAME=VALUE`, unless it is public, a flag or a status code.
fn secret_value(parameter: &str) -> Option<&str> {
    let (name, value) = parameter.split_once('=')?;
    let is_public = PUBLIC_PARAMETERS.contains(&name)
        || name.starts_with("tag_")
        || matches!(value, "" | "true" | "false")
        || value.parse::<u16>().is_ok_and(|number| number < 600);
    (!is_public).then_some(value)
}

fn percent_encode(bytes: &[u8]) -> String {
    let encode = |&byte: &u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02x}"),
    };
    bytes.iter().map(encode).collect()
}

fn percent_decode(bytes: &[u8]) -> Vec<u8> {
    let mut parts = bytes.split(|byte| *byte == b'%');
    let mut decoded = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let digits = part.get(..2).and_then(|digits| str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        decoded.push(byte.unwrap_or(b'%'));
        decoded.extend(&part[byte.map_or(0, |_| 2)..]);
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_words_of_a_request_are_hidden() {
        for (request, answer, shown) in [
            (
                "AUTH hunter22\r\n",
                "unknown 'AUTH' 'hunter22'",
                "unknown 'AUTH' '…'",
            ),
            ("AUTH Hunter22", "hunter2, unter22", "…, …"),
            ("AUTH no\r\n", "'no' is not known", "'…' is not known"),
            ("AUTH u pw1\r\n", "pw1 pw12", "… pw12"),
            ("*2\r\n$4\r\nAUTH\r\n$3\r\nabc\r\n", "'abc'", "'…'"),
            ("user\0app\0password\0s3cr3t\0", "Ms3cr3t\0", "M…\0"),
            ("INFO replication\r\n", "# Replication", "# Replication"),
            (
                "AUTH a\"b/c<d",
                r#"a\"b\/c<d a&quot;b/c&lt;d a%22b%2Fc%3Cd"#,
                "… … …",
            ),
            (
                "GET /?key=a%20b%21 HTTP/1.0",
                "HTTP/1.0 403 a b!",
                "HTTP/1.0 403 …",
            ),
            ("Basic YXBwOnMzY3IzdA==", "wrong: s3cr3t", "wrong: …"),
        ] {
            let mut secrets = Secrets::default();
            secrets.add_words(request.as_bytes());
            assert_eq!(secrets.hide(answer), shown, "{request:?}");
        }
    }

    #[test]
    fn a_query_only_shows_public_values() {
        let path = "/health?token=abc&lag=16MB&verbose&standbyok=true&standbycode=200&pin=1234";
        let shown = "/health?token=…&lag=16MB&verbose&standbyok=true&standbycode=200&pin=…";
        assert_eq!(hide_query(path), shown);
    }

    #[test]
    fn the_secrets_of_a_url_are_found() {
        for (url, expected) in [
            ("postgres://lb:a:b@c@db1:5432/app", &["a:b@c"][..]),
            ("lb:secret@db1", &["secret"]),
            ("raft://a:1,b:1/status?lag=5&token=abc", &["abc"]),
            ("redis://lb@db1:6379", &[]),
        ] {
            let found = find_in_url(url).into_iter().map(|range| &url[range]);
            assert_eq!(Vec::from_iter(found), expected);
        }
    }
}
