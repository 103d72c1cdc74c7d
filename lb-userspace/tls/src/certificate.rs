//! The fields of a certificate that rustls does not report.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use lb_api::{CertificateStatus, printable};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate, X509Version};

use crate::signature::{Signed, quote_name};

/// What the rules need to know about a certificate.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    pub(crate) validity: Validity,
    /// The SubjectPublicKeyInfo, in DER.
    pub(crate) public_key: Vec<u8>,
    /// The name of the subject, in the form of [`Signed::issuer_text`].
    pub(crate) subject_text: String,
    pub(crate) serial: BigUint,
    pub(crate) signed: Signed,
    /// The URIs in `subjectAltName`.
    pub(crate) uris: Vec<String>,
    /// The CN of the subject, for messages.
    pub(crate) common_name: Option<String>,
    /// True if `subjectAltName` has a host name, an address or a URI.
    pub(crate) has_alternative_name: bool,
    pub(crate) is_version_1: bool,
    pub(crate) is_ca: bool,
    /// True if OpenSSL accepts the certificates that this one has signed, once it is trusted.
    pub(crate) can_issue: bool,
    pub(crate) is_self_signed: bool,
    /// False if `extendedKeyUsage` excludes servers.
    pub(crate) is_for_servers: bool,
    /// False if `extendedKeyUsage` excludes clients.
    pub(crate) is_for_clients: bool,
}

impl Summary {
    /// Returns `None` if the certificate cannot be parsed.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let ([], parsed) = X509Certificate::from_der(certificate).ok()? else {
            return None;
        };
        let common_name = parsed.subject().iter_common_name().next();
        let names = parsed.subject_alternative_name().ok().flatten();
        let mut names = names.iter().flat_map(|it| &it.value.general_names);
        let usage = parsed
            .extended_key_usage()
            .ok()
            .flatten()
            .map(|it| it.value);
        let uris = names.clone().filter_map(|name| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        });
        let (is_version_1, is_self_signed) = (
            parsed.version() == X509Version::V1,
            parsed.subject() == parsed.issuer(),
        );
        let key_usage = parsed.key_usage().ok().flatten();
        let may_sign = key_usage.map(|it| it.value.key_cert_sign());
        let (message, signature) = (
            parsed.tbs_certificate.as_ref(),
            &parsed.signature_value.data,
        );
        Some(Self {
            subject_text: quote_name(parsed.subject()),
            serial: parsed.serial.clone(),
            signed: Signed::new(parsed.issuer(), message, signature),
            uris: uris.collect(),
            can_issue: match parsed.basic_constraints() {
                Ok(None) => may_sign.unwrap_or(is_version_1 && is_self_signed),
                _ => parsed.is_ca() && may_sign != Some(false),
            },
            validity: Validity::of_parsed(&parsed)?,
            public_key: parsed.public_key().raw.to_vec(),
            common_name: common_name.map(|it| printable(&String::from_utf8_lossy(it.as_slice()))),
            has_alternative_name: names.any(|name| {
                matches!(
                    name,
                    GeneralName::DNSName(_) | GeneralName::IPAddress(_) | GeneralName::URI(_)
                )
            }),
            is_version_1,
            is_ca: parsed.is_ca(),
            is_self_signed,
            is_for_servers: usage.is_none_or(|it| it.any || it.server_auth),
            is_for_clients: usage.is_none_or(|it| it.any || it.client_auth),
        })
    }

    /// Returns true if both have the same name and key, and so are valid for the same certificates.
    pub(crate) fn is_same_ca(&self, other: &Self) -> bool {
        self.subject_text == other.subject_text && self.public_key == other.public_key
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
        Some(Self {
            not_before: to_system_time(validity.not_before)?,
            not_after: to_system_time(validity.not_after)?,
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

    pub(crate) fn contains(self, time: SystemTime) -> bool {
        (self.not_before..=self.not_after).contains(&time)
    }

    /// Returns "expired on …" or "is not valid before …", or `None` if the period contains `time`.
    pub(crate) fn describe_invalid(self, time: SystemTime) -> Option<String> {
        if time > self.not_after {
            return Some(format!("expired on {}", format_time(self.not_after)));
        }
        (time < self.not_before)
            .then(|| format!("is not valid before {}", format_time(self.not_before)))
    }

    /// Like [`Self::describe_invalid`] for the present, but also returns "expires on …" if that is soon.
    pub(crate) fn describe_problem(self) -> Option<String> {
        self.describe_invalid(SystemTime::now()).or_else(|| {
            self.expires_soon()
                .then(|| format!("expires on {}", format_time(self.not_after)))
        })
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

pub(crate) fn to_system_time(time: ASN1Time) -> Option<SystemTime> {
    // There are no certificates from before 1970.
    UNIX_EPOCH.checked_add(Duration::from_secs(
        time.timestamp().try_into().unwrap_or(0),
    ))
}

/// Returns a time for messages, for example `2026-12-01 08:30:00 UTC`.
pub fn format_time(time: SystemTime) -> String {
    DateTime::<Utc>::from(time)
        .format("%Y-%m-%d %H:%M:%S UTC")
        .to_string()
}
