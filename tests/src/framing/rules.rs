//! How a message may differ behind `lb`, according to the manual and to RFC 9110 and 9112. This file uses no
//! code of `lb-http`.

use std::fmt::Debug;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use hyper::header::{CONNECTION, CONTENT_LENGTH, HOST, HeaderValue, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, StatusCode};
use lb_config::ForwardedFor;

use super::oracle::Message;
use super::relay::Forwarded;
use super::{CLIENT, Request, Side};

/// The fields that always concern only one connection.
const HOP_FIELDS: [&str; 5] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "upgrade",
];

/// The fields that `Connection` cannot remove, and that no trailer may be.
const ESSENTIAL_FIELDS: [&str; 3] = ["content-length", "host", "transfer-encoding"];

const FORWARDED_FOR: &str = "x-forwarded-for";

/// Checks that `received` is what `lb` must make of `sent`.
pub(super) fn compare(
    side: Side,
    mut sent: Message,
    mut received: Message,
    forwarded: &Forwarded,
) -> Result<()> {
    let has_crlf = received.lines.iter().all(|line| line.ends_with(b"\r\n"));
    ensure!(has_crlf, "a line does not end with CRLF");
    ensure!(count_framings(&received) <= 1, "it has two framings");
    ensure!(
        !has_length_and_coding(&sent) || forwarded.closes_client && forwarded.closes_server,
        "a connection goes on after a length together with chunks"
    );
    sent.trailers = filter(&sent.trailers, |name| {
        !HOP_FIELDS.contains(&name) && !ESSENTIAL_FIELDS.contains(&name)
    });
    match side {
        Side::Requests(rule) => expect_request(&mut sent, rule, forwarded)?,
        Side::Answers(request) => expect_answer(&mut sent, request, forwarded)?,
    }
    let heads = sent.interim.iter_mut().chain(&mut received.interim);
    heads.for_each(|(_, fields)| remove_framing(fields));
    equal("lengths", length(&sent.fields), length(&received.fields))?;
    equal("codings", codings(&sent.fields), codings(&received.fields))?;
    remove_framing(&mut sent.fields);
    remove_framing(&mut received.fields);
    equal("heads with 1xx", sent.interim, received.interim)?;
    equal("first lines", sent.first_line, received.first_line)?;
    equal("versions", sent.is_http10, received.is_http10)?;
    equal("fields", sent.fields, received.fields)?;
    equal("bodies", sent.body, received.body)?;
    equal("trailers", sent.trailers, received.trailers)
}

/// Changes a request into the one that the server must get.
fn expect_request(sent: &mut Message, rule: ForwardedFor, forwarded: &Forwarded) -> Result<()> {
    ensure!(sent.count_lines("host") <= 1, "it has two hosts");
    let codings = Vec::from_iter(sent.fields.get_all(TRANSFER_ENCODING));
    ensure!(
        match codings[..] {
            [] => true,
            [coding] => coding.as_bytes().eq_ignore_ascii_case(b"chunked"),
            _ => false,
        },
        "it has a coding other than a single chunked"
    );
    let closes = asks_to_close(sent) || has_length_and_coding(sent);
    equal("ends of the client", closes, forwarded.closes_client)?;

    let is_upgrade = has_option(&sent.fields, "upgrade") && !sent.is_http10;
    let mut offers = elements(&sent.fields, "upgrade");
    offers.retain(|offer| {
        let offer = String::from_utf8_lossy(offer).to_ascii_lowercase();
        !matches!(offer.split('/').next(), Some("h2c" | "h2" | "http" | "tls"))
    });
    let offers = HeaderValue::from_bytes(&offers.join(&b", "[..]))?;
    sent.fields = end_to_end_fields(&sent.fields);
    if is_upgrade && !offers.is_empty() {
        sent.fields.append(UPGRADE, offers);
        sent.fields.append(CONNECTION, "Upgrade".parse()?);
    }
    sent.is_http10 &= !sent.fields.contains_key(HOST);
    let closes = sent.is_http10 || has_length_and_coding(sent);
    equal("ends of the server", closes, forwarded.closes_server)?;
    expect_client_address(sent, rule)
}

fn expect_client_address(sent: &mut Message, rule: ForwardedFor) -> Result<()> {
    match rule {
        ForwardedFor::Off => return Ok(()),
        ForwardedFor::IfNone if sent.fields.contains_key(FORWARDED_FOR) => return Ok(()),
        ForwardedFor::IfNone | ForwardedFor::Append => {}
        ForwardedFor::Replace => {
            let is_punctuation = |it: char| it.is_ascii_punctuation();
            let stays = |name: &str| name.replace(is_punctuation, "-") != FORWARDED_FOR;
            sent.fields = filter(&sent.fields, stays);
            sent.trailers = filter(&sent.trailers, stays);
        }
    }
    let client = IpAddr::from(CLIENT).to_string();
    let earlier = sent.fields.get_all(FORWARDED_FOR).into_iter();
    let addresses = earlier.map(HeaderValue::as_bytes);
    let addresses = Vec::from_iter(addresses.chain([client.as_bytes()])).join(&b", "[..]);
    sent.fields.insert(FORWARDED_FOR, addresses.try_into()?);
    Ok(())
}

/// Changes an answer into the one that the client must get.
fn expect_answer(sent: &mut Message, request: Request, forwarded: &Forwarded) -> Result<()> {
    let (status, is_for_http10) = (
        sent.status.unwrap_or_default(),
        request == Request::Http10Get,
    );
    ensure!(
        forwarded.closes_server || !asks_to_close(sent),
        "lb keeps a connection that the server closes"
    );
    let has_body = request != Request::Head && !matches!(status.as_u16(), 100..=199 | 204 | 304);
    let closes = request == Request::LastGet
        || has_length_and_coding(sent)
        || is_for_http10 && has_body && length(&sent.fields).is_none();
    equal("ends of the client", closes, forwarded.closes_client)?;

    if matches!(status.as_u16(), 101 | 204) {
        sent.fields.remove(TRANSFER_ENCODING);
        if length(&sent.fields) != Some(0) {
            sent.fields.remove(CONTENT_LENGTH);
        }
    }
    for (_, fields) in &mut sent.interim {
        *fields = end_to_end_fields(fields);
    }
    sent.is_http10 = is_for_http10;
    if is_for_http10 {
        sent.interim.clear();
        sent.trailers.clear();
    }
    if status == StatusCode::SWITCHING_PROTOCOLS {
        ensure!(request == Request::Upgrade, "no upgrade was offered");
        return Ok(());
    }
    let mut fields = end_to_end_fields(&sent.fields);
    if status == StatusCode::UPGRADE_REQUIRED {
        for protocols in sent.fields.get_all(UPGRADE) {
            fields.append(UPGRADE, protocols.clone());
        }
        fields.append(CONNECTION, "Upgrade".parse()?);
    }
    if closes != is_for_http10 {
        let option = if closes { "close" } else { "keep-alive" };
        fields.append(CONNECTION, option.parse()?);
    }
    sent.fields = fields;
    Ok(())
}

/// Counts each line with a length, and all lines with codings as one.
fn count_framings(message: &Message) -> usize {
    message.count_lines("content-length") + message.count_lines("transfer-encoding").min(1)
}

fn has_length_and_coding(message: &Message) -> bool {
    message.count_lines("content-length") > 0 && message.count_lines("transfer-encoding") > 0
}

fn asks_to_close(message: &Message) -> bool {
    has_option(&message.fields, "close")
        || message.is_http10 && !has_option(&message.fields, "keep-alive")
}

fn has_option(fields: &HeaderMap, option: &str) -> bool {
    let options = elements(fields, "connection");
    options
        .iter()
        .any(|it| it.eq_ignore_ascii_case(option.as_bytes()))
}

fn end_to_end_fields(fields: &HeaderMap) -> HeaderMap {
    filter(fields, |name| {
        let is_protected = ESSENTIAL_FIELDS.contains(&name) || name == "te";
        is_protected || !HOP_FIELDS.contains(&name) && !has_option(fields, name)
    })
}

fn length(fields: &HeaderMap) -> Option<u64> {
    let digits = *elements(fields, "content-length").first()?;
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns the codings that the recipient must still decode after the chunks.
fn codings(fields: &HeaderMap) -> Vec<&[u8]> {
    let mut codings = elements(fields, "transfer-encoding");
    codings.pop_if(|last| last.eq_ignore_ascii_case(b"chunked"));
    codings
}

fn remove_framing(fields: &mut HeaderMap) {
    fields.remove(CONTENT_LENGTH);
    fields.remove(TRANSFER_ENCODING);
}

/// Returns the elements of the lists in all fields with this name.
fn elements<'a>(fields: &'a HeaderMap, name: &str) -> Vec<&'a [u8]> {
    let lists = fields.get_all(name).into_iter();
    let elements = lists.flat_map(|list| list.as_bytes().split(|&byte| byte == b','));
    let elements = elements.map(<[u8]>::trim_ascii);
    elements.filter(|it| !it.is_empty()).collect()
}

fn filter(fields: &HeaderMap, stays: impl Fn(&str) -> bool) -> HeaderMap {
    let kept = fields.iter().filter(|(name, _)| stays(name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn equal<T: PartialEq + Debug>(what: &str, expected: T, actual: T) -> Result<()> {
    ensure!(
        expected == actual,
        "the {what} differ: expected {expected:?}, but got {actual:?}"
    );
    Ok(())
}
