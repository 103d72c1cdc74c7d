//! `lb pause` and `lb resume`.

mod command;
mod switchover;

use super::scope::{Scope, print_unconfirmed};
use std::ffi::OsString;
use std::io::Write;
use std::thread;
use std::time::Duration;

use lb_api::{PauseRequest, PauseResponse, ResumeRequest, path};
use lb_config::ServiceName;

use super::change::{POLL_INTERVAL, parse_duration};
use super::{Connection, Failure, client, completion};

const WITH_COMMAND: &str = "\
With a command, as in `lb pause write -- patronictl switchover --force`:
  1. The service is paused. With --drain, lb waits until no connection is left.
  2. The command runs. lb renews the pause, which ends within --timeout if lb is killed.
  3. The service resumes when a new check has confirmed its leader (other routes: a server), at the
     latest after --timeout. It also resumes if the command fails or is interrupted.
     If the leader is still the same, lb first waits --settle for a switchover to begin.
  The exit code is 0 if the command has succeeded, and the service has resumed with a server.";

/// The arguments of `lb pause`.
#[derive(Debug, clap::Args)]
#[command(after_help = WITH_COMMAND)]
pub(super) struct Pause {
    /// The service
    #[arg(value_name = "SERVICE", add = completion::services())]
    service: ServiceName,
    /// Time until the service resumes by itself, at most 24h
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "30s")]
    timeout: Duration,
    /// Drain open connections: reset them after drain_timeout, at the latest after half of the
    /// pause
    #[arg(long)]
    drain: bool,
    /// Return when no connection is left
    #[arg(long, requires = "drain")]
    wait: bool,
    /// How long to wait for another leader, if the command returns before a switchover begins
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "3s", requires = "command")]
    settle: Duration,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
    /// Run this command during the pause, and resume afterwards
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "json")]
    command: Vec<OsString>,
}

impl Pause {
    fn request(&self) -> PauseRequest {
        PauseRequest {
            service: self.service.clone(),
            timeout_ms: u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX),
            drain: self.drain,
            local: self.scope.local,
            handover: false,
        }
    }

    /// Returns true if one of the listeners still has connections that will be reset.
    fn is_draining(&self, listeners: &[ServiceName]) -> Result<bool, Failure> {
        self.scope.is_draining(&self.connection.socket, |target| {
            listeners.contains(&target.service.without_address())
        })
    }
}

/// The arguments of `lb resume`.
#[derive(Debug, clap::Args)]
pub(super) struct Resume {
    /// The service
    #[arg(value_name = "SERVICE", add = completion::services())]
    service: ServiceName,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn pause(arguments: &Pause, out: &mut dyn Write) -> Result<(), Failure> {
    let Pause {
        timeout,
        wait,
        connection,
        command,
        ..
    } = arguments;
    if let Some((program, program_arguments)) = command.split_first() {
        return command::run_during_pause(arguments, program, program_arguments, out);
    }
    let print = |response: &PauseResponse, out: &mut dyn Write| {
        let timeout = humantime::format_duration(*timeout);
        for service in &response.services {
            writeln!(out, "{service}: paused for {timeout}, new connections wait")?;
        }
        print_unconfirmed(&response.peers, out)
    };
    let response = client::post(&connection.socket, path::PAUSE, &arguments.request());
    let paused = match &response {
        Ok(body) => client::parse::<PauseResponse>(body)?.services,
        Err(_) => Vec::new(),
    };
    connection.print_response(response, out, print)?;
    while *wait && arguments.is_draining(&paused)? {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

pub(super) fn resume(arguments: &Resume, out: &mut dyn Write) -> Result<(), Failure> {
    let Resume {
        service,
        scope,
        connection,
    } = arguments;
    let request = ResumeRequest {
        service: service.clone(),
        local: scope.local,
    };
    let print = |response: &PauseResponse, out: &mut dyn Write| {
        if response.services.is_empty() {
            writeln!(out, "{service} was not paused")?;
        }
        for service in &response.services {
            writeln!(out, "{service}: resumed")?;
        }
        print_unconfirmed(&response.peers, out)
    };
    connection.change(path::RESUME, &request, out, print)
}
