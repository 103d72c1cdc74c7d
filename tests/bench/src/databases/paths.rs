//! The lab of `databases`: a node with PostgreSQL and Redis, and four hosts with balancers. All but
//! one have a firewall.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path as FilePath, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_lab::balancer::Balancer;
use lb_lab::lab::address::{self, Family};
use lb_lab::lab::{Lab, NIC, Namespace, Process, firewall};
use lb_lab::wait::wait_until;

use super::loads::run_client;
use crate::peers::START_TIMEOUT;
use crate::scale::cpu_seconds;

/// The number of the host with HAProxy and PgBouncer.
const PEERS_HOST: usize = 4;
const PGBOUNCER_PORT: u16 = 6432;
/// The second HAProxy adds this to the ports.
const CONTROL_OFFSET: u16 = 10_000;
/// The same for HAProxy 3.
const NEW_OFFSET: u16 = 20_000;

/// A server. The value is its port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Database {
    Postgresql = 5432,
    Redis = 6379,
}

const PORTS: [u16; 2] = [Database::Postgresql as u16, Database::Redis as u16];

/// A way from the client to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    Lb,
    LbWithoutFirewall,
    LbProxy,
    Haproxy,
    /// A second HAProxy. Its difference to the first is the error of the method.
    HaproxyControl,
    NewHaproxy,
    Pgbouncer,
}

impl Path {
    const ALL: [Self; 8] = [
        Self::Direct,
        Self::Lb,
        Self::LbWithoutFirewall,
        Self::LbProxy,
        Self::Haproxy,
        Self::HaproxyControl,
        Self::NewHaproxy,
        Self::Pgbouncer,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Lb => "lb",
            Self::LbWithoutFirewall => "lb, no firewall",
            Self::LbProxy => "lb proxy",
            Self::Haproxy => "HAProxy",
            Self::HaproxyControl => "HAProxy, control",
            Self::NewHaproxy => "HAProxy 3",
            Self::Pgbouncer => "PgBouncer",
        }
    }

    /// Returns the address for clients, or `None` if the path does not lead to this `database`.
    pub(super) fn address(self, database: Database) -> Option<SocketAddr> {
        let port = database as u16;
        let (host, port) = match self {
            Self::Direct => return Some((address::node(1), port).into()),
            Self::Lb => (1, port),
            Self::LbWithoutFirewall => (2, port),
            Self::LbProxy => (3, port),
            Self::Haproxy => (PEERS_HOST, port),
            Self::HaproxyControl => (PEERS_HOST, port + CONTROL_OFFSET),
            Self::NewHaproxy => (PEERS_HOST, port + NEW_OFFSET),
            Self::Pgbouncer if database == Database::Postgresql => (PEERS_HOST, PGBOUNCER_PORT),
            Self::Pgbouncer => return None,
        };
        Some((Family::V4.nth_balancer(host), port).into())
    }
}

/// The running servers and balancers. The fields are dropped in this order.
pub(super) struct Hosts {
    balancers: Vec<(Path, Balancer)>,
    /// The servers count as the direct path.
    processes: Vec<(Path, Process)>,
    pub(super) lab: Lab,
}

impl Hosts {
    /// Starts everything, and waits until all paths work.
    pub(super) fn start(new_haproxy: Option<&FilePath>) -> Result<Self> {
        let spec = crate::benchmark_spec(1).balancers(PEERS_HOST);
        let lab = Lab::new(&spec.without_peer_program())?;
        let (node, peers) = (lab.node(1), &lab.balancers()[PEERS_HOST - 1]);
        let mut redis = Command::new("redis-server");
        redis.args(["--protected-mode", "no", "--save", ""]);
        let haproxy = |program: &FilePath, offset| start_haproxy(&lab, peers, program, offset);
        let mut processes = vec![
            (Path::Direct, start_postgresql(&lab)?),
            (
                Path::Direct,
                node.spawn_server(redis, &lab.run_directory().join("redis.log"))?,
            ),
            (Path::Haproxy, haproxy("haproxy".as_ref(), 0)?),
            (
                Path::HaproxyControl,
                haproxy("haproxy".as_ref(), CONTROL_OFFSET)?,
            ),
            (Path::Pgbouncer, start_pgbouncer(&lab, peers)?),
        ];
        if let Some(program) = new_haproxy {
            processes.push((Path::NewHaproxy, haproxy(program, NEW_OFFSET)?));
        }
        for host in [1, 3, PEERS_HOST] {
            firewall::deny_by_default(&lab.balancers()[host - 1])?;
        }
        let kernel = format!("interface = \"{NIC}\"\nhook = \"tc\"\ncgroup = \"none\"");
        let balancers = vec![
            (
                Path::Lb,
                start_lb(&lab, 1, &format!("{kernel}\nfirewall = \"obey\""))?,
            ),
            (
                Path::LbWithoutFirewall,
                start_lb(&lab, 2, &format!("{kernel}\nfirewall = \"bypass\""))?,
            ),
            (Path::LbProxy, start_lb(&lab, 3, "hook = \"none\"")?),
        ];
        let hosts = Self {
            balancers,
            processes,
            lab,
        };
        hosts.wait_until_ready()?;
        Ok(hosts)
    }

    /// Returns the paths whose programs run.
    pub(super) fn paths(&self) -> impl Iterator<Item = Path> {
        Path::ALL
            .into_iter()
            .filter(|&path| self.pid(path).is_some())
    }

    fn pid(&self, path: Path) -> Option<u32> {
        let balancers = self.balancers.iter().map(|(path, it)| (*path, it.pid()));
        let processes = self
            .processes
            .iter()
            .map(|(path, it)| (*path, Some(it.pid())));
        balancers
            .chain(processes)
            .find(|(other, _)| *other == path)?
            .1
    }

    /// Returns the CPU time of the process of a path.
    pub(super) fn cpu_seconds(&self, path: Path) -> Result<f64> {
        cpu_seconds(self.pid(path).context("the path has no process")?)
    }

    fn wait_until_ready(&self) -> Result<()> {
        let lab = &self.lab;
        for path in self.paths() {
            for (database, line) in [
                (Database::Postgresql, "psql -c SELECT"),
                (Database::Redis, "redis-cli -e"),
            ] {
                let works = |to| wait_until(START_TIMEOUT, || run_client(lab, line, to).is_ok());
                let logs = || {
                    self.processes
                        .iter()
                        .map(|(_, process)| process.last_lines(3))
                };
                ensure!(
                    path.address(database).is_none_or(works),
                    "{} does not lead to {database:?}:\n{}",
                    path.name(),
                    logs().collect::<Vec<_>>().join("\n")
                );
            }
        }
        let server = (address::node(1), Database::Postgresql as u16).into();
        run_client(lab, "pgbench -qi", server).map(drop)
    }
}

fn start_lb(lab: &Lab, host: usize, top: &str) -> Result<Balancer> {
    let (listen, node) = (Family::V4.nth_balancer(host), address::node(1));
    let tables = PORTS.map(|port| {
        format!(
            "[pool.p{port}]\nserver = [\"{node}:{port}\"]\ncheck = {{ type = \"tcp\", rise = 1 }}\n\
             [service.s{port}]\nlisten = \"{listen}:{port}\"\npool = \"p{port}\"\nroute = \"any\"\n"
        )
    });
    let toml = format!("{top}\n{}", tables.concat());
    let namespace = &lab.balancers()[host - 1];
    let mut balancer = Balancer::on_host(lab, namespace, &format!("lb{host}"), &toml)?;
    balancer.start_process()?;
    Ok(balancer)
}

fn start_haproxy(lab: &Lab, host: &Namespace, program: &FilePath, offset: u16) -> Result<Process> {
    let node = address::node(1);
    let sections = PORTS.map(|port| {
        let listen = port + offset;
        format!("listen p{port}\n  bind *:{listen}\n  server n1 {node}:{port}\n")
    });
    let text = format!(
        "global\n  maxconn 1000\ndefaults\n  mode tcp\n  timeout connect 5s\n  \
         timeout client 1m\n  timeout server 1m\n{}",
        sections.concat()
    );
    let file = lab.run_directory().join(format!("haproxy-{offset}.cfg"));
    fs::write(&file, text)?;
    let mut command = Command::new(program);
    command.arg("-db").arg("-f").arg(&file);
    host.spawn_server(command, &file.with_extension("log"))
}

/// Starts PgBouncer with its default, session pooling, which works with prepared statements.
fn start_pgbouncer(lab: &Lab, host: &Namespace) -> Result<Process> {
    let text = format!(
        "[databases]\npostgres = host={} user=postgres\n[pgbouncer]\nlisten_addr = 0.0.0.0\n\
         listen_port = {PGBOUNCER_PORT}\nauth_type = any\nunix_socket_dir =\n\
         log_connections = 0\nlog_disconnections = 0\n",
        address::node(1)
    );
    let file = lab.data_directory().join("pgbouncer.ini");
    fs::write(&file, text)?;
    let mut command = as_postgres("pgbouncer".as_ref());
    command.arg(file);
    host.spawn_server(command, &lab.run_directory().join("pgbouncer.log"))
}

fn start_postgresql(lab: &Lab) -> Result<Process> {
    let (programs, data) = (
        postgresql_programs()?,
        lab.data_directory().join("postgresql"),
    );
    let mut install = Command::new("install");
    install.args(["-d", "-o", "postgres"]).arg(&data);
    let mut initdb = as_postgres(&programs.join("initdb"));
    initdb.args(["--no-sync", "-A", "trust"]).arg(&data);
    for mut command in [install, initdb] {
        let output = command.output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{command:?}: {errors}");
    }
    fs::write(data.join("pg_hba.conf"), "host all all all trust\n")?;
    let mut postgres = as_postgres(&programs.join("postgres"));
    // The lab kills the server, which would leave files in /dev/shm behind.
    postgres.args(["-c", "dynamic_shared_memory_type=mmap"]);
    postgres.args(["-h", "*", "-k", "", "-F", "-D"]).arg(data);
    let log = lab.run_directory().join("postgresql.log");
    lab.node(1).spawn_server(postgres, &log)
}

/// Returns the directory with the programs of the newest PostgreSQL from Debian's packages.
fn postgresql_programs() -> Result<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let directories = versions.flatten().map(|version| version.path().join("bin"));
    let servers = directories.filter(|directory| directory.join("initdb").exists());
    servers.max().context("the package postgresql is missing")
}

fn as_postgres(program: &FilePath) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]);
    command.arg(program).current_dir("/");
    command
}
