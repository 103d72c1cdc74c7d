//! Certificates and TLS servers for tests.

use std::fs;
use std::path::Path;
use std::sync::Mutex;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{HandshakeKind, RootCertStore, ServerConfig};

use super::*;
use crate::credentials::crypto_provider;

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: rcgen::Certificate,
}

/// A certificate and its private key.
pub struct Identity {
    pub certificate: rcgen::Certificate,
    pub key: KeyPair,
}

fn parameters(names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    CertificateParams::new(names).unwrap()
}

fn ca(name: &str) -> CertificateParams {
    let mut parameters = parameters(&[]);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters
}

impl Authority {
    pub fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let certificate = ca(name).self_signed(&key).unwrap();
        let issuer = Issuer::new(ca(name), key);
        Self {
            issuer,
            certificate,
        }
    }

    /// Issues a certificate for a host with these names.
    pub fn issue(&self, names: &[&str]) -> Identity {
        self.issue_with(names, |_| {})
    }

    pub fn issue_with(
        &self,
        names: &[&str],
        edit: impl FnOnce(&mut CertificateParams),
    ) -> Identity {
        let mut parameters = parameters(names);
        edit(&mut parameters);
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        Identity { certificate, key }
    }

    /// Writes the CA's certificate to a file.
    pub fn file(&self, directory: &Path) -> FileReference {
        write_file(directory, "ca.pem", &self.certificate.pem())
    }
}

impl Identity {
    /// Creates a self-signed certificate, as `openssl req -x509` does.
    pub fn self_signed(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let certificate = ca(name).self_signed(&key).unwrap();
        Self { certificate, key }
    }
}

/// Writes a file, and returns its name as in the configuration.
pub fn write_file(directory: &Path, name: &str, text: &str) -> FileReference {
    let path = directory.join(name);
    fs::write(&path, text).unwrap();
    FileReference { path, offset: 0 }
}

/// A TLS server, and what it received.
pub struct TlsServer {
    pub address: SocketAddr,
    /// Kind of each handshake.
    pub handshakes: Arc<Mutex<Vec<HandshakeKind>>>,
    /// All requests with their headers.
    pub requests: Arc<Mutex<Vec<String>>>,
}

/// Returns the settings of a server. `clients` is the CA for client certificates.
pub fn server_config(identity: &Identity, clients: Option<&Authority>) -> ServerConfig {
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = match clients {
        None => config.with_no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots.add(authority.certificate.der().clone()).unwrap();
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider())
                    .build();
            config.with_client_cert_verifier(verifier.unwrap())
        }
    };
    let key = PrivateKeyDer::from_pem_slice(identity.key.serialize_pem().as_bytes()).unwrap();
    let chain = vec![identity.certificate.der().clone()];
    config.with_single_cert(chain, key).unwrap()
}

/// Starts a server that sends `answer` for each request. `clients` is the CA for client
/// certificates.
pub async fn start_tls_server(
    identity: &Identity,
    clients: Option<&Authority>,
    answer: &'static str,
) -> TlsServer {
    let acceptor = TlsAcceptor::from(Arc::new(server_config(identity, clients)));
    let handshakes: Arc<Mutex<Vec<HandshakeKind>>> = Arc::default();
    let requests: Arc<Mutex<Vec<String>>> = Arc::default();
    let (handshake_log, request_log) = (Arc::clone(&handshakes), Arc::clone(&requests));
    let address = serve(move |stream| {
        let (acceptor, handshake_log, request_log) = (
            acceptor.clone(),
            Arc::clone(&handshake_log),
            Arc::clone(&request_log),
        );
        async move {
            // The client may reject the server's certificate.
            let Ok(mut stream) = acceptor.accept(stream).await else {
                return;
            };
            handshake_log
                .lock()
                .unwrap()
                .extend(stream.get_ref().1.handshake_kind());
            let mut request = Vec::new();
            while let Ok(byte) = stream.read_u8().await {
                request.push(byte);
                if request.ends_with(b"\n\n") || request.ends_with(b"\r\n\r\n") {
                    let text = String::from_utf8(std::mem::take(&mut request)).unwrap();
                    request_log.lock().unwrap().push(text);
                    // The client may have closed the connection.
                    let _ = stream.write_all(answer.as_bytes()).await;
                    let _ = stream.flush().await;
                }
            }
        }
    })
    .await;
    TlsServer {
        address,
        handshakes,
        requests,
    }
}
