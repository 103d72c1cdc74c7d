//! Sizes of memory as text, such as `512MiB`.

/// The units with their bytes, the largest first.
const UNITS: [(&str, usize); 2] = [("GiB", 1 << 30), ("MiB", 1 << 20)];

/// Returns the bytes of a whole number with a unit. A size that overflows becomes `usize::MAX`.
pub(crate) fn parse_size(text: &str) -> Option<usize> {
    UNITS.iter().find_map(|&(name, unit)| {
        let count: usize = text.strip_suffix(name)?.trim_end().parse().ok()?;
        Some(count.saturating_mul(unit))
    })
}

/// Formats a size from [`parse_size`] with the largest unit that divides it.
pub(crate) fn format_size(bytes: usize) -> String {
    let [large, small] = UNITS;
    let (name, unit) = match bytes.is_multiple_of(large.1) {
        true => large,
        false => small,
    };
    format!("{}{name}", bytes / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_printed_with_its_largest_unit() {
        for (text, bytes, printed) in [
            ("16 MiB", 16 << 20, "16MiB"),
            ("1536MiB", 3 << 29, "1536MiB"),
            ("2048MiB", 2 << 30, "2GiB"),
            ("2GiB", 2 << 30, "2GiB"),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
            assert_eq!(format_size(bytes), printed);
        }
    }
}
