//! Measures the replication between two balancers: how long a full sync takes, and how long a new
//! connection needs to reach the other balancer.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lb_common::tables::flow::FlowKey;
use lb_common::wire::addr::{Ipv4, Port};
use lb_lab::balancer::{Balancer, unit};
use lb_lab::http::Connection;
use lb_lab::lab::address::{self, Family};
use lb_lab::lab::{Lab, NIC, Spec, ip};
use lb_lab::wait::interrupted;

use super::Effort;
use super::flows::Flows;
use super::full_table::{FullTable, PORTS, SNATS};
use super::packets::family::Family as _;
use super::report::Row;

const BENCH: &str = "replication";
/// Timeout for a full sync, and for a single connection.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures everything.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (table_sizes, samples): (&[u32], usize) = match effort {
        Effort::Full => (&[100_000, 1_000_000], 500),
        Effort::Quick => (&[100_000, 1_000_000], 100),
        Effort::Smoke => (&[1_000], 3),
    };
    let mut rows = Vec::new();
    for &connections in table_sizes {
        if !interrupted() {
            rows.extend(measure(connections, samples)?);
        }
    }
    Ok(rows)
}

fn measure(connections: u32, samples: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(&Spec::for_test(1).balancers(2))?;
    let vip = format!("address add {}/32 dev {NIC}", address::VIP);
    ip::batch(lab.balancer().name(), &[vip])?;
    // The connections that `FullTable` adds use SNAT addresses from a separate network, so the
    // server needs a route to it.
    let route = format!("route add {SNATS}/16 via {}", address::BALANCER);
    ip::batch(lab.node(1).name(), &[route])?;
    let key = lab.run_directory().join("peers.key");
    fs::write(&key, "0123456789abcdef".repeat(4))?;
    fs::set_permissions(&key, Permissions::from_mode(0o600))?;
    unit::give_to_user(&key)?;
    let snat_addresses = (0..connections.div_ceil(PORTS))
        .map(|number| Ipv4Addr::from_bits(SNATS.to_bits() + number).to_string());
    let top = format!(
        "vips = \"external\"\nsnat = {{ addresses = {:?} }}\n\
         peers = {{ balancers = [\"{}\", \"{}\"], key_file = {key:?} }}",
        snat_addresses.collect::<Vec<_>>(),
        Family::V4.nth_balancer(1),
        Family::V4.nth_balancer(2),
    );
    let mut table = FullTable::start_in(lab, None, connections, "1h", &top)?;
    table.fill()?;

    let toml = fs::read_to_string(table.balancer.configuration())?;
    let mut standby = Balancer::on_host(&table.lab, &table.lab.balancers()[1], "standby", &toml)?;
    standby.set_log_filter("info,lb_shell::peers=debug");
    standby.start_process()?;
    let expected_count = u64::from(connections);
    table
        .balancer
        .wait_for_status("a full sync", TIMEOUT, |status| {
            let peer = status.peer.as_ref();
            peer.is_some_and(|peer| peer.replicated == expected_count && peer.missing.is_empty())
        })?;
    let sync = full_sync_time(&standby.output())?;

    let flows = Flows::open(&standby.pins()?)?;
    let mut lags = Vec::new();
    for _ in 0..samples {
        lags.push(connect_and_wait(&table, &flows)?.as_secs_f64() * 1e3);
    }
    let row = |name: &str, unit: &str, samples: &[f64]| {
        let name = format!("{name}, {connections} connections");
        Row::new(BENCH, &name, "agent", unit, samples)
    };
    Ok(vec![
        row("full sync", "s", &[sync.as_secs_f64()]),
        row("lag of a new connection", "ms", &lags),
    ])
}

/// Returns the time of the slowest full sync in the log. Before the servers are UP, the agent
/// accepts no connections to them, so the first sync may transfer fewer connections.
fn full_sync_time(log: &str) -> Result<Duration> {
    let times = log.lines().filter_map(|line| {
        let (_, fields) = line.split_once("received all connections of the other balancer ")?;
        let mut fields = fields.split_whitespace();
        let value = fields.find_map(|field| field.strip_prefix("duration_ms="))?;
        value.parse().ok().map(Duration::from_millis)
    });
    times.max().context("the log has no full sync")
}

/// Connects through the first balancer. Returns the time until the standby balancer has the
/// connection.
fn connect_and_wait(table: &FullTable, standby: &Flows) -> Result<Duration> {
    let service = Family::V4.read();
    let client = table.lab.client();
    let (connection, connected) = client.enter(|| {
        let connection = Connection::open(service, TIMEOUT)?;
        anyhow::Ok((connection, Instant::now()))
    })?;
    let client = connection.local_address()?;
    let key = FlowKey {
        source: Ipv4::map_address(client.ip()),
        destination: Ipv4::map_address(service.ip()),
        source_port: Port::new(client.port()),
        destination_port: Port::new(service.port()),
    };
    while !standby.contains(&key)? {
        ensure!(connected.elapsed() < TIMEOUT, "{client} is not replicated");
        std::hint::spin_loop();
    }
    Ok(connected.elapsed())
}
