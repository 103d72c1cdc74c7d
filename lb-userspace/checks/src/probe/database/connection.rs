//! A connection to a database after its login, in any of the protocols.

use std::collections::BTreeMap;

use lb_config::{Check, Login, Password, Protocol, Tls};
use lb_engine::Outcome;
use tokio::net::TcpStream;

use super::response::{QueryResult, Response};
use super::wire::{ANSWER_MAX, Wire, WireError};
use super::{mongodb, mysql, postgresql, redis};
use crate::probe::check::CheckResult;
use crate::probe::connect::explain_error;
use crate::probe::peer::Peer;

/// Maximum number of characters of a server's error message.
const MESSAGE_MAX: usize = 200;

/// Everything that a login needs, except for the password.
#[derive(Debug)]
pub struct Account {
    pub protocol: Protocol,
    pub peer: Peer,
    pub tls: Option<Tls>,
    pub login: Login,
    /// Maximum size of the answer to a query, in bytes.
    pub answer_max: usize,
}

/// Why a login or a query has failed. The texts in the tuple variants come from the server.
#[derive(Debug)]
pub enum Error {
    Wire(WireError),
    /// The user or the password is wrong.
    Password(String),
    /// The login is rejected for another reason, with the fix.
    Login(String, &'static str),
    /// The user lacks a privilege for a query.
    Denied(String),
    /// The server has reached a connection limit, with the name of its setting.
    Full(String, &'static str),
    /// The server cannot parse a query.
    Syntax(String),
    /// The server ends the session.
    Ended(String),
    /// Any other error of the server.
    Server(String),
    /// The server declines TLS, which is required.
    NoTls,
    /// The server asks for the password in plain text without TLS, which is not allowed.
    Cleartext,
    /// The TLS handshake has failed.
    Tls(std::io::Error),
}

impl From<WireError> for Error {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

/// Errors of the protocol crates.
impl From<std::io::Error> for Error {
    fn from(_: std::io::Error) -> Self {
        Self::Wire(WireError::Invalid)
    }
}

impl Error {
    /// Returns the result of the check, with the fix.
    fn explain(self, protocol: Protocol, peer: &Peer) -> CheckResult {
        let quote = |text: &str| peer.escape(text.as_bytes(), MESSAGE_MAX);
        let rejected = |detail| (Outcome::LoginRejected, detail);
        if matches!(self, Self::Cleartext) {
            peer.was_denied_cleartext
                .store(true, std::sync::atomic::Ordering::Relaxed);
        }
        match self {
            Self::Wire(error) => error.explain(protocol),
            Self::Password(text) if peer.has_login() => rejected(format!(
                "password rejected ({}); correct the user or the password in `login`",
                quote(&text)
            )),
            Self::Password(text) => (
                Outcome::LoginRequired,
                format!(
                    "password required ({}); add login = {{ user = \"lb\", password_file = \"FILE\" }} \
                 to the pool",
                    quote(&text)
                ),
            ),
            Self::Login(text, fix) => rejected(format!("login rejected ({}); {fix}", quote(&text))),
            Self::Denied(text) => rejected(format!(
                "privilege missing ({}); grant it to the user in `login`",
                quote(&text)
            )),
            Self::Full(text, setting) => (
                Outcome::TooManyConnections,
                format!(
                    "too many connections ({}); increase {setting} of the server, or set \
                     `max_connections` in lb",
                    quote(&text)
                ),
            ),
            Self::Ended(text) => (Outcome::Closed, quote(&text)),
            Self::Server(text) | Self::Syntax(text) => (Outcome::UnexpectedStatus, quote(&text)),
            Self::NoTls => (
                Outcome::TlsFailed,
                "it does not offer TLS: enable TLS on the server, or remove `tls`".to_owned(),
            ),
            Self::Cleartext => rejected(
                "password not sent (the server asks for it in plain text, without TLS); use \
                 scram-sha-256 in pg_hba.conf, enable TLS on the server, or set \
                 allow_cleartext = true in `login` of the file"
                    .to_owned(),
            ),
            Self::Tls(error) => explain_error(&error),
        }
    }
}

impl Account {
    /// Returns `None` if the check sends no queries.
    pub fn new(check: &Check, peer: &Peer) -> Option<Self> {
        Some(Self {
            protocol: check.kind.protocol()?,
            peer: peer.clone(),
            tls: check.tls.clone(),
            login: check.login.clone().unwrap_or_default(),
            answer_max: ANSWER_MAX,
        })
    }

    /// Returns the user for PostgreSQL and MySQL.
    pub fn user(&self) -> &str {
        self.login.user.as_deref().unwrap_or(Login::USER)
    }

    /// Logs in on a new TCP connection.
    pub async fn log_in(
        &self,
        stream: TcpStream,
        password: Option<&Password>,
    ) -> Result<Connection, CheckResult> {
        let (mut cancellation, port) = (None, stream.local_addr().map_or(0, |it| it.port()));
        let wire = match self.protocol {
            Protocol::Postgresql => {
                postgresql::log_in(self, stream, password, &mut cancellation).await
            }
            Protocol::Mysql => mysql::log_in(self, stream, password).await,
            Protocol::Redis => redis::log_in(self, stream, password).await,
            Protocol::Mongodb => self.start_tls(stream).await,
        };
        let mut wire = wire.map_err(|error| error.explain(self.protocol, &self.peer))?;
        wire.answer_max = self.answer_max;
        Ok(Connection {
            protocol: self.protocol,
            wire,
            port,
            denied: BTreeMap::new(),
            cancellation,
        })
    }

    /// Performs the TLS handshake if TLS is configured.
    pub async fn start_tls(&self, stream: TcpStream) -> Result<Wire, Error> {
        let stream = self.peer.start_tls(stream).await;
        Ok(Wire::new(stream.map_err(Error::Tls)?))
    }
}

/// What happens to a query for which the user lacks a privilege.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denied {
    /// It is skipped.
    IsSkipped,
    /// It is skipped, unless it is the first query.
    FailsFirst,
}

/// An open connection. Dropping it ends the session, so that the server logs no error.
#[derive(Debug)]
pub struct Connection {
    protocol: Protocol,
    wire: Wire,
    /// Its source port.
    port: u16,
    /// The skipped queries with their errors. They are not sent again on this connection, because
    /// the server may log each error.
    denied: BTreeMap<String, String>,
    /// The other servers end a waiting query when its connection is closed.
    pub cancellation: Option<postgresql::Cancellation>,
}

impl Connection {
    /// Runs the queries one after the other.
    pub async fn run(
        &mut self,
        queries: &[String],
        denied: Denied,
        peer: &Peer,
    ) -> Result<Response, CheckResult> {
        let mut response = Response {
            port: self.port,
            ..Response::default()
        };
        for (index, query) in queries.iter().enumerate() {
            let may_skip = index > 0 || denied == Denied::IsSkipped;
            if !(may_skip && self.denied.contains_key(query)) {
                match self.query(query).await {
                    Ok(result) => response.results.push(result),
                    Err(error @ Error::Denied(_)) if may_skip => {
                        let (_, why) = error.explain(self.protocol, peer);
                        self.denied.insert(query.clone(), why);
                    }
                    Err(error) => return Err(error.explain(self.protocol, peer)),
                }
            }
            let why = self.denied.get(query).filter(|_| may_skip);
            response
                .warnings
                .extend(why.map(|why| format!("query {} is skipped: {why}", index + 1)));
        }
        Ok(response)
    }

    async fn query(&mut self, query: &str) -> Result<QueryResult, Error> {
        let wire = &mut self.wire;
        match self.protocol {
            Protocol::Postgresql => postgresql::query(wire, query).await,
            Protocol::Mysql => mysql::query(wire, query).await,
            Protocol::Redis => redis::query(wire, query).await,
            Protocol::Mongodb => mongodb::query(wire, query).await,
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.wire.send_last(match self.protocol {
            Protocol::Postgresql => postgresql::TERMINATE,
            Protocol::Mysql => mysql::QUIT,
            Protocol::Redis | Protocol::Mongodb => &[],
        });
    }
}
