//! Runs the programs in this directory, and reads their results.
//!
//! Each program takes the arguments `URL MARK MILLISECONDS`. It has a loop for writes and a loop for
//! reads, which wait for each answer, and start a request about every `MILLISECONDS`. The value of
//! a write is `MARK`, its number and a semicolon. The program prints a line for each request:
//!
//! - `write|read NUMBER MILLISECONDS ok NODE`
//! - `write|read NUMBER MILLISECONDS failed ERROR`
//!
//! A program with a watch prints such a line with `watch` for each message, and for each end.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Result, bail};
use lb_lab::lab::{Lab, Process};

use super::balancers::Way;
use crate::failover::compared_balancer::new_lines;

/// The start of each written value, by which it is found in the logs of the nodes.
pub(super) const MARK: &str = "write:";
const INTERVAL_MS: u32 = 100;

/// A library with its default settings.
#[derive(Debug)]
pub(super) struct Library {
    name: &'static str,
    command: &'static [&'static str],
    /// The names and contents of the program, and of the files that it imports.
    files: &'static [(&'static str, &'static str)],
}

/// Only Debian's own Python finds Debian's libraries.
const PYTHON: &[&str] = &["/usr/bin/python3"];
const PYTHON_LOOPS: (&str, &str) = ("loops.py", include_str!("loops.py"));

pub(super) const HTTP_LIBRARIES: [Library; 3] = [
    Library {
        name: "requests",
        command: PYTHON,
        files: &[("client.py", include_str!("client.py")), PYTHON_LOOPS],
    },
    Library {
        name: "fetch",
        command: &["node"],
        files: &[("client.mjs", include_str!("client.mjs"))],
    },
    Library {
        name: "HttpClient",
        // The optimizing compiler would take the CPU from the servers.
        command: &["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"],
        files: &[("Client.java", include_str!("Client.java"))],
    },
];

/// Three programs have as many requests as [`HTTP_LIBRARIES`], and a watch on several members.
pub(super) const GRPC_LIBRARIES: [Library; 3] =
    [grpcio("grpcio1"), grpcio("grpcio2"), grpcio("grpcio3")];

const fn grpcio(name: &'static str) -> Library {
    Library {
        name,
        command: PYTHON,
        files: &[("client.py", include_str!("etcd_client.py")), PYTHON_LOOPS],
    }
}

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Write,
    Read,
    /// A message of a watch, or its end.
    Watch,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Write, Self::Read, Self::Watch];

    /// Returns the word in the output of the programs.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Watch => "watch",
        }
    }
}

/// A finished request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) way: Way,
    pub(super) library: &'static str,
    pub(super) kind: Kind,
    pub(super) number: u64,
    pub(super) milliseconds: u32,
    /// The node that has answered, or the error.
    pub(super) outcome: Result<u64, String>,
}

impl Request {
    /// Returns `None` for the libraries' own messages.
    fn parse(way: Way, library: &'static str, line: &str) -> Option<Self> {
        let words: Vec<&str> = line.splitn(5, ' ').collect();
        let [kind, number, time, word, rest] = words[..] else {
            return None;
        };
        Some(Self {
            way,
            library,
            kind: Kind::ALL.into_iter().find(|it| it.name() == kind)?,
            number: number.parse().ok()?,
            milliseconds: time.parse().ok()?,
            outcome: match word {
                "ok" => Ok(rest.parse().ok()?),
                _ => Err(rest.to_owned()),
            },
        })
    }

    /// Returns the text between [`MARK`] and the semicolon in the value of a write.
    pub(super) fn id(&self) -> String {
        format!("{}-{}", name(self.way, self.library), self.number)
    }
}

fn name(way: Way, library: &str) -> String {
    format!("{}-{library}", way.name())
}

/// A running program.
#[derive(Debug)]
pub(super) struct Client {
    way: Way,
    library: &'static str,
    /// The successes of each kind since its last failure. The caller may reset them.
    pub(super) successes: BTreeMap<Kind, u32>,
    process: Process,
    /// Number of bytes of the output that were read.
    read: u64,
}

impl Client {
    pub(super) fn start(lab: &Lab, library: &Library, way: Way) -> Result<Self> {
        let name = name(way, library.name);
        let directory = lab.run_directory().join(&name);
        fs::create_dir(&directory)?;
        for (file, content) in library.files {
            fs::write(directory.join(file), content)?;
        }
        let mut command = Command::new(library.command[0]);
        command.args(&library.command[1..]).arg(library.files[0].0);
        command.arg(format!("http://{}", way.address()));
        command.args([format!("{MARK}{name}-"), INTERVAL_MS.to_string()]);
        command.current_dir(&directory).env("no_proxy", "*");
        Ok(Self {
            way,
            library: library.name,
            successes: [(Kind::Write, 0), (Kind::Read, 0)].into(),
            process: lab.client().spawn(command, &directory.join("log"))?,
            read: 0,
        })
    }

    /// Returns the requests that have ended since the last call.
    pub(super) fn new_requests(&mut self) -> Result<Vec<Request>> {
        if let Some(status) = self.process.exit_status() {
            bail!("a client exited ({status}): {}", self.last_lines());
        }
        let lines = new_lines(self.process.log(), &mut self.read)?;
        let parse = |line: &String| Request::parse(self.way, self.library, line);
        let requests: Vec<Request> = lines.iter().filter_map(parse).collect();
        for request in &requests {
            let count = self.successes.entry(request.kind).or_default();
            *count = request.outcome.as_ref().map_or(0, |_| *count + 1);
        }
        Ok(requests)
    }

    /// Returns the end of the output, for error messages.
    pub(super) fn last_lines(&self) -> String {
        let name = name(self.way, self.library);
        format!("{name}:\n{}\n", self.process.last_lines(5))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_node_or_the_error() {
        let parse = |line| Request::parse(Way::Lb, "fetch", line);
        let write = parse("write 7 12 failed 502 no answer").unwrap();
        assert_eq!((write.kind, write.milliseconds), (Kind::Write, 12));
        assert_eq!(write.id(), "lb-fetch-7");
        assert_eq!(write.outcome, Err("502 no answer".to_owned()));
        assert_eq!(parse("read 0 1 ok 3").unwrap().outcome, Ok(3));
        assert_eq!(parse("Warning: 1 2 is an experimental feature"), None);
    }
}
