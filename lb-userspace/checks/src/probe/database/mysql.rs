//! The protocol of MySQL and MariaDB: TLS, the login, and text queries.

use bytes::{BufMut as _, BytesMut};
use lb_config::Password;
use lb_host::process::panics::catch_panic;
use mysql_common::auth::plugins::{self, AuthProc, ChallengeResponsePlugin as _};
use mysql_common::collations::CollationId;
use mysql_common::constants::{CapabilityFlags as Capabilities, Command};
use mysql_common::io::ParseBuf;
use mysql_common::packets::{
    AuthPlugin, AuthSwitchRequest, Column, ErrPacket, HandshakePacket, HandshakeResponse,
    SslRequest,
};
use mysql_common::proto::MySerialize;
use mysql_common::proto::codec::PacketCodec;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::connection::{Account, Error};
use super::response::{Fields, QueryResult, text_value};
use super::wire::{ANSWER_MAX, Wire, WireError};
use crate::probe::stream::Stream;

/// The packet that ends a session: COM_QUIT.
pub const QUIT: &[u8] = b"\x01\0\0\0\x01";

/// The first byte of a packet, if it is not a row.
const OK: u8 = 0x00;
const MORE_DATA: u8 = 0x01;
const EOF_OR_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;
/// A NULL in a row.
const NULL: u8 = 0xfb;

const CAPABILITIES: Capabilities = Capabilities::CLIENT_LONG_PASSWORD
    .union(Capabilities::CLIENT_PROTOCOL_41)
    .union(Capabilities::CLIENT_SECURE_CONNECTION)
    .union(Capabilities::CLIENT_PLUGIN_AUTH)
    .union(Capabilities::CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA);

/// The packets of a login or of one command, which are numbered together.
struct Exchange(PacketCodec);

impl Exchange {
    fn new() -> Self {
        let mut codec = PacketCodec::default();
        codec.max_allowed_packet = ANSWER_MAX;
        Self(codec)
    }

    async fn send<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        wire: &mut Wire<S>,
        mut payload: &[u8],
    ) -> Result<(), Error> {
        let mut packet = BytesMut::new();
        self.0
            .encode(&mut payload, &mut packet)
            .map_err(|_| WireError::TooLong)?;
        wire.send(&packet).await;
        Ok(())
    }

    /// Returns the next packet, or the error that it contains.
    async fn receive<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        wire: &mut Wire<S>,
    ) -> Result<Vec<u8>, Error> {
        let mut packet = Vec::new();
        let parse = |buffer: &mut BytesMut| match self.0.decode(buffer, &mut packet) {
            Ok(is_complete) => Ok(is_complete.then_some(())),
            Err(_) => Err(WireError::Invalid),
        };
        wire.receive(parse).await?;
        match packet.first() {
            Some(&ERROR) => Err(parse_error(&packet)?),
            Some(_) => Ok(packet),
            None => Err(WireError::Invalid.into()),
        }
    }
}

/// What the authentication methods need to know.
#[derive(Clone, Copy)]
struct Context<'a> {
    password: &'a [u8],
    nonce: &'a [u8],
    has_tls: bool,
}

impl plugins::Context for Context<'_> {
    fn pass(&self) -> &[u8] {
        self.password
    }

    fn is_ipc_transport(&self) -> bool {
        false
    }

    fn is_tls_transport(&self) -> bool {
        self.has_tls
    }

    fn scramble(&self) -> &[u8] {
        self.nonce
    }

    fn server_key_pem(&self) -> Option<&[u8]> {
        None
    }
}

pub async fn log_in(
    account: &Account,
    stream: TcpStream,
    password: Option<&Password>,
) -> Result<Wire, Error> {
    let (mut plain, mut exchange) = (Wire::new(stream), Exchange::new());
    let greeting = exchange.receive(&mut plain).await?;
    let greeting: HandshakePacket<'_> = ParseBuf(&greeting).parse(())?;
    let mut capabilities = CAPABILITIES & greeting.capabilities();
    capabilities.set(
        Capabilities::CLIENT_CONNECT_WITH_DB,
        account.login.database.is_some(),
    );
    let has_tls =
        account.tls.is_some() && greeting.capabilities().contains(Capabilities::CLIENT_SSL);
    let (mut wire, trusted): (Wire, _) = if has_tls {
        capabilities |= Capabilities::CLIENT_SSL;
        let collation = CollationId::UTF8MB4_GENERAL_CI as u8;
        let request = SslRequest::new(capabilities, ANSWER_MAX as u32, collation);
        exchange.send(&mut plain, &serialize(&request)).await?;
        let (stream, verified) = account
            .peer
            .handshake(plain.into_stream()?)
            .await
            .map_err(Error::Tls)?;
        (Wire::new(stream), verified.map_err(Error::Tls))
    } else {
        let is_required = account.tls.as_ref().is_some_and(|tls| tls.required);
        let trusted = if is_required {
            Err(Error::NoTls)
        } else {
            Ok(())
        };
        (Wire::new(Box::new(plain.into_stream()?)), trusted)
    };
    // A server that is not trusted gets a login without the password. The server rejects it, but
    // does not count it for `max_connect_errors`, as it would count an unfinished handshake.
    let password = password
        .filter(|_| trusted.is_ok())
        .map_or("", |password| &password.0);
    let context = Context {
        password: password.as_bytes(),
        nonce: &greeting.nonce(),
        has_tls,
    };
    let login = (account.user(), account.login.database.as_deref());
    let authenticated = answer_greeting(
        (&mut wire, &mut exchange),
        &greeting,
        capabilities,
        login,
        context,
    )
    .await;
    // MariaDB has the same error for a wrong password and for a login without the required TLS.
    let declines_tls = !has_tls && greeting.capabilities().contains(Capabilities::CLIENT_SSL);
    let authenticated = authenticated.map_err(|error| match error {
        Error::Password(text) if declines_tls => {
            Error::Password(format!("{text}, or the server requires TLS"))
        }
        error => error,
    });
    if trusted.is_err() && authenticated.is_ok() {
        wire.send_last(QUIT);
    }
    trusted.and(authenticated).map(|()| wire)
}

/// Finishes the handshake of a TCP check if all that it has received is the greeting of MySQL.
/// Otherwise, the server would block this host and its clients after `max_connect_errors` checks.
///
/// # Errors
/// Returns the stream of any other server.
pub fn finish_handshake(stream: Stream, received: &[u8]) -> Result<(), Stream> {
    let (mut exchange, mut packet) = (Exchange::new(), Vec::new());
    let is_packet = matches!(
        exchange.0.decode(&mut received.into(), &mut packet),
        Ok(true)
    );
    let greeting = match ParseBuf(&packet).parse::<HandshakePacket<'_>>(()) {
        Ok(greeting) if is_packet && greeting.protocol_version() == 10 => greeting.into_owned(),
        Ok(_) | Err(_) => return Err(stream),
    };
    tokio::spawn(timeout(
        super::LOGIN_TIMEOUT,
        catch_panic(async move {
            let (mut wire, capabilities) =
                (Wire::new(stream), CAPABILITIES & greeting.capabilities());
            let context = Context {
                password: b"",
                nonce: &greeting.nonce(),
                has_tls: false,
            };
            // Failed logins must not lock a user that exists.
            let login = ("lb_tcp_check", None);
            if answer_greeting(
                (&mut wire, &mut exchange),
                &greeting,
                capabilities,
                login,
                context,
            )
            .await
            .is_ok()
            {
                wire.send_last(QUIT);
            }
            Ok(())
        }),
    ));
    Ok(())
}

async fn answer_greeting(
    (wire, exchange): (&mut Wire, &mut Exchange),
    greeting: &HandshakePacket<'_>,
    capabilities: Capabilities,
    (user, database): (&str, Option<&str>),
    context: Context<'_>,
) -> Result<(), Error> {
    let plugin = match greeting.auth_plugin() {
        Some(AuthPlugin::CachingSha2Password) => AuthPlugin::CachingSha2Password,
        _ => AuthPlugin::MysqlNativePassword,
    };
    let mut method = start_method(&plugin, context)?;
    let response = HandshakeResponse::new(
        respond(&mut method, context, context.nonce)?,
        greeting.server_version_parsed().unwrap_or((8, 0, 0)),
        Some(user.as_bytes()),
        database.map(str::as_bytes),
        Some(plugin),
        capabilities,
        None,
        ANSWER_MAX as u32,
    );
    exchange.send(wire, &serialize(&response)).await?;
    authenticate(wire, exchange, method, context).await
}

/// Answers the server's challenges until it accepts or rejects the login.
async fn authenticate(
    wire: &mut Wire,
    exchange: &mut Exchange,
    mut method: AuthProc,
    context: Context<'_>,
) -> Result<(), Error> {
    let mut nonce = context.nonce.to_vec();
    let mut unsupported = None;
    loop {
        let packet = exchange
            .receive(wire)
            .await
            .map_err(|error| unsupported.take().unwrap_or(error))?;
        let answer = match packet[0] {
            OK => return Ok(()),
            EOF_OR_SWITCH => {
                let switch: AuthSwitchRequest<'_> = ParseBuf(&packet).parse(())?;
                nonce = switch.plugin_data().to_vec();
                let context = Context {
                    nonce: &nonce,
                    ..context
                };
                start_method(&switch.auth_plugin(), context).and_then(|next| {
                    method = next;
                    respond(&mut method, context, &nonce)
                })
            }
            first => {
                let challenge = &packet[usize::from(first == MORE_DATA)..];
                respond(
                    &mut method,
                    Context {
                        nonce: &nonce,
                        ..context
                    },
                    challenge,
                )
            }
        };
        match answer {
            Ok(Some(answer)) => exchange.send(wire, &answer).await?,
            Ok(None) => {}
            // An empty answer finishes the handshake, with a rejection.
            Err(error) if unsupported.is_none() => {
                unsupported = Some(error);
                exchange.send(wire, &[]).await?;
            }
            Err(error) => return Err(unsupported.unwrap_or(error)),
        }
    }
}

const METHOD_FIX: &str = "create the user with the server's default authentication method";

fn start_method(plugin: &AuthPlugin<'_>, context: Context<'_>) -> Result<AuthProc, Error> {
    let name = String::from_utf8_lossy(plugin.as_bytes());
    if *plugin == AuthPlugin::MysqlClearPassword && !context.has_tls {
        return Err(Error::Login(format!("{name} needs TLS"), METHOD_FIX));
    }
    AuthProc::init(plugin).map_err(|_| Error::Login(format!("{name} is not supported"), METHOD_FIX))
}

fn respond(
    method: &mut AuthProc,
    context: Context<'_>,
    challenge: &[u8],
) -> Result<Option<Vec<u8>>, Error> {
    match method.run(context, challenge) {
        Ok(response) => Ok(response.data().map(<[u8]>::to_vec)),
        Err(error) => Err(Error::Login(error.to_string(), METHOD_FIX)),
    }
}

/// Runs a query. MySQL before 8.0.22 only knows the old name of `SHOW REPLICA STATUS`, and 8.4 only
/// the new one. No comment can hide a statement from the newer versions.
pub async fn query(wire: &mut Wire, query: &str) -> Result<QueryResult, Error> {
    const NEW_NAME: &str = "SHOW REPLICA STATUS";
    match run(wire, query).await {
        Err(Error::Syntax(_)) if query.contains(NEW_NAME) => {
            run(wire, &query.replace(NEW_NAME, "SHOW SLAVE STATUS")).await
        }
        result => result,
    }
}

async fn run(wire: &mut Wire, query: &str) -> Result<QueryResult, Error> {
    let mut exchange = Exchange::new();
    let mut command = vec![Command::COM_QUERY as u8];
    command.put_slice(query.as_bytes());
    exchange.send(wire, &command).await?;
    let mut rows = Vec::new();
    // Unless the statement has no result, this is the number of columns.
    if exchange.receive(wire).await?[0] == OK {
        return Ok(QueryResult::Rows(rows));
    }
    let is_eof = |packet: &[u8]| packet[0] == EOF_OR_SWITCH && packet.len() < 9;
    let mut names = Vec::new();
    while let Some(packet) = Some(exchange.receive(wire).await?).filter(|packet| !is_eof(packet)) {
        names.push(
            ParseBuf(&packet)
                .parse::<Column>(())?
                .name_str()
                .into_owned(),
        );
    }
    while let Some(packet) = Some(exchange.receive(wire).await?).filter(|packet| !is_eof(packet)) {
        rows.push(parse_row(&names, &packet).ok_or(WireError::Invalid)?);
    }
    Ok(QueryResult::Rows(rows))
}

fn parse_row(names: &[String], packet: &[u8]) -> Option<Fields> {
    let mut rest = ParseBuf(packet);
    let values = names.iter().map(|name| {
        let value = match *rest.0.first()? {
            NULL => {
                rest.skip(1);
                None
            }
            _ => Some(rest.checked_eat_lenenc_str()?),
        };
        Some((name.clone(), text_value(value)))
    });
    values.collect()
}

fn parse_error(packet: &[u8]) -> Result<Error, WireError> {
    // An error in place of the greeting has no SQL state.
    let has_state = packet.get(3) == Some(&b'#');
    let capabilities = if has_state {
        CAPABILITIES
    } else {
        Capabilities::empty()
    };
    let Ok(ErrPacket::Error(error)) = ParseBuf(packet).parse(capabilities) else {
        return Err(WireError::Invalid);
    };
    let text = error.message_str().into_owned();
    Ok(match error.error_code() {
        1045 | 1698 => Error::Password(text),
        1040 => Error::Full(text, "max_connections"),
        1203 | 1226 => Error::Login(
            text,
            "increase max_user_connections, or the other limits of this user",
        ),
        1129 => Error::Login(
            text,
            "run TRUNCATE TABLE performance_schema.host_cache on the server",
        ),
        1130 => Error::Login(text, "create the user for the balancer's address"),
        1044 | 1049 => Error::Login(text, "remove `database` from `login`"),
        1820 | 1862 | 3118 | 3955 | 4150 | 4151 => {
            Error::Login(text, "unlock the user, or renew its password")
        }
        3159 => Error::Login(text, "set `tls` of the check"),
        1064 => Error::Syntax(text),
        1142 | 1143 | 1227 => Error::Denied(text),
        1053 | 1927 | 4031 => Error::Ended(text),
        _ => Error::Server(text),
    })
}

fn serialize(packet: &impl MySerialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    packet.serialize(&mut bytes);
    bytes
}
