//! Reads certificates and keys, with an error message for each possible problem of a file.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lb_config::{FileReference, Tls};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};

use crate::certificate::Summary;
use crate::chain::select_path;
use crate::sections::Sections;
use crate::{FileError, Validity, Warning, crypto_provider, format_time};

/// At the start, a certificate may begin this much in the future, because the clock of its CA can be ahead.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);

/// Reads the certificates in a file. There is at least one.
///
/// # Errors
/// The file cannot be used.
pub fn read_certificates(file: &FileReference) -> Result<Vec<CertificateDer<'static>>, FileError> {
    Ok(Sections::read(file)?.certificates)
}

/// `is_separate` is false if `file` also has the certificate.
fn parse_key(
    file: &FileReference,
    section: Option<String>,
    is_separate: bool,
) -> Result<Arc<dyn SigningKey>, FileError> {
    let section = section.unwrap_or_default();
    let key = PrivateKeyDer::from_pem_slice(section.as_bytes()).map_err(|_| {
        // PKCS#8 has this word in its label, and the older format of OpenSSL in a header.
        let why = if section.contains("ENCRYPTED") {
            "has an encrypted private key; remove its password with `openssl pkey -in FILE -out NEW`"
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

/// A certificate with its intermediate certificates and its private key.
#[derive(Debug)]
pub struct KeyPair {
    certified: Arc<CertifiedKey>,
    pub(crate) summary: Summary,
    /// The issuers in the file that peers need. Of two alternatives, this has the longer-lived one.
    issuers: Vec<Summary>,
    /// About the parts of the files that have no effect.
    pub(crate) warnings: Vec<Warning>,
    /// The file of the certificate.
    pub(crate) file: FileReference,
}

impl KeyPair {
    /// Reads a certificate and its private key. If `key` is `None`, both are in the same file.
    ///
    /// # Errors
    /// A file cannot be used, or the key is not that of the first certificate.
    pub fn read(file: &FileReference, key: Option<&FileReference>) -> Result<Self, FileError> {
        let (sections, own_key) = Sections::read_with_key(file)?;
        let mut warnings = sections.warn_about_unused();
        let private_key = match key {
            Some(key) => {
                let (others, section) =
                    Sections::read_any(key, "`openssl pkey -inform der -in FILE -out NEW`")?;
                warnings.extend(others.warn_about_unused());
                warnings
                    .extend(others.warn_about_certificates(&sections.certificates, "certificate"));
                parse_key(key, section, true)?
            }
            None => parse_key(file, own_key, false)?,
        };
        let (chain, mut summaries) = (sections.certificates, sections.summaries);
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
                issuers: select_path(&summaries)
                    .into_iter()
                    .skip(1)
                    .cloned()
                    .collect(),
                summary: summaries.swap_remove(0),
                warnings,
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

    /// Returns the certificate of the chain that expires first, and its name for messages.
    pub(crate) fn first_to_expire(&self) -> (Validity, String) {
        let issuer = self.issuers.iter().min_by_key(|it| it.validity.not_after);
        match issuer.filter(|it| it.validity.not_after < self.summary.validity.not_after) {
            Some(issuer) => (
                issuer.validity,
                format!("CA certificate {}", issuer.subject_text),
            ),
            None => (self.summary.validity, "certificate".to_owned()),
        }
    }

    /// Returns a warning if the certificate or one of its issuers expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        let (validity, name) = self.first_to_expire();
        let state = validity
            .describe_problem()
            .filter(|_| validity.expires_soon())?;
        Some(format!(
            "the {name} in {} {state}",
            self.file.path.display()
        ))
    }

    /// Tests whether this pair may replace `old` in a renewal.
    ///
    /// # Errors
    /// It has expired, or peers would reject its dates while they accept those of `old`.
    pub fn check_renewal(&self, old: &Self) -> Result<(), FileError> {
        self.check_dates()?;
        match (self.describe_invalid(), old.describe_invalid()) {
            (Some(why), None) => Err(FileError::in_file(&self.file, &why)),
            _ => Ok(()),
        }
    }

    fn describe_invalid(&self) -> Option<String> {
        let now = SystemTime::now();
        [&self.summary]
            .into_iter()
            .chain(&self.issuers)
            .find_map(|it| {
                let (name, state) = (&it.subject_text, it.validity.describe_invalid(now)?);
                let fix = match it.validity.not_after < now {
                    true => "renew it",
                    false => "lb uses it from then on",
                };
                Some(format!("has the certificate {name}, which {state}; {fix}"))
            })
    }

    /// Tests whether the certificate is valid now.
    ///
    /// # Errors
    /// It has expired, or is not valid yet.
    pub fn check_dates(&self) -> Result<(), FileError> {
        let (validity, now) = (self.summary.validity, SystemTime::now());
        let why = if validity.not_after < now {
            let date = format_time(validity.not_after);
            format!("has a certificate that expired on {date}; renew it")
        } else if validity.not_before > now + CLOCK_TOLERANCE {
            let date = format_time(validity.not_before);
            format!(
                "has a certificate that is not valid before {date}; check the clock of this host"
            )
        } else {
            return Ok(());
        };
        Err(FileError::in_file(&self.file, &why))
    }
}
