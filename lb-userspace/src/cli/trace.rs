//! `lb trace`: shows which server a new connection would get, and why.

use std::io::{self, Write};
use std::net::SocketAddr;

use lb_api::{Trace, TraceClient, TraceOutcome, TraceShare, path, printable};
use lb_config::is_valid_name;

use super::client::{self, RequestError};
use super::{Connection, Failure, completion};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The client's address, with or without a port
    #[arg(value_name = "CLIENT[:PORT]")]
    client: TraceClient,
    /// The name of the service, or its address and port
    #[arg(value_parser = parse_service, add = completion::services())]
    service: String,
    #[command(flatten)]
    connection: Connection,
}

/// Parses a service. Valid values need no escapes in a URL.
fn parse_service(text: &str) -> Result<String, String> {
    if text.parse::<SocketAddr>().is_ok() || is_valid_name(text) {
        Ok(text.to_owned())
    } else {
        Err(
            "write the name of a service, or its address and port, for example 10.0.0.100:8080"
                .to_owned(),
        )
    }
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        client,
        service,
        connection,
    } = arguments;
    let request_path = format!("{}?client={client}&service={service}", path::TRACE);
    let response = client::get(&connection.socket, &request_path);
    let trace = response.as_ref().ok();
    let trace: Option<Trace> = trace.map(|body| client::parse(body)).transpose()?;
    connection
        .print_response(response, out, print)
        .map_err(|failure| match failure {
            Failure::Request(RequestError::Invalid { problems }) => {
                Failure::InvalidRequest { problems }
            }
            failure => failure,
        })?;
    match trace.map_or(TraceOutcome::Unknown, |trace| trace.outcome) {
        TraceOutcome::Served => Ok(()),
        TraceOutcome::Refused
        | TraceOutcome::Queued
        | TraceOutcome::Dropped
        | TraceOutcome::Passed
        | TraceOutcome::Unknown => Err(Failure::NotServed),
    }
}

fn print(trace: &Trace, out: &mut dyn Write) -> io::Result<()> {
    let steps = trace.steps.iter().map(|step| (&step.step, &step.found));
    for (step, found) in steps {
        // The text may contain parts of the server's response.
        let line = printable(&format!("{step:<9} {found}"));
        writeln!(out, "{line}")?;
    }
    let (client, conclusion) = (trace.client, &trace.conclusion);
    let conclusion = printable(conclusion);
    match client.port() {
        0 => writeln!(out, "{}: {conclusion}", client.ip())?,
        _ => writeln!(out, "{client}: {conclusion}")?,
    }
    if trace.attempts > 0 {
        let shares = trace.shares.iter();
        let shares = shares.map(|share| describe(share, trace.attempts));
        let shares = shares.collect::<Vec<_>>().join(", ");
        let attempts = trace.attempts;
        writeln!(out, "results of {attempts} other connections: {shares}")?;
    }
    Ok(())
}

/// Formats a share, for example `n1 34 %`. If these connections got no server, the verdict reason
/// is shown instead of a server name.
fn describe(share: &TraceShare, attempts: u32) -> String {
    let percent = f64::from(share.count) * 100.0 / f64::from(attempts);
    let server = share.server.as_ref().filter(|_| share.reason == "opened");
    let result = server.map_or(share.reason.as_str(), |server| server.as_str());
    format!("{result} {percent:.0} %")
}
