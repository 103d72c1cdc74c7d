//! The compared ways from a client to a server: directly, with `lb`, and with other load balancers.
//! All of them have a single NIC, use full NAT, and run in their own lab, so that they have
//! separate SNAT addresses and TIME_WAIT entries.
//!
//! Each program has the settings that its manual recommends for throughput:
//! - **nftables**: one rule for each direction, and connection tracking with the kernel's default
//!   settings.
//! - **HAProxy**: mode tcp, one thread per CPU (the default), splicing, and enough connections. No
//!   logs or statistics.
//! - **nginx stream**: one process per CPU with `reuseport`, a long backlog, and no logs.
//!
//! All proxies, including that of `lb`, get a larger range of source ports, as the manuals of
//! HAProxy and nginx recommend.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::load::{BULK, HTTP};
use super::relay::Relay;
use lb_lab::balancer::{Balancer, Hook};
use lb_lab::lab::{Cgroup, Lab, NIC, Process, Spec, address};
use lb_lab::wait::wait_for;

/// Timeout for the start of a program.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A way from the client to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// A direct connection.
    Direct,
    /// A minimal program that only swaps MAC addresses, with the same hook as `lb`.
    Relay(Hook),
    /// `lb` with this hook.
    Lb(Hook),
    /// `lb` on the client's host, where it balances in `connect()`.
    LbConnect,
    /// The proxy of `lb`, with `hook = "none"`.
    LbProxy,
    /// DNAT and SNAT in the kernel.
    Nftables,
    /// HAProxy with mode tcp.
    Haproxy,
    /// nginx with the stream module.
    NginxStream,
}

impl Way {
    /// All ways. The direct connection comes first, because all other ways are compared with it.
    pub const ALL: [Self; 12] = [
        Self::Direct,
        Self::Relay(Hook::Native),
        Self::Relay(Hook::Generic),
        Self::Relay(Hook::Tc),
        Self::Lb(Hook::Native),
        Self::Lb(Hook::Generic),
        Self::Lb(Hook::Tc),
        Self::LbConnect,
        Self::LbProxy,
        Self::Nftables,
        Self::Haproxy,
        Self::NginxStream,
    ];

    /// The ways that are measured if none are selected.
    pub const DEFAULT: [Self; 7] = [
        Self::Direct,
        Self::Relay(Hook::Tc),
        Self::Lb(Hook::Tc),
        Self::LbConnect,
        Self::LbProxy,
        Self::Nftables,
        Self::Haproxy,
    ];

    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Relay(Hook::Native) => "redirect only, xdp-native",
            Self::Relay(Hook::Generic) => "redirect only, xdp-generic",
            Self::Relay(Hook::Tc) => "redirect only, tc",
            Self::Lb(Hook::Native) => "lb xdp-native",
            Self::Lb(Hook::Generic) => "lb xdp-generic",
            Self::Lb(Hook::Tc) => "lb tc",
            Self::LbConnect => "lb, in connect()",
            Self::LbProxy => "lb proxy",
            Self::Nftables => "nftables DNAT+SNAT",
            Self::Haproxy => "HAProxy TCP",
            Self::NginxStream => "nginx stream",
        }
    }

    /// Returns the description of the lab.
    pub fn spec(self) -> Spec {
        let spec = crate::benchmark_spec(1);
        match self {
            Self::Lb(Hook::Native) => spec,
            // With native XDP on veth, partial checksums are treated as complete, and nothing
            // completes them.
            Self::Relay(Hook::Native) => spec.checksums_verified(),
            _ => spec.without_peer_program(),
        }
    }

    /// Returns the address to which the client connects to reach `port` of the server.
    pub fn client_target(self, port: u16) -> SocketAddrV4 {
        let address = match self {
            Self::Direct | Self::Relay(_) => address::node(1),
            // This address must be unique on the machine, because `connect()` is handled in all
            // network namespaces.
            Self::LbConnect => Ipv4Addr::new(10, 87, 0, 99),
            _ => address::VIP,
        };
        SocketAddrV4::new(address, port)
    }

    /// Starts the load balancer.
    pub fn start(self, lab: &Lab) -> Result<Running> {
        let running = match self {
            Self::Direct => Running::default(),
            Self::Relay(hook) => Running {
                _relay: Some(Relay::start(lab, hook)?),
                ..Running::default()
            },
            Self::Lb(hook) => {
                let top = format!("interface = \"{NIC}\"\nhook = \"{}\"\n", hook.name());
                lb(lab, self, top)?
            }
            Self::LbConnect => {
                let cgroup = Cgroup::enter()?;
                let top = format!("cgroup = \"{}\"\n", cgroup.path());
                Running {
                    cgroup: Some(cgroup),
                    ..lb(lab, self, top)?
                }
            }
            Self::LbProxy => {
                prepare_host_of_proxy(lab)?;
                lb(lab, self, "hook = \"none\"\n".to_owned())?
            }
            Self::Nftables => nftables(lab)?,
            Self::Haproxy => haproxy(lab)?,
            Self::NginxStream => nginx_stream(lab)?,
        };
        Ok(running)
    }
}

/// A running load balancer. Dropping it ends the processes.
#[derive(Debug, Default)]
pub struct Running {
    _relay: Option<Relay>,
    _balancer: Option<Balancer>,
    _processes: Vec<Process>,
    /// Must be dropped last.
    cgroup: Option<Cgroup>,
}

impl Running {
    /// Returns the cgroup with the connections that are load balanced.
    pub const fn cgroup(&self) -> Option<&Cgroup> {
        self.cgroup.as_ref()
    }
}

fn lb(lab: &Lab, way: Way, mut toml: String) -> Result<Running> {
    let node = address::node(1);
    for (name, port) in [("http", HTTP), ("bulk", BULK)] {
        toml += &format!(
            r#"
[pool.{name}]
server = [{{ name = "n1", address = "{node}:{port}" }}]
check = {{ type = "tcp", port = {HTTP}, interval = "500ms", rise = 1, fall = 10 }}
[service.{name}]
listen = "{listen}"
pool = "{name}"
route = "any"
"#,
            listen = way.client_target(port),
        );
    }
    let mut balancer = Balancer::with_configuration(lab, &toml)?;
    balancer.start_process()?;
    balancer.wait_for_status("waiting for both services", START_TIMEOUT, |status| {
        ["http", "bulk"]
            .iter()
            .all(|name| !status.targets(name).is_empty())
    })?;
    Ok(Running {
        _balancer: Some(balancer),
        ..Running::default()
    })
}

fn nftables(lab: &Lab) -> Result<Running> {
    let (node, vip, balancer_address) = (address::node(1), address::VIP, address::BALANCER);
    add_vip(lab, vip)?;
    let balancer = lab.balancer();
    balancer.set_sysctl("ipv4/ip_forward", "1")?;
    // The kernel would tell the client to use another route, because packets leave through the
    // interface on which they arrived.
    balancer.set_sysctl("ipv4/conf/all/send_redirects", "0")?;
    balancer.set_sysctl(&format!("ipv4/conf/{NIC}/send_redirects"), "0")?;
    let rules = format!(
        "table ip bench {{
  chain in {{
    type nat hook prerouting priority dstnat;
    ip daddr {vip} tcp dport {{ {HTTP}, {BULK} }} dnat to {node}
  }}
  chain out {{
    type nat hook postrouting priority srcnat;
    ip daddr {node} snat to {balancer_address}
  }}
}}
"
    );
    let file = lab.run_directory().join("bench.nft");
    fs::write(&file, rules)?;
    let mut nft = Command::new("nft");
    nft.arg("-f").arg(&file);
    run_to_end(lab, nft)?;
    Ok(Running::default())
}

fn haproxy(lab: &Lab) -> Result<Running> {
    let (node, vip) = (address::node(1), address::VIP);
    prepare_host_of_proxy(lab)?;
    let mut text = "global
  maxconn 4000
  fd-hard-limit 20000
defaults
  mode tcp
  option splice-auto
  timeout connect 5s
  timeout client 60s
  timeout server 60s
"
    .to_owned();
    for (name, port) in [("http", HTTP), ("bulk", BULK)] {
        text += &format!("listen {name}\n  bind {vip}:{port}\n  server n1 {node}:{port}\n");
    }
    let file = lab.run_directory().join("haproxy.cfg");
    fs::write(&file, text)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    let log = lab.run_directory().join("haproxy.log");
    Ok(Running {
        _processes: vec![lab.balancer().spawn(command, &log)?],
        ..Running::default()
    })
}

fn nginx_stream(lab: &Lab) -> Result<Running> {
    let (node, vip) = (address::node(1), address::VIP);
    prepare_host_of_proxy(lab)?;
    let mut text = String::new();
    for port in [HTTP, BULK] {
        text += &format!(
            "server {{ listen {vip}:{port} reuseport backlog=4096; proxy_pass {node}:{port}; }}\n"
        );
    }
    let module = "/usr/lib/nginx/modules/ngx_stream_module.so";
    let top = format!("load_module {module};\n");
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let processes = (0..cpus)
        .map(|index| {
            nginx(
                lab,
                NginxHost::Balancer,
                index,
                &top,
                &format!("stream {{\n{text}}}\n"),
            )
        })
        .collect::<Result<_>>()?;
    Ok(Running {
        _processes: processes,
        ..Running::default()
    })
}

/// The host of an nginx process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NginxHost {
    /// The balancer.
    Balancer,
    /// The lab's node.
    Node,
}

/// Starts nginx as a single process, without workers. nginx clears the environment of its workers,
/// so the cleanup of a killed lab could not recognize them by their environment.
pub fn nginx(
    lab: &Lab,
    proxy_host: NginxHost,
    index: usize,
    top: &str,
    block: &str,
) -> Result<Process> {
    let (namespace, name) = match proxy_host {
        NginxHost::Balancer => (lab.balancer(), format!("nginx-{index}")),
        NginxHost::Node => (lab.node(1), format!("nginx-node-{index}")),
    };
    let run = lab.run_directory();
    let text = format!(
        "{top}daemon off;
master_process off;
pid {run}/{name}.pid;
error_log {run}/{name}.err crit;
worker_rlimit_nofile 20000;
events {{ worker_connections 8192; }}
{block}",
        run = run.display(),
    );
    let file = run.join(format!("{name}.conf"));
    fs::write(&file, text)?;
    let mut command = Command::new("nginx");
    command.arg("-c").arg(&file);
    command.arg("-e").arg(run.join(format!("{name}.err")));
    namespace.spawn(command, &run.join(format!("{name}.log")))
}

/// Gives the balancer's host the VIP, more source ports and a long backlog.
fn prepare_host_of_proxy(lab: &Lab) -> Result<()> {
    add_vip(lab, address::VIP)?;
    let balancer = lab.balancer();
    balancer.set_sysctl("ipv4/ip_local_port_range", "1024 65535")?;
    balancer.set_sysctl("core/somaxconn", "4096")
}

/// Adds the VIP to the balancer's host. There is no check for duplicate addresses in a lab.
fn add_vip(lab: &Lab, vip: Ipv4Addr) -> Result<()> {
    let mut ip = Command::new("ip");
    ip.args(["addr", "add", &format!("{vip}/32"), "dev", NIC]);
    run_to_end(lab, ip)
}

/// Runs a command in the balancer's namespace and waits until it has exited.
fn run_to_end(lab: &Lab, command: Command) -> Result<()> {
    let log = lab.run_directory().join("setup.log");
    let mut process = lab.balancer().spawn(command, &log)?;
    let status = wait_for(START_TIMEOUT, || process.exit_status())
        .context("a setup command does not exit")?;
    ensure!(status.success(), "{}", process.last_lines(5));
    Ok(())
}
