//! Finds the bpffs directory with the pinned maps and links for this network namespace.
//!
//! Containers may share a bpffs, and each of them may have a NIC called `eth0`. The first agent
//! uses the directory `eth0-v5`. An agent in another network namespace uses a directory with the
//! number of this namespace, such as `eth0-v5-netns4026532000`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lb_common::tables::layout::MAPS_VERSION;
use nix::fcntl::Flock;

use super::attach::pinned_links;
use super::bpf_link::Link;
use super::bpffs::{create_directory, lock_pins};
use super::interface_claim::InterfaceClaim;
use super::tc_filter::TcFilter;
use super::{OpenError, parse_pin_name, pin_name};

/// Precedes the number of the network namespace in the name of a directory.
const NAMESPACE_SUFFIX: &str = "-netns";

/// A directory of pins. It is locked until this value is dropped.
#[derive(Debug)]
pub(super) struct LockedPins {
    pub(super) pins: PathBuf,
    pub(super) lock: Flock<File>,
}

impl LockedPins {
    /// Returns the directory for the data path on `interface`. Creates the directory if necessary.
    ///
    /// # Errors
    /// [`OpenError::AlreadyServed`] if another agent in this network namespace uses it.
    pub(super) async fn for_interface(
        bpffs: &Path,
        interface: &str,
        interface_claim: &InterfaceClaim,
    ) -> Result<Self, OpenError> {
        let default_directory = directory(bpffs, interface);
        let own_namespace = network_namespace_id();
        let own_namespace =
            own_namespace.map_err(OpenError::pin_directory(NAMESPACE_FILE.as_ref()))?;
        let mut directory_name = default_directory.clone().into_os_string();
        directory_name.push(format!("{NAMESPACE_SUFFIX}{own_namespace}"));
        let namespace_directory = PathBuf::from(directory_name);
        if !namespace_directory.exists() {
            create_directory(&default_directory)?;
            match lock_pins(&default_directory, interface) {
                Ok(lock) if !is_in_other_namespace(&default_directory).await => {
                    return Ok(Self {
                        pins: default_directory,
                        lock,
                    });
                }
                Ok(_) => {}
                // Agents in the same network namespace find each other with `InterfaceClaim`. If
                // there is no other agent in this namespace, the lock belongs to an agent in
                // another namespace.
                Err(OpenError::AlreadyServed { .. }) if interface_claim.is_exclusive() => {}
                Err(error) => return Err(error),
            }
        }
        create_directory(&namespace_directory)?;
        let lock = lock_pins(&namespace_directory, interface)?;
        Ok(Self {
            pins: namespace_directory,
            lock,
        })
    }

    /// Returns the directory for the data path called `name`, which is unique on the host. Creates
    /// the directory if necessary.
    ///
    /// # Errors
    /// [`OpenError::AlreadyServed`] if another agent uses it.
    pub(super) fn for_cgroup(bpffs: &Path, name: &str) -> Result<Self, OpenError> {
        let pins = directory(bpffs, name);
        create_directory(&pins)?;
        let lock = lock_pins(&pins, name)?;
        Ok(Self { pins, lock })
    }
}

fn directory(bpffs: &Path, name: &str) -> PathBuf {
    let name = format!("{}-v{MAPS_VERSION}", pin_name(name));
    bpffs.join("lb").join(name)
}

pub(super) const NAMESPACE_FILE: &str = "/proc/self/ns/net";

/// Returns the number of the network namespace of this process.
pub(super) fn network_namespace_id() -> io::Result<u64> {
    fs::metadata(NAMESPACE_FILE).map(|file| file.ino())
}

/// Reads the interface and the layout version from the name of a directory of pins. Returns `None`
/// for other directories.
pub(super) fn parse_directory_name(name: &str) -> Option<(String, u32)> {
    let (interface, layout) = name.rsplit_once("-v")?;
    let layout = match layout.split_once(NAMESPACE_SUFFIX) {
        Some((layout, namespace)) => namespace.parse::<u64>().is_ok().then_some(layout)?,
        None => layout,
    };
    Some((parse_pin_name(interface), layout.parse().ok()?))
}

/// Returns true if the links pinned in `pins` attach programs in another network namespace.
/// Returns false if the programs are not attached anywhere: then any agent may use the directory.
pub(super) async fn is_in_other_namespace(pins: &Path) -> bool {
    for pin in pinned_links(pins) {
        if let Some(filter) = TcFilter::from_marker(&pin) {
            if filter.is_in_other_namespace() {
                return true;
            }
        } else if let Ok(found) = Link::from_pin(&pin).and_then(|link| link.attachment())
            && found.nic.is_some()
            && !found.is_in_this_namespace().await
        {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_have_the_interface_and_layout() {
        let parsed = |name| {
            parse_directory_name(name).map(|(interface, layout)| format!("{interface} {layout}"))
        };
        assert_eq!(parsed("eth0-v5").as_deref(), Some("eth0 5"));
        assert_eq!(parsed("up-v2:7-v12").as_deref(), Some("up-v2.7 12"));
        assert_eq!(parsed("eth0-v5-netns4026532000").as_deref(), Some("eth0 5"));
        for other in ["other", "eth0-vx", "eth0-v5-netns", "eth0-v5-7"] {
            assert_eq!(parsed(other), None, "{other}");
        }
    }
}
