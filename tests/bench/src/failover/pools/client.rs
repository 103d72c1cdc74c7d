//! Runs a program of `tests/bench/pool-clients`, and counts its requests.
//!
//! Each program takes the arguments `LIBRARY HOST PORT read|write recommended|default NAME`. It has
//! a pool of four connections, and starts 20 requests per second at random times. A write stores
//! `NAME` and the number of the request. The program prints these lines:
//!
//! - `request NUMBER MILLISECONDS ok`
//! - `request NUMBER MILLISECONDS failed ERROR`
//! - `crash ERROR`, for an uncaught exception
//! - `read TIME NEWEST`, from Go in the scoreboard: the time of a read and of the newest write that it
//!   has seen, in milliseconds

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use lb_lab::lab::{Lab, Process};

use super::balancers::{Service, Way};
use crate::failover::compared_balancer::new_lines;

/// A client library, or a kind of longer work with one of them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Library {
    pub(super) name: &'static str,
    /// The command line of its program, in the directory that xtask has filled.
    program: &'static [&'static str],
}

const PYTHON: &[&str] = &["PYTHONPATH=python", "python3", "client.py"];
const NODE: &[&str] = &["node", "client.js"];
const JAVA: &[&str] = &[
    "java",
    // The optimizing compiler would take the CPU from the servers.
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-cp",
    ".:/usr/share/java/HikariCP.jar:/usr/share/java/postgresql.jar:/usr/share/java/slf4j-api.jar",
    "Client",
];

impl Library {
    pub(super) const POSTGRESQL: &[Self] = &[
        Self::new("HikariCP", JAVA),
        Self::new("SQLAlchemy", PYTHON),
        Self::new("psycopg_pool", PYTHON),
        Self::new("node-postgres", NODE),
        Self::new("Go", &["./client-go"]),
        Self::new("transactions", PYTHON),
        Self::new("lock", PYTHON),
        Self::new("TLS", PYTHON),
    ];
    /// The libraries of [`Self::POSTGRESQL`], without the kinds of longer work.
    pub(super) const PLAIN: &[Self] = Self::POSTGRESQL.split_at(5).0;
    pub(super) const REDIS: &[Self] = &[
        Self::new("ioredis", NODE),
        Self::new("redis-py", PYTHON),
        Self::new("pipeline", PYTHON),
    ];
    /// The pools of the scoreboard at 20 requests per second. Without a server, the requests of the first
    /// one wait, and those of the second one fail.
    pub(super) const QUIET: [Self; 2] = [
        Self::new("psycopg_pool", PYTHON),
        Self::new("Go-20", &["RATE=20", "./client-go"]),
    ];
    pub(super) const BUSY: Self = Self::new("Go-500", &["RATE=500", "./client-go"]);

    const fn new(name: &'static str, program: &'static [&'static str]) -> Self {
        Self { name, program }
    }
}

/// What a client has reported.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// For each finished request, whether it has succeeded.
    pub(super) requests: BTreeMap<u64, bool>,
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) crashes: u64,
    pub(super) longest_ms: u64,
    /// The two times of each line `read`.
    pub(super) reads: Vec<(u64, u64)>,
}

impl Tally {
    /// Counts a line. Ignores the libraries' own messages.
    fn add(&mut self, line: &str) {
        if line.starts_with("crash ") {
            self.crashes += 1;
        }
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        if let ["read", time, newest] = words[..] {
            self.reads
                .extend(time.parse().ok().zip(newest.parse().ok()));
        }
        if let ["request", number, time, outcome] = words[..]
            && let (Ok(number), Ok(time)) = (number.parse(), time.parse())
        {
            self.requests.insert(number, outcome == "ok");
            self.longest_ms = self.longest_ms.max(time);
            if let Some(error) = outcome.strip_prefix("failed ") {
                let start = error.chars().take(100).collect();
                *self.errors.entry(start).or_default() += 1;
            }
        }
    }

    /// Returns the number after the highest finished request.
    pub(super) fn end(&self) -> u64 {
        self.requests
            .last_key_value()
            .map_or(0, |(last, _)| last + 1)
    }

    /// Returns true if the `count` requests before the first unfinished one have succeeded, and have
    /// at least the number `start`.
    pub(super) fn has_recovered(&self, start: u64, count: u64) -> bool {
        let finished = (0..).zip(self.requests.keys());
        let end = finished
            .take_while(|&(index, &number)| index == number)
            .count() as u64;
        end >= start + count && (self.requests.range(end - count..end)).all(|(_, &is_ok)| is_ok)
    }

    /// Returns how many acknowledged writes are missing in `stored`, and how many writes are in it
    /// more than once.
    pub(super) fn lost_and_doubled(&self, stored: impl Iterator<Item = u64>) -> [u64; 2] {
        let mut copies = BTreeMap::<u64, u64>::new();
        stored.for_each(|number| *copies.entry(number).or_default() += 1);
        let requests = self.requests.iter();
        let lost = requests.filter(|&(number, &is_ok)| is_ok && !copies.contains_key(number));
        let doubled = copies.values().filter(|&&copies| copies > 1);
        [lost.count() as u64, doubled.count() as u64]
    }
}

/// A running client.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) library: Library,
    pub(super) way: Way,
    pub(super) writes: bool,
    /// The name under which its writes are stored.
    pub(super) name: String,
    pub(super) tally: Tally,
    process: Process,
    /// Number of bytes of the output that were read.
    read: u64,
}

impl Client {
    pub(super) fn start(
        lab: &Lab,
        directory: &Path,
        (library, way): (Library, Way),
        service: Service,
        has_default_settings: bool,
    ) -> Result<Self> {
        let name = format!("{}-{}-{}", library.name, service.name, way.name());
        let mut command = Command::new("env");
        command.current_dir(directory).args(library.program);
        command.args([
            library.name,
            &way.host().to_string(),
            &service.port.to_string(),
        ]);
        command.arg(if service.writes { "write" } else { "read" });
        command.arg(match has_default_settings {
            true => "default",
            false => "recommended",
        });
        command.arg(&name);
        let log = lab.run_directory().join(format!("{name}.log"));
        // An earlier client may have had this name.
        fs::write(&log, "")?;
        Ok(Self {
            library,
            way,
            writes: service.writes,
            name,
            tally: Tally::default(),
            process: lab.client().spawn(command, &log)?,
            read: 0,
        })
    }

    /// Reads new lines.
    pub(super) fn refresh(&mut self) -> Result<()> {
        if let Some(status) = self.process.exit_status() {
            bail!("a client exited ({status}): {}", self.last_lines());
        }
        for line in new_lines(self.process.log(), &mut self.read)? {
            self.tally.add(&line);
        }
        Ok(())
    }

    /// Returns [`Tally::lost_and_doubled`] for the lines `CLIENT NUMBER` of all stored writes.
    pub(super) fn lost_and_doubled(&self, stored: &str) -> [u64; 2] {
        let numbers = stored.lines().filter_map(|line| {
            let number = line.strip_prefix(&self.name)?.strip_prefix(' ')?;
            number.parse().ok()
        });
        self.tally.lost_and_doubled(numbers)
    }

    /// Returns the end of the output, for error messages.
    pub(super) fn last_lines(&self) -> String {
        format!("{}:\n{}\n", self.name, self.process.last_lines(5))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lost_doubled_and_unfinished_requests_are_found() {
        let mut tally = Tally::default();
        let lines =
            "request 0 1 ok\nwarning\nrequest 2 70 failed no leader\ncrash x\nrequest 3 1 ok";
        lines.lines().for_each(|line| tally.add(line));
        assert!(tally.has_recovered(0, 1) && !tally.has_recovered(1, 1));
        tally.add("request 1 9 ok");
        assert!(tally.has_recovered(3, 1));
        assert!(!tally.has_recovered(0, 2) && !tally.has_recovered(4, 1));
        assert_eq!((tally.errors["no leader"], tally.crashes), (1, 1));
        assert_eq!(tally.longest_ms, 70);
        assert_eq!(tally.lost_and_doubled([0, 3, 3, 4].into_iter()), [1, 1]);
    }
}
