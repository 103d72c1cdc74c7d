//! The cluster and `lb` for `lab up` and `lab tour`: as root in a lab, else on loopback.

use std::env;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use lb_lab::balancer::{Balancer, Configuration, POOL, READ_SERVICE, WRITE_SERVICE};
use lb_lab::cluster::RaftCluster;
use lb_lab::deployment::{Deployment, START_TIMEOUT};
use lb_lab::lab::{Lab, Loopback, MEMORY_DIRECTORY, Namespace, Spec, address};
use lb_lab::privilege::is_privileged;

/// Number of nodes.
pub const NODES: usize = 3;
/// What a user without privileges is told.
pub const WITH_ROOT: &str = "Without privileges, lb runs as a proxy on loopback. With sudo or in a \
    privileged container, the demo has the eBPF data path, firewalls and a NAT.";
/// The address of the web page in a lab. Browsers on this machine can reach it.
const WEB_PAGE: SocketAddrV4 = SocketAddrV4::new(address::BALANCER, 8404);
/// New connections wait for a leader instead of being refused, even if a busy machine delays the
/// election.
const WRITE_QUEUE: &str = "queue_timeout = \"30s\"";
/// With `evidence`, a replaced leader has time to refuse the writes that it holds, so `lb` can repeat them.
const ROLE: &str = r#"leader = "/primary", replica = "/replica", evidence = "raft""#;

/// What a demonstration is started for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// `lab up`.
    Interactive,
    /// `lab tour`, which must also pass on a busy machine. The nodes keep their data in memory: see
    /// [`Spec::data_in_memory`].
    Tour,
}

impl Purpose {
    /// Returns the keys of the pool's `check`.
    fn check(self) -> String {
        let timeout = match self {
            // `lb` soon notices a leader that the user pauses.
            Self::Interactive => "100ms",
            // A node that answers late is not DOWN. This does not delay the failover, because the
            // host of a killed node refuses the check at once.
            Self::Tour => "10s",
        };
        format!(r#"interval = "100ms", timeout = "{timeout}", rise = 1, fall = 2"#)
    }

    fn spec(self) -> Spec {
        match self {
            Self::Interactive => Spec::interactive(NODES),
            Self::Tour => Spec::interactive(NODES).data_in_memory(),
        }
    }

    /// Returns the parent of the directory for the files on loopback.
    fn temporary_directory(self) -> PathBuf {
        let memory = Path::new(MEMORY_DIRECTORY);
        match self == Self::Tour && env::var_os("TMPDIR").is_none() && memory.is_dir() {
            true => memory.to_owned(),
            false => env::temp_dir(),
        }
    }
}

/// A running demonstration. Dropping it ends all processes.
pub struct Demo {
    /// Declared before the network, so that the processes end first.
    pub balancer: Balancer,
    pub cluster: RaftCluster,
    pub write: SocketAddrV4,
    pub read: SocketAddrV4,
    /// Selects a server for each request.
    pub http: SocketAddrV4,
    pub web: SocketAddrV4,
    network: Network,
}

enum Network {
    Lab(Box<Lab>),
    Loopback(Loopback),
}

impl Demo {
    /// Starts all processes, and returns when both services have a target. Calls `progress` with a
    /// description of each step.
    pub fn start(purpose: Purpose, progress: impl FnMut(&str)) -> Result<Self> {
        match is_privileged() {
            true => Self::in_lab(purpose, progress),
            false => Self::on_loopback(purpose, progress),
        }
    }

    fn in_lab(purpose: Purpose, progress: impl FnMut(&str)) -> Result<Self> {
        let change = |configuration: &mut Configuration| {
            configuration.check = purpose.check();
            configuration.role = ROLE;
            configuration.write_service = WRITE_QUEUE.to_owned();
            // The read service ends the file.
            configuration.read_service = http_service(address::HTTP);
            configuration.top = format!("web = {{ listen = \"{WEB_PAGE}\" }}");
        };
        let deployment = Deployment::start_with(&purpose.spec(), change, progress)?;
        Ok(Self {
            balancer: deployment.balancer,
            cluster: deployment.cluster,
            write: address::WRITE,
            read: address::READ,
            http: address::HTTP,
            web: WEB_PAGE,
            network: Network::Lab(Box::new(deployment.lab)),
        })
    }

    fn on_loopback(purpose: Purpose, mut progress: impl FnMut(&str)) -> Result<Self> {
        let loopback = Loopback::new(&purpose.temporary_directory())?;
        progress("starting the Raft nodes");
        let cluster = RaftCluster::start_on_loopback(&loopback, NODES)?;
        progress("waiting for a leader");
        cluster.wait_until_settled(START_TIMEOUT)?;
        progress("starting lb");
        let toml = proxy_toml(&loopback, &cluster, &purpose.check());
        let mut balancer = Balancer::on_loopback(&loopback, &toml)?;
        balancer.start_process()?;
        progress("waiting until both services have targets");
        balancer.wait_until_serving(START_TIMEOUT)?;
        Ok(Self {
            balancer,
            cluster,
            write: loopback.write(),
            read: loopback.read(),
            http: loopback.http(),
            web: loopback.web(),
            network: Network::Loopback(loopback),
        })
    }

    /// Returns the lab, or `None` on loopback.
    pub fn lab(&self) -> Option<&Lab> {
        match &self.network {
            Network::Lab(lab) => Some(lab),
            Network::Loopback(_) => None,
        }
    }

    /// Returns the namespace of the client.
    pub fn client(&self) -> &Namespace {
        match &self.network {
            Network::Lab(lab) => lab.nat_client(),
            Network::Loopback(loopback) => loopback.host(),
        }
    }

    /// Returns the directory with the configuration and the logs.
    pub fn directory(&self) -> &Path {
        match &self.network {
            Network::Lab(lab) => lab.run_directory(),
            Network::Loopback(loopback) => loopback.directory(),
        }
    }

    /// Ends all processes with SIGTERM, `lb` first, and removes everything else.
    ///
    /// # Errors
    /// A process does not exit, or not with status 0.
    pub fn shut_down(mut self) -> Result<()> {
        if self.balancer.pid().is_some() {
            let status = self.balancer.terminate()?;
            ensure!(status.success(), "lb exited with {status}");
        }
        self.cluster.terminate_all()
    }
}

/// Returns the configuration of `lb` on loopback.
fn proxy_toml(loopback: &Loopback, cluster: &RaftCluster, check: &str) -> String {
    let server = |id| {
        let node = cluster.addresses(id);
        let (api, port) = (node.api, node.health.port());
        format!("  {{ name = \"n{id}\", address = \"{api}\", check_port = {port} }},\n")
    };
    let servers: String = cluster.ids().map(server).collect();
    let (write, read, web) = (loopback.write(), loopback.read(), loopback.web());
    let http = http_service(loopback.http());
    format!(
        r#"hook = "none"
web = {{ listen = "{web}" }}

[pool.{POOL}]
check = {{ type = "http", {check} }}
role = {{ {ROLE} }}
server = [
{servers}]

[service.{WRITE_SERVICE}]
listen = "{write}"
pool = "{POOL}"
route = "leader"
{WRITE_QUEUE}

[service.{READ_SERVICE}]
listen = "{read}"
pool = "{POOL}"
route = "replicas-first"
{http}"#
    )
}

/// Returns the section of the service that selects a server for each request.
fn http_service(listen: SocketAddrV4) -> String {
    format!(
        r#"
[service.kv-http]
listen = "{listen}"
pool = "{POOL}"
mode = "http"
route = "leader"
reads = "replicas-first"
fresh_reads = true
{WRITE_QUEUE}
"#
    )
}
