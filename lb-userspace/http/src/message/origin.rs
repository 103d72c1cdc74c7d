//! The fields that tell a server who has sent a request, and how.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{HeaderMap, HeaderValue};
use lb_config::ForwardedFor;

pub(super) const FORWARDED_FOR: &str = "x-forwarded-for";
const FORWARDED_PROTO: &str = "x-forwarded-proto";
const CLIENT_CERT: &str = "client-cert";
const CLIENT_CERT_CHAIN: &str = "client-cert-chain";

static HTTPS: HeaderValue = HeaderValue::from_static("https");

/// The client of a request, and what its service tells the servers about it.
#[derive(Clone, Debug)]
pub struct Origin {
    pub(crate) address: IpAddr,
    pub(crate) rule: ForwardedFor,
    /// True if the client speaks TLS.
    pub(crate) is_encrypted: bool,
    /// True if servers may believe `Client-Cert`, because the service has TLS at either end.
    pub(crate) guards_certificate: bool,
    /// The value of that field.
    pub(crate) certificate: Option<HeaderValue>,
}

/// The fields that a client must not send, neither as headers nor as trailers, which some servers add to them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserved {
    pub(super) forwarded_for: bool,
    pub(super) forwarded_proto: bool,
    pub(super) certificate: bool,
}

impl Origin {
    /// Returns a client of a service without TLS.
    pub const fn plain(address: IpAddr, rule: ForwardedFor) -> Self {
        Self {
            address,
            rule,
            is_encrypted: false,
            guards_certificate: false,
            certificate: None,
        }
    }

    pub(crate) fn reserved(&self) -> Reserved {
        Reserved {
            forwarded_for: self.rule == ForwardedFor::Replace,
            forwarded_proto: self.is_encrypted && self.rule != ForwardedFor::Off,
            certificate: self.guards_certificate,
        }
    }

    /// Returns the fields that describe the client's TLS.
    pub(super) fn tls_fields(&self) -> impl Iterator<Item = (&'static str, &HeaderValue)> {
        let proto = self.reserved().forwarded_proto.then_some(&HTTPS);
        let fields = [
            (FORWARDED_PROTO, proto),
            (CLIENT_CERT, self.certificate.as_ref()),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
    }

    /// Returns one value with all addresses, because many servers only read the first field.
    pub(super) fn join_addresses<'a>(
        &self,
        earlier: impl IntoIterator<Item = &'a [u8]>,
    ) -> Vec<u8> {
        let mut value = Vec::new();
        for addresses in earlier {
            value.extend_from_slice(addresses);
            value.extend_from_slice(b", ");
        }
        value.extend_from_slice(self.address.to_string().as_bytes());
        value
    }

    /// Changes the headers of a stream.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        self.reserved().remove(headers);
        for (name, value) in self.tls_fields() {
            headers.insert(name, value.clone());
        }
        match self.rule {
            ForwardedFor::Off => return,
            ForwardedFor::IfNone if headers.contains_key(FORWARDED_FOR) => return,
            ForwardedFor::Append | ForwardedFor::IfNone | ForwardedFor::Replace => {}
        }
        let earlier = headers
            .get_all(FORWARDED_FOR)
            .into_iter()
            .map(HeaderValue::as_bytes);
        if let Ok(value) = HeaderValue::try_from(self.join_addresses(earlier)) {
            headers.insert(FORWARDED_FOR, value);
        }
    }
}

impl Reserved {
    pub(super) fn has(self, name: &str) -> bool {
        self.forwarded_for && is_spelling(name, FORWARDED_FOR)
            || self.forwarded_proto && is_spelling(name, FORWARDED_PROTO)
            || self.certificate
                && (is_spelling(name, CLIENT_CERT) || is_spelling(name, CLIENT_CERT_CHAIN))
    }

    /// Removes them from the headers or the trailers of a stream.
    pub(crate) fn remove(self, fields: &mut HeaderMap) {
        let names = fields.keys().filter(|name| self.has(name.as_str()));
        for name in Vec::from_iter(names.cloned()) {
            fields.remove(name);
        }
    }
}

/// Returns the value of `Client-Cert` for a certificate in DER (RFC 9440).
pub(crate) fn encode_certificate(certificate: &[u8]) -> Option<HeaderValue> {
    HeaderValue::try_from(format!(":{}:", BASE64_STANDARD.encode(certificate))).ok()
}

/// Returns true if a server could read `name` as `wanted`. Gateways such as CGI turn `-` into `_`, and some
/// do that with all punctuation.
fn is_spelling(name: &str, wanted: &str) -> bool {
    let matches = |(byte, wanted): (u8, u8)| match wanted {
        b'-' => !byte.is_ascii_alphanumeric(),
        _ => byte.eq_ignore_ascii_case(&wanted),
    };
    name.len() == wanted.len() && name.bytes().zip(wanted.bytes()).all(matches)
}
