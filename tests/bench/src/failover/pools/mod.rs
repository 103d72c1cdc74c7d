//! Counts the requests that real connection pools lose during planned work. Each library runs twice
//! at the same time, through `lb` and through HAProxy.
//!
//! - `postgresql`, `redis`: the servers. `settings`: the files of the balancers. `client`: the clients.
//! - `operator`: the commands for planned work.
//! - [`scoreboard`]: faults and planned work, with more load.

mod client;
mod operator;
mod postgresql;
mod redis;
pub mod scoreboard;
mod settings;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use lb_lab::lab::{Lab, Spec};

use self::client::{Library, Programs};
use self::redis::Redis;
use self::settings::Service;
use super::harness::{
    Client, Copies, DOUBLED, LOST, NODES, Polling, Requests, Table, Testbed, Way, count_each,
    in_lab, measure_scenarios, play_rounds,
};
use super::patroni::cluster::Cluster;
use crate::options::{Options, POOL_CLIENTS, Work};
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-pools";
/// Each look at the servers starts several processes.
const POLLING: Polling = Polling {
    timeout: Duration::from_secs(180),
    pause: Duration::from_millis(500),
};
/// A client has recovered after this many successful requests in a row.
const RECOVERY_REQUESTS: u64 = 60;

impl Work {
    const fn name(self) -> &'static str {
        match self {
            Self::PatroniSwitchover => "Patroni switchover",
            Self::RedisSwitchover => "Redis switchover",
            Self::ReplicaRestart => "restart of the replicas",
        }
    }

    const fn writes(self) -> bool {
        !matches!(self, Self::ReplicaRestart)
    }
}

/// Measures this work, or all if the list is empty. `out` has the directory with the clients.
pub fn run(works: &[Work], options: &Options, out: &Path) -> Result<Vec<Row>> {
    let directory = &out.join(POOL_CLIENTS);
    ensure!(
        directory.is_dir(),
        "{} is missing; run: cargo xtask bench failover --pools",
        directory.display()
    );
    let programs = Programs {
        directory,
        has_default_settings: options.default_settings,
    };
    // The clients and the servers have connection tracking, which each FIN of `lb` must pass.
    let spec = || Spec::for_test(NODES.len()).clients(2);
    if let Some(incidents) = &options.scoreboard {
        return in_lab(spec(), |lab| {
            scoreboard::run(lab, incidents, options, programs)
        });
    }
    measure_scenarios(works, |work| {
        in_lab(spec(), |lab| match work {
            Work::RedisSwitchover => measure(lab, Redis::start(lab)?, work, options, programs),
            _ => measure(lab, Cluster::start(lab, false)?, work, options, programs),
        })
    })
}

/// A cluster on the three nodes of a lab.
pub(super) trait Servers {
    /// Returns the primary, if each replica could replace it.
    fn settled_primary(&self, lab: &Lab) -> Option<usize>;
    /// Returns the operator's command for a switchover.
    fn switchover_command(&self, primary: usize) -> Vec<String>;
    /// Returns a line `CLIENT NUMBER` for each stored write.
    fn stored_writes(&self, lab: &Lab, primary: usize) -> Result<String>;

    /// Returns how often each write is stored.
    fn copies(&self, lab: &Lab, primary: usize) -> Result<Copies> {
        let stored = self.stored_writes(lab, primary)?;
        Ok(count_each(stored.lines().map(|it| it.replace(' ', "-"))))
    }
}

fn measure<S: Servers>(
    lab: &Lab,
    servers: S,
    work: Work,
    options: &Options,
    programs: Programs<'_>,
) -> Result<Vec<Row>> {
    let balancers = settings::start_for_work(lab, work, options)?;
    let testbed = &mut Testbed::new(lab, servers, balancers, POLLING);
    let service = Service::of(work);
    let settle = |testbed: &mut Testbed<'_, S>| -> Result<usize> {
        let primary = testbed.wait_for_routes(&[service])?;
        testbed.wait_for_recovery(RECOVERY_REQUESTS)?;
        Ok(primary)
    };
    let mut primary = settle(testbed)?;
    let libraries = match work {
        Work::RedisSwitchover => Library::REDIS,
        Work::PatroniSwitchover | Work::ReplicaRestart => {
            postgresql::create_table(lab, primary)?;
            postgresql::enable_tls(lab)?;
            Library::POSTGRESQL
        }
    };
    for &library in libraries {
        for way in Way::BOTH {
            let client = programs.start(lab, library, way, service)?;
            testbed.clients.push(client);
        }
    }
    settle(testbed)?;
    // The first requests have waited for the start of the program.
    testbed.tallies().for_each(|tally| tally.longest_ms = 0);
    let rounds = options.rounds.unwrap_or(if options.quick { 1 } else { 10 });
    play_rounds(work.name(), rounds, |_| {
        let old = primary;
        if work == Work::ReplicaRestart {
            for id in NODES.into_iter().filter(|&id| id != old) {
                testbed.restart_replica(service, id)?;
                primary = settle(testbed)?;
                ensure!(primary == old, "n{primary} has replaced the primary");
            }
        } else {
            testbed.switch_over_in_pause(service, old)?;
            primary = settle(testbed)?;
            testbed.set_haproxy_state(service, old, "ready")?;
            settle(testbed)?;
            ensure!(primary != old, "n{old} still leads after the switchover");
        }
        Ok(())
    })?;
    // The tallies no longer change, so each write in them was acknowledged before this query.
    let copies = testbed.system.copies(lab, primary)?;
    let clients = testbed.clients.iter();
    Ok(clients.flat_map(|it| report(work, it, &copies)).collect())
}

/// Prints the errors of a client, and returns its rows. Each row has the total of all rounds.
fn report(work: Work, client: &Client<Requests>, copies: &Copies) -> Vec<Row> {
    client.print_errors();
    let mut table = Table::new(NAME, &format!("{}, {}", work.name(), client.library));
    let mut add = |what, unit, total| table.add_total(what, client.way, unit, total);
    for tally in client.output.tallies.values() {
        add("requests", "count", tally.count());
        add("failed", "count", tally.failed());
        add("longest request", "ms", tally.longest_ms);
    }
    if client.output.crashes > 0 {
        add("crashes", "count", client.output.crashes);
    }
    if let Some(harm) = client.lost_and_doubled(copies) {
        add(LOST, "count", harm.lost);
        add(DOUBLED, "count", harm.doubled);
    }
    table.rows
}
