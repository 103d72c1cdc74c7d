//! Text from other programs, for output on a terminal.

/// Replaces control characters and changes of the text direction, for example in answers of
/// servers. They could control the terminal or hide text.
pub fn printable(text: &str) -> String {
    let is_control = |character: char| {
        character.is_control()
            || matches!(character, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    text.replace(is_control, "?")
}

/// Returns `number` with `noun` in singular or plural: `1 pool`, `2 pools`.
pub fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn control_characters_are_replaced() {
        assert_eq!(printable("ä\u{1b}[2J\r\n\u{9b}1m"), "ä?[2J???1m");
        assert_eq!(printable("\u{202e}txt.exe"), "?txt.exe");
    }
}
