//! What gRPC adds to HTTP/2: a status in the headers or trailers, and a deadline.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

pub(super) const STATUS: &str = "grpc-status";
pub(super) const MESSAGE: &str = "grpc-message";
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

pub(super) const CONTENT: &str = "application/grpc";

/// The units of a timeout, each with its nanoseconds.
const UNITS: [(char, u64); 6] = [
    ('n', 1),
    ('u', 1_000),
    ('m', 1_000_000),
    ('S', 1_000_000_000),
    ('M', 60_000_000_000),
    ('H', 3_600_000_000_000),
];

/// A timeout has at most eight digits.
const AMOUNT_MAX: u128 = 99_999_999;

/// The statuses that `lb` sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    DeadlineExceeded = 4,
    Internal = 13,
    Unavailable = 14,
}

/// Returns true if these are the headers of a call.
pub(crate) fn is_call(headers: &HeaderMap) -> bool {
    let subtype = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(CONTENT.as_bytes()));
    subtype.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Returns true if these first bytes of a body contain a whole message.
pub(crate) fn has_whole_message(body: &[u8]) -> bool {
    // A message begins with a flag, and four bytes for its length.
    let prefix = body.split_first_chunk();
    prefix.is_some_and(|(&[_, a, b, c, d], rest)| {
        rest.len() >= u32::from_be_bytes([a, b, c, d]) as usize
    })
}

/// Returns the trailers that end a call. `message` must be printable ASCII without `%`.
pub(super) fn trailers(code: Code, message: &str) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert(STATUS, (code as u16).into());
    if let Ok(message) = message.parse() {
        trailers.insert(MESSAGE, message);
    }
    trailers
}

/// Translates the status of a call, as in `google.rpc.Code`.
pub(super) const fn to_http_status(code: &[u8]) -> StatusCode {
    match code {
        b"0" => StatusCode::OK,
        b"1" | b"3" | b"9" | b"11" => StatusCode::BAD_REQUEST,
        b"4" => StatusCode::GATEWAY_TIMEOUT,
        b"5" => StatusCode::NOT_FOUND,
        b"6" | b"10" => StatusCode::CONFLICT,
        b"7" => StatusCode::FORBIDDEN,
        b"8" => StatusCode::TOO_MANY_REQUESTS,
        b"12" => StatusCode::NOT_IMPLEMENTED,
        b"14" => StatusCode::SERVICE_UNAVAILABLE,
        b"16" => StatusCode::UNAUTHORIZED,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Returns true for `FAILED_PRECONDITION` or `UNAVAILABLE` with the message `not_leader`.
pub(super) fn says_not_leader(code: &[u8], message: Option<&[u8]>) -> bool {
    matches!(code, b"9" | b"14") && message == Some(b"not_leader")
}

/// Subtracts `elapsed` from the timeout of a call. Returns false if no time is left.
pub(crate) fn shorten_timeout(headers: &mut HeaderMap, elapsed: Duration) -> bool {
    // The server judges an invalid value.
    let Some(timeout) = headers.get(TIMEOUT).and_then(parse_timeout) else {
        return true;
    };
    let left = timeout.saturating_sub(elapsed.as_nanos());
    // Rounding up lets the client's own timer expire first.
    let amounts = UNITS.map(|(unit, nanos)| (left.div_ceil(nanos.into()), unit));
    if let Some((amount, unit)) = amounts.into_iter().find(|it| it.0 <= AMOUNT_MAX)
        && let Ok(value) = format!("{amount}{unit}").parse()
    {
        headers.insert(TIMEOUT, value);
    }
    left > 0
}

/// Returns the nanoseconds.
fn parse_timeout(value: &HeaderValue) -> Option<u128> {
    let text = value.to_str().ok()?;
    UNITS.into_iter().find_map(|(unit, nanos)| {
        let amount: u64 = text.strip_suffix(unit)?.parse().ok()?;
        Some(u128::from(amount) * u128::from(nanos))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_shrinks_and_keeps_to_eight_digits() {
        for (timeout, expected) in [
            ("2S", Some("1750000u")),
            ("300m", Some("50000000n")),
            ("1H", Some("3599750m")),
            ("99999999H", Some("99999999H")),
            ("250000u", None),
            ("1n", None),
            ("soon", Some("soon")),
        ] {
            let mut headers = HeaderMap::from_iter([(TIMEOUT, timeout.parse().unwrap())]);
            let has_time = shorten_timeout(&mut headers, Duration::from_millis(250));
            let left = has_time.then(|| headers[TIMEOUT].to_str().unwrap());
            assert_eq!(left, expected, "{timeout}");
        }
    }

    #[test]
    fn grpc_web_is_no_call() {
        for (content, expected) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc-web", false),
            ("application/json", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, content.parse().unwrap())]);
            assert_eq!(is_call(&headers), expected, "{content}");
        }
    }
}
