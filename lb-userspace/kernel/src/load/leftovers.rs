//! Finds and removes data paths that have no running agent. They are found by their pins,
//! regardless of the version of their map layout.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use aya::maps::{Array, Map};
use lb_common::tables::target::Target;
use lb_common::wire::addr::{Ipv4, Ipv6};

use super::attach::pinned_nics;
use super::bpffs::{lock_pins, remove_pins};
use super::{OpenError, open_pinned_map, pin_directory, pin_name};
use crate::sockets;
use crate::tables::{Family, socket_address};

/// A data path that may have no agent.
#[derive(Debug)]
pub struct Leftover {
    /// The NIC that the pins are named after: the first one in its configuration.
    pub interface: String,
    /// All NICs that may have its programs and VIPs.
    pub nics: BTreeSet<String>,
    pub(super) pins: PathBuf,
    /// The version of the layout of its maps.
    pub(super) layout: u32,
}

impl Leftover {
    /// Returns all data paths in `bpffs`, sorted by name.
    ///
    /// # Errors
    /// The directory of pins cannot be read. A missing directory is not an error.
    pub fn find_all(bpffs: &Path) -> Result<Vec<Self>, OpenError> {
        let directory = bpffs.join("lb");
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(source) => {
                return Err(OpenError::PinDirectory {
                    path: directory,
                    source,
                });
            }
        };
        let found = entries.flatten().filter_map(|entry| {
            let (interface, layout) =
                pin_directory::parse_directory_name(&entry.file_name().to_string_lossy())?;
            let pins = entry.path();
            let mut nics = pinned_nics(&pins);
            nics.insert(interface.clone());
            Some(Self {
                interface,
                nics,
                pins,
                layout,
            })
        });
        let mut found: Vec<Self> = found.collect();
        found.sort_by(|a, b| a.pins.cmp(&b.pins));
        Ok(found)
    }

    /// Returns true if `name` is one of its [`names`](super::Datapath::names).
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        // The name of a cgroup's data path has a colon, which is read back from a pin as a dot.
        self.nics.iter().any(|own| pin_name(own) == pin_name(name))
    }

    /// Returns the directory of its pins.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.pins
    }

    /// Returns true if programs are attached, and no agent has locked the pins.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        let is_attached = self.is_on_nic() || sockets::has_links(&self.pins);
        is_attached && lock_pins(&self.pins, &self.interface).is_ok()
    }

    /// Returns true if programs are attached to a NIC, and not only to a cgroup.
    #[must_use]
    pub fn is_on_nic(&self) -> bool {
        !pinned_nics(&self.pins).is_empty()
    }

    /// Returns the servers in its tables. A table that cannot be read has none.
    #[must_use]
    pub fn servers(&self) -> BTreeSet<SocketAddr> {
        let v4 = pinned_servers::<Ipv4>(&self.pins).unwrap_or_default();
        let v6 = pinned_servers::<Ipv6>(&self.pins).unwrap_or_default();
        v4.into_iter().chain(v6).collect()
    }

    /// Returns true if the data path belongs to another network namespace.
    pub async fn is_in_other_namespace(&self) -> bool {
        pin_directory::is_in_other_namespace(&self.pins).await
    }

    /// Detaches the programs and removes all pins.
    ///
    /// # Errors
    /// [`OpenError::AlreadyServed`] if an agent uses the data path. Nothing is changed then.
    /// [`OpenError::PinDirectory`] if a pin cannot be removed.
    pub async fn detach(&self) -> Result<(), OpenError> {
        let _lock = lock_pins(&self.pins, &self.interface)?;
        let removed = remove_pins(&self.pins).await;
        removed.map_err(OpenError::pin_directory(&self.pins))
    }
}

fn pinned_servers<A: Family>(pins: &Path) -> Option<Vec<SocketAddr>> {
    let map = Map::Array(open_pinned_map(pins, A::TARGETS).ok()?);
    let targets = Array::<_, Target<A>>::try_from(map).ok()?;
    let installed = targets.iter().flatten().filter(Target::is_installed);
    let servers = installed.map(|target| socket_address(target.server, target.port));
    Some(servers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_path_has_the_name_that_its_agent_has_stored() {
        for name in ["eth0", "eth0.7", "cgroup:1"] {
            let bpffs = tempfile::tempdir().unwrap();
            let _pins = pin_directory::LockedPins::for_cgroup(bpffs.path(), name).unwrap();
            let found = Leftover::find_all(bpffs.path()).unwrap();
            assert!(found[0].has_name(name), "{name}");
            assert!(!found[0].has_name("cgroup:12"), "{name}");
        }
    }

    #[test]
    fn data_paths_are_found_by_directory_name() {
        let bpffs = tempfile::tempdir().unwrap();
        assert!(Leftover::find_all(bpffs.path()).unwrap().is_empty());
        for name in ["eth0-v5", "eth0-v4", "up-v2:7-v5", "other", "eth0-vx"] {
            fs::create_dir_all(bpffs.path().join("lb").join(name)).unwrap();
        }
        let found = Leftover::find_all(bpffs.path()).unwrap();
        let names: Vec<&str> = found
            .iter()
            .map(|leftover| leftover.interface.as_str())
            .collect();
        assert_eq!(names, ["eth0", "eth0", "up-v2.7"]);
    }

    #[test]
    fn a_data_path_has_the_nics_of_its_links() {
        let bpffs = tempfile::tempdir().unwrap();
        let pins = bpffs.path().join("lb/eth0-v5");
        fs::create_dir_all(&pins).unwrap();
        for name in ["link-tc-eth0", "link-xdp-native-up-2:7", "link-egress-br0"] {
            fs::write(pins.join(name), "").unwrap();
        }
        let found = Leftover::find_all(bpffs.path()).unwrap();
        let nics: Vec<&str> = found[0].nics.iter().map(String::as_str).collect();
        assert_eq!(nics, ["br0", "eth0", "up-2.7"]);
    }

    #[tokio::test]
    async fn a_data_path_with_an_agent_is_not_detached() {
        let bpffs = tempfile::tempdir().unwrap();
        let pins = bpffs.path().join("lb/eth0-v5");
        fs::create_dir_all(&pins).unwrap();
        fs::write(pins.join("FLOWS_V4"), "").unwrap();
        let found = Leftover::find_all(bpffs.path()).unwrap();
        let agent = lock_pins(&pins, "eth0").unwrap();
        let result = found[0].detach().await;
        assert!(matches!(result, Err(OpenError::AlreadyServed { .. })));
        assert!(pins.join("FLOWS_V4").exists());
        drop(agent);
        found[0].detach().await.unwrap();
        assert!(!bpffs.path().join("lb").exists());
    }
}
