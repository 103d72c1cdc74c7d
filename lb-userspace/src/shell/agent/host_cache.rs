//! Saves the last known addresses of host names in the run directory, so that an agent can start
//! without DNS.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use lb_config::{Config, ResolvedHosts};
use lb_host::process::state_file;
use tracing::warn;

pub(super) const FILE_NAME: &str = "hosts.json";

/// The last addresses of each host name in the configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct HostCache {
    path: PathBuf,
    answers: ResolvedHosts,
}

impl HostCache {
    /// Loads the addresses that a previous agent saved in `run_dir`.
    pub fn load(run_dir: &Path) -> Self {
        let path = run_dir.join(FILE_NAME);
        Self {
            answers: state_file::load(&path),
            path,
        }
    }

    /// Returns the last known addresses.
    pub const fn answers(&self) -> &ResolvedHosts {
        &self.answers
    }

    /// Stores the addresses that were looked up when the configuration `file` was loaded, and
    /// removes host names that `file` does not contain.
    pub fn update(&mut self, file: &Config) {
        let mut answers = ResolvedHosts::new();
        for host_servers in file.host_servers() {
            let known = self
                .answers
                .get(&host_servers.host)
                .cloned()
                .unwrap_or_default();
            let found: BTreeSet<_> = host_servers
                .addresses
                .iter()
                .map(|(_, address)| address)
                .collect();
            let addresses = match found.is_empty() {
                true => known,
                false => known.update(&found),
            };
            if !addresses.is_empty() {
                answers.insert(host_servers.host.clone(), addresses);
            }
        }
        self.answers = answers;
    }

    /// Removes all addresses.
    pub fn clear(&mut self) {
        self.answers.clear();
    }

    /// Stores the addresses in `found`. They replace earlier addresses of the same host names.
    pub fn extend(&mut self, found: ResolvedHosts) {
        self.answers.extend(found);
    }

    /// Returns the configuration `file` with one server for each known address of its host names.
    #[must_use]
    pub fn resolve(&self, file: &Config) -> Config {
        file.resolve_hosts(&self.answers)
    }

    /// Saves the addresses for the next agent. An error is only logged.
    pub fn save(&self) {
        if let Err(error) = state_file::save(&self.path, &self.answers) {
            let path = self.path.display();
            warn!(%path, %error, "cannot save the addresses of host names");
        }
    }
}
