//! Finds mistyped values, with the lists in `values.toml`. The readers skip such a value, and rely
//! on the warning from here.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use serde::Deserialize;

use super::address::parse_ports;
use super::line::Line;
use super::model::Notes;

/// The contents of `values.toml`.
pub(super) static VALUES: LazyLock<Values> =
    LazyLock::new(|| toml::from_str(include_str!("../values.toml")).expect("values.toml is valid"));

/// A program's parser for durations.
pub(super) type ParseTime = fn(&str) -> Option<Duration>;

/// A table for each place in which directives or options can appear.
#[derive(Debug, Deserialize)]
pub(super) struct Values {
    pub(super) haproxy_sections: Arguments,
    pub(super) haproxy_server: Arguments,
    pub(super) haproxy_bind: Arguments,
    pub(super) haproxy_other: Arguments,
    pub(super) nginx: Arguments,
    pub(super) nginx_options: Arguments,
    pub(super) keepalived: Arguments,
}

/// The arguments of each directive or option.
#[derive(Debug, Deserialize)]
pub(super) struct Arguments(BTreeMap<String, String>);

impl Arguments {
    /// Returns whether an option has a value, or `None` if the option is unknown.
    pub(super) fn has_value(&self, option: &str) -> Option<bool> {
        self.0.get(option).map(|arguments| !arguments.is_empty())
    }

    /// Warns if the arguments of a directive are not valid.
    pub(super) fn check_line(&self, line: &Line, time: ParseTime, notes: &mut Notes) {
        let first = line.lowercase_word(0);
        let both = format!("{first} {}", line.lowercase_word(1));
        let mut keys = [(both, 2), (first, 1)].into_iter();
        let found = keys.find_map(|(key, count)| Some((self.0.get(&key)?, count)));
        if let Some((arguments, count)) = found
            && let Err(fix) = check(arguments, line.words_from(count), time)
        {
            line.warn(invalid_value(&fix), notes);
        }
    }

    /// Warns if the value of an option in `line` is not valid. Returns false in this case.
    pub(super) fn check_option(
        &self,
        line: &Line,
        (option, value): (&str, &str),
        time: ParseTime,
        notes: &mut Notes,
    ) -> bool {
        let words = Vec::from_iter((!value.is_empty()).then(|| value.to_owned()));
        let result = self.0.get(option).map(|list| check(list, &words, time));
        let Some(Err(fix)) = result else {
            return true;
        };
        let directive = format!("{option} of `{}`", line.summary());
        notes.warn(line.number, directive, invalid_value(&fix));
        false
    }
}

/// Returns the remark for a mistyped value. It does not quote the value, which may be a secret.
pub(super) fn invalid_value(fix: &str) -> String {
    format!("the value is not valid: {fix}, and import again")
}

/// Returns the keyword that `word` is probably a typo of.
pub(super) fn find_mistyped<'a>(word: &str, keywords: &[&'a str]) -> Option<&'a str> {
    let is_similar = |keyword: &&str| {
        word.len().abs_diff(keyword.len()) <= 1 && strsim::osa_distance(word, keyword) == 1
    };
    keywords.iter().copied().find(is_similar)
}

/// Returns the fix if `words` do not match a list of arguments.
fn check(arguments: &str, words: &[String], time: ParseTime) -> Result<(), String> {
    let mut words = words.iter();
    for argument in arguments.split_whitespace() {
        if argument == "..." {
            return Ok(());
        }
        let choices = argument.trim_end_matches(['?', '+']);
        let count = if argument.ends_with('+') {
            usize::MAX
        } else {
            1
        };
        let given: Vec<&String> = words.by_ref().take(count).collect();
        let is_valid = |word: &&String| {
            let mut choices = choices.split('|');
            choices.any(|choice| matches(choice, word, time))
        };
        if !given.iter().all(is_valid) || (given.is_empty() && !argument.ends_with('?')) {
            let choices: Vec<String> = choices.split('|').map(describe).collect();
            return Err(match choices.len() {
                ..=3 => format!("write {}", choices.join(" or ")),
                _ => format!("write one of {}", choices.join(", ")),
            });
        }
    }
    match words.next() {
        Some(_) => Err("remove the extra words".to_owned()),
        None => Ok(()),
    }
}

fn matches(choice: &str, word: &str, time: ParseTime) -> bool {
    let number = word.parse::<u32>().ok();
    match choice {
        "ANY" => true,
        "NUMBER" => number.is_some(),
        "POSITIVE" => matches!(number, Some(1..)),
        "PORT" => matches!(number, Some(1..=65535)),
        "WEIGHT" => matches!(number, Some(0..=256)),
        "STATUSES" => are_statuses(word),
        "TIME" | "SECONDS" => time(word).is_some(),
        _ => choice.eq_ignore_ascii_case(word),
    }
}

/// Returns true for an HTTP status such as `200`, or a range such as `200-299`.
pub(super) fn are_statuses(word: &str) -> bool {
    parse_ports(word).is_some_and(|range| *range.start() >= 100 && *range.end() <= 999)
}

fn describe(choice: &str) -> String {
    let description = match choice {
        "ANY" => "a value",
        "NUMBER" => "a whole number",
        "POSITIVE" => "a whole number above 0",
        "PORT" => "a port",
        "WEIGHT" => "a number from 0 to 256",
        "STATUSES" => "a status such as `200`",
        "TIME" => "a duration such as `30s`",
        "SECONDS" => "a number of seconds",
        word => return format!("`{word}`"),
    };
    description.to_owned()
}
