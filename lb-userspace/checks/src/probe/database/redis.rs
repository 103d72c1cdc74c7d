//! The protocol of Redis and Valkey: `AUTH`, and commands.

use bytes::{Buf as _, BytesMut};
use lb_config::Password;
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::encode::encode;
use redis_protocol::resp2::types::{OwnedFrame as Frame, Resp2Frame as _};
use serde_json::Value as Json;
use tokio::net::TcpStream;

use super::connection::{Account, Error};
use super::response::{Fields, QueryResult, text_value};
use super::wire::{Wire, WireError};

/// Maximum number of arrays in an answer. The parser needs stack space for each nested array.
const ARRAYS_MAX: usize = 128;

pub async fn log_in(
    account: &Account,
    stream: TcpStream,
    password: Option<&Password>,
) -> Result<Wire, Error> {
    let mut wire = account.start_tls(stream).await?;
    if let Some(command) = login_command(account.login.user.as_deref(), password) {
        wire.send(&command).await;
        receive(&mut wire).await?;
    }
    Ok(wire)
}

/// Returns the command `AUTH`, or `None` if there is neither a user nor a password.
pub fn login_command(user: Option<&str>, password: Option<&Password>) -> Option<Vec<u8>> {
    let password = password.map(|password| password.0.as_str());
    // A user with `nopass` accepts any password.
    let password = password.or(user.map(|_| ""))?;
    Some(command(["AUTH"].into_iter().chain(user).chain([password])))
}

/// Runs a command. The lines of `INFO` become fields, and any other answer the field `reply`.
pub async fn query(wire: &mut Wire, query: &str) -> Result<QueryResult, Error> {
    let words = query.split_whitespace();
    wire.send(&command(words.clone())).await;
    let is_info = words.take(2).any(|word| word.eq_ignore_ascii_case("info"));
    Ok(QueryResult::Fields(match to_json(receive(wire).await?) {
        Json::String(text) if is_info => {
            let fields = text.lines().filter_map(|line| line.split_once(':'));
            fields
                .map(|(name, value)| (name.to_owned(), value.into()))
                .collect()
        }
        reply => Fields::from_iter([("reply".to_owned(), reply)]),
    }))
}

/// What a Sentinel says about a primary.
#[derive(Debug)]
pub enum SentinelAnswer {
    /// The host and the port of the primary, and the epoch of its promotion.
    Primary(String, u16, u64),
    /// It needs a password or TLS, or is full.
    Withheld,
    /// It is another Sentinel, is older than Redis 6.2, or no longer monitors this primary.
    Unrelated,
}

/// Asks the Sentinel with this `id` for the primary with this `name`, without a login.
pub async fn ask_sentinel(stream: TcpStream, id: &str, name: &str) -> SentinelAnswer {
    let mut wire: Wire = Wire::new(Box::new(stream));
    let mut replies = Vec::new();
    // During a failover, MASTER has the new epoch with the old address. The other command has the new
    // address from the same moment on, so it must come later.
    for words in [
        &["MYID"][..],
        &["MASTER", name],
        &["GET-MASTER-ADDR-BY-NAME", name],
    ] {
        wire.send(&command(["SENTINEL"].iter().chain(words).copied()))
            .await;
        match receive(&mut wire).await {
            Ok(frame) => replies.push(to_json(frame)),
            Err(Error::Server(_)) => return SentinelAnswer::Unrelated,
            Err(_) => return SentinelAnswer::Withheld,
        }
    }
    let read = || {
        let (fields, _) = replies[1].as_array()?.as_chunks();
        let [_, epoch] = fields.iter().find(|[name, _]| name == "config-epoch")?;
        let (host, port) = (replies[2][0].as_str()?, replies[2][1].as_str()?);
        Some(SentinelAnswer::Primary(
            host.to_owned(),
            port.parse().ok()?,
            epoch.as_str()?.parse().ok()?,
        ))
    };
    read()
        .filter(|_| replies[0] == id)
        .unwrap_or(SentinelAnswer::Unrelated)
}

fn command<'a>(words: impl Iterator<Item = &'a str>) -> Vec<u8> {
    let frame = Frame::Array(words.map(|word| Frame::BulkString(word.into())).collect());
    let mut bytes = vec![0; frame.encode_len(false)];
    // The buffer has the right size.
    let _ = encode(&mut bytes, &frame, false);
    bytes
}

async fn receive(wire: &mut Wire) -> Result<Frame, Error> {
    match wire.receive(parse_frame).await? {
        Frame::Error(text) => Err(match text.split(' ').next() {
            Some("WRONGPASS" | "NOAUTH") => Error::Password(text),
            Some("NOPERM") => Error::Denied(text),
            Some("DENIED") => Error::Login(
                "protected mode".to_owned(),
                "set a password on the server, and `login` in lb",
            ),
            _ if text.contains("max number of clients") => Error::Full(text, "maxclients"),
            _ if text.contains("invalid password") => Error::Password(text),
            _ if text.contains("without any password configured") => {
                Error::Login(text, "remove `login`")
            }
            _ => Error::Server(text),
        }),
        frame => Ok(frame),
    }
}

fn parse_frame(buffer: &mut BytesMut) -> Result<Option<Frame>, WireError> {
    // A long string arrives in many parts, and must not be searched for each of them.
    if buffer.starts_with(b"*")
        && buffer.windows(2).filter(|pair| pair == b"\n*").count() > ARRAYS_MAX
    {
        return Err(WireError::TooLong);
    }
    let Some((frame, length)) = decode(buffer).map_err(|_| WireError::Invalid)? else {
        return Ok(None);
    };
    buffer.advance(length);
    Ok(Some(frame))
}

fn to_json(frame: Frame) -> Json {
    match frame {
        Frame::SimpleString(text) | Frame::BulkString(text) => text_value(Some(&text)),
        Frame::Error(text) => text.into(),
        Frame::Integer(number) => number.into(),
        Frame::Array(frames) => frames.into_iter().map(to_json).collect(),
        Frame::Null => Json::Null,
    }
}
