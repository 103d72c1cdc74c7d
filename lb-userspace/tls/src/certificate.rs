//! The fields of a certificate that rustls does not report.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use lb_api::{CertificateStatus, printable};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Version};

/// What the rules need to know about a certificate.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    pub(crate) validity: Validity,
    /// The SubjectPublicKeyInfo, in DER.
    pub(crate) public_key: Vec<u8>,
    /// The CN of the subject, for messages.
    pub(crate) common_name: Option<String>,
    /// True if `subjectAltName` has a host name, an address or a URI.
    pub(crate) has_alternative_name: bool,
    pub(crate) is_version_1: bool,
    pub(crate) is_ca: bool,
    pub(crate) is_self_signed: bool,
    /// False if `extendedKeyUsage` excludes servers.
    pub(crate) is_for_servers: bool,
    /// False if `extendedKeyUsage` excludes clients.
    pub(crate) is_for_clients: bool,
}

impl Summary {
    /// Returns `None` if the certificate cannot be parsed.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let common_name = parsed.subject().iter_common_name().next();
        let names = parsed.subject_alternative_name().ok().flatten();
        let mut names = names.iter().flat_map(|it| &it.value.general_names);
        let usage = parsed
            .extended_key_usage()
            .ok()
            .flatten()
            .map(|it| it.value);
        Some(Self {
            validity: Validity::of_parsed(&parsed)?,
            public_key: parsed.public_key().raw.to_vec(),
            common_name: common_name.map(|it| printable(&String::from_utf8_lossy(it.as_slice()))),
            has_alternative_name: names.any(|name| {
                matches!(
                    name,
                    GeneralName::DNSName(_) | GeneralName::IPAddress(_) | GeneralName::URI(_)
                )
            }),
            is_version_1: parsed.version() == X509Version::V1,
            is_ca: parsed.is_ca(),
            is_self_signed: parsed.subject() == parsed.issuer(),
            is_for_servers: usage.is_none_or(|it| it.any || it.server_auth),
            is_for_clients: usage.is_none_or(|it| it.any || it.client_auth),
        })
    }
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
        Self::of_parsed(&X509Certificate::from_der(certificate).ok()?.1)
    }

    fn of_parsed(parsed: &X509Certificate<'_>) -> Option<Self> {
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

    /// Returns the end of the period for the API.
    pub fn to_status(self) -> CertificateStatus {
        let end = self.not_after.duration_since(UNIX_EPOCH);
        CertificateStatus {
            expires_unix_ms: end.unwrap_or_default().as_secs().saturating_mul(1000),
            expires_soon: self.expires_soon(),
        }
    }

    pub(crate) fn check(self, now: UnixTime) -> Result<(), Error> {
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
