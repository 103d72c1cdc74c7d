//! Finds other programs on the ports of the services, before an agent changes anything.

use std::io;

use lb_config::Config;
use lb_host::network::sock_diag::DiagSocket;
use lb_proxy::{Inheritance, find_port_conflicts};

/// Returns why services of `config` could not listen after the agent with this `pid` has ended.
///
/// # Errors
/// The sockets of the process cannot be listed.
pub fn find_conflicts_after(config: &Config, pid: u32) -> io::Result<Vec<String>> {
    let own = DiagSocket::open()?.listeners_of(pid)?;
    Ok(find_port_conflicts(config, &own))
}

/// Returns why a service of `config` could not listen in this starting agent, if that is certain.
pub(super) fn find_conflict(config: &Config) -> Option<String> {
    let inherited = Inheritance::peek_listeners().ok()?;
    find_port_conflicts(config, &inherited).into_iter().next()
}
