//! Shell completion. The shell runs `lb` to get the candidates, so `lb` can ask the running agent
//! for the names of services, pools and servers.

use std::collections::BTreeSet;

use clap::CommandFactory as _;
use clap_complete::CompleteEnv;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use lb_api::{AdminState, Status, path};

use super::{Arguments, client, default_socket};

/// The shell sets this variable when it runs `lb` to complete a command line.
const VARIABLE: &str = "LB_COMPLETE";

/// The completion files: their paths below the data directory, and their contents. Each file gets
/// the actual script from `lb`, so that the script always matches the installed version.
pub(super) const FILES: [(&str, &str); 3] = [
    (
        "bash-completion/completions/lb",
        "source <(LB_COMPLETE=bash lb)\n",
    ),
    (
        "fish/vendor_completions.d/lb.fish",
        "LB_COMPLETE=fish lb | source\n",
    ),
    (
        "zsh/site-functions/_lb",
        "#compdef lb\nsource <(LB_COMPLETE=zsh lb)\n_clap_dynamic_completer_lb \"$@\"\n",
    ),
];

/// Completes a command line and ends the process, if the shell asks for it.
pub(super) fn complete() {
    CompleteEnv::with_factory(Arguments::command)
        .var(VARIABLE)
        .completer("lb")
        .complete();
}

/// Completes a server, a service or a pool.
pub(super) fn all_names() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        [servers(), services(), pools()]
            .iter()
            .flat_map(ArgValueCandidates::candidates)
            .collect()
    })
}

/// Returns the names of all services.
pub(super) fn services() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let services = status().services;
        let names = services.iter().map(|service| service.name.to_string());
        candidates(names)
    })
}

/// Returns all servers in the form POOL/SERVER.
pub(super) fn servers() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let status = status();
        let servers = status.servers();
        candidates(servers.map(|(pool, server)| format!("{}/{}", pool.name, server.name)))
    })
}

/// Returns the names of all servers, without their pools.
pub(super) fn server_names() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let pools = status().pools;
        let servers = pools.iter().flat_map(|pool| &pool.servers);
        let names: BTreeSet<String> = servers.map(|server| server.name.to_string()).collect();
        candidates(names.into_iter())
    })
}

/// Returns the names of all pools.
pub(super) fn pools() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let pools = status().pools;
        candidates(pools.iter().map(|pool| pool.name.to_string()))
    })
}

/// Returns the administrative states of a server.
pub(super) fn states() -> ArgValueCandidates {
    ArgValueCandidates::new(|| candidates(AdminState::ALL.iter().map(AdminState::to_string)))
}

fn candidates(names: impl Iterator<Item = String>) -> Vec<CompletionCandidate> {
    names.map(CompletionCandidate::new).collect()
}

/// Returns the status of the agent, or an empty one if no agent answers.
fn status() -> Status {
    let socket = std::env::var_os("LB_SOCKET").map_or_else(default_socket, Into::into);
    client::fetch(&socket, path::STATUS).unwrap_or_default()
}
