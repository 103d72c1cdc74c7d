//! `lb` and HAProxy, each with one port for writes and reads.

use std::fs;
use std::net::SocketAddrV4;
use std::process::Command;

use anyhow::{Result, ensure};
use lb_lab::balancer::Balancer;
use lb_lab::lab::{Lab, Process, address};

use super::NODES;
use super::cluster::Cluster;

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
    lb_toml: String,
    has_forwarded_for: bool,
    pub(super) haproxy: Process,
}

impl Balancers {
    /// Does not wait until the balancers serve.
    pub(super) fn start<C: Cluster>(lab: &Lab, lb_toml: String) -> Result<Self> {
        let mut lb = Balancer::with_configuration(lab, &lb_toml)?;
        lb.use_descriptor_store()?;
        lb.start_process()?;
        let file = lab.run_directory().join("haproxy.cfg");
        fs::write(&file, haproxy_cfg(&C::haproxy_routes()))?;
        let mut command = Command::new("haproxy");
        command.arg("-db").arg("-f").arg(&file);
        Ok(Self {
            lb,
            lb_toml,
            has_forwarded_for: false,
            haproxy: lab.balancer().spawn(command, &file.with_extension("log"))?,
        })
    }

    /// Changes a key of the service, so that the reload has something to apply.
    pub(super) fn reload_lb(&mut self) -> Result<()> {
        self.has_forwarded_for ^= true;
        let toml = format!(
            "{}forwarded_for = {}\n",
            self.lb_toml, self.has_forwarded_for
        );
        fs::write(self.lb.configuration(), toml)?;
        self.lb.reload().map(drop)
    }

    /// Restarts `lb` as systemd does.
    pub(super) fn restart_lb(&mut self) -> Result<()> {
        let status = self.lb.terminate()?;
        ensure!(status.success(), "lb exited ({status})");
        self.lb.start_process()
    }
}

/// Returns a line of HAProxy's file for each node.
pub(super) fn for_each_node(line: fn(usize) -> String) -> String {
    NODES.map(line).join("\n  ")
}

/// Returns a file that hides as many failures as HAProxy can without repeating an applied write.
fn haproxy_cfg(routes: &str) -> String {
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
  default-server inter 100ms rise 1
frontend api
  bind {listen}
  {routes}
"
    )
}
