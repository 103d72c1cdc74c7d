//! `lb ready`: shows by its exit code whether this balancer can serve clients. The engine's
//! `readiness` has the conditions.

use std::io::Write;

use lb_api::{Status, path, printable};
use lb_engine::coordination::why_not_ready;
use serde_json::json;

use super::{Connection, Failure, client, completion, print_json};

/// As in `lb.service`.
const NICE: i32 = -15;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Also check that this service has a server. Repeat the option for several
    #[arg(long = "service", value_name = "NAME", add = completion::services())]
    services: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    // keepalived runs its scripts with the default priority, and releases the VIP if they time out.
    // Only root may do this.
    let _ = rustix::process::setpriority_process(None, NICE);
    let Connection { socket, json } = &arguments.connection;
    let status = client::fetch::<Status>(socket, path::STATUS);
    let reason = match &status {
        Ok(status) => why_not_ready(status, &arguments.services),
        Err(error) => Some(error.to_string()),
    };
    let reason = reason.map(|reason| printable(&reason));
    if *json {
        let answer = json!({ "ready": reason.is_none(), "reason": reason });
        print_json(&answer, out)?;
    } else if reason.is_none() {
        writeln!(out, "ready")?;
    }
    out.flush()?;
    status?;
    reason.map_or(Ok(()), |reason| Err(Failure::NotReady { reason }))
}
