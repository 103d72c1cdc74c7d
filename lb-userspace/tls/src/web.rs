//! The certificate of the web port.

use std::sync::Arc;

use lb_config::{Alpn, Certificate};
use rustls::ServerConfig;

use crate::provider::{crypto_provider, offered_protocols};
use crate::rules::{PairFiles, Usage};
use crate::{FileError, Renewed, Report, Source as _};

/// The certificate of the web port, with the latest files.
#[derive(Clone, Debug)]
pub struct WebCertificate {
    pair: Arc<Renewed<PairFiles>>,
    config: Arc<ServerConfig>,
}

fn name_files(Certificate { chain, key }: &Certificate) -> PairFiles {
    PairFiles {
        certificate: chain.clone(),
        key: (key != chain).then(|| key.clone()),
        usage: Usage::Web,
    }
}

impl WebCertificate {
    /// Tests the files.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn check(files: &Certificate) -> Result<(), FileError> {
        name_files(files).read().map(drop)
    }

    /// Reads the files, and starts to renew them.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn read(files: &Certificate) -> Result<Self, FileError> {
        let pair = Renewed::start(name_files(files))?;
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| FileError::new(files.chain.offset, error.to_string()))?
            .with_no_client_auth()
            .with_cert_resolver(pair.clone());
        config.alpn_protocols = offered_protocols(&[Alpn::Http1]);
        Ok(Self {
            pair,
            config: Arc::new(config),
        })
    }

    /// Returns the settings for the handshakes. They stay valid after a renewal.
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// Adds the certificate and its warnings to `report`.
    pub fn add_to(&self, report: &mut Report) {
        report.add_pair(&self.pair);
    }
}
