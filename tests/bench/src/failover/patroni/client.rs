//! Runs the client of a way, and reads its attempts.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_lab::lab::Lab;
use nix::time::{ClockId, clock_gettime};

use super::settings::connection_string;
use crate::failover::harness::{Client, Output, Way};

/// Debian's interpreter, which has `psycopg2` because Patroni needs it.
const PYTHON: &str = "/usr/bin/python3";

/// Returns the time of the clients' clock.
pub(super) fn now() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_MONOTONIC)?.into())
}

/// The result of an attempt to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This node has acknowledged the write.
    Written(usize),
    /// A new connection got a RST.
    Refused,
    /// A new connection failed in another way: a timeout, or an error during the login.
    ConnectFailed,
    /// The write failed on an open connection.
    WriteFailed,
}

/// An attempt to write, with a new connection if the client had none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) end: Duration,
    pub(super) outcome: Outcome,
}

impl Attempt {
    /// Parses a line of `client.py`.
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let end = Duration::from_nanos(words.next()?.parse().ok()?);
        let outcome = match words.next()? {
            "written" => Outcome::Written(words.next()?.parse().ok()?),
            "refused" => Outcome::Refused,
            "connect-failed" => Outcome::ConnectFailed,
            "write-failed" => Outcome::WriteFailed,
            _ => return None,
        };
        Some(Self { end, outcome })
    }
}

impl Output for Vec<Attempt> {
    fn add(&mut self, line: &str) -> Result<()> {
        let attempt = Attempt::parse(line);
        self.push(attempt.with_context(|| format!("unexpected output of a client: {line}"))?);
        Ok(())
    }
}

/// Starts `client.py`.
pub(super) fn start(lab: &Lab, way: Way) -> Result<Client<Vec<Attempt>>> {
    let mut command = Command::new(PYTHON);
    command.args(["-c", include_str!("client.py"), &connection_string(way)]);
    // The language of the errors.
    command.env("LC_ALL", "C");
    Client::start(lab, way, "psycopg2", way.slug(), command, Vec::new())
}
