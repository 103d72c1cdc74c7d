//! Removes programs, pins and VIPs that remained after an agent crashed or stopped with
//! `on_stop = "leave"`. Data paths with a running agent are not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use lb_engine::balancer::StateFile;
use lb_host::network::interface::Interface;
use lb_host::network::vips::VipManager;
use lb_host::process::host_events::HostEvents;
use lb_host::process::state_files::StateFiles;
use lb_kernel::load::OpenError;
use lb_kernel::load::leftovers::Leftover;

use crate::agent::run::{RunError, io_error};
use crate::operator::admin::{SOCKET_NAME, Socket};

/// The result of [`detach`].
#[derive(Debug, Default)]
pub struct Detached {
    /// The data paths that were detached. The key is the name of a data path's first NIC, and the
    /// value lists the VIPs that were removed from its NICs.
    pub removed: BTreeMap<String, Vec<IpAddr>>,
    /// The first NIC of each data path with a running agent. These data paths were not changed.
    pub in_use: BTreeSet<String>,
}

/// Detaches the data paths that have no running agent. If `interface_names` is not empty, only
/// detaches the data paths of these NICs.
///
/// # Errors
/// A NIC does not exist, or something cannot be removed.
pub async fn detach(
    bpffs: &Path,
    run_dir: &Path,
    interface_names: &[String],
) -> Result<Detached, RunError> {
    let mut detached = Detached::default();
    let requested_names = interface_names.iter();
    let mut nics: BTreeMap<String, BTreeSet<String>> = requested_names
        .map(|name| (name.clone(), BTreeSet::from([name.clone()])))
        .collect();
    let mut served_nics = BTreeSet::new();
    for leftover in Leftover::find_all(bpffs)? {
        let name = &leftover.interface;
        let mut requested_names = interface_names.iter();
        if !interface_names.is_empty() && !requested_names.any(|name| leftover.nics.contains(name))
            || leftover.is_in_other_namespace().await
        {
            continue;
        }
        match leftover.detach().await {
            Ok(()) => {
                detached.removed.entry(name.clone()).or_default();
                nics.entry(name.clone()).or_default().extend(leftover.nics);
            }
            Err(OpenError::AlreadyServed { .. }) => {
                detached.in_use.insert(name.clone());
                served_nics.extend(leftover.nics);
            }
            Err(error) => return Err(error.into()),
        }
    }
    let files = StateFiles::new(run_dir);
    // Binding fails if an agent is running.
    let is_abandoned = interface_names.is_empty()
        && files.path(StateFile::VipInterfaces).exists()
        && Socket::bind(&run_dir.join(SOCKET_NAME)).is_ok();
    if is_abandoned {
        let mut names: Vec<String> = files.load_json(StateFile::VipInterfaces);
        names.retain(|name| Interface::by_name(name).is_ok());
        if let Some(first) = names.first() {
            nics.entry(first.clone()).or_default().extend(names);
        }
    }
    // The VIPs are removed after the programs. In between, the host answers packets of open
    // connections with a RST, so that clients notice at once.
    for (name, nics) in nics {
        let nics: Vec<String> = nics.difference(&served_nics).cloned().collect();
        if nics.is_empty() {
            continue;
        }
        match Interface::all_named(&nics) {
            Ok(interfaces) => {
                let vip_manager = VipManager::start(interfaces, HostEvents::channel().0);
                let removed = vip_manager
                    .map_err(io_error("look for VIPs by netlink"))?
                    .remove_all()
                    .await;
                if !removed.is_empty() {
                    detached.removed.insert(name, removed);
                }
            }
            // The NICs are gone, and so are their addresses.
            Err(_) if detached.removed.contains_key(&name) => {}
            Err(error) => return Err(OpenError::from(error).into()),
        }
    }
    if is_abandoned {
        files
            .save(StateFile::VipInterfaces, None)
            .map_err(io_error("remove the list of interfaces"))?;
    }
    let mut is_all_detached = true;
    for leftover in Leftover::find_all(bpffs)? {
        is_all_detached &= leftover.is_in_other_namespace().await;
    }
    if is_all_detached {
        // No data path of this network namespace is left. If the directory cannot be removed, it
        // does no harm.
        let _ = fs::remove_dir(bpffs.join("lb"));
        remove_agent_files(run_dir);
    }
    Ok(detached)
}

/// Removes the files of a dead agent that the next agent does not need. Overrides are kept.
fn remove_agent_files(run_dir: &Path) {
    let socket = run_dir.join(SOCKET_NAME);
    // Binding replaces a stale socket file, and dropping the socket deletes the file. If an agent
    // is running, binding fails, and that agent's files are kept.
    if socket.exists()
        && let Ok(bound_socket) = Socket::bind(&socket)
    {
        drop(bound_socket);
    }
    if !socket.exists() {
        StateFiles::new(run_dir).delete(StateFile::deleted_by_detach(false));
    }
}
