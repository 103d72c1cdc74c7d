//! Measures PostgreSQL and Redis: directly, through `lb`, and through the proxies that their users
//! know. All paths lead to the same two servers, and take [`turns`]. Client, balancer and server share
//! all cores, as on a small host.
//!
//! Latencies are measured at fixed rates, because saturation would compare paths at different rates.

mod loads;
mod paths;

use std::time::Duration;

use anyhow::{Context as _, Result};

use self::loads::{Load, Turn};
use self::paths::{Hosts, Path};
use super::Effort;
use super::options::NEW_HAPROXY;
use super::report::Row;
use super::turns::{self, Limit};

const BENCH: &str = "databases";

/// The end of the name of the rows with the difference to a direct connection.
pub const ADDED: &str = ": added to the median";

/// A turn, and the CPU time of the balancer's process for one of its requests, in microseconds.
type Measured = (Turn, f64);

/// Measures each load on each path that can carry it. HAProxy 3 is measured if it is in `out`.
pub fn run(effort: Effort, out: &std::path::Path) -> Result<Vec<Row>> {
    let (rounds, time) = match effort {
        Effort::Full => (20, Duration::MAX),
        Effort::Quick => (5, Duration::from_secs(40)),
        Effort::Smoke => (1, Duration::MAX),
    };
    let hosts = Hosts::start(out.join(NEW_HAPROXY).canonicalize().ok().as_deref())?;
    let mut rows = Vec::new();
    for load in Load::ALL {
        let address_of = |path: Path| Some((path, path.address(load.database())?));
        let paths: Vec<_> = hosts.paths().filter_map(address_of).collect();
        let turns = turns::measure(paths.len(), Limit { rounds, time }, |index| {
            let (path, address) = paths[index];
            let start = hosts.cpu_seconds(path)?;
            let turn = load.run(&hosts.lab, address);
            let turn = turn.with_context(|| format!("{} through {}", load.name(), path.name()))?;
            Ok((
                turn,
                (hosts.cpu_seconds(path)? - start) * 1e6 / turn.requests,
            ))
        })?;
        let paths: Vec<Path> = paths.into_iter().map(|(path, _)| path).collect();
        rows.extend(rows_of(load, &paths, &turns));
    }
    Ok(rows)
}

/// Returns the rows of each path, with their ratios to HAProxy.
fn rows_of(load: Load, paths: &[Path], turns: &[Vec<Measured>]) -> Vec<Row> {
    let turns_of = |path: Path| {
        let own = paths
            .iter()
            .zip(turns)
            .filter(move |(other, _)| **other == path);
        own.flat_map(|(_, turns)| turns)
    };
    // `value` also gets the direct turn of the same round.
    let rows = |suffix: &str, unit, value: fn(&Measured, &Turn) -> f64| -> Vec<Row> {
        let values_of = |path| -> Vec<f64> {
            let rounds = turns_of(path).zip(turns_of(Path::Direct));
            rounds
                .map(|(own, (direct, _))| value(own, direct))
                .collect()
        };
        let row = |&path: &Path| {
            let (name, values) = (format!("{}{suffix}", load.name()), values_of(path));
            let row = Row::new(BENCH, &name, path.name(), unit, &values);
            match path {
                Path::Haproxy => row,
                _ => row.compare_in_turns(&values, &values_of(Path::Haproxy), Path::Haproxy.name()),
            }
        };
        paths.iter().map(row).collect()
    };
    if !load.has_fixed_rate() {
        return rows("", "1/s", |(turn, _), _| turn.rate);
    }
    let times = [
        rows(": median", "µs", |(turn, _), _| turn.median_us),
        rows(": p99", "µs", |(turn, _), _| turn.p99_us),
    ];
    let costs = [
        rows(ADDED, "µs", |(turn, _), direct| {
            turn.median_us - direct.median_us
        }),
        rows(": CPU of the process", "µs", |(_, cpu_us), _| *cpu_us),
    ];
    let costs = costs
        .into_iter()
        .flatten()
        .filter(|row| row.path != Path::Direct.name());
    times.into_iter().flatten().chain(costs).collect()
}
