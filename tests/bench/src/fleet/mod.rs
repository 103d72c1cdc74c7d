//! Measures a thousand clusters of three servers, as a database provider has them: their cost when
//! they are idle, beside HAProxy, and the loss of many leaders at once.

mod failover;
mod idle;
mod memory;
mod servers;

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Result, ensure};
use lb_lab::balancer::Balancer;
use lb_lab::lab::address::{BALANCERS_MAX, Host};
use lb_lab::lab::{Lab, NIC, Process, address};
use lb_lab::wait::{interrupted, pause};

use self::idle::Program;
use self::servers::{FIRST_PORT, NODES, Servers};
use super::Effort;
use super::options::Build;
use super::peers::START_TIMEOUT;
use super::report::Row;

const BENCH: &str = "fleet";
const FIRST_WRITE_PORT: u16 = 20_000;
const FIRST_READ_PORT: u16 = 22_000;
/// That of Patroni's own haproxy.cfg. With one second, both balancers and the servers need more than
/// two cores.
const INTERVAL: &str = "3s";
/// The hosts of this build and of HAProxy. Those of other builds follow.
const FIXED_HOSTS: usize = 2;

/// Measures everything. The other `builds` only get the idle rows.
pub fn run(effort: Effort, builds: &[Build]) -> Result<Vec<Row>> {
    let builds_max = BALANCERS_MAX - FIXED_HOSTS;
    ensure!(
        builds.len() <= builds_max,
        "fleet has hosts for {builds_max} other builds; remove a --compare"
    );
    let (clusters, rounds) = match effort {
        Effort::Full => (1000, 10),
        Effort::Quick => (1000, 3),
        Effort::Smoke => (10, 1),
    };
    crate::raise_file_limit()?;
    let spec = crate::benchmark_spec(NODES.len()).balancers(FIXED_HOSTS + builds.len());
    let lab = Lab::new(&spec.without_peer_program())?;
    let servers = Servers::start(&lab, clusters)?;
    let toml = configuration(clusters, address::VIP);
    let mut balancer = Balancer::on_host(&lab, lab.balancer(), "lb", &toml)?;
    balancer.start_process()?;
    let mut agents = vec![Program {
        name: "lb",
        host: Host::Balancer(1),
        pid: balancer.pid().unwrap_or_default(),
    }];
    let mut other_builds = Vec::new();
    for (index, build) in (FIXED_HOSTS..).zip(builds) {
        let other = start_build(&lab, index, build, clusters)?;
        agents.push(Program {
            name: &build.name,
            host: Host::Balancer(index + 1),
            pid: other.pid().unwrap_or_default(),
        });
        other_builds.push(other);
    }
    let haproxy = start_haproxy(&lab, clusters)?;
    let peer = Program {
        name: "HAProxy",
        host: Host::Balancer(2),
        pid: haproxy.pid(),
    };
    // Several agents share the cores for their starts.
    pause(idle::WINDOW * (1 + agents.len() as u32));
    let mut rows = idle::measure(&servers, &agents, &peer, rounds)?;
    drop((haproxy, other_builds));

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

/// Starts another build on the balancer host with this `index`, with a VIP of its own.
fn start_build(lab: &Lab, index: usize, build: &Build, clusters: u16) -> Result<Balancer> {
    let host = &lab.balancers()[index];
    let vip = Ipv4Addr::from_bits(address::VIP.to_bits() + index as u32);
    let mut balancer = Balancer::on_host(lab, host, host.name(), &configuration(clusters, vip))?;
    balancer.set_program(build.program.clone());
    balancer.start_process()?;
    Ok(balancer)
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

fn configuration(clusters: u16, vip: Ipv4Addr) -> String {
    let cluster = |number: u16| {
        let server = |node| format!("{}:{}", address::node(node), FIRST_PORT + number);
        let service = |name, first_port: u16, route| {
            format!(
                "[service.{name}{number}]\nlisten = \"{vip}:{}\"\npool = \"p{number}\"\n\
                 route = \"{route}\"\nqueue_timeout = \"30s\"\n",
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
    format!("interface = \"{NIC}\"\nfirewall = \"bypass\"\ncgroup = \"none\"\n{clusters}")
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
