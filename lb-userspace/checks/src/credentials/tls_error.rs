//! Explains TLS errors to operators, with the setting that fixes them.

use std::io;
use std::time::UNIX_EPOCH;

use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

use super::verify::format_date;

/// Maximum number of names in a certificate that are listed.
const MAX_NAMES: usize = 3;

/// Returns the explanation of a TLS error, or `None` if `error` is not a TLS error.
pub fn explain_tls_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    Some(match error {
        Error::InvalidCertificate(error) => explain_certificate_error(error),
        Error::AlertReceived(alert) => explain_alert(*alert),
        Error::InvalidMessage(_) => "the server does not use TLS".to_owned(),
        Error::General(why) => why.clone(),
        error => format!("TLS: {error}"),
    })
}

fn explain_certificate_error(error: &CertificateError) -> String {
    let date =
        |time: &UnixTime| format_date(UNIX_EPOCH + std::time::Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("its certificate expired on {}", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "its certificate is not valid before {}; check the clocks of both hosts",
            date(not_before)
        ),
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => format!(
            "its certificate is for {}, not for {}: set `server_name` in tls",
            list_names(presented),
            expected.to_str()
        ),
        // The signature is wrong if another CA has the same name, as those that MySQL generates do.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the issuer of its certificate is not trusted: set `ca_file` in tls to the CA's \
             certificate, or to the server's own if it is self-signed"
                .to_owned()
        }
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
        _ if presented.is_empty() => "no host (it has no subjectAltName)".to_owned(),
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

/// Returns true if an explanation says that the server demands another certificate from `lb`.
pub(crate) fn is_about_client_certificate(explanation: &str) -> bool {
    explanation.contains("client certificate") && !explanation.contains("HandshakeFailure")
}

/// Explains the alert with which the server closed the connection.
fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            "it requires a client certificate: set `certificate` and `key` in tls".to_owned()
        }
        AlertDescription::HandshakeFailure | AlertDescription::BadCertificate => format!(
            "it rejected the handshake ({alert:?}): it may require a client certificate, or \
             another one than `certificate` in tls"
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
            "it has no certificate for this name: check `server_name` in tls".to_owned()
        }
        AlertDescription::NoApplicationProtocol => {
            "it does not speak the protocol of the check: only `type = \"grpc\"` uses HTTP/2"
                .to_owned()
        }
        alert => format!("it rejected the handshake: {alert:?}"),
    }
}
