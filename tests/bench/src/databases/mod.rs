//! Measures PostgreSQL and Redis with their own benchmark programs: directly, through `lb`, and
//! through the proxies that their users know. All paths lead to the same two servers, and take
//! [`turns`]. Client, balancer and server share all cores, as on a small host.

mod loads;
mod paths;

use std::time::Duration;

use anyhow::{Context as _, Result};

use self::loads::{Load, Turn};
use self::paths::{Hosts, Path};
use super::Effort;
use super::report::Row;
use super::turns::{self, Limit};

const BENCH: &str = "databases";

/// The unit of the rows with rates.
pub const RATE_UNIT: &str = "1/s";

/// Measures each load on each path that can carry it.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (rounds, time) = match effort {
        Effort::Full => (20, Duration::MAX),
        Effort::Quick => (5, Duration::from_secs(40)),
        Effort::Smoke => (1, Duration::MAX),
    };
    let hosts = Hosts::start()?;
    let mut rows = Vec::new();
    for load in Load::ALL {
        let address_of = |path: Path| Some((path, path.address(load.database())?));
        let paths: Vec<_> = Path::ALL.into_iter().filter_map(address_of).collect();
        let turns = turns::measure(paths.len(), Limit { rounds, time }, |index| {
            let (path, address) = paths[index];
            let turn = load.run(&hosts.lab, address);
            turn.with_context(|| format!("{} through {}", load.name(), path.name()))
        })?;
        let paths: Vec<Path> = paths.into_iter().map(|(path, _)| path).collect();
        let rates = (load.name().to_owned(), RATE_UNIT);
        rows.extend(rows_of(rates, &paths, &turns, |turn| turn.rate));
        let latencies = (format!("{}: p99", load.name()), "ms");
        rows.extend(rows_of(latencies, &paths, &turns, |turn| turn.p99_ms));
    }
    Ok(rows)
}

/// Returns a row for each path, with its ratio to HAProxy.
fn rows_of(
    (name, unit): (String, &str),
    paths: &[Path],
    turns: &[Vec<Turn>],
    value: fn(&Turn) -> f64,
) -> Vec<Row> {
    let values_of = |path: Path| -> Vec<f64> {
        let own = paths.iter().zip(turns).filter(|(other, _)| **other == path);
        own.flat_map(|(_, turns)| turns).map(value).collect()
    };
    let row = |&path: &Path| {
        let values = values_of(path);
        let row = Row::new(BENCH, &name, path.name(), unit, &values);
        match path {
            Path::Haproxy => row,
            _ => row.compare_in_turns(&values, &values_of(Path::Haproxy), Path::Haproxy.name()),
        }
    };
    paths.iter().map(row).collect()
}
