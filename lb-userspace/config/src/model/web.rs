//! `[web]`: the port for metrics, the web page and the API.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;

use serde::Serialize;

use super::print;

/// Settings of the port for metrics, the web page and the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Web {
    /// The address to listen on, or `None` if the port is disabled.
    #[serde(serialize_with = "print::listener")]
    pub listen: Option<SocketAddr>,
    /// Host names that are accepted in requests, besides `localhost`. In lower case.
    pub hosts: Vec<String>,
    /// The file with the token. The token is required for changes, and for reads from other hosts.
    /// If this is `None`, changes are disabled.
    pub token_file: Option<PathBuf>,
    /// The certificate, or `None` for plain HTTP.
    #[serde(flatten)]
    pub certificate: Option<Certificate>,
}

/// The files with a certificate and its key. They may be the same file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Certificate {
    /// The certificate and its intermediate certificates.
    #[serde(rename = "certificate")]
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl Web {
    /// Default of `listen`.
    pub const LISTEN: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8404));
}

impl Default for Web {
    fn default() -> Self {
        Self {
            listen: Some(Self::LISTEN),
            hosts: Vec::new(),
            token_file: None,
            certificate: None,
        }
    }
}
