//! Changes the headers that only concern one connection (RFC 9110, 7.6.1).

use std::net::IpAddr;

use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, PROXY_AUTHORIZATION, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use lb_config::ForwardedFor;

use crate::answer::OwnError;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// What the head of a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wishes {
    pub(crate) is_upgrade: bool,
    pub(crate) expects_continue: bool,
    /// True for NTLM and Negotiate, which authenticate the connection and not the request.
    pub(crate) logs_in: bool,
}

/// Prepares the head of a client's request for a server.
pub(crate) fn prepare_request(
    head: &mut Parts,
    forwarded_for: ForwardedFor,
    client: IpAddr,
) -> Result<Wishes, OwnError> {
    let (mut wishes, mut hosts, mut has_hop_header) = (Wishes::default(), 0, false);
    let is_current = head.version == Version::HTTP_11;
    for (name, value) in &head.headers {
        if name == HOST {
            hosts += 1;
        } else if name == EXPECT {
            wishes.expects_continue =
                is_current && value.as_bytes().eq_ignore_ascii_case(b"100-continue");
        } else if name == AUTHORIZATION || name == PROXY_AUTHORIZATION {
            let starts_with = |scheme: &[u8]| {
                value
                    .as_bytes()
                    .get(..scheme.len())
                    .is_some_and(|it| it.eq_ignore_ascii_case(scheme))
            };
            wishes.logs_in |= starts_with(b"NTLM") || starts_with(b"Negotiate");
        } else {
            has_hop_header |= is_hop_header(name);
        }
    }
    match (&head.method, hosts) {
        (&Method::CONNECT, _) => return Err(OwnError::CONNECT),
        (_, 2..) => return Err(OwnError::BAD_REQUEST),
        // HTTP/1.1 keeps the server's connection open, but needs this header.
        (_, 1) => head.version = Version::HTTP_11,
        _ => {}
    }
    if has_hop_header {
        let upgrade = requested_upgrade(&head.headers).filter(|_| is_current);
        remove_hop_headers(&mut head.headers);
        if let Some(protocols) = upgrade {
            wishes.is_upgrade = true;
            head.headers.insert(UPGRADE, protocols);
            head.headers
                .insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        }
    }
    match forwarded_for {
        ForwardedFor::Off => {}
        ForwardedFor::IfNone if head.headers.contains_key(FORWARDED_FOR) => {}
        ForwardedFor::Append | ForwardedFor::IfNone => {
            append_forwarded_for(&mut head.headers, client);
        }
        ForwardedFor::Replace => {
            remove_forwarded_for(&mut head.headers);
            append_forwarded_for(&mut head.headers, client);
        }
    }
    Ok(wishes)
}

/// Removes each header that a server could read as `X-Forwarded-For`. Gateways such as CGI turn `-` into
/// `_`, and some do that with all punctuation.
pub(crate) fn remove_forwarded_for(headers: &mut HeaderMap) {
    let is_spelling = |name: &&HeaderName| {
        let words = name.as_str().split(|it: char| !it.is_ascii_alphanumeric());
        words.eq(["x", "forwarded", "for"])
    };
    for name in Vec::from_iter(headers.keys().filter(is_spelling).cloned()) {
        headers.remove(name);
    }
}

/// Prepares the headers of a server's answer for the client.
pub(crate) fn prepare_answer(headers: &mut HeaderMap) {
    if headers.keys().any(is_hop_header) {
        remove_hop_headers(headers);
    }
}

fn is_hop_header(name: &HeaderName) -> bool {
    name == CONNECTION
        || name == UPGRADE
        || matches!(
            name.as_str(),
            "keep-alive" | "proxy-connection" | "http2-settings"
        )
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns true for a protocol that would only carry the same requests in another way. Java's client offers
/// `h2c` with each request, and Apache HttpClient `TLS/1.2` with each GET. These would all count as writes,
/// and if a server accepted, the further requests would bypass `lb`'s rules.
fn is_transport(protocol: &str) -> bool {
    let name = protocol.split_once('/').map_or(protocol, |(name, _)| name);
    let transports = ["h2c", "h2", "http", "tls"];
    transports.iter().any(|it| name.eq_ignore_ascii_case(it))
}

/// Returns the protocols that the client offers, without those of [`is_transport`].
fn requested_upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = tokens(headers, UPGRADE).filter(|it| !it.is_empty() && !is_transport(it));
    let protocols = Vec::from_iter(protocols);
    let is_requested = !protocols.is_empty()
        && tokens(headers, CONNECTION).any(|it| it.eq_ignore_ascii_case("upgrade"));
    is_requested.then(|| protocols.join(", ").parse().ok())?
}

fn remove_hop_headers(headers: &mut HeaderMap) {
    let is_named = |name: &HeaderName| {
        // A client must not remove what frames its request, or what says that it accepts trailers.
        ![HOST, CONTENT_LENGTH, TRANSFER_ENCODING, TE].contains(name)
            && tokens(headers, CONNECTION).any(|token| token.eq_ignore_ascii_case(name.as_str()))
    };
    let names_headers =
        tokens(headers, CONNECTION).any(|it| !it.eq_ignore_ascii_case("keep-alive"));
    let removed = headers
        .keys()
        .filter(|name| is_hop_header(name) || names_headers && is_named(name));
    for name in Vec::from_iter(removed.cloned()) {
        headers.remove(name);
    }
}

/// Leaves one header, because many servers only read the first.
fn append_forwarded_for(headers: &mut HeaderMap, client: IpAddr) {
    let client = client.to_string();
    let earlier = headers
        .get_all(FORWARDED_FOR)
        .into_iter()
        .map(HeaderValue::as_bytes);
    let all = Vec::from_iter(earlier.chain([client.as_bytes()])).join(&b", "[..]);
    if let Ok(value) = HeaderValue::try_from(all) {
        headers.insert(FORWARDED_FOR, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(lines: &[(&str, &str)], client: Option<&str>) -> (Wishes, Vec<String>) {
        let request = lines
            .iter()
            .fold(http::Request::builder(), |it, (name, value)| {
                it.header(*name, *value)
            });
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let rule = client.map_or(ForwardedFor::Off, |_| ForwardedFor::Append);
        let client = client.unwrap_or("::1").parse().unwrap();
        let wishes = prepare_request(&mut head, rule, client).unwrap();
        let lines = head
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        let mut lines = Vec::from_iter(lines);
        lines.sort();
        (wishes, lines)
    }

    #[test]
    fn the_offer_of_h2c_is_removed_and_a_websocket_stays() {
        let java = [
            ("host", "a"),
            ("connection", "Upgrade, HTTP2-Settings"),
            ("upgrade", "h2c"),
            ("http2-settings", "AA"),
        ];
        assert_eq!(
            prepare(&java, None),
            (Wishes::default(), vec!["host: a".to_owned()])
        );
        let (wishes, lines) = prepare(
            &[
                ("connection", "keep-alive, Upgrade"),
                ("upgrade", "websocket"),
            ],
            None,
        );
        assert!(wishes.is_upgrade);
        assert_eq!(lines, ["connection: Upgrade", "upgrade: websocket"]);
    }

    #[test]
    fn only_the_offers_of_another_transport_are_removed() {
        let offer = "TLS/1.3, tls/1.0, TLS, HTTP/2.0, h2, SPDY/3.1, tlsx";
        let (_, lines) = prepare(&[("connection", "Upgrade"), ("upgrade", offer)], None);
        assert_eq!(lines, ["connection: Upgrade", "upgrade: SPDY/3.1, tlsx"]);
    }

    #[test]
    fn a_client_can_remove_neither_its_framing_nor_its_address() {
        let lines = [
            ("connection", "Content-Length, host, X-Hop, X-Forwarded-For"),
            ("content-length", "3"),
            ("host", "a"),
            ("x-hop", "1"),
        ];
        let expected = ["content-length: 3", "host: a", "x-forwarded-for: 10.0.0.5"];
        assert_eq!(prepare(&lines, Some("10.0.0.5")).1, expected);
    }

    #[test]
    fn the_client_comes_last_in_one_header() {
        let lines = [("x-forwarded-for", "a"), ("x-forwarded-for", "b")];
        assert_eq!(
            prepare(&lines, Some("fd00::5")).1,
            ["x-forwarded-for: a, b, fd00::5"]
        );
    }
}
