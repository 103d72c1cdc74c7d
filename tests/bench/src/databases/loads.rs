//! Runs pgbench and redis-benchmark for one turn, and reads their results.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_lab::lab::Lab;

use super::paths::Database;

/// A benchmark program with its settings.
#[derive(Debug, Clone, Copy)]
pub(super) enum Load {
    Pgbench,
    Redis,
    RedisAlone,
}

/// The result of a turn.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Turn {
    /// Requests per second.
    pub(super) rate: f64,
    /// The 99th percentile of the time of a request.
    pub(super) p99_ms: f64,
}

impl Load {
    pub(super) const ALL: [Self; 3] = [Self::Pgbench, Self::Redis, Self::RedisAlone];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pgbench => "pgbench -S, 16 clients",
            Self::Redis => "Redis GET, 50 clients",
            Self::RedisAlone => "Redis GET, 1 client",
        }
    }

    pub(super) fn database(self) -> Database {
        match self {
            Self::Pgbench => Database::Postgresql,
            Self::Redis | Self::RedisAlone => Database::Redis,
        }
    }

    /// Sends requests for about a second at most.
    pub(super) fn run(self, lab: &Lab, to: SocketAddr) -> Result<Turn> {
        let arguments = match self {
            Self::Pgbench => return run_pgbench(lab, to),
            Self::Redis => "-c 50 -n 15000",
            Self::RedisAlone => "-c 1 -n 4000",
        };
        let output = run_client(
            lab,
            &format!("redis-benchmark -t get --csv {arguments}"),
            to,
        )?;
        parse_redis(&output).with_context(|| format!("Redis 6.2 or later is needed: {output}"))
    }
}

fn run_pgbench(lab: &Lab, to: SocketAddr) -> Result<Turn> {
    let logs = lab.run_directory().join("pgbench");
    fs::create_dir(&logs)?;
    // In a shorter turn, the cold caches of new backends would matter, which only PgBouncer avoids.
    let line = "pgbench -nS -M prepared -c 16 -t 1500 --log --log-prefix=pgbench/log";
    let output = run_client(lab, line, to)?;
    let log = fs::read_dir(&logs)?
        .next()
        .context("pgbench wrote no log")?;
    let log = fs::read_to_string(log?.path())?;
    fs::remove_dir_all(logs)?;
    parse_pgbench(&output, &log).with_context(|| format!("pgbench printed no rate: {output}"))
}

/// Runs a command `line` on the client's host, and returns its output.
pub(super) fn run_client(lab: &Lab, line: &str, to: SocketAddr) -> Result<String> {
    let mut command = Command::new("timeout");
    command.arg("60").args(line.split(' '));
    command.args(["-h", &to.ip().to_string(), "-p", &to.port().to_string()]);
    command.current_dir(lab.run_directory()).env("LC_ALL", "C");
    command.envs(["PGUSER", "PGDATABASE"].map(|name| (name, "postgres")));
    let output = lab.client().enter(|| command.output())?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{line}: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reads the summary, and the `log` with the microseconds of each transaction in the third column.
fn parse_pgbench(summary: &str, log: &str) -> Option<Turn> {
    let rate = summary.split_once("tps = ")?.1.split(' ').next()?;
    let times = log.lines().map(|line| line.split(' ').nth(2)?.parse().ok());
    let mut times: Vec<u32> = times.collect::<Option<_>>()?;
    times.sort_unstable();
    Some(Turn {
        rate: rate.parse().ok()?,
        p99_ms: f64::from(*times.get(times.len() * 99 / 100)?) / 1e3,
    })
}

fn parse_redis(csv: &str) -> Option<Turn> {
    let mut lines = csv.lines().filter(|line| line.starts_with('"'));
    let (names, values) = (lines.next()?, lines.next()?);
    let column = |name: &str| {
        let mut cells = names.split(',').zip(values.split(','));
        let (_, value) = cells.find(|(found, _)| found.trim_matches('"') == name)?;
        value.trim_matches('"').parse().ok()
    };
    Some(Turn {
        rate: column("rps")?,
        p99_ms: column("p99_latency_ms")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_and_the_99th_percentile_are_read() {
        let turn = |rate, p99_ms| Some(Turn { rate, p99_ms });
        let line = |time| format!("3 7 {time} 0 1798530000 5\n");
        let log: String = (0..200).rev().map(|index| line(index * 10)).collect();
        let summary = "latency average = 1 ms\ntps = 19000.5 (without initial connection time)";
        assert_eq!(parse_pgbench(summary, &log), turn(19_000.5, 1.98));
        let csv = "\"test\",\"rps\",\"p95_latency_ms\",\"p99_latency_ms\"\n\
                   \"GET\",\"46600.25\",\"0.9\",\"1.5\"\n";
        assert_eq!(parse_redis(csv), turn(46_600.25, 1.5));
        assert_eq!(parse_redis("\"GET\",\"46600.25\"\n"), None);
    }
}
