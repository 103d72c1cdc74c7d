//! Three Redis servers, and a Sentinel on another host.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::Result;
use lb_lab::lab::{Lab, Process, address};

use super::Servers;
use crate::failover::harness::{NODES, output_of, third_host, third_namespace};

pub(super) const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

/// Dropping it kills the processes.
pub(super) struct Redis {
    _processes: Vec<Process>,
}

impl Redis {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let first = address::node(1);
        let mut processes = Vec::new();
        for id in NODES {
            let mut server = Command::new("redis-server");
            server.current_dir(lab.data_directory());
            server.args(["--protected-mode", "no", "--save", ""]);
            server.args(["--repl-diskless-sync-delay", "0"]);
            server.args(["--dbfilename", &format!("n{id}.rdb")]);
            if id != 1 {
                server.args(["--replicaof", &first.to_string(), &PORT.to_string()]);
            }
            let log = lab.run_directory().join(format!("n{id}.log"));
            processes.push(lab.node(id).spawn_server(server, &log)?);
        }
        let file = lab.data_directory().join("sentinel.conf");
        fs::write(
            &file,
            format!("protected-mode no\nsentinel monitor db {first} {PORT} 1\n"),
        )?;
        let mut sentinel = Command::new("redis-server");
        sentinel.arg(file).arg("--sentinel");
        let log = lab.run_directory().join("sentinel.log");
        processes.push(third_namespace(lab).spawn_server(sentinel, &log)?);
        Ok(Self {
            _processes: processes,
        })
    }
}

fn command_line(host: Ipv4Addr, port: u16, request: &str) -> Vec<String> {
    let line = format!("redis-cli -e -h {host} -p {port} {request}");
    line.split(' ').map(str::to_owned).collect()
}

fn ask(lab: &Lab, host: Ipv4Addr, port: u16, request: &str) -> Result<String> {
    let line = command_line(host, port, request);
    output_of(lab.client(), Command::new(&line[0]).args(&line[1..]))
}

impl Servers for Redis {
    fn settled_primary(&self, lab: &Lab) -> Option<usize> {
        let ask_sentinel = |request| ask(lab, third_host(), SENTINEL_PORT, request).ok();
        // The answers have a line for each key and for each value.
        let replicas = ask_sentinel("sentinel replicas db")?;
        let has_all = |entry| replicas.matches(entry).count() == NODES.len() - 1;
        if !has_all("flags\nslave\n") || !has_all("master-link-status\nok\n") {
            return None;
        }
        let primary = ask_sentinel("sentinel master db")?;
        let is_named = |&id: &usize| primary.contains(&format!("ip\n{}\n", address::node(id)));
        let id = NODES.into_iter().find(is_named)?;
        let info = ask(lab, address::node(id), PORT, "info replication").ok()?;
        let is_settled = primary.contains("flags\nmaster\n")
            && info.matches("state=online").count() == NODES.len() - 1;
        is_settled.then_some(id)
    }

    fn switchover_command(&self, _: usize) -> Vec<String> {
        command_line(third_host(), SENTINEL_PORT, "sentinel failover db")
    }

    fn stored_writes(&self, lab: &Lab, primary: usize) -> Result<String> {
        ask(lab, address::node(primary), PORT, "lrange requests 0 -1")
    }
}
