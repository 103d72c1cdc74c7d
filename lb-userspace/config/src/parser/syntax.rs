//! Reports syntax errors of the TOML parser.
//!
//! The parser continues after an error and often finds errors that follow from the first one, for
//! example in the whole rest of the file after a missing bracket. Only the first errors are
//! reported in detail.

use std::collections::BTreeSet;
use std::ops::Range;

use toml::de::Error;

use super::problem::{LineStarts, Problems};

/// Maximum number of lines for which errors are reported. Missing brackets do not count.
const LINES_MAX: usize = 3;

/// Maximum number of missing brackets, and of duplicate keys, that are reported. Each report may
/// search the whole file.
const REPEATS_MAX: usize = 100;

/// Reports `errors`, which are in the order of `text`.
pub(crate) fn report_syntax_errors(errors: &[Error], text: &str, problems: &Problems) {
    let (duplicates, syntax_errors): (Vec<&Error>, Vec<&Error>) = errors
        .iter()
        .partition(|error| error.message() == "duplicate key");
    // After a missing bracket, keys may seem to be duplicates.
    let reliable_length = syntax_errors
        .first()
        .map_or(text.len(), |error| span(error).start);
    report_duplicate_keys(
        duplicates
            .into_iter()
            .filter(|error| span(error).start < reliable_length),
        text,
        problems,
    );
    report_invalid_lines(&syntax_errors, text, problems);
}

fn report_invalid_lines(syntax_errors: &[&Error], text: &str, problems: &Problems) {
    let line_starts = LineStarts::new(text);
    let mut lines = BTreeSet::new();
    let mut omitted = Vec::new();
    let mut brackets = 0;
    for error in syntax_errors {
        let is_first_in_line = lines.insert(line_starts.line(span(error).start));
        let is_bracket = brackets < REPEATS_MAX && error.message().contains("unclosed");
        brackets += usize::from(is_bracket);
        if (is_first_in_line && lines.len() <= LINES_MAX) || is_bracket {
            let explanation = explain_character(text, span(error));
            let reason = explanation.unwrap_or_else(|| error.message().to_owned());
            problems.report(&span(error), format!("syntax error: {reason}"));
        } else if is_first_in_line {
            omitted.push(error);
        }
    }
    if let Some(first) = omitted.first() {
        let count = omitted.len();
        let message = format!(
            "syntax errors in {count} more lines from here on; they may follow from the errors \
             above"
        );
        problems.report(&span(first), message);
    }
}

/// Explains a typographic quote, an invisible character or the syntax of another format at the
/// position of an error. Text that is copied from word processors and web pages often has them.
fn explain_character(text: &str, span: Range<usize>) -> Option<String> {
    let rest = text.get(span.start..)?;
    let line_start = text[..span.start].rfind('\n').map_or(0, |end| end + 1);
    if text[line_start..].trim_start().starts_with("```") {
        return Some("``` is Markdown; remove this line".to_owned());
    }
    if rest.starts_with("//") {
        return Some("a comment begins with #".to_owned());
    }
    if rest.starts_with(';') {
        return Some("TOML does not use semicolons; remove the \";\"".to_owned());
    }
    let error_text = rest.get(..span.len()).filter(|text| !text.is_empty());
    let mut found = error_text.unwrap_or(rest).chars();
    let found = found.find(|found| !found.is_ascii())?;
    let code = u32::from(found);
    match found {
        '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => Some(format!(
            "{found} (U+{code:04X}) is a typographic quote; write \" instead"
        )),
        _ if found.is_whitespace()
            || matches!(
                found,
                '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}'
            ) =>
        {
            Some(format!(
                "an invisible character, U+{code:04X}; replace it by a space"
            ))
        }
        _ => None,
    }
}

/// Reports duplicate keys and tables. For a duplicate table, the parser also returns an error for
/// each of its keys, which is omitted.
fn report_duplicate_keys<'a>(
    duplicates: impl Iterator<Item = &'a Error>,
    text: &str,
    problems: &Problems,
) {
    let mut duplicate_table: Range<usize> = 0..0;
    let mut reported = 0;
    for error in duplicates {
        let at = span(error);
        if reported == REPEATS_MAX {
            return;
        }
        if duplicate_table.contains(&at.start) {
            continue;
        }
        let found = text.get(at.clone()).unwrap_or_default();
        let text_before = text.get(..at.start).unwrap_or_default();
        if text_before
            .lines()
            .next_back()
            .is_some_and(|line| line.trim_start().starts_with('['))
        {
            let length = text[at.end..].find("\n[").unwrap_or(text.len() - at.end);
            duplicate_table = at.start..at.end + length;
        }
        problems.report(&at, format!("\"{found}\" is defined twice; remove one"));
        reported += 1;
    }
}

fn span(error: &Error) -> Range<usize> {
    error.span().unwrap_or(0..0)
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn problems(text: &str) -> Vec<String> {
        let problems = Config::parse(text).unwrap_err();
        let line = |problem: &crate::Problem| format!("{}: {}", problem.line, problem.message);
        problems.iter().map(line).collect()
    }

    const SERVERS: &str = "[pool.a]\nserver = [\n  { name = \"n1\", address = \"10.0.0.1:80\" },\n";
    const SERVICES: &str = "[service.w]\nlisten = \"10.0.0.9:80\"\npool = \"a\"\nroute = \"leader\"\n\
         [service.r]\nlisten = \"10.0.0.9:81\"\npool = \"a\"\nroute = \"replicas\"\n";

    #[test]
    fn errors_after_a_missing_bracket_are_summarized() {
        let messages = problems(&format!("{SERVERS}{SERVICES}"));
        assert!(messages.len() <= super::LINES_MAX + 2, "{messages:#?}");
        assert!(messages[0].contains("syntax error"), "{messages:#?}");
        let last = messages.last().unwrap();
        assert!(last.contains("unclosed array"), "{messages:#?}");
    }

    #[test]
    fn keys_after_a_missing_brace_are_not_duplicates() {
        let text = format!("{SERVERS}  {{ name = \"n2\",\n]\n{SERVICES}");
        let messages = problems(&text);
        assert!(
            !messages.iter().any(|message| message.contains("twice")),
            "{messages:#?}"
        );
    }

    #[test]
    fn a_file_that_is_not_toml_gives_few_problems() {
        let messages = problems(&"These are words.\n".repeat(100));
        assert_eq!(messages.len(), super::LINES_MAX + 1, "{messages:#?}");
        assert!(
            messages[super::LINES_MAX].contains("in 97 more lines"),
            "{messages:#?}"
        );
    }

    #[test]
    fn a_duplicate_table_is_one_problem() {
        let messages = problems(&format!("{SERVERS}]\n{SERVICES}{SERVICES}"));
        assert_eq!(messages.len(), 2, "{messages:#?}");
        assert!(
            messages.iter().all(|message| message.contains("twice")),
            "{messages:#?}"
        );
    }
}
