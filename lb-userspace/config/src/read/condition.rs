//! Reads conditions on responses.

use toml::de::DeValue;

use crate::model::condition::check_json_pointer;
use crate::model::{AddressTest, Condition, Expected, Extractor, JsonTest, Pattern, Regex};
use crate::parser::fields::{Fields, type_name};
use crate::parser::value;

/// The keys that compare the value at a pointer.
const COMPARISONS: [&str; 4] = ["equals", "not_equals", "same_as", "differs_from"];

/// Reads `key = "text"`, `key = { hex = "…" }` or `key = { regex = "…" }`.
pub(super) fn read_pattern(fields: &mut Fields<'_>, key: &'static str) -> Option<Pattern> {
    let value = fields.value(key)?;
    if !value.get_ref().is_table() {
        let text = fields.read(key, parse_nonempty_text)?;
        return Some(Pattern::Bytes(text.into_bytes()));
    }
    let mut table = fields.subtable(value, key)?;
    let pattern = if table.value("hex").is_some() {
        table.read("hex", value::hex).map(Pattern::Bytes)
    } else {
        let fix = "regex = \"…\" or hex = \"…\"";
        let regex = table.read_required("regex", fix, parse_regex);
        regex.map(|regex| Pattern::Regex(regex.into_inner()))
    };
    table.report_unknown_keys();
    pattern
}

/// Reads `key = { pointer = "/role", equals = "leader" }`.
pub(super) fn read_json_test(fields: &mut Fields<'_>, key: &'static str) -> Option<JsonTest> {
    let value = fields.value(key)?;
    let mut table = fields.subtable(value, key)?;
    table.required_value("pointer", "pointer = \"/role\"");
    let test = json_test(&mut table);
    table.report_unknown_keys();
    test
}

/// Reads a condition: a table with `body`, `hex`, `regex`, or `pointer`. A `pointer` also needs
/// a comparison, such as `equals`. With `is`, the pointer or the group of `regex` is an address. The
/// optional table `unless` has a second condition that must not match.
pub(super) fn read_condition(mut table: Fields<'_>) -> Option<Condition> {
    let body = table.read("body", parse_nonempty_text);
    let hex = table.read("hex", value::hex);
    let regex = table.read("regex", parse_regex);
    let is_json = table.value("pointer").is_some();
    let given = ["body", "hex", "regex", "pointer"].map(|key| table.value(key).is_some());
    let is_address = table.value("is").is_some();
    let address = is_address
        .then(|| address_test(&mut table, regex.as_ref()))
        .flatten();
    let test = if is_json && !is_address {
        json_test(&mut table)
    } else {
        // Mark these keys as known, so that they are not reported as unknown. They only have an
        // effect with `pointer`.
        for key in COMPARISONS {
            table.value(key);
        }
        None
    };
    if given.iter().filter(|&&given| given).count() != 1 {
        let reason = format!(
            "{}: expected exactly one condition; write body = \"…\", hex = \"…\", regex = \"…\", \
             or pointer = \"/…\" with equals",
            table.name()
        );
        table.report(table.span(), reason);
    }
    let unless = table.table("unless", "unless");
    table.report_unknown_keys();
    let bytes = body.map(String::into_bytes).or(hex);
    let text = bytes.map(|bytes| Condition::Contains(Pattern::Bytes(bytes)));
    let regex = regex.map(|regex| Condition::Contains(Pattern::Regex(regex)));
    let address = address.map(Condition::Address);
    let condition = address.or(text).or(regex).or(test.map(Condition::Json));
    let Some(unless) = unless else {
        return condition;
    };
    let unless = Box::new(read_condition(unless)?);
    let condition = Box::new(condition?);
    Some(Condition::Unless { condition, unless })
}

/// Reads `is`, with `pointer` or with the `regex` that has already been read.
fn address_test(table: &mut Fields<'_>, regex: Option<&Regex>) -> Option<AddressTest> {
    table.report_unsupported_keys(&COMPARISONS, "not allowed together with is; remove one");
    let pointer = table.read("pointer", parse_pointer);
    let has_pointer = table.value("pointer").is_some();
    let regex = regex.filter(|regex| regex.captures_len() == 2);
    if !has_pointer && regex.is_none() {
        let reason = "nothing selects the address; add pointer = \"/…\", or a regex with one group";
        table.report_unsupported_keys(&["is"], reason);
        return None;
    }
    let is = table.read("is", value::word)?;
    let place = pointer.map(Extractor::Pointer);
    let place = place.or(regex.cloned().map(Extractor::Regex))?;
    Some(AddressTest { place, is })
}

fn json_test(table: &mut Fields<'_>) -> Option<JsonTest> {
    let pointer = table.read("pointer", parse_pointer);
    let equals = table.read("equals", parse_expected_values);
    let not_equals = table.read("not_equals", parse_expected_values);
    let same_as = table.read("same_as", parse_pointer);
    let differs_from = table.read("differs_from", parse_pointer);
    let given = COMPARISONS.map(|key| table.value(key).is_some());
    let given = given.iter().filter(|&&given| given).count();
    if table.value("pointer").is_some() && given != 1 {
        let reason = format!(
            "{}: expected exactly one test for the pointer; write equals = \"…\", same_as = \
             \"/…\" or differs_from = \"/…\"",
            table.name()
        );
        table.report(table.span(), reason);
    }
    let equals = equals.map(Expected::OneOf);
    let not_equals = not_equals.map(Expected::NoneOf);
    let same_as = same_as.map(Expected::SameAs);
    let differs_from = differs_from.map(Expected::DiffersFrom);
    Some(JsonTest {
        pointer: pointer?,
        expected: equals.or(not_equals).or(same_as).or(differs_from)?,
    })
}

/// Reads where to find a value: `key = "/pointer"`, `key = { regex = "…(…)…" }` or
/// `key = { hex = "…" }`.
pub(super) fn read_extractor(fields: &mut Fields<'_>, key: &'static str) -> Option<Extractor> {
    let value = fields.value(key)?;
    if !value.get_ref().is_table() {
        return fields.read(key, parse_pointer).map(Extractor::Pointer);
    }
    let mut table = fields.subtable(value, key)?;
    if table.value("hex").is_some() {
        let hex = table.read("hex", value::hex);
        table.report_unknown_keys();
        return hex.map(|hex| Extractor::NumberAfter { hex });
    }
    let regex = table.read_required("regex", "regex = \"…(…)\"", |value| {
        let regex = parse_regex(value)?;
        match regex.captures_len() {
            2 => Ok(regex),
            _ => Err("expected exactly one group for the value; write one group (…)".to_owned()),
        }
    });
    table.report_unknown_keys();
    regex.map(|regex| Extractor::Regex(regex.into_inner()))
}

fn parse_nonempty_text(value: &DeValue<'_>) -> Result<String, String> {
    match value::text(value)? {
        "" => Err("the text is empty; write the text that the response must contain".to_owned()),
        text => Ok(text.to_owned()),
    }
}

/// Parses a regular expression that matches bytes.
pub(super) fn parse_regex(value: &DeValue<'_>) -> Result<Regex, String> {
    let text = parse_nonempty_text(value)?;
    Regex::new(&text).map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => {
            "the regular expression is too large; use fewer repetitions".to_owned()
        }
        error => {
            let text = error.to_string();
            let last = text.lines().last().unwrap_or_default();
            let reason = last.trim_start_matches("error: ");
            format!(
                "\"{}\" is not a valid regular expression: {reason}",
                value_text(value)
            )
        }
    })
}

fn value_text<'a>(value: &'a DeValue<'_>) -> &'a str {
    value::text(value).unwrap_or_default()
}

/// Parses a JSON pointer.
fn parse_pointer(value: &DeValue<'_>) -> Result<String, String> {
    check_json_pointer(value::text(value)?)
}

/// Returns a string, an integer, a boolean, or an array of them, as texts.
fn parse_expected_values(value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let text = |value: &DeValue<'_>| match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(number.as_str().to_owned()),
        DeValue::Boolean(truth) => Ok(truth.to_string()),
        other => Err(format!(
            "expected a string, an integer or a boolean, found {}",
            type_name(other)
        )),
    };
    match value {
        DeValue::Array(array) if array.is_empty() => {
            Err("the list is empty; write the expected values".to_owned())
        }
        DeValue::Array(array) => array
            .iter()
            .map(|element| text(element.get_ref()))
            .collect(),
        single_value => Ok(vec![text(single_value)?]),
    }
}
