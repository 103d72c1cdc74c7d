//! A client for HTTP APIs that need a token or TLS.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use super::dialect::IdleSession;
use super::systems::idle_session;

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// How a client verifies the servers.
#[derive(Clone)]
pub struct Tls {
    configuration: Arc<ClientConfig>,
    server_name: ServerName<'static>,
}

impl Tls {
    /// Accepts certificates for `server_name` from the authority in `ca_file`.
    pub fn new(ca_file: &Path, server_name: &'static str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca_file)?)?;
        let provider = Arc::new(aws_lc_rs::default_provider());
        let configuration = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(Self {
            configuration: Arc::new(configuration.with_no_client_auth()),
            server_name: server_name.try_into()?,
        })
    }
}

/// A keep-alive connection.
pub struct Client {
    stream: BufReader<Box<dyn Stream>>,
    token: String,
    /// The headers of the last response, with names in lower case.
    headers: Vec<(String, String)>,
}

impl Client {
    pub fn open(
        target: SocketAddr,
        tls: Option<&Tls>,
        token: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let socket = TcpStream::connect_timeout(&target, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match tls.cloned() {
            Some(tls) => {
                let connection = ClientConnection::new(tls.configuration, tls.server_name)?;
                Box::new(StreamOwned::new(connection, socket))
            }
            None => Box::new(socket),
        };
        Ok(Self {
            stream: BufReader::new(stream),
            token: token.to_owned(),
            headers: Vec::new(),
        })
    }

    pub fn get(&mut self, path: &str) -> Result<Value> {
        self.request("GET", path, "")
    }

    pub fn put(&mut self, path: &str, body: &Value) -> Result<Value> {
        self.request("PUT", path, &body.to_string())
    }

    /// Returns a header of the last response.
    pub fn header(&self, name: &str) -> Option<&str> {
        let header = self.headers.iter().find(|(found, _)| found == name);
        header.map(|(_, value)| value.as_str())
    }

    /// Leaves the connection idle. The caller has already made a successful request on it.
    pub fn into_session(self) -> IdleSession {
        idle_session(self.stream)
    }

    /// Returns the body of the response, or `Null` if it is empty. A status above 299 is an error.
    fn request(&mut self, method: &str, path: &str, body: &str) -> Result<Value> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: cluster\r\nauthorization: Bearer {}\r\n\
             content-length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        self.stream.get_mut().write_all(request.as_bytes())?;
        let status = self.read_line()?;
        self.headers.clear();
        while let Some((name, value)) = self.read_line()?.split_once(": ") {
            self.headers.push((name.to_lowercase(), value.to_owned()));
        }
        let body = self.read_body()?;
        ensure!(status.starts_with("HTTP/1.1 2"), "{path}: {status}: {body}");
        match body.is_empty() {
            true => Ok(Value::Null),
            false => serde_json::from_str(&body).with_context(|| format!("{path}: {body}")),
        }
    }

    fn read_body(&mut self) -> Result<String> {
        let mut body = Vec::new();
        if let Some(length) = self.header("content-length") {
            let length = length.parse()?;
            self.stream.by_ref().take(length).read_to_end(&mut body)?;
        } else if self.header("transfer-encoding").is_some() {
            loop {
                let length = u64::from_str_radix(&self.read_line()?, 16)?;
                self.stream.by_ref().take(length).read_to_end(&mut body)?;
                self.read_line()?;
                if length == 0 {
                    break;
                }
            }
        }
        Ok(String::from_utf8(body)?)
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }
}
