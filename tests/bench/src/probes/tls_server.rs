//! A server with TLS, with or without session resumption.
//!
//! It uses session tickets, as servers with OpenSSL do, so it stores nothing for its clients.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use lb_lab::fake::Server;
use lb_lab::lab::Lab;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, Stream};

/// Port of the server.
pub const PORT: u16 = 10_443;
const NAME: &str = "node.example";
const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nup";

/// Whether a client can resume a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sessions {
    /// Sessions can be resumed, as with most servers.
    Resumed,
    /// Each connection needs a full handshake.
    NotResumed,
}

/// A TLS server on all addresses of node 1.
pub struct TlsServer {
    _server: Server,
    ca_file: PathBuf,
}

impl TlsServer {
    /// Starts the server with a new certificate.
    pub fn start(lab: &Lab, sessions: Sessions) -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut authority = CertificateParams::new([])?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_file = lab.run_directory().join("ca.pem");
        fs::write(&ca_file, authority.self_signed(&key)?.pem())
            .with_context(|| format!("cannot write {}", ca_file.display()))?;
        let issuer = Issuer::new(authority, key);
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([NAME.to_owned()])?.signed_by(&key, &issuer)?;
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key)?;
        match sessions {
            Sessions::Resumed => config.ticketer = aws_lc_rs::Ticketer::new()?,
            Sessions::NotResumed => config.send_tls13_tickets = 0,
        }
        let config = Arc::new(config);
        let address = (Ipv4Addr::UNSPECIFIED, PORT);
        let server = Server::start(lab.node(1), address, move |stream| answer(&config, stream))?;
        Ok(Self {
            _server: server,
            ca_file,
        })
    }

    /// Returns the additional keys of a `check` for this server.
    pub fn check_keys(&self) -> String {
        let ca_file = self.ca_file.display();
        format!(r#", port = {PORT}, tls = {{ ca_file = "{ca_file}", server_name = "{NAME}" }}"#)
    }
}

/// Answers one request.
fn answer(config: &Arc<ServerConfig>, mut stream: TcpStream) -> io::Result<()> {
    let connection = ServerConnection::new(Arc::clone(config));
    let mut connection = connection.map_err(io::Error::other)?;
    let mut tls = Stream::new(&mut connection, &mut stream);
    let (mut request, mut part) = (Vec::new(), [0; 1024]);
    while !request.ends_with(b"\r\n\r\n") {
        let length = tls.read(&mut part)?;
        if length == 0 {
            return Ok(());
        }
        request.extend_from_slice(&part[..length]);
    }
    tls.write_all(ANSWER)?;
    connection.send_close_notify();
    connection.complete_io(&mut stream)?;
    Ok(())
}
