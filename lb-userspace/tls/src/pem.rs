//! Reads certificates and keys, with an error message for each possible problem of a file.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lb_config::{FileReference, Tls};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};

use crate::certificate::Summary;
use crate::{FileError, crypto_provider, format_date, read_file};

/// A new certificate may begin this much in the future, because the clock of its CA can be ahead.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);

/// Reads the certificates in a file. There is at least one.
///
/// # Errors
/// The file cannot be used.
pub fn read_certificates(file: &FileReference) -> Result<Vec<CertificateDer<'static>>, FileError> {
    parse_certificates(file, &read_file(file)?)
}

fn parse_certificates(
    file: &FileReference,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let why = match found {
        Ok(found) if !found.is_empty() => return Ok(found),
        _ if is_der(bytes) => {
            "is binary, but lb reads PEM; convert DER with `openssl x509 -inform der -in FILE -out \
             NEW`, or PKCS#12 with `openssl pkcs12 -nodes -in FILE -out NEW`"
        }
        Ok(_) => {
            "contains no certificate; in PEM format, it starts with -----BEGIN CERTIFICATE-----"
        }
        // The text of the error can quote a line of a private key.
        Err(_) => "is not valid PEM: a section is incomplete or damaged; copy the file again",
    };
    Err(FileError::in_file(file, why))
}

/// Returns true if `bytes` begin with a SEQUENCE of ASN.1, and are no text.
fn is_der(bytes: &[u8]) -> bool {
    bytes.first() == Some(&0x30) && str::from_utf8(bytes).is_err()
}

/// `is_separate` is false if `file` also has the certificate.
fn parse_key(
    file: &FileReference,
    bytes: &[u8],
    is_separate: bool,
) -> Result<Arc<dyn SigningKey>, FileError> {
    let key = PrivateKeyDer::from_pem_slice(bytes).map_err(|_| {
        let why = if is_encrypted(bytes) {
            ENCRYPTED_KEY
        } else if is_der(bytes) {
            "is binary, but lb reads PEM; convert DER with `openssl pkey -inform der -in FILE -out NEW`"
        } else if is_separate {
            "contains no private key in PEM format; set key to the file with -----BEGIN PRIVATE KEY-----"
        } else {
            "contains no private key; set key = \"FILE\""
        };
        FileError::in_file(file, why)
    })?;
    let key = crypto_provider().key_provider.load_private_key(key);
    key.map_err(|_| {
        let why = "has a private key that lb cannot use; create one with RSA of 2048 to 8192 bits, \
                   ECDSA on P-256, P-384 or P-521, or Ed25519";
        FileError::in_file(file, why)
    })
}

const ENCRYPTED_KEY: &str =
    "has an encrypted private key; remove its password with `openssl pkey -in FILE -out NEW`";

/// Returns true for an encrypted key in PKCS#8, or in the older format of OpenSSL.
fn is_encrypted(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED")
}

/// A certificate with its intermediate certificates and its private key.
#[derive(Debug)]
pub struct KeyPair {
    certified: Arc<CertifiedKey>,
    pub(crate) summary: Summary,
    /// The file of the certificate.
    pub(crate) file: FileReference,
}

impl KeyPair {
    /// Reads a certificate and its private key. If `key` is `None`, both are in the same file.
    ///
    /// # Errors
    /// A file cannot be used, or the key is not that of the first certificate.
    pub fn read(file: &FileReference, key: Option<&FileReference>) -> Result<Self, FileError> {
        let bytes = read_file(file)?;
        // The headers of the older format are no valid PEM.
        let chain =
            parse_certificates(file, &bytes).map_err(|error| match is_encrypted(&bytes) {
                true => FileError::in_file(file, ENCRYPTED_KEY),
                false => error,
            })?;
        let private_key = match key {
            Some(key) => parse_key(key, &read_file(key)?, true)?,
            None => parse_key(file, &bytes, false)?,
        };
        let summaries: Option<Vec<_>> = chain.iter().map(Summary::of).collect();
        let damaged = || FileError::in_file(file, "has a damaged certificate; copy the file again");
        let mut summaries = summaries.ok_or_else(damaged)?;
        // `CertifiedKey::keys_match` cannot parse X.509 v1, which servers accept from their clients.
        let public_key = private_key.public_key();
        let fits = |it: &Summary| {
            public_key
                .as_ref()
                .is_none_or(|key| key[..] == it.public_key)
        };
        match summaries.iter().position(fits) {
            Some(0) => Ok(Self {
                certified: Arc::new(CertifiedKey::new(chain, private_key)),
                summary: summaries.swap_remove(0),
                file: file.clone(),
            }),
            Some(index) => {
                let why = format!(
                    "has its certificates in the wrong order: the key belongs to number {}; put that \
                     one first, and its issuers after it",
                    index + 1
                );
                Err(FileError::in_file(file, &why))
            }
            None => {
                let why = format!(
                    "is not the private key of the certificate in {}; use the key for which it was issued",
                    file.path.display()
                );
                Err(match key {
                    Some(key) => FileError::in_file(key, &why),
                    None => FileError::in_file(
                        file,
                        "has a private key that does not belong to its certificate; use the key for \
                         which it was issued",
                    ),
                })
            }
        }
    }

    /// Reads the certificate of a client. Returns `None` if `tls` names none.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub fn of_client(tls: &Tls) -> Result<Option<Self>, FileError> {
        let file = tls.certificate.as_ref();
        file.map(|file| Self::read(file, tls.key.as_ref()))
            .transpose()
    }

    /// Returns the pair for rustls.
    pub fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }

    /// Returns true if both have the same certificates, and so the same key.
    pub fn is_same(&self, other: &Self) -> bool {
        self.certified.cert == other.certified.cert
    }

    /// Returns a warning if the certificate expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        let validity = Some(self.summary.validity).filter(|it| it.expires_soon())?;
        let (file, date) = (self.file.path.display(), format_date(validity.not_after));
        Some(format!("the certificate in {file} expires on {date}"))
    }

    /// Tests whether the certificate is valid now.
    ///
    /// # Errors
    /// It has expired, or is not valid yet.
    pub fn check_dates(&self) -> Result<(), FileError> {
        let (validity, now) = (self.summary.validity, SystemTime::now());
        let why = if validity.not_after < now {
            let date = format_date(validity.not_after);
            format!("has a certificate that expired on {date}; renew it")
        } else if validity.not_before > now + CLOCK_TOLERANCE {
            let date = format_date(validity.not_before);
            format!(
                "has a certificate that is not valid before {date}; check the clock of this host"
            )
        } else {
            return Ok(());
        };
        Err(FileError::in_file(&self.file, &why))
    }
}
