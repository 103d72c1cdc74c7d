//! `lb explain`: why a server is UP or DOWN, and which services use it.

use std::io::{self, Write};

use lb_api::{PoolStatus, ServerStatus, Status, path, printable};

use super::status::server_address;
use super::table::duration;
use super::{Connection, Failure, client, completion, print_json};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The server, as SERVER or POOL/SERVER
    #[arg(add = completion::servers())]
    server: String,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let status: Status = client::fetch(&arguments.connection.socket, path::STATUS)?;
    let found = find(&status, &arguments.server);
    if found.is_empty() {
        let server = arguments.server.clone();
        return Err(Failure::NoServer { server });
    }
    if arguments.connection.json {
        let servers: Vec<&ServerStatus> = found.iter().map(|(_, server)| *server).collect();
        print_json(&servers, out)?;
    } else {
        for (pool, server) in found {
            print(pool, server, out)?;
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

fn print(pool: &PoolStatus, server: &ServerStatus, out: &mut dyn Write) -> io::Result<()> {
    let (name, state, since) = (&server.name, server.state, duration(server.since_ms));
    writeln!(
        out,
        "{}/{name} at {}: {state} for {since}",
        pool.name,
        server_address(server)
    )?;
    for line in &server.why {
        // The text may contain parts of the server's response.
        writeln!(out, "  {}", printable(&line.to_string()))?;
    }
    Ok(())
}
