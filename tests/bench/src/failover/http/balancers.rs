//! `lb` and HAProxy, each with one port for writes and reads.

use std::fs;
use std::net::SocketAddrV4;
use std::process::Command;

use anyhow::{Result, ensure};
use lb_lab::balancer::Balancer;
use lb_lab::cluster::{HEALTH_PORT, api_address};
use lb_lab::lab::{Lab, Process, address};

use super::NODES;

/// A balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Lb,
    Haproxy,
}

impl Way {
    pub(super) const BOTH: [Self; 2] = [Self::Lb, Self::Haproxy];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Lb => "lb",
            Self::Haproxy => "HAProxy",
        }
    }

    pub(super) const fn address(self) -> SocketAddrV4 {
        SocketAddrV4::new(address::BALANCER, 8080 + self as u16)
    }

    /// Returns the number of nodes that should share the reads.
    pub(super) const fn readers(self) -> usize {
        match self {
            Self::Lb => NODES.len() - 1,
            Self::Haproxy => NODES.len(),
        }
    }
}

/// Both running balancers.
#[derive(Debug)]
pub(super) struct Balancers {
    pub(super) lb: Balancer,
    has_forwarded_for: bool,
    pub(super) haproxy: Process,
}

impl Balancers {
    /// Does not wait until the balancers serve.
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let mut lb = Balancer::with_configuration(lab, &lb_toml(false))?;
        lb.use_descriptor_store()?;
        lb.start_process()?;
        let file = lab.run_directory().join("haproxy.cfg");
        fs::write(&file, haproxy_cfg())?;
        let mut command = Command::new("haproxy");
        command.arg("-db").arg("-f").arg(&file);
        Ok(Self {
            lb,
            has_forwarded_for: false,
            haproxy: lab.balancer().spawn(command, &file.with_extension("log"))?,
        })
    }

    /// Changes a key of the service, so that the reload has something to apply.
    pub(super) fn reload_lb(&mut self) -> Result<()> {
        self.has_forwarded_for ^= true;
        fs::write(self.lb.configuration(), lb_toml(self.has_forwarded_for))?;
        self.lb.reload().map(drop)
    }

    /// Restarts `lb` as systemd does.
    pub(super) fn restart_lb(&mut self) -> Result<()> {
        let status = self.lb.terminate()?;
        ensure!(status.success(), "lb exited ({status})");
        self.lb.start_process()
    }
}

fn lb_toml(forwarded_for: bool) -> String {
    let servers = NODES.map(|id| address::node(id).to_string());
    let listen = Way::Lb.address();
    format!(
        r#"hook = "none"
[pool.kv]
system = "raft-node"
server = {servers:?}
[service.api]
listen = "{listen}"
pool = "kv"
mode = "http"
route = "leader"
reads = "replicas-first"
forwarded_for = {forwarded_for}
"#
    )
}

/// Returns a file that hides as many failures as HAProxy can without repeating an applied write.
///
/// Until a check finds the next leader, the writes try the other nodes as backup servers. A 503 of
/// `raft-node` means that the write was not applied, so it is retried.
fn haproxy_cfg() -> String {
    let for_each_node = |line: fn(usize, SocketAddrV4) -> String| {
        NODES.map(|id| line(id, api_address(id))).join("\n  ")
    };
    let checked = for_each_node(|id, api| format!("server n{id} {api} check"));
    let backups = for_each_node(|id, api| format!("server any{id} {api} backup track ready/n{id}"));
    let listen = Way::Haproxy.address();
    format!(
        "global
  maxconn 1000
defaults
  mode http
  http-reuse always
  option redispatch 1
  retries 3
  timeout check 1s
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  default-server port {HEALTH_PORT} inter 100ms rise 1
frontend api
  bind {listen}
  use_backend ready if METH_GET
  default_backend leader
backend ready
  balance roundrobin
  retry-on all-retryable-errors
  option httpchk GET /ready
  default-server fall 2
  {checked}
backend leader
  retry-on conn-failure 503
  option allbackups
  option httpchk GET /primary
  default-server fall 1
  {checked}
  {backups}
"
    )
}
