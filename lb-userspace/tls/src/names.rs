//! The hosts for which a certificate is valid.

use std::net::IpAddr;

use lb_api::printable;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Returns the host names and addresses in `subjectAltName`, for messages. Returns `None` if the
/// certificate cannot be parsed.
pub fn alternative_names(certificate: &CertificateDer<'_>) -> Option<Vec<String>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let extension = parsed.subject_alternative_name().ok()?;
    let names = extension.iter().flat_map(|it| &it.value.general_names);
    let names = names.filter_map(|name| match *name {
        GeneralName::DNSName(name) => Some(printable(name)),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    });
    Some(names.collect())
}
