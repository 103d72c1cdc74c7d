//! Counts how many connections wait for a retransmission, and shows the related counters of both
//! ends.

use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::Effort;
use super::report::Row;
use lb_lab::balancer::{Balancer, Configuration, Hook};
use lb_lab::fake::{FakeNode, ReportedRole};
use lb_lab::lab::address::Family;
use lb_lab::lab::{Lab, Namespace, join_result};
use lb_lab::traffic::connections::{Answers, count_answers};
use lb_lab::wait::interrupted;

const BENCH: &str = "stalls";
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of clients. Each has its own ports, because a used port cannot be reused for one minute.
const CLIENTS: usize = 8;
/// Number of servers, so that there are enough source ports.
const NODES: usize = 3;
/// Kernel counters that show why a packet was lost or retransmitted, with their names in
/// `/proc/net/netstat` and `/proc/net/snmp`. `ActiveOpens` is the number of connections.
const COUNTERS: [&str; 9] = [
    "ActiveOpens",
    "RetransSegs",
    "TCPSynRetrans",
    "TCPTimeouts",
    "ListenOverflows",
    "ListenDrops",
    "PAWSEstab",
    "PAWSTimewait",
    "InCsumErrors",
];

/// Measures each hook.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let count = match effort {
        Effort::Full => 200_000,
        Effort::Quick => 5_000,
        Effort::Smoke => 800,
    };
    let mut rows = Vec::new();
    for hook in Hook::ALL {
        if !interrupted() {
            rows.extend(measure_hook(hook, count)?);
        }
    }
    Ok(rows)
}

/// Opens this number of connections through `hook`, each with one request.
fn measure_hook(hook: Hook, count: usize) -> Result<Vec<Row>> {
    let spec = crate::benchmark_spec(NODES).clients(CLIENTS);
    let spec = match hook {
        Hook::Native => spec,
        Hook::Generic | Hook::Tc => spec.without_peer_program(),
    };
    let lab = Lab::new(&spec)?;
    let start = |(id, node)| {
        let address = lab.node_address(Family::V4, id);
        FakeNode::start(node, id as u64, address, ReportedRole::replica(1))
    };
    let _nodes = (1..)
        .zip(lab.nodes())
        .map(start)
        .collect::<Result<Vec<_>>>()?;
    let mut configuration = Configuration::for_nodes(&lab);
    configuration.hook = hook;
    configuration.read_route = "any";
    configuration.top = "timeouts = { fin = \"2s\" }".to_owned();
    configuration.check =
        r#"interval = "500ms", timeout = "500ms", rise = 1, fall = 100"#.to_owned();
    let mut balancer = Balancer::start(&lab, &configuration)?;
    balancer.wait_for_status("waiting for the servers", START_TIMEOUT, |status| {
        status.targets(lb_lab::balancer::READ_SERVICE).len() == NODES
    })?;
    let before = (Counters::read(lab.clients())?, Counters::read(lab.nodes())?);
    let answers = connect(&lab, count);
    let after = (Counters::read(lab.clients())?, Counters::read(lab.nodes())?);
    let answered: usize = answers.by_node.values().sum();
    ensure!(
        answered > 0,
        "no connection succeeded: {:?}",
        answers.failures
    );
    let row =
        |name: &str, unit: &str, value: f64| Row::new(BENCH, name, hook.name(), unit, &[value]);
    let mut rows = vec![
        row("connections answered", "connections", answered as f64),
        row("failed", "connections", (answers.total() - answered) as f64),
        row(
            "took more than 900 ms",
            "connections",
            answers.stalled as f64,
        ),
    ];
    for (side, before, after) in [
        ("clients", &before.0, &after.0),
        ("servers", &before.1, &after.1),
    ] {
        for (name, count) in after.increase_since(before) {
            rows.push(row(&format!("{name}, {side}"), "times", count as f64));
        }
    }
    let stats = balancer.stats()?;
    for reason in [
        "syn_retransmitted",
        "syn_unanswered",
        "handshake_lost",
        "unknown_flow",
        "ports_exhausted",
    ] {
        rows.push(row(reason, "packets", stats.packets(reason) as f64));
    }
    Ok(rows)
}

/// Opens the connections from all clients in parallel, two at a time for each client.
fn connect(lab: &Lab, count: usize) -> Answers {
    thread::scope(|scope| {
        let client_task =
            |client| move || count_answers(client, Family::V4.read(), count / CLIENTS, 2);
        let threads: Vec<_> = lab
            .clients()
            .iter()
            .map(|client| scope.spawn(client_task(client)))
            .collect();
        let mut total = Answers::default();
        for thread in threads {
            total.merge(join_result(thread.join()));
        }
        total
    })
}

/// Kernel counters.
struct Counters(Vec<(&'static str, u64)>);

impl Counters {
    /// Reads the sums of the counters over these namespaces.
    fn read(namespaces: &[Namespace]) -> Result<Self> {
        let mut sums = COUNTERS.map(|name| (name, 0)).to_vec();
        for namespace in namespaces {
            let text = namespace.enter(|| -> std::io::Result<String> {
                let texts = ["netstat", "snmp"].map(|file| {
                    // Read the file of this thread, because the process itself is in another
                    // namespace.
                    fs::read_to_string(format!("/proc/thread-self/net/{file}"))
                });
                let [netstat, snmp] = texts;
                Ok(netstat? + &snmp?)
            });
            let text = text.context("cannot read the kernel's counters")?;
            for (name, sum) in &mut sums {
                *sum += parse_counter(&text, name).unwrap_or(0);
            }
        }
        Ok(Self(sums))
    }

    /// Returns the increase since `before`, without counters that have not changed.
    fn increase_since(&self, before: &Self) -> Vec<(&'static str, u64)> {
        let pairs = self.0.iter().zip(&before.0);
        pairs
            .map(|((name, now), (_, earlier))| (*name, now - earlier))
            .filter(|(_, count)| *count > 0)
            .collect()
    }
}

/// Returns the TCP counter called `name`. The file has a line with names for each protocol,
/// followed by a line with values in the same order.
fn parse_counter(text: &str, name: &str) -> Option<u64> {
    let lines: Vec<&str> = text.lines().collect();
    lines.windows(2).find_map(|pair| {
        let [names, numbers] = pair else { return None };
        let mut names = names.split_whitespace();
        let protocol = names.next()?;
        if !["Tcp:", "TcpExt:"].contains(&protocol) || !numbers.starts_with(protocol) {
            return None;
        }
        let column = names.position(|candidate| candidate == name)?;
        numbers.split_whitespace().nth(column + 1)?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_read_by_its_name() {
        let text = "TcpExt: A ListenDrops C\nTcpExt: 1 2 3\nIp: InCsumErrors\nIp: 4\n\
                    Tcp: RetransSegs InCsumErrors\nTcp: 5 6\n";
        assert_eq!(parse_counter(text, "ListenDrops"), Some(2));
        assert_eq!(parse_counter(text, "InCsumErrors"), Some(6));
        assert_eq!(parse_counter(text, "RetransSegs"), Some(5));
        assert_eq!(parse_counter(text, "B"), None);
    }
}
