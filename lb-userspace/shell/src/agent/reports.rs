//! Writes the changes of the configuration to the log and to the history.

use lb_api::{AgentEvent, EventKind, OverrideStatus, ReloadResponse};
use lb_config::{Config, Service, wildcard_of};
use lb_engine::balancer::Report;
use lb_host::process::state_files::StateFiles;
use tracing::{error, info, warn};

use crate::operator::history::History;

/// How many services the log of the start names. A range of ports can have thousands.
const LISTENERS_LOGGED: usize = 20;

/// Logs a report of the engine.
pub(super) fn log(report: Report, history: &History, files: &StateFiles) {
    let add_server_event = |pool, server, text| {
        history.add(AgentEvent {
            pool: Some(pool),
            server: Some(server),
            ..AgentEvent::new(EventKind::Operator, text)
        });
    };
    match report {
        Report::Event(event) => history.record(event),
        Report::ChangedServer(status) => {
            let text = format!("an operator changed {status}");
            let OverrideStatus {
                pool, server, what, ..
            } = status;
            let what = what.as_deref().unwrap_or("no override");
            info!(%pool, %server, what, "an operator changed a server");
            add_server_event(pool, server, text);
        }
        Report::Accepted(pool, server, term) => {
            warn!(%pool, %server, term, "an operator accepted the leader of a rebuilt cluster");
            let text =
                format!("an operator accepted {pool}/{server} as the leader of a rebuilt cluster");
            add_server_event(pool, server, text);
        }
        Report::DroppedOverride((pool, server), why) => {
            warn!(%pool, %server, why, "dropped an override")
        }
        Report::Unusable(text) => error!("{text}"),
        Report::OmittedAddresses => warn!(
            "the kernel's tables have no room for all addresses of this host; the proxy serves the others, \
             unless the firewall is bypassed; add those that need the kernel path to `listen`"
        ),
        Report::Unsaved(file, error) => {
            warn!(path = %files.path(file).display(), %error, "cannot save a state file");
        }
        Report::UnsavedUndo(file, error) => {
            let text = format!(
                "cannot save {}: {error}; the change is active, but a restart may undo it until \
                 the file can be written",
                files.path(file).display()
            );
            history.record(AgentEvent {
                bad: true,
                ..AgentEvent::new(EventKind::Operator, text)
            });
        }
    }
}

/// Logs where clients can connect.
pub(super) fn log_listeners(config: &Config) {
    let mut services = config.configured_services();
    for service in services.by_ref().take(LISTENERS_LOGGED) {
        let Service {
            name, route, pool, ..
        } = service;
        let listen = match service.is_wildcard {
            true => wildcard_of(service.listen),
            false => service.listen,
        };
        let reads = service.reads.filter(|reads| reads != route);
        let reads = reads.map_or_else(String::new, |reads| format!(", reads {reads}"));
        info!("service {name} listens on {listen}: route {route} of pool {pool}{reads}");
    }
    if let more @ 1.. = services.count() {
        info!("`lb status` lists these services, and {more} more");
    }
}

pub(super) fn log_reload(reloaded: &ReloadResponse, history: &History) {
    let &ReloadResponse {
        services,
        pools,
        servers,
    } = reloaded;
    info!(services, pools, servers, "reloaded the configuration");
    let text =
        format!("reloaded the configuration: services={services} pools={pools} servers={servers}");
    history.add(AgentEvent::new(EventKind::Configuration, text));
}

/// Logs why the configuration file is not used. Returns the first line of `message`, and the number
/// of the other lines.
pub(super) fn log_unused_file(effect: &str, message: &str, history: &History) -> String {
    let lines: Vec<&str> = message.lines().collect();
    // One log line per problem, as in `lb check`.
    for line in &lines {
        error!("{effect}: {line}");
    }
    let text = format!("{effect}: {}", lines.join("; "));
    history.add(AgentEvent {
        bad: true,
        ..AgentEvent::new(EventKind::Configuration, text)
    });
    match lines[..] {
        [first, _, ..] => format!("{first}; and {} more", lines.len() - 1),
        _ => lines.concat(),
    }
}
