//! Attaches the kernel program at the start, and removes what the previous agent has left and the
//! new configuration does not use.

use std::collections::BTreeSet;

use lb_config::{Config, Hook};
use lb_engine::balancer::StateFile;
use lb_host::network::default_interfaces;
use lb_host::network::hook::HookAdvice;
use lb_host::network::interface::Interface;
use lb_host::network::nics::Nics;
use lb_host::network::vips::VipManager;
use lb_host::process::host_events::HostEvents;
use lb_host::process::state_files::StateFiles;
use lb_kernel::load::Datapath;
use lb_kernel::load::leftovers::Leftover;
use tracing::{info, warn};

use crate::agent::options::RunOptions;
use crate::agent::run::{RunError, io_error};

/// Loads and attaches the kernel program, unless the hook is `none`.
pub(super) async fn attach(
    config: &Config,
    options: &RunOptions,
    files: &StateFiles,
) -> Result<Option<Datapath>, RunError> {
    let previous: Vec<String> = files.load_json(StateFile::VipInterfaces);
    // An agent with the hook `none` has no pins, but may have added VIPs.
    let mut previous_nics = BTreeSet::from_iter(previous.iter().cloned());
    if config.hook == Hook::None {
        previous_nics.extend(detach_previous(config, options, &previous).await);
        remove_former_vips(config, &previous_nics).await;
        return Ok(None);
    }
    let nics = Nics::read().await;
    let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
    let advice = HookAdvice::read(config, &nics, options.prefers_xdp).await;
    let mut datapath = Datapath::open(config, &advice, &options.bpffs, &previous).await?;
    datapath.optional_interfaces = default_interfaces::find_optional(config, &nics).await;
    // Adopted programs stay attached if a later step fails, so the next attempt must find them.
    if datapath.adopted {
        save_names(files, &datapath.names());
    }
    previous_nics.extend(datapath.previous_interfaces.iter().cloned());
    remove_former_vips(config, &previous_nics).await;
    Ok(Some(datapath))
}

/// Stores the names by which the next agent and `lb detach` find the pins and the VIPs.
pub(super) fn save_names(files: &StateFiles, names: &[String]) {
    if let Err(error) = files.save_json(StateFile::VipInterfaces, &names) {
        warn!(%error, "cannot save the interfaces; `lb detach` needs --interface to remove the VIPs");
    }
}

/// Detaches the programs of a previous agent, which would take the clients away from the proxy.
/// Returns their NICs.
async fn detach_previous(
    config: &Config,
    options: &RunOptions,
    previous: &[String],
) -> BTreeSet<String> {
    let mut nics = BTreeSet::new();
    for leftover in Leftover::find_all(&options.bpffs).unwrap_or_default() {
        let mut names = config.interfaces.iter().chain(previous);
        let is_ours = names.any(|name| leftover.has_name(name));
        if !is_ours || leftover.is_in_other_namespace().await {
            continue;
        }
        let interface = &leftover.interface;
        if let Err(error) = leftover.detach().await {
            warn!(interface, %error, "a kernel program of lb stays attached");
            continue;
        }
        info!(
            interface,
            "detached the kernel program of the previous agent"
        );
        nics.extend(leftover.nics);
    }
    nics
}

/// Removes the VIPs of previous agents from the NICs that `config` no longer has.
async fn remove_former_vips(config: &Config, previous_nics: &BTreeSet<String>) {
    let former = previous_nics
        .iter()
        .filter(|name| !config.interfaces.contains(name));
    let former: Vec<Interface> = former
        .filter_map(|name| Interface::by_name(name).ok())
        .collect();
    if !former.is_empty()
        && let Ok(vips) = VipManager::start(former, HostEvents::channel().0)
    {
        vips.remove_all().await;
    }
}
