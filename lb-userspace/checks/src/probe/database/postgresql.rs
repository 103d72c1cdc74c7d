//! PostgreSQL's protocol: TLS, the login, and simple queries.

use bytes::{Buf as _, BytesMut};
use fallible_iterator::FallibleIterator as _;
use lb_config::Password;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{DataRowBody, ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use tokio::net::TcpStream;

use super::connection::{Account, Error};
use super::response::{Fields, QueryResult, text_value};
use super::wire::{ANSWER_MAX, Wire, WireError};
use crate::probe::connect::{Purpose, connect};
use crate::probe::peer::Peer;

/// The message that ends a session.
pub const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// The OID of the type `boolean`.
const BOOLEAN: u32 = 16;

/// The request that cancels the running query of a session. It needs a connection of its own.
#[derive(Clone, Debug)]
pub struct Cancellation {
    peer: Peer,
    process: i32,
    key: i32,
}

impl Cancellation {
    pub async fn send(self) -> std::io::Result<()> {
        let Peer {
            address,
            ports,
            send_proxy,
            ..
        } = self.peer;
        let mut wire = Wire::new(connect(address, ports, Purpose::Request, send_proxy).await?);
        let mut request = BytesMut::new();
        frontend::cancel_request(self.process, self.key, &mut request);
        wire.send(&request).await;
        // The server closes the connection when it has read the request.
        let _ = wire.receive(|_| Ok(None::<()>)).await;
        Ok(())
    }
}

pub async fn log_in(
    account: &Account,
    stream: TcpStream,
    password: Option<&Password>,
    cancellation: &mut Option<Cancellation>,
) -> Result<Wire, Error> {
    let (mut wire, has_tls) = negotiate_tls(account, stream).await?;
    let user = account.user();
    let database = account.login.database.as_deref().unwrap_or("postgres");
    let parameters = [
        ("user", user),
        ("database", database),
        ("application_name", "lb"),
    ];
    let mut request = BytesMut::new();
    frontend::startup_message(parameters, &mut request)?;
    let password = || match password {
        Some(Password(password)) => Ok(password.as_bytes()),
        None => Err(Error::Password("the server asks for a password".to_owned())),
    };
    let mut scram = None;
    loop {
        if !request.is_empty() {
            wire.send(&request.split()).await;
        }
        match (wire.receive(parse_message).await?, &mut scram) {
            (Message::AuthenticationSasl(_), None) => {
                let exchange = ScramSha256::new(password()?, ChannelBinding::unsupported());
                frontend::sasl_initial_response(SCRAM_SHA_256, exchange.message(), &mut request)?;
                scram = Some(exchange);
            }
            (Message::AuthenticationSaslContinue(body), Some(exchange)) => {
                exchange.update(body.data())?;
                frontend::sasl_response(exchange.message(), &mut request)?;
            }
            (Message::AuthenticationSaslFinal(body), Some(exchange)) => {
                exchange.finish(body.data())?;
                scram = None;
            }
            (Message::AuthenticationMd5Password(body), None) => {
                let hash = md5_hash(user.as_bytes(), password()?, body.salt());
                frontend::password_message(hash.as_bytes(), &mut request)?;
            }
            (Message::AuthenticationCleartextPassword, None) => {
                let password = password()?;
                if !has_tls && !account.login.allow_cleartext {
                    return Err(Error::Cleartext);
                }
                frontend::password_message(password, &mut request)?;
            }
            (Message::AuthenticationGss | Message::AuthenticationSspi, _) => {
                let fix = "use scram-sha-256 for this user in pg_hba.conf";
                return Err(Error::Login("the server asks for Kerberos".to_owned(), fix));
            }
            (Message::ErrorResponse(body), _) => return Err(login_error(&body)),
            (Message::BackendKeyData(body), _) => {
                *cancellation = Some(Cancellation {
                    peer: account.peer.clone(),
                    process: body.process_id(),
                    key: body.secret_key(),
                });
            }
            (Message::ReadyForQuery(_), None) => return Ok(wire),
            (
                Message::AuthenticationOk
                | Message::ParameterStatus(_)
                | Message::NoticeResponse(_),
                _,
            ) => {}
            _ => return Err(WireError::Invalid.into()),
        }
    }
}

/// Returns the connection, and true if it uses TLS.
async fn negotiate_tls(account: &Account, stream: TcpStream) -> Result<(Wire, bool), Error> {
    let Some(tls) = &account.tls else {
        return Ok((Wire::new(Box::new(stream)), false));
    };
    let (mut wire, mut request) = (Wire::new(stream), BytesMut::new());
    frontend::ssl_request(&mut request);
    wire.send(&request).await;
    match wire.receive(|buffer| Ok(buffer.try_get_u8().ok())).await? {
        b'S' => Ok((account.start_tls(wire.into_stream()?).await?, true)),
        b'N' if tls.required => Err(Error::NoTls),
        b'N' => Ok((Wire::new(Box::new(wire.into_stream()?)), false)),
        // The server could not start a process for the session.
        b'E' => Err(Error::Full(
            "no process for the session".to_owned(),
            "the process limit",
        )),
        _ => Err(WireError::Invalid.into()),
    }
}

pub async fn query(wire: &mut Wire, query: &str) -> Result<QueryResult, Error> {
    let mut request = BytesMut::new();
    frontend::query(query, &mut request)?;
    wire.send(&request).await;
    let (mut columns, mut rows, mut failure) = (Vec::new(), Vec::new(), None);
    loop {
        match wire.receive(parse_message).await? {
            Message::RowDescription(body) => {
                let fields = body.fields();
                columns = fields
                    .map(|field| Ok((field.name().to_owned(), field.type_oid())))
                    .collect()?;
            }
            Message::DataRow(body) => rows.push(parse_row(&columns, &body)?),
            Message::ErrorResponse(body) => {
                let text = field(&body, b'M');
                // `V` is not translated, but PgBouncer only sends `S`.
                if b"VS".iter().any(|kind| field(&body, *kind) == "FATAL") {
                    return Err(Error::Ended(text));
                }
                failure = Some(match &*field(&body, b'C') {
                    "42501" => Error::Denied(text),
                    _ => Error::Server(format!("the query fails: {text}")),
                });
            }
            Message::ReadyForQuery(_) => return failure.map_or(Ok(QueryResult::Rows(rows)), Err),
            _ => {}
        }
    }
}

fn parse_row(columns: &[(String, u32)], body: &DataRowBody) -> Result<Fields, Error> {
    let ranges: Vec<_> = body.ranges().collect()?;
    let values = columns.iter().zip(ranges).map(|((name, kind), range)| {
        let value = match range.and_then(|range| body.buffer().get(range)) {
            Some(text) if *kind == BOOLEAN => (text == b"t").into(),
            text => text_value(text),
        };
        (name.clone(), value)
    });
    Ok(values.collect())
}

fn parse_message(buffer: &mut BytesMut) -> Result<Option<Message>, WireError> {
    // The parser reserves memory for the length in the header. Text of another protocol gives a
    // very large length.
    match Header::parse(buffer).map_err(|_| WireError::Invalid)? {
        Some(header) if header.len() as usize > ANSWER_MAX && header.tag() == b'D' => {
            Err(WireError::TooLong)
        }
        Some(header) if header.len() as usize > ANSWER_MAX => Err(WireError::Invalid),
        _ => Message::parse(buffer).map_err(|_| WireError::Invalid),
    }
}

fn login_error(body: &ErrorResponseBody) -> Error {
    let text = field(body, b'M');
    // PgBouncer has the code 08P01 for all of its errors.
    match &*field(body, b'C') {
        "28P01" => Error::Password(text),
        "08P01" if text.contains("authentication failed") || text.contains("no such user") => {
            Error::Password(text)
        }
        "28000" => Error::Login(text, "create the user, and allow it in pg_hba.conf"),
        "3D000" | "42501" => Error::Login(
            text,
            "set `database` in `login` to one that the user may connect to",
        ),
        // A limit of the role or the database. A full server names "roles", too, since PostgreSQL 16.
        "53300" if text.contains("too many connections for") => {
            Error::Login(text, "increase its CONNECTION LIMIT")
        }
        "53300" => Error::Full(text, "max_connections"),
        "08P01" if text.contains("no more connections") => Error::Full(text, "max_client_conn"),
        _ => Error::Server(text),
    }
}

/// Returns a field of an error, or an empty text.
fn field(body: &ErrorResponseBody, kind: u8) -> String {
    let found = body.fields().find(|field| Ok(field.type_() == kind));
    let text = found
        .ok()
        .flatten()
        .map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned());
    text.unwrap_or_default()
}
