//! Measures the cost of many flows, and of many services with many targets: time per packet,
//! memory, time for the start and for changes, and the agent's CPU time.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lb_common::wire::addr::{Ipv4, Ipv6};
use nix::time::ClockId;
use nix::unistd::Pid;

use super::Effort;
use super::datapath::DataPath;
use super::full_table::{self, Measurements};
use super::report::Row;
use super::workload::{BenchFamily, HookPoint, Order, Packets, Program};
use lb_lab::balancer::Balancer;
use lb_lab::fake::Server;
use lb_lab::lab::{Lab, NIC, address};
use lb_lab::wait::{interrupted, pause};

const BENCH: &str = "scale";
/// Number of servers for each service.
const SERVERS: u16 = 32;
/// Port of the first server. All servers run on one node.
const FIRST_PORT: u16 = 9001;
/// Address of the agent's metrics and web page.
pub(super) const WEB_PORT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8404);
/// Time between two scrapes. It is long enough that each scrape gets new values.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(600);
/// Interval of the health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of measurements of the idle agent, one for each check interval. Every five seconds, the
/// agent reads all counters, which affects only one measurement and not the median.
const IDLE_SAMPLES: usize = 10;
/// Longest wait for any one event.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (flows, services, runs): (&[u32], &[u16], usize) = match effort {
        Effort::Full => (
            &[1_000, 10_000, 100_000, 1_000_000],
            &[1, 10, 30, 100, 1000],
            9,
        ),
        Effort::Quick => (&[1_000, 1_000_000], &[1, 30, 1000], 3),
        Effort::Smoke => (&[1_000], &[1], 1),
    };
    let mut rows = Vec::new();
    for connections in flows {
        rows.extend(measure_table::<Ipv4>(*connections, runs)?);
        rows.extend(measure_table::<Ipv6>(*connections, runs)?);
    }
    let connection_counts: &[u32] = match effort {
        Effort::Full => &[50_000, 500_000],
        Effort::Quick | Effort::Smoke => &[],
    };
    for connections in connection_counts {
        if !interrupted() {
            rows.extend(measure_full_table(*connections)?);
        }
    }
    for services in services {
        if interrupted() {
            break;
        }
        rows.extend(measure_agent(*services, runs)?);
    }
    Ok(rows)
}

/// Measures a full connection table with this size.
fn measure_table<A: BenchFamily>(connections: u32, runs: usize) -> Result<Vec<Row>> {
    let row = |name: &str, unit: &str, samples: &[f64]| {
        let name = format!("{}: {name}, {connections} connections", A::NAME);
        Row::new(BENCH, &name, HookPoint::Xdp.name(), unit, samples)
    };
    let mut data_path = DataPath::<A>::load(connections)?;
    let started = Instant::now();
    data_path.fill(connections)?;
    let fill_seconds = started.elapsed().as_secs_f64();
    let mut time = |program, packets| {
        let order = Order::Random(connections);
        let mut time_program =
            |program| data_path.time(HookPoint::Xdp, program, packets, order, 200_000);
        (0..runs)
            .map(|_| {
                let harness = time_program(Program::Pass)?;
                Ok(time_program(program)? - harness)
            })
            .collect::<Result<Vec<f64>>>()
    };
    let hash_map_lookup = row(
        "hash map lookup",
        "ns",
        &time(Program::Lookup, Packets::Forward)?,
    );
    let lookup_row = row(
        "hash map lookup, used",
        "ns",
        &time(Program::LookupUsed, Packets::Forward)?,
    );
    let forward = row("forward", "ns", &time(Program::Lb, Packets::Forward)?);
    let reply = row("reply", "ns", &time(Program::Lb, Packets::Reply)?);
    let (bytes, connections_max) = data_path.memory()?;
    let bytes = bytes as f64 / f64::from(connections_max);
    Ok(vec![
        hash_map_lookup.compare_with(&lookup_row, &lookup_row.name),
        forward.compare_with(&lookup_row, &lookup_row.name),
        reply.compare_with(&lookup_row, &lookup_row.name),
        lookup_row,
        row("memory of a connection", "B", &[bytes]),
        row("filling two tables", "s", &[fill_seconds]),
    ])
}

/// Measures the agent with this number of connections in the table.
fn measure_full_table(connections: u32) -> Result<Vec<Row>> {
    let Measurements {
        idle_sweep,
        removing_sweep,
        removing_mebibytes,
        slowest_status,
        listings,
        ..
    } = full_table::measure(connections)?;
    let row = |name: &str, unit: &str, value: f64| {
        let name = format!("{name}, {} flows", connections * 2);
        Row::new(BENCH, &name, "agent", unit, &[value])
    };
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let mut rows = vec![
        row("CPU of a sweep", "ms", ms(idle_sweep.cpu)),
        row(
            "CPU of a sweep that removes all",
            "ms",
            ms(removing_sweep.cpu),
        ),
        row(
            "longest slice of a sweep",
            "ms",
            ms(removing_sweep.longest_slice),
        ),
        row("memory for a sweep", "MiB", removing_mebibytes),
        row("slowest lb status during a sweep", "ms", ms(slowest_status)),
    ];
    for (name, listing) in listings {
        let row = |description: &str, unit, value| {
            row(&format!("lb flows, {name}: {description}"), unit, value)
        };
        rows.extend([
            row("time", "ms", ms(listing.took)),
            row("agent", "MiB", listing.agent_mebibytes),
            row("CLI", "MiB", listing.cli_mebibytes),
        ]);
    }
    Ok(rows)
}

/// Measures `lb` with this number of services, each with the same 32 servers.
fn measure_agent(services: u16, scrapes: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(&crate::benchmark_spec(1))?;
    let mut servers = (0..SERVERS)
        .map(|index| {
            let server_address = SocketAddrV4::new(address::node(1), FIRST_PORT + index);
            Server::echo(lab.node(1), server_address)
        })
        .collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    let mut balancer = Balancer::with_configuration(&lab, &configuration(services))?;
    balancer.start_process()?;
    wait_for_targets(&mut balancer, services, SERVERS)?;
    let start_seconds = started.elapsed().as_secs_f64();
    let pid = balancer.pid().context("lb is not running")?;
    let start_cpu = cpu_seconds(pid)?;

    let (before, started) = (cpu_seconds(pid)?, Instant::now());
    servers.pop();
    wait_for_targets(&mut balancer, services, SERVERS - 1)?;
    let removal_seconds = started.elapsed().as_secs_f64();
    let removal_cpu = cpu_seconds(pid)? - before;

    let row = |name: &str, unit: &str, samples: &[f64]| {
        let name = format!("{name}, {services} x {SERVERS} targets");
        Row::new(BENCH, &name, "agent", unit, samples)
    };
    let mut idle_cpu = Vec::new();
    for _ in 0..IDLE_SAMPLES {
        let (before, started) = (cpu_seconds(pid)?, Instant::now());
        pause(CHECK_INTERVAL);
        idle_cpu.push((cpu_seconds(pid)? - before) / started.elapsed().as_secs_f64() * 100.0);
    }
    let idle_cpu = row("CPU when idle", "% of a core", &idle_cpu);

    let (mut delays, mut cpu_scrapes) = (Vec::new(), Vec::new());
    for _ in 0..scrapes {
        let (before, started) = (cpu_seconds(pid)?, Instant::now());
        delays.push(scrape(&lab)? * 1e3);
        pause(SCRAPE_INTERVAL);
        let idle_cpu_seconds = started.elapsed().as_secs_f64() * idle_cpu.median / 100.0;
        cpu_scrapes.push((cpu_seconds(pid)? - before - idle_cpu_seconds).max(0.0) * 1e3);
    }
    Ok(vec![
        row("start until ready", "s", &[start_seconds]),
        row("CPU for the start", "s", &[start_cpu]),
        row("removal of a server", "s", &[removal_seconds]),
        row("CPU for the removal", "s", &[removal_cpu]),
        idle_cpu,
        row("CPU of a scrape", "ms", &cpu_scrapes),
        row("main loop delay during a scrape", "ms", &delays),
        row("RSS", "MiB", &[resident_mebibytes(pid)?]),
    ])
}

/// Reads all metrics, as Prometheus does. Returns the delay of the agent's event loop in seconds.
fn scrape(lab: &Lab) -> Result<f64> {
    let text = lab.balancer().enter(|| {
        let mut stream = TcpStream::connect(WEB_PORT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let accept = "accept: application/openmetrics-text";
        write!(
            stream,
            "GET /metrics HTTP/1.0\r\nhost: localhost\r\n{accept}\r\n\r\n"
        )?;
        let mut text = String::new();
        stream.read_to_string(&mut text).map(|_| text)
    })?;
    let mut lines = text.lines();
    let delay = lines.find_map(|line| line.strip_prefix("lb_loop_delay_seconds "));
    Ok(delay.context("the response has no metrics")?.parse()?)
}

fn wait_for_targets(balancer: &mut Balancer, services: u16, servers: u16) -> Result<()> {
    let description = format!("waiting for {servers} targets of each of {services} services");
    let has_count = |count: usize, wanted: u16| count == usize::from(wanted);
    balancer.wait_for_status(&description, TIMEOUT, |status| {
        has_count(status.services.len(), services)
            && status
                .services
                .iter()
                .all(|service| has_count(service.targets.len(), servers))
    })?;
    Ok(())
}

/// Returns a configuration with a single pool, so that the number of checks does not depend on the
/// number of services. A server is DOWN after one refused connection.
fn configuration(services: u16) -> String {
    let mut toml =
        format!("interface = \"{NIC}\"\nfirewall = \"bypass\"\n[pool.all]\nserver = [\n");
    for index in 0..SERVERS {
        let server_address = SocketAddrV4::new(address::node(1), FIRST_PORT + index);
        toml += &format!("  {{ name = \"s{index}\", address = \"{server_address}\" }},\n");
    }
    toml += "]\ncheck = { type = \"tcp\", interval = \"500ms\", rise = 1 }\n";
    for index in 0..services {
        let listen = SocketAddrV4::new(address::VIP, 10_000 + index);
        toml += &format!(
            "[service.s{index}]\nlisten = \"{listen}\"\npool = \"all\"\nroute = \"any\"\n"
        );
    }
    toml
}

/// Returns the CPU time of a process in seconds.
pub(super) fn cpu_seconds(pid: u32) -> Result<f64> {
    let pid = Pid::from_raw(i32::try_from(pid)?);
    let cpu_time = ClockId::pid_cpu_clock_id(pid).and_then(ClockId::now);
    Ok(Duration::from(cpu_time.context("lb is not running")?).as_secs_f64())
}

/// Returns the resident memory of a process.
pub(super) fn resident_mebibytes(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("lb is not running")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kibibytes = line.and_then(|line| line.split_whitespace().next());
    let kibibytes: f64 = kibibytes.context("no VmRSS")?.parse()?;
    Ok(kibibytes / 1024.0)
}
