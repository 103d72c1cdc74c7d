//! How checks connect to a server: its address, source ports and credentials.
//!
//! A full TLS handshake needs a signature on both sides. So TLS sessions with each server are
//! cached, and later connections resume them. A resumed session shows no certificate, so the cache is
//! emptied each minute.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use lb_config::{CheckKind, ParsedResponse, Pool, ProxyVersion, Secrets, Sender, Server};
use lb_engine::{Certificate, CheckReport};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, HandshakeKind};
use tracing::warn;

use super::connect::{Purpose, SourcePorts, connect};
use super::http::Token;
use super::recognition::Recognition;
use super::service_port::ServicePort;
use super::stream::Stream;
use crate::credentials::{
    CredentialFiles, CredentialSettings, Credentials, Validity, explain_tls_error, format_time,
    is_due_daily,
};

/// Maximum number of cached sessions per server. A server may send several at once, and each one is
/// used once.
const MAX_SESSIONS: usize = 8;

/// Time after which the next connection makes a full handshake.
const SESSION_LIFETIME: Duration = Duration::from_mins(1);

/// The credentials for a pool. All of its servers share them.
#[derive(Clone, Debug, Default)]
pub struct PoolCredentials {
    checks: Option<Arc<CredentialFiles>>,
    agents: Option<Arc<CredentialFiles>>,
    /// See [`PeerSecurity::rejections`].
    rejections: Arc<AtomicU64>,
    secrets: Arc<Secrets>,
}

impl PoolCredentials {
    /// Returns the credentials for the servers of `pool`.
    pub fn new(pool: &Pool) -> Self {
        let check = &pool.check;
        Self {
            checks: CredentialFiles::new(&pool.name, CredentialSettings::of(check)),
            agents: CredentialFiles::new(
                &pool.name,
                CredentialSettings {
                    tls: check.agent.tls.clone(),
                    ..CredentialSettings::default()
                },
            ),
            rejections: Arc::default(),
            secrets: Arc::new(Secrets::of_pool(pool)),
        }
    }

    /// Returns how to reach the check port of `server`.
    pub fn to_server(&self, pool: &Pool, server: &Server, ports: SourcePorts) -> Peer {
        let (address, files) = (server.check_address, self.checks.as_ref());
        Peer {
            send_proxy: pool.check_proxy_version(server),
            uses_http2: matches!(pool.check.kind, CheckKind::Grpc { .. }),
            recognition: Recognition::new(pool, server, ports).map(Arc::new),
            token: (pool.check.login_path.clone())
                .zip(
                    pool.check
                        .login
                        .as_ref()
                        .and_then(|login| login.user.clone()),
                )
                .map(|(path, user)| Arc::new(Token::new(path, user))),
            ..Peer::new(address, ports, files, self, server)
        }
    }

    /// Returns how to reach the port for the agent check of `server`, or `None` if it has none.
    pub fn to_agent(&self, server: &Server, ports: SourcePorts) -> Option<Peer> {
        let address = server.agent_address?;
        Some(Peer::new(
            address,
            ports,
            self.agents.as_ref(),
            self,
            server,
        ))
    }
}

/// Address for a health check or an agent check of a server, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Peer {
    /// IP address and port.
    pub address: SocketAddr,
    pub ports: SourcePorts,
    pub service_port: ServicePort,
    /// The header of the PROXY protocol with which connections begin.
    pub send_proxy: Option<ProxyVersion>,
    /// True if a TLS handshake asks for HTTP/2.
    pub uses_http2: bool,
    /// `None` if the server gets the secrets without being recognized first.
    pub recognition: Option<Arc<Recognition>>,
    token: Option<Arc<Token>>,
    /// `None` if no TLS, no headers and no login are configured.
    security: Option<Arc<PeerSecurity>>,
    secrets: Arc<Secrets>,
    sender: Arc<Sender>,
    /// True if the server has asked for the password in plain text, and has not got it.
    pub was_denied_cleartext: Arc<AtomicBool>,
}

/// Credentials for one server, and what its certificate has to match.
#[derive(Debug)]
struct PeerSecurity {
    server: lb_config::ServerName,
    files: Arc<CredentialFiles>,
    /// Name that the server's certificate has to contain.
    name: Option<ServerName<'static>>,
    sessions: Mutex<Option<SessionCache>>,
    certificate: Mutex<CertificateState>,
    /// How often a server of the pool has begun to fail the verification. All servers then get a full
    /// handshake, because the engine compares their results.
    rejections: Arc<AtomicU64>,
}

/// TLS sessions with one server. They are only valid with the same credentials.
#[derive(Debug)]
struct SessionCache {
    credentials: Arc<Credentials>,
    config: Arc<ClientConfig>,
    created: Instant,
    /// The value of [`PeerSecurity::rejections`] at that time.
    rejections: u64,
}

/// What the handshakes have shown about the server's certificate.
#[derive(Debug, Default)]
struct CertificateState {
    /// The validity period of the last certificate that has passed the verification.
    validity: Option<Validity>,
    verified_at: Option<Instant>,
    rejected_since: Option<Instant>,
    /// Time of the last warning in the log.
    last_warning: Option<Instant>,
}

impl Peer {
    fn new(
        address: SocketAddr,
        ports: SourcePorts,
        files: Option<&Arc<CredentialFiles>>,
        pool: &PoolCredentials,
        server: &Server,
    ) -> Self {
        let security = files.map(|files| {
            let tls = files.settings.tls.as_ref();
            let name = lb_tls::expected_name(tls, server, address.ip());
            Arc::new(PeerSecurity {
                server: server.name.clone(),
                files: Arc::clone(files),
                name,
                sessions: Mutex::default(),
                certificate: Mutex::default(),
                rejections: Arc::clone(&pool.rejections),
            })
        });
        Self {
            address,
            ports,
            send_proxy: None,
            uses_http2: false,
            recognition: None,
            token: None,
            security,
            service_port: ServicePort::new(server.address),
            secrets: Arc::clone(&pool.secrets),
            sender: Arc::new(Sender::of(server)),
            was_denied_cleartext: Arc::default(),
        }
    }

    /// Returns a peer without credentials.
    #[cfg(test)]
    pub fn plain(address: SocketAddr) -> Self {
        Self {
            address,
            ports: SourcePorts::outside(&(1024..=32_767)),
            send_proxy: None,
            uses_http2: false,
            recognition: None,
            token: None,
            security: None,
            service_port: ServicePort::new(address),
            was_denied_cleartext: Arc::default(),
            secrets: Arc::default(),
            sender: Arc::new(Sender {
                ip: address.ip(),
                host_name: None,
                ports: [address.port(); 2],
            }),
        }
    }

    /// Makes the cached TLS sessions older by `time`.
    #[cfg(test)]
    pub fn age_sessions(&self, time: Duration) {
        let mut sessions = self.security.as_ref().unwrap().sessions.lock();
        sessions.as_mut().unwrap().created -= time;
    }

    /// Returns a response of this server, for conditions.
    pub fn parse<'a>(&'a self, bytes: &'a [u8]) -> ParsedResponse<'a> {
        ParsedResponse::parse(bytes).sent_by(&self.sender)
    }

    /// Like [`Self::parse`], if `bytes` are the text of `json`.
    pub fn with_json<'a>(&'a self, bytes: &'a [u8], json: serde_json::Value) -> ParsedResponse<'a> {
        ParsedResponse::with_json(bytes, json).sent_by(&self.sender)
    }

    /// Recognizes the server, if that is still needed. Call this before a request with secrets.
    ///
    /// # Errors
    /// The report of a check without secrets. The server must not get the request.
    pub async fn recognize(&self) -> Result<(), Box<CheckReport>> {
        match &self.recognition {
            // Boxed, because this future is large and rarely needed.
            Some(recognition) if !recognition.is_recognized() => Box::pin(recognition.run()).await,
            _ => Ok(()),
        }
    }

    /// Connects, with a TLS handshake if TLS is configured.
    ///
    /// # Errors
    /// The connection or the handshake failed. [`explain_error`](super::connect::explain_error)
    /// describes the error.
    pub async fn connect(&self, purpose: Purpose) -> io::Result<Stream> {
        let stream = connect(self.address, self.ports, purpose, self.send_proxy).await?;
        self.start_tls(stream).await
    }

    /// Performs the TLS handshake if TLS is configured.
    ///
    /// # Errors
    /// See `connect`.
    pub async fn start_tls(&self, stream: TcpStream) -> io::Result<Stream> {
        let (stream, verified) = self.handshake(stream).await?;
        verified.map(|()| stream)
    }

    /// Like [`Self::start_tls`], but also returns the connection if the certificate is rejected after
    /// the handshake. Such a connection must not get a password.
    ///
    /// # Errors
    /// See `connect`.
    pub async fn handshake(&self, stream: TcpStream) -> io::Result<(Stream, io::Result<()>)> {
        let (Some(security), Some(credentials)) = (&self.security, self.credentials().await?)
        else {
            return Ok((Box::new(stream), Ok(())));
        };
        let Some(config) = security.client_config(&credentials) else {
            return Ok((Box::new(stream), Ok(())));
        };
        let name = security.name.clone();
        let name = name.ok_or_else(|| io::Error::other("server_name is not a host name"))?;
        let protocols = Vec::from_iter(self.uses_http2.then(|| b"h2".to_vec()));
        let connector = TlsConnector::from(config);
        // Boxed, because this future is large, and would be copied for each check without TLS.
        let handshake = Box::pin(connector.with_alpn(protocols).connect(name.clone(), stream));
        match handshake.await {
            Ok(stream) => {
                let connection = stream.get_ref().1;
                let verified = match &credentials.verifier {
                    Some(verifier) if credentials.verifies_late => verifier
                        .for_server(security.server.as_str())
                        .verify_chain(connection.peer_certificates(), &name),
                    _ => Ok(()),
                };
                match verified {
                    Ok(()) => security.record_verified(connection),
                    Err(_) => security.record_rejected(),
                }
                Ok((Box::new(stream), verified.map_err(io::Error::other)))
            }
            Err(error) if explain_tls_error(&error).is_some() => {
                let cause = error
                    .get_ref()
                    .and_then(|it| it.downcast_ref::<rustls::Error>());
                if matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
                    security.record_rejected();
                }
                Err(error)
            }
            Err(error) => {
                let why = format!("it closed the connection during the TLS handshake: {error}");
                Err(io::Error::other(rustls::Error::General(why)))
            }
        }
    }

    /// Returns the current credentials, or `None` if there are none.
    ///
    /// # Errors
    /// A file cannot be read.
    pub async fn credentials(&self) -> io::Result<Option<Arc<Credentials>>> {
        let Some(security) = &self.security else {
            return Ok(None);
        };
        let credentials = security.files.credentials().await;
        credentials
            .map(Some)
            .map_err(|why| io::Error::other(why.to_string()))
    }

    /// Returns the value of the header `Host`. With TLS, that has the name of the handshake, because
    /// servers such as Jetty compare the two.
    pub fn authority(&self) -> String {
        let security = self.security.as_ref();
        let tls = security.filter(|security| security.files.settings.tls.is_some());
        match tls.and_then(|security| security.name.as_ref()) {
            Some(ServerName::DnsName(name)) => format!("{}:{}", name.as_ref(), self.address.port()),
            _ => self.address.to_string(),
        }
    }

    /// Returns the token, if the server exchanges the login for one.
    pub fn token(&self) -> Option<&Token> {
        self.token.as_deref()
    }

    /// Returns true if the pool has a `login`.
    pub fn has_login(&self) -> bool {
        let security = self.security.as_ref();
        security.is_some_and(|security| security.files.settings.login.is_some())
    }

    /// Removes secrets from a server's answer, because some servers echo the request.
    pub fn redact(&self, answer: &[u8]) -> String {
        let mut token = Secrets::default();
        if let Some(value) = self.token().and_then(Token::value) {
            token.add(value.as_bytes());
        }
        let security = self.security.as_ref();
        match security.and_then(|security| security.files.current()) {
            Some(credentials) => {
                Secrets::hide_all(&[&self.secrets, &credentials.secrets, &token], answer)
            }
            None => Secrets::hide_all(&[&self.secrets], answer),
        }
    }

    /// Removes secrets from a text of the configuration, such as a path.
    pub fn redact_setting(&self, text: &str) -> String {
        self.secrets.hide(text)
    }

    /// Returns a warning if the server's certificate, its CA or the client's certificate expires soon.
    pub fn expiry_warning(&self) -> Option<String> {
        let security = self.security.as_ref()?;
        let server_warning = security.warn_about_expiry();
        let credentials = security.files.current();
        let client_warning = credentials.as_ref().and_then(|it| it.expiry_warning());
        let ca_warning = credentials.and_then(|it| it.verifier.as_ref()?.expiry_warning());
        let warnings = Vec::from_iter(
            [server_warning, client_warning, ca_warning]
                .into_iter()
                .flatten(),
        );
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Returns what is known about the server's certificate, or `None` if it is not verified.
    pub fn certificate(&self) -> Option<Box<Certificate>> {
        let security = self.security.as_ref().filter(|it| it.verifies())?;
        let state = security.certificate.lock();
        let expiry = state.validity.map(Validity::to_status);
        Some(Box::new(Certificate {
            verified_at: state.verified_at,
            expiry,
            rejected_since: state.rejected_since,
        }))
    }
}

impl PeerSecurity {
    fn verifies(&self) -> bool {
        let tls = self.files.settings.tls.as_ref();
        tls.is_some_and(|tls| tls.verify)
    }

    /// Stores the server's certificate after a full handshake.
    fn record_verified(&self, connection: &ClientConnection) {
        let mut state = self.certificate.lock();
        state.rejected_since = None;
        if self.verifies() && connection.handshake_kind() != Some(HandshakeKind::Resumed) {
            let chain = connection.peer_certificates();
            state.validity = chain.and_then(|chain| Validity::of(chain.first()?));
            state.verified_at = Some(Instant::now());
        }
    }

    fn record_rejected(&self) {
        let mut state = self.certificate.lock();
        if state.rejected_since.is_none() {
            state.rejected_since = Some(Instant::now());
            self.rejections.fetch_add(1, Relaxed);
        }
    }

    /// Returns a warning if the server's certificate expires soon, and logs it once a day.
    fn warn_about_expiry(&self) -> Option<String> {
        let mut state = self.certificate.lock();
        let validity = state.validity.filter(|validity| validity.expires_soon())?;
        let date = format_time(validity.not_after);
        if is_due_daily(&mut state.last_warning) {
            let (pool, server) = (&self.files.pool, &self.server);
            warn!(%pool, %server, "the server's certificate expires on {date}: renew it, or its \
                                   checks will fail");
        }
        Some(format!("its certificate expires on {date}"))
    }

    /// Returns the TLS settings for the next connection, or `None` without TLS.
    fn client_config(&self, credentials: &Arc<Credentials>) -> Option<Arc<ClientConfig>> {
        let shared_config = credentials.tls.as_ref()?;
        let validity = self.certificate.lock().validity;
        let has_expired = validity.is_some_and(|it| it.not_after < SystemTime::now());
        let rejections = self.rejections.load(Relaxed);
        let mut sessions = self.sessions.lock();
        if let Some(cache) = &*sessions
            && Arc::ptr_eq(&cache.credentials, credentials)
            && cache.created.elapsed() < SESSION_LIFETIME
            && cache.rejections == rejections
            && !has_expired
        {
            return Some(Arc::clone(&cache.config));
        }
        let mut config = ClientConfig::clone(shared_config);
        config.resumption = Resumption::in_memory_sessions(MAX_SESSIONS);
        if let Some(verifier) = &credentials.verifier
            && !credentials.verifies_late
        {
            let own = verifier.for_server(self.server.as_str());
            config.dangerous().set_certificate_verifier(Arc::new(own));
        }
        let config = Arc::new(config);
        *sessions = Some(SessionCache {
            credentials: Arc::clone(credentials),
            config: Arc::clone(&config),
            created: Instant::now(),
            rejections,
        });
        Some(config)
    }
}
