//! The call `grpc.health.v1.Health/Check`. Each of its two messages has one field:
//!
//! ```text
//! message HealthCheckRequest  { string service = 1; }
//! message HealthCheckResponse { ServingStatus status = 1; }
//! ```

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, TE, USER_AGENT};
use hyper::{HeaderMap, Request, StatusCode};
use lb_engine::Outcome;
use percent_encoding::percent_decode;
use serde_json::Value as Json;

use super::channel::{Channel, Response};
use crate::probe::check::CheckResult;
use crate::probe::connect::explain_error;
use crate::probe::http::USER_AGENT_VALUE;
use crate::probe::peer::Peer;

const PATH: &str = "/grpc.health.v1.Health/Check";

/// The names of gRPC's status codes, by their numbers.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The key of field 1 with a number.
const STATUS_KEY: u64 = 0x08;
/// The key of field 1 with a string.
const SERVICE_KEY: u8 = 0x0a;

/// What a server says about a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Serving,
    NotServing,
    /// Another `ServingStatus`, or the code of a failed call.
    Other(&'static str),
}

impl Status {
    const fn name(self) -> &'static str {
        match self {
            Self::Serving => "SERVING",
            Self::NotServing => "NOT_SERVING",
            Self::Other(name) => name,
        }
    }
}

/// The answer to a call.
pub struct Answer<'a> {
    service: &'a str,
    pub status: Status,
    /// The headers and the trailers.
    pub metadata: HeaderMap,
}

impl Answer<'_> {
    /// Returns the result of a check that needs this service to be SERVING.
    pub fn result(&self, peer: &Peer) -> CheckResult {
        let mut text = self.status.name().to_owned();
        if !self.service.is_empty() {
            text += &format!(" for {}", peer.redact_setting(self.service));
        }
        let message = self.metadata.get("grpc-message");
        if let Some(message) = message.filter(|message| !message.is_empty()) {
            let message = Vec::from_iter(percent_decode(message.as_bytes()));
            text += &format!(" ({})", peer.quote(&message));
        }
        let (outcome, explanation) = match self.status {
            Status::Serving => return (Outcome::Answered, text),
            Status::Other("UNIMPLEMENTED") => (
                Outcome::UnknownService,
                "it speaks gRPC, but lacks the health service grpc.health.v1",
            ),
            Status::Other("NOT_FOUND" | "SERVICE_UNKNOWN") if self.service.is_empty() => (
                Outcome::UnknownService,
                "it reports no health for the whole server, so name a service",
            ),
            Status::Other("NOT_FOUND" | "SERVICE_UNKNOWN") => (
                Outcome::UnknownService,
                "its health service does not know this name",
            ),
            Status::Other("UNAUTHENTICATED" | "PERMISSION_DENIED") => match peer.has_login() {
                true => (
                    Outcome::LoginRejected,
                    "correct `login`, or the permissions of its user or token",
                ),
                false => (
                    Outcome::LoginRequired,
                    "give the pool a `login`, or the check valid `headers`",
                ),
            },
            Status::NotServing | Status::Other(_) => return (Outcome::UnexpectedStatus, text),
        };
        (outcome, format!("{text}: {explanation}"))
    }

    /// Returns the metadata and the status as a JSON object, for conditions and pointers.
    pub fn to_json(&self) -> Vec<u8> {
        let metadata = self.metadata.iter();
        let fields =
            metadata.filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
        let object = Json::from_iter(fields.chain([("status", self.status.name())]));
        object.to_string().into_bytes()
    }
}

/// Asks for the status of `service`.
///
/// # Errors
/// The result of the check, if there is no answer in gRPC.
pub async fn check<'a>(
    peer: &Peer,
    channel: &mut Channel,
    service: &'a str,
) -> Result<Answer<'a>, CheckResult> {
    let request = build_request(peer, service).await?;
    let response = channel.send(peer, request).await?;
    let status = read_status(&response).map_err(|why| (Outcome::InvalidAnswer, why))?;
    Ok(Answer {
        service,
        status,
        metadata: response.metadata,
    })
}

async fn build_request(peer: &Peer, service: &str) -> Result<Request<Full<Bytes>>, CheckResult> {
    let credentials = peer.credentials().await;
    let credentials = credentials.map_err(|error| explain_error(&error))?;
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, HeaderValue::from_static(USER_AGENT_VALUE));
    for (name, value) in credentials.iter().flat_map(|it| &it.headers) {
        headers.insert(name, value.clone());
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    let authority = match headers.remove(HOST) {
        Some(host) => String::from_utf8_lossy(host.as_bytes()).into_owned(),
        None => peer.authority(),
    };
    let scheme = match credentials.is_some_and(|it| it.tls.is_some()) {
        true => "https",
        false => "http",
    };
    let request = Request::post(format!("{scheme}://{authority}{PATH}"));
    let mut request = request.body(encode(service).into()).map_err(|error| {
        let detail = format!("the header Host is no host name ({error}); correct `headers`");
        (Outcome::NotChecked, detail)
    })?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Returns the body of a request: a flag for compression, the length of the message, and the message.
fn encode(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(SERVICE_KEY);
        let mut length = service.len();
        while length >= 0x80 {
            message.push(length as u8 | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend(service.as_bytes());
    }
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

/// Returns the status in a response, or why that is no answer of the health service.
fn read_status(response: &Response) -> Result<Status, String> {
    let code = response.metadata.get("grpc-status");
    let code = code.and_then(|code| code.to_str().ok()?.parse::<usize>().ok());
    match (code, response.status) {
        (Some(0), _) => match decode(&response.body) {
            Some(1) => Ok(Status::Serving),
            Some(2) => Ok(Status::NotServing),
            Some(3) => Ok(Status::Other("SERVICE_UNKNOWN")),
            Some(_) => Ok(Status::Other("UNKNOWN")),
            None => Err("the answer is no message of grpc.health.v1".to_owned()),
        },
        (Some(code), _) => Ok(Status::Other(CODES.get(code).unwrap_or(&"UNKNOWN"))),
        // A proxy in front of the server can demand the login.
        (None, StatusCode::UNAUTHORIZED) => Ok(Status::Other("UNAUTHENTICATED")),
        (None, StatusCode::FORBIDDEN) => Ok(Status::Other("PERMISSION_DENIED")),
        (None, status) => Err(format!(
            "it speaks HTTP/2, but its answer {status} has no gRPC status"
        )),
    }
}

/// Returns the `ServingStatus` in a body with one message. The request allows no compression.
fn decode(body: &[u8]) -> Option<u64> {
    let (&[0, a, b, c, d], mut message) = body.split_first_chunk::<5>()? else {
        return None;
    };
    if u32::from_be_bytes([a, b, c, d]) as usize != message.len() {
        return None;
    }
    let mut status = 0;
    while !message.is_empty() {
        // A later version may have further fields. The last three bits of a key give their lengths.
        let skipped = match take_varint(&mut message)? {
            STATUS_KEY => {
                status = take_varint(&mut message)?;
                0
            }
            key => match key & 7 {
                0 => take_varint(&mut message).map(|_| 0)?,
                1 => 8,
                2 => usize::try_from(take_varint(&mut message)?).ok()?,
                5 => 4,
                _ => return None,
            },
        };
        message = message.get(skipped..)?;
    }
    Some(status)
}

/// Removes a number of protobuf from the start of `bytes`: 7 bits in each byte, the lowest ones first.
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_name_of_the_service() {
        assert_eq!(encode(""), [0; 5]);
        assert_eq!(encode("kv"), b"\0\0\0\0\x04\x0a\x02kv");
        assert_eq!(encode(&"a".repeat(200))[..9], *b"\0\0\0\0\xcb\x0a\xc8\x01a");
    }

    #[test]
    fn only_one_complete_message_has_a_status() {
        let table: [(&[u8], _); 9] = [
            (b"\0\0\0\0\x02\x08\x01", Some(1)),
            (b"\0\0\0\0\0", Some(0)),
            (b"\0\0\0\0\x09\x12\x02\x08\x01\x08\x02\x18\x81\x01", Some(2)),
            (b"", None),
            (b"\x01\0\0\0\x02\x08\x01", None),
            (b"\0\0\0\0\x03\x08\x01", None),
            (b"\0\0\0\0\x02\x08\x81", None),
            (b"\0\0\0\0\x04\x08\x01\x12\x7f", None),
            (b"\0\0\0\0\x02\x08\x01\0\0\0\0\x02\x08\x02", None),
        ];
        for (body, status) in table {
            assert_eq!(decode(body), status, "{body:?}");
        }
    }
}
