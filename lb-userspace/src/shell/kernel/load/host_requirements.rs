//! Finds what a host lacks to run a configuration, without changing anything.

use lb_config::Config;

use super::OpenError;
use super::hook_choice::reject_tunnels;
use crate::shell::kernel::sockets::Cgroup;
use crate::shell::network::interface::Interface;

/// Returns an error for each configured network interface that is missing or does not carry
/// Ethernet frames, and for a missing cgroup.
pub async fn missing_on_host(config: &Config) -> Vec<OpenError> {
    let mut errors = Vec::new();
    for name in &config.interfaces {
        match Interface::by_name(name) {
            Ok(interface) => errors.extend(reject_tunnels(&[interface]).await.err()),
            Err(error) => errors.push(error.into()),
        }
    }
    let cgroup = config.cgroup.cgroup();
    errors.extend(cgroup.and_then(|path| Cgroup::find(path).err()));
    errors
}
