//! `lb pause` and `lb resume`.

use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::Duration;

use lb_api::{PauseRequest, PauseResponse, ResumeRequest, Status, path};
use lb_config::ServiceName;

use super::change::{POLL_INTERVAL, parse_duration};
use super::{Connection, Failure, client, completion};

/// The arguments of `lb pause`.
#[derive(Debug, clap::Args)]
pub(super) struct Pause {
    /// The service
    #[arg(value_name = "SERVICE", add = completion::services())]
    service: ServiceName,
    /// Time until the service resumes by itself
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "30s")]
    timeout: Duration,
    /// Drain open connections: reset them after drain_timeout, at the latest after half of the
    /// pause
    #[arg(long)]
    drain: bool,
    /// Return when no connection is left
    #[arg(long, requires = "drain")]
    wait: bool,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `lb resume`.
#[derive(Debug, clap::Args)]
pub(super) struct Resume {
    /// The service
    #[arg(value_name = "SERVICE", add = completion::services())]
    service: ServiceName,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn pause(arguments: &Pause, out: &mut dyn Write) -> Result<(), Failure> {
    let Pause {
        service,
        timeout,
        drain,
        wait,
        connection,
    } = arguments;
    let request = PauseRequest {
        service: service.clone(),
        timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        drain: *drain,
    };
    let print = |response: &PauseResponse, out: &mut dyn Write| {
        let timeout = humantime::format_duration(*timeout);
        for service in &response.services {
            writeln!(out, "{service}: paused for {timeout}, new connections wait")?;
        }
        Ok(())
    };
    let response = client::post(&connection.socket, path::PAUSE, &request);
    let paused = match &response {
        Ok(body) => client::parse::<PauseResponse>(body)?.services,
        Err(_) => Vec::new(),
    };
    connection.print_response(response, out, print)?;
    while *wait && is_draining(&connection.socket, &paused)? {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns true if one of the services still has connections that will be reset.
fn is_draining(socket: &Path, services: &[ServiceName]) -> Result<bool, Failure> {
    let status: Status = client::fetch(socket, path::STATUS)?;
    let mut draining = status.draining.iter();
    Ok(draining.any(|target| services.contains(&target.service)))
}

pub(super) fn resume(arguments: &Resume, out: &mut dyn Write) -> Result<(), Failure> {
    let Resume {
        service,
        connection,
    } = arguments;
    let request = ResumeRequest {
        service: service.clone(),
    };
    let print = |response: &PauseResponse, out: &mut dyn Write| {
        if response.services.is_empty() {
            return writeln!(out, "{service} was not paused");
        }
        for service in &response.services {
            writeln!(out, "{service}: resumed")?;
        }
        Ok(())
    };
    connection.change(path::RESUME, &request, out, print)
}
