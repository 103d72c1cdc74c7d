//! Durations in HAProxy's format.

use std::time::Duration;

/// Parses a duration. Without a unit, it is in milliseconds.
pub(super) fn parse_time(word: &str) -> Option<Duration> {
    let end = word.find(|character: char| !character.is_ascii_digit());
    let (number, unit) = word.split_at(end.unwrap_or(word.len()));
    let number: u64 = number.parse().ok()?;
    let micros = match unit {
        "us" => 1,
        "" | "ms" => 1_000,
        "s" => 1_000_000,
        "m" => 60_000_000,
        "h" => 3_600_000_000,
        "d" => 86_400_000_000,
        _ => return None,
    };
    Some(Duration::from_micros(number.checked_mul(micros)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_without_a_unit_are_milliseconds() {
        let table = [
            ("3000", Some(3000)),
            ("5s", Some(5000)),
            ("1h", Some(3_600_000)),
            ("1H", None),
            ("1x", None),
            ("", None),
        ];
        for (word, expected) in table {
            assert_eq!(
                parse_time(word),
                expected.map(Duration::from_millis),
                "{word}"
            );
        }
    }
}
