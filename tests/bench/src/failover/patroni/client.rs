//! Runs the client of a way, and reads its attempts.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use lb_lab::lab::{Lab, Process};
use nix::time::{ClockId, clock_gettime};

use super::way::Way;
use crate::failover::compared_balancer::new_lines;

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

/// A running `client.py`.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) way: Way,
    /// The attempts that were read. The caller removes those that it no longer needs.
    pub(super) attempts: Vec<Attempt>,
    process: Process,
    /// Number of bytes of the output that were read.
    read: u64,
}

impl Client {
    pub(super) fn start(lab: &Lab, way: Way) -> Result<Self> {
        let mut command = Command::new(PYTHON);
        command.args(["-c", include_str!("client.py"), &way.connection_string()]);
        // The language of the errors.
        command.env("LC_ALL", "C");
        let log = lab.run_directory().join(format!("client-{way:?}.log"));
        Ok(Self {
            way,
            attempts: Vec::new(),
            process: lab.client().spawn(command, &log)?,
            read: 0,
        })
    }

    /// Reads new attempts.
    pub(super) fn refresh(&mut self) -> Result<()> {
        if let Some(status) = self.process.exit_status() {
            bail!("a client exited ({status}):\n{}", self.last_lines());
        }
        for line in new_lines(self.process.log(), &mut self.read)? {
            let attempt = Attempt::parse(&line);
            let attempt = attempt.with_context(|| format!("unexpected output of a client: {line}"));
            self.attempts.push(attempt?);
        }
        Ok(())
    }

    /// Returns true if the last attempt was a write on `node`.
    pub(super) fn writes_to(&self, node: usize) -> bool {
        let last = self.attempts.last();
        last.is_some_and(|attempt| attempt.outcome == Outcome::Written(node))
    }

    /// Returns the last attempts with their errors, for error messages.
    pub(super) fn last_lines(&self) -> String {
        format!("{}:\n{}", self.way.name(), self.process.last_lines(3))
    }
}
