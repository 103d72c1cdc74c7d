//! Writes the rows that were measured in turns as Markdown tables, for the manual.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::report::{Row, format_number};

/// Writes `BENCH.md` in `directory`, unless no row has an interval.
pub fn write(
    directory: &Path,
    bench: &str,
    machine: &str,
    rows: &[Row],
) -> Result<Option<PathBuf>> {
    let tables = match bench {
        "e2e" | super::e2e::http::NAME | super::e2e::grpc::NAME => {
            let (times, rates): (Vec<_>, Vec<_>) =
                rows.iter().cloned().partition(|row| row.unit == "us");
            vec![table(&rates, true), table(&times, true)]
        }
        "databases" => vec![table(rows, true)],
        _ => vec![table(rows, false)],
    };
    let tables: Vec<String> = tables.into_iter().flatten().collect();
    if tables.is_empty() {
        return Ok(None);
    }
    let path = directory.join(format!("{bench}.md"));
    fs::write(&path, format!("{machine}:\n\n{}", tables.join("\n")))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Some(path))
}

/// Returns a table with a line for each path or for each name. With a line for each path, only
/// the reference has its values, and the other paths have only their ratios.
fn table(rows: &[Row], has_line_per_path: bool) -> Option<String> {
    let has_interval = |name: &str| {
        let mut rows = rows.iter();
        rows.any(|row| row.name == name && row.ratio_interval.is_some())
    };
    let (mut lines, mut columns, mut cells) = (Vec::new(), Vec::new(), Vec::new());
    for row in rows.iter().filter(|row| has_interval(&row.name)) {
        let (line, column) = match has_line_per_path {
            true => (row.path.as_str(), row.name.as_str()),
            false => (row.name.as_str(), row.path.as_str()),
        };
        for (titles, title) in [(&mut lines, line), (&mut columns, column)] {
            if !titles.contains(&title) {
                titles.push(title);
            }
        }
        let value = format!("{} {}", format_number(row.median), row.unit).replace(" 1/", "/");
        let text = match (format_ratio(row), has_line_per_path) {
            (Some(ratio), true) => ratio,
            (Some(ratio), false) => format!("{value} ({ratio})"),
            (None, _) => value,
        };
        cells.push(((line, column), text));
    }
    let mut text = format!("| | {} |\n", columns.join(" | "));
    text += &format!("|{}\n", "---|".repeat(columns.len() + 1));
    for &line in &lines {
        let cell = |&column: &&str| {
            let cell = cells.iter().find(|(place, _)| *place == (line, column));
            cell.map_or("", |(_, text)| text.as_str())
        };
        let cells: Vec<&str> = columns.iter().map(cell).collect();
        text += &format!("| {line} | {} |\n", cells.join(" | "));
    }
    (!lines.is_empty()).then_some(text)
}

/// Returns the ratio with the distance to the farther end of its interval.
fn format_ratio(row: &Row) -> Option<String> {
    let (ratio, [low, high]) = (row.ratio?, row.ratio_interval?);
    Some(format!(
        "{ratio:.3} ±{:.3}",
        (ratio - low).max(high - ratio)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_the_reference_and_the_ratios_with_intervals() {
        let row = |name, path, values: &[f64]| Row::new("e2e", name, path, "1/s", values);
        let (fast, slow) = ([200.0; 20], [100.0; 20]);
        let rows = [
            row("rate", "base", &fast),
            Row {
                ratio_interval: Some([0.49, 0.53]),
                ..row("rate", "lb", &slow).compare_in_turns(&slow, &fast, "base")
            },
            row("errors", "lb", &[0.0]),
        ];
        assert_eq!(
            table(&rows, true).unwrap(),
            "| | rate |\n|---|---|\n| base | 200/s |\n| lb | 0.500 ±0.030 |\n"
        );
        assert_eq!(
            table(&rows, false).unwrap(),
            "| | base | lb |\n|---|---|---|\n| rate | 200/s | 100/s (0.500 ±0.030) |\n"
        );
        assert_eq!(table(&rows[2..], true), None);
    }
}
