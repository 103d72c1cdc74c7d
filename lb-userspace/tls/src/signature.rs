//! Verifies signatures with a bare public key, also if webpki cannot parse the certificate around it.

use lb_api::printable;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error};
use webpki::RawPublicKeyEntity;
use x509_parser::x509::X509Name;

use crate::certificate::Summary;
use crate::crypto_provider;

/// A certificate or a revocation list, as its issuer has signed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Signed {
    /// The name of the issuer, as text. The same name can have several encodings in DER.
    pub(crate) issuer_text: String,
    message: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    pub(crate) fn new(issuer: &X509Name<'_>, message: &[u8], signature: &[u8]) -> Self {
        Self {
            issuer_text: quote_name(issuer),
            message: message.to_vec(),
            signature: signature.to_vec(),
        }
    }

    /// Returns true if the key of `issuer` has made the signature.
    pub(crate) fn is_by(&self, issuer: &Summary) -> bool {
        let algorithms = crypto_provider().signature_verification_algorithms.all;
        verify(
            &issuer.public_key,
            algorithms,
            &self.message,
            &self.signature,
        )
    }
}

/// Returns a name for messages, such as `"O=example, CN=root"`.
pub(crate) fn quote_name(name: &X509Name<'_>) -> String {
    format!("\"{}\"", printable(&name.to_string()))
}

fn verify(
    key: &[u8],
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(&SubjectPublicKeyInfoDer::from(key)).is_ok_and(|key| {
        let mut algorithms = algorithms.iter();
        algorithms.any(|it| key.verify_signature(*it, message, signature).is_ok())
    })
}

/// Returns the key of a certificate that webpki cannot parse, such as one in the format X.509 v1.
fn find_bare_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    ParsedCertificate::try_from(certificate).err()?;
    Some(Summary::of(certificate)?.public_key)
}

/// Verifies that the peer of a handshake in TLS 1.2 has the key of `certificate`.
pub(crate) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = crypto_provider().signature_verification_algorithms;
    let Some(key) = find_bare_key(certificate) else {
        return verify_tls12_signature(message, certificate, signed, &algorithms);
    };
    // rustls only has a function for bare keys in TLS 1.3.
    let mut schemes = algorithms.mapping.iter();
    match schemes.find(|(scheme, _)| *scheme == signed.scheme) {
        Some((_, algorithms)) if verify(&key, algorithms, message, signed.signature()) => {
            Ok(HandshakeSignatureValid::assertion())
        }
        _ => Err(CertificateError::BadSignature.into()),
    }
}

/// Verifies that the peer of a handshake in TLS 1.3 has the key of `certificate`.
pub(crate) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = crypto_provider().signature_verification_algorithms;
    match find_bare_key(certificate) {
        Some(key) => verify_tls13_signature_with_raw_key(message, &key.into(), signed, &algorithms),
        None => verify_tls13_signature(message, certificate, signed, &algorithms),
    }
}
