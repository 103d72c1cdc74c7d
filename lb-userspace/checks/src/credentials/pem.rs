//! Reads certificates and keys, with an error message for each possible problem of a file.

use std::time::SystemTime;

use lb_config::{FileReference, Tls};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys};

use super::text_file::{FileError, read_file};
use super::verify::{Validity, format_date};

/// Reads the certificates in a file. There is at least one.
pub fn read_certificates(file: &FileReference) -> Result<Vec<CertificateDer<'static>>, FileError> {
    parse_certificates(file, &read_file(file)?)
}

fn parse_certificates(
    file: &FileReference,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let found =
        found.map_err(|error| FileError::in_file(file, &format!("is not valid PEM: {error}")))?;
    match found.is_empty() {
        true => Err(FileError::in_file(
            file,
            "contains no certificate; in PEM format, it starts with -----BEGIN CERTIFICATE-----",
        )),
        false => Ok(found),
    }
}

/// Reads the client's certificate and its private key. Returns `None` if none is configured.
pub fn client_certificate(
    tls: &Tls,
    provider: &CryptoProvider,
) -> Result<Option<CertifiedKey>, FileError> {
    let file = tls.certificate.as_ref();
    file.map(|file| read_key_pair(file, tls.key.as_ref(), provider))
        .transpose()
}

/// Reads a certificate and its private key. If `key` is `None`, both are in the same file.
pub fn read_key_pair(
    file: &FileReference,
    key: Option<&FileReference>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, FileError> {
    let bytes = read_file(file)?;
    let chain = parse_certificates(file, &bytes)?;
    let (key_file, key_bytes) = match key {
        Some(key_file) => (key_file, read_file(key_file)?),
        None => (file, bytes),
    };
    let private_key = PrivateKeyDer::from_pem_slice(&key_bytes);
    let private_key = private_key.map_err(|_| {
        let is_encrypted = key_bytes
            .windows(ENCRYPTED.len())
            .any(|window| window == ENCRYPTED);
        let why = match (is_encrypted, key) {
            (true, _) => {
                "has an encrypted private key; remove its password with `openssl pkey -in FILE \
                 -out NEW`"
            }
            (false, Some(_)) => "contains no private key in PEM format",
            (false, None) => "contains no private key; set key = \"FILE\"",
        };
        FileError::in_file(key_file, why)
    })?;
    let pair = CertifiedKey::from_der(chain, private_key, provider);
    pair.map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            let certificate = file.path.display();
            FileError::in_file(
                key_file,
                &format!("is not the private key of the certificate in {certificate}"),
            )
        }
        error => FileError::in_file(key_file, &format!("cannot be used: {error}")),
    })
}

/// Returns a warning if the client's certificate expires soon.
pub fn expiry_warning(tls: &Tls, client_certificate: Option<&CertifiedKey>) -> Option<String> {
    let validity = Validity::of(client_certificate?.cert.first()?)?;
    let file = tls.certificate.as_ref()?.path.display();
    let expiry_date = format_date(validity.not_after);
    (validity.expires_soon()).then(|| format!("the certificate in {file} expires on {expiry_date}"))
}

const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// Returns an error if the client's certificate has expired. Servers would reject it.
pub fn check_expired(tls: &Tls, client_certificate: Option<CertifiedKey>) -> Result<(), FileError> {
    let validity = client_certificate
        .and_then(|client_certificate| Validity::of(client_certificate.cert.first()?));
    if let (Some(file), Some(validity)) = (&tls.certificate, validity)
        && validity.not_after < SystemTime::now()
    {
        let expiry_date = format_date(validity.not_after);
        let why = format!("has a certificate that expired on {expiry_date}; renew it");
        return Err(FileError::in_file(file, &why));
    }
    Ok(())
}
