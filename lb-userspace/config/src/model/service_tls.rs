//! TLS in the mode `http`: at the port, and towards the servers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Not;

use serde::Serialize;

use super::{Config, FileReference, Mode, Pool, Service, Tls};
use crate::base::name::PoolName;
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
    /// Revocation lists for the clients, in addition to those in `client_ca_file`.
    pub client_crl_file: Option<FileReference>,
    /// The versions of HTTP, in the order of preference. Only empty in
    /// [`ServiceKeys`](super::ServiceKeys), for a file without this key.
    pub alpn: Vec<Alpn>,
}

impl PortTls {
    /// Default of `alpn`. `lb` does not translate between versions, and more servers speak HTTP/1.1.
    pub const ALPN: [Alpn; 2] = [Alpn::Http1, Alpn::Http2];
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

/// TLS for the requests that a service sends to its servers. The default is written as
/// `server_tls = true`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerTls {
    /// With the values that it has inherited from the checks.
    #[serde(flatten)]
    pub tls: Tls,
    /// True if clients without a certificate may use the certificate in `tls`.
    #[serde(skip_serializing_if = "Not::not")]
    pub admit_anyone: bool,
    /// True if the operator has confirmed that the servers give the certificate in `tls` no rights.
    #[serde(skip_serializing_if = "Not::not")]
    pub has_no_rights: bool,
    /// True if the servers would log each client in with the certificate in `tls`, at `/v1/auth/cert`.
    #[serde(rename = "refuse_certificate_login", skip_serializing_if = "Not::not")]
    pub refuses_certificate_login: bool,
    /// True if the servers would take the CN of that certificate for the name of a user.
    #[serde(rename = "refuse_common_name", skip_serializing_if = "Not::not")]
    pub refuses_common_name: bool,
}

/// Servers as the file names them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Servers<'a> {
    Address(IpAddr),
    Name(&'a str),
    Pods(&'a PoolName),
}

/// Where a service connects to. The port is `None` if DNS or Kubernetes supplies it.
type Destinations<'a> = BTreeSet<(Servers<'a>, Option<u16>)>;

impl Config {
    /// Returns a message for each service whose settings for TLS are valid, but probably wrong.
    pub fn tls_warnings(&self) -> Vec<String> {
        let services = self.services.values().filter(|it| it.is_configured());
        let services = services.filter_map(|it| Some((it, self.pools.get(&it.pool)?)));
        let verifying = services.clone().filter(|(it, _)| it.verifies_clients());
        let verifying = Vec::from_iter(verifying.map(|(it, pool)| (it, destinations(it, pool))));
        let mut warnings = Vec::new();
        for (service, pool) in services.filter(|(it, _)| it.server_tls.is_none()) {
            let name = &service.name;
            if service.mode == Mode::Http && checks_port_with_tls(service, pool) {
                warnings.push(format!(
                    "the checks of pool {} use TLS at the port to which {name} sends plain HTTP; \
                     add server_tls = true",
                    pool.name
                ));
            }
            if service.tls.is_some() || verifying.is_empty() {
                continue;
            }
            let own = destinations(service, pool);
            let is_bypassed = |(other, theirs): &&(&Service, Destinations<'_>)| {
                // By this certificate, the servers can tell lb from a client whose TLS passes through.
                let servers = other.server_tls.as_ref();
                let is_recognized = servers.is_some_and(|it| it.tls.certificate.is_some());
                !own.is_disjoint(theirs) && (service.mode == Mode::Http || !is_recognized)
            };
            if let Some((other, _)) = verifying.iter().find(is_bypassed) {
                warnings.push(format!(
                    "the clients of {name} reach the servers of {} without a certificate, and can \
                     forge the header Client-Cert; give {name} mode = \"http\" and tls, or only \
                     allow clients that you trust",
                    other.name
                ));
            }
        }
        warnings
    }
}

impl Service {
    fn verifies_clients(&self) -> bool {
        let tls = self.tls.as_ref();
        tls.is_some_and(|tls| tls.client_ca_file.is_some())
    }
}

fn destinations<'a>(service: &Service, pool: &'a Pool) -> Destinations<'a> {
    let addresses = pool.servers.iter().map(|it| it.address);
    let addresses = addresses.map(|it| (Servers::Address(it.ip()), Some(it.port())));
    let names = pool.host_servers.iter().map(|it| &it.host);
    let names = names.map(|it| (Servers::Name(it.name()), it.port()));
    let pods = pool.kubernetes.iter();
    let pods = pods.map(|_| (Servers::Pods(&pool.name), None));
    let all = addresses.chain(names).chain(pods);
    all.map(|(servers, port)| (servers, service.server_port.or(port)))
        .collect()
}

/// Returns true if the checks show that the port to which `service` connects expects TLS.
fn checks_port_with_tls(service: &Service, pool: &Pool) -> bool {
    // Each pair has the port for clients, and a separate port for checks.
    let addresses = pool.servers.iter();
    let addresses = addresses.map(|it| (Some(it.address.port()), Some(it.check_address.port())));
    let names = pool.host_servers.iter();
    let names = names.map(|it| (it.host.port(), it.check_port));
    let pods = pool.kubernetes.iter().map(|_| (None, pool.check.port));
    let mut ports = addresses.chain(names).chain(pods);
    pool.check.tls.is_some()
        && ports.any(|(port, check_port)| service.server_port.or(port) == check_port.or(port))
}
