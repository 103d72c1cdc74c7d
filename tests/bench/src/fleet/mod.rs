//! Measures a thousand clusters of three servers, as a database provider has them: their cost when
//! they are idle, beside HAProxy, and the loss of many leaders at once.

mod failover;
mod servers;

use std::collections::HashMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use lb_lab::balancer::Balancer;
use lb_lab::lab::address::{Family, Host, Network};
use lb_lab::lab::{Lab, NIC, Process, address};
use lb_lab::wait::{interrupted, pause};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::servers::{FIRST_PORT, NODES, Servers};
use super::Effort;
use super::peers::START_TIMEOUT;
use super::report::Row;
use super::scale::{cpu_seconds, resident_mebibytes};

const BENCH: &str = "fleet";
const FIRST_WRITE_PORT: u16 = 20_000;
const FIRST_READ_PORT: u16 = 22_000;
/// That of Patroni's own haproxy.cfg. With one second, both balancers and the servers need more than
/// two cores.
const INTERVAL: &str = "3s";
/// A multiple of [`INTERVAL`].
const IDLE_WINDOW: Duration = Duration::from_secs(6);

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (clusters, rounds) = match effort {
        Effort::Full => (1000, 10),
        Effort::Quick => (1000, 3),
        Effort::Smoke => (10, 1),
    };
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    let spec = crate::benchmark_spec(NODES.len()).balancers(2);
    let lab = Lab::new(&spec.without_peer_program())?;
    let servers = Servers::start(&lab, clusters)?;
    let mut balancer = Balancer::on_host(&lab, lab.balancer(), "lb", &configuration(clusters))?;
    balancer.start_process()?;
    let haproxy = start_haproxy(&lab, clusters)?;
    pause(IDLE_WINDOW * 2);
    let requests = || {
        [1, 2].map(|number| {
            servers.requests(Network::Front.address(Family::V4, Host::Balancer(number)))
        })
    };
    let (before, started) = (requests(), Instant::now());
    let mut rows = measure_idle(balancer.pid().unwrap_or_default(), haproxy.pid(), rounds)?;
    for ((path, before), after) in ["lb", "HAProxy"].into_iter().zip(before).zip(requests()) {
        let rate = f64::from(after - before) / started.elapsed().as_secs_f64();
        rows.push(Row::new(
            BENCH,
            "idle: requests of checks",
            path,
            "1/s",
            &[rate],
        ));
    }
    drop(haproxy);

    // The control: a single failover shows the time that the checks need anyway.
    let (single, rest): (Vec<u16>, Vec<u16>) = (0..clusters).partition(|&cluster| cluster == 9);
    let (many, others): (Vec<u16>, Vec<u16>) = rest.iter().partition(|&cluster| cluster % 10 < 3);
    for victims in [single, many] {
        let (mut added, mut other_times, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        for round in (0..rounds).take_while(|_| !interrupted()) {
            wait_for_all_servers(&mut balancer)?;
            let leaders = (NODES[round % 3], NODES[(round + 1) % 3]);
            let round = failover::run((&lab, &servers), (&victims, &others), leaders)?;
            added.extend(round.added_ms);
            other_times.extend(round.others_ms);
            failed.push(round.failed_others.into());
        }
        let row = |name: &str, unit: &str, samples: &[f64]| {
            let name = format!("{} of {clusters} leaders lost: {name}", victims.len());
            Row::new(BENCH, &name, "lb", unit, samples)
        };
        rows.extend([
            row("added to a failover", "ms", &added),
            row("request to another cluster", "ms", &other_times),
            row("failed requests to other clusters", "count", &failed),
        ]);
    }
    Ok(rows)
}

/// Measures both processes during the same seconds.
fn measure_idle(lb: u32, haproxy: u32, windows: usize) -> Result<Vec<Row>> {
    let (mut own, mut peer) = (Vec::new(), Vec::new());
    for _ in 0..windows {
        let (before, started) = ((cpu_seconds(lb)?, cpu_seconds(haproxy)?), Instant::now());
        pause(IDLE_WINDOW);
        let per_second = 1e3 / started.elapsed().as_secs_f64();
        own.push((cpu_seconds(lb)? - before.0) * per_second);
        peer.push((cpu_seconds(haproxy)? - before.1) * per_second);
    }
    let cpu = |path, samples| Row::new(BENCH, "idle: CPU", path, "ms/s", samples);
    let memory = |path, pid| {
        let size = resident_mebibytes(pid)? + map_mebibytes(pid)?;
        anyhow::Ok(Row::new(
            BENCH,
            "idle: process and maps",
            path,
            "MiB",
            &[size],
        ))
    };
    let peer_memory = memory("HAProxy", haproxy)?;
    Ok(vec![
        cpu("lb", &own).compare_in_turns(&own, &peer, "HAProxy"),
        cpu("HAProxy", &peer),
        memory("lb", lb)?.compare_with(&peer_memory, "HAProxy"),
        peer_memory,
    ])
}

/// Returns the memory of the BPF maps that a process has open.
fn map_mebibytes(pid: u32) -> Result<f64> {
    let mut sizes = HashMap::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fdinfo"))?.flatten() {
        // A socket may have been closed meanwhile.
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let field = |name: &str| -> Option<u64> {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.trim().parse().ok()
        };
        sizes.extend(field("map_id:").zip(field("memlock:")));
    }
    Ok(sizes.values().sum::<u64>() as f64 / f64::from(1 << 20))
}

fn wait_for_all_servers(balancer: &mut Balancer) -> Result<()> {
    balancer.wait_for_status("waiting for all servers", START_TIMEOUT, |status| {
        let mut services = status.services.iter();
        services.all(|service| {
            let count = if service.name.starts_with('w') { 1 } else { 2 };
            status.targets(&service.name).len() == count
        })
    })?;
    Ok(())
}

fn configuration(clusters: u16) -> String {
    let cluster = |number: u16| {
        let server = |node| format!("{}:{}", address::node(node), FIRST_PORT + number);
        let service = |name, first_port: u16, route| {
            format!(
                "[service.{name}{number}]\nlisten = \"{}:{}\"\npool = \"p{number}\"\n\
                 route = \"{route}\"\nqueue_timeout = \"30s\"\n",
                address::VIP,
                first_port + number
            )
        };
        format!(
            "[pool.p{number}]\nserver = {:?}\n\
             check = {{ type = \"http\", interval = \"{INTERVAL}\", rise = 1 }}\n\
             role = {{ leader = \"/primary\", replica = \"/replica\" }}\n{}{}",
            NODES.map(server),
            service("w", FIRST_WRITE_PORT, "leader"),
            service("r", FIRST_READ_PORT, "replicas-first"),
        )
    };
    let clusters: String = (0..clusters).map(cluster).collect();
    format!("interface = \"{NIC}\"\ncgroup = \"none\"\n{clusters}")
}

fn start_haproxy(lab: &Lab, clusters: u16) -> Result<Process> {
    let mut text = "global\n  maxconn 2000\ndefaults\n  timeout connect 5s\n  \
                    timeout client 1m\n  timeout server 1m\n"
        .to_owned();
    for number in 0..clusters {
        for (role, first_port) in [("primary", FIRST_WRITE_PORT), ("replica", FIRST_READ_PORT)] {
            let listen = first_port + number;
            text += &format!("listen {role}{number}\n  bind *:{listen}\n");
            text += &format!("  option httpchk GET /{role}\n");
            for node in NODES {
                let (host, port) = (address::node(node), FIRST_PORT + number);
                // `lb` does not ask a leader whether it is a replica.
                let check = if (role, node) == ("replica", 1) {
                    "no-check"
                } else {
                    "check"
                };
                text +=
                    &format!("  server n{node} {host}:{port} {check} inter {INTERVAL} rise 1\n");
            }
        }
    }
    let file = lab.run_directory().join("haproxy.cfg");
    fs::write(&file, text)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    lab.balancers()[1].spawn(command, &file.with_extension("log"))
}
