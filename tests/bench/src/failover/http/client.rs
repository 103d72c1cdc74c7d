//! Runs the programs in this directory.
//!
//! Each program takes the arguments `URL MARK MILLISECONDS`. It has a loop for writes and a loop for
//! reads, which wait for each answer, and start a request about every `MILLISECONDS`. The value of
//! a write is `MARK`, its number and a semicolon. `harness/requests.rs` describes the output.

use std::fs;
use std::process::Command;

use anyhow::Result;
use lb_lab::lab::Lab;

use super::balancers::address_of;
use crate::failover::harness::{Client, Kind, Requests, Way};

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

pub(super) fn start(lab: &Lab, library: &Library, way: Way) -> Result<Client<Requests>> {
    let name = format!("{}-{}", way.name(), library.name);
    let directory = lab.run_directory().join(&name);
    fs::create_dir(&directory)?;
    for (file, content) in library.files {
        fs::write(directory.join(file), content)?;
    }
    let mut command = Command::new(library.command[0]);
    command.args(&library.command[1..]).arg(library.files[0].0);
    command.arg(format!("http://{}", address_of(way)));
    command.args([format!("{MARK}{name}-"), INTERVAL_MS.to_string()]);
    command.current_dir(&directory).env("no_proxy", "*");
    let output = Requests::expecting(&[Kind::Write, Kind::Read]);
    Client::start(lab, way, library.name, name, command, output)
}
