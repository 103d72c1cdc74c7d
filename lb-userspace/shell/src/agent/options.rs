//! Settings of `lb run` that are not part of the configuration file.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lb_config::text::printable;
use lb_config::{Config, LoadError, OnStop};
use lb_host::network::resolver::SystemResolver;
use lb_import::InputFile;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::container::{self, Container};
use crate::agent::haproxy_file;
use crate::agent::trial::Trial;
use crate::kubernetes::ApiAccess;

/// Where the configuration comes from. `Debug` does not show a text, which may have a password.
#[derive(Clone)]
pub enum ConfigSource {
    /// A file.
    File(PathBuf),
    /// Files or directories of HAProxy.
    Haproxy(Vec<PathBuf>),
    /// The text that `lb run URL` has written. It changes once if the servers start later.
    Text(watch::Receiver<String>),
}

impl ConfigSource {
    /// Returns the current text.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn read(&self) -> Result<String, LoadError> {
        match self {
            Self::File(path) => Config::read_text(path),
            Self::Haproxy(paths) => Ok(haproxy_file::join(&haproxy_file::read(paths)?)),
            Self::Text(text) => Ok(text.borrow().clone()),
        }
    }
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(out),
            Self::Haproxy(paths) => {
                let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
                out.write_str(&paths.join(", "))
            }
            Self::Text(_) => out.write_str("the configuration for the URL"),
        }
    }
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

/// A valid configuration, and the text from which it was read.
#[derive(Clone)]
pub struct ValidFile {
    /// The configuration, with the settings from the command line.
    pub config: Config,
    /// The text in the format of its source. It may have a password.
    pub text: String,
    /// The certificates of its services.
    pub tls: lb_tls::Services,
}

impl fmt::Debug for ValidFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(out)
    }
}

/// Settings from the command line.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Directory for pinned maps and links.
    pub bpffs: PathBuf,
    /// Directory of the admin socket and of saved state.
    pub run_dir: PathBuf,
    /// Directory of the state that survives a reboot. It may be `run_dir`.
    pub state_dir: PathBuf,
    /// The configuration.
    pub source: ConfigSource,
    /// If true, a change of the configuration file causes a reload.
    pub watch_config: bool,
    /// The defaults for a container, if the agent runs with `--container`.
    pub container: Option<Arc<Container>>,
    /// Network interfaces that replace those in the configuration file. If the list is empty, the
    /// configured interfaces are used.
    pub interfaces: Vec<String>,
    /// If true, `hook = "auto"` selects native XDP in spite of its effects on the NIC.
    pub prefers_xdp: bool,
    /// Replaces `on_stop` in the configuration file.
    pub on_stop: Option<OnStop>,
    /// Set by `lb try`, whose agent must disturb nothing.
    pub trial: Option<Arc<Trial>>,
    /// Resolves host names.
    pub resolver: SystemResolver,
    /// How to reach the API of Kubernetes.
    pub kubernetes: ApiAccess,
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
    ) -> Result<ValidFile, LoadError> {
        match &self.source {
            ConfigSource::File(path) => self.parse(path, Config::read_text(path)?, inspect),
            ConfigSource::Haproxy(paths) => self.convert(haproxy_file::read(paths)?, inspect),
            ConfigSource::Text(text) => {
                let name = self.source.to_string();
                self.parse(Path::new(&name), text.borrow().clone(), |_| Vec::new())
            }
        }
    }

    /// Like [`Self::load`], for the `text` of the file at `path`.
    pub(super) fn parse(
        &self,
        path: &Path,
        text: String,
        inspect: impl FnOnce(&Config) -> Vec<(usize, String)>,
    ) -> Result<ValidFile, LoadError> {
        if let ConfigSource::Haproxy(_) = self.source {
            let (path, bytes) = (path.to_owned(), text.into_bytes());
            return self.convert(vec![InputFile { path, bytes }], inspect);
        }
        let mut tls = lb_tls::Services::default();
        let config = Config::from_text(path, &text, and_read_tls(inspect, &mut tls))?;
        let has_web_address = self.container.is_some() && container::sets_web_address(&text);
        Ok(self.complete(config, text, tls, has_web_address))
    }

    /// Like [`Self::load`], for files of HAProxy. Logs their differences to HAProxy.
    fn convert(
        &self,
        files: Vec<InputFile>,
        inspect: impl FnOnce(&Config) -> Vec<(usize, String)>,
    ) -> Result<ValidFile, LoadError> {
        let text = haproxy_file::join(&files);
        let mut tls = lb_tls::Services::default();
        let converted = haproxy_file::convert(files, and_read_tls(inspect, &mut tls))?;
        for difference in &converted.differences {
            warn!("lb differs from HAProxy: {difference}");
        }
        for remark in &converted.remarks {
            info!("{}", printable(remark));
        }
        Ok(self.complete(converted.config, text, tls, converted.has_web_address))
    }

    /// Applies the settings from the command line. `has_web_address` is true if the text determines
    /// the address of the web port.
    fn complete(
        &self,
        mut config: Config,
        text: String,
        tls: lb_tls::Services,
        has_web_address: bool,
    ) -> ValidFile {
        if let Some(container) = &self.container {
            container.apply_defaults(&mut config, has_web_address, &self.bpffs);
        }
        if !self.interfaces.is_empty() {
            config.interfaces.clone_from(&self.interfaces);
        }
        config.on_stop = self.on_stop.unwrap_or(config.on_stop);
        if let Some(trial) = &self.trial {
            trial.isolate(&mut config);
        }
        ValidFile { config, text, tls }
    }
}

/// Extends `inspect`, so that it also reads the certificates of the services into `tls`. A service
/// cannot run without them.
fn and_read_tls(
    inspect: impl FnOnce(&Config) -> Vec<(usize, String)>,
    tls: &mut lb_tls::Services,
) -> impl FnOnce(&Config) -> Vec<(usize, String)> {
    move |config| {
        let mut problems = inspect(config);
        if problems.is_empty() {
            match lb_tls::Services::read(config) {
                Ok(read) => *tls = read,
                Err(error) => problems.push((error.position, error.to_string())),
            }
        }
        problems
    }
}
