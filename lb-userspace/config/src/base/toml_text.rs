//! Writes tables as TOML: short tables inline, and long tables as sections.

use serde::Serialize;
use toml::{Table, Value};
use toml_writer::{TomlKeyBuilder, TomlStringBuilder, TomlWrite as _};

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

/// Returns the section `[name]` and the sections in it, separated by empty lines. For the top level
/// of the file, `name` is empty.
pub fn format_sections(name: &str, table: &Table) -> String {
    // `[limits]` and `[pool.kv]` are always sections. `{ hex = "…" }` never is.
    let is_section = |value: &Value| {
        let is_long =
            |table: &Table| table.len() > 1 && format_value(value).len() > LINE_LENGTH_MAX;
        let table = value.as_table();
        table.is_some_and(|table| !name.contains('.') || is_long(table))
    };
    let (inner, keys): (Vec<_>, Vec<_>) = table.iter().partition(|(_, value)| is_section(value));
    let mut sections = Vec::new();
    if !keys.is_empty() {
        let heading = match name {
            "" => String::new(),
            name => format!("[{name}]\n"),
        };
        let lines = keys
            .iter()
            .map(|(key, value)| format_key(key, value) + "\n");
        sections.push(heading + &lines.collect::<String>());
    }
    for (key, value) in inner {
        let name = match name {
            "" => quote_key(key),
            name => format!("{name}.{}", quote_key(key)),
        };
        sections.extend(value.as_table().map(|table| format_sections(&name, table)));
    }
    sections.join("\n")
}

fn format_key(key: &str, value: &Value) -> String {
    format!("{} = {}", quote_key(key), format_value(value))
}

/// Returns a value in one line. Lists of tables have a line for each table.
pub fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => {
            let mut out = String::new();
            // Writing to a string cannot fail.
            let _ = out.value(TomlStringBuilder::new(text).as_basic());
            out
        }
        Value::Array(values) if values.iter().any(Value::is_table) => {
            let lines = values
                .iter()
                .map(|value| format!("    {},\n", format_value(value)));
            format!("[\n{}]", lines.collect::<String>())
        }
        Value::Array(values) => {
            let values: Vec<String> = values.iter().map(format_value).collect();
            format!("[{}]", values.join(", "))
        }
        Value::Table(table) => {
            let keys: Vec<String> = table
                .iter()
                .map(|(key, value)| format_key(key, value))
                .collect();
            format!("{{ {} }}", keys.join(", "))
        }
        other => other.to_string(),
    }
}

/// Returns a key. Keys with special characters, such as a dot, get quotes.
pub fn quote_key(key: &str) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    let _ = out.key(TomlKeyBuilder::new(key).as_default());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_strings_are_parsed_unchanged() {
        for original in ["a\"b\\c", "é\u{a0}\u{7f}\0\r\n\t", "\\xdd", "'", "\u{85}"] {
            let line = format_key("a.b", &original.into());
            let table = toml::de::DeTable::parse(&line).unwrap();
            let read = table.get_ref()["a.b"].get_ref().as_str();
            assert_eq!(read, Some(original), "{line}");
        }
        assert_eq!(format_value(&"PING\r\n".into()), "\"PING\\r\\n\"");
    }
}
