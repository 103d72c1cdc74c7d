//! Attaches the programs that see the host's lookups of listeners, if the host's firewall judges new
//! connections (docs/design/0055). The programs on the NICs are [attach points](super::attach).

use std::fs::{self, File};
use std::path::Path;

use aya::Ebpf;
use aya::programs::SkLookup;
use aya::programs::links::FdLink;
use lb_common::tables::firewall::{CLOSED_BYTES, JUDGED_SYNS_CAPACITY};
use lb_config::Config;

use super::OpenError;
use super::bpf_link::pin_link;
use super::object::MIN_ENTRIES;
use super::pin_directory::NAMESPACE_FILE;
use super::pinned_maps::{pinned_size, remove_pin};

/// The filter for the listeners of the services.
pub(crate) const LISTENER_FILTER: &str = "lb_listener";
/// Marks a SYN in [`TABLE`] when the host looks up a listener for it. While no agent holds the ports,
/// this mark and the host's RST show that the SYN has passed the firewall. So the program is pinned.
const MARKING: &str = "lb_lookup";
/// Refuses the clients that `lb` does not serve. It ends with the agent, as the listeners do, so that
/// it never refuses the clients of another program.
const REFUSING: &str = "lb_unserved";

/// The programs that are not attached to NICs.
pub(super) const PROGRAMS: [&str; 3] = [LISTENER_FILTER, MARKING, REFUSING];

/// The pin of the link of [`MARKING`].
const PIN: &str = "lookup";

/// The table of the SYNs that the firewall is judging.
const TABLE: &str = "JUDGED_SYNS";

/// Returns the number of entries of [`TABLE`].
fn table_size(config: &Config) -> u32 {
    match config.obeys_firewall() && !config.interfaces.is_empty() {
        true => JUDGED_SYNS_CAPACITY,
        false => MIN_ENTRIES,
    }
}

/// Returns the sizes of the maps for the firewall, with room for this many `services`.
pub(super) fn sizes(config: &Config, services: u32) -> Vec<(&'static str, u32)> {
    /// The NICs with the hook, and the VLANs and bridges on top of them.
    const NICS: u32 = 1 << 13;
    let mut sizes = vec![(TABLE, table_size(config))];
    if config.obeys_firewall() {
        sizes.extend([
            ("FALLBACKS", 2 * services),
            ("NIC_DETOURS", NICS),
            ("CLOSED", CLOSED_BYTES),
        ]);
    }
    sizes
}

/// Removes the pin of the table if the previous agent did not use it, and it is too small now.
pub(super) fn remove_small_table(pins: &Path, config: &Config) -> Result<(), OpenError> {
    match pinned_size(pins, TABLE)? {
        Some(size) if size < table_size(config) => remove_pin(&pins.join(TABLE)),
        _ => Ok(()),
    }
}

/// Attaches the loaded programs to this network namespace, in place of those of a previous agent.
/// The caller must keep the returned link.
pub(super) fn attach(ebpf: &mut Ebpf, pins: &Path) -> Result<FdLink, OpenError> {
    let (new, pin) = (pins.join(format!("{PIN}-new")), pins.join(PIN));
    remove_pin(&new)?;
    pin_link(attach_lookup(ebpf, MARKING)?, &new)?;
    fs::rename(&new, pin).map_err(OpenError::pin_directory(&new))?;
    attach_lookup(ebpf, REFUSING)
}

/// Detaches the program of a previous agent; no-op if there is none.
pub(super) fn detach(pins: &Path) -> Result<(), OpenError> {
    remove_pin(&pins.join(PIN))
}

fn attach_lookup(ebpf: &mut Ebpf, name: &'static str) -> Result<FdLink, OpenError> {
    let namespace = File::open(NAMESPACE_FILE);
    let namespace = namespace.map_err(OpenError::pin_directory(NAMESPACE_FILE.as_ref()))?;
    let program = ebpf.program_mut(name).ok_or(OpenError::Missing(name))?;
    let program: &mut SkLookup = program.try_into()?;
    let id = program.attach(namespace);
    let id = id.map_err(|error| OpenError::Firewall(Some(error)))?;
    Ok(program.take_link(id)?.into())
}
