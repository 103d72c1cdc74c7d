//! The results of a benchmark: rows of numbers, which are printed as a table and written as JSON.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use comfy_table::{CellAlignment, Table, presets};
use serde::{Deserialize, Serialize};

use super::turns::Ratio;

/// A measured value with its range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Name of the benchmark, for example `micro`.
    pub bench: String,
    /// What was measured.
    pub name: String,
    /// The path of the packets, for example the hook.
    pub path: String,
    /// Unit of `median`, `min` and `max`.
    pub unit: String,
    /// Median of all runs.
    pub median: f64,
    /// Minimum of all runs.
    pub min: f64,
    /// Maximum of all runs.
    pub max: f64,
    /// Number of runs.
    pub runs: usize,
    /// The row that `ratio` refers to, in the same benchmark.
    pub ratio_to: Option<String>,
    /// `median` divided by the median of that row, or [`Ratio::value`] for rows that took turns.
    pub ratio: Option<f64>,
    /// 95 % confidence interval of `ratio`, for rows that took turns.
    #[serde(default)]
    pub ratio_interval: Option<[f64; 2]>,
}

impl Row {
    /// Creates a row from these samples. Without samples, all values are NaN.
    pub fn new(bench: &str, name: &str, path: &str, unit: &str, samples: &[f64]) -> Self {
        let mut samples = samples.to_vec();
        samples.sort_unstable_by(f64::total_cmp);
        let at = |index: usize| samples.get(index).copied().unwrap_or(f64::NAN);
        Self {
            bench: bench.to_owned(),
            name: name.to_owned(),
            path: path.to_owned(),
            unit: unit.to_owned(),
            median: at(samples.len() / 2),
            min: at(0),
            max: at(samples.len().saturating_sub(1)),
            runs: samples.len(),
            ratio_to: None,
            ratio: None,
            ratio_interval: None,
        }
    }

    /// Adds the ratio to `other`. `other_name` is the name of that row.
    #[must_use]
    pub fn compare_with(mut self, other: &Self, other_name: &str) -> Self {
        self.ratio_to = Some(other_name.to_owned());
        self.ratio = (other.median > 0.0).then_some(self.median / other.median);
        self
    }

    /// Adds the ratio of this row's `values` to those of the row `other_name` in the same rounds.
    #[must_use]
    pub fn compare_in_turns(mut self, values: &[f64], other: &[f64], other_name: &str) -> Self {
        let ratio = Ratio::of(values, other);
        self.ratio_to = Some(other_name.to_owned());
        self.ratio = ratio.map(|ratio| ratio.value);
        self.ratio_interval = ratio.and_then(|ratio| ratio.interval);
        self
    }

    /// Returns the ratio with its interval, or an empty text.
    pub fn format_ratio(&self) -> String {
        match (self.ratio, self.ratio_interval) {
            (Some(ratio), Some([low, high])) => format!("{ratio:.3} ({low:.3} to {high:.3})"),
            (Some(ratio), None) => format!("{ratio:.2}"),
            (None, _) => String::new(),
        }
    }
}

/// Prints the rows as a table without borders.
pub fn print(rows: &[Row]) {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header([
        "NAME", "PATH", "UNIT", "MEDIAN", "MIN", "MAX", "RUNS", "RATIO", "TO",
    ]);
    for row in rows {
        table.add_row([
            row.name.clone(),
            row.path.clone(),
            row.unit.clone(),
            format_number(row.median),
            format_number(row.min),
            format_number(row.max),
            row.runs.to_string(),
            row.format_ratio(),
            row.ratio_to.clone().unwrap_or_default(),
        ]);
    }
    for column in 3..=7 {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    println!("{}", table.trim_fmt());
}

/// Formats a number with at least three digits.
pub fn format_number(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Writes the rows to `BENCH.json` in `directory`, which is created if necessary.
pub fn write(directory: &Path, bench: &str, rows: &[Row]) -> Result<PathBuf> {
    fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let path = directory.join(format!("{bench}.json"));
    let mut text = serde_json::to_string_pretty(rows)?;
    text.push('\n');
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Reads a file from [`write()`] and checks its content.
///
/// # Errors
/// A field is missing, or the values of a row are not in order.
pub fn read(path: &Path) -> Result<Vec<Row>> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let rows: Vec<Row> = serde_json::from_slice(&text)
        .with_context(|| format!("{} is not a benchmark result", path.display()))?;
    for row in &rows {
        ensure!(
            row.runs > 0 && row.min <= row.median && row.median <= row.max,
            "min, median and max are not in order: {row:?}"
        );
        ensure!(row.ratio_to.is_some() || row.ratio.is_none(), "{row:?}");
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_median_minimum_and_maximum() {
        let row = Row::new("micro", "a", "xdp", "ns", &[3.0, 1.0, 2.0]);
        assert_eq!((row.min, row.median, row.max, row.runs), (1.0, 2.0, 3.0, 3));
        let twice = Row::new("micro", "b", "xdp", "ns", &[4.0]).compare_with(&row, "a");
        assert_eq!(twice.ratio, Some(2.0));
        assert_eq!(twice.ratio_to.as_deref(), Some("a"));
    }

    #[test]
    fn there_is_no_ratio_to_zero() {
        let zero_row = Row::new("micro", "a", "xdp", "ns", &[0.0]);
        let row = Row::new("micro", "b", "xdp", "ns", &[1.0]).compare_with(&zero_row, "a");
        assert_eq!(row.ratio, None);
    }

    #[test]
    fn numbers_have_at_least_three_digits() {
        let texts = [0.123, 1.234, 12.34, 123.4, 123_456.7].map(format_number);
        assert_eq!(texts, ["0.12", "1.23", "12.3", "123", "123457"]);
    }
}
