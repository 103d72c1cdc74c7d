//! What the headers of a request say about its caller, for the log.

use http::HeaderName;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// The most bytes of a value in the log, after its encoding.
const VALUE_MAX: usize = 256;

/// A quote would end the field in the text format, and a backslash would hide its end from some parsers.
const ENCODED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\');

/// The logged headers of a request. Each value is printable ASCII without quotes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The value of `X-Request-Id`.
    pub request_id: Option<String>,
    /// The trace ID of a valid `traceparent`.
    pub trace_id: Option<String>,
    /// Those of `log.headers` that the request has, in that order.
    pub headers: Vec<(HeaderName, String)>,
}

impl Caller {
    /// Reads the `fields` of a request, each with its name and its value. `names` is `log.headers`.
    pub(crate) fn read<'a>(
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        names: &[HeaderName],
    ) -> Self {
        let (mut request_id, mut traceparent) = (None, None);
        let mut values = vec![None; names.len()];
        for (name, value) in fields {
            let is = |wanted: &str| name.eq_ignore_ascii_case(wanted.as_bytes());
            if is("x-request-id") {
                append(&mut request_id, value);
            } else if is("traceparent") {
                append(&mut traceparent, value);
            }
            if let Some(index) = names.iter().position(|it| is(it.as_str())) {
                append(&mut values[index], value);
            }
        }
        let headers = names.iter().zip(values);
        Self {
            request_id,
            trace_id: traceparent
                .as_deref()
                .and_then(parse_trace_id)
                .map(str::to_owned),
            headers: headers
                .filter_map(|(name, value)| Some((name.clone(), value?)))
                .collect(),
        }
    }
}

/// Adds the value of a field to those of the earlier fields with its name, up to the limit.
fn append(text: &mut Option<String>, value: &[u8]) {
    let separator = text.is_some().then_some(", ");
    let text = text.get_or_insert_default();
    let encoded = percent_encode(&value[..value.len().min(VALUE_MAX)], ENCODED);
    for part in separator.into_iter().chain(encoded) {
        text.push_str(&part[..part.len().min(VALUE_MAX - text.len())]);
    }
}

/// Returns `None` for a value that W3C Trace Context tells a receiver to ignore.
fn parse_trace_id(traceparent: &str) -> Option<&str> {
    let mut parts = traceparent.split('-');
    let mut next_hex = |length: usize| {
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let part = parts.next()?;
        (part.len() == length && part.bytes().all(is_digit)).then_some(part)
    };
    let (version, trace, parent) = (next_hex(2)?, next_hex(32)?, next_hex(16)?);
    let _flags = next_hex(2)?;
    let is_set = |id: &str| id.bytes().any(|digit| digit != b'0');
    // Later versions may have more parts.
    let has_valid_version = version != "ff" && (version != "00" || parts.next().is_none());
    (has_valid_version && is_set(trace) && is_set(parent)).then_some(trace)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    fn read(fields: &[(&str, &[u8])]) -> Caller {
        let fields = fields.iter().map(|&(name, value)| (name.as_bytes(), value));
        Caller::read(fields, &[HeaderName::from_static("x-tenant")])
    }

    #[test]
    fn only_a_valid_traceparent_has_a_trace_id() {
        let valid = format!("00-{TRACE}-00f067aa0ba902b7-01");
        let trace_of = |value: &str| read(&[("TraceParent", value.as_bytes())]).trace_id;
        for value in [&valid, &format!("01{}-more", &valid[2..])] {
            assert_eq!(trace_of(value).as_deref(), Some(TRACE));
        }
        for value in [
            valid.to_uppercase(),
            valid.replace(TRACE, &"0".repeat(32)),
            valid.replace("00f067aa0ba902b7", &"0".repeat(16)),
            valid.replace("4bf9", "4bf"),
            format!("ff{}", &valid[2..]),
            format!("{valid}-more"),
            valid[..52].to_owned(),
            String::new(),
        ] {
            assert_eq!(trace_of(&value), None, "{value}");
        }
        assert_eq!(read(&[("traceparent", valid.as_bytes()); 2]).trace_id, None);
    }

    #[test]
    fn values_are_joined_encoded_and_limited() {
        let caller = read(&[
            ("X-Tenant", b"a b"),
            ("x-other", b"c"),
            ("x-tenant", b"\"\\\t\x1b\x7f\xff"),
        ]);
        assert_eq!(caller.headers[0].1, "a b, %22%5C%09%1B%7F%FF");
        assert_eq!((caller.headers.len(), caller.request_id), (1, None));
        for byte in [b'a', 0xff] {
            let caller = read(&[("x-request-id", &[byte; 200][..]); 3]);
            assert_eq!(caller.request_id.unwrap().len(), VALUE_MAX);
        }
    }
}
