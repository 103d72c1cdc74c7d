//! `lb explain`: why a server is UP or DOWN, and which services use it. For a service or a pool,
//! that of all its servers.

use std::io::{self, Write};

use lb_api::{PoolStatus, ServerStatus, ServiceStatus, Stats, Status, path, printable};

use super::stats::requests_by_server;
use super::status::{print_concern, server_address};
use super::table::duration;
use super::{Connection, Failure, client, completion, print_json};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// A server, as SERVER or POOL/SERVER, or else a service, or else a pool
    #[arg(value_name = "NAME", add = completion::all_names())]
    server: String,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let status: Status = client::fetch(&arguments.connection.socket, path::STATUS)?;
    let name = arguments.server.as_str();
    let mut found = find(&status, name);
    let service = status
        .services
        .iter()
        .find(|it| found.is_empty() && it.name.as_str() == name);
    let pool = service.map_or(name, |service| service.pool.as_str());
    let pool = status
        .pools
        .iter()
        .find(|it| found.is_empty() && it.name.as_str() == pool);
    if let Some(pool) = pool {
        found.extend(pool.servers.iter().map(|server| (pool, server)));
    } else if found.is_empty() {
        let server = arguments.server.clone();
        return Err(Failure::NoServer { server });
    }
    if arguments.connection.json {
        let servers: Vec<&ServerStatus> = found.iter().map(|(_, server)| *server).collect();
        print_json(&servers, out)?;
    } else {
        if let Some(pool) = pool {
            print_summary(&status, pool, service, out)?;
        }
        let stats: Stats = match status.services.iter().any(|it| it.requests.is_some()) {
            true => client::fetch(&arguments.connection.socket, path::STATS)?,
            false => Stats::default(),
        };
        let requests = requests_by_server(&stats);
        for (pool, server) in found {
            print(pool, server, service, out)?;
            let services = status.configured_services().filter(|it| {
                it.pool == pool.name && service.is_none_or(|wanted| wanted.name == it.name)
            });
            for ServiceStatus {
                name, last_minute, ..
            } in services
            {
                if let Some(requests) = requests.get(&(name.clone(), server.name.clone())) {
                    writeln!(out, "  service {name}: {requests}")?;
                }
                if let Some(minute) = last_minute.as_ref().and_then(|it| it.server(&server.name)) {
                    writeln!(out, "  service {name}, last minute: {minute}")?;
                }
            }
        }
    }
    Ok(out.flush()?)
}

fn find<'a>(status: &'a Status, server_name: &str) -> Vec<(&'a PoolStatus, &'a ServerStatus)> {
    let (pool, server) = match server_name.split_once('/') {
        Some((pool, server)) => (Some(pool), server),
        None => (None, server_name),
    };
    let servers = status
        .servers()
        .filter(|(_, found)| found.name.as_str() == server);
    let servers = servers.filter(|(found, _)| pool.is_none_or(|pool| found.name.as_str() == pool));
    servers.collect()
}

/// Prints the state of a service and of its pool, with the messages that name them.
fn print_summary(
    status: &Status,
    pool: &PoolStatus,
    service: Option<&ServiceStatus>,
    out: &mut dyn Write,
) -> io::Result<()> {
    if let Some(ServiceStatus {
        name,
        route,
        state,
        since_ms,
        reads,
        requests,
        last_minute,
        ..
    }) = service
    {
        let state = state.label(status.table_full);
        writeln!(
            out,
            "service {name}, route {route}: {state} for {}",
            duration(*since_ms)
        )?;
        if let Some(reads) = reads {
            let (route, state, since) = (reads.route, reads.state, duration(reads.since_ms));
            writeln!(out, "  reads, route {route}: {state} for {since}")?;
        }
        if let Some(requests) = requests {
            writeln!(out, "  {requests}")?;
        }
        if let Some(minute) = last_minute {
            writeln!(out, "  last minute: {minute}")?;
            if let Some(reads) = minute.fresh_reads {
                writeln!(out, "  fresh reads: {reads}")?;
            }
        }
    }
    let leader = match (&pool.leader, pool.has_roles) {
        (Some(leader), _) => format!("{leader} leads"),
        (None, true) => "no leader".to_owned(),
        (None, false) => "no roles".to_owned(),
    };
    writeln!(out, "pool {}: {leader}", pool.name)?;
    let names = [Some(pool.name.as_str()), service.map(|it| it.name.as_str())];
    for concern in &status.concerns {
        let mut words = concern.what.split([' ', '/']);
        if words.any(|word| names.contains(&Some(word.trim_end_matches([',', '.', ':'])))) {
            print_concern(concern, out)?;
        }
    }
    Ok(())
}

/// Prints the explanations of a server. With `service`, omits those about other services.
fn print(
    pool: &PoolStatus,
    server: &ServerStatus,
    service: Option<&ServiceStatus>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let (name, state, since) = (&server.name, server.state, duration(server.since_ms));
    writeln!(
        out,
        "{}/{name} at {}: {state} for {since}",
        pool.name,
        server_address(server)
    )?;
    let wanted = service
        .map(|it| format!("service {}:", it.name.without_address()))
        .unwrap_or_default();
    let lines = server.why.iter().map(ToString::to_string);
    for line in lines.filter(|line| line.starts_with(&wanted) || !line.starts_with("service ")) {
        // The text may contain parts of the server's response.
        writeln!(out, "  {}", printable(&line))?;
    }
    Ok(())
}
