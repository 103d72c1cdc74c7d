//! MongoDB's protocol: commands that need no login, such as `hello`, in an OP_MSG.

use bson::raw::{RawBsonRef, RawDocument};
use bytes::{BufMut as _, BytesMut};
use serde_json::Value as Json;

use super::connection::Error;
use super::response::{Fields, QueryResult};
use super::wire::{ANSWER_MAX, Wire, WireError};

const OP_MSG: u32 = 2013;

/// The bytes before the document: length, two IDs, operation, flags, and the kind of the section.
const HEADER_LENGTH: usize = 21;

/// Documents that are nested more deeply are left out.
const DEPTH_MAX: usize = 16;

pub async fn query(wire: &mut Wire, command: &str) -> Result<QueryResult, Error> {
    let document = bson::doc! { command: 1, "$db": "admin" };
    let document = document.to_vec().map_err(|_| WireError::Invalid)?;
    let mut request = Vec::new();
    for word in [(HEADER_LENGTH + document.len()) as u32, 1, 0, OP_MSG, 0] {
        request.put_u32_le(word);
    }
    request.put_u8(0);
    request.extend(document);
    wire.send(&request).await;
    let fields = wire.receive(parse_answer).await?;
    if fields.get("ok").and_then(Json::as_f64) == Some(1.0) {
        return Ok(QueryResult::Fields(fields));
    }
    let text = |name| fields.get(name).and_then(Json::as_str).unwrap_or_default();
    Err(match text("codeName") {
        "Unauthorized" => Error::Login(
            text("errmsg").to_owned(),
            "use a command that needs no login",
        ),
        _ => Error::Server(text("errmsg").to_owned()),
    })
}

fn parse_answer(buffer: &mut BytesMut) -> Result<Option<Fields>, WireError> {
    let word_at = |at: usize| Some(u32::from_le_bytes(*buffer.get(at..)?.first_chunk()?));
    let (Some(length), Some(operation)) = (word_at(0), word_at(12)) else {
        return Ok(None);
    };
    match length as usize {
        length if operation != OP_MSG || length < HEADER_LENGTH => Err(WireError::Invalid),
        length if length > ANSWER_MAX => Err(WireError::TooLong),
        length if length > buffer.len() => Ok(None),
        length => {
            let message = buffer.split_to(length);
            let document = RawDocument::from_bytes(&message[HEADER_LENGTH..]).ok();
            let fields = document.and_then(|document| to_fields(document, 0));
            fields.map(Some).ok_or(WireError::Invalid)
        }
    }
}

fn to_fields(document: &RawDocument, depth: usize) -> Option<Fields> {
    let fields = document.iter().map(|field| {
        let (name, value) = field.ok()?;
        Some((name.as_str().to_owned(), to_json(value, depth + 1)?))
    });
    fields.collect()
}

/// Converts a value. Times become seconds since 1970.
fn to_json(value: RawBsonRef<'_>, depth: usize) -> Option<Json> {
    Some(match value {
        _ if depth > DEPTH_MAX => Json::Null,
        RawBsonRef::Document(document) => to_fields(document, depth)?.into(),
        RawBsonRef::Array(array) => {
            let values = array
                .into_iter()
                .map(|value| to_json(value.ok()?, depth + 1));
            values.collect::<Option<Json>>()?
        }
        RawBsonRef::String(text) => text.into(),
        RawBsonRef::Boolean(truth) => truth.into(),
        RawBsonRef::Int32(number) => number.into(),
        RawBsonRef::Int64(number) => number.into(),
        RawBsonRef::Double(number) => number.into(),
        RawBsonRef::ObjectId(id) => id.to_hex().into(),
        RawBsonRef::DateTime(time) => (time.timestamp_millis() / 1000).into(),
        RawBsonRef::Timestamp(time) => time.time.into(),
        _ => Json::Null,
    })
}
