//! `lb stats`: prints the counters of the data path.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::time::{Duration, Instant};

use lb_api::{
    ConnectionLogStats, RequestCounts, ServiceStats, Stats, Status, TableStats, TargetStats,
    UnconfirmedResets, VerdictStats, path, printable, rate, show_stat,
};
use lb_config::{ServerName, ServiceName};

use super::color::Severity;
use super::table::{Table, or_dash, per_second, quantity};
use super::watch::Watch;
use super::{Connection, Failure, client, last_minute};

/// The arguments of `lb stats`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Print the columns of HAProxy's `show stat`, for monitoring tools
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

/// The previous counters, to calculate rates.
struct PreviousStats {
    stats: Stats,
    at: Instant,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        csv,
        watch,
        connection,
    } = arguments;
    let mut previous: Option<PreviousStats> = None;
    watch.run(connection.json || *csv, out, |out| {
        if *csv {
            let status = client::fetch(&connection.socket, path::STATUS)?;
            let stats = client::fetch(&connection.socket, path::STATS)?;
            return Ok(out.write_all(show_stat(&status, &stats).as_bytes())?);
        }
        connection.show(path::STATS, out, |stats: &Stats, out| {
            let at = Instant::now();
            let rates = previous.as_ref().map(|previous| Rates::new(previous, at));
            // Without the status, the counters are still worth printing.
            let status = client::fetch(&connection.socket, path::STATUS).unwrap_or_default();
            print(stats, &status, rates.as_ref(), out)?;
            let stats = stats.clone();
            previous = Some(PreviousStats { stats, at });
            Ok(())
        })
    })
}

/// Calculates rates per second from the previous counters.
struct Rates<'a> {
    before: &'a Stats,
    /// The previous counters of targets, by ID.
    targets: HashMap<u32, &'a TargetStats>,
    elapsed: Duration,
}

impl<'a> Rates<'a> {
    fn new(previous: &'a PreviousStats, current_time: Instant) -> Self {
        let targets = previous.stats.targets.iter();
        Self {
            before: &previous.stats,
            targets: targets.map(|target| (target.id, target)).collect(),
            elapsed: current_time - previous.at,
        }
    }

    /// Returns the rate of a counter that changed from `previous` to `current`.
    fn per_second(&self, previous: Option<u64>, current: u64) -> String {
        // A new counter has started from 0.
        per_second(rate(previous.unwrap_or(0), current, self.elapsed))
    }

    fn service(&self, current: &ServiceStats, counter: fn(&ServiceStats) -> u64) -> String {
        let mut previous = self.before.services.iter();
        let previous = previous.find(|previous| previous.service == current.service);
        self.per_second(previous.map(counter), counter(current))
    }

    fn target(&self, current: &TargetStats, counter: fn(&TargetStats) -> u64) -> String {
        let previous = self.targets.get(&current.id);
        self.per_second(previous.map(|previous| counter(previous)), counter(current))
    }

    fn verdict(&self, current: &VerdictStats) -> String {
        let mut previous = self.before.verdicts.iter();
        let previous = previous.find(|previous| previous.reason == current.reason);
        self.per_second(previous.map(|previous| previous.packets), current.packets)
    }
}

fn print(
    stats: &Stats,
    status: &Status,
    rates: Option<&Rates<'_>>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let Stats {
        verdicts,
        services,
        targets,
        table,
        connection_log,
        events_dropped: _,
        unconfirmed_resets,
    } = stats;
    print_services(services, rates, out)?;
    if !targets.is_empty() {
        writeln!(out)?;
        print_targets(targets, status, rates, out)?;
    }
    print_requests(stats, rates, out)?;
    last_minute::print(status, out)?;
    writeln!(out)?;
    print_verdicts(verdicts, rates, out)?;
    print_table_usage(table, out)?;
    let UnconfirmedResets { clients, servers } = *unconfirmed_resets;
    if clients > 0 || servers > 0 {
        writeln!(
            out,
            "unconfirmed resets: {clients} of clients, {servers} of servers"
        )?;
    }
    print_connection_log(connection_log.as_ref(), out)
}

fn print_services(
    services: &[ServiceStats],
    rates: Option<&Rates<'_>>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut table = Table::new(services)
        .left("SERVICE", |service| service.service.to_string())
        .left("LISTEN", |service| service.listen.to_string())
        .right("CONNECTIONS", |service| quantity(service.connections))
        .right("REFUSED", |service| quantity(service.refused));
    if let Some(rates) = rates {
        table = table
            .right("CONN/S", |current| {
                rates.service(current, |service| service.connections)
            })
            .right("REFUSED/S", |current| {
                rates.service(current, |service| service.refused)
            });
    }
    table.print(out)
}

/// Prints the targets. If `rates` is given, rates replace most totals, because a line is too short
/// for both.
fn print_targets(
    targets: &[TargetStats],
    status: &Status,
    rates: Option<&Rates<'_>>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let table = Table::new(targets)
        .left("SERVICE", |target| target.service.to_string())
        .left("SERVER", |target| target.server.to_string())
        .right("ID", |target| target.id.to_string())
        .right("OPEN", |target| quantity(target.open))
        .right("TOTAL", |target| quantity(target.connections));
    let table = match rates {
        Some(rates) => table
            .right("CONN/S", |current| {
                rates.target(current, |target| target.connections)
            })
            .right("REFUSED/S", |current| {
                rates.target(current, |target| target.refused)
            })
            .right("BYTES-IN/S", |current| {
                rates.target(current, |target| target.bytes_in)
            })
            .right("BYTES-OUT/S", |current| {
                rates.target(current, |target| target.bytes_out)
            }),
        None => table
            .right("REFUSED", |target| quantity(target.refused))
            .right("PKTS-IN", |target| quantity(target.packets_in))
            .right("BYTES-IN", |target| quantity(target.bytes_in))
            .right("PKTS-OUT", |target| quantity(target.packets_out))
            .right("BYTES-OUT", |target| quantity(target.bytes_out)),
    };
    add_state_and_role(table, status).print(out)
}

/// Prints the requests of the services in the mode `http`, and those of their servers.
fn print_requests(stats: &Stats, rates: Option<&Rates<'_>>, out: &mut dyn Write) -> io::Result<()> {
    if stats.services.iter().all(|it| it.requests.is_none()) {
        return Ok(());
    }
    let services = Table::new(stats.services.iter().filter(|it| it.requests.is_some()))
        .left("SERVICE", |service| service.service.to_string());
    let mut services = add_requests(services, |service| service.requests, true);
    if let Some(rates) = rates {
        services = services.right("REQ/S", |current| {
            rates.service(current, |service| service.requests.map_or(0, |it| it.total))
        });
    }
    writeln!(out)?;
    services.print(out)?;
    writeln!(out)?;
    let servers = Vec::from_iter(requests_by_server(stats));
    let servers = Table::new(&servers)
        .left("SERVICE", |((service, _), _)| service.to_string())
        .left("SERVER", |((_, server), _)| server.to_string());
    add_requests(servers, |&(_, requests)| Some(requests), false).print(out)
}

/// Returns the requests of each service to each server, with one entry for all listeners of a wildcard.
pub(super) fn requests_by_server(
    stats: &Stats,
) -> BTreeMap<(ServiceName, ServerName), RequestCounts> {
    let mut sums = BTreeMap::<_, RequestCounts>::new();
    for target in &stats.targets {
        if let Some(requests) = target.requests {
            let key = (target.service.without_address(), target.server.clone());
            *sums.entry(key).or_default() += requests;
        }
    }
    sums
}

/// Adds a column for each count of requests. Only a service `has_waits`.
pub(super) fn add_requests<T>(
    table: Table<'_, T>,
    requests: fn(&T) -> Option<RequestCounts>,
    has_waits: bool,
) -> Table<'_, T> {
    let counts = |row: &T| requests(row).unwrap_or_default();
    let mut table = table.right("REQUESTS", |row| quantity(counts(row).total));
    for (index, class) in RequestCounts::CLASSES.into_iter().enumerate() {
        table = table.right(&class.to_uppercase(), |row| {
            quantity(counts(row).answers()[index])
        });
    }
    if has_waits {
        table = table.right("WAITS", |row| quantity(counts(row).waits));
    }
    table
        .right("REPEATS", |row| quantity(counts(row).repeats))
        .right("ERRORS", |row| quantity(counts(row).errors))
}

/// Adds the columns about each target's server. A server that was removed has dashes.
fn add_state_and_role<'a>(
    table: Table<'a, TargetStats>,
    status: &Status,
) -> Table<'a, TargetStats> {
    let pools: HashMap<_, _> = status
        .services
        .iter()
        .map(|it| (&it.name, &it.pool))
        .collect();
    let servers: HashMap<_, _> = status
        .servers()
        .map(|(pool, server)| ((&pool.name, server.name.clone()), (pool, server)))
        .collect();
    let find = |target: &TargetStats| {
        let pool = *pools.get(&target.service)?;
        servers.get(&(pool, target.server.clone()))
    };
    table
        .colored("STATE", |target| match find(target) {
            Some((pool, server)) => (server.state.to_string(), Severity::for_server(pool, server)),
            None => ("-".to_owned(), None),
        })
        .left("ROLE", |target| {
            let found = find(target).filter(|(pool, _)| pool.has_roles);
            or_dash(found.map(|(pool, server)| pool.role_label(server)))
        })
}

/// Prints the verdicts that have occurred. `--json` has all of them.
fn print_verdicts(
    verdicts: &[VerdictStats],
    rates: Option<&Rates<'_>>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let occurred = verdicts.iter().filter(|verdict| verdict.packets > 0);
    if occurred.clone().next().is_none() {
        writeln!(out, "no packets yet")?;
    }
    let mut table = Table::new(occurred)
        .left("VERDICT", |verdict| match verdict.reason.as_str() {
            // The kernel drops the packet, but the agent has a copy.
            "queued" => "wait".to_owned(),
            _ => verdict.action.clone(),
        })
        .left("REASON", |verdict| verdict.reason.clone())
        .right("PACKETS", |verdict| quantity(verdict.packets))
        .right("BYTES", |verdict| quantity(verdict.bytes));
    if let Some(rates) = rates {
        table = table.right("PACKETS/S", |verdict| rates.verdict(verdict));
    }
    table.print(out)
}

/// Prints how many lines of the connection log were written and lost, and the last problem.
pub(super) fn print_connection_log(
    log: Option<&ConnectionLogStats>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let Some(ConnectionLogStats {
        lines,
        lost,
        trouble,
    }) = log
    else {
        return Ok(());
    };
    write!(out, "connection log: {lines} lines, {lost} lost")?;
    if let Some(trouble) = trouble {
        write!(out, "; {}", printable(trouble))?;
    }
    writeln!(out)
}

fn print_table_usage(table: &TableStats, out: &mut dyn Write) -> io::Result<()> {
    let TableStats {
        flows,
        flows_max,
        pending,
        pending_max,
        used_percent: _,
        sweep_us: _,
        refuses: _,
    } = table;
    writeln!(out)?;
    let (open, open_max) = (flows / 2, flows_max / 2);
    // Only the kernel program keeps closed and half-open connections.
    if *pending_max == 0 {
        return writeln!(out, "connection table: {open} of {open_max} connections");
    }
    writeln!(
        out,
        "connection table: {open} of {open_max} connections, including closed ones; half-open: {} of {}",
        pending / 2,
        pending_max / 2,
    )
}
