//! Text from other programs and from files, for output on a terminal.

/// Returns true for characters that can control a terminal, break a line, change the direction of
/// text, or are invisible.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Replaces control characters and changes of the text direction, for example in answers of
/// servers. They could control the terminal or hide text.
pub fn printable(text: &str) -> String {
    text.replace(is_unprintable, "?")
}

/// Like [`printable`], but keeps the line feeds.
pub fn printable_lines(text: &str) -> String {
    text.replace(|found| found != '\n' && is_unprintable(found), "?")
}

/// Returns the first `length` characters of `text`, and `…` if there are more.
pub fn shorten(text: impl IntoIterator<Item = char>, length: usize) -> String {
    let mut characters = text.into_iter();
    let mut start: String = characters.by_ref().take(length).collect();
    start.extend(characters.next().map(|_| '…'));
    start
}

/// Parses bytes with two hexadecimal digits each, with or without spaces.
pub fn parse_hex(text: &str) -> Result<Vec<u8>, String> {
    let digits = text.chars().filter(|found| !found.is_ascii_whitespace());
    let digits = digits.map(|found| {
        let digit = found.to_digit(16).map(|digit| digit as u8);
        digit.ok_or_else(|| {
            format!("{found:?} is not a hexadecimal digit; write for example \"0d 0a\"")
        })
    });
    let digits = digits.collect::<Result<Vec<u8>, String>>()?;
    let (pairs, rest) = digits.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        let count = digits.len();
        return Err(format!(
            "expected two hexadecimal digits for each byte, found {count} digits; write for \
             example \"0d 0a\""
        ));
    }
    Ok(pairs.iter().map(|[high, low]| high << 4 | low).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("ä\u{1b}[2J\r\n\u{9b}1m"), "ä?[2J???1m");
        assert_eq!(printable("\u{202e}txt.exe"), "?txt.exe");
        assert_eq!(printable("\u{61c}\u{2028}\u{2067}"), "???");
        assert_eq!(printable_lines("a\r\n\u{202e}"), "a?\n?");
    }
}
