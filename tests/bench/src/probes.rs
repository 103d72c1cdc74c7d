//! Measures the agent's CPU usage while it checks a thousand servers once per second.
//!
//! A single node simulates all servers: it answers on every address of the servers' network. On a
//! veth, the sender of a packet also does the work of the receiver. So that this work is not
//! charged to the agent, the kernel processes received packets on the last CPU (RPS), as if a NIC's
//! interrupt arrived there. The node and the benchmark run on that CPU, too, and the agent runs on
//! the remaining CPUs.
//!
//! The check `connect` spends most of its time in the kernel's TCP stack. `baseline` measures this
//! part alone.

mod baseline;
mod tls_server;

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::Effort;
use super::report::Row;
use super::scale::cpu_seconds;
use lb_lab::balancer::Balancer;
use lb_lab::cluster::{API_PORT, HEALTH_PORT};
use lb_lab::fake::{FakeNode, ReportedRole};
use lb_lab::lab::{Lab, NIC, Namespace, address};
use lb_lab::wait::{interrupted, pause};
use tls_server::{Sessions, TlsServer};

const BENCH: &str = "probes";
/// Network of the servers' addresses.
const NETWORK: &str = "10.99.0.0/16";
/// Timeout for the first check of all servers.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The measured checks: name, and the settings `check` and `role` of the pool.
const CHECKS: [(&str, &str, &str); 6] = [
    ("connect", r#"type = "tcp", service_port = false"#, ""),
    ("connect and service port", r#"type = "tcp""#, ""),
    (
        "page",
        r#"type = "http", path = "/health", service_port = false"#,
        "",
    ),
    (
        "page and service port",
        r#"type = "http", path = "/health""#,
        "",
    ),
    (
        "role",
        r#"type = "http", service_port = false"#,
        r#"role = { leader = "/primary", replica = "/replica" }"#,
    ),
    (
        "role and service port",
        r#"type = "http""#,
        r#"role = { leader = "/primary", replica = "/replica" }"#,
    ),
];

/// The checks over TLS: name, and whether the server resumes sessions.
const TLS_CHECKS: [(&str, Sessions); 2] = [
    ("page over TLS", Sessions::Resumed),
    ("page over TLS, full handshake", Sessions::NotResumed),
];

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (servers, runs, window) = match effort {
        Effort::Full => (1000, 3, Duration::from_secs(10)),
        Effort::Quick => (1000, 1, Duration::from_secs(5)),
        Effort::Smoke => (20, 1, Duration::from_millis(200)),
    };
    let baseline_shares = measure(runs, || baseline_cpu_share(servers, window))?;
    let baseline_row = row("connect", servers, "minimal loop", &baseline_shares);
    let plain_checks = CHECKS.map(|(name, check, role)| (name, check, role, None));
    let https_check = r#"type = "https", path = "/health", service_port = false"#;
    let tls_checks = TLS_CHECKS.map(|(name, sessions)| (name, https_check, "", Some(sessions)));
    let mut rows = Vec::new();
    for (name, check, role, sessions) in plain_checks.into_iter().chain(tls_checks) {
        let shares = measure(runs, || {
            agent_cpu_share(servers, (check, role), sessions, window)
        })?;
        if shares.is_empty() {
            return Ok(rows);
        }
        rows.push(row(name, servers, "agent", &shares));
    }
    if let Some(connect) = rows.first_mut() {
        *connect = connect.clone().compare_with(&baseline_row, "minimal loop");
    }
    rows.insert(0, baseline_row);
    Ok(rows)
}

/// Repeats a measurement, until interrupted.
fn measure(runs: usize, share: impl Fn() -> Result<f64>) -> Result<Vec<f64>> {
    let runs = (0..runs).take_while(|_| !interrupted());
    runs.map(|_| share()).collect()
}

fn row(name: &str, servers: u16, path: &str, shares: &[f64]) -> Row {
    let percent: Vec<f64> = shares.iter().map(|share| 100.0 * share).collect();
    let name = format!("{name}, {servers} servers a second");
    Row::new(BENCH, &name, path, "% of a core", &percent)
}

/// A lab with the servers.
struct ProbeLab {
    cpus: Cpus,
    /// Declared before the lab, so that it is dropped first.
    _node: FakeNode,
    lab: Lab,
}

impl ProbeLab {
    fn new() -> Result<Self> {
        let cpus = Cpus::of_this_process()?;
        let lab = Lab::new(&crate::benchmark_spec(1))?;
        for namespace in [lab.balancer(), lab.switch(), lab.node(1)] {
            cpus.receive_on_last(namespace)?;
        }
        ip(lab.node(1), &format!("route add local {NETWORK} dev lo"))?;
        let node = address::node(1);
        ip(lab.balancer(), &format!("route add {NETWORK} via {node}"))?;
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        let node = || FakeNode::start(lab.node(1), 1, any, ReportedRole::replica(5));
        let _node = cpus.run_on_last(node)?;
        Ok(Self { cpus, _node, lab })
    }
}

/// Returns the CPU usage of the minimal loop, as a share of one core.
fn baseline_cpu_share(servers: u16, window: Duration) -> Result<f64> {
    let ProbeLab { cpus, lab, .. } = &ProbeLab::new()?;
    let servers =
        (0..servers).map(|server| SocketAddr::from((server_address(server), HEALTH_PORT)));
    let servers: Vec<SocketAddr> = servers.collect();
    cpus.run_on_others(|| {
        lab.balancer()
            .enter(|| baseline::cpu_share(&servers, window))
    })
}

/// Returns the CPU usage of `lb` with these checks, as a share of one core. `sessions` is set for
/// checks over TLS.
fn agent_cpu_share(
    servers: u16,
    (check, role): (&str, &str),
    sessions: Option<Sessions>,
    window: Duration,
) -> Result<f64> {
    let ProbeLab { cpus, lab, .. } = &ProbeLab::new()?;
    let tls_server = sessions.map(|sessions| cpus.run_on_last(|| TlsServer::start(lab, sessions)));
    let tls_server = tls_server.transpose()?;
    let port_and_tls_keys = match &tls_server {
        Some(tls_server) => tls_server.check_keys(),
        None => format!(", port = {HEALTH_PORT}"),
    };
    let configuration = configuration(servers, &format!("{check}{port_and_tls_keys}"), role);
    let mut balancer = Balancer::with_configuration(lab, &configuration)?;
    cpus.run_on_others(|| balancer.start_process())?;
    balancer.wait_for_status("all servers are UP", START_TIMEOUT, |status| {
        let servers = &status.pools[0].servers;
        servers.iter().all(|server| server.state == "UP")
    })?;
    let pid = balancer.pid().context("lb is not running")?;
    let (before, started) = (cpu_seconds(pid)?, Instant::now());
    pause(window);
    let share = (cpu_seconds(pid)? - before) / started.elapsed().as_secs_f64();
    let status = balancer.status()?;
    let up = |server: &&lb_lab::balancer::Server| server.state == "UP";
    let up = status.pools[0].servers.iter().filter(up).count();
    ensure!(
        up == usize::from(servers),
        "{up} of {servers} servers are UP"
    );
    Ok(share)
}

/// Returns the address of a server.
const fn server_address(server: u16) -> Ipv4Addr {
    let [high, low] = server.to_be_bytes();
    Ipv4Addr::new(10, 99, high + 1, low)
}

/// The CPUs of this process: the last one is for the servers and all received packets, the others
/// are for the agent.
struct Cpus {
    all: CpuSet,
    last: usize,
}

impl Cpus {
    fn of_this_process() -> Result<Self> {
        let all = sched_getaffinity(None).context("cannot read the CPU affinity")?;
        let last = (0..CpuSet::MAX_CPU).rev().find(|&cpu| all.is_set(cpu));
        let last = last.context("no CPU is available")?;
        ensure!(
            all.count() > 1,
            "two CPUs are required, one of them for the servers"
        );
        Ok(Self { all, last })
    }

    /// Runs `work` on the last CPU. Threads and processes that it starts stay there.
    fn run_on_last<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut last = CpuSet::new();
        last.set(self.last);
        self.run_on(&last, work)
    }

    /// Runs `work` on all other CPUs.
    fn run_on_others<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut others = self.all;
        others.unset(self.last);
        self.run_on(&others, work)
    }

    fn run_on<T>(&self, cpus: &CpuSet, work: impl FnOnce() -> Result<T>) -> Result<T> {
        sched_setaffinity(None, cpus).context("cannot set the CPU affinity")?;
        let result = work();
        sched_setaffinity(None, &self.all).context("cannot set the CPU affinity")?;
        result
    }

    /// Lets the NICs of `namespace` process received packets on the last CPU.
    fn receive_on_last(&self, namespace: &Namespace) -> Result<()> {
        // The mask consists of 32-bit words, the most significant one first.
        let words = (0..=self.last / 32).rev();
        let mask = words.map(|word| match word == self.last / 32 {
            true => format!("{:08x}", 1_u32 << (self.last % 32)),
            false => "00000000".to_owned(),
        });
        let mask = mask.collect::<Vec<_>>().join(",");
        // `ip netns exec` mounts the `/sys` with the NICs of the namespace.
        let script = r#"for queue in /sys/class/net/*/queues/rx-*/rps_cpus; do
            echo "$1" > "$queue" || exit 1
        done"#;
        let mut command = Command::new("ip");
        command.args([
            "netns",
            "exec",
            namespace.name(),
            "sh",
            "-c",
            script,
            "sh",
            &mask,
        ]);
        let status = command.status().context("cannot start ip")?;
        ensure!(
            status.success(),
            "cannot set the receiving CPU in {}",
            namespace.name()
        );
        Ok(())
    }
}

fn configuration(servers: u16, check: &str, role: &str) -> String {
    let mut server_lines = String::new();
    for server in 0..servers {
        let server_ip = server_address(server);
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            server_lines,
            "  {{ name = \"s{server}\", address = \"{server_ip}:{API_PORT}\" }},"
        );
    }
    format!(
        r#"interface = "{NIC}"
[pool.p]
check = {{ {check}, interval = "1s", fast_interval = "1s", fall = 5 }}
{role}
server = [
{server_lines}]
[service.s]
listen = "{}"
pool = "p"
route = "any"
"#,
        address::READ,
    )
}

fn ip(namespace: &Namespace, arguments: &str) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(["-n", namespace.name()]);
    command.args(arguments.split(' '));
    let status = command.status().context("cannot start ip")?;
    ensure!(status.success(), "ip {arguments}: {status}");
    Ok(())
}
