//! Measures the failover of PostgreSQL with Patroni. All ways to the primary see the same fault at
//! the same time, so the duration of Patroni's own work cancels out of their differences.
//!
//! - `cluster`: the servers and their faults. [`api`]: requests to Patroni.
//! - `settings`: how `lb` and its rivals reach the primary. `client`: the client of each way.
//! - `table`: the result rows.

pub mod api;
mod client;
pub(super) mod cluster;
pub(super) mod settings;
mod table;

use std::time::Duration;

use anyhow::Result;
use lb_lab::lab::Lab;
use lb_lab::wait::pause;

use self::client::{Attempt, Outcome};
use self::cluster::Cluster;
use self::table::Outage;
use super::harness::{
    self, Balancers, NODES, Polling, Table, Way, collect_rounds, in_lab, measure_scenarios,
};
use crate::Effort;
use crate::options::Fault;
use crate::report::Row;

type Testbed<'a> = harness::Testbed<'a, Cluster, Vec<Attempt>>;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-patroni";
/// Timeout for the start, for a failover, and for the return of a node.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Each round waits this much longer before its fault, so that the faults do not have a fixed phase
/// to the timers of Patroni and of the checks.
const PHASE_STEP: Duration = Duration::from_millis(430);

impl Fault {
    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Stop => "graceful stop",
            Self::Kill => "SIGKILL",
            Self::PowerLoss => "power loss",
        }
    }

    fn rounds(self, effort: Effort) -> u32 {
        match (effort, self) {
            (Effort::Full, Self::Switchover | Self::Stop) => 5,
            // Each round waits until the primary's lock has expired.
            (Effort::Full, Self::Kill | Self::PowerLoss) => 3,
            (Effort::Quick | Effort::Smoke, _) => 1,
        }
    }
}

/// Measures these faults, or all if the list is empty.
pub fn run(effort: Effort, faults: &[Fault]) -> Result<Vec<Row>> {
    in_lab(crate::benchmark_spec(NODES.len()).clients(2), |lab| {
        let mut testbed = start(lab)?;
        // The next round repairs the node, so that the last round need not wait for that.
        let mut last_fault = None;
        measure_scenarios(faults, |fault| {
            let outages = collect_rounds(fault.name(), fault.rounds(effort), |round| {
                if let Some((fault, node)) = last_fault {
                    testbed.system.repair(lab, fault, node)?;
                }
                let primary = testbed.wait("a stable cluster", settled_primary)?;
                pause(PHASE_STEP * round);
                last_fault = Some((fault, primary));
                measure_outages(&mut testbed, fault, primary)
            })?;
            let mut table = Table::new(NAME, fault.name());
            table::add_outages(&mut table, &outages);
            Ok(table.rows)
        })
    })
}

fn start(lab: &Lab) -> Result<Testbed<'_>> {
    let (cluster, polling) = (Cluster::start(lab, true)?, Polling::within(TIMEOUT));
    polling.wait("Patroni", || api::settled_primary(lab))?;
    let mut balancers = Balancers::start_tcp(lab, &settings::lb_toml(), &settings::haproxy_cfg())?;
    let lb = &mut balancers.lb;
    lb.wait_for_status("waiting for a leader", TIMEOUT, |status| {
        !status.targets("write").is_empty()
    })?;
    let mut testbed = Testbed::new(lab, cluster, balancers, polling);
    for way in settings::WAYS {
        testbed.clients.push(client::start(lab, way)?);
    }
    Ok(testbed)
}

/// Injects the fault into the primary `old`, and returns when all clients write to the next primary.
fn measure_outages(
    testbed: &mut Testbed<'_>,
    fault: Fault,
    old: usize,
) -> Result<Vec<(Way, Outage)>> {
    for client in &mut testbed.clients {
        client.output.clear();
    }
    let fault_time = client::now()?;
    testbed.system.inject(testbed.lab, fault, old)?;
    testbed.wait("writes on the next primary", |testbed| {
        let clients = testbed.clients.iter();
        let outages = clients.map(|it| Some((it.way, Outage::of(&it.output, fault_time, old)?)));
        outages.collect()
    })
}

/// Returns the primary, if the cluster is stable and all ways lead only to the primary.
fn settled_primary(testbed: &Testbed<'_>) -> Option<usize> {
    let last_attempts = || testbed.clients.iter().map(|client| client.output.last());
    let has_all_writes = |&id: &usize| {
        last_attempts().all(|last| last.is_some_and(|it| it.outcome == Outcome::Written(id)))
    };
    let node = NODES.into_iter().find(has_all_writes)?;
    let servers = &testbed.balancers.lb.status().ok()?.pools[0].servers;
    let is_settled = servers.iter().filter(|it| it.state == "UP").count() == NODES.len()
        && testbed.balancers.haproxy.sends_only_to("write", &[node])
        && api::settled_primary(testbed.lab)? == node;
    is_settled.then_some(node)
}
