//! `lb rebalance`: evens out the connections of a service.

use std::io::{self, Write};

use lb_api::{RebalanceRequest, RebalanceResponse, RebalancedServer, count, path, printable};
use lb_config::ServiceName;

use super::{Connection, Failure, client, completion};

/// The arguments of `lb rebalance`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The service
    #[arg(value_name = "SERVICE", add = completion::services())]
    service: ServiceName,
    /// Only show how many connections would be closed
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let (service, dry_run) = (arguments.service.clone(), arguments.dry_run);
    let request = RebalanceRequest { service, dry_run };
    let connection = &arguments.connection;
    let response = client::post(&connection.socket, path::REBALANCE, &request);
    let body = response.as_ref().cloned().unwrap_or_default();
    connection.print_response(response, out, |response, out| print(response, dry_run, out))?;
    let RebalanceResponse { servers, .. } = client::parse(&body)?;
    let has_failed = servers.iter().any(|server| server.to_close > 0)
        && servers.iter().all(|server| server.closed == 0);
    match has_failed && !dry_run {
        true => Err(Failure::NotRebalanced),
        false => Ok(()),
    }
}

fn print(response: &RebalanceResponse, dry_run: bool, out: &mut dyn Write) -> io::Result<()> {
    let mut left = 0;
    for server in &response.servers {
        let RebalancedServer {
            server,
            open,
            share,
            to_close,
            closed,
        } = server;
        write!(out, "{server}: {open} open, share {share}")?;
        match to_close {
            0 => writeln!(out),
            _ if dry_run => writeln!(out, ", would close {to_close}"),
            _ => writeln!(out, ", closed {closed} of {to_close}"),
        }?;
        left += to_close.saturating_sub(*closed);
    }
    if response.servers.iter().all(|server| server.to_close == 0) {
        writeln!(out, "nothing to close")?;
    } else if left > 0 && !dry_run {
        let left = count(left, "connection");
        let why = response.problem.as_deref();
        let why = why.unwrap_or("never known to be idle, or forwarded by another balancer");
        writeln!(out, "{left} stayed open: {}", printable(why))?;
    }
    Ok(())
}
