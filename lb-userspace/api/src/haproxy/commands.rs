//! The commands of HAProxy's stats socket. Each argument has its effect, or the answer is an error.

use lb_config::text::shorten;
use serde_json::{Value, json};

use super::admin::{self, HaproxyAction};
use super::typed::Field;
use super::{Kind, Row, backends, csv_header, for_each_row, write_line};
use crate::{ServerState, Stats, Status, printable};

const HELP: &str = "The following commands are valid at this level:\n  \
    help                    : this message\n  \
    prompt                  : toggle interactive mode with prompt\n  \
    quit                    : disconnect\n  \
    show info [typed|json]  : report information about the running process\n  \
    show servers state [<backend>] : dump the state of all servers, or of one backend\n  \
    show stat [<proxy> <type> <sid>] [typed|json] [up|no-maint] : report counters for each proxy \
    and server\n";

/// Maximum number of characters of a command that an error repeats.
const QUOTE_MAX: usize = 80;

/// Columns of `show servers state`, in the order of HAProxy's format 1.
const STATE_COLUMNS: &str = "be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state \
    srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result \
    srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn \
    srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port";

/// Returns what the agent must do for one command.
#[must_use]
pub fn interpret_haproxy_command(command: &str, status: &Status, stats: &Stats) -> HaproxyAction {
    let words: Vec<&str> = command.split_whitespace().collect();
    let help = || match status.has_haproxy_admin {
        true => format!("{HELP}{}", admin::HELP),
        false => HELP.to_owned(),
    };
    let answer = match &words[..] {
        ["show", "stat", arguments @ ..] => show_stat(arguments, status, stats),
        ["show", "info", arguments @ ..] => show_info(arguments, status, stats),
        ["show", "servers", "state", arguments @ ..] => show_servers_state(arguments, status),
        ["help"] => Ok(help()),
        _ => match admin::interpret(&words, status) {
            Some(Ok(action)) => return action,
            Some(Err(error)) => Err(error),
            None => {
                let (command, instead) = (quote(command), admin::replacement(&words));
                Err(format!(
                    "Unknown command: '{command}'. {instead}\n{}",
                    help()
                ))
            }
        },
    };
    HaproxyAction::Answer(answer.unwrap_or_else(|error| error))
}

fn quote(text: &str) -> String {
    printable(&shorten(text.chars(), QUOTE_MAX))
}

fn unsupported(arguments: &[&str]) -> String {
    let arguments = quote(&arguments.join(" "));
    format!("Unsupported argument: '{arguments}'.\n{HELP}")
}

/// Returns the number of the backend or of the service with this name, starting at 1.
fn find_service(name: &str, status: &Status) -> Option<usize> {
    let backend = backends(status)
        .into_iter()
        .find(|(_, backend)| backend.0 == name);
    let mut services = status.services.iter();
    let service = || Some(1 + services.position(|service| service.name.as_str() == name)?);
    backend.map(|(position, _)| position).or_else(service)
}

/// Selects lines of `show stat`.
#[derive(Default)]
struct Filter {
    service_id: Option<usize>,
    /// The sum of 1 for frontends, 2 for backends and 4 for servers.
    kinds: Option<usize>,
    server_id: Option<usize>,
    /// Servers with these states are omitted.
    hidden_states: Vec<ServerState>,
}

impl Filter {
    /// Parses `<proxy> <type> <sid>`. `-1` selects all.
    fn parse([proxy, kinds, server]: [&str; 3], status: &Status) -> Result<Self, String> {
        let number = |word: &str| match word {
            "-1" => Ok(None),
            word => word.parse().map(Some).map_err(|_| unsupported(&[word])),
        };
        let (kinds, server_id) = (number(kinds)?, number(server)?);
        let service_id = match (find_service(proxy, status), number(proxy)) {
            (Some(id), _) => Some(id),
            (None, Ok(Some(0)) | Err(_)) => return Err("No such proxy.\n".to_owned()),
            (None, Ok(id)) => id,
        };
        Ok(Self {
            service_id,
            kinds,
            server_id,
            hidden_states: Vec::new(),
        })
    }

    fn matches(&self, row: &Row) -> bool {
        let has_state = |state: &ServerState| {
            let mut cells = row.cells.iter();
            cells.any(|(name, value)| *name == "status" && value == state.word())
        };
        let is_selected_server = self.server_id.is_none_or(|id| id == row.server_id)
            && !self.hidden_states.iter().any(has_state);
        self.service_id.is_none_or(|id| id == row.service_id)
            && self
                .kinds
                .is_none_or(|kinds| kinds & (1 << row.kind as u8) != 0)
            && (row.kind != Kind::Server || is_selected_server)
    }
}

fn show_stat(arguments: &[&str], status: &Status, stats: &Stats) -> Result<String, String> {
    // `lb` only has statistics of this domain.
    let arguments = arguments
        .strip_prefix(&["domain", "proxy"])
        .unwrap_or(arguments);
    let (mut filter, options) = match arguments.split_first_chunk() {
        Some((words, options)) => (Filter::parse(*words, status)?, options),
        None => (Filter::default(), arguments),
    };
    let mut format = None;
    for &option in options {
        match option {
            "typed" | "json" if format.is_none() => format = Some(option),
            "up" => filter
                .hidden_states
                .extend([ServerState::Down, ServerState::Maint]),
            "no-maint" => filter.hidden_states.push(ServerState::Maint),
            _ => return Err(unsupported(&[option])),
        }
    }
    let mut text = format.map_or_else(csv_header, |_| String::new());
    for_each_row(status, stats, |row| match format {
        _ if !filter.matches(&row) => {}
        None => write_line(&mut text, row.cells),
        Some("typed") => text += &row.to_typed(),
        Some(_) => text += &format!("{},", row.to_json()),
    });
    Ok(match format {
        Some("json") => format!("[{}]\n", text.trim_end_matches(',')),
        _ => text,
    })
}

fn show_info(arguments: &[&str], status: &Status, stats: &Stats) -> Result<String, String> {
    let fields = info_fields(status, stats).into_iter();
    match arguments {
        [] => Ok(fields
            .map(|field| format!("{}: {}\n", field.name, field.value))
            .collect()),
        ["typed"] => Ok(fields.map(|field| field.to_typed()).collect()),
        ["json"] => {
            let array: Value = fields.map(|field| field.add_to_json(json!({}))).collect();
            Ok(format!("{array}\n"))
        }
        _ => Err(unsupported(arguments)),
    }
}

/// Returns the values of `show info`. Values that `lb` does not have are 0.
fn info_fields(status: &Status, stats: &Stats) -> Vec<Field> {
    let open = stats.open_connections();
    let accepted: u64 = stats
        .services
        .iter()
        .map(|service| service.connections)
        .sum();
    let seconds = status.uptime_ms / 1000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    let connections_max = stats.table.connections_max();
    let uptime = format!("{days}d {hours}h{minutes:02}m{:02}s", seconds % 60);
    // Ansible only drains a server if this is a version of HAProxy that has the command.
    let version = match status.has_haproxy_admin {
        true => format!("2.6.0-lb-{}", status.version),
        false => status.version.clone(),
    };
    let fields = [
        (0, "Name", "POS:str", "lb".to_owned()),
        (1, "Version", "POS:str", version),
        (2, "Release_date", "POS:str", "-".to_owned()),
        (4, "Nbproc", "CGS:u32", "1".to_owned()),
        (5, "Process_num", "KGP:u32", "1".to_owned()),
        (6, "Pid", "SGP:u32", status.pid.to_string()),
        (7, "Uptime", "MDP:str", uptime),
        (8, "Uptime_sec", "MDP:u32", seconds.to_string()),
        (15, "Maxconn", "CLP:u32", connections_max.to_string()),
        (16, "Hard_maxconn", "CLP:u32", connections_max.to_string()),
        (17, "CurrConns", "MGP:u32", open.to_string()),
        (18, "CumConns", "MCP:u64", accepted.to_string()),
        (23, "Maxpipes", "CLP:u32", "0".to_owned()),
        (24, "PipesUsed", "MGP:u32", "0".to_owned()),
        (25, "PipesFree", "MGP:u32", "0".to_owned()),
        (47, "Tasks", "MGP:u32", "0".to_owned()),
        (48, "Run_queue", "MGP:u32", "0".to_owned()),
        (50, "node", "COS:str", "lb".to_owned()),
    ];
    let fields = fields.map(|(position, name, tags, value)| Field {
        position,
        name,
        tags,
        value,
    });
    fields.into()
}

/// Returns the state of each server of one service or of all services, in HAProxy's format 1.
fn show_servers_state(arguments: &[&str], status: &Status) -> Result<String, String> {
    let selected = match arguments {
        [] => None,
        [name] => Some(find_service(name, status).ok_or("Can't find backend.\n")?),
        [_, rest @ ..] => return Err(unsupported(rest)),
    };
    let mut lines = format!("1\n# {STATE_COLUMNS}\n");
    let backends = backends(status).into_iter();
    for (service_id, (backend, services)) in
        backends.filter(|(id, _)| selected.is_none_or(|only| only == *id))
    {
        let pool = status.pool(&services[0].pool);
        let servers = pool.map_or(&[][..], |pool| &pool.servers);
        for (server_id, server) in (1..).zip(servers) {
            // HAProxy's operational states are 0 (stopped), 2 (running) and 3 (stopping). Its
            // administrative flags are 1 (maintenance) and 8 (drain).
            let (operational, administrative) = match server.state {
                ServerState::Up => (2, 0),
                ServerState::Down => (0, 0),
                ServerState::Drain => (3, 8),
                ServerState::Maint => (0, 1),
            };
            let (address, weight) = (server.address, server.weight);
            lines += &format!(
                "{service_id} {} {server_id} {} {} {operational} {administrative} {weight} {weight} \
                 {} 0 0 0 0 0 0 0 - {} - 0 {} {} - 0\n",
                backend,
                server.name,
                address.ip(),
                server.since_ms / 1000,
                address.port(),
                server.check_address.port(),
                server.check_address.ip(),
            );
        }
    }
    Ok(lines)
}
