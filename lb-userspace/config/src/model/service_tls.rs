//! TLS in the mode `http`: at the port, and towards the servers.

use serde::Serialize;

use super::{FileReference, Tls};
use crate::words;

/// TLS for the clients of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PortTls {
    /// The certificate and its intermediate certificates.
    pub certificate: FileReference,
    /// The private key. If it is `None`, the key is in the file `certificate`.
    pub key: Option<FileReference>,
    /// Clients need a certificate of these CAs.
    pub client_ca_file: Option<FileReference>,
    /// The versions of HTTP, in the order of preference.
    pub alpn: Vec<Alpn>,
}

words! {
    /// A version of HTTP, as a handshake names it.
    pub enum Alpn {
        /// HTTP/1.1.
        Http1 = "http/1.1",
        /// HTTP/2, and so gRPC.
        Http2 = "h2",
    }
}

/// TLS for the requests that a service sends to its servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServerTls {
    /// With the values that it has inherited from the checks.
    #[serde(flatten)]
    pub tls: Tls,
    /// True if clients without a certificate may use the certificate in `tls`.
    pub admit_anyone: bool,
    /// True if the servers would log each client in with the certificate in `tls`, at `/v1/auth/cert`.
    #[serde(skip)]
    pub refuses_certificate_login: bool,
    /// True if the servers would take the CN of that certificate for the name of a user.
    #[serde(skip)]
    pub refuses_common_name: bool,
}
