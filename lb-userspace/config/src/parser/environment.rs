//! Replaces `${env:NAME}` in the strings of a configuration by the value of an environment
//! variable. `${env:NAME:-DEFAULT}` gives `DEFAULT` if the variable is not set or is empty.
//!
//! This is the syntax of the OpenTelemetry Collector. Unlike `$NAME` in HAProxy and Vector, it does
//! not change regular expressions and passwords that contain a `$`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::problem::Problems;
use crate::base::toml_text::VARIABLE_START as START;
use crate::model::Secrets;

/// The values that have replaced variables, by the position of their string in the file.
#[derive(Debug, Default)]
pub(crate) struct Values(BTreeMap<usize, Vec<String>>);

impl Values {
    /// Returns all values as secrets.
    pub(crate) fn secrets(&self) -> Secrets {
        to_secrets(self.0.values().flatten())
    }

    /// Returns the values in `value` and in its tables and arrays as secrets.
    pub(crate) fn secrets_in(&self, value: &Spanned<DeValue<'_>>) -> Secrets {
        let mut found = Vec::new();
        let mut unvisited = vec![value];
        while let Some(value) = unvisited.pop() {
            match value.get_ref() {
                DeValue::Table(table) => unvisited.extend(table.values()),
                DeValue::Array(array) => unvisited.extend(array.iter()),
                _ => found.extend(self.0.get(&value.span().start)),
            }
        }
        to_secrets(found.into_iter().flatten())
    }

    /// Hides the values in the problems of their strings, because messages quote the string.
    pub(crate) fn hide_in(&self, problems: &Problems) {
        problems.rewrite(|offset, message| Some(to_secrets(self.0.get(&offset)?).hide(message)));
    }
}

/// Returns the values except for IP addresses, which every output shows.
fn to_secrets<'a>(values: impl IntoIterator<Item = &'a String>) -> Secrets {
    let mut secrets = Secrets::default();
    for value in values {
        if value.parse::<IpAddr>().is_err() && value.parse::<SocketAddr>().is_err() {
            secrets.add(value.as_bytes());
            secrets.add_words(value.as_bytes());
        }
    }
    secrets
}

/// Replaces the variables in all strings of `table`. Reports those that are not set.
pub(crate) fn replace_variables(
    table: &mut DeTable<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
    problems: &Problems,
) -> Values {
    let mut values = Values::default();
    let mut unvisited: Vec<_> = table.iter_mut().map(|(_, value)| value).collect();
    while let Some(value) = unvisited.pop() {
        let span = value.span();
        match value.get_mut() {
            DeValue::Table(table) => unvisited.extend(table.iter_mut().map(|(_, value)| value)),
            DeValue::Array(array) => unvisited.extend(array.iter_mut()),
            DeValue::String(text) if text.contains(START) => {
                let used = values.0.entry(span.start).or_default();
                *text = expand_variables(text, variable, &span, used, problems).into();
            }
            _ => {}
        }
    }
    values
}

/// Returns `text` with each variable replaced by its value. Adds the values to `used`.
fn expand_variables(
    text: &str,
    variable: &dyn Fn(&str) -> Option<String>,
    span: &Range<usize>,
    used: &mut Vec<String>,
    problems: &Problems,
) -> String {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(START) {
        result += before;
        let Some((expression, after)) = after.split_once('}') else {
            problems.report(
                span,
                format!("\"{START}\" has no closing brace; write {START}NAME}}"),
            );
            return result;
        };
        rest = after;
        let (name, default) = match expression.split_once(":-") {
            Some((name, default)) => (name, Some(default)),
            None => (expression, None),
        };
        let value = variable(name).filter(|value| !value.is_empty() || default.is_none());
        match value.as_deref().or(default) {
            Some(value) => {
                result += value;
                used.push(value.to_owned());
            }
            None => {
                let reason = format!(
                    "the environment variable \"{name}\" is not set; set it, or write \
                     {START}{name}:-DEFAULT}}"
                );
                problems.report(span, reason);
            }
        }
    }
    result + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the string after the replacement, or the problem.
    fn replace(text: &str) -> Result<String, String> {
        let variable = |name: &str| match name {
            "VIP" => Some("10.0.0.100".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let problems = Problems::default();
        let result = expand_variables(text, &variable, &(0..0), &mut Vec::new(), &problems);
        match problems.into_sorted("").pop() {
            Some(problem) => Err(problem.message),
            None => Ok(result),
        }
    }

    #[test]
    fn variables_are_replaced_by_their_values() {
        for (text, expected) in [
            ("${env:VIP}:5432", "10.0.0.100:5432"),
            ("a${env:VIP}b${env:VIP}c", "a10.0.0.100b10.0.0.100c"),
            ("${env:OTHER:-10.0.0.9}:80", "10.0.0.9:80"),
            ("${env:EMPTY:-a}${env:EMPTY}", "a"),
        ] {
            assert_eq!(replace(text).as_deref(), Ok(expected));
        }
        assert!(
            replace("${env:OTHER}")
                .unwrap_err()
                .contains("\"OTHER\" is not set")
        );
        assert!(
            replace("${env:VIP")
                .unwrap_err()
                .contains("no closing brace")
        );
    }

    #[test]
    fn a_written_text_never_becomes_a_variable() {
        for text in [
            "${env:VIP}",
            "$${env:${env:VIP}}",
            "${env:",
            "${env::-$}{env:VIP}",
        ] {
            let written = crate::toml_text::format_value(&text.into());
            assert_eq!(replace(written.trim_matches('"')).as_deref(), Ok(text));
        }
    }

    #[test]
    fn other_dollar_signs_keep_their_meaning() {
        for text in [
            "role:slave[^$]*up$",
            "pa$$word",
            "$VIP ${VIP} $(VIP)",
            "{/host}:{/port}",
        ] {
            assert_eq!(replace(text).as_deref(), Ok(text));
        }
    }
}
