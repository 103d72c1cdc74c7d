//! Verifies the certificates of servers. A certificate is valid if a trusted CA issued it, or if
//! the certificate itself is in `ca_file`.
//!
//! The second case is for self-signed certificates, for example one per node, created with `openssl
//! req -x509`. The usual rules for server certificates reject them, so they are compared with the
//! certificates in `ca_file`. Their host name is not checked, because only the right server has the
//! private key.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use lb_config::Tls;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{FileError, pem};

/// Verifies the certificates of servers.
#[derive(Debug)]
pub struct Verifier {
    /// Verifies certificates that a CA issued. `None` if certificates are not verified at all.
    ca_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// Certificates that are accepted without a CA.
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Creates a verifier with the settings in `tls`.
    pub fn new(tls: &Tls, provider: &Arc<CryptoProvider>) -> Result<Self, FileError> {
        let (mut ca_verifier, mut trusted) = (None, Vec::new());
        if tls.verify {
            let roots = match &tls.ca_file {
                Some(file) => {
                    trusted = pem::read_certificates(file)?;
                    trusted.clone()
                }
                None => rustls_native_certs::load_native_certs().certs,
            };
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots);
            let provider = Arc::clone(provider);
            let verifier =
                WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build();
            ca_verifier = Some(verifier.map_err(|_| match &tls.ca_file {
                Some(file) => FileError::in_file(file, "contains no usable certificate"),
                None => {
                    let why = "this host has no trusted CAs: install ca-certificates, or set \
                               ca_file in tls";
                    FileError::new(0, why.to_owned())
                }
            })?);
        }
        Ok(Self {
            ca_verifier,
            trusted,
            provider: Arc::clone(provider),
        })
    }

    /// Verifies the certificates that a server has sent in a finished handshake.
    pub fn verify_chain(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        let chain = chain.and_then(<[_]>::split_first);
        let (own, intermediates) = chain.ok_or(Error::NoCertificatesPresented)?;
        let verified = self.verify_server_cert(own, intermediates, name, &[], UnixTime::now());
        verified.map(|_| ())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(ca_verifier) = &self.ca_verifier else {
            return Ok(ServerCertVerified::assertion());
        };
        if self.trusted.contains(end_entity) {
            let validity = Validity::of(end_entity).ok_or(CertificateError::BadEncoding)?;
            return validity
                .check(now)
                .map(|()| ServerCertVerified::assertion());
        }
        let verified = ca_verifier.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        );
        verified.map_err(|error| match error {
            // For a self-signed certificate, the original error complains about the type of the
            // certificate. What the operator needs to know is that its issuer is not trusted.
            Error::InvalidCertificate(CertificateError::Other(_)) if is_self_signed(end_entity) => {
                CertificateError::UnknownIssuer.into()
            }
            error => error,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn is_self_signed(certificate: &CertificateDer<'_>) -> bool {
    let parsed = X509Certificate::from_der(certificate);
    parsed.is_ok_and(|(_, parsed)| parsed.subject() == parsed.issuer())
}

/// How long before a certificate expires the warnings start.
const WARNING_PERIOD: Duration = Duration::from_hours(14 * 24);

/// Validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period.
    pub not_before: SystemTime,
    /// End of the period.
    pub not_after: SystemTime,
}

impl Validity {
    /// Returns the validity period of a certificate, or `None` if it cannot be parsed.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let validity = parsed.validity();
        let to_time = |seconds: i64| {
            // There are no certificates from before 1970.
            UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().unwrap_or(0)))
        };
        Some(Self {
            not_before: to_time(validity.not_before.timestamp())?,
            not_after: to_time(validity.not_after.timestamp())?,
        })
    }

    /// Returns true if the certificate expires within two weeks, or within a fifth of its validity
    /// period if that is shorter. Short-lived certificates are renewed shortly before they expire.
    pub fn expires_soon(self) -> bool {
        let lifetime = self
            .not_after
            .duration_since(self.not_before)
            .unwrap_or_default();
        SystemTime::now() + WARNING_PERIOD.min(lifetime / 5) > self.not_after
    }

    fn check(self, now: UnixTime) -> Result<(), Error> {
        let to_unix_time = |time: SystemTime| {
            UnixTime::since_unix_epoch(time.duration_since(UNIX_EPOCH).unwrap_or_default())
        };
        let (not_before, not_after) = (to_unix_time(self.not_before), to_unix_time(self.not_after));
        if now > not_after {
            return Err(CertificateError::ExpiredContext {
                time: now,
                not_after,
            }
            .into());
        }
        if now < not_before {
            return Err(CertificateError::NotValidYetContext {
                time: now,
                not_before,
            }
            .into());
        }
        Ok(())
    }
}

/// Returns the date in UTC, for example `2026-12-01`.
pub fn format_date(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).format("%Y-%m-%d").to_string()
}
