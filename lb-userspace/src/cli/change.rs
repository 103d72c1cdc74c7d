//! `lb set`, `drain`, `add`, `remove` and `clear`: overrides of the configuration.

use super::scope::{Progress, Scope, print_unconfirmed};
use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use clap::ValueEnum;
use clap::error::ErrorKind;
use lb_api::{AdminState, Change, ChangeRequest, ChangeResponse, DrainingTarget, path};
use lb_config::Endpoint;

use super::server_argument::{Confirmation, ServerArgument, parse_server};
use super::{Connection, Failure, completion};

/// How often `--wait` checks for open connections.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum of `--deadline` and of the timeout of a pause.
const TIME_MAX: Duration = Change::DEADLINE_MAX;

/// The arguments of `lb set`.
#[derive(Debug, clap::Args)]
pub(super) struct Set {
    /// The server, as POOL/SERVER
    #[arg(value_parser = parse_server, value_name = "POOL/SERVER", add = completion::servers())]
    server: ServerArgument,
    /// What to set
    key: Key,
    /// The weight, 0 to 256, or the state: ready, drain or maint
    #[arg(add = completion::states())]
    value: String,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Key {
    /// The server's share of new connections
    Weight,
    /// The administrative state
    State,
}

/// The arguments of `lb drain`.
#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    /// The server, as POOL/SERVER
    #[arg(value_parser = parse_server, value_name = "POOL/SERVER", add = completion::servers())]
    server: ServerArgument,
    /// Time until open connections are reset, at most 24h. Default: drain_timeout of the service
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    deadline: Option<Duration>,
    /// Return when no connection is left
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `lb add`.
#[derive(Debug, clap::Args)]
pub(super) struct Add {
    /// The pool
    #[arg(add = completion::pools())]
    pool: String,
    /// The name of the new server
    name: String,
    /// The destination of its connections, as ADDRESS:PORT or NAME:PORT
    address: Endpoint,
    /// The server's share of new connections, 1 to 256. Default: 1
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=256))]
    weight: Option<u32>,
    /// The port for health checks. Default: the one of the pool
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    check_port: Option<u16>,
    /// Maximum of open connections
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    max_connections: Option<u32>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `lb remove`.
#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    /// The server, as POOL/SERVER
    #[arg(value_parser = parse_server, value_name = "POOL/SERVER", add = completion::servers())]
    server: ServerArgument,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `lb clear`.
#[derive(Debug, clap::Args)]
pub(super) struct Clear {
    /// The server, as POOL/SERVER. Default: all servers
    #[arg(value_parser = parse_server, value_name = "POOL/SERVER", add = completion::servers())]
    server: Option<ServerArgument>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    connection: Connection,
}

/// Parses a duration of at most 24 hours.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time <= TIME_MAX => Ok(time),
        Ok(_) => Err("write at most 24h".to_owned()),
        Err(_) => Err("write a duration with its unit, for example 30s or 5m".to_owned()),
    }
}

pub(super) fn set(arguments: &Set, out: &mut dyn Write) -> Result<(), Failure> {
    let key = arguments.server.key(&arguments.connection)?;
    let (pool, server) = key.clone();
    let value = &arguments.value;
    let change = match arguments.key {
        Key::Weight => value.parse().ok().map(|weight| Change::Weight {
            pool,
            server,
            weight,
        }),
        Key::State => {
            let mut states = AdminState::ALL.iter();
            let state = states.find(|state| state.word() == value);
            state.map(|&state| Change::State {
                pool,
                server,
                state,
                deadline_ms: None,
            })
        }
    };
    let Some(change) = change else {
        let fix = match arguments.key {
            Key::Weight => "write a weight of 0 to 256",
            Key::State => "write ready, drain or maint",
        };
        clap::Error::raw(ErrorKind::InvalidValue, format!("\"{value}\": {fix}\n")).exit();
    };
    if let Change::State {
        state: AdminState::Drain | AdminState::Maint,
        ..
    }
    | Change::Weight { weight: 0, .. } = change
    {
        arguments.confirmation.ask(&arguments.connection, &key)?;
    }
    arguments
        .connection
        .send_override(change, arguments.scope, out)
}

pub(super) fn drain(arguments: &Drain, out: &mut dyn Write) -> Result<(), Failure> {
    let key = arguments.server.key(&arguments.connection)?;
    arguments.confirmation.ask(&arguments.connection, &key)?;
    let (pool, server) = key.clone();
    let change = Change::State {
        pool,
        server,
        state: AdminState::Drain,
        deadline_ms: arguments.deadline.map(|time| time.as_millis() as u64),
    };
    arguments
        .connection
        .send_override(change, arguments.scope, out)?;
    let (pool, server) = (Some(key.0), key.1);
    let is_its_target = |target: &DrainingTarget| target.pool == pool && target.server == server;
    let Drain {
        scope, connection, ..
    } = arguments;
    let mut progress = Progress::new();
    while arguments.wait && scope.is_draining(&connection.socket, is_its_target, &mut progress)? {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

pub(super) fn add(arguments: Add, out: &mut dyn Write) -> Result<(), Failure> {
    let change = Change::Add {
        pool: arguments.pool.into(),
        server: arguments.name.into(),
        address: arguments.address,
        weight: arguments.weight,
        check_port: arguments.check_port,
        max_connections: arguments.max_connections,
    };
    arguments
        .connection
        .send_override(change, arguments.scope, out)
}

pub(super) fn remove(arguments: &Remove, out: &mut dyn Write) -> Result<(), Failure> {
    let key = arguments.server.key(&arguments.connection)?;
    arguments.confirmation.ask(&arguments.connection, &key)?;
    let (pool, server) = key;
    let change = Change::Remove { pool, server };
    arguments
        .connection
        .send_override(change, arguments.scope, out)
}

pub(super) fn clear(arguments: &Clear, out: &mut dyn Write) -> Result<(), Failure> {
    let server = arguments.server.as_ref();
    let key = server.map(|server| server.key(&arguments.connection));
    let (pool, server) = key.transpose()?.unzip();
    let change = Change::Clear { pool, server };
    arguments
        .connection
        .send_override(change, arguments.scope, out)
}

impl Connection {
    fn send_override(
        &self,
        change: Change,
        scope: Scope,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let local = scope.local;
        self.change(
            path::OVERRIDES,
            &ChangeRequest { change, local },
            out,
            print,
        )
    }
}

fn print(changed: &ChangeResponse, out: &mut dyn Write) -> io::Result<()> {
    if changed.servers.is_empty() {
        writeln!(out, "nothing to clear")?;
    }
    for server in &changed.servers {
        writeln!(out, "{server}")?;
    }
    print_unconfirmed(&changed.peers, out)
}
