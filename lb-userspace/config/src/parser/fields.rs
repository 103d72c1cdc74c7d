//! Reads tables with keys, values and their positions.
//!
//! [`Fields`] returns the values of a table by key. It remembers which keys were requested, and
//! `report_unknown_keys` reports all other keys of the table. Serde's `deny_unknown_fields` is not
//! used, because it stops at the first error.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::misplaced_key;
use super::problem::{Problems, is_similar, suggest_word};

/// Keys that need a table, each with an example. The error message shows the example if the value
/// is not a table.
const TABLE_EXAMPLES: [(&str, &str); 5] = [
    ("login", "{ user = \"lb\", password_file = \"FILE\" }"),
    ("check", "{ type = \"http\", path = \"/health\" }"),
    ("role", "{ leader = \"/primary\", replica = \"/replica\" }"),
    ("source", "{ connections = 50 }"),
    ("tls", "{ certificate = \"FILE\", key = \"FILE\" }"),
];

/// A value with its position in the file.
pub(crate) type Value<'a> = &'a Spanned<DeValue<'a>>;

/// The name and the fields of a table such as `[pool.NAME]`.
pub(crate) type NamedTable<'a> = (Spanned<&'a str>, Fields<'a>);

/// Reads the keys of one table.
pub(crate) struct Fields<'a> {
    table: &'a DeTable<'a>,
    /// The position of the table. Missing keys are reported at this position.
    span: Range<usize>,
    /// The name of the table in messages, for example `service "kv-read"`.
    name: String,
    known: Vec<&'static str>,
    problems: &'a Problems,
}

impl<'a> Fields<'a> {
    /// Reads a table.
    pub(crate) fn from_table(
        table: &'a DeTable<'a>,
        span: Range<usize>,
        name: impl Into<String>,
        problems: &'a Problems,
    ) -> Self {
        let (name, known) = (name.into(), Vec::new());
        Self {
            table,
            span,
            name,
            known,
            problems,
        }
    }

    /// Reads a value that should be a table. Reports a problem if it is not. `name` is the name of
    /// the table in messages.
    pub(crate) fn subtable(&self, value: Value<'a>, name: impl Into<String>) -> Option<Self> {
        let name = name.into();
        let DeValue::Table(table) = value.get_ref() else {
            let found = type_name(value.get_ref());
            self.report(
                &value.span(),
                format!("{name}: expected a table, found {found}"),
            );
            return None;
        };
        Some(Self::from_table(table, value.span(), name, self.problems))
    }

    /// Reports a problem at `span`.
    pub(crate) fn report(&self, span: &Range<usize>, message: impl Into<String>) {
        self.problems.report(span, message);
    }

    /// Returns the name of the table in messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns true if the table has `key` or a misspelling of it. A misspelled key is reported as
    /// unknown, so no other problem should say that it is missing.
    pub(crate) fn has_similar_key(&self, key: &'static str) -> bool {
        let mut keys = self.table.keys();
        keys.any(|found| is_similar(found.get_ref(), key))
    }

    /// Returns the position of the table.
    pub(crate) fn span(&self) -> &Range<usize> {
        &self.span
    }

    /// Returns the value of `key`, if it exists, and marks the key as known.
    pub(crate) fn value(&mut self, key: &'static str) -> Option<Value<'a>> {
        if !self.known.contains(&key) {
            self.known.push(key);
        }
        self.table.get(key)
    }

    /// Returns the value of a key that is read later.
    pub(crate) fn peek(&self, key: &str) -> Option<Value<'a>> {
        self.table.get(key)
    }

    /// Returns the value of `key`, parsed by `parse`. Reports the error of `parse`.
    pub(crate) fn read<T>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&'a DeValue<'a>) -> Result<T, String>,
    ) -> Option<T> {
        self.read_spanned(key, parse).map(Spanned::into_inner)
    }

    /// Sets `target` to the value of `key`, if there is one. Reports the error of `parse`.
    pub(crate) fn set<T>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&'a DeValue<'a>) -> Result<T, String>,
        target: &mut T,
    ) {
        if let Some(value) = self.read(key, parse) {
            *target = value;
        }
    }

    /// Like `read`, with the position of the value.
    pub(crate) fn read_spanned<T>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&'a DeValue<'a>) -> Result<T, String>,
    ) -> Option<Spanned<T>> {
        let value = self.value(key)?;
        self.parse_value(key, value, parse)
    }

    /// Returns a value of `key`, parsed by `parse`. Reports the error of `parse`.
    pub(crate) fn parse_value<T>(
        &self,
        key: &'static str,
        value: Value<'a>,
        parse: impl FnOnce(&'a DeValue<'a>) -> Result<T, String>,
    ) -> Option<Spanned<T>> {
        match parse(value.get_ref()) {
            Ok(parsed) => Some(Spanned::new(value.span(), parsed)),
            Err(reason) => {
                self.report(&value.span(), format!("{key}: {reason}"));
                None
            }
        }
    }

    /// Returns the values of `key`, each parsed by `parse`. The value may be an array or a single
    /// item. Reports the errors of `parse`.
    pub(crate) fn read_list<T>(
        &mut self,
        key: &'static str,
        parse: impl Fn(&'a DeValue<'a>) -> Result<T, String>,
    ) -> Vec<Spanned<T>> {
        let Some(value) = self.value(key) else {
            return Vec::new();
        };
        let values = match value.get_ref() {
            DeValue::Array(array) => array.iter().collect(),
            _ => vec![value],
        };
        if values.is_empty() {
            let reason = format!("{key}: the list is empty; add a value, or remove the key");
            self.report(&value.span(), reason);
        }
        let values = values.into_iter();
        let parsed = values.filter_map(|value| self.parse_value(key, value, &parse));
        parsed.collect()
    }

    /// Like `read`, but the key must exist. If it is missing, the error message suggests adding
    /// `fix`.
    pub(crate) fn read_required<T>(
        &mut self,
        key: &'static str,
        fix: &str,
        parse: impl FnOnce(&'a DeValue<'a>) -> Result<T, String>,
    ) -> Option<Spanned<T>> {
        self.required_value(key, fix)?;
        self.read_spanned(key, parse)
    }

    /// Like `value`, but the key must exist. If it is missing, the error message suggests adding
    /// `fix`.
    pub(crate) fn required_value(&mut self, key: &'static str, fix: &str) -> Option<Value<'a>> {
        let value = self.value(key);
        if value.is_none() {
            let message = format!("{} has no {key}; add {fix}", self.name);
            self.report(&self.span, message);
        }
        value
    }

    /// Returns the fields of the table `key`, if it exists. `name` is the name of the table in
    /// messages.
    pub(crate) fn table(&mut self, key: &'static str, name: impl Into<String>) -> Option<Self> {
        let value = self.value(key)?;
        let mut examples = TABLE_EXAMPLES.iter();
        if let (false, Some((_, example))) = (
            value.get_ref().is_table(),
            examples.find(|(known, _)| *known == key),
        ) {
            let (name, found) = (name.into(), type_name(value.get_ref()));
            let reason =
                format!("{name}: expected a table, found {found}; write {key} = {example}");
            self.report(&value.span(), reason);
            return None;
        }
        self.subtable(value, name)
    }

    /// Returns the tables in the table `key`, such as `[pool.NAME]`. Returns `None` and reports a
    /// problem if `key` has another type.
    pub(crate) fn named_tables(&mut self, key: &'static str) -> Option<Vec<NamedTable<'a>>> {
        let Some(value) = self.value(key) else {
            return Some(Vec::new());
        };
        let DeValue::Table(tables) = value.get_ref() else {
            let found = type_name(value.get_ref());
            let message =
                format!("{key}: expected named tables, found {found}; write [{key}.NAME]");
            self.report(&value.span(), message);
            return None;
        };
        let mut entries = Vec::new();
        for (name, value) in tables {
            let text: &str = name.get_ref();
            if !value.get_ref().is_table() {
                let message = format!("{key}: \"{text}\" is not a table; write [{key}.NAME]");
                self.report(&name.span(), message);
                return None;
            }
            let fields = self.subtable(value, format!("{key} \"{text}\""))?;
            entries.push((Spanned::new(name.span(), text), fields));
        }
        Some(entries)
    }

    /// Reports the keys in `keys` that exist, because they have no effect here.
    pub(crate) fn report_unsupported_keys(&mut self, keys: &[&'static str], reason: &str) {
        for key in keys {
            if let Some(value) = self.value(key) {
                self.report(&value.span(), format!("{key}: {reason}"));
            }
        }
    }

    /// Reports all keys that were never requested.
    pub(crate) fn report_unknown_keys(&self) {
        for key in self.table.keys() {
            let text: &str = key.get_ref();
            if self.known.contains(&text) {
                continue;
            }
            let name = &self.name;
            let has_plural = self
                .known
                .iter()
                .any(|known| known.strip_suffix('s') == Some(text));
            let place = misplaced_key::find_place(text, name)
                .filter(|_| !has_plural)
                .map(str::to_owned);
            let fix = place.unwrap_or_else(|| suggest_word(text, &self.known));
            self.report(
                &key.span(),
                format!("unknown key \"{text}\" in {name}; {fix}"),
            );
        }
    }
}

/// Returns the type of a value with its article, for messages.
pub(crate) fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a float",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "an array",
        DeValue::Table(_) => "a table",
    }
}
