//! The field `X-Forwarded-For`.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue};
use lb_config::ForwardedFor;

pub(super) const NAME: &str = "x-forwarded-for";

/// Returns true if a server could read this name as `X-Forwarded-For`. Gateways such as CGI turn `-` into
/// `_`, and some do that with all punctuation.
pub(super) fn is_spelling(name: &str) -> bool {
    let matches = |(byte, wanted): (u8, u8)| match wanted {
        b'-' => !byte.is_ascii_alphanumeric(),
        _ => byte.eq_ignore_ascii_case(&wanted),
    };
    name.len() == NAME.len() && name.bytes().zip(NAME.bytes()).all(matches)
}

/// Returns one value with all addresses, because many servers only read the first field.
pub(super) fn join<'a>(earlier: impl IntoIterator<Item = &'a [u8]>, client: IpAddr) -> Vec<u8> {
    let mut value = Vec::new();
    for addresses in earlier {
        value.extend_from_slice(addresses);
        value.extend_from_slice(b", ");
    }
    value.extend_from_slice(client.to_string().as_bytes());
    value
}

/// Applies a rule to the headers of a stream.
pub(crate) fn apply(headers: &mut HeaderMap, rule: ForwardedFor, client: IpAddr) {
    match rule {
        ForwardedFor::Off => return,
        ForwardedFor::IfNone if headers.contains_key(NAME) => return,
        ForwardedFor::Append | ForwardedFor::IfNone => {}
        ForwardedFor::Replace => remove(headers),
    }
    let earlier = headers.get_all(NAME).into_iter().map(HeaderValue::as_bytes);
    if let Ok(value) = HeaderValue::try_from(join(earlier, client)) {
        headers.insert(NAME, value);
    }
}

/// Removes each spelling from the headers or the trailers of a stream.
pub(crate) fn remove(fields: &mut HeaderMap) {
    let names = fields.keys().filter(|name| is_spelling(name.as_str()));
    for name in Vec::from_iter(names.cloned()) {
        fields.remove(name);
    }
}
