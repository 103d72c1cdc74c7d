//! `[web]` and `[haproxy_socket]`: where monitoring and scripts reach the agent.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;

use serde::Serialize;

use super::credentials::FileReference;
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
    pub token_file: Option<FileReference>,
    /// The certificate, or `None` for plain HTTP.
    #[serde(flatten)]
    pub certificate: Option<Certificate>,
    /// Whether the names that containers have for each other are accepted, too. `lb run` sets this.
    #[serde(skip)]
    pub accepts_container_names: bool,
    /// Settings from a `haproxy.cfg`. `lb run` sets this.
    #[serde(skip)]
    pub page: StatisticsPage,
}

/// What the web port takes over from HAProxy's statistics page. `Debug` does not show the logins.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StatisticsPage {
    /// The path of `stats uri`, if the web port replaces a port of HAProxy. As in HAProxy, requests
    /// can then use any host name.
    pub path: Option<String>,
    /// The path of `monitor-uri`, which needs no login.
    pub probe_path: Option<String>,
    /// `USER:PASSWORD` of each `stats auth`. If there is one, reading needs a login.
    pub logins: Vec<String>,
    /// Whether `/metrics` needs no login.
    pub has_public_metrics: bool,
}

impl fmt::Debug for StatisticsPage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut page = out.debug_struct("StatisticsPage");
        page.field("path", &self.path).finish_non_exhaustive()
    }
}

/// `[haproxy_socket]`: the socket with the commands of HAProxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HaproxySocket {
    /// Whether it takes the commands that change servers.
    pub admin: bool,
    /// A further path, beside that in the run directory.
    pub path: Option<PathBuf>,
}

/// The files with a certificate and its key. They may be the same file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Certificate {
    /// The certificate and its intermediate certificates.
    #[serde(rename = "certificate")]
    pub chain: FileReference,
    /// The private key.
    pub key: FileReference,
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
            accepts_container_names: false,
            page: StatisticsPage::default(),
        }
    }
}
