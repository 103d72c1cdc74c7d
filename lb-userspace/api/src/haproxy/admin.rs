//! The commands of HAProxy's socket that change servers. The errors have HAProxy's wording, because
//! scripts compare it.

use lb_config::{AdminState, Change, Server, ServerKey};

use crate::{PoolStatus, ServerStatus, Status};

pub(super) const HELP: &str = "  disable server <bk>/<srv> : put a server in maintenance\n  \
    enable server <bk>/<srv>  : end the maintenance or the drain of a server\n  \
    get weight <bk>/<srv>     : report the weight of a server\n  \
    set server <bk>/<srv> state ready|drain|maint : change the state of a server\n  \
    set server <bk>/<srv> weight <weight>[%] : change its weight, as `set weight` does\n  \
    shutdown sessions server <bk>/<srv> : reset the connections of a server\n";

const WEIGHT_MAX: u32 = 256;

/// What a command asks for. After a successful change, the answer is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HaproxyAction {
    /// Nothing changes.
    Answer(String),
    /// An override.
    Change(Change),
    /// The open connections of a server are reset.
    Reset(ServerKey),
}

/// Returns the action or the error for a command about a server, and `None` for other commands.
pub(super) fn interpret(words: &[&str], status: &Status) -> Option<Result<HaproxyAction, String>> {
    let (arguments, setting): (_, &[&str]) = match words {
        ["get", "weight", arguments @ ..] => return Some(get_weight(arguments, status)),
        ["disable", "server", arguments @ ..] => (arguments, &["state", "maint"]),
        ["enable", "server", arguments @ ..] => (arguments, &["state", "ready"]),
        ["set", "server", _, "state" | "weight", ..] => (&words[2..], &words[3..]),
        ["set", "weight", arguments @ ..] => {
            (arguments, &["weight", arguments.get(1).unwrap_or(&"")])
        }
        ["shutdown", "sessions", "server", arguments @ ..] => (arguments, &[]),
        _ => return None,
    };
    if !status.has_haproxy_admin {
        let fix = "Set `admin = true` in [haproxy_socket], or use `lb set` and `lb drain`.";
        return Some(Err(format!("Permission denied\n{fix}\n")));
    }
    Some(find(arguments, status).and_then(|found| change(found, setting, status)))
}

type Found<'a> = (&'a PoolStatus, &'a ServerStatus);

fn change(found: Found<'_>, setting: &[&str], status: &Status) -> Result<HaproxyAction, String> {
    let (pool, server) = (found.0.name.clone(), found.1.name.clone());
    let value = setting.get(1).copied().unwrap_or_default();
    Ok(HaproxyAction::Change(match setting.first() {
        None => return Ok(HaproxyAction::Reset((pool, server))),
        Some(&"weight") => {
            let weight = parse_weight(value, initial_weight(found, status))?;
            Change::Weight {
                pool,
                server,
                weight,
            }
        }
        Some(_) => {
            let state = AdminState::ALL.iter().find(|state| state.word() == value);
            let state =
                *state.ok_or("'set server <srv> state' expects 'ready', 'drain' and 'maint'.\n")?;
            // HAProxy's drain has no deadline.
            let deadline_ms =
                (state == AdminState::Drain).then_some(Change::DEADLINE_MAX.as_millis() as u64);
            Change::State {
                pool,
                server,
                state,
                deadline_ms,
            }
        }
    }))
}

fn parse_weight(text: &str, initial: u32) -> Result<u32, &'static str> {
    let (number, is_relative) = text
        .strip_suffix('%')
        .map_or((text, false), |it| (it, true));
    match (number.parse::<i64>(), is_relative) {
        _ if text.is_empty() => Err("Require <weight> or <weight%>.\n"),
        (Err(_), _) => Err("Empty weight string empty or preceded by garbage"),
        (Ok(..0), true) => Err("Relative weight must be positive.\n"),
        (Ok(percent), true) => Ok((percent.min(25_600) as u32 * initial / 100).min(WEIGHT_MAX)),
        (Ok(weight), false) => (u32::try_from(weight)
            .ok()
            .filter(|weight| *weight <= WEIGHT_MAX))
        .ok_or("Absolute weight can only be between 0 and 256 inclusive.\n"),
    }
}

fn get_weight(arguments: &[&str], status: &Status) -> Result<HaproxyAction, String> {
    let found = find(arguments, status)?;
    let (weight, initial) = (found.1.weight, initial_weight(found, status));
    Ok(HaproxyAction::Answer(format!(
        "{weight} (initial {initial})\n"
    )))
}

fn initial_weight((pool, server): Found<'_>, status: &Status) -> u32 {
    let mut overrides = status.overrides.iter();
    let found = overrides.find(|it| it.pool == pool.name && it.server == server.name);
    found.map_or(server.weight, |it| {
        it.configured_weight.unwrap_or(Server::WEIGHT)
    })
}

/// Finds the server in the first argument, `BACKEND/SERVER`.
fn find<'a>(arguments: &[&str], status: &'a Status) -> Result<Found<'a>, String> {
    let names = arguments.first().and_then(|word| word.split_once('/'));
    let (backend, server) = names.ok_or("Require 'backend/server'.\n")?;
    let mut backends = super::backends(status).into_values();
    let services = backends.find(|(name, _)| *name == backend).map(|it| it.1);
    let pool = services.and_then(|services| status.pool(&services[0].pool));
    let pool = pool.ok_or("No such backend.\n")?;
    let server = pool.servers.iter().find(|it| it.name.as_str() == server);
    Ok((pool, server.ok_or("No such server.\n")?))
}

/// Returns how `lb` does the job of a command that the socket does not take.
pub(super) fn replacement(words: &[&str]) -> &'static str {
    match words {
        ["add", "server", ..] => "Use `lb add`.",
        ["del", "server", ..] => "Use `lb remove`.",
        ["set", "server", _, "addr" | "fqdn", ..] => "Use `lb add` and `lb remove`.",
        ["disable" | "shutdown", "frontend", ..] => "Use `lb pause`.",
        ["enable", "frontend", ..] => "Use `lb resume`.",
        ["disable" | "enable", "health" | "agent", ..]
        | ["set", "server", _, "health" | "agent", ..] => {
            "Checks always run: use `lb set POOL/SERVER state`."
        }
        ["show", "sess" | "table", ..] => "Use `lb flows`.",
        ["shutdown", "session", ..] => "Use `lb reset`.",
        ["show", "events" | "errors", ..] => "Use `lb events`.",
        ["show", "version"] => "Use `lb version`.",
        ["show", ..] => "Use `lb status` or `lb stats`.",
        ["clear", "counters", ..] => "Counters only grow: `lb stats --watch` shows rates.",
        ["wait", ..] => "Use `lb drain --wait`.",
        ["reload"] | ["set" | "add" | "del", ..] => "Change the file, and use `lb reload`.",
        _ => "`lb --help` lists the commands of lb.",
    }
}
