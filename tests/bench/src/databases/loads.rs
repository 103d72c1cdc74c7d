//! Runs a load for one turn, and reads its result.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lb_lab::lab::Lab;

use super::paths::Database;

/// The first requests of a session prepare its statement and fill its caches.
const WARM_UP_REQUESTS: u32 = 10;

const REDIS_REQUESTS: u32 = 15_000;

/// A client with its settings.
#[derive(Debug, Clone, Copy)]
pub(super) enum Load {
    PgbenchSlow,
    PgbenchFast,
    RedisFixed,
    Pgbench,
    Redis,
}

/// The result of a turn.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Turn {
    pub(super) requests: f64,
    /// Requests per second.
    pub(super) rate: f64,
    /// The times from a request to its answer.
    pub(super) median_us: f64,
    pub(super) p99_us: f64,
}

impl Turn {
    fn of(requests: u32, rate: f64, mut times_us: Vec<f64>) -> Option<Self> {
        times_us.sort_unstable_by(f64::total_cmp);
        let percentile = |percent| times_us.get(times_us.len() * percent / 100).copied();
        Some(Self {
            requests: requests.into(),
            rate,
            median_us: percentile(50)?,
            p99_us: percentile(99)?,
        })
    }
}

impl Load {
    pub(super) const ALL: [Self; 5] = [
        Self::PgbenchSlow,
        Self::PgbenchFast,
        Self::RedisFixed,
        Self::Pgbench,
        Self::Redis,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PgbenchSlow => "pgbench -S, 2,000/s",
            Self::PgbenchFast => "pgbench -S, 4,000/s",
            Self::RedisFixed => "Redis GET, 2,000/s",
            Self::Pgbench => "pgbench -S, 16 clients",
            Self::Redis => "Redis GET, 50 clients",
        }
    }

    pub(super) fn database(self) -> Database {
        match self {
            Self::PgbenchSlow | Self::PgbenchFast | Self::Pgbench => Database::Postgresql,
            Self::RedisFixed | Self::Redis => Database::Redis,
        }
    }

    pub(super) fn has_fixed_rate(self) -> bool {
        !matches!(self, Self::Pgbench | Self::Redis)
    }

    /// Sends requests for about a second.
    pub(super) fn run(self, lab: &Lab, to: SocketAddr) -> Result<Turn> {
        match self {
            Self::PgbenchSlow => run_pgbench(lab, to, "-t 100 -R 2000"),
            Self::PgbenchFast => run_pgbench(lab, to, "-t 200 -R 4000"),
            // In a shorter turn, the cold caches of new backends would matter, which only PgBouncer avoids.
            Self::Pgbench => run_pgbench(lab, to, "-t 1500"),
            Self::RedisFixed => lab.client().enter(|| pace_redis(to)),
            Self::Redis => {
                let line = format!("redis-benchmark -t get --csv -c 50 -n {REDIS_REQUESTS}");
                let output = run_client(lab, &line, to)?;
                parse_redis(&output)
                    .with_context(|| format!("Redis 6.2 or later is needed: {output}"))
            }
        }
    }
}

/// Sends a request every 500 µs. redis-benchmark has no fixed rate.
fn pace_redis(to: SocketAddr) -> Result<Turn> {
    const REQUESTS: u32 = 1000;
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let (start, mut times, mut answer) = (Instant::now(), Vec::new(), [0; 5]);
    for number in 0..REQUESTS {
        thread::sleep((number * Duration::from_micros(500)).saturating_sub(start.elapsed()));
        let sent = Instant::now();
        stream.write_all(b"GET key\r\n")?;
        stream.read_exact(&mut answer)?;
        times.extend((number >= WARM_UP_REQUESTS).then(|| sent.elapsed().as_secs_f64() * 1e6));
        ensure!(
            &answer == b"$-1\r\n",
            "Redis answers {}",
            answer.escape_ascii()
        );
    }
    let rate = f64::from(REQUESTS) / start.elapsed().as_secs_f64();
    Turn::of(REQUESTS, rate, times).context("no request was measured")
}

fn run_pgbench(lab: &Lab, to: SocketAddr, arguments: &str) -> Result<Turn> {
    let logs = lab.run_directory().join("pgbench");
    fs::create_dir(&logs)?;
    let line = format!("pgbench -nS -M prepared -c 16 {arguments} --log --log-prefix=pgbench/log");
    let output = run_client(lab, &line, to)?;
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

/// Reads the summary, and the `log`. Its columns 2, 3 and 7 have the number of a transaction, its time
/// since it was due, and how late it was sent.
fn parse_pgbench(summary: &str, log: &str) -> Option<Turn> {
    let rate = summary.split_once("tps = ")?.1.split(' ').next()?;
    let mut times = Vec::new();
    for line in log.lines() {
        let column = |number: usize| line.split(' ').nth(number - 1)?.parse::<u32>().ok();
        if column(2)? >= WARM_UP_REQUESTS {
            times.push(f64::from(column(3)?) - f64::from(column(7).unwrap_or(0)));
        }
    }
    Turn::of(
        log.lines().count().try_into().ok()?,
        rate.parse().ok()?,
        times,
    )
}

fn parse_redis(csv: &str) -> Option<Turn> {
    let mut lines = csv.lines().filter(|line| line.starts_with('"'));
    let (names, values) = (lines.next()?, lines.next()?);
    let column = |name: &str| {
        let mut cells = names.split(',').zip(values.split(','));
        let (_, value) = cells.find(|(found, _)| found.trim_matches('"') == name)?;
        value.trim_matches('"').parse::<f64>().ok()
    };
    Some(Turn {
        requests: REDIS_REQUESTS.into(),
        rate: column("rps")?,
        median_us: column("p50_latency_ms")? * 1e3,
        p99_us: column("p99_latency_ms")? * 1e3,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_and_the_percentiles_are_read() {
        let turn = |requests, rate, median_us, p99_us| {
            Some(Turn {
                requests,
                rate,
                median_us,
                p99_us,
            })
        };
        let summary = "latency average = 1 ms\ntps = 19000.5 (without initial connection time)";
        for (lag, median, p99) in [("", 1100.0, 2080.0), (" 100", 1000.0, 1980.0)] {
            let line = |number| format!("3 {number} {} 0 1798530000 5{lag}\n", number * 10);
            let log: String = (0..210).rev().map(line).collect();
            assert_eq!(
                parse_pgbench(summary, &log),
                turn(210.0, 19_000.5, median, p99)
            );
        }
        let csv = "\"test\",\"rps\",\"p50_latency_ms\",\"p99_latency_ms\"\n\
                   \"GET\",\"46600.25\",\"0.5\",\"1.5\"\n";
        assert_eq!(parse_redis(csv), turn(15_000.0, 46_600.25, 500.0, 1500.0));
        assert_eq!(parse_redis("\"GET\",\"46600.25\"\n"), None);
    }
}
