//! Measures the agent with many services, each with a pool of its own: the CPU time that it needs
//! to start, while it is idle, to answer `lb status`, and to update open web pages.
//!
//! A single node simulates all servers: it answers on every address of the servers' network.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::Effort;
use super::report::Row;
use super::scale::{WEB_PORT, cpu_seconds, resident_mebibytes};
use lb_lab::balancer::Balancer;
use lb_lab::fake::Server;
use lb_lab::lab::{Lab, NIC, address, ip};
use lb_lab::wait::{interrupted, pause};

const BENCH: &str = "large";
/// Number of servers in each pool.
const SERVERS: u16 = 20;
/// Network of the servers' addresses.
const NETWORK: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 0);
/// Port of all servers.
const PORT: u16 = 9001;
/// Number of open pages.
const PAGES: usize = 3;
/// Longest wait for any one event.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (services, interval, runs) = match effort {
        Effort::Full => (1000, Duration::from_secs(10), 5),
        Effort::Quick => (1000, Duration::from_secs(10), 3),
        Effort::Smoke => (2, Duration::from_millis(500), 1),
    };
    let lab = Lab::new(&crate::benchmark_spec(1))?;
    let local_route = format!("route add local {NETWORK}/16 dev lo");
    ip::batch(lab.node(1).name(), &[local_route])?;
    let route = format!("route add {NETWORK}/16 via {}", address::node(1));
    ip::batch(lab.balancer().name(), &[route])?;
    let any_address = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT);
    let _server = Server::echo(lab.node(1), any_address)?;
    let mut balancer = Balancer::with_configuration(&lab, &configuration(services, interval))?;
    balancer.start_process()?;
    let pid = balancer.pid().context("lb is not running")?;
    // Do not query the agent while it starts, because the queries would add CPU time.
    pause(interval * 3);
    let start = cpu_seconds(pid)?;
    balancer.wait_for_status("waiting for all servers", TIMEOUT, |status| {
        let mut services = status.services.iter();
        services.all(|service| service.targets.len() == usize::from(SERVERS))
    })?;

    let cpu_share = |time: Duration| -> Result<f64> {
        let (before, started) = (cpu_seconds(pid)?, Instant::now());
        pause(time);
        Ok((cpu_seconds(pid)? - before) / started.elapsed().as_secs_f64())
    };
    let idle = cpu_share(interval * 2)?;
    let mut status = Vec::new();
    for _ in 0..runs {
        if interrupted() {
            break;
        }
        let (before, started) = (cpu_seconds(pid)?, Instant::now());
        balancer.lb(&["status"])?;
        let idle_cpu_seconds = idle * started.elapsed().as_secs_f64();
        status.push((cpu_seconds(pid)? - before - idle_cpu_seconds).max(0.0) * 1e3);
    }
    let pages = (0..PAGES).map(|_| Page::open(&lab));
    let pages: Vec<Page> = pages.collect::<Result<_>>()?;
    let with_pages = cpu_share(interval * 2)?;
    drop(pages);

    let row = |name: &str, unit: &str, samples: &[f64]| {
        let name = format!("{name}, {services} x {SERVERS} servers");
        Row::new(BENCH, &name, "agent", unit, samples)
    };
    Ok(vec![
        row("CPU for the start", "s", &[start]),
        row("CPU when idle", "% of a core", &[idle * 100.0]),
        row("CPU of lb status", "ms", &status),
        row(
            &format!("CPU with {PAGES} open pages"),
            "% of a core",
            &[with_pages * 100.0],
        ),
        row("RSS", "MiB", &[resident_mebibytes(pid)?]),
    ])
}

/// An open web page, which receives all updates. Dropping it closes the page.
struct Page(TcpStream);

impl Page {
    fn open(lab: &Lab) -> Result<Self> {
        let mut stream = lab.balancer().enter(|| TcpStream::connect(WEB_PORT))?;
        write!(stream, "GET /live HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
        let mut updates = stream.try_clone()?;
        thread::spawn(move || io::copy(&mut updates, &mut io::sink()));
        Ok(Self(stream))
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // This ends the thread that reads the updates. It fails if the agent has closed the
        // connection.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

fn configuration(services: u16, interval: Duration) -> String {
    let interval = interval.as_millis();
    let mut toml = format!("interface = \"{NIC}\"\nfirewall = \"bypass\"\n");
    // Writing to a `String` cannot fail.
    for service in 0..services {
        let _ = writeln!(toml, "[pool.p{service}]\nserver = [");
        for server in 0..SERVERS {
            let host = u32::from(service) * 32 + u32::from(server) + 1;
            let address = Ipv4Addr::from_bits(NETWORK.to_bits() + host);
            let _ = writeln!(
                toml,
                "  {{ name = \"s{server}\", address = \"{address}:{PORT}\" }},"
            );
        }
        let listen = SocketAddrV4::new(address::VIP, 10_000 + service);
        let _ = writeln!(
            toml,
            "]\ncheck = {{ type = \"tcp\", interval = \"{interval}ms\", rise = 1 }}\n\
             [service.s{service}]\nlisten = \"{listen}\"\npool = \"p{service}\"\nroute = \"any\""
        );
    }
    toml
}
