//! `lb` and HAProxy in front of the same servers, and what their operator does for planned work.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_lab::balancer::Balancer;
use lb_lab::binaries;
use lb_lab::lab::{Lab, Process, address};

use super::{Work, output_of};
use crate::failover::patroni::cluster::{self, API_PORT, NODES, third_host, third_namespace};
use crate::options::Options;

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

/// The balancer that a client uses.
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

    pub(super) fn host(self) -> Ipv4Addr {
        match self {
            Self::Lb => address::VIP,
            Self::Haproxy => third_host(),
        }
    }
}

pub(super) struct Balancers {
    pub(super) lb: Balancer,
    _haproxy: Process,
    haproxy_socket: PathBuf,
    /// The service for switchovers, and the one for the drain of a replica.
    services: [Service; 2],
}

impl Balancers {
    pub(super) fn start(lab: &Lab, work: Work, options: &Options) -> Result<Self> {
        let quiet_time = options
            .quiet_time
            .map(|time| format!("quiet_time = '{time}ms'"));
        let toml = lb_toml(work, !options.without_login) + &quiet_time.unwrap_or_default();
        Self::with_files(lab, &toml, &haproxy_section(work), [Service::of(work); 2])
    }

    /// Starts `lb` with the file that `lb init` writes for the running Patroni cluster, at the VIP.
    pub(super) fn from_init(lab: &Lab, has_login: bool) -> Result<Self> {
        let mut init = Command::new(binaries::find("lb")?);
        init.args(["init", &format!("patroni://{}", address::node(1))]);
        if has_login {
            init.args(["--user", "postgres"]);
        }
        let toml = output_of(lab, &mut init)?.replace("\"*:", &format!("\"{}:", address::VIP));
        Self::with_files(lab, &toml, &tuned_haproxy_sections(), Service::OF_INIT)
    }

    fn with_files(lab: &Lab, toml: &str, sections: &str, services: [Service; 2]) -> Result<Self> {
        let mut lb = Balancer::with_configuration(lab, toml)?;
        lb.start_process()?;
        let run = lab.run_directory();
        let (file, haproxy_socket) = (run.join("haproxy.cfg"), run.join("rival.sock"));
        let global = format!(
            "global\n stats socket {} level admin\n",
            haproxy_socket.display()
        );
        fs::write(&file, global + sections)?;
        let mut haproxy = Command::new("haproxy");
        haproxy.arg("-db").arg("-f").arg(file);
        Ok(Self {
            lb,
            _haproxy: third_namespace(lab).spawn(haproxy, &run.join("haproxy.log"))?,
            haproxy_socket,
            services,
        })
    }

    /// Returns true if both balancers send new connections for writes only to `primary`, and those for
    /// reads to all other nodes.
    pub(super) fn follow(&self, primary: usize) -> bool {
        /// The column `status` of `show stat`.
        const STATUS: usize = 17;
        // Type 4 selects the servers.
        let (Ok(table), Ok(status)) = (self.ask_haproxy("show stat -1 4 -1"), self.lb.status())
        else {
            return false;
        };
        self.services.iter().all(|service| {
            let of_haproxy = table.lines().filter_map(|line| {
                let columns: Vec<&str> = line.split(',').collect();
                (*columns.get(STATUS)? == "UP" && columns[0] == service.name).then(|| columns[1])
            });
            let mut of_lb = status.targets(service.name);
            of_lb.sort_unstable();
            let nodes = NODES
                .iter()
                .filter(|&&id| (id == primary) == service.writes);
            let names: Vec<String> = nodes.map(|id| format!("n{id}")).collect();
            of_lb == names && of_haproxy.eq(&names)
        })
    }

    /// Runs a switchover within `lb pause --drain`. Just before it, HAProxy drains the primary `id`, and
    /// ends its sessions. `set maxconn frontend` could hold new connections, but it crashes HAProxy 2.6.
    pub(super) fn pause_for(&self, lab: &Lab, id: usize, switchover: &[String]) -> Result<()> {
        const HOLD_AND_RUN: &str = "import os, socket, sys
with socket.socket(socket.AF_UNIX) as admin:
    admin.connect(sys.argv[1]); admin.sendall(sys.argv[2].encode()); admin.makefile().read()
os.execvp(sys.argv[3], sys.argv[3:])";
        let service = self.services[0].name;
        let server = format!("{service}/n{id}");
        let hold = format!("set server {server} state drain; shutdown sessions server {server}\n");
        let mut command = Command::new(binaries::find("lb")?);
        command.env("LB_SOCKET", self.lb.socket());
        command.args([
            "pause",
            service,
            "--drain",
            "--switchover",
            "--",
            "python3",
            "-c",
            HOLD_AND_RUN,
        ]);
        command.arg(&self.haproxy_socket).arg(hold);
        output_of(lab, command.args(switchover)).map(drop)
    }

    /// Ends what [`Self::pause_for`] has begun in HAProxy, which must know the new primary by now.
    pub(super) fn end_haproxy_drain(&self, id: usize) -> Result<()> {
        let service = self.services[0].name;
        self.ask_haproxy(&format!("set server {service}/n{id} state ready"))
            .map(drop)
    }

    /// Drains a node in both balancers, and returns when `lb` has no connection left. HAProxy would
    /// keep the connections of a pool for any time, so they are then ended.
    pub(super) fn drain(&self, id: usize) -> Result<()> {
        let server = format!("{}/n{id}", self.services[1].name);
        let pool = &self.lb.status()?.pools[0].name;
        self.ask_haproxy(&format!("set server {server} state drain"))?;
        self.lb.lb(&["drain", &format!("{pool}/n{id}"), "--wait"])?;
        self.ask_haproxy(&format!("shutdown sessions server {server}"))
            .map(drop)
    }

    pub(super) fn end_drain(&self, id: usize) -> Result<()> {
        let service = self.services[1].name;
        self.ask_haproxy(&format!("set server {service}/n{id} state ready"))?;
        self.lb.lb(&["clear"]).map(drop)
    }

    fn ask_haproxy(&self, command: &str) -> Result<String> {
        let mut socket = UnixStream::connect(&self.haproxy_socket).context("no HAProxy")?;
        socket.write_all(format!("{command}\n").as_bytes())?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer)?;
        Ok(answer)
    }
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
    let servers = NODES.map(|id| format!(" server n{id} {}:{port} check\n", address::node(id)));
    format!(
        "listen {NAME}\n bind *:{PORT}\n maxconn 200\n timeout client 30m\n timeout server 30m\n \
         timeout connect 4s\n timeout check 5s\n option redispatch\n \
         {check} fall 3 rise 1 on-marked-down shutdown-sessions\n{}",
        servers.concat()
    )
}

/// Returns the sections for [`Service::OF_INIT`], with the fast checks and the retries of `--patroni`.
/// As with `lb`, a replica may lag by 16 MB, and the primary serves reads if no replica can.
fn tuned_haproxy_sections() -> String {
    let server = |id| format!(" server n{id} {}:{}\n", address::node(id), cluster::PORT);
    let servers = NODES.map(server).concat();
    let [write, read] = Service::OF_INIT.map(|service| service.port);
    format!(
        "defaults
 maxconn 200
 retries 3
 option redispatch 1
 timeout client 30m
 timeout server 30m
 timeout connect 500ms
 timeout check 2s
 default-server check port {API_PORT} inter 1s fastinter 250ms downinter 250ms fall 2 rise 1
 default-server on-marked-down shutdown-sessions
listen write
 bind *:{write}
 option httpchk GET /primary
{servers}listen read
 bind *:{read}
 balance leastconn
 option httpchk GET /replica?lag=16MB
 use_backend write if {{ nbsrv(read) eq 0 }}
{servers}"
    )
}
