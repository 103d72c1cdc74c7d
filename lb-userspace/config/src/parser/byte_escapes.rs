//! Reports escapes such as `"\xdd"`. In TOML, this is the character Ý, which has two bytes, and
//! not the byte 0xdd.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::problem::Problems;

/// Reports all strings in `table` that have an escape `\xHH` above 0x7f.
pub(crate) fn report_byte_escapes(table: &DeTable<'_>, text: &str, problems: &Problems) {
    for value in table.values() {
        report_value(value, text, problems);
    }
}

fn report_value(value: &Spanned<DeValue<'_>>, text: &str, problems: &Problems) {
    match value.get_ref() {
        DeValue::Table(table) => report_byte_escapes(table, text, problems),
        DeValue::Array(array) => array
            .iter()
            .for_each(|value| report_value(value, text, problems)),
        // A string with such an escape always has a non-ASCII character.
        DeValue::String(string) if !string.is_ascii() => {
            let literal = text.get(value.span()).unwrap_or_default();
            if let Some(escape) = find_byte_escape(literal) {
                let (escape_text, byte) = (
                    &literal[escape.clone()],
                    &literal[escape.end - 2..escape.end],
                );
                let start = value.span().start + escape.start;
                let reason = format!(
                    "{escape_text} is a character with two bytes; for a single byte, write the whole value \
                     as {{ hex = \"… {byte} …\" }}"
                );
                problems.report(&(start..start), reason);
            }
        }
        _ => {}
    }
}

/// Returns the position of the first `\xHH` above 0x7f in a string literal.
fn find_byte_escape(literal: &str) -> Option<Range<usize>> {
    if literal.starts_with('\'') {
        return None;
    }
    let mut rest = literal;
    while let Some((before, after)) = rest.split_once('\\') {
        let at = literal.len() - rest.len() + before.len();
        let is_high_digit = |byte: &u8| matches!(byte, b'8' | b'9' | b'a'..=b'f' | b'A'..=b'F');
        if after.starts_with('x') && after.as_bytes().get(1).is_some_and(is_high_digit) {
            return Some(at..at + 4);
        }
        // Skip the escaped character, which may be a backslash.
        let escaped_length = after.chars().next().map_or(0, char::len_utf8);
        rest = &after[escaped_length..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_escapes_of_non_ascii_bytes_are_reported() {
        let table = [
            (r#""\xdd\x07""#, Some(1..5)),
            (r#""é\x0d\xFF""#, Some(7..11)),
            (r#""\x7f""#, None),
            (r#""\\xdd é""#, None),
            (r"'\xdd'", None),
            (r#""\u00dd""#, None),
        ];
        for (written, expected) in table {
            assert_eq!(find_byte_escape(written), expected, "{written}");
        }
    }
}
