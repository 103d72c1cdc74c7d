//! Runs the programs of `tests/bench/pool-clients`.
//!
//! Each program takes the arguments `LIBRARY HOST PORT read|write recommended|default NAME`. It has
//! a pool of four connections, and starts 20 requests per second at random times. A write stores
//! `NAME` and the number of the request. `harness/requests.rs` describes the output.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use lb_lab::lab::Lab;

use super::settings::Service;
use crate::failover::harness::{Balancers, Client, Kind, Requests, Way};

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

/// The programs, and the settings of their libraries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Programs<'a> {
    /// The directory that xtask has filled.
    pub(super) directory: &'a Path,
    pub(super) has_default_settings: bool,
}

impl Programs<'_> {
    pub(super) fn start(
        self,
        lab: &Lab,
        library: Library,
        way: Way,
        service: Service,
    ) -> Result<Client<Requests>> {
        let name = format!("{}-{}-{}", library.name, service.name, way.name());
        let (host, port) = (Balancers::tcp_host(way), service.port);
        let kind = if service.writes {
            Kind::Write
        } else {
            Kind::Read
        };
        let settings = match self.has_default_settings {
            true => "default",
            false => "recommended",
        };
        let mut command = Command::new("env");
        command.current_dir(self.directory).args(library.program);
        command.args([library.name, &host.to_string(), &port.to_string()]);
        command.args([kind.name(), settings, &name]);
        let output = Requests::expecting(&[kind]);
        Client::start(lab, way, library.name, name, command, output)
    }
}
