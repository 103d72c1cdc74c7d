//! The keys of `lb.toml`: reads `keys.toml`, compares it with the parser, and writes the tables of
//! the configuration reference.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::{
    Algorithm, ConnectionAction, Facility, Firewall, Hook, InitState, LineFormat, Method, Mode,
    Observe, OnStop, Protocol, RejectAction, Route, Vips,
};
use serde::Deserialize;
use toml::{Table, Value};

use crate::markdown::{code, table, word_list};
use crate::parser::Place;
use crate::read;

const PAGE: &str = "docs/reference/configuration.md";

/// The sections without a table in the manual.
const UNLISTED: [&str; 2] = ["bytes", "pattern"];

/// The sections that continue the table of another section in the manual.
const CONTINUATIONS: [(&str, &str); 3] = [
    ("condition-address", "condition"),
    ("comparison", "json"),
    ("test", "condition"),
];

/// A section of `keys.toml`, which explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Section {
    #[serde(skip)]
    name: String,
    #[serde(default)]
    pub tables: Vec<String>,
    at: Option<String>,
    #[serde(default)]
    with: String,
    keys: Table,
}

/// A key of `keys.toml`, which explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Key {
    #[serde(skip)]
    pub name: String,
    #[serde(skip)]
    pub values: Values,
    r#type: String,
    #[serde(default)]
    pub list: bool,
    #[serde(default)]
    pub map: bool,
    #[serde(default)]
    pub examples: Vec<String>,
    #[serde(default)]
    pub required: bool,
    pub default: Option<Value>,
    pub unset: Option<String>,
    text: String,
}

/// The values that the parser accepts for a key.
#[derive(Default)]
pub enum Values {
    #[default]
    Any,
    Words(Vec<String>),
    Integers([u64; 2]),
    /// The range of a duration or a size.
    WithUnits([String; 2]),
}

/// Returns the sections in the order of the file.
pub fn sections() -> Vec<Section> {
    let file: Table = read("lb-userspace/config/keys.toml").parse().unwrap();
    let sections = file.into_iter().map(|(name, value)| {
        let mut section: Section = value.try_into().expect(&name);
        if section.tables.is_empty() {
            section.tables.push(name.clone());
        }
        Section { name, ..section }
    });
    sections.collect()
}

impl Section {
    fn place(&self) -> Option<Place> {
        Some(Place::new(self.at.as_ref()?, &self.with))
    }

    /// Returns the keys, with their values according to the parser.
    pub fn keys(&self) -> Vec<Key> {
        let place = || self.place().unwrap();
        let keys = self.keys.iter().map(|(name, value)| {
            let mut key: Key = value.clone().try_into().expect(name);
            key.name = name.clone();
            key.values = match key.types()[0] {
                "word" => Values::Words(place().words(name)),
                "duration" => Values::WithUnits(place().range(name, "1000years")),
                "size" => Values::WithUnits(place().range(name, "0MiB")),
                "integer" | "port" => {
                    Values::Integers(place().range(name, -1).map(|end| end.parse().unwrap()))
                }
                _ => Values::Any,
            };
            key
        });
        keys.collect()
    }
}

impl Key {
    /// Returns the alternatives of `type`.
    pub fn types(&self) -> Vec<&str> {
        self.r#type.split(" | ").collect()
    }

    /// Returns the description with the range or the words.
    pub fn description(&self) -> String {
        let text = &self.text;
        let (values, is_needed) = match &self.values {
            Values::Any => return text.clone(),
            Values::Words(words) => {
                let is_missing = |word| !text.contains(&format!("`{word:?}`"));
                (word_list(words), words.iter().any(is_missing))
            }
            // The range of a port, or a maximum of millions, is no practical limit.
            Values::Integers([first, last]) => {
                let is_limit = self.types() == ["integer"] && *last <= 1_000_000;
                (format!("{first} to {last}"), is_limit)
            }
            Values::WithUnits([first, last]) => (format!("`{first:?}` to `{last:?}`"), true),
        };
        match is_needed && !text.contains("{values}") {
            true => format!("{text} ({values})"),
            false => text.replace("{values}", &values),
        }
    }

    fn row(&self) -> [String; 3] {
        let default = match (&self.default, &self.unset) {
            _ if self.required => "required".to_owned(),
            (Some(Value::Integer(number)), _) => number.to_string(),
            (Some(value), _) => code(value),
            (None, unset) => unset.as_deref().unwrap_or("none").to_owned(),
        };
        [code(&self.name), default, self.description()]
    }
}

/// Returns the tables for the manual, with their names.
pub fn parts() -> impl Iterator<Item = (String, String)> {
    let mut tables: BTreeMap<String, Vec<[String; 3]>> = BTreeMap::new();
    for section in sections() {
        let name = section.name.as_str();
        if !UNLISTED.contains(&name) {
            let continued = CONTINUATIONS.iter().find(|(second, _)| *second == name);
            let name = continued.map_or(name, |(_, first)| first);
            let rows = tables.entry(format!("keys {name}")).or_default();
            rows.extend(section.keys().iter().map(Key::row));
        }
    }
    let tables = tables.into_iter();
    tables.map(|(name, rows)| (name, table(["key", "default", "description"], rows)))
}

/// Calls `check` for each key that has a place in a test file.
fn for_each_key(mut check: impl FnMut(&Place, &Key, &str)) {
    for section in sections() {
        let Some(place) = section.place() else {
            continue;
        };
        for key in section.keys() {
            check(&place, &key, &format!("{}.{}", section.name, key.name));
        }
    }
}

#[test]
fn each_table_has_exactly_the_keys_of_the_parser() {
    let (sections, page) = (sections(), read(PAGE));
    for section in &sections {
        let Some(place) = section.place() else {
            continue;
        };
        let is_part = |other: &&Section| other.tables.contains(&section.tables[0]);
        let listed = sections
            .iter()
            .filter(is_part)
            .flat_map(|part| part.keys.keys());
        let known = BTreeSet::from_iter(place.keys());
        assert_eq!(
            listed.cloned().collect::<BTreeSet<_>>(),
            known,
            "{}",
            section.name
        );
        for key in known {
            assert!(page.contains(&format!("| `{key}` |")), "no row for {key}");
        }
    }
    // A row that starts with a quoted string describes a value, not a key.
    let rows = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
    for (key, _) in rows.filter(|(key, _)| !key.starts_with('"')) {
        let exists = sections
            .iter()
            .any(|section| section.keys.contains_key(key));
        assert!(exists, "{key} does not exist");
    }
}

#[test]
fn each_default_has_the_same_effect_as_a_missing_key() {
    for_each_key(|place, key, name| {
        if key.default.is_some() {
            let missing = place.parse(&key.name, None).expect(name);
            assert_eq!(
                place.parse(&key.name, key.default.clone()),
                Ok(missing),
                "{name}"
            );
        }
        if key.required {
            assert!(place.parse(&key.name, None).is_err(), "{name}");
        }
    });
}

#[test]
fn each_key_has_the_types_of_the_parser() {
    for_each_key(|place, key, name| {
        let types = key.types();
        let has = |names: &[&str]| !key.map && types.iter().any(|own| names.contains(own));
        let is_table = key.map || types.iter().any(|name| name.starts_with('@'));
        let samples: [(Value, _, _); 5] = [
            (
                "/".into(),
                "a string",
                has(&["string", "word", "duration", "size", "system"]),
            ),
            (
                200.into(),
                "an integer",
                has(&["integer", "port", "status", "number"]),
            ),
            (true.into(), "a boolean", has(&["boolean"])),
            (vec!["/"].into(), "an array", key.list),
            (Table::new().into(), "a table", is_table),
        ];
        for (value, kind, is_listed) in samples {
            let errors = place.errors(&key.name, value);
            // Some keys accept only certain strings, or explain the fix in another way.
            match is_listed {
                true => assert!(
                    !errors.contains(&format!("found {kind}")),
                    "{name}: {errors}"
                ),
                false => assert!(!errors.is_empty(), "{name} also accepts {kind}"),
            }
        }
        if !is_table {
            let errors = place.errors(&key.name, Table::from_iter([("a".into(), 0.into())]));
            assert!(
                !errors.contains("unknown key"),
                "{name} is a table: {errors}"
            );
        }
        for example in &key.examples {
            assert_eq!(place.errors(&key.name, example.as_str()), "", "{name}");
        }
    });
}

#[test]
fn every_configuration_value_is_documented() {
    let words = (Hook::ALL.iter().map(|word| word.word()))
        .chain(Vips::ALL.iter().map(|word| word.word()))
        .chain(Firewall::ALL.iter().map(|word| word.word()))
        .chain(Route::ALL.iter().map(|word| word.word()))
        .chain(Algorithm::ALL.iter().map(|word| word.word()))
        .chain(Mode::ALL.iter().map(|word| word.word()))
        .chain(RejectAction::ALL.iter().map(|word| word.word()))
        .chain(ConnectionAction::ALL.iter().map(|word| word.word()))
        .chain(OnStop::ALL.iter().map(|word| word.word()))
        .chain(Method::ALL.iter().map(|word| word.word()))
        .chain(InitState::ALL.iter().map(|word| word.word()))
        .chain(Protocol::ALL.iter().map(|word| word.word()))
        .chain(Observe::ALL.iter().map(|word| word.word()))
        .chain(LineFormat::ALL.iter().map(|word| word.word()))
        .chain(Facility::ALL.iter().map(|word| word.word()))
        .chain(["tcp", "http", "https", "off", "refused", "all"]);
    let page = read(PAGE);
    for word in words {
        let quoted = format!("`\"{word}\"`");
        assert!(page.contains(&quoted), "{word}");
    }
}
