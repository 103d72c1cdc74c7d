//! Conditions on the responses to health checks: texts, regular expressions and JSON values.
//!
//! Patterns match bytes, because a response may be invalid UTF-8.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError, Weak};

use memchr::memmem;
use regex::bytes;
use serde::Serialize;
use serde_json::Value as Json;

use super::{AddressTest, Sender, print};

/// A regular expression that matches bytes. Two of them are equal if their texts are.
#[derive(Clone, Debug, Serialize)]
pub struct Regex {
    #[serde(serialize_with = "print::regex")]
    regex: Arc<bytes::Regex>,
}

impl Regex {
    /// The maximum size of a compiled regular expression, in bytes. Matching takes linear time for
    /// any response.
    const SIZE_MAX: usize = 1 << 20;

    /// Compiles a regular expression, unless it is already in use. All pools of a system have the same
    /// expressions, and those of MySQL take a megabyte.
    ///
    /// # Errors
    /// The text is not a regular expression, or the result is too large.
    pub fn new(text: &str) -> Result<Self, regex::Error> {
        static IN_USE: LazyLock<Mutex<HashMap<String, Weak<bytes::Regex>>>> =
            LazyLock::new(Mutex::default);
        let mut in_use = IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(regex) = in_use.get(text).and_then(Weak::upgrade) {
            return Ok(Self { regex });
        }
        let mut builder = bytes::RegexBuilder::new(text);
        let regex = Arc::new(builder.size_limit(Self::SIZE_MAX).build()?);
        if in_use.len() == in_use.capacity() {
            in_use.retain(|_, regex| regex.strong_count() > 0);
        }
        in_use.insert(text.to_owned(), Arc::downgrade(&regex));
        Ok(Self { regex })
    }
}

impl Deref for Regex {
    type Target = bytes::Regex;

    fn deref(&self) -> &bytes::Regex {
        &self.regex
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Regex {}

/// A pattern to find in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Pattern {
    /// A sequence of bytes.
    Bytes(#[serde(serialize_with = "print::bytes")] Vec<u8>),
    /// A regular expression.
    Regex(Regex),
}

impl Pattern {
    /// Returns true if `answer` contains a match.
    #[must_use]
    pub fn matches(&self, answer: &[u8]) -> bool {
        match self {
            Self::Bytes(bytes) => answer.windows(bytes.len()).any(|window| window == bytes),
            Self::Regex(regex) => regex.is_match(answer),
        }
    }
}

/// A condition on one value in a JSON response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JsonTest {
    /// JSON pointer (RFC 6901) to the value, such as `/role`.
    pub pointer: String,
    /// The expected value.
    #[serde(flatten)]
    pub expected: Expected,
}

/// The expected JSON value. Values are compared as text, because some servers write numbers as
/// strings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// One of these texts.
    #[serde(rename = "equals")]
    OneOf(Vec<String>),
    /// Any value except these texts. For example, a leader's ID that is not 0.
    #[serde(rename = "not_equals")]
    NoneOf(Vec<String>),
    /// The value at this pointer. For example, a node that names itself as the leader.
    SameAs(String),
    /// Any value except the one at this pointer, which must exist. For example, a node that names
    /// another leader.
    DiffersFrom(String),
}

impl JsonTest {
    /// Returns true if `answer` meets the condition.
    #[must_use]
    pub fn matches(&self, answer: &Json) -> bool {
        let Some(found) = text_at(answer, &self.pointer) else {
            return false;
        };
        match &self.expected {
            Expected::OneOf(texts) => texts.contains(&found),
            Expected::NoneOf(texts) => !texts.contains(&found),
            Expected::SameAs(pointer) => text_at(answer, pointer) == Some(found),
            Expected::DiffersFrom(pointer) => {
                text_at(answer, pointer).is_some_and(|other| other != found)
            }
        }
    }
}

/// A condition on a whole response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Condition {
    /// It contains the pattern.
    Contains(#[serde(serialize_with = "print::pattern_condition")] Pattern),
    /// It is JSON and has the expected value.
    Json(JsonTest),
    /// It has the address of the server that has sent it, or of another one.
    Address(AddressTest),
    /// It meets the first condition and not the second.
    Unless {
        /// The first condition.
        #[serde(flatten, serialize_with = "print::condition")]
        condition: Box<Condition>,
        /// The second condition.
        unless: Box<Condition>,
    },
}

/// How to find a number or a name in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Extractor {
    /// A JSON pointer (RFC 6901).
    Pointer(String),
    /// The first group of this regular expression.
    Regex(Regex),
    /// The number in the 8 bytes after these bytes, most significant byte first.
    NumberAfter {
        /// The bytes before the number.
        #[serde(serialize_with = "print::hex")]
        hex: Vec<u8>,
    },
}

/// A response to a health check.
#[derive(Debug)]
pub struct ParsedResponse<'a> {
    /// The received bytes.
    pub bytes: &'a [u8],
    /// Without it, no condition on an address is met.
    pub(super) sender: Option<&'a Sender>,
    json: OnceLock<Json>,
}

impl<'a> ParsedResponse<'a> {
    /// Returns a response that is parsed when its JSON is first needed.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Self {
        let json = OnceLock::new();
        Self {
            bytes,
            sender: None,
            json,
        }
    }

    /// Returns a response whose `bytes` are the text of `json`.
    #[must_use]
    pub fn with_json(bytes: &'a [u8], json: Json) -> Self {
        let json = json.into();
        Self {
            bytes,
            sender: None,
            json,
        }
    }

    /// Returns this response with the server that has sent it.
    #[must_use]
    pub fn sent_by(self, sender: &'a Sender) -> Self {
        let sender = Some(sender);
        Self { sender, ..self }
    }

    /// Returns the response as JSON, or `Null` if it is not JSON.
    pub fn json(&self) -> &Json {
        self.json
            .get_or_init(|| serde_json::from_slice(self.bytes).unwrap_or_default())
    }

    /// Returns a field of the outermost JSON object. Parses nothing if the text lacks that `name`.
    pub fn field(&self, name: &str) -> Option<&Json> {
        if self.json.get().is_none() && !self.may_have_key(name) {
            return None;
        }
        self.json().get(name)
    }

    fn may_have_key(&self, name: &str) -> bool {
        let ends_string = |start: usize| self.bytes.get(start + name.len()) == Some(&b'"');
        // An escape sequence can spell any character of the name.
        self.bytes.contains(&b'\\') || memmem::find_iter(self.bytes, name).any(ends_string)
    }
}

impl Condition {
    /// Returns true if `answer` meets the condition.
    #[must_use]
    pub fn matches(&self, answer: &ParsedResponse<'_>) -> bool {
        match self {
            Self::Contains(pattern) => pattern.matches(answer.bytes),
            Self::Json(test) => test.matches(answer.json()),
            Self::Address(test) => test.matches(answer),
            Self::Unless { condition, unless } => {
                condition.matches(answer) && !unless.matches(answer)
            }
        }
    }

    /// Returns the part of `answer` that makes a regular expression in `unless` match, if that is why
    /// the condition is not met.
    #[must_use]
    pub fn excluding_text<'a>(&self, answer: &ParsedResponse<'a>) -> Option<&'a [u8]> {
        let Self::Unless { condition, unless } = self else {
            return None;
        };
        let mut exclusion = &**unless;
        while let Self::Unless { condition, .. } = exclusion {
            exclusion = condition;
        }
        match exclusion {
            Self::Contains(Pattern::Regex(regex))
                if condition.matches(answer) && unless.matches(answer) =>
            {
                Some(regex.find(answer.bytes)?.as_bytes())
            }
            _ => None,
        }
    }

    /// Returns the JSON pointer of the test that decided the result, or `None` if a pattern decided
    /// it.
    #[must_use]
    pub fn deciding_pointer(&self, answer: &ParsedResponse<'_>) -> Option<&str> {
        match self {
            Self::Contains(_) => None,
            Self::Json(test) => Some(&test.pointer),
            Self::Address(test) => match &test.place {
                Extractor::Pointer(pointer) => Some(pointer),
                Extractor::Regex(_) | Extractor::NumberAfter { .. } => None,
            },
            Self::Unless { condition, unless } => match condition.matches(answer) {
                true => unless.deciding_pointer(answer),
                false => condition.deciding_pointer(answer),
            },
        }
    }
}

impl Extractor {
    /// Returns the value as text.
    #[must_use]
    pub fn extract(&self, answer: &ParsedResponse<'_>) -> Option<String> {
        match self {
            Self::Pointer(pointer) => text_at(answer.json(), pointer),
            Self::Regex(regex) => {
                let group = regex.captures(answer.bytes)?.get(1)?;
                String::from_utf8(group.as_bytes().to_vec()).ok()
            }
            Self::NumberAfter { hex } => number_after(answer.bytes, hex),
        }
    }
}

impl Extractor {
    /// Like [`Self::extract`], but for numbers. The result includes a `0x` directly before the group of
    /// a regular expression, and the rest of a number with an exponent, such as `1.2e+06`, after it.
    /// Values that are not numbers are also returned, so that they can be reported.
    #[must_use]
    pub fn extract_number(&self, answer: &ParsedResponse<'_>) -> Option<String> {
        match self {
            Self::Pointer(pointer) => {
                let found = answer.json().pointer(pointer)?;
                let is_container = found.is_array() || found.is_object();
                text_at(answer.json(), pointer).or_else(|| is_container.then(|| found.to_string()))
            }
            Self::Regex(regex) => {
                let group = regex.captures(answer.bytes)?.get(1)?;
                let text = String::from_utf8_lossy(group.as_bytes());
                let text_before = &answer.bytes[..group.start()];
                let is_hexadecimal = text_before.ends_with(b"0x") || text_before.ends_with(b"0X");
                Some(match is_hexadecimal {
                    true => format!("0x{text}"),
                    false => format!("{text}{}", exponent_at(&answer.bytes[group.end()..])),
                })
            }
            Self::NumberAfter { hex } => number_after(answer.bytes, hex),
        }
    }
}

/// Returns the fraction and the exponent with which `rest` starts. Prometheus writes each value from a
/// million on in this way.
fn exponent_at(rest: &[u8]) -> Cow<'_, str> {
    static EXPONENT: LazyLock<bytes::Regex> = LazyLock::new(|| {
        let pattern = r"^(?:\.[0-9]+[eE][+-]?|[eE][+-])[0-9]+";
        bytes::Regex::new(pattern).expect("the pattern is valid")
    });
    let exponent = EXPONENT.find(rest);
    String::from_utf8_lossy(exponent.map_or(&[], |found| found.as_bytes()))
}

/// Returns the number in the 8 bytes after `marker`, as text.
fn number_after(bytes: &[u8], marker: &[u8]) -> Option<String> {
    let mut windows = bytes.windows(marker.len() + size_of::<u64>());
    let found = windows.find(|window| window.starts_with(marker))?;
    let number = found[marker.len()..].try_into().ok()?;
    Some(u64::from_be_bytes(number).to_string())
}

/// Returns the value at `pointer` as text, if it is a nonempty string, a number or a boolean.
pub(crate) fn text_at(json: &Json, pointer: &str) -> Option<String> {
    match json.pointer(pointer)? {
        Json::String(text) if !text.is_empty() => Some(text.clone()),
        Json::Number(number) => Some(number.to_string()),
        Json::Bool(boolean) => Some(boolean.to_string()),
        Json::Null | Json::String(_) | Json::Array(_) | Json::Object(_) => None,
    }
}

/// Checks that `text` is a JSON pointer (RFC 6901) to a part of the document.
pub(crate) fn check_json_pointer(text: &str) -> Result<String, String> {
    if !text.starts_with('/') {
        return Err(format!(
            "\"{text}\" is not a JSON pointer; write \"/{}\"",
            text.replace('.', "/")
        ));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_anywhere_and_does_not_need_utf8() {
        let text = Pattern::Bytes("role:master".into());
        assert!(text.matches(b"\xff\r\nrole:master\r\n"));
        assert!(!text.matches(b"role:slave"));
        assert!(!text.matches(b""));
        let regex = Pattern::Regex(Regex::new("^\\+PONG\r\n$").unwrap());
        assert!(regex.matches(b"+PONG\r\n"));
        assert!(!regex.matches(b"-ERR +PONG\r\n"));
    }

    /// Shortened responses of etcd 3.4, Consul, Vault and Patroni.
    #[test]
    fn json_values_are_compared_by_their_text() {
        let etcd: Json = serde_json::from_str(
            r#"{"header":{"member_id":"10276657743932975437","raft_term":"2"},"leader":"10276657743932975437"}"#,
        )
        .unwrap();
        let consul: Json =
            serde_json::from_str(r#"{"Stats":{"raft":{"state":"Leader","term":"3"}}}"#).unwrap();
        let vault: Json = serde_json::from_str(r#"{"is_self":true,"ha_enabled":true}"#).unwrap();
        let patroni: Json =
            serde_json::from_str(r#"{"role":"primary","timeline":3,"xlog":{}}"#).unwrap();
        let test = |pointer: &str, expected| JsonTest {
            pointer: pointer.into(),
            expected,
        };
        let one_of =
            |texts: &[&str]| Expected::OneOf(texts.iter().map(|text| (*text).into()).collect());
        let table = [
            (
                &etcd,
                test("/leader", Expected::SameAs("/header/member_id".into())),
                true,
            ),
            (
                &etcd,
                test("/leader", Expected::SameAs("/nowhere".into())),
                false,
            ),
            (
                &etcd,
                test("/leader", Expected::DiffersFrom("/header/member_id".into())),
                false,
            ),
            (
                &etcd,
                test("/leader", Expected::DiffersFrom("/header/raft_term".into())),
                true,
            ),
            (
                &etcd,
                test("/leader", Expected::DiffersFrom("/nowhere".into())),
                false,
            ),
            (
                &consul,
                test("/Stats/raft/state", one_of(&["Leader"])),
                true,
            ),
            (
                &consul,
                test("/Stats/raft/state", one_of(&["Follower"])),
                false,
            ),
            (
                &patroni,
                test("/timeline", Expected::NoneOf(vec!["0".into()])),
                true,
            ),
            (
                &patroni,
                test("/timeline", Expected::NoneOf(vec!["3".into()])),
                false,
            ),
            (
                &patroni,
                test("/nowhere", Expected::NoneOf(vec!["0".into()])),
                false,
            ),
            (&vault, test("/is_self", one_of(&["true"])), true),
            (
                &patroni,
                test("/role", one_of(&["master", "primary"])),
                true,
            ),
            (&patroni, test("/timeline", one_of(&["3"])), true),
            (&patroni, test("/xlog", one_of(&["{}"])), false),
            (&Json::Null, test("/role", one_of(&["primary"])), false),
        ];
        for (answer, test, expected) in table {
            assert_eq!(test.matches(answer), expected, "{test:?} of {answer}");
        }
    }

    #[test]
    fn equal_expressions_are_compiled_once_and_end_with_their_last_user() {
        let [first, second] = [(); 2].map(|()| Regex::new("shared [0-9]+").unwrap());
        assert!(Arc::ptr_eq(&first.regex, &second.regex));
        let compiled = Arc::downgrade(&first.regex);
        drop((first, second));
        assert_eq!(compiled.strong_count(), 0);
    }

    #[test]
    fn an_extractor_returns_the_value_as_text() {
        let answer = ParsedResponse::parse(br#"{"a":{"b":[7,"x"]},"e":""}"#);
        let pointer = |text: &str| Extractor::Pointer(text.into()).extract(&answer);
        assert_eq!(pointer("/a/b/0").as_deref(), Some("7"));
        assert_eq!(pointer("/a/b/1").as_deref(), Some("x"));
        assert_eq!(pointer("/a/b"), None);
        assert_eq!(pointer("/e"), None);
        let lag = Extractor::Regex(Regex::new("seconds_ago:(\\d+)").unwrap());
        let redis = b"role:slave\r\nmaster_last_io_seconds_ago:4\r\n";
        assert_eq!(
            lag.extract(&ParsedResponse::parse(redis)).as_deref(),
            Some("4")
        );
        assert_eq!(lag.extract(&ParsedResponse::parse(b"role:master")), None);
    }
}
