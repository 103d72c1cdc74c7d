//! The loops over the scenarios and over their rounds. Ctrl-C ends both.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use lb_lab::wait::interrupted;

use super::Way;
use crate::report::Row;

/// The results of each way, in the order of the rounds.
pub type Results<T> = BTreeMap<Way, Vec<T>>;

/// Measures the selected scenarios, or all if the list is empty. After Ctrl-C, returns the rows of
/// the complete scenarios.
pub fn measure_scenarios<S: ValueEnum + Copy>(
    selected: &[S],
    mut measure: impl FnMut(S) -> Result<Vec<Row>>,
) -> Result<Vec<Row>> {
    let scenarios = match selected {
        [] => S::value_variants(),
        _ => selected,
    };
    let mut rows = Vec::new();
    for &scenario in scenarios {
        let measured = measure(scenario);
        if interrupted() {
            break;
        }
        rows.extend(measured?);
    }
    Ok(rows)
}

/// Calls `play` with the number of each round, from 0.
pub fn play_rounds(
    scenario: &str,
    rounds: u32,
    mut play: impl FnMut(u32) -> Result<()>,
) -> Result<()> {
    (0..rounds).try_for_each(|round| {
        let name = format!("{scenario}: round {} of {rounds}", round + 1);
        eprintln!("  {name}");
        let played = play(round);
        ensure!(!interrupted(), "interrupted");
        played.context(name)
    })
}

/// Same as [`play_rounds`], for rounds that return results of the ways.
pub fn collect_rounds<T>(
    scenario: &str,
    rounds: u32,
    mut play: impl FnMut(u32) -> Result<Vec<(Way, T)>>,
) -> Result<Results<T>> {
    let mut results = Results::new();
    play_rounds(scenario, rounds, |round| {
        for (way, result) in play(round)? {
            results.entry(way).or_default().push(result);
        }
        Ok(())
    })?;
    Ok(results)
}
