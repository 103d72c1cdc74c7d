//! `lb` and HAProxy, each with one port for writes and reads.

use std::fs;
use std::net::SocketAddrV4;

use anyhow::{Result, ensure};
use lb_lab::balancer::Balancer;
use lb_lab::lab::{Lab, address};

use crate::failover::harness::{Balancers, Way};

/// Returns the address for the clients of `way`.
pub(super) const fn address_of(way: Way) -> SocketAddrV4 {
    let port = match way {
        Way::Haproxy => 8081,
        Way::FreshReads => 8082,
        Way::LeaderReads => 8083,
        _ => 8080,
    };
    SocketAddrV4::new(address::BALANCER, port)
}

/// Starts the balancers. HAProxy hides as many failures as it can without repeating an applied write.
pub(super) fn start(lab: &Lab, lb_toml: &str, haproxy_routes: &str) -> Result<Balancers> {
    let listen = address_of(Way::Haproxy);
    let haproxy_cfg = format!(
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
  {haproxy_routes}"
    );
    Balancers::start_http(lab, lb_toml, &haproxy_cfg)
}

/// Changes a key of the last service, so that the reload has something to apply.
pub(super) fn reload(lb: &Balancer) -> Result<()> {
    let [on, off] = [true, false].map(|value| format!("forwarded_for = {value}\n"));
    let toml = fs::read_to_string(lb.configuration())?;
    let toml = match toml.strip_suffix(&on) {
        Some(rest) => format!("{rest}{off}"),
        None => format!("{}{on}", toml.trim_end_matches(&off)),
    };
    fs::write(lb.configuration(), toml)?;
    lb.reload().map(drop)
}

/// Restarts `lb` as systemd does.
pub(super) fn restart(lb: &mut Balancer) -> Result<()> {
    let status = lb.terminate()?;
    ensure!(status.success(), "lb exited ({status})");
    lb.start_process()
}
