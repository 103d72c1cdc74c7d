//! The addresses and files of the compared balancers. All of them use the same three nodes and the
//! same checks, `/primary` and `/replica`.

use std::net::{Ipv4Addr, SocketAddrV4};

use lb_lab::balancer::{POOL, READ_SERVICE, WRITE_SERVICE};
use lb_lab::cluster::{API_PORT, HEALTH_PORT, api_address};
use lb_lab::lab::address::{READ, VIP, WRITE};
use lb_lab::lab::{NIC, ThreadCgroup};

use crate::failover::harness::{NODES, Way, server_lines};

/// All balancers. The slowest ones are last.
pub const WAYS: [Way; 5] = [Way::Push, Way::Poll, Way::Connect, Way::Tuned, Way::Usual];

/// Returns the addresses of the write service and of the read service. Each balancer has its own VIP.
pub fn addresses(way: Way) -> [SocketAddrV4; 2] {
    let index = WAYS.iter().take_while(|&&earlier| earlier != way).count();
    let vip = Ipv4Addr::from_bits(VIP.to_bits() + 1 + index as u32);
    [WRITE, READ].map(|service| SocketAddrV4::new(vip, service.port()))
}

/// Returns the `lb.toml` for `way`. `client_cgroup` is the cgroup of the clients on the same host.
pub fn lb_toml(way: Way, client_cgroup: &ThreadCgroup) -> String {
    let clients = match way {
        Way::Connect => format!("cgroup = \"{}\"", client_cgroup.path()),
        _ => format!("interface = \"{NIC}\"\nhook = \"tc\""),
    };
    let watch = match way {
        Way::Poll => "",
        _ => r#", watch = "/watch""#,
    };
    let server = |id| format!("{{ name = 'n{id}', address = '{}' }}", api_address(id));
    let (servers, [write, read]) = (NODES.map(server).join(", "), addresses(way));
    format!(
        r#"{clients}
[pool.{POOL}]
check = {{ type = "http", port = {HEALTH_PORT}, interval = "100ms", timeout = "90ms", rise = 1, fall = 2 }}
role = {{ leader = "/primary", replica = "/replica"{watch} }}
server = [{servers}]
[service.{WRITE_SERVICE}]
listen = "{write}"
pool = "{POOL}"
route = "leader"
queue_timeout = "30s"
[service.{READ_SERVICE}]
listen = "{read}"
pool = "{POOL}"
route = "replicas-first"
"#
    )
}

/// Returns the `haproxy.cfg` for `way`, with `log` as the log server.
///
/// `Usual` has the timeouts and checks of Patroni's example, with different ports, and like the
/// example it closes sessions when their server goes down. It also has the settings that HAProxy's
/// users add to avoid refused connections: retries, `option redispatch` and `timeout queue`.
/// `Tuned` has a short `timeout connect`, which is also the pause before a retry on the same server.
pub fn haproxy_cfg(way: Way, log: SocketAddrV4) -> String {
    let ([connect, check], retries, checks) = match way {
        Way::Usual => (
            ["4s", "5s"],
            "3\n  option redispatch",
            "inter 3s fall 3 rise 2",
        ),
        _ => (
            ["100ms", "90ms"],
            "10\n  option redispatch 1",
            "inter 100ms fall 2 rise 1",
        ),
    };
    let servers = server_lines(API_PORT, &format!("check port {HEALTH_PORT}"));
    let [write, read] = addresses(way);
    format!(
        "global
  maxconn 1000
  log {log} local0 notice
defaults
  log global
  mode tcp
  retries {retries}
  timeout client 30m
  timeout connect {connect}
  timeout queue 30s
  timeout server 30m
  timeout check {check}
  default-server {checks} on-marked-down shutdown-sessions
listen {WRITE_SERVICE}
  bind {write}
  option httpchk GET /primary
  http-check expect status 200
  {servers}
listen {READ_SERVICE}
  bind {read}
  option httpchk GET /replica
  http-check expect status 200
  {servers}"
    )
}
