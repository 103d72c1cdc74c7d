//! `lb pause` and `lb resume`.

mod command;
mod drain;
mod switchover;

use super::scope::{Scope, print_unconfirmed};
use std::ffi::OsString;
use std::io::Write;
use std::thread;
use std::time::Duration;

use lb_api::{PauseRequest, PauseResponse, ResumeRequest, path};
use lb_config::ServiceName;

use super::change::parse_duration;
use super::{Connection, Failure, completion};

const WITH_COMMAND: &str = "\
With a command, as in `lb pause write --switchover -- patronictl switchover --force`:
  1. The service is paused. With --drain, long work first finishes while the service still serves,
     and lb waits until only subscriptions are left. For Redis and Valkey, --drain is implied.
     Without --drain, lb waits up to 3 s for the open writes in the mode http.
  2. The command runs. lb renews the pause, which ends within --timeout if lb is killed.
  3. The service resumes when a new check has confirmed its leader (other routes: a server), at the
     latest after --timeout. It also resumes if the command fails or is interrupted.
     If the leader is still the same, lb first waits --settle for a switchover to begin.
     With --switchover, it resumes as soon as another server leads, even if the command still runs.
  The exit code is 0 if the command has succeeded, and the service has resumed with a server; with
  --switchover, with another leader.";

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
    /// Drain open connections: close idle ones, and reset the others after drain_timeout or half of
    /// --timeout
    #[arg(long)]
    drain: bool,
    /// Let long work finish before the pause, and return when only subscriptions are left
    #[arg(long, requires = "drain")]
    wait: bool,
    /// How long to wait for another leader, if the command returns before a switchover begins
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "3s", requires = "command")]
    settle: Duration,
    /// The command changes the leader: resume as soon as it has, and fail if it has not
    #[arg(long, requires = "command")]
    switchover: bool,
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
            further_services: Vec::new(),
            timeout_ms: u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX),
            drain: self.drain,
            drain_ms: None,
            local: self.scope.local,
            handover: false,
        }
    }

    fn resume_request(&self) -> ResumeRequest {
        ResumeRequest {
            service: self.service.clone(),
            further_services: Vec::new(),
            local: self.scope.local,
        }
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

pub(super) fn pause(mut arguments: Pause, out: &mut dyn Write) -> Result<(), Failure> {
    if let Some((program, program_arguments)) = std::mem::take(&mut arguments.command).split_first()
    {
        let waits_for_writes = command::fit_to_service(&mut arguments)?;
        return command::run_during_pause(
            &arguments,
            waits_for_writes,
            program,
            program_arguments,
            out,
        );
    }
    let Pause {
        timeout,
        wait,
        connection,
        ..
    } = &arguments;
    let print = |response: &PauseResponse, out: &mut dyn Write| {
        let timeout = humantime::format_duration(*timeout);
        for service in &response.services {
            writeln!(out, "{service}: paused for {timeout}, new connections wait")?;
        }
        for service in &response.held {
            writeln!(out, "{}", describe_held(service))?;
        }
        print_unconfirmed(&response.peers, out)
    };
    let sleep = |time| {
        thread::sleep(time);
        Ok(())
    };
    let mut drain = drain::Drain {
        arguments: &arguments,
        sleep: &sleep,
        report: &mut |response| connection.print_response(response, out, print),
        paused: None,
    };
    if *wait { drain.run() } else { drain.start() }
}

fn describe_held(service: &ServiceName) -> String {
    format!("{service}: its writes wait, too")
}

pub(super) fn resume(arguments: &Resume, out: &mut dyn Write) -> Result<(), Failure> {
    let Resume {
        service,
        scope,
        connection,
    } = arguments;
    let request = ResumeRequest {
        service: service.clone(),
        further_services: Vec::new(),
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
