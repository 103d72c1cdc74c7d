//! The argument `POOL/SERVER`, and the confirmation of changes that stop writes.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use lb_api::{ServiceState, Status, path};
use lb_config::{PoolName, Route, ServerKey, ServerName, is_valid_name};

use super::{Connection, Failure, client};

/// A server as the user writes it.
#[derive(Clone, Debug)]
pub(super) enum ServerArgument {
    /// `POOL/SERVER`.
    Complete(ServerKey),
    /// Only the server's name. `key` rejects it with an error that suggests complete names.
    WithoutPool(ServerName),
}

/// Parses a server in the form POOL/SERVER.
pub(super) fn parse_server(text: &str) -> Result<ServerArgument, String> {
    let valid = |name: &str| is_valid_name(name).then(|| name.to_owned());
    let argument = match text.split_once('/') {
        Some((pool, server)) => valid(pool).zip(valid(server)).map(|(pool, server)| {
            ServerArgument::Complete((PoolName::from(pool), ServerName::from(server)))
        }),
        None => valid(text).map(|server| ServerArgument::WithoutPool(server.into())),
    };
    argument.ok_or_else(|| "write POOL/SERVER, for example kv/n1".to_owned())
}

impl ServerArgument {
    /// Returns the pool and the name of the server.
    ///
    /// # Errors
    /// The pool is missing. The message lists the servers with this name.
    pub(super) fn key(&self, connection: &Connection) -> Result<ServerKey, Failure> {
        let server = match self {
            Self::Complete(key) => return Ok(key.clone()),
            Self::WithoutPool(server) => server,
        };
        // Without an agent, the message has no suggestion.
        let status: Status = client::fetch(&connection.socket, path::STATUS).unwrap_or_default();
        let pools = status.pools.iter();
        let pools = pools.filter(|pool| pool.servers.iter().any(|known| known.name == *server));
        let keys: Vec<String> = pools
            .map(|pool| format!("{}/{server}", pool.name))
            .collect();
        let problem = match keys.is_empty() {
            true => "write POOL/SERVER; `lb status` lists the servers".to_owned(),
            false => format!("the pool is missing; write {}", keys.join(" or ")),
        };
        Err(Failure::InvalidRequest {
            problems: format!("lb: {server}: {problem}"),
        })
    }
}

/// The option to skip the confirmation.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Confirmation {
    /// Do not ask for a confirmation if the server leads its pool
    #[arg(long, short)]
    yes: bool,
}

impl Confirmation {
    /// Asks for a confirmation if the server leads its pool, because writes stop without it.
    /// Scripts without a terminal only get the warning.
    ///
    /// # Errors
    /// The user does not confirm the change, or no agent answers.
    pub(super) fn ask(self, connection: &Connection, server: &ServerKey) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        // Without an agent, the change itself reports the error.
        let status = match client::fetch::<Status>(&connection.socket, path::STATUS) {
            Err(error @ client::RequestError::Timeout { .. }) if !connection.json => {
                return Err(error.into());
            }
            status => status.unwrap_or_default(),
        };
        let Some(warning) = leader_warning(&status, server) else {
            return Ok(());
        };
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            eprintln!("warning: {warning}");
            return Ok(());
        }
        eprint!("{warning}\nContinue? [y/N] ");
        io::stderr().flush()?;
        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::Cancelled),
        }
    }
}

/// Returns a warning if the server is the leader, and services with the route `leader` currently
/// use it.
fn leader_warning(status: &Status, (pool, server): &ServerKey) -> Option<String> {
    let mut pools = status.pools.iter();
    pools.find(|known| known.name == *pool && known.leader.as_ref() == Some(server))?;
    let services = status.services.iter().filter(|service| {
        service.pool == *pool
            && service.route == Route::Leader
            && service.state == ServiceState::Serving
    });
    let services: Vec<&str> = services.map(|service| service.name.as_str()).collect();
    let first = services.first()?;
    Some(format!(
        "{pool}/{server} is the leader: new connections of {} will wait or be refused until another \
         server leads.\nTo avoid this, let another server lead first, with the tools of the cluster. \
         For a short interruption, use `lb pause {first}`.",
        services.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_leader_of_a_write_service_needs_a_confirmation() {
        let service = |name, route, state| {
            json!({
                "name": name, "listen": "10.0.0.9:80", "route": route, "algorithm": "maglev",
                "pool": "kv", "state": state, "targets": [],
            })
        };
        let status = json!({
            "services": [
                service("read", "replicas", "serving"),
                service("write", "leader", "serving"),
                service("idle", "leader", "paused"),
            ],
            "pools": [{ "name": "kv", "leader": "n1", "term": 3, "problem": null, "servers": [] }],
        });
        let status: Status = lb_api::sample::status(status);
        let warning = |server: &str| leader_warning(&status, &("kv".into(), server.into()));
        let text = warning("n1").unwrap();
        let start = "kv/n1 is the leader: new connections of write will wait or be refused";
        assert!(text.starts_with(start), "{text}");
        assert_eq!(warning("n2"), None);
    }
}
