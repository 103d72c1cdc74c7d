//! The services of `lb` and HAProxy, and their files.

use anyhow::Result;
use lb_lab::lab::{Lab, address};

use crate::failover::harness::{Balancers, NODES, lb_init, server_lines};
use crate::failover::patroni::cluster::{self, API_PORT};
use crate::failover::patroni::settings::haproxy_defaults;
use crate::options::{Options, Work};

/// The port of both balancers.
const PORT: u16 = 5000;
/// The name of the service, of the pool and of HAProxy's section.
const NAME: &str = "db";

/// A service of `lb`, and the section of HAProxy with the same name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) port: u16,
    pub(super) writes: bool,
}

impl Service {
    /// The services in the file of `lb init`.
    pub(super) const OF_INIT: [Self; 2] = [
        Self::new("write", PORT, true),
        Self::new("read", PORT + 1, false),
    ];

    const fn new(name: &'static str, port: u16, writes: bool) -> Self {
        Self { name, port, writes }
    }

    pub(super) const fn of(work: Work) -> Self {
        Self::new(NAME, PORT, work.writes())
    }
}

/// Starts the balancers with [`Service::of`] this work.
pub(super) fn start_for_work(lab: &Lab, work: Work, options: &Options) -> Result<Balancers> {
    let mut toml = lb_toml(work, !options.without_login);
    toml.extend(
        options
            .quiet_time
            .map(|time| format!("quiet_time = '{time}ms'")),
    );
    Balancers::start_tcp(lab, &toml, &haproxy_section(work))
}

/// Starts `lb` with the file that `lb init` writes for the running Patroni cluster, at the VIP.
pub(super) fn start_from_init(lab: &Lab, options: &Options) -> Result<Balancers> {
    let url = format!("patroni://{}", address::node(1));
    let toml = match options.without_login {
        true => lb_init(lab.client(), &[&url])?,
        false => lb_init(lab.client(), &[&url, "--user", "postgres"])?,
    };
    let toml = toml.replace("\"*:", &format!("\"{}:", address::VIP));
    Balancers::start_tcp(lab, &toml, &tuned_haproxy_sections())
}

/// Returns the configuration of `lb`. All timing comes from the system.
fn lb_toml(work: Work, can_ask: bool) -> String {
    let sessions = match (can_ask, work) {
        (false, _) => "sessions = false",
        (true, Work::RedisSwitchover) => "",
        (true, _) => "sessions.login.user = 'postgres'",
    };
    let (system, route) = match work {
        Work::PatroniSwitchover => ("patroni", "leader"),
        Work::RedisSwitchover => ("redis", "leader"),
        Work::ReplicaRestart => ("patroni", "replicas-first"),
    };
    let servers =
        NODES.map(|id| format!("{{ name = 'n{id}', address = '{}' }}", address::node(id)));
    format!(
        "[pool.{NAME}]\nsystem = '{system}'\n{sessions}\nserver = [{}]\n\
         [service.{NAME}]\nlisten = '{}:{PORT}'\npool = '{NAME}'\nroute = '{route}'\n",
        servers.join(", "),
        address::VIP
    )
}

/// Returns the usual section for the system, but with checks as frequent as those of `lb`.
fn haproxy_section(work: Work) -> String {
    let patroni =
        |path| format!("option httpchk GET {path}\n default-server port {API_PORT} inter 1s");
    let (check, port) = match work {
        Work::PatroniSwitchover => (patroni("/primary"), cluster::PORT),
        Work::ReplicaRestart => (patroni("/replica"), cluster::PORT),
        Work::RedisSwitchover => (
            "option tcp-check\n tcp-check send \"INFO replication\\r\\n\"\n \
             tcp-check expect string role:master\n default-server inter 250ms"
                .to_owned(),
            super::redis::PORT,
        ),
    };
    format!(
        "listen {NAME}\n bind *:{PORT}\n maxconn 200\n timeout client 30m\n timeout server 30m\n \
         timeout connect 4s\n timeout check 5s\n option redispatch\n \
         {check} fall 3 rise 1 on-marked-down shutdown-sessions\n {}",
        server_lines(port, "check")
    )
}

/// Returns the sections for [`Service::OF_INIT`], with the fast checks and the retries of `--patroni`.
/// As with `lb`, a replica may lag by 16 MB, and the primary serves reads if no replica can.
fn tuned_haproxy_sections() -> String {
    let (defaults, servers) = (haproxy_defaults(), server_lines(cluster::PORT, ""));
    let [write, read] = Service::OF_INIT.map(|service| service.port);
    format!(
        "{defaults}
  maxconn 200
listen write
  bind *:{write}
  option httpchk GET /primary
  {servers}
listen read
  bind *:{read}
  balance leastconn
  option httpchk GET /replica?lag=16MB
  use_backend write if {{ nbsrv(read) eq 0 }}
  {servers}"
    )
}
