//! Splits the answers of the nodes into fields, and says how the configuration refers to each one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::{Regex, escape};
use serde_json::Value as Json;
use toml::{Table, Value, toml};

use super::labels;

/// Matches the labels of a metric, which can differ between nodes.
const LABELS: &str = r"\{.*\}";
/// The characters that end a value in a text.
const DELIMITERS: &str = r#"\s,;"'<)}"#;

/// Where an answer has a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// At a JSON pointer.
    Pointer(String),
    /// After a key in a text. `prefix` is a regular expression for the key and its separator.
    Text { key: String, prefix: String },
    /// In a label of the only series of a metric that has the value 1.
    Label { metric: String, label: String },
    /// The value is the whole answer.
    Body,
}

impl Place {
    /// Returns the name for messages.
    pub fn name(&self) -> &str {
        match self {
            Self::Pointer(name)
            | Self::Text { key: name, .. }
            | Self::Label { metric: name, .. } => name,
            Self::Body => "the body",
        }
    }

    /// Returns the condition that one of `values` is at this place.
    pub fn condition(&self, values: &[&str]) -> Table {
        let choices = Vec::from_iter(values.iter().map(|value| escape(value))).join("|");
        let regex = match self {
            Self::Pointer(pointer) => {
                let equals = match values {
                    ["true"] => Value::from(true),
                    [value] => Value::from(*value),
                    values => Value::from(values.to_vec()),
                };
                let pointer = pointer.as_str();
                return toml! { pointer = pointer equals = equals };
            }
            Self::Text { prefix, .. } => format!("{prefix}({choices})([{DELIMITERS}]|$)"),
            Self::Label { metric, label } => labels::regex(metric, label, &choices),
            Self::Body => format!(r"^\s*({choices})\s*$"),
        };
        toml! { regex = regex }
    }

    /// Returns the setting that reads a number at this place.
    pub fn number_extractor(&self) -> Option<Value> {
        match self {
            Self::Pointer(pointer) => Some(pointer.as_str().into()),
            Self::Text { prefix, .. } => {
                let regex = format!("{prefix}([0-9]+)");
                Some(toml! { regex = regex }.into())
            }
            Self::Label { .. } | Self::Body => None,
        }
    }

    /// Returns the key `pointer`, or a `regex` whose only group is any value at this place.
    pub fn selector(&self) -> Table {
        let regex = match self {
            Self::Pointer(pointer) => {
                let pointer = pointer.as_str();
                return toml! { pointer = pointer };
            }
            Self::Text { prefix, .. } => format!("{prefix}([^{DELIMITERS}]+)"),
            Self::Label { metric, label } => labels::regex(metric, label, r#"[^"]+"#),
            Self::Body => r#"^\s*"?([^\s"]+)"?\s*$"#.to_owned(),
        };
        toml! { regex = regex }
    }
}

/// The values of all nodes at one place.
#[derive(Debug)]
pub(super) struct Field {
    pub place: Place,
    /// The keys that lead to the value, in one spelling: `/raft/isleader` for `/Raft/is_leader`.
    pub keys: String,
    /// One for each node. As in the agent, `null` and an empty string are no value.
    pub values: Vec<Option<String>>,
}

impl Field {
    /// Returns the fields of these answers, those with the fewest keys first.
    pub fn all_of(bodies: &[&[u8]]) -> Vec<Self> {
        let pages = Vec::from_iter(bodies.iter().map(|body| split(body)));
        let places = BTreeSet::from_iter(pages.iter().flat_map(BTreeMap::keys));
        let mut fields = Vec::from_iter(places.into_iter().map(|place| Self {
            keys: match place {
                Place::Pointer(pointer) => normalize(pointer),
                Place::Text { key, .. } => format!("/{}", normalize(key)),
                Place::Label { metric, label } => normalize(&format!("/{metric}/{label}")),
                Place::Body => String::new(),
            },
            values: pages.iter().map(|page| page.get(place).cloned()).collect(),
            place: place.clone(),
        }));
        fields.sort_by_key(Self::depth);
        fields
    }

    pub fn value(&self, node: usize) -> Option<&str> {
        self.values[node].as_deref()
    }

    /// Returns the nodes that have a value which passes `test`.
    pub fn nodes_with(&self, test: impl Fn(&str) -> bool) -> Vec<usize> {
        let nodes = 0..self.values.len();
        nodes
            .filter(|&node| self.value(node).is_some_and(&test))
            .collect()
    }

    pub fn depth(&self) -> usize {
        self.keys.matches('/').count()
    }

    pub fn differs(&self) -> bool {
        self.values.iter().any(|value| *value != self.values[0])
    }

    pub const fn is_json(&self) -> bool {
        matches!(self.place, Place::Pointer(_))
    }
}

/// Returns the letters, digits and slashes of `text`, in lower case.
pub(super) fn normalize(text: &str) -> String {
    let is_ignored = |found: char| !found.is_alphanumeric() && found != '/';
    text.replace(is_ignored, "").to_lowercase()
}

fn split(body: &[u8]) -> BTreeMap<Place, String> {
    match serde_json::from_slice(body) {
        Ok(json @ (Json::Object(_) | Json::Array(_))) => {
            let mut values = BTreeMap::new();
            add_json(&json, String::new(), &mut values);
            values
        }
        _ => split_text(&String::from_utf8_lossy(body)),
    }
}

fn add_json(json: &Json, pointer: String, values: &mut BTreeMap<Place, String>) {
    match json {
        Json::Object(fields) => {
            for (key, value) in fields {
                let key = key.replace('~', "~0").replace('/', "~1");
                add_json(value, format!("{pointer}/{key}"), values);
            }
        }
        // The order of several elements can change.
        Json::Array(elements) => {
            if let [element] = &elements[..] {
                add_json(element, format!("{pointer}/0"), values);
            }
        }
        Json::String(text) if !text.is_empty() => {
            values.insert(Place::Pointer(pointer), text.clone());
        }
        Json::Bool(_) | Json::Number(_) => {
            values.insert(Place::Pointer(pointer), json.to_string());
        }
        Json::String(_) | Json::Null => {}
    }
}

fn split_text(text: &str) -> BTreeMap<Place, String> {
    let mut values = BTreeMap::new();
    let mut repeated = BTreeSet::new();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    for (place, value) in lines.flat_map(split_line) {
        if values.insert(place.clone(), value).is_some() {
            repeated.insert(place);
        }
    }
    // A repeated key belongs to a list, for example of the peers.
    values.retain(|place, _| !repeated.contains(place));
    values.extend(labels::find(text));
    if text.trim().lines().count() == 1 {
        values.insert(Place::Body, text.trim().to_owned());
    }
    values
}

/// Finds `key: value`, `key=value`, `key value`, `key{labels} value` and `key</td><td>value`.
fn split_line(line: &str) -> Vec<(Place, String)> {
    static PAIR: LazyLock<Regex> = LazyLock::new(|| {
        let key = "[A-Za-z][A-Za-z0-9_.-]*";
        let separator = r#"(?:[ \t:="']|</?[a-z]+>)+"#;
        let value = format!("[^{DELIMITERS}:=][^{DELIMITERS}]{{0,63}}");
        let pair = format!("({key})((?:{LABELS})?)({separator})({value})");
        Regex::new(&pair).expect("the pattern is valid")
    });
    let (mut pairs, mut position) = (Vec::new(), 0);
    while let Some(found) = PAIR.captures_at(line, position) {
        let (_, [key, labels, separator, value]) = found.extract();
        let range = found.get_match().range();
        // The value may be the key of the next pair.
        position = range.end - value.len();
        let start = if range.start == 0 { "(?m)^" } else { r"\b" };
        let labels = if labels.is_empty() { "" } else { LABELS };
        let prefix = format!("{start}{}{labels}{}", escape(key), escape(separator));
        let key = key.to_owned();
        pairs.push((Place::Text { key, prefix }, value.to_owned()));
    }
    pairs
}
