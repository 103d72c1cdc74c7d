//! Writes the text of `lb.toml`, for `lb check --print`, `lb import` and `lb init`.
//!
//! Texts can come from servers and foreign files. So each string is read back as it was, and no text
//! can end a comment.

use serde::Serialize;
use toml::{Table, Value};
use toml_writer::{TomlKeyBuilder, TomlStringBuilder, TomlWrite as _};

use super::text::is_unprintable;

/// Starts an environment variable in a string.
pub(crate) const VARIABLE_START: &str = "${env:";
/// Is read as the text of [`VARIABLE_START`]: the variable without a name has the default `$`.
const ESCAPED_VARIABLE_START: &str = "${env::-$}{env:";

/// Maximum length of an inline table.
const LINE_LENGTH_MAX: usize = 100;

/// Returns the fields of a struct as keys. Fields without a value and empty lists are omitted.
pub fn to_table(fields: &impl Serialize) -> Table {
    // Only fails for paths that are not UTF-8, and they cannot be configured.
    let mut table = Table::try_from(fields).unwrap_or_default();
    remove_empty(&mut table);
    table
}

fn remove_empty(table: &mut Table) {
    table.retain(|_, value| match value {
        Value::Array(values) => !values.is_empty(),
        Value::Table(inner) => {
            remove_empty(inner);
            !inner.is_empty()
        }
        _ => true,
    });
}

/// The text of a file. The caller decides the order of its comments and keys.
///
/// A `path` names a table: `["pool", "kv"]` stands for `pool.kv`.
#[derive(Debug, Default)]
pub struct Writer(String);

impl Writer {
    /// Returns the text of [`Self::sections`].
    pub fn format(path: &[&str], keys: &impl Serialize) -> String {
        let mut writer = Self::default();
        writer.sections(path, keys);
        writer.finish()
    }

    /// Returns the text of a whole file. Unlike [`Self::format`], this makes no copy of the table.
    pub(crate) fn format_file(mut file: Table) -> String {
        remove_empty(&mut file);
        let mut writer = Self::default();
        writer.table(&[], file);
        writer.finish()
    }

    /// Returns the text.
    pub fn finish(self) -> String {
        self.0
    }

    /// Adds an empty line, unless the file is empty or ends with one.
    pub fn paragraph(&mut self) -> &mut Self {
        if !self.0.is_empty() && !self.0.ends_with("\n\n") {
            self.0.push('\n');
        }
        self
    }

    /// Adds each line of `text` as a comment.
    pub fn comment(&mut self, text: &str) -> &mut Self {
        for line in text.lines() {
            self.0 += &format!("# {}\n", line.replace(is_unprintable, " ").trim_end());
        }
        self
    }

    /// Starts the section `[path]`.
    pub fn heading(&mut self, path: &[&str]) -> &mut Self {
        self.0.push('[');
        write_path(&mut self.0, path);
        self.0.push_str("]\n");
        self
    }

    /// Adds a line for the key at `path`, which is relative to the current section.
    pub fn key(&mut self, path: &[&str], value: impl Into<Value>) -> &mut Self {
        write_key(&mut self.0, path, &value.into());
        self.0.push('\n');
        self
    }

    /// Adds a line for each of `keys`, in the table at `path` of the current section.
    pub fn keys(&mut self, path: &[&str], keys: &impl Serialize) -> &mut Self {
        for (key, value) in to_table(keys) {
            self.key(&[path, &[&key]].concat(), value);
        }
        self
    }

    /// Adds the lines of [`Self::keys`] as comments, so that the operator can turn them on.
    pub fn offer(&mut self, path: &[&str], keys: &impl Serialize) -> &mut Self {
        self.comment(&Self::default().keys(path, keys).0)
    }

    /// Adds the section `[path]`. Its long tables become further sections. For the top level of the
    /// file, `path` is empty.
    pub fn sections(&mut self, path: &[&str], keys: &impl Serialize) -> &mut Self {
        self.table(path, to_table(keys));
        self
    }

    fn table(&mut self, path: &[&str], table: Table) {
        // `[limits]` and `[pool.kv]` are always sections. `{ hex = "…" }` never is.
        let is_section = |value: &Value| {
            let is_long =
                |table: &Table| table.len() > 1 && format_value(value).len() > LINE_LENGTH_MAX;
            let table = value.as_table();
            table.is_some_and(|table| path.len() < 2 || is_long(table))
        };
        let (inner, keys): (Vec<_>, Vec<_>) =
            table.into_iter().partition(|(_, value)| is_section(value));
        let mut is_first = keys.is_empty();
        if !keys.is_empty() && !path.is_empty() {
            self.heading(path);
        }
        for (key, value) in keys {
            self.key(&[&key], value);
        }
        for (key, value) in inner {
            // A comment before the first section stays next to it.
            if !std::mem::take(&mut is_first) {
                self.paragraph();
            }
            if let Value::Table(table) = value {
                self.table(&[path, &[&key]].concat(), table);
            }
        }
    }
}

// Writing to a string cannot fail, so these functions ignore the results.

fn write_path(out: &mut String, path: &[&str]) {
    write_joined(out, ".", path, |out, key| {
        let _ = out.key(TomlKeyBuilder::new(key).as_default());
    });
}

fn write_key(out: &mut String, path: &[&str], value: &Value) {
    write_path(out, path);
    out.push_str(" = ");
    write_value(out, value);
}

/// Returns a value in one line. Lists of tables have a line for each table.
pub fn format_value(value: &Value) -> String {
    let mut out = String::new();
    write_value(&mut out, value);
    out
}

fn write_value(out: &mut String, value: &Value) {
    match value {
        Value::String(text) => {
            let text = text.replace(VARIABLE_START, ESCAPED_VARIABLE_START);
            let _ = out.value(TomlStringBuilder::new(&text).as_basic());
        }
        Value::Array(values) if values.iter().any(Value::is_table) => {
            out.push_str("[\n    ");
            write_joined(out, ",\n    ", values, write_value);
            out.push_str(",\n]");
        }
        Value::Array(values) => {
            out.push('[');
            write_joined(out, ", ", values, write_value);
            out.push(']');
        }
        Value::Table(table) => {
            out.push_str("{ ");
            write_joined(out, ", ", table, |out, (key, value)| {
                write_key(out, &[key], value);
            });
            out.push_str(" }");
        }
        other => out.push_str(&other.to_string()),
    }
}

fn write_joined<T>(
    out: &mut String,
    separator: &str,
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut String, T),
) {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push_str(separator);
        }
        write(out, item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_strings_are_parsed_unchanged() {
        for original in ["a\"b\\c", "é\u{a0}\u{7f}\0\r\n\t", "\\xdd", "'", "\u{85}"] {
            let mut line = String::new();
            write_key(&mut line, &["a.b"], &original.into());
            let table = toml::de::DeTable::parse(&line).unwrap();
            let read = table.get_ref()["a.b"].get_ref().as_str();
            assert_eq!(read, Some(original), "{line}");
        }
        assert_eq!(format_value(&"PING\r\n".into()), "\"PING\\r\\n\"");
    }

    #[test]
    fn no_text_ends_a_comment() {
        let mut file = Writer::default();
        file.comment("a\nb = 1\rc = 2\u{85}d = 3");
        file.offer(&["a.b"], &toml::toml! { list = [{ c = 1 }] });
        let text = file.finish();
        assert_eq!(text.parse(), Ok(Table::new()), "{text}");
        let offer = text.split_once("3\n").unwrap().1.replace("# ", "");
        assert_eq!(offer.parse(), Ok(toml::toml! { "a.b".list = [{ c = 1 }] }));
    }
}
