//! The compared ways from a client to a server: directly, with `lb`, and with other load balancers.
//! All of them have a single NIC, use full NAT, and run in their own lab, so that they have
//! separate SNAT addresses and TIME_WAIT entries.
//!
//! Each program has the settings that its manual recommends for throughput:
//! - **nftables**: one rule for each direction, and connection tracking with the kernel's default
//!   settings.
//! - **HAProxy**: mode tcp, splicing, and enough connections. No logs or statistics.
//! - **nginx**: a long backlog, and no logs. For HTTP, it keeps its connections, and buffers no body.
//!
//! All proxies, including that of `lb`, get a larger range of source ports, as the manuals of
//! HAProxy and nginx recommend.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::e2e::server::{Protocol, Server};
use super::relay::Relay;
use lb_lab::balancer::{Balancer, Hook};
use lb_lab::lab::{Lab, NIC, Namespace, Process, Spec, address, firewall, ip};
use lb_lab::wait::wait_for;

/// The port of the server and of each balancer.
pub const PORT: u16 = 8080;
/// Timeout for the start of a program.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The key of a service that selects a server with a Maglev table.
pub(crate) const MAGLEV: &str = "algorithm = \"maglev\"";

// Settings of HAProxy.
const TCP: &str = "mode tcp";
const HTTP: &str = "mode http";
const REUSE: &str = "http-reuse always";
const H2: &str = "default-server proto h2";
/// With the default of 64 KiB, a large stream would wait for its window.
const H2_WINDOW: &str = "tune.h2.initial-window-size 1048576";
const SPLICE: &str = "option splice-auto";
const SPLICE_ALWAYS: &str = "option splice-request\n  option splice-response";

/// A way from the client to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// A direct connection.
    Direct,
    /// The baseline: a minimal program at TC that translates addresses without any state.
    Rewrite,
    /// A second copy of the baseline. Its difference to the first is the error of the method.
    RewriteControl,
    /// The baseline on the host of [`Self::LbWithFirewall`], whose firewall also gets each SYN.
    RewriteWithFirewall,
    /// A minimal program that only swaps MAC addresses, with the same hook as `lb`.
    Relay(Hook),
    /// `lb` with this hook.
    Lb(Hook),
    /// `lb` at TC, with `firewall = "obey"` on a host with a stateful firewall.
    LbWithFirewall,
    /// `lb` on the client's host, where it balances in `connect()`.
    LbConnect,
    /// The proxy of `lb`, with `hook = "none"`.
    LbProxy,
    /// DNAT and SNAT in the kernel.
    Nftables,
    /// HAProxy with mode tcp.
    Haproxy,
    /// HAProxy on the same host as [`Self::LbWithFirewall`].
    HaproxyWithFirewall,
    /// nginx with the stream module.
    NginxStream,
    /// `lb` with `mode = "http"`.
    LbHttp,
    /// The baseline for HTTP: HAProxy with mode http, which reuses its connections to the server.
    HaproxyHttp,
    /// A second copy of that baseline.
    HaproxyHttpControl,
    /// That baseline with splicing.
    HaproxyHttpSplice,
    /// nginx as a proxy for HTTP, which reuses its connections to the server.
    NginxHttp,
    /// `lb` with `mode = "http"`, for gRPC.
    LbGrpc,
    /// The baseline for gRPC: HAProxy with mode http and `proto h2`.
    HaproxyGrpc,
    /// A second copy of that baseline.
    HaproxyGrpcControl,
    /// A relay on hyper without any policy, for gRPC.
    HyperGrpc,
}

impl Way {
    /// All ways at layer 4.
    pub const ALL: [Self; 17] = [
        Self::Direct,
        Self::Rewrite,
        Self::RewriteControl,
        Self::RewriteWithFirewall,
        Self::Relay(Hook::Native),
        Self::Relay(Hook::Generic),
        Self::Relay(Hook::Tc),
        Self::Lb(Hook::Native),
        Self::Lb(Hook::Generic),
        Self::Lb(Hook::Tc),
        Self::LbWithFirewall,
        Self::LbConnect,
        Self::LbProxy,
        Self::Nftables,
        Self::Haproxy,
        Self::HaproxyWithFirewall,
        Self::NginxStream,
    ];

    /// The ways for HTTP/1, with the baseline first.
    pub const HTTP: [Self; 5] = [
        Self::HaproxyHttp,
        Self::HaproxyHttpControl,
        Self::HaproxyHttpSplice,
        Self::NginxHttp,
        Self::LbHttp,
    ];

    /// The ways for gRPC, with the baseline first.
    pub const GRPC: [Self; 4] = [
        Self::HaproxyGrpc,
        Self::HaproxyGrpcControl,
        Self::HyperGrpc,
        Self::LbGrpc,
    ];

    /// The ways that are always measured.
    pub const REFERENCES: [Self; 3] = [Self::Direct, Self::Rewrite, Self::RewriteControl];

    /// The other ways that are measured if none are selected.
    pub const DEFAULT: [Self; 9] = [
        Self::RewriteWithFirewall,
        Self::Lb(Hook::Tc),
        Self::LbWithFirewall,
        Self::LbConnect,
        Self::LbProxy,
        Self::Nftables,
        Self::Haproxy,
        Self::HaproxyWithFirewall,
        Self::NginxStream,
    ];

    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Rewrite => "rewrite only",
            Self::RewriteControl => "rewrite only, control",
            Self::RewriteWithFirewall => "rewrite only, firewall",
            Self::Relay(Hook::Native) => "redirect only, xdp-native",
            Self::Relay(Hook::Generic) => "redirect only, xdp-generic",
            Self::Relay(Hook::Tc) => "redirect only, tc",
            Self::Lb(Hook::Native) => "lb xdp-native",
            Self::Lb(Hook::Generic) => "lb xdp-generic",
            Self::Lb(Hook::Tc) => "lb tc",
            Self::LbWithFirewall => "lb, firewall",
            Self::HaproxyWithFirewall => "HAProxy, firewall",
            Self::LbConnect => "lb, in connect()",
            Self::LbProxy => "lb proxy",
            Self::Nftables => "nftables DNAT+SNAT",
            Self::Haproxy => "HAProxy TCP",
            Self::NginxStream => "nginx stream",
            Self::LbHttp => "lb http",
            Self::HaproxyHttp => "HAProxy HTTP",
            Self::HaproxyHttpControl => "HAProxy HTTP, control",
            Self::HaproxyHttpSplice => "HAProxy HTTP, splicing",
            Self::NginxHttp => "nginx HTTP",
            Self::LbGrpc => "lb gRPC",
            Self::HaproxyGrpc => "HAProxy gRPC",
            Self::HaproxyGrpcControl => "HAProxy gRPC, control",
            Self::HyperGrpc => "hyper alone",
        }
    }

    /// Returns true if `lb` is the balancer.
    pub fn runs_lb(self) -> bool {
        matches!(
            self,
            Self::Lb(_)
                | Self::LbWithFirewall
                | Self::LbConnect
                | Self::LbProxy
                | Self::LbHttp
                | Self::LbGrpc
        )
    }

    /// Returns true if the kernel forwards the data, and an agent of `lb` runs beside it.
    pub fn has_agent(self) -> bool {
        self.runs_lb() && !self.is_proxy()
    }

    /// Returns true if a process forwards the data.
    pub fn is_proxy(self) -> bool {
        matches!(
            self,
            Self::LbProxy | Self::Haproxy | Self::HaproxyWithFirewall | Self::NginxStream
        ) || Self::HTTP.contains(&self)
            || Self::GRPC.contains(&self)
    }

    /// Returns the description of the lab.
    pub fn spec(self) -> Spec {
        let spec = crate::benchmark_spec(1);
        match self {
            Self::Lb(Hook::Native) => spec,
            // With native XDP on veth, partial checksums are treated as complete, and nothing
            // completes them.
            Self::Relay(Hook::Native) => spec.checksums_verified(),
            Self::LbConnect => spec
                .without_peer_program()
                .agent_as_root("clients in another namespace would get the proxy"),
            _ => spec.without_peer_program(),
        }
    }

    /// Returns the address to which the client connects to reach the server.
    pub fn client_target(self) -> SocketAddrV4 {
        let address = match self {
            Self::Direct | Self::Relay(_) => address::node(1),
            // This address must be unique on the machine, because `connect()` is handled in all
            // network namespaces.
            Self::LbConnect => Ipv4Addr::new(10, 87, 0, 99),
            _ => address::VIP,
        };
        SocketAddrV4::new(address, PORT)
    }

    /// Starts the load balancer.
    pub fn start(self, lab: &Lab, settings: LbSettings<'_>) -> Result<Running> {
        Ok(match self {
            Self::Direct => Running::Nothing,
            Self::Rewrite | Self::RewriteControl => {
                add_addresses(lab.balancer(), &[address::VIP])?;
                Running::Program(Box::new(Relay::start_rewriting(lab)?))
            }
            Self::RewriteWithFirewall => {
                add_addresses(lab.balancer(), &[address::VIP])?;
                firewall::deny_by_default(lab.balancer())?;
                Running::Program(Box::new(Relay::start_rewriting_behind_firewall(lab)?))
            }
            Self::Relay(hook) => Running::Program(Box::new(Relay::start(lab, hook)?)),
            Self::Lb(hook) => {
                let top = format!("interface = \"{NIC}\"\nhook = \"{}\"", hook.name());
                lb(
                    lab,
                    self,
                    settings,
                    &format!("{top}\ncgroup = \"none\"\nfirewall = \"bypass\""),
                )?
            }
            Self::LbWithFirewall => {
                firewall::deny_by_default(lab.balancer())?;
                let top = format!("interface = \"{NIC}\"\nhook = \"tc\"\ncgroup = \"none\"");
                lb(lab, self, settings, &format!("{top}\nfirewall = \"obey\""))?
            }
            Self::HaproxyWithFirewall => {
                firewall::deny_by_default(lab.balancer())?;
                haproxy(lab, &[TCP, SPLICE])?
            }
            Self::LbConnect => {
                let cgroup = settings.cgroup.context("the clients have no cgroup")?;
                lb(lab, self, settings, &format!("cgroup = \"{cgroup}\""))?
            }
            Self::LbProxy | Self::LbHttp | Self::LbGrpc => {
                prepare_host_of_proxy(lab)?;
                lb(lab, self, settings, "hook = \"none\"")?
            }
            Self::Nftables => nftables(lab)?,
            Self::Haproxy => haproxy(lab, &[TCP, SPLICE])?,
            Self::HaproxyHttp | Self::HaproxyHttpControl => haproxy(lab, &[HTTP, REUSE])?,
            Self::HaproxyHttpSplice => haproxy(lab, &[HTTP, REUSE, SPLICE_ALWAYS])?,
            Self::HaproxyGrpc | Self::HaproxyGrpcControl => {
                haproxy(lab, &[HTTP, REUSE, H2, H2_WINDOW])?
            }
            Self::HyperGrpc => {
                prepare_host_of_proxy(lab)?;
                Running::Thread(Server::start(lab.balancer(), Protocol::GrpcRelay)?)
            }
            Self::NginxStream => nginx_stream(lab)?,
            Self::NginxHttp => nginx_http(lab)?,
        })
    }
}

/// Settings for the ways with `lb`.
#[derive(Debug, Clone, Copy)]
pub struct LbSettings<'a> {
    /// Another build of `lb`.
    pub program: Option<&'a Path>,
    /// The cgroup of the clients, for [`Way::LbConnect`].
    pub cgroup: Option<&'a str>,
}

/// A running load balancer. Dropping it ends its process.
#[derive(Debug)]
pub enum Running {
    /// The lab has all the state.
    Nothing,
    /// A minimal kernel program.
    Program(Box<Relay>),
    /// `lb`.
    Lb(Box<Balancer>),
    /// Another proxy.
    Proxy(Process),
    /// A proxy in this process.
    Thread(Server),
}

impl Running {
    /// Returns the ID of the process, if there is one.
    pub fn pid(&self) -> Option<u32> {
        match self {
            Self::Nothing | Self::Program(_) | Self::Thread(_) => None,
            Self::Lb(balancer) => balancer.pid(),
            Self::Proxy(process) => Some(process.pid()),
        }
    }
}

fn lb(lab: &Lab, way: Way, settings: LbSettings<'_>, top: &str) -> Result<Running> {
    // With only one server, the kernel program would not read a Maglev table. The table gives each
    // client port a fixed server, so the node has as many sockets as with one address.
    let count = if matches!(way, Way::Lb(_) | Way::LbWithFirewall) {
        3
    } else {
        1
    };
    let servers: Vec<Ipv4Addr> = (1..=count).map(address::node).collect();
    add_addresses(lab.node(1), &servers[1..])?;
    let balancer = start_lb(
        lab,
        settings.program,
        top,
        way.client_target(),
        &servers,
        if matches!(way, Way::LbHttp | Way::LbGrpc) {
            "mode = \"http\""
        } else {
            MAGLEV
        },
    )?;
    Ok(Running::Lb(Box::new(balancer)))
}

/// Starts `lb` with the settings `top` and one service, and waits until it uses all `servers`.
/// `service` has further keys of the service.
pub(crate) fn start_lb(
    lab: &Lab,
    program: Option<&Path>,
    top: &str,
    listen: SocketAddrV4,
    servers: &[Ipv4Addr],
    service: &str,
) -> Result<Balancer> {
    let entry = |address| format!("{{ name = \"{address}\", address = \"{address}:{PORT}\" }}");
    let entries = servers.iter().map(entry).collect::<Vec<_>>().join(", ");
    let toml = format!(
        r#"{top}
[pool.bench]
server = [{entries}]
check = {{ type = "tcp", interval = "2s", rise = 1, fall = 10 }}
[service.bench]
listen = "{listen}"
pool = "bench"
route = "any"
{service}
"#
    );
    let mut balancer = Balancer::with_configuration(lab, &toml)?;
    balancer.set_program(program.map(Path::to_owned));
    balancer.start_process()?;
    balancer.wait_for_status("waiting for the service", START_TIMEOUT, |status| {
        status.targets("bench").len() == servers.len()
    })?;
    Ok(balancer)
}

fn nftables(lab: &Lab) -> Result<Running> {
    let (node, vip, balancer_address) = (address::node(1), address::VIP, address::BALANCER);
    add_addresses(lab.balancer(), &[vip])?;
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
    ip daddr {vip} tcp dport {PORT} dnat to {node}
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
    Ok(Running::Nothing)
}

fn haproxy(lab: &Lab, settings: &[&str]) -> Result<Running> {
    let is_global = |setting: &&str| setting.starts_with("tune.");
    let (global, settings): (Vec<&str>, Vec<&str>) = settings.iter().copied().partition(is_global);
    let (global, settings) = (global.join("\n  "), settings.join("\n  "));
    let (node, vip) = (address::node(1), address::VIP);
    prepare_host_of_proxy(lab)?;
    let text = format!(
        "global
  maxconn 4000
  fd-hard-limit 20000
  {global}
defaults
  {settings}
  timeout connect 5s
  timeout client 60s
  timeout server 60s
listen bench
  bind {vip}:{PORT}
  server n1 {node}:{PORT}
"
    );
    let file = lab.run_directory().join("haproxy.cfg");
    fs::write(&file, text)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    let log = lab.run_directory().join("haproxy.log");
    Ok(Running::Proxy(lab.balancer().spawn(command, &log)?))
}

fn nginx_stream(lab: &Lab) -> Result<Running> {
    let (node, vip) = (address::node(1), address::VIP);
    let module = "load_module /usr/lib/nginx/modules/ngx_stream_module.so;";
    let server = format!("listen {vip}:{PORT} backlog=4096; proxy_pass {node}:{PORT};");
    nginx(lab, module, &format!("stream {{ server {{ {server} }} }}"))
}

/// By default, nginx would close a connection after 1000 requests, write large bodies to files, and
/// copy them in steps of 4 or 16 KiB.
fn nginx_http(lab: &Lab) -> Result<Running> {
    let (node, vip) = (address::node(1), address::VIP);
    let http = format!(
        "http {{
  access_log off;
  keepalive_requests 1000000000;
  client_max_body_size 0;
  client_body_buffer_size 64k;
  upstream bench {{ server {node}:{PORT}; keepalive 2000; keepalive_requests 1000000000; }}
  server {{
    listen {vip}:{PORT} backlog=4096;
    location / {{
      proxy_pass http://bench;
      proxy_http_version 1.1;
      proxy_set_header Connection \"\";
      proxy_request_buffering off;
      proxy_buffering off;
      proxy_buffer_size 64k;
      proxy_buffers 4 64k;
    }}
  }}
}}"
    );
    nginx(lab, "", &http)
}

/// Starts nginx as a single process, without workers. nginx clears the environment of its workers,
/// so the cleanup of a killed lab could not recognize them by their environment.
fn nginx(lab: &Lab, modules: &str, block: &str) -> Result<Running> {
    prepare_host_of_proxy(lab)?;
    let run = lab.run_directory();
    let text = format!(
        "{modules}
daemon off;
master_process off;
pid {run}/nginx.pid;
error_log {run}/nginx.err crit;
worker_rlimit_nofile 20000;
events {{ worker_connections 8192; }}
{block}
",
        run = run.display(),
    );
    let file = run.join("nginx.conf");
    fs::write(&file, text)?;
    let mut command = Command::new("nginx");
    command.arg("-c").arg(&file);
    command.arg("-e").arg(run.join("nginx.err"));
    let log = run.join("nginx.log");
    Ok(Running::Proxy(lab.balancer().spawn(command, &log)?))
}

/// Gives the balancer's host the VIP, more source ports and a long backlog.
fn prepare_host_of_proxy(lab: &Lab) -> Result<()> {
    add_addresses(lab.balancer(), &[address::VIP])?;
    let balancer = lab.balancer();
    balancer.set_sysctl("ipv4/ip_local_port_range", "1024 65535")?;
    balancer.set_sysctl("core/somaxconn", "4096")
}

/// Adds addresses to the NIC of `host`. There is no check for duplicate addresses in a lab.
pub(crate) fn add_addresses(host: &Namespace, addresses: &[Ipv4Addr]) -> Result<()> {
    let add = |address| format!("addr add {address}/32 dev {NIC}");
    ip::batch(host.name(), &addresses.iter().map(add).collect::<Vec<_>>())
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
