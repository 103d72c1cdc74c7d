//! Finds and removes data paths that have no running agent. They are found by their pins,
//! regardless of the version of their map layout.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::OpenError;
use super::attach::pinned_nics;
use super::bpffs::{lock_pins, remove_pins};
use super::pin_directory;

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

#[cfg(test)]
mod tests {
    use super::*;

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
