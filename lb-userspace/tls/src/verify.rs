//! Verifies the certificates of servers. A certificate is valid if a trusted CA issued it, or if
//! the certificate itself is in `ca_file`.
//!
//! The second case is for self-signed certificates, for example one per node, created with `openssl
//! req -x509`. The usual rules for server certificates reject them, so they are compared with the
//! certificates in `ca_file`. Their host name is not checked, because only the right server has the
//! private key.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use lb_config::Tls;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::certificate::{Summary, Validity};
use crate::{FileError, crypto_provider, pem};

/// Verifies the certificates of servers.
#[derive(Debug)]
pub struct Verifier {
    /// Verifies certificates that a CA issued. `None` if certificates are not verified at all.
    ca_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// Certificates that are accepted without a CA.
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    /// Differs if the trusted certificates differ.
    pub(crate) fingerprint: u64,
}

impl Verifier {
    /// Creates a verifier with the settings in `tls`.
    ///
    /// # Errors
    /// `ca_file` cannot be used, or the host has no trusted CAs.
    pub fn new(tls: &Tls) -> Result<Self, FileError> {
        let provider = crypto_provider();
        let (mut ca_verifier, mut trusted) = (None, Vec::new());
        let mut fingerprint = DefaultHasher::new();
        if tls.verify {
            let roots = match &tls.ca_file {
                Some(file) => {
                    trusted = pem::read_certificates(file)?;
                    trusted.clone()
                }
                None => rustls_native_certs::load_native_certs().certs,
            };
            roots
                .iter()
                .for_each(|root| root[..].hash(&mut fingerprint));
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots);
            let provider = Arc::clone(&provider);
            let verifier =
                WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build();
            ca_verifier = Some(verifier.map_err(|_| match &tls.ca_file {
                Some(file) => FileError::in_file(file, "contains no usable certificate"),
                None => {
                    let why = "this host has no trusted CAs: install ca-certificates, or set \
                               ca_file in tls";
                    FileError::unavailable(0, why.to_owned())
                }
            })?);
        }
        Ok(Self {
            ca_verifier,
            trusted,
            provider,
            fingerprint: fingerprint.finish(),
        })
    }

    /// Verifies the certificates that a server has sent in a finished handshake.
    ///
    /// # Errors
    /// They are not valid for `name`.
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
            Error::InvalidCertificate(CertificateError::Other(_))
                if Summary::of(end_entity)
                    .is_some_and(|it| it.is_self_signed && !it.is_version_1) =>
            {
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
