//! Parses the term of a server. If several servers report the leader role, the one with the highest
//! term is the current leader.

/// Parses a term. It can be decimal, also as in `7.0` or `1.2e+06`, hexadecimal with the prefix `0x`,
/// or a word with a decimal number at the end, such as `epoch-12`. Returns `None` for anything else.
///
/// Hexadecimal numbers without a prefix are not accepted, because `10` could be the term after `9`
/// or after `f`. A wrong guess would demote the newest leader.
pub fn parse(text: &str) -> Option<u64> {
    let text = text.trim();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    if let Some(digits) = text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        return u64::from_str_radix(digits, 16).ok();
    }
    // Without these characters, `1e6` could be hexadecimal.
    if let Ok(number) = text.parse::<f64>()
        && text.contains(['.', '+'])
    {
        let is_integer = number.fract() == 0.0 && (0.0..u64::MAX as f64).contains(&number);
        return is_integer.then_some(number as u64);
    }
    let prefix = text.trim_end_matches(|character: char| character.is_ascii_digit());
    let is_word = prefix.contains(char::is_alphabetic)
        && !prefix.contains(char::is_numeric)
        && !prefix
            .chars()
            .all(|character| character.is_ascii_hexdigit());
    let number = text.strip_prefix(prefix).filter(|_| is_word);
    number?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_parsed_in_every_notation() {
        let table = [
            ("7", Some(7)),
            (" 010\r", Some(10)),
            ("18446744073709551615", Some(u64::MAX)),
            ("0x9", Some(9)),
            ("0xa", Some(10)),
            ("0xA00000000", Some(0xa_0000_0000)),
            ("epoch-12", Some(12)),
            ("v12", Some(12)),
            ("Term 12", Some(12)),
            ("7.0", Some(7)),
            ("1.200001e+06", Some(1_200_001)),
            ("1e+06", Some(1_000_000)),
            ("1.2E7", Some(12_000_000)),
            ("1e6", None),
            ("1e+30", None),
            ("-1.0", None),
            ("a", None),
            ("1f", None),
            ("a12", None),
            ("-1", None),
            ("1.5", None),
            ("v1.5", None),
            ("12 of 13", None),
            ("0x", None),
            ("0xg1", None),
            ("18446744073709551616", None),
            ("none", None),
        ];
        for (text, term) in table {
            assert_eq!(parse(text), term, "{text}");
        }
    }
}
