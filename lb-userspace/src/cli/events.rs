//! `lb events`: prints the event log.

use std::io::{self, Write};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lb_api::{AgentEvent, Events, path, printable};
use lb_host::process::log;

use super::client::{self, RequestError};
use super::color::Severity;
use super::flows::parse_name;
use super::table::local_time;
use super::{Connection, Failure, completion, print_json};

/// How often `--follow` requests new events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `lb events`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Only events of this pool
    #[arg(long, value_name = "NAME", value_parser = parse_name, add = completion::pools())]
    pool: Option<String>,
    /// Only events not older than TIME, for example 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Print new events until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Arguments {
    /// Returns the API path for all events after the event with the ID `last`.
    fn path(&self, last: u64) -> String {
        let pool = self.pool.as_ref();
        let pool = pool.map_or(String::new(), |pool| format!("&pool={pool}"));
        let since = self.since.map_or(String::new(), |since| {
            let start = SystemTime::now().checked_sub(since);
            let start = start.and_then(|start| start.duration_since(UNIX_EPOCH).ok());
            format!("&since_ms={}", start.unwrap_or_default().as_millis())
        });
        format!("{}?after={last}{pool}{since}", path::EVENTS)
    }
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    if arguments.follow {
        return follow(arguments, out);
    }
    let print = |events: &Events, out: &mut dyn Write| print(&events.events, out);
    arguments.connection.show(&arguments.path(0), out, print)
}

/// Prints old and new events. Continues after the agent restarts.
fn follow(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Connection { socket, json } = &arguments.connection;
    let mut last_id = None;
    let mut is_disconnected = false;
    loop {
        match client::fetch(socket, &arguments.path(last_id.unwrap_or(0))) {
            Ok(Events { events }) => {
                last_id = events
                    .last()
                    .map(|newest| newest.id)
                    .or(last_id)
                    .or(Some(0));
                is_disconnected = false;
                if *json {
                    // One event per line, so that programs can process a stream.
                    for event in &events {
                        print_json(event, out)?;
                    }
                } else {
                    print(&events, out)?;
                }
                out.flush()?;
            }
            Err(error)
                if last_id.is_none() || matches!(error, RequestError::InvalidResponse(_)) =>
            {
                return Err(error.into());
            }
            Err(error) => {
                if !std::mem::replace(&mut is_disconnected, true) {
                    log::print_line(&format!("lb: {error}; waiting for the next agent"));
                }
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn print(events: &[AgentEvent], out: &mut dyn Write) -> io::Result<()> {
    for event in events {
        let level = match event.bad {
            true => Severity::Warning.paint("WARN"),
            false => Severity::Good.paint("INFO"),
        };
        let text = printable(&event.text);
        writeln!(out, "{} {level} {text}", local_time(event.at_ms))?;
    }
    Ok(())
}
