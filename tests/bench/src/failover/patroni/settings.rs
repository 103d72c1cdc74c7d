//! The ways on which a client finds Patroni's primary, and their configuration.

use std::net::Ipv4Addr;

use lb_lab::lab::address;

use super::cluster::{API_PORT, PORT};
use crate::failover::harness::{Balancers, NODES, Way, server_lines};

pub(super) const WAYS: [Way; 5] = [
    Way::Lb,
    Way::Libpq,
    Way::Control,
    Way::VipManager,
    Way::Haproxy,
];
/// The ways that `lb` is compared with.
pub(super) const RIVALS: [Way; 3] = [Way::Libpq, Way::VipManager, Way::Haproxy];
/// The port of `lb` and HAProxy.
const BALANCER_PORT: u16 = 5000;
/// The address that vip-manager moves to the primary.
pub(super) const MANAGED_VIP: Ipv4Addr = Ipv4Addr::new(10, 87, 0, 101);

/// Returns libpq's connection string.
pub(super) fn connection_string(way: Way) -> String {
    // Without a balancer, only the client's own timeouts detect a host without power. 2 s is the
    // shortest `connect_timeout`.
    let timeouts = "connect_timeout=2 tcp_user_timeout=500";
    let target = match way {
        Way::VipManager => format!("host={MANAGED_VIP} port={PORT} {timeouts}"),
        Way::Libpq | Way::Control => {
            let hosts = NODES.map(|id| address::node(id).to_string()).join(",");
            format!("host={hosts} port={PORT} target_session_attrs=read-write {timeouts}")
        }
        _ => format!("host={} port={BALANCER_PORT}", Balancers::tcp_host(way)),
    };
    format!("{target} user=postgres sslmode=disable gssencmode=disable")
}

/// Returns the configuration of `lb`. All timing comes from the system.
pub(super) fn lb_toml() -> String {
    let servers = NODES.map(|id| address::node(id).to_string());
    format!(
        r#"[pool.db]
system = "patroni"
server = {servers:?}

[service.write]
listen = "{}:{BALANCER_PORT}"
pool = "db"
route = "leader"
"#,
        address::VIP
    )
}

/// Returns the defaults of HAProxy in Patroni's repository, with faster checks and retries. Replicas
/// are DOWN, so `downinter` decides when a promotion is noticed.
pub(crate) fn haproxy_defaults() -> String {
    format!(
        "defaults
  mode tcp
  retries 3
  option redispatch 1
  timeout client 30m
  timeout connect 500ms
  timeout server 30m
  timeout check 2s
  default-server check port {API_PORT} inter 1s fastinter 250ms downinter 250ms fall 2 rise 1
  default-server on-marked-down shutdown-sessions"
    )
}

/// Returns the `haproxy.cfg` of Patroni's repository, with [`haproxy_defaults`].
pub(super) fn haproxy_cfg() -> String {
    let (defaults, servers) = (haproxy_defaults(), server_lines(PORT, "maxconn 100"));
    format!(
        "global
  maxconn 100
{defaults}
listen write
  bind *:{BALANCER_PORT}
  option httpchk
  http-check expect status 200
  {servers}"
    )
}
