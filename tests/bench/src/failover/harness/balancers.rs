//! Starts `lb` and HAProxy, and asks them which servers they use.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_lab::balancer::{Balancer, Status};
use lb_lab::binaries;
use lb_lab::lab::{Lab, Namespace, Process, address};

use super::{NODES, Way, output_of, third_host, third_namespace};

/// [`Way::Lb`] and [`Way::Haproxy`] in front of the same servers.
#[derive(Debug)]
pub struct Balancers {
    pub lb: Balancer,
    pub haproxy: Haproxy,
}

impl Balancers {
    /// Starts balancers for TCP, each on its own host. Does not wait until they serve.
    pub fn start_tcp(lab: &Lab, lb_toml: &str, haproxy_cfg: &str) -> Result<Self> {
        Ok(Self {
            lb: start_lb(lab, lab.balancer(), Way::Lb, lb_toml, |_| Ok(()))?,
            haproxy: Haproxy::start(lab, third_namespace(lab), Way::Haproxy, haproxy_cfg)?,
        })
    }

    /// Returns the address at which a balancer of [`Self::start_tcp`] must listen.
    pub fn tcp_host(way: Way) -> Ipv4Addr {
        match way.is_lb() {
            true => address::VIP,
            false => third_host(),
        }
    }

    /// Starts balancers for HTTP, both on the balancer's host. `lb` can restart as under systemd.
    /// Does not wait until they serve.
    pub fn start_http(lab: &Lab, lb_toml: &str, haproxy_cfg: &str) -> Result<Self> {
        let host = lab.balancer();
        Ok(Self {
            lb: start_lb(lab, host, Way::Lb, lb_toml, Balancer::use_descriptor_store)?,
            haproxy: Haproxy::start(lab, host, Way::Haproxy, haproxy_cfg)?,
        })
    }
}

/// Starts `lb` on `host`, after `prepare` has set its options. Does not wait until it serves.
pub fn start_lb(
    lab: &Lab,
    host: &Namespace,
    way: Way,
    toml: &str,
    prepare: impl FnOnce(&mut Balancer) -> Result<()>,
) -> Result<Balancer> {
    let mut lb = Balancer::on_host(lab, host, &way.slug(), toml)?;
    prepare(&mut lb)?;
    lb.start_process()?;
    Ok(lb)
}

/// Returns the file that `lb init` writes for a running cluster.
pub fn lb_init(host: &Namespace, arguments: &[&str]) -> Result<String> {
    let mut lb = Command::new(binaries::find("lb")?);
    output_of(host, lb.arg("init").args(arguments))
}

/// Returns true if a service of `lb` sends new connections to exactly these nodes, which are sorted.
pub fn sends_only_to(status: &Status, service: &str, nodes: &[usize]) -> bool {
    let mut targets = status.targets(service);
    targets.sort_unstable();
    let names = nodes.iter().map(|id| format!("n{id}"));
    targets.into_iter().eq(names)
}

/// A running HAProxy.
#[derive(Debug)]
pub struct Haproxy {
    pub process: Process,
    /// The admin socket.
    pub socket: PathBuf,
}

impl Haproxy {
    /// Adds an admin socket to the configuration, and starts HAProxy on `host`.
    pub fn start(lab: &Lab, host: &Namespace, way: Way, configuration: &str) -> Result<Self> {
        let path = lab.run_directory().join(way.slug());
        let [file, socket, log] = ["cfg", "sock", "log"].map(|it| path.with_extension(it));
        let global = format!("global\n  stats socket {} level admin", socket.display());
        fs::write(&file, format!("{global}\n{configuration}\n"))?;
        let mut command = Command::new("haproxy");
        command.arg("-db").arg("-f").arg(file);
        let process = host.spawn(command, &log)?;
        Ok(Self { process, socket })
    }

    /// Sends a command to the admin socket, and returns the answer.
    pub fn ask(&self, command: &str) -> Result<String> {
        let mut socket = UnixStream::connect(&self.socket).context("no HAProxy")?;
        socket.write_all(format!("{command}\n").as_bytes())?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer)?;
        Ok(answer)
    }

    /// Returns true if a section sends new connections to exactly these nodes, and their last checks
    /// have succeeded.
    pub fn sends_only_to(&self, section: &str, nodes: &[usize]) -> bool {
        /// The column `status` of `show stat`. It has `UP 1/2` for a server with a failed check.
        const STATUS: usize = 17;
        // Type 4 selects the servers.
        let table = self.ask("show stat -1 4 -1").unwrap_or_default();
        let used = table.lines().filter_map(|line| {
            let columns = Vec::from_iter(line.split(','));
            let status = columns.get(STATUS)?;
            let is_used = columns[0] == section && status.starts_with("UP");
            is_used.then(|| format!("{} {status}", columns[1]))
        });
        used.eq(nodes.iter().map(|id| format!("n{id} UP")))
    }
}

/// Returns HAProxy's lines for the servers `n1` to `n3`, each with this port and these options.
pub fn server_lines(port: u16, options: &str) -> String {
    let line = |id| format!("server n{id} {}:{port} {options}", address::node(id));
    NODES.map(line).join("\n  ")
}

/// Returns HAProxy's lines for a backup server on each node, with the state of that node in `backend`.
pub fn backup_lines(port: u16, backend: &str) -> String {
    let line = |id| {
        let host = address::node(id);
        format!("server any{id} {host}:{port} backup track {backend}/n{id}")
    };
    NODES.map(line).join("\n  ")
}
