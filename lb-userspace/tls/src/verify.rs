//! Verifies the certificates of servers. A certificate is valid if a trusted CA issued it, or if
//! the certificate itself is in `ca_file`.
//!
//! The second case is for self-signed certificates, for example one per node, created with `openssl
//! req -x509`. The usual rules for server certificates reject them, so they are compared with the
//! certificates in `ca_file`. Their host name is not checked, because only the right server has the
//! private key.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use lb_api::{HandshakeFailure, printable};
use lb_config::Tls;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::certificate::{Summary, Validity};
use crate::chain::warn_about_dates;
use crate::explain::Refusal;
use crate::sections::Sections;
use crate::signature::{verify_tls12, verify_tls13};
use crate::{FileError, Warning, crypto_provider};

/// A `ca_file` with more certificates is a copy of the public CAs, some of which have always expired.
const OWN_CAS_MAX: usize = 50;

/// Verifies the certificates of servers.
#[derive(Clone, Debug)]
pub struct Verifier {
    /// `None` if certificates are not verified at all.
    roots: Option<Arc<RootCertStore>>,
    /// The contents of `ca_file`. Its certificates are also accepted without a CA.
    trusted: Option<Arc<Sections>>,
    /// The URI that a certificate needs in place of the name of the handshake.
    uri: Option<String>,
    /// Differs if the trusted certificates differ.
    pub(crate) fingerprint: u64,
}

/// Returns one trust anchor for each certificate of a file, in the same order.
pub(crate) fn create_roots(cas: &Sections) -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    for (certificate, summary) in cas.certificates.iter().zip(&cas.summaries) {
        roots.add(certificate.clone()).map_err(|error| {
            let name = &summary.subject_text;
            let why = format!(
                "has the certificate {name}, which lb cannot use ({error}); issue it again, or \
                 remove it"
            );
            FileError::in_file(&cas.file, &why)
        })?;
    }
    Ok(roots)
}

fn load_roots_of_host() -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let why = "this host has no trusted CAs: install ca-certificates, or set ca_file in tls";
    match roots.is_empty() {
        true => Err(FileError::unavailable(0, why.to_owned())),
        false => Ok(roots),
    }
}

impl Verifier {
    /// Creates a verifier with the settings in `tls`.
    ///
    /// # Errors
    /// `ca_file` cannot be used, or the host has no trusted CAs.
    pub fn new(tls: &Tls) -> Result<Self, FileError> {
        let file = tls.ca_file.as_ref().filter(|_| tls.verify);
        let trusted = file.map(Sections::read).transpose()?;
        let roots = match &trusted {
            Some(cas) => Some(create_roots(cas)?),
            None => tls.verify.then(load_roots_of_host).transpose()?,
        };
        let mut fingerprint = DefaultHasher::new();
        match &trusted {
            Some(cas) => cas.certificates.hash(&mut fingerprint),
            None => roots.as_ref().map(|it| &it.roots).hash(&mut fingerprint),
        }
        Ok(Self {
            roots: roots.map(Arc::new),
            trusted: trusted.map(Arc::new),
            uri: tls.server_uri().map(str::to_owned),
            fingerprint: fingerprint.finish(),
        })
    }

    /// Returns the verifier for one server, whose name replaces `{name}` in a URI.
    pub fn for_server(&self, server: &str) -> Self {
        Self {
            uri: self.uri.as_deref().map(|uri| Tls::insert_name(uri, server)),
            ..self.clone()
        }
    }

    fn warn_about_dates(&self) -> Vec<Warning> {
        let own = self
            .trusted
            .iter()
            .filter(|it| it.summaries.len() <= OWN_CAS_MAX);
        let effect = "lb trusts a CA of servers at any date, but OpenSSL and Go do not";
        own.flat_map(|it| warn_about_dates(&it.file, &it.summaries, effect))
            .collect()
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let unused = self.trusted.iter().flat_map(|it| it.warn_about_unused());
        unused.chain(self.warn_about_dates()).collect()
    }

    /// Returns a warning if a certificate in `ca_file` is not valid, or expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        Some(self.warn_about_dates().into_iter().next()?.what)
    }

    fn verify_name(
        &self,
        own: &CertificateDer<'_>,
        parsed: &ParsedCertificate<'_>,
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        let Some(uri) = &self.uri else {
            return verify_server_name(parsed, name);
        };
        let uris = Summary::of(own).ok_or(CertificateError::BadEncoding)?.uris;
        if uris.contains(uri) {
            return Ok(());
        }
        let found = uris
            .first()
            .map_or_else(|| "no URI".to_owned(), |it| printable(it));
        let why = format!("its certificate is for {found}, not for {uri}: correct `server_name`");
        Err(Refusal::error(HandshakeFailure::WrongName, why))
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
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        if self
            .trusted
            .as_ref()
            .is_some_and(|it| it.certificates.contains(end_entity))
        {
            let validity = Validity::of(end_entity).ok_or(CertificateError::BadEncoding)?;
            return validity
                .check(now)
                .map(|()| ServerCertVerified::assertion());
        }
        let verified = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
            let algorithms = crypto_provider().signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                algorithms,
            )?;
            self.verify_name(end_entity, &parsed, server_name)?;
            Ok(ServerCertVerified::assertion())
        });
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
        verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
