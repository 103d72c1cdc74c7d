//! Settings of `lb run` that are not part of the configuration file.

use std::fmt;
use std::path::PathBuf;

use lb_config::{Config, LoadError, OnStop};

use crate::shell::network::resolver::SystemResolver;

/// Where the configuration comes from. `Debug` does not show a text, which may have a password.
#[derive(Clone)]
pub enum ConfigSource {
    /// A file.
    File(PathBuf),
    /// The text that `lb run URL` has written.
    Text(String),
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(out),
            Self::Text(_) => out.write_str("the configuration for the URL"),
        }
    }
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

/// Settings from the command line.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Directory for pinned maps and links.
    pub bpffs: PathBuf,
    /// Directory of the admin socket and of saved state.
    pub run_dir: PathBuf,
    /// The configuration.
    pub source: ConfigSource,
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
        let mut config = match &self.source {
            ConfigSource::File(path) => Config::load_with(path, inspect)?,
            ConfigSource::Text(text) => Config::parse(text).map_err(|problems| {
                let path = self.source.to_string().into();
                LoadError::Invalid { path, problems }
            })?,
        };
        if !self.interfaces.is_empty() {
            config.interfaces.clone_from(&self.interfaces);
        }
        config.on_stop = self.on_stop.unwrap_or(config.on_stop);
        Ok(config)
    }
}
