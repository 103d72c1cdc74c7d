//! Runs the load generators wrk and iperf3 in the client's namespace and parses their output.

use std::net::{SocketAddrV4, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::peers::{NginxHost, nginx};
use lb_lab::lab::{Lab, Process};
use lb_lab::wait::wait_for;

/// Port for HTTP. The backend and each balancer listen on it.
pub const HTTP: u16 = 8080;
/// Port of the iperf3 server.
pub const BULK: u16 = 5201;
/// Number of parallel connections.
pub const CONNECTIONS: u32 = 64;
/// Unit of the times in `/proc/stat` (USER_HZ). It is 100 on all current platforms.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;
/// How long a command may run beyond its configured duration. Also the timeout for a port to open.
const EXTRA_TIME: Duration = Duration::from_secs(20);

/// The server: nginx with a response of two bytes, and iperf3. There is one nginx process per CPU,
/// so that a single process does not limit the rate.
#[derive(Debug)]
pub struct Backend {
    _processes: Vec<Process>,
}

impl Backend {
    /// Starts the server on the lab's node.
    pub fn start(lab: &Lab) -> Result<Self> {
        let node = lab.node(1);
        node.set_sysctl("core/somaxconn", "4096")?;
        // Restore Linux's default range of source ports, which the lab has widened.
        lab.client()
            .set_sysctl("ipv4/ip_local_port_range", "32768 60999")?;
        let http = format!(
            "http {{
  access_log off;
  keepalive_requests 1000000000;
  keepalive_timeout 60s;
  server {{ listen {HTTP} reuseport backlog=4096; location / {{ return 200 \"ok\"; }} }}
}}
"
        );
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let mut processes = (0..cpus)
            .map(|index| nginx(lab, NginxHost::Node, index, "", &http))
            .collect::<Result<Vec<_>>>()?;
        let mut command = Command::new("iperf3");
        command.args(["--server", "--port", &BULK.to_string()]);
        let log = lab.run_directory().join("iperf3-node.log");
        processes.push(node.spawn(command, &log)?);
        Ok(Self {
            _processes: processes,
        })
    }
}

/// Waits until `target` accepts a connection from the client.
pub fn wait_for_port(lab: &Lab, target: SocketAddrV4) -> Result<()> {
    let timeout = Duration::from_secs(1);
    let connected = wait_for(EXTRA_TIME, || {
        lab.client()
            .enter(|| TcpStream::connect_timeout(&target.into(), timeout).ok())
    });
    ensure!(connected.is_some(), "no server listens on {target}");
    Ok(())
}

/// Results of wrk.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Requests {
    /// Requests per second.
    pub rate: f64,
    /// Median latency in microseconds.
    pub p50: f64,
    /// 99th percentile of the latency in microseconds.
    pub p99: f64,
    /// Number of errors of any kind.
    pub errors: f64,
    /// CPU time of the whole machine per request, in microseconds.
    pub cpu: f64,
}

/// How many requests a connection is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connections {
    /// One request.
    Short,
    /// All requests.
    KeepAlive,
}

/// Sends HTTP requests to `target` for a number of seconds.
pub fn requests(
    lab: &Lab,
    target: SocketAddrV4,
    connections: Connections,
    seconds: u64,
) -> Result<Requests> {
    let mut wrk = Command::new("wrk");
    wrk.args(["--threads", "1", "--latency", "--timeout", "5s"]);
    wrk.args(["--connections", &CONNECTIONS.to_string()]);
    wrk.args(["--duration", &format!("{seconds}s")]);
    if connections == Connections::Short {
        wrk.args(["--header", "Connection: close"]);
    }
    wrk.arg(format!("http://{target}/"));
    let before = busy_seconds()?;
    let output = run_client(lab, wrk, "wrk", seconds)?;
    let busy = busy_seconds()? - before;
    parse_wrk(&output, busy).with_context(|| format!("wrk printed:\n{output}"))
}

/// Parses wrk's output. `busy` is the CPU time of the run in seconds.
fn parse_wrk(output: &str, busy: f64) -> Result<Requests> {
    let text_after = |label: &str| {
        let mut lines = output.lines();
        lines.find_map(|line| line.trim().strip_prefix(label).map(str::trim))
    };
    let rate: f64 = text_after("Requests/sec:")
        .context("no request rate")?
        .parse()?;
    let (count, _) = output
        .split_once(" requests in ")
        .context("no number of requests")?;
    let count: f64 = count.split_whitespace().last().unwrap_or("0").parse()?;
    let socket_errors: f64 = text_after("Socket errors:").map_or(0.0, sum_of_numbers);
    let status_errors: f64 = text_after("Non-2xx or 3xx responses:").map_or(0.0, sum_of_numbers);
    Ok(Requests {
        rate,
        p50: microseconds(text_after("50%").context("no p50")?)?,
        p99: microseconds(text_after("99%").context("no p99")?)?,
        errors: socket_errors + status_errors,
        cpu: busy * 1e6 / count.max(1.0),
    })
}

fn sum_of_numbers(text: &str) -> f64 {
    text.split(|c: char| !c.is_ascii_digit())
        .filter_map(|number| number.parse::<f64>().ok())
        .sum()
}

/// Parses a duration of wrk, for example `12.3us`, `1.2ms` or `3s`.
fn microseconds(text: &str) -> Result<f64> {
    for (unit, factor) in [("us", 1.0), ("ms", 1e3), ("s", 1e6)] {
        if let Some(number) = text.strip_suffix(unit) {
            return Ok(number.parse::<f64>()? * factor);
        }
    }
    bail!("invalid duration: {text:?}")
}

/// Transfers data from the client to `target` over one connection and returns the rate in Gbit/s.
pub fn bulk(lab: &Lab, target: SocketAddrV4, seconds: u64) -> Result<f64> {
    let mut iperf = Command::new("iperf3");
    iperf.args(["--json", "--client", &target.ip().to_string()]);
    iperf.args(["--port", &target.port().to_string()]);
    iperf.args(["--time", &seconds.to_string()]);
    let output = run_client(lab, iperf, "iperf3", seconds)?;
    let report: Value =
        serde_json::from_str(&output).with_context(|| format!("iperf3 printed:\n{output}"))?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    let bits = bits.with_context(|| format!("iperf3 failed: {}", report["error"]))?;
    Ok(bits / 1e9)
}

/// Runs a command in the client's namespace and returns its output.
fn run_client(lab: &Lab, command: Command, name: &str, seconds: u64) -> Result<String> {
    let log = lab.run_directory().join(format!("{name}.log"));
    // Remove the log of a previous command, because new output is appended.
    let _ = std::fs::remove_file(&log);
    let mut process = lab.client().spawn(command, &log)?;
    let time_limit = Duration::from_secs(seconds) + EXTRA_TIME;
    wait_for(time_limit, || process.exit_status())
        .with_context(|| format!("{name} does not exit"))?;
    Ok(process.output())
}

/// Returns the time that all CPUs of the machine have been busy since boot, in seconds.
fn busy_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line
        .split_whitespace()
        .skip(1)
        .filter_map(|ticks| ticks.parse().ok())
        .collect();
    // See proc_stat(5): user, nice, system, idle, iowait, irq, softirq. Time stolen by a hypervisor
    // is not included.
    let [user, nice, system, _, _, irq, softirq, ..] = ticks[..] else {
        bail!("/proc/stat starts with {line:?}");
    };
    Ok((user + nice + system + irq + softirq) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_wrk_is_parsed() {
        let report = "Running 1s test @ http://10.87.0.100:8080/
  1 threads and 64 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency   421.88us  101.25us   3.71ms   87.30%
    Req/Sec   150.53k     3.93k  155.66k    72.73%
  Latency Distribution
     50%  410.00us
     75%  450.00us
     90%  520.00us
     99%    1.20ms
  164572 requests in 1.10s, 23.07MB read
  Socket errors: connect 0, read 2, write 0, timeout 1
Requests/sec: 149617.62
Transfer/sec:     20.97MB
";
        let read = parse_wrk(report, 1.64572).unwrap();
        assert_eq!(
            read,
            Requests {
                rate: 149_617.62,
                p50: 410.0,
                p99: 1_200.0,
                errors: 3.0,
                cpu: 10.0,
            }
        );
        assert!(parse_wrk("unable to connect", 1.0).is_err());
    }
}
