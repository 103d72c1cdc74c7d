//! Finds what a host or a container lacks to run a configuration.

use std::path::Path;

use aya::maps::MapType;
use aya::sys::is_map_supported;
use lb_config::{Config, Hook, Pool};
use lb_host::network::default_interfaces;
use lb_host::network::interface::Interface;
use lb_host::network::nics::Nics;
use rustix::thread::{CapabilitySet, capabilities};

use super::bpffs::mount_bpffs;
use super::hook_choice::reject_tunnels;
use super::{Features, OpenError};
use crate::sockets::Cgroup;

/// Checks that this process can load the kernel program.
///
/// # Errors
/// [`OpenError::ProxyOnly`] or [`OpenError::MissingPrivilege`].
pub fn check_privileges() -> Result<(), OpenError> {
    if lb_object::LB.is_empty() {
        return Err(OpenError::ProxyOnly);
    }
    let network = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    let lacks_capability = capabilities(None).is_ok_and(|own| !own.effective.contains(network));
    // Only an attempt shows the rest: capabilities in a user namespace do not allow BPF, and seccomp
    // can forbid it. This type of map always needs privileges.
    let is_forbidden = || {
        is_map_supported(MapType::LruHash).is_err_and(|error| {
            let code = error.io_error.raw_os_error();
            matches!(code, Some(libc::EPERM | libc::EACCES | libc::ENOSYS))
        })
    };
    match lacks_capability || is_forbidden() {
        true => Err(OpenError::MissingPrivilege),
        false => Ok(()),
    }
}

/// Checks that a container can run the kernel program, and mounts a BPF file system at `bpffs` if
/// there is none.
///
/// # Errors
/// What the container lacks, and how to add it.
pub fn prepare_container(bpffs: &Path) -> Result<(), String> {
    // Without one of these, maps can be created, but the verifier rejects the program.
    let for_verifier = CapabilitySet::PERFMON | CapabilitySet::SYS_ADMIN;
    let has_verifier = capabilities(None).is_ok_and(|own| own.effective.intersects(for_verifier));
    match check_privileges() {
        Err(OpenError::ProxyOnly) => Err("this lb was built without the kernel program".to_owned()),
        Ok(()) if has_verifier => mount_bpffs(bpffs).map_err(|_| {
            let path = bpffs.display();
            format!("the container has no BPF file system and cannot mount one; for the kernel path, add it as a volume at {path}")
        }),
        _ => Err("the container has no privileges for eBPF; for the kernel path, run it as root \
                  with the capabilities NET_ADMIN, NET_RAW, and BPF and PERFMON or SYS_ADMIN"
            .to_owned()),
    }
}

/// Returns an error for each configured network interface that is missing or does not carry the
/// Ethernet frames that the hook needs, for a missing cgroup, and if the kernel program cannot be
/// loaded.
pub async fn missing_on_host(config: &Config, features: &Features) -> Vec<OpenError> {
    let mut errors = Vec::new();
    let has_hook = config.hook != Hook::None;
    for name in &config.interfaces {
        match Interface::by_name(name) {
            Ok(_) if !has_hook => {}
            Ok(interface) => errors.extend(reject_tunnels(&[interface]).await.err()),
            Err(error) => errors.push(error.into()),
        }
    }
    if has_hook && finds_no_interface(config).await {
        errors.push(OpenError::NoInterface);
    }
    let cgroup = config.cgroup.cgroup();
    errors.extend(cgroup.and_then(|path| Cgroup::find(path).err()));
    if has_hook && lb_object::LB.is_empty() {
        errors.push(OpenError::ProxyOnly);
    } else if has_hook && features.forwarding.works == Some(false) {
        errors.push(OpenError::NoForwarding);
    } else if has_hook && config.obeys_firewall() && features.firewall.works == Some(false) {
        errors.push(OpenError::Firewall(None));
    }
    errors
}

/// Returns true if an agent would need an interface, and select none.
async fn finds_no_interface(config: &Config) -> bool {
    // The addresses that the agent gets from DNS or Kubernetes may lead to an interface.
    let knows_servers = |pool: &Pool| pool.host_servers.is_empty() && !pool.servers.is_empty();
    if !config.needs_default_interfaces()
        || config.cgroup.cgroup().is_some()
        || !config.pools.values().all(knows_servers)
    {
        return false;
    }
    let Ok(nics) = Nics::read().await else {
        return false;
    };
    let networks = nics.0.values().flat_map(|nic| &nic.addresses);
    let addresses: Vec<_> = networks.map(|network| network.addr()).collect();
    !config.can_run_without_interface(&addresses)
        && default_interfaces::select(config, &nics).await.is_empty()
}
