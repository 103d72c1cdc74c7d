//! Measures several balancers without clients, during the same seconds.

use std::time::{Duration, Instant};

use anyhow::Result;
use lb_lab::lab::address::{Family, Host, Network};
use lb_lab::wait::pause;

use super::servers::Servers;
use super::{BENCH, memory};
use crate::report::Row;
use crate::scale::cpu_seconds;

/// A multiple of the check interval.
pub(super) const WINDOW: Duration = Duration::from_secs(6);

/// The name and the unit of each value that [`Program::measure_since`] returns.
const ROWS: [(&str, &str); 4] = [
    ("idle: CPU", "ms/s"),
    ("idle: requests of checks", "1/s"),
    ("idle: process", "MiB"),
    ("idle: process and maps", "MiB"),
];

/// A running balancer.
pub(super) struct Program<'a> {
    pub(super) name: &'a str,
    pub(super) host: Host,
    pub(super) pid: u32,
}

struct Counters {
    read_at: Instant,
    cpu_seconds: f64,
    requests: u32,
}

impl Program<'_> {
    fn read_counters(&self, servers: &Servers) -> Result<Counters> {
        Ok(Counters {
            read_at: Instant::now(),
            cpu_seconds: cpu_seconds(self.pid)?,
            requests: servers.requests(Network::Front.address(Family::V4, self.host)),
        })
    }

    fn measure_since(&self, before: &Counters, servers: &Servers) -> Result<[f64; ROWS.len()]> {
        let after = self.read_counters(servers)?;
        let seconds = (after.read_at - before.read_at).as_secs_f64();
        let process = memory::process_mebibytes(self.pid)?;
        Ok([
            1e3 * (after.cpu_seconds - before.cpu_seconds) / seconds,
            f64::from(after.requests - before.requests) / seconds,
            process,
            process + memory::map_mebibytes(self.pid)?,
        ])
    }
}

/// Returns the rows of the `agents`, with their ratios to `peer`, and the rows of `peer`.
pub(super) fn measure(
    servers: &Servers,
    agents: &[Program<'_>],
    peer: &Program<'_>,
    windows: usize,
) -> Result<Vec<Row>> {
    let programs = Vec::from_iter(agents.iter().chain([peer]));
    let mut samples = vec![Vec::new(); programs.len()];
    for _ in 0..windows {
        let before = programs.iter().map(|it| it.read_counters(servers));
        let before = before.collect::<Result<Vec<_>>>()?;
        pause(WINDOW);
        for (index, program) in programs.iter().enumerate() {
            samples[index].push(program.measure_since(&before[index], servers)?);
        }
    }
    let mut rows = Vec::new();
    for (column, (name, unit)) in ROWS.into_iter().enumerate() {
        let values_of = |index: usize| Vec::from_iter(samples[index].iter().map(|it| it[column]));
        let peer_values = values_of(agents.len());
        for (index, agent) in agents.iter().enumerate() {
            let values = values_of(index);
            let row = Row::new(BENCH, name, agent.name, unit, &values);
            rows.push(row.compare_in_turns(&values, &peer_values, peer.name));
        }
        rows.push(Row::new(BENCH, name, peer.name, unit, &peer_values));
    }
    Ok(rows)
}
