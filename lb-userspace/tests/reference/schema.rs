//! Writes the JSON Schema of `lb.toml`, in draft 7, which all editors support.
//! `tests/it/packaging/tools/schema.rs` tests it with Taplo.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::System;
use serde_json::{Value, json};

use crate::keys::{Key, Values, sections};
use crate::markdown::without_links;

/// The file in the repository.
pub const PATH: &str = "lb-userspace/config/lb.schema.json";

/// Matches a string with an environment variable, which can stand for any value.
const VARIABLE: &str = r"\$\{env:";

/// Returns the content of the file.
pub fn text() -> String {
    let mut tables: BTreeMap<String, BTreeMap<String, Vec<Key>>> = BTreeMap::new();
    for section in sections() {
        for name in &section.tables {
            let table = tables.entry(name.clone()).or_default();
            for key in section.keys() {
                table.entry(key.name.clone()).or_default().push(key);
            }
        }
    }
    let tables = tables
        .iter()
        .map(|(name, keys)| (name.as_str(), table_schema(name, keys)));
    let mut definitions: BTreeMap<&str, Value> = tables.collect();
    let mut schema = definitions.remove("file").unwrap();
    definitions.insert("variable", json!({ "type": "string", "pattern": VARIABLE }));
    schema["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    schema["$comment"] = "Generated from keys.toml by `cargo xtask docs`.".into();
    schema["type"] = "object".into();
    schema["title"] = "lb.toml".into();
    schema["definitions"] = json!(definitions);
    format!("{schema:#}\n")
}

/// Returns the schema of a table. A key can have several meanings, such as `expect` of a check.
fn table_schema(table: &str, keys: &BTreeMap<String, Vec<Key>>) -> Value {
    let mut schema = json!({ "additionalProperties": false });
    for (name, meanings) in keys {
        schema["properties"][name] = key_schema(table, meanings);
    }
    let required = keys.values().flatten().filter(|key| key.required);
    let required: Vec<&String> = required.map(|key| &key.name).collect();
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

fn key_schema(table: &str, meanings: &[Key]) -> Value {
    let mut forms = Vec::new();
    for form in meanings.iter().flat_map(forms_of) {
        if !forms.contains(&form) {
            forms.push(form);
        }
    }
    let key = &meanings[0];
    if is_removable(table, &key.name) && !key.types().contains(&"boolean") {
        forms.push(json!({ "type": "boolean", "not": { "const": true } }));
    }
    let mut schema = any_of(&forms);
    let descriptions: Vec<String> = meanings.iter().map(description).collect();
    schema["description"] = descriptions.join("\n\n").into();
    if let Some(default) = &key.default {
        schema["default"] = json!(default);
    }
    // Taplo's completion takes the description from the alternatives.
    if schema.get("anyOf").is_some() {
        schema["anyOf"][0]["description"] = schema["description"].clone();
    }
    schema
}

fn description(key: &Key) -> String {
    let mut text = key.description();
    let default = key.default.as_ref().map(|value| format!("`{value}`"));
    if let Some(default) = default.as_ref().or(key.unset.as_ref()) {
        text += &match default.strip_prefix("required") {
            Some(condition) => format!(". Required{condition}"),
            None => format!(". Default: {default}"),
        };
    }
    without_links(&text)
}

/// Returns true if a built-in system sets the key, so that `false` can remove it.
fn is_removable(table: &str, key: &str) -> bool {
    System::all().iter().any(|system| match table {
        "pool" => system.pool.contains_key(key),
        "service" => {
            let mut defaults = system.route.values().chain([&system.service]);
            key != "route" && defaults.any(|defaults| defaults.contains_key(key))
        }
        _ => system
            .pool
            .get(table)
            .is_some_and(|inner| inner.get(key).is_some()),
    })
}

/// Returns the schemas of which a value of `key` must match one.
fn forms_of(key: &Key) -> Vec<Value> {
    let mut forms = Vec::new();
    if !key.examples.is_empty() {
        forms.push(json!({ "enum": key.examples }));
    }
    for name in key.types() {
        forms.extend(match (name, &key.values) {
            ("string" | "boolean", _) => vec![json!({ "type": name })],
            ("word", Values::Words(words)) => vec![json!({ "enum": words }), reference("variable")],
            ("duration", _) => {
                let pattern = format!(r"^\s*[0-9].*[a-zA-Z]\s*$|{VARIABLE}");
                vec![json!({ "type": "string", "pattern": pattern })]
            }
            ("size", _) => {
                let pattern = format!(r"^[0-9]+\s*[MG]iB$|{VARIABLE}");
                vec![json!({ "type": "string", "pattern": pattern })]
            }
            ("integer" | "port", Values::Integers([first, last])) => {
                vec![json!({ "type": "integer", "minimum": first, "maximum": last })]
            }
            ("status" | "number", _) => vec![json!({ "type": "integer" })],
            ("system", _) => {
                let systems = System::all().iter();
                let names =
                    systems.flat_map(|system| [&system.name].into_iter().chain(&system.aliases));
                let file = json!({ "type": "string", "pattern": "^/" });
                vec![
                    json!({ "enum": names.collect::<Vec<_>>() }),
                    file,
                    reference("variable"),
                ]
            }
            (table, _) => {
                let keys = reference(table.strip_prefix('@').expect(table));
                vec![json!({ "type": "object", "allOf": [keys] })]
            }
        });
    }
    if key.map {
        return vec![json!({ "type": "object", "additionalProperties": any_of(&forms) })];
    }
    if key.list {
        forms.push(json!({ "type": "array", "minItems": 1, "items": any_of(&forms) }));
    }
    forms
}

/// Returns a schema that accepts each of the forms. It avoids `anyOf` if the forms have different
/// types, because an editor would then mark a whole table for one misspelt key.
fn any_of(forms: &[Value]) -> Value {
    if let [form] = forms {
        return form.clone();
    }
    let types: BTreeSet<&str> = forms
        .iter()
        .filter_map(|form| form["type"].as_str())
        .collect();
    if types.len() < forms.len() {
        return json!({ "anyOf": forms });
    }
    let keywords = forms
        .iter()
        .flat_map(|form| form.as_object().unwrap().clone());
    let mut merged = Value::from_iter(keywords);
    merged["type"] = json!(types);
    merged
}

fn reference(definition: &str) -> Value {
    json!({ "$ref": format!("#/definitions/{definition}") })
}
