//! The table with the requests of the last minute, for `lb status` and `lb stats`.

use std::io::{self, Write};

use lb_api::Status;

use super::color::Severity;
use super::table::{Table, or_dash, per_second, quantity};

/// Prints a row for each service and each server with requests, or nothing if there is none.
pub(super) fn print(status: &Status, out: &mut dyn Write) -> io::Result<()> {
    let mut rows = Vec::new();
    for service in &status.services {
        if let Some(minute) = &service.last_minute {
            rows.push((&service.name, "*", &minute.all, minute.wait));
            let servers = minute.servers.iter();
            rows.extend(servers.map(|it| (&service.name, it.server.as_str(), &it.all, None)));
        }
    }
    if rows.is_empty() {
        return Ok(());
    }
    writeln!(out, "\nlast minute, times as median/p99")?;
    Table::new(&rows)
        .left("SERVICE", |(service, ..)| service.to_string())
        .left("SERVER", |(_, server, ..)| (*server).to_owned())
        .right("REQ/S", |(.., it, _)| per_second(it.rate))
        .right("READS", |(.., it, _)| or_dash(it.reads))
        .right("WRITES", |(.., it, _)| or_dash(it.writes))
        .right("IN-LB", |&(.., wait)| or_dash(wait))
        .right("FAILED", |(.., it, _)| quantity(it.failed))
        .colored("MOSTLY", |(.., it, _)| {
            let severity = it.is_failing.then_some(Severity::Bad);
            (or_dash(it.usual_failure.as_ref()), severity)
        })
        .print(out)?;
    for service in &status.services {
        if let Some(reads) = service.last_minute.as_ref().and_then(|it| it.fresh_reads) {
            writeln!(out, "fresh reads of {}: {reads}", service.name)?;
        }
    }
    Ok(())
}
