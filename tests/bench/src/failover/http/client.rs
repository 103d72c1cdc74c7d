//! Runs the programs in this directory, and reads their results.
//!
//! Each program takes the arguments `URL MARK MILLISECONDS`. It has a loop for writes and a loop for
//! reads, which wait for each answer, and start a request about every `MILLISECONDS`. The value of
//! a write is `MARK`, its number and a semicolon. The program prints a line for each request:
//!
//! - `write|read NUMBER MILLISECONDS ok NODE`
//! - `write|read NUMBER MILLISECONDS failed ERROR`

use std::fs;
use std::process::Command;

use anyhow::{Result, bail};
use lb_lab::lab::{Lab, Process};

use super::balancers::Way;
use crate::failover::compared_balancer::new_lines;

/// The start of each written value, by which it is found in the logs of the nodes.
pub(super) const MARK: &str = "write:";
const INTERVAL_MS: u32 = 100;

/// An HTTP library with its default settings.
#[derive(Debug)]
pub(super) struct Library {
    name: &'static str,
    command: &'static [&'static str],
    file: &'static str,
    source: &'static str,
}

pub(super) const LIBRARIES: [Library; 3] = [
    Library {
        name: "requests",
        // Only Debian's own Python finds Debian's libraries.
        command: &["/usr/bin/python3"],
        file: "client.py",
        source: include_str!("client.py"),
    },
    Library {
        name: "fetch",
        command: &["node"],
        file: "client.mjs",
        source: include_str!("client.mjs"),
    },
    Library {
        name: "HttpClient",
        // The optimizing compiler would take the CPU from the servers.
        command: &["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"],
        file: "Client.java",
        source: include_str!("Client.java"),
    },
];

/// A finished request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) way: Way,
    pub(super) library: &'static str,
    pub(super) is_write: bool,
    pub(super) number: u64,
    pub(super) milliseconds: u32,
    /// The node that has answered, or the error.
    pub(super) outcome: Result<usize, String>,
}

impl Request {
    /// Returns `None` for the libraries' own messages.
    fn parse(way: Way, library: &'static str, line: &str) -> Option<Self> {
        let words: Vec<&str> = line.splitn(5, ' ').collect();
        let [kind @ ("write" | "read"), number, time, word, rest] = words[..] else {
            return None;
        };
        Some(Self {
            way,
            library,
            is_write: kind == "write",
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
    /// Successful reads and writes since the last failure of that kind. The caller may reset them.
    pub(super) successes: [u32; 2],
    process: Process,
    /// Number of bytes of the output that were read.
    read: u64,
}

impl Client {
    pub(super) fn start(lab: &Lab, library: &Library, way: Way) -> Result<Self> {
        let name = name(way, library.name);
        let directory = lab.run_directory().join(&name);
        fs::create_dir(&directory)?;
        fs::write(directory.join(library.file), library.source)?;
        let mut command = Command::new(library.command[0]);
        command.args(&library.command[1..]).arg(library.file);
        command.arg(format!("http://{}", way.address()));
        command.args([format!("{MARK}{name}-"), INTERVAL_MS.to_string()]);
        command.current_dir(&directory).env("no_proxy", "*");
        Ok(Self {
            way,
            library: library.name,
            successes: [0; 2],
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
            let count = &mut self.successes[usize::from(request.is_write)];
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
        assert_eq!((write.is_write, write.milliseconds), (true, 12));
        assert_eq!(write.id(), "lb-fetch-7");
        assert_eq!(write.outcome, Err("502 no answer".to_owned()));
        assert_eq!(parse("read 0 1 ok 3").unwrap().outcome, Ok(3));
        assert_eq!(parse("Warning: 1 2 is an experimental feature"), None);
    }
}
