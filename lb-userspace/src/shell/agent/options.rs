//! Settings of `lb run` that are not part of the configuration file.

use std::path::PathBuf;

use lb_config::{Config, LoadError, OnStop};

use crate::shell::network::resolver::SystemResolver;

/// Settings from the command line.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Directory for pinned maps and links.
    pub bpffs: PathBuf,
    /// Directory of the admin socket and of saved state.
    pub run_dir: PathBuf,
    /// Path of the configuration file.
    pub config_path: PathBuf,
    /// Network interfaces that replace those in the configuration file. If the list is empty, the
    /// configured interfaces are used.
    pub interfaces: Vec<String>,
    /// Replaces `on_stop` in the configuration file.
    pub on_stop: Option<OnStop>,
    /// Resolves host names.
    pub resolver: SystemResolver,
}

impl RunOptions {
    /// Reads the configuration file and applies the settings from the command line.
    ///
    /// # Errors
    /// The file cannot be read or is not valid, or `inspect` found errors in the files that the
    /// configuration refers to.
    pub fn load(
        &self,
        inspect: impl FnOnce(&Config) -> Vec<(usize, String)>,
    ) -> Result<Config, LoadError> {
        let mut config = Config::load_with(&self.config_path, inspect)?;
        if !self.interfaces.is_empty() {
            config.interfaces.clone_from(&self.interfaces);
        }
        config.on_stop = self.on_stop.unwrap_or(config.on_stop);
        Ok(config)
    }
}
