//! Creates result rows with the names `SCENARIO: WHAT`.

use super::{Results, Way};
use crate::report::Row;

/// The rows of one scenario.
#[derive(Debug)]
pub struct Table {
    bench: &'static str,
    /// The start of each name.
    prefix: String,
    pub rows: Vec<Row>,
}

impl Table {
    /// Creates an empty table. If `scenario` is empty, the names are only `WHAT`.
    pub fn new(bench: &'static str, scenario: &str) -> Self {
        let separator = if scenario.is_empty() { "" } else { ": " };
        Self {
            bench,
            prefix: format!("{scenario}{separator}"),
            rows: Vec::new(),
        }
    }

    /// Adds a row with these samples.
    pub fn add(&mut self, what: &str, path: &str, unit: &str, samples: &[f64]) {
        let name = format!("{}{what}", self.prefix);
        let row = Row::new(self.bench, &name, path, unit, samples);
        self.rows.push(row);
    }

    /// Adds a row with one value for all rounds.
    pub fn add_total(&mut self, what: &str, way: Way, unit: &str, total: u64) {
        self.add(what, way.name(), unit, &[total as f64]);
    }

    /// Adds a row for each way that has a value in at least one round.
    pub fn add_rounds<T, V: Into<Option<f64>>>(
        &mut self,
        what: &str,
        unit: &str,
        results: &Results<T>,
        value_of: impl Fn(&T) -> V,
    ) {
        for (way, results) in results {
            let samples = Vec::from_iter(results.iter().filter_map(|it| value_of(it).into()));
            if !samples.is_empty() {
                self.add(what, way.name(), unit, &samples);
            }
        }
    }

    /// Gives the rows of `ways` their ratio to the row of `baseline` with the same name, if it exists.
    pub fn compare(&mut self, ways: &[Way], baseline: Way) {
        let baselines = self.rows.iter().filter(|row| row.path == baseline.name());
        for baseline in Vec::from_iter(baselines.cloned()) {
            for row in &mut self.rows {
                if row.name == baseline.name && ways.iter().any(|way| way.name() == row.path) {
                    *row = row.clone().compare_with(&baseline, &baseline.path);
                }
            }
        }
    }
}
