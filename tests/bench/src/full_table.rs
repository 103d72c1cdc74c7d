//! Fills the connection table of a running `lb` with copies of one real connection. Each copy has
//! its own combination of client address and source port.

use std::fs;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use aya::maps::{Array, Map, MapData};
use lb_common::tables::Inserted;
use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress};
use lb_common::tables::flow_table::FlowTable;
use lb_common::tables::target::{Load, Target, TargetId};
use lb_common::wire::addr::{Ipv4, Port};
use lb_lab::balancer::{Balancer, Configuration};
use lb_lab::binaries;
use lb_lab::fake::{FakeNode, ReportedRole};
use lb_lab::http::Connection;
use lb_lab::lab::address::Family;
use lb_lab::lab::{Lab, Spec, join_result};
use lb_lab::wait::wait_until;

use crate::flows::{Flows, open_pinned_table};
use crate::packets::connections::Entry;
use crate::packets::family::Family as _;

/// Longest wait for any one event.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Additional room in the table for real connections.
const SPARE_CONNECTIONS: u32 = 20_000;
/// Largest possible half-open table.
const HALF_OPEN_MAX: u32 = 1 << 20;
/// Ports for each client address.
pub const PORTS: u32 = 1 << 14;
/// Address of the first client.
const FIRST_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
/// First SNAT address.
pub const SNATS: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 0);

/// A running `lb` with one server, and its tables.
pub struct FullTable {
    /// The `lb` process.
    pub balancer: Balancer,
    flows: Flows,
    /// The half-open table. `None` for an older release, in which it has a different layout.
    pending: Option<FlowTable<Ipv4, HalfOpenFlow<Ipv4>>>,
    load: Array<MapData, Load>,
    service_load: Array<MapData, u32>,
    /// The real connection: its forward flow and its reply flow.
    pair: [Entry; 2],
    /// Target of the connection.
    target: Target<Ipv4>,
    connections: u32,
    /// The only server. It reports that it is the leader.
    pub node: FakeNode,
    /// The lab.
    pub lab: Lab,
}

impl FullTable {
    /// Starts `lb` with room for `connections`. `idle_timeout` is the configuration value for the
    /// read service, and `top` is added at the top of the configuration.
    pub fn start(connections: u32, idle_timeout: &str, top: &str) -> Result<Self> {
        Self::start_program(None, connections, idle_timeout, top)
    }

    /// Same as [`start`](Self::start), with another `lb` program.
    pub fn start_program(
        program: Option<PathBuf>,
        connections: u32,
        idle_timeout: &str,
        top: &str,
    ) -> Result<Self> {
        let lab = Lab::new(&Spec::for_test(1))?;
        Self::start_in(lab, program, connections, idle_timeout, top)
    }

    /// Same as [`start_program`](Self::start_program), but in the given lab, which must have one
    /// node.
    pub fn start_in(
        lab: Lab,
        program: Option<PathBuf>,
        connections: u32,
        idle_timeout: &str,
        top: &str,
    ) -> Result<Self> {
        let node_ip = lab.node_address(Family::V4, 1);
        let node = FakeNode::start(lab.node(1), 1, node_ip, ReportedRole::leader(1))?;
        let mut configuration = Configuration::for_nodes(&lab);
        // An earlier release may not know the key.
        configuration.obeys_firewall = program.is_some();
        // If the half-open table is at most half full, no handshake is evicted.
        configuration.top = format!(
            "limits = {{ connections = {}, half_open = {} }}\n{top}",
            connections + SPARE_CONNECTIONS,
            (connections * 2).min(HALF_OPEN_MAX),
        );
        configuration.read_service = format!("idle_timeout = \"{idle_timeout}\"");
        // Servers must stay UP, even if their threads have to wait for a CPU.
        configuration.check =
            r#"interval = "500ms", timeout = "500ms", rise = 1, fall = 100"#.to_owned();
        let mut balancer = Balancer::with_configuration(&lab, &configuration.to_toml())?;
        balancer.set_program(program);
        balancer.set_log_filter("info,lb_kernel::flows=debug");
        balancer.start_process()?;
        balancer.wait_until_serving(TIMEOUT)?;
        let pins = balancer.pins()?;
        let map = |name: &str| Ok::<_, anyhow::Error>(MapData::from_pin(pins.join(name))?);
        let flows = Flows::open(&pins)?;
        let pending = match pins.join("PEND_LINES_V4").exists() {
            true => Some(open_pinned_table(&pins, "PEND", "V4")?),
            false => None,
        };
        let open = lab
            .client()
            .enter(|| Connection::open(Family::V4.read(), TIMEOUT))?;
        let targets = Array::try_from(Map::Array(map("TARGETS_V4")?))?;
        let (pair, target) = find_connection(&flows, &targets, open.local_address()?)?;
        drop(open);
        let table = Self {
            flows,
            pending,
            load: Array::try_from(Map::Array(map("LOAD")?))?,
            service_load: Array::try_from(Map::Array(map("SERVICE_LOAD")?))?,
            pair,
            target,
            connections,
            balancer,
            node,
            lab,
        };
        // `fill` changes the connection counts. If the kernel program changed them at the same
        // time, one of the changes would be lost.
        let is_closed = || table.open_connections().is_ok_and(|open| open == (0, 0));
        ensure!(
            wait_until(TIMEOUT, is_closed),
            "the connection is still counted"
        );
        Ok(table)
    }

    /// Adds the copies to the tables as open connections. They have the last-seen time of the real
    /// connection, so all of them expire at the same time.
    pub fn fill(&mut self) -> Result<()> {
        let (target, service) = (self.pair[0].1.target().0, u32::from(self.target.service.0));
        let Load {
            connections,
            handshake_time_us,
        } = self.load.get(&target, 0)?;
        let connections = connections + self.connections;
        self.load.set(
            target,
            &Load {
                connections,
                handshake_time_us,
            },
            0,
        )?;
        let total_load = self.load.get(&0, 0)?;
        let connections = total_load.connections + self.connections;
        self.load.set(
            0,
            &Load {
                connections,
                ..total_load
            },
            0,
        )?;
        let connections = self.service_load.get(&service, 0)? + self.connections;
        self.service_load.set(service, &connections, 0)?;
        for (key, flow) in copies(self.pair, self.connections) {
            if key == self.pair[1].0 {
                // This copy has the same reply key as the closed real connection. Remove the real
                // connection, unless it has already expired.
                for (real_key, _) in &self.pair {
                    drop(self.flows.remove(real_key));
                }
            }
            self.flows.insert(&(key, flow))?;
        }
        Ok(())
    }

    /// Adds the copies to the half-open table.
    pub fn fill_handshakes(&mut self) -> Result<()> {
        let table = self
            .pending
            .as_ref()
            .context("the half-open table has another layout")?;
        for (key, flow) in copies(self.pair, self.connections) {
            let pending = HalfOpenFlow {
                flow,
                server_sequence: 0,
                syn_time_us: 0,
                progress: Progress(0),
            };
            let inserted = table.insert(&key, &pending);
            // A half-full table may reject a few entries.
            ensure!(inserted != Inserted::Exists, "{key:?} already exists");
        }
        Ok(())
    }

    /// Removes the reply flow of one copy, as if its server answered the client directly.
    pub fn remove_reply_flow(&mut self) -> Result<()> {
        let mut flows = copies(self.pair, 1);
        let reply = flows.find(|(_, flow)| flow.direction() == Direction::Reply);
        let (key, _) = reply.context("there is no reply flow")?;
        self.flows.remove(&key)
    }

    /// Returns the number of open connections: of the target, and of the service.
    pub fn open_connections(&self) -> Result<(u32, u32)> {
        let TargetId(target) = self.pair[0].1.target();
        let target_connections = self.load.get(&target, 0)?.connections;
        let service = u32::from(self.target.service.0);
        Ok((target_connections, self.service_load.get(&service, 0)?))
    }

    /// Returns the sweeps that the agent has logged so far.
    pub fn sweeps(&self) -> Vec<SweepReport> {
        let log = self.balancer.output();
        log.lines().filter_map(SweepReport::parse).collect()
    }

    /// Runs `lb flows` with `arguments`, and measures its time and memory.
    pub fn list(&self, arguments: &[&str]) -> Result<Listing> {
        let agent = self.balancer.pid().context("lb is not running")?;
        reset_peak_memory(agent)?;
        let before = peak_mebibytes(agent)?;
        let started = Instant::now();
        let mut child = Command::new(binaries::find("lb")?)
            .args(["flows", "--json", "--socket"])
            .arg(self.balancer.socket())
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdout = child.stdout.take().context("a pipe")?;
        let reader = thread::spawn(move || {
            let mut text = String::new();
            stdout.read_to_string(&mut text).map(|_| text)
        });
        let mut cli_mebibytes: f64 = 0.0;
        while child.try_wait()?.is_none() {
            // Reading fails if the process exits at this moment.
            cli_mebibytes = cli_mebibytes.max(memory_field(child.id(), "RssAnon:").unwrap_or(0.0));
            thread::sleep(Duration::from_millis(1));
        }
        let took = started.elapsed();
        let text = join_result(reader.join())?;
        Ok(Listing {
            flows: serde_json::from_str(&text).context("`lb flows --json` did not print JSON")?,
            took,
            agent_mebibytes: peak_mebibytes(agent)? - before,
            cli_mebibytes,
        })
    }
}

/// Returns `connections` copies of a connection. Each has its own client and source port.
fn copies(pair: [Entry; 2], connections: u32) -> impl Iterator<Item = Entry> {
    let [(forward_key, forward), (reply_key, reply)] = pair;
    let last_seen = forward.last_seen;
    let copy_flow = move |flow: &Flow<Ipv4>, key: &FlowKey<Ipv4>, opposite_key: &FlowKey<Ipv4>| {
        let (direction, target_version) = (flow.direction(), flow.target_version());
        Flow::new(
            key,
            &opposite_key.reversed(),
            direction,
            target_version,
            flow.hop,
            last_seen,
        )
    };
    (0..connections).flat_map(move |number| {
        let (address_index, port) = (number / PORTS, Port::new(1024 + (number % PORTS) as u16));
        let address =
            |first: Ipv4Addr| Ipv4::from(Ipv4Addr::from_bits(first.to_bits() + address_index));
        let (mut key, mut reply_key) = (forward_key, reply_key);
        (key.source, key.source_port) = (address(FIRST_CLIENT), port);
        (reply_key.destination, reply_key.destination_port) = (address(SNATS), port);
        [
            (key, copy_flow(&forward, &key, &reply_key)),
            (reply_key, copy_flow(&reply, &reply_key, &key)),
        ]
    })
}

/// Output of `lb flows`, and its cost.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The output.
    pub flows: lb_lab::balancer::Flows,
    /// Duration of the command.
    pub took: Duration,
    /// Peak memory of the agent during the command, minus its peak before.
    pub agent_mebibytes: f64,
    /// Peak memory of the command, without the program file.
    pub cli_mebibytes: f64,
}

/// Resets the recorded peak memory of a process.
fn reset_peak_memory(pid: u32) -> Result<()> {
    // See proc_pid_clear_refs(5).
    fs::write(format!("/proc/{pid}/clear_refs"), "5").context("cannot reset the peak of the memory")
}

/// Returns the peak memory of a process, without its mapped files. The BPF maps that `lb` reads are
/// such files, and their memory belongs to the kernel.
fn peak_mebibytes(pid: u32) -> Result<f64> {
    Ok(memory_field(pid, "VmHWM:")? - memory_field(pid, "RssFile:")?)
}

/// Returns a memory field from `/proc/PID/status`.
fn memory_field(pid: u32, field: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kibibytes = line.and_then(|line| line.split_whitespace().next());
    Ok(kibibytes
        .with_context(|| format!("no {field}"))?
        .parse::<f64>()?
        / 1024.0)
}

/// Results for an agent with many connections.
#[derive(Debug, Clone)]
pub struct Measurements {
    /// Of the sweeps that removed nothing, the one with the most CPU time.
    pub idle_sweep: SweepReport,
    /// Of the sweeps that removed connections, the one with the most CPU time.
    pub removing_sweep: SweepReport,
    /// Number of removed connections.
    pub removed: u64,
    /// Additional peak memory of the agent while it removed the connections.
    pub removing_mebibytes: f64,
    /// The slowest `lb status` during the measurement.
    pub slowest_status: Duration,
    /// Open connections at the end: of the target, and of the service.
    pub open: (u32, u32),
    /// Results of `lb flows` with different arguments.
    pub listings: Vec<(&'static str, Listing)>,
}

/// Arguments for `lb flows`, with a name for each.
const LISTINGS: [(&str, &[&str]); 4] = [
    ("first ten", &["--limit", "10"]),
    (
        "ten with the longest idle time",
        &["--limit", "10", "--sort", "idle"],
    ),
    (
        "one client",
        &["--source", "10.128.0.7/32", "--limit", "10"],
    ),
    (
        "a thousand of one server",
        &["--server", "n1", "--limit", "1000"],
    ),
];

/// Fills `lb` with open connections, then measures sweeps and `lb flows`, and finally the sweeps
/// that remove all connections at once.
pub fn measure(connections: u32) -> Result<Measurements> {
    // Nothing may expire before the listings have ended, however long they take.
    let mut table = FullTable::start(connections, "1h", "")?;
    table.fill()?;
    let status_sampler = table.balancer.watch_status(Duration::from_millis(10));
    let flow_count = u64::from(connections) * 2;
    let is_full_idle_sweep =
        |report: &&SweepReport| report.flows >= flow_count && report.removed == 0;
    let found = wait_until(TIMEOUT, || {
        table.sweeps().iter().filter(is_full_idle_sweep).count() >= 3
    });
    ensure!(
        found,
        "the agent does not process {flow_count} flows: {:?}",
        table.sweeps()
    );
    let listings = LISTINGS.into_iter();
    let listings = listings.map(|(name, arguments)| Ok((name, table.list(arguments)?)));
    let listings = listings.collect::<Result<Vec<_>>>()?;

    let agent = table.balancer.pid().context("lb is not running")?;
    reset_peak_memory(agent)?;
    let before = peak_mebibytes(agent)?;
    // With the short idle timeout, all copies have expired.
    let file = table.balancer.configuration();
    let toml = fs::read_to_string(file)?;
    fs::write(file, toml.replace("\"1h\"", "\"3s\""))?;
    table.balancer.reload()?;
    let removed_count = |table: &FullTable| table.sweeps().iter().map(|sweep| sweep.removed).sum();
    let all_removed = wait_until(TIMEOUT, || {
        removed_count(&table) >= u64::from(connections)
            && table.open_connections().is_ok_and(|open| open.0 == 0)
    });
    ensure!(all_removed, "the flows do not expire: {:?}", table.sweeps());
    let sweeps = table.sweeps();
    let costliest_sweep = |predicate: &dyn Fn(&&SweepReport) -> bool| {
        sweeps
            .iter()
            .filter(predicate)
            .max_by_key(|report| report.cpu)
            .copied()
    };
    let slowest_status = status_sampler
        .stop()
        .into_iter()
        .map(|sample| sample.ended - sample.started);
    Ok(Measurements {
        idle_sweep: costliest_sweep(&is_full_idle_sweep).context("no sweep was reported")?,
        removing_sweep: costliest_sweep(&|report| report.removed > 0)
            .context("no sweep was reported")?,
        removed: removed_count(&table),
        removing_mebibytes: peak_mebibytes(agent)? - before,
        slowest_status: slowest_status.max().unwrap_or_default(),
        open: table.open_connections()?,
        listings,
    })
}

/// Result of a sweep, from the agent's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SweepReport {
    /// Entries in the connection table.
    pub flows: u64,
    /// Entries in the half-open table.
    pub pending: u64,
    /// Removed connections.
    pub removed: u64,
    /// CPU time.
    pub cpu: Duration,
    /// CPU time of the longest slice.
    pub longest_slice: Duration,
    /// Number of slices.
    pub slices: u64,
}

impl SweepReport {
    fn parse(line: &str) -> Option<Self> {
        let (_, fields) = line.split_once("swept the flow table ")?;
        let field = |name: &str| {
            let mut fields = fields.split_whitespace();
            let value = fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))?;
            value.parse::<u64>().ok()
        };
        Some(Self {
            flows: field("flows")?,
            pending: field("pending")?,
            removed: field("forgotten")?,
            cpu: Duration::from_micros(field("cpu_us")?),
            longest_slice: Duration::from_micros(field("longest_slice_us")?),
            slices: field("slices")?,
        })
    }
}

/// Returns the two flows of the connection from `client`, and its target.
fn find_connection(
    flows: &Flows,
    targets: &Array<MapData, Target<Ipv4>>,
    client: SocketAddr,
) -> Result<([Entry; 2], Target<Ipv4>)> {
    let all_flows = flows.all()?;
    let is_from_client = |source: &FlowKey<Ipv4>, flow: &Flow<Ipv4>| {
        flow.direction() == Direction::Forward
            && source.source == Ipv4::map_address(client.ip())
            && source.source_port.number() == client.port()
    };
    let forward = all_flows
        .iter()
        .find(|(key, flow)| is_from_client(key, flow))
        .context("the connection is not in FLOWS")?;
    let target = targets.get(&forward.1.target().0, 0)?;
    let pair_key = forward.1.pair_key(&forward.0, &target);
    let reply = all_flows.iter().find(|(key, _)| *key == pair_key);
    let reply = reply.context("the connection has no reply flow")?;
    let paired = forward.1.is_paired_with(&forward.0, &target, &reply.1);
    ensure!(paired, "the flows of the connection do not match");
    Ok(([*forward, *reply], target))
}
