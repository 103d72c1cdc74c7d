//! Decides which requests a connection to a server may carry next, in HTTP/1.
//!
//! A server can answer without reading a body, and then takes that body for the start of the next request.
//! Nothing on the connection shows that.

use http::{Method, StatusCode};

/// Each value allows fewer requests than the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reuse {
    AnyClient,
    SameClient,
    /// The same, and it is closed when no write may take it any more. Otherwise, each client that writes
    /// now and then would keep a connection, and servers limit their number.
    SameClientSoon,
    Never,
}

impl Reuse {
    /// Returns what may follow a request with a body. `is_failure` is true if `lb` itself may send the next
    /// request. `has_login` is true for NTLM, which passes through the status 401, and ends with its connection.
    pub(crate) fn after_body(
        method: &Method,
        status: StatusCode,
        is_failure: bool,
        has_login: bool,
        server_reads_bodies: bool,
    ) -> Self {
        let is_rejected = matches!(status.as_u16(), 401 | 403 | 405 | 413) && !has_login;
        let is_unusual = matches!(
            *method,
            Method::GET | Method::HEAD | Method::OPTIONS | Method::DELETE
        );
        match is_failure || is_rejected || is_unusual {
            true => Self::Never,
            false if server_reads_bodies => Self::AnyClient,
            false => Self::SameClientSoon,
        }
    }
}
