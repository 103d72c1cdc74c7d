//! The certificates of `lb` itself, and the handshakes of the services in the mode `http`.

use std::collections::BTreeMap;

use lb_config::{ServerName, ServiceName, words};
use serde::{Deserialize, Serialize};

use crate::CertificateStatus;

/// TLS at the services and at the web port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsStatus {
    /// The certificates that are in use.
    pub certificates: Vec<OwnCertificate>,
    /// The handshakes of each service: those with its clients, then those with each server.
    pub handshakes: Vec<HandshakeCounts>,
}

impl TlsStatus {
    /// Returns true if no service and no web port has TLS.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty() && self.handshakes.is_empty()
    }
}

/// A certificate that the agent has read from a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnCertificate {
    /// Name of its service. `None`: it is for the web port.
    pub service: Option<ServiceName>,
    /// The key that names the file: `tls.certificate`, `tls.client_ca_file`, `server_tls.certificate`
    /// or `web.certificate`.
    pub key: String,
    /// Path of the file.
    pub file: String,
    /// When it expires. For several CAs: the one that expires next.
    pub expiry: CertificateStatus,
}

/// The handshakes of a service with its clients, or with one server, since the start of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeCounts {
    /// Name of the service.
    pub service: ServiceName,
    /// Name of the server. `None`: these are the handshakes with clients.
    pub server: Option<ServerName>,
    /// Handshakes that have succeeded.
    pub completed: u64,
    /// Handshakes that have failed, for each cause that has occurred.
    pub failed: BTreeMap<HandshakeFailure, u64>,
}

words! {
    /// Why a TLS handshake has failed.
    pub enum HandshakeFailure {
        /// The peer does not use TLS.
        PlainText = "plain-text",
        /// The peer has not finished the handshake in time.
        Timeout = "timeout",
        /// The peer has closed the connection without an alert.
        Closed = "closed",
        /// The ends have no version or algorithm in common.
        Incompatible = "incompatible",
        /// A client certificate is required, and there is none.
        NoCertificate = "no-certificate",
        /// No trusted CA has issued the peer's certificate.
        Untrusted = "untrusted",
        /// The peer's certificate has expired, or is not valid yet.
        Expired = "expired",
        /// The server's certificate lacks the expected name.
        WrongName = "wrong-name",
        /// The peer's certificate has another fault.
        InvalidCertificate = "invalid-certificate",
        /// The peer has rejected the certificate of `lb`.
        Rejected = "rejected",
        /// Any other error of the protocol.
        Other = "other",
    }
}
