//! Explains TLS errors to operators, with the setting that fixes them.

use std::io;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use lb_api::HandshakeFailure;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, OtherError};

use crate::format_time;

/// Maximum number of names in a certificate that are listed.
const MAX_NAMES: usize = 3;

/// A fault of a certificate for which rustls has no error, with its explanation.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Refusal {
    cause: HandshakeFailure,
    why: String,
}

impl Refusal {
    pub(crate) fn error(cause: HandshakeFailure, why: String) -> Error {
        CertificateError::Other(OtherError(Arc::new(Self { cause, why }))).into()
    }

    fn of(error: &Error) -> Option<&Self> {
        match error {
            Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
            _ => None,
        }
    }
}

/// Returns the error of rustls for one of webpki. The conversion in rustls is private.
pub(crate) fn convert_error(error: webpki::Error) -> Error {
    use webpki::Error as Pki;
    Error::InvalidCertificate(match error {
        Pki::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Pki::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Pki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Pki::UnsupportedSignatureAlgorithmContext(it) => {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: it.signature_algorithm_id,
                supported_algorithms: it.supported_algorithms,
            }
        }
        error => CertificateError::Other(OtherError(Arc::new(error))),
    })
}

/// Returns the explanation of a check's TLS error, or `None` if `error` is not a TLS error.
pub fn explain_tls_error(error: &io::Error) -> Option<String> {
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "it does not speak the protocol of the check: only `type = \"grpc\"` uses HTTP/2"
                .to_owned()
        }
        error => explain_server_error(error, "tls"),
    })
}

/// Explains why the handshake with a server has failed. `table` is the key with the settings.
pub(crate) fn explain_server_error(error: &Error, table: &str) -> String {
    if let Some(refusal) = Refusal::of(error) {
        return refusal.why.clone();
    }
    match error {
        Error::InvalidCertificate(error) => explain_certificate_error(error, "ca_file", table),
        Error::AlertReceived(alert) => explain_alert(*alert, table),
        Error::InvalidMessage(_) => "the server does not use TLS".to_owned(),
        Error::General(why) => why.clone(),
        error => format!("TLS: {error}"),
    }
}

/// Explains why the handshake with a client has failed.
pub(crate) fn explain_client_error(error: &Error) -> String {
    if let Some(refusal) = Refusal::of(error) {
        return refusal.why.clone();
    }
    match (classify(error), error) {
        (HandshakeFailure::NoCertificate, _) => {
            "it has sent no certificate, but `client_ca_file` in tls requires one".to_owned()
        }
        (HandshakeFailure::Untrusted, _) => {
            "the issuer of its certificate is not in `client_ca_file` of tls: add it, or the client's own \
             certificate if that is self-signed".to_owned()
        }
        (_, Error::InvalidCertificate(error)) => explain_certificate_error(error, "client_ca_file", "tls"),
        (HandshakeFailure::Rejected, Error::AlertReceived(alert)) => format!(
            "it rejected the certificate of lb ({alert:?}): it must trust the CA, and use a name \
             from the subjectAltName; `certificate` in tls needs the intermediate certificates, too"
        ),
        (_, Error::NoApplicationProtocol) => {
            "it offers no version of HTTP that `alpn` in tls lists".to_owned()
        }
        (_, Error::PeerIncompatible(why)) => format!(
            "it has no version or algorithm in common with lb ({why:?}): it needs TLS 1.2 or 1.3, \
             X25519 or P-256, and support for the type of the certificate's key"
        ),
        (_, error) => format!("TLS: {error}"),
    }
}

/// Returns the cause under which an error is counted.
pub(crate) fn classify(error: &Error) -> HandshakeFailure {
    use AlertDescription as Alert;
    use CertificateError as Certificate;
    if let Some(refusal) = Refusal::of(error) {
        return refusal.cause;
    }
    match error {
        Error::NoCertificatesPresented
        | Error::AlertReceived(Alert::CertificateRequired | Alert::NoCertificate) => {
            HandshakeFailure::NoCertificate
        }
        Error::InvalidCertificate(error) => match error {
            Certificate::UnknownIssuer | Certificate::BadSignature => HandshakeFailure::Untrusted,
            Certificate::Expired
            | Certificate::ExpiredContext { .. }
            | Certificate::NotValidYet
            | Certificate::NotValidYetContext { .. } => HandshakeFailure::Expired,
            Certificate::NotValidForName | Certificate::NotValidForNameContext { .. } => {
                HandshakeFailure::WrongName
            }
            _ => HandshakeFailure::InvalidCertificate,
        },
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::AccessDenied,
        ) => HandshakeFailure::Rejected,
        Error::PeerIncompatible(_)
        | Error::NoApplicationProtocol
        | Error::AlertReceived(
            Alert::HandshakeFailure
            | Alert::ProtocolVersion
            | Alert::InsufficientSecurity
            | Alert::NoApplicationProtocol,
        ) => HandshakeFailure::Incompatible,
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => HandshakeFailure::PlainText,
        _ => HandshakeFailure::Other,
    }
}

/// `ca_key` is the key in `table` with the trusted certificates.
fn explain_certificate_error(error: &CertificateError, ca_key: &str, table: &str) -> String {
    let date =
        |time: &UnixTime| format_time(UNIX_EPOCH + std::time::Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("its certificate expired on {}", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "its certificate is not valid before {}; check the clocks of both hosts",
            date(not_before)
        ),
        CertificateError::NotValidForNameContext { expected, presented } if presented.is_empty() => format!(
            "its certificate has no subjectAltName, and a name in the CN does not count: issue it \
             again with the subjectAltName {}, or put the certificate itself into `ca_file` in {table}",
            expected.to_str()
        ),
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => format!(
            "its certificate is for {}, not for {}: set `server_name` in {table}",
            list_names(presented),
            expected.to_str()
        ),
        // The signature is wrong if another CA has the same name, as those that MySQL generates do.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("the issuer of its certificate is not trusted: set `ca_file` in {table} to the CA's \
             certificate, or to the server's own if it is self-signed")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its certificate is for another purpose: issue it again with clientAuth in extendedKeyUsage \
             for a client, or serverAuth for a server"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "its certificate is signed with an algorithm that lb lacks, such as SHA-1 or DSA: issue it \
             again with SHA-256, from a CA with RSA, ECDSA or Ed25519"
                .to_owned()
        }
        // rustls has no variants for these errors of webpki.
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::UnsupportedCertVersion) => format!(
                "its certificate has the obsolete format X.509 v1: issue it again with a subjectAltName, \
                 which makes it v3, or put the certificate itself into `{ca_key}` in {table}"
            ),
            Some(webpki::Error::CaUsedAsEndEntity) => format!(
                "its certificate is that of a CA (CA:TRUE): issue it again with \
                 basicConstraints=CA:FALSE, or put the certificate itself into `{ca_key}` in {table}"
            ),
            Some(webpki::Error::EndEntityUsedAsCa) => {
                "an issuer of its certificate is no CA: issue that certificate again with \
                 basicConstraints=CA:TRUE"
                    .to_owned()
            }
            _ => format!("its certificate is not valid: {error}"),
        },
        error => format!("its certificate is not valid: {error}"),
    }
}

/// Returns `db1, 10.0.0.11` for `DnsName("db1")` and `IpAddress(10.0.0.11)`.
fn list_names(presented: &[String]) -> String {
    let plain_name = |name: &String| {
        let inner = name
            .split_once('(')
            .and_then(|(_, rest)| rest.strip_suffix(')'));
        lb_api::printable(inner.unwrap_or(name).trim_matches('"'))
    };
    let listed: Vec<String> = presented.iter().take(MAX_NAMES).map(plain_name).collect();
    match presented.len().saturating_sub(MAX_NAMES) {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

/// Returns true if an explanation says that the server demands another certificate from `lb`.
pub fn is_about_client_certificate(explanation: &str) -> bool {
    explanation.contains("client certificate") && !explanation.contains("HandshakeFailure")
}

/// Explains the alert with which the server closed the connection.
fn explain_alert(alert: AlertDescription, table: &str) -> String {
    match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            format!("it requires a client certificate: set `certificate` and `key` in {table}")
        }
        AlertDescription::HandshakeFailure | AlertDescription::BadCertificate => format!(
            "it rejected the handshake ({alert:?}): it may require a client certificate, or \
             another one than `certificate` in {table}"
        ),
        AlertDescription::UnknownCA
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateExpired
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => {
            format!("it rejected the client certificate: {alert:?}")
        }
        AlertDescription::UnrecognisedName => {
            format!("it has no certificate for this name: check `server_name` in {table}")
        }
        AlertDescription::NoApplicationProtocol => {
            "it does not speak the client's version of HTTP, and lb does not translate between versions".to_owned()
        }
        alert => format!("it rejected the handshake: {alert:?}"),
    }
}
