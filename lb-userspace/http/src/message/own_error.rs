//! The answers of `lb` itself.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

use super::answer::write_persistence;
use super::fields::write_field;
use super::grpc::{self, Code};
use super::{Invalid, RequestHead};

/// Why a request gets no answer of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnError {
    pub(crate) status: StatusCode,
    /// The type of error in `Proxy-Status` (RFC 9209).
    pub(crate) name: &'static str,
    message: &'static str,
    /// The status for a call of gRPC.
    code: Code,
}

impl OwnError {
    pub(crate) const BAD_REQUEST: Self = Self::new(
        StatusCode::BAD_REQUEST,
        "http_request_error",
        "the request is not valid HTTP, or its length has two readings",
    )
    .with_code(Code::Internal);
    pub(crate) const LARGE_HEAD: Self = Self::new(
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        "http_request_error",
        "the head of the request has more than 64 KiB",
    );
    pub(crate) const NEEDS_TLS: Self = Self::new(
        StatusCode::BAD_REQUEST,
        "http_request_error",
        "this port only speaks TLS; use https://",
    );
    pub(crate) const CERTIFICATE_LOGIN: Self = Self::new(
        StatusCode::FORBIDDEN,
        "http_request_denied",
        "the server would see the certificate of lb; log in by certificate at a port of layer 4",
    );
    pub(crate) const CERTIFICATE_REFUSED: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "tls_alert_received",
        "the server has refused the certificate of lb",
    );
    pub(crate) const SLOW_HEAD: Self = Self::new(
        StatusCode::REQUEST_TIMEOUT,
        "http_request_error",
        "the head of the request took too long",
    );
    pub(crate) const NO_SERVER: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "destination_unavailable",
        "no server is available",
    );
    pub(crate) const NOT_FRESH: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "destination_unavailable",
        "no available server has shown that it has applied all writes; see lb status",
    );
    pub(crate) const FULL: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "connection_limit_reached",
        "the service or its servers are full",
    );
    pub(crate) const NO_DESCRIPTOR: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "connection_limit_reached",
        "lb has no file descriptor for a further connection to a server",
    );
    pub(crate) const NO_MEMORY: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "connection_limit_reached",
        "other requests have used up limits.http_memory",
    );
    pub(crate) const STOPPING: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "proxy_internal_response",
        "lb is stopping",
    );
    pub(crate) const CLOSED: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "connection_terminated",
        "the server's connection ended without an answer",
    );
    pub(crate) const INVALID_ANSWER: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_protocol_error",
        "the server's answer is not valid HTTP, its length has two readings, or its head has more than 128 KiB",
    );
    pub(crate) const NO_ANSWER: Self = Self::new(
        StatusCode::GATEWAY_TIMEOUT,
        "http_response_timeout",
        "the server has not answered",
    );
    pub(crate) const TIMED_OUT: Self = Self::NO_ANSWER.with_code(Code::DeadlineExceeded);
    pub(crate) const EXPIRED: Self = Self::new(
        StatusCode::GATEWAY_TIMEOUT,
        "proxy_internal_response",
        "the deadline has passed before a server was available",
    )
    .with_code(Code::DeadlineExceeded);
    pub(crate) const UNPROCESSED: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "destination_unavailable",
        "the server has refused the stream",
    );
    pub(crate) const NO_HTTP2: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_protocol_error",
        "the server does not speak HTTP/2 at this port; use HTTP/1.1, or the server's port for gRPC",
    );
    pub(crate) const ONLY_HTTP2: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_protocol_error",
        "the server only speaks HTTP/2, as gRPC does; with curl, add --http2-prior-knowledge",
    );
    pub(crate) const CUT: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_response_incomplete",
        "the server of the stream has failed, or was replaced",
    );
    pub(crate) const ENDED: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "proxy_internal_response",
        "lb is stopping or short of memory, or an operator has reset the stream",
    );

    const fn new(status: StatusCode, name: &'static str, message: &'static str) -> Self {
        Self {
            status,
            name,
            message,
            code: Code::Unavailable,
        }
    }

    const fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }
}

impl From<Invalid> for OwnError {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            Invalid::Malformed => Self::BAD_REQUEST,
            Invalid::TooLarge => Self::LARGE_HEAD,
        }
    }
}

/// An error, and what it means for its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Explained {
    pub(crate) error: OwnError,
    pub(crate) may_be_applied: bool,
}

impl Explained {
    fn describe(self) -> String {
        let outcome = match self.may_be_applied {
            true => "may have been applied",
            false => "was not applied",
        };
        format!("{}; the request {outcome}", self.error.message)
    }

    fn add_proxy_status(self, fields: &mut HeaderMap) {
        if let Ok(value) = format!("lb; error={}", self.error.name).parse() {
            fields.insert("proxy-status", value);
        }
    }

    /// Returns the trailers that end a call of gRPC.
    pub(crate) fn to_trailers(self) -> HeaderMap {
        let mut trailers = grpc::trailers(self.error.code, &format!("lb: {}", self.describe()));
        self.add_proxy_status(&mut trailers);
        trailers
    }

    /// Returns the answer to a call of gRPC, which has its trailers in the head.
    pub(crate) fn to_grpc_response(self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::new());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(grpc::CONTENT));
        headers.extend(self.to_trailers());
        response
    }

    pub(crate) fn to_response(self) -> Response<Bytes> {
        let mut json = serde_json::json!({
            "error": self.error.name,
            "message": self.describe(),
            "may_be_applied": self.may_be_applied,
        });
        // Vault's clients only show this field.
        if self.error == OwnError::CERTIFICATE_LOGIN {
            json["errors"] = [self.error.message].into();
        }
        let mut response = Response::new(Bytes::from(format!("{json}\n")));
        *response.status_mut() = self.error.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.add_proxy_status(headers);
        if self.error.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }

    /// Returns the whole answer in HTTP/1. `request` is `None` if no head was read.
    pub(crate) fn to_bytes(self, request: Option<&RequestHead>, closes: bool) -> Vec<u8> {
        let (head, body) = self.to_response().into_parts();
        let is_http10 = request.is_some_and(|it| it.is_http10);
        let version = if is_http10 { "1.0" } else { "1.1" };
        let mut bytes = format!("HTTP/{version} {}\r\n", head.status).into_bytes();
        for (name, value) in &head.headers {
            write_field(&mut bytes, name.as_str(), value.as_bytes());
        }
        write_persistence(&mut bytes, closes, is_http10);
        write_field(
            &mut bytes,
            "content-length",
            body.len().to_string().as_bytes(),
        );
        bytes.extend_from_slice(b"\r\n");
        if request.is_none_or(|it| it.method != Method::HEAD) {
            bytes.extend_from_slice(&body);
        }
        bytes
    }
}
