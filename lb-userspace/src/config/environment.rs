//! Replaces `${env:NAME}` in the strings of a configuration by the value of an environment
//! variable. `${env:NAME:-DEFAULT}` gives `DEFAULT` if the variable is not set or is empty.
//!
//! This is the syntax of the OpenTelemetry Collector. Unlike `$NAME` in HAProxy and Vector, it does
//! not change regular expressions and passwords that contain a `$`.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::problem::Problems;

/// Replaces the variables in all strings of `table`. Reports those that are not set.
pub(super) fn replace_variables(
    table: &mut DeTable<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
    problems: &Problems,
) {
    for (_, value) in table.iter_mut() {
        replace_in_value(value, variable, problems);
    }
}

fn replace_in_value(
    value: &mut Spanned<DeValue<'_>>,
    variable: &dyn Fn(&str) -> Option<String>,
    problems: &Problems,
) {
    let span = value.span();
    match value.get_mut() {
        DeValue::Table(table) => replace_variables(table, variable, problems),
        DeValue::Array(array) => array
            .iter_mut()
            .for_each(|value| replace_in_value(value, variable, problems)),
        DeValue::String(text) if text.contains(START) => {
            *text = expand_variables(text, variable, &span, problems).into();
        }
        _ => {}
    }
}

const START: &str = "${env:";

/// Returns `text` with each variable replaced by its value.
fn expand_variables(
    text: &str,
    variable: &dyn Fn(&str) -> Option<String>,
    span: &Range<usize>,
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
            Some(value) => result += value,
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
        let result = expand_variables(text, &variable, &(0..0), &problems);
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
