//! The head of an answer in HTTP/1.

use std::mem::MaybeUninit;

use http::{Method, StatusCode};
use httparse::{Header, ParserConfig};

use super::fields::{Name, Options, add_length, tokens, with_room, write_field, write_length};
use super::{
    ANSWER_HEAD_MAX, Body, Invalid, RequestHead, Summary, count_empty_lines, head_length, truncate,
};

/// A head that a server has sent.
#[derive(Debug)]
pub struct AnswerHead {
    /// The status.
    pub status: StatusCode,
    pub(crate) summary: Summary,
    /// The lines for the client, without those that [`Self::finish`] adds.
    lines: Vec<u8>,
    /// The body that follows.
    pub body: Body,
    /// True if the client's connection must end after this answer.
    pub closes_client: bool,
    /// True if the server's connection must carry no further request.
    pub closes_server: bool,
    /// True if the connection is a tunnel after this head: after an upgrade, or after CONNECT.
    pub(crate) is_switch: bool,
    is_for_http10: bool,
}

/// What the fields of an answer say.
#[derive(Default)]
struct Facts {
    options: Options,
    length: Option<u64>,
    /// True if the last coding is `chunked`.
    is_chunked: bool,
    has_other_coding: bool,
}

impl AnswerHead {
    /// Returns the head at the start of `input` and its length there, or `None` if it is incomplete.
    ///
    /// # Errors
    /// It is no valid answer to this `request`, and the server's connection must end.
    pub fn parse(input: &[u8], request: &RequestHead) -> Result<Option<(Self, usize)>, Invalid> {
        with_room(input, ANSWER_HEAD_MAX, |fields| {
            Self::parse_into(fields, input, request)
        })
    }

    fn parse_into<'a>(
        fields: &mut [MaybeUninit<Header<'a>>],
        input: &'a [u8],
        request: &RequestHead,
    ) -> Result<Option<(Self, usize)>, Invalid> {
        let mut parsed = httparse::Response::new(&mut []);
        let status = ParserConfig::default()
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .parse_response_with_uninit_headers(
                &mut parsed,
                truncate(input, ANSWER_HEAD_MAX),
                fields,
            )?;
        let (Some(length), Some(code)) = (
            head_length(status, input.len(), ANSWER_HEAD_MAX)?,
            parsed.code,
        ) else {
            return Ok(None);
        };
        let status = StatusCode::from_u16(code).or(Err(Invalid::Malformed))?;
        let (facts, is_http10) = (Facts::of(parsed.headers)?, parsed.version == Some(0));
        let has_codings = facts.is_chunked || facts.has_other_coding;
        let is_upgrade = status == StatusCode::SWITCHING_PROTOCOLS;
        if has_codings && is_http10
            || facts.has_other_coding && request.is_http10
            || is_upgrade && !request.is_upgrade
        {
            return Err(Invalid::Malformed);
        }
        let accepts_connect = request.method == Method::CONNECT && status.is_success();
        let is_switch = is_upgrade || accepts_connect && facts.opens_tunnel(status, request);
        let is_empty = is_switch || status.is_informational() || status == StatusCode::NO_CONTENT;
        let has_body =
            !is_empty && status != StatusCode::NOT_MODIFIED && request.method != Method::HEAD;
        let has_length = !has_body || facts.length.is_some() && !has_codings;
        let ends_with_connection = !has_length && !facts.is_chunked;
        let has_two_framings = has_codings && facts.length.is_some();
        // A server that means the length keeps its connection open, and the answer would never end.
        if has_two_framings && ends_with_connection {
            return Err(Invalid::Malformed);
        }
        // If the server sent this body later, it would look like the answer to the next request.
        let announces_forbidden_body =
            status == StatusCode::NO_CONTENT && (has_codings || facts.length > Some(0));

        // There is room for the fields of `lb`, and for the part of the body that has arrived.
        let mut lines = Vec::with_capacity(input.len() + 64);
        lines.extend_from_slice(if request.is_http10 {
            b"HTTP/1.0 "
        } else {
            b"HTTP/1.1 "
        });
        lines.extend_from_slice(status.as_str().as_bytes());
        lines.push(b' ');
        lines.extend_from_slice(reason(input));
        lines.extend_from_slice(b"\r\n");
        let mut needs_length = !has_codings && (!is_empty || facts.length == Some(0));
        let keeps_upgrade = is_switch || status == StatusCode::UPGRADE_REQUIRED;
        for field in &*parsed.headers {
            match Name::of(field) {
                Name::ContentLength if std::mem::take(&mut needs_length) => {
                    write_length(
                        &mut lines,
                        field.name,
                        tokens(field.value).next().unwrap_or_default(),
                    );
                }
                Name::ContentLength => {}
                Name::TransferEncoding if is_empty || request.is_http10 => {}
                Name::Upgrade if keeps_upgrade => write_unfolded(&mut lines, field),
                // After a switch, the two ends share one connection.
                name if !is_switch && facts.options.removes(name, field) => {}
                _ => write_unfolded(&mut lines, field),
            }
        }
        if keeps_upgrade && !is_switch {
            write_field(&mut lines, "connection", b"Upgrade");
        }
        // Most clients would not notice if an answer that ends with its connection were cut.
        if ends_with_connection && !request.is_http10 {
            write_field(&mut lines, "transfer-encoding", b"chunked");
        }
        let value_of = |name: &str| {
            let mut fields = parsed.headers.iter();
            fields
                .find(|it| it.name.eq_ignore_ascii_case(name))
                .map(|it| it.value)
        };
        let head = Self {
            status,
            summary: Summary::new(status, value_of),
            lines,
            body: match (has_length, ends_with_connection) {
                (true, _) => Body::with_length(facts.length.filter(|_| has_body).unwrap_or(0)),
                (false, true) => Body::until_close(!request.is_http10),
                (false, false) => Body::chunks_of_answer(!request.is_http10),
            },
            closes_client: request.closes_client
                || accepts_connect
                || has_two_framings
                || !has_length && request.is_http10,
            closes_server: request.closes_server
                || has_two_framings
                || announces_forbidden_body
                || ends_with_connection
                || facts.options.closes(is_http10),
            is_switch,
            is_for_http10: request.is_http10,
        };
        Ok(Some((head, length)))
    }

    /// Returns the head for the client, whose connection is to end if [`Self::closes_client`] is set.
    pub fn finish(&mut self) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.lines);
        if !self.status.is_informational() && !self.is_switch {
            write_persistence(&mut bytes, self.closes_client, self.is_for_http10);
        }
        bytes.extend_from_slice(b"\r\n");
        bytes
    }

    /// Returns the memory that the head takes.
    pub(crate) const fn size(&self) -> usize {
        self.lines.capacity()
    }
}

impl Facts {
    fn of(fields: &[Header<'_>]) -> Result<Self, Invalid> {
        let mut facts = Self::default();
        for field in fields {
            match Name::of(field) {
                // Some proxies join two equal lengths.
                Name::ContentLength => {
                    for digits in field.value.split(|&byte| byte == b',') {
                        add_length(&mut facts.length, digits.trim_ascii())?;
                    }
                }
                Name::TransferEncoding => {
                    for coding in field.value.split(|&byte| byte == b',') {
                        facts.add_coding(coding.trim_ascii())?;
                    }
                }
                Name::Connection => facts.options.add(field.value),
                _ => {}
            }
        }
        Ok(facts)
    }

    /// Returns true if this success for CONNECT begins a tunnel. A server that ignores the method answers as
    /// usual, and through a tunnel, it would then get requests that bypass the rules of `lb`.
    fn opens_tunnel(&self, status: StatusCode, request: &RequestHead) -> bool {
        let has_framing = self.length.is_some() || self.is_chunked || self.has_other_coding;
        match request.target().contains(&b'/') {
            // Go's RPC connects to a path. Without framing, no ordinary answer can keep its connection.
            true => status == StatusCode::OK && !has_framing,
            // Some proxies announce chunks, or an empty body (RFC 9110, 9.3.6).
            false => self.length.unwrap_or(0) == 0,
        }
    }

    /// Accepts only a plain name, because clients differ in whether a list such as `chunked,` means chunks.
    fn add_coding(&mut self, coding: &[u8]) -> Result<(), Invalid> {
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
        if self.is_chunked || coding.is_empty() || !coding.iter().all(is_plain) {
            return Err(Invalid::Malformed);
        }
        self.is_chunked = coding.eq_ignore_ascii_case(b"chunked");
        self.has_other_coding |= !self.is_chunked;
        Ok(())
    }
}

/// Writes whether the connection goes on, unless that is the default of the client's version.
pub(super) fn write_persistence(output: &mut Vec<u8>, closes: bool, is_http10: bool) {
    match (closes, is_http10) {
        (true, false) => write_field(output, "connection", b"close"),
        (false, true) => write_field(output, "connection", b"keep-alive"),
        (true, true) | (false, false) => {}
    }
}

/// Returns the reason phrase of a valid head. httparse drops one that is not ASCII.
fn reason(head: &[u8]) -> &[u8] {
    let rest = &head[count_empty_lines(head) + "HTTP/1.1 200".len()..];
    let rest = rest.strip_prefix(b" ").unwrap_or(rest);
    rest.split(|byte| matches!(byte, b'\r' | b'\n'))
        .next()
        .unwrap_or_default()
}

/// Writes a field whose value may have several lines.
fn write_unfolded(output: &mut Vec<u8>, field: &Header<'_>) {
    if !field.value.contains(&b'\n') {
        return write_field(output, field.name, field.value);
    }
    let lines = field
        .value
        .split(|&byte| byte == b'\n')
        .map(<[u8]>::trim_ascii);
    write_field(output, field.name, &Vec::from_iter(lines).join(&b' '));
}

#[cfg(test)]
mod tests {
    use lb_config::ForwardedFor;

    use super::*;
    use crate::message::Origin;

    const GET: &str = "GET / HTTP/1.1";
    const OLD_GET: &str = "GET / HTTP/1.0|connection: keep-alive";

    /// Returns what the client gets if the server sends `answer` and closes. `|` ends a line.
    fn forward(request: &str, answer: &str) -> Result<String, Invalid> {
        let [request, answer] = [&format!("{request}||"), answer].map(|it| it.replace('|', "\r\n"));
        let parsed = RequestHead::parse(
            request.as_bytes(),
            &Origin::plain([0; 4].into(), ForwardedFor::Off),
        );
        let (mut head, length) =
            AnswerHead::parse(answer.as_bytes(), &parsed?.unwrap().0)?.unwrap();
        let mut output = head.finish();
        head.body.pass(&answer.as_bytes()[length..], &mut output)?;
        head.body.pass_end(&mut output)?;
        Ok(String::from_utf8(output).unwrap().replace("\r\n", "|"))
    }

    #[test]
    fn these_answers_pass_unchanged() {
        for (request, answer) in [
            (
                GET,
                "HTTP/1.1 200 Très bien|X-MiXed: 1|Content-Length: 2||ok",
            ),
            (
                GET,
                "HTTP/1.1 200 OK|Transfer-Encoding: gzip, chunked||2|ok|0|X-Error: 1||",
            ),
            (GET, "HTTP/1.1 304 Not Modified|Content-Length: 9||"),
            (GET, "HTTP/1.1 103 Early Hints|Link: </a>||"),
            (
                GET,
                "HTTP/1.1 426 -|Upgrade: websocket|content-length: 0|connection: Upgrade||",
            ),
            ("HEAD / HTTP/1.1", "HTTP/1.1 200 OK|Content-Length: 9||"),
        ] {
            assert_eq!(forward(request, answer).as_deref(), Ok(answer));
        }
    }

    #[test]
    fn the_client_gets_one_framing_that_it_understands() {
        for (request, sent, received) in [
            (
                GET,
                "HTTP/1.0 200|a : b| c| | d||ok",
                "HTTP/1.1 200 |a: b c  d|transfer-encoding: chunked||2|ok|0||",
            ),
            (
                GET,
                "HTTP/1.1 200 -|content-length: 02, 2||ok!",
                "HTTP/1.1 200 -|content-length: 2||ok",
            ),
            (
                GET,
                "HTTP/1.1 204 -|content-length: 2|upgrade: h2||",
                "HTTP/1.1 204 -||",
            ),
            (
                GET,
                "HTTP/1.1 200 -|content-length: 9|transfer-encoding: chunked||02;a=b|ok|0||",
                "HTTP/1.1 200 -|transfer-encoding: chunked|connection: close||2|ok|0||",
            ),
            (
                OLD_GET,
                "HTTP/1.1 200 -|transfer-encoding: chunked||2|ok|0|a: b||",
                "HTTP/1.0 200 -||ok",
            ),
            (
                OLD_GET,
                "HTTP/1.1 200 -|content-length: 2||ok",
                "HTTP/1.0 200 -|content-length: 2|connection: keep-alive||ok",
            ),
        ] {
            assert_eq!(forward(request, sent).as_deref(), Ok(received));
        }
    }

    #[test]
    fn only_a_server_that_means_a_tunnel_gets_one() {
        for (target, sent, received) in [
            ("a:1", "HTTP/1.1 200 -||", "HTTP/1.1 200 -||"),
            (
                "a:1",
                "HTTP/1.1 200 -|transfer-encoding: chunked||",
                "HTTP/1.1 200 -||",
            ),
            ("/_goRPC_", "HTTP/1.0 200 -||", "HTTP/1.1 200 -||"),
            (
                "a:1",
                "HTTP/1.1 407 -|content-length: 0||",
                "HTTP/1.1 407 -|content-length: 0||",
            ),
            (
                "a:1",
                "HTTP/1.1 200 -|content-length: 2||ok",
                "HTTP/1.1 200 -|content-length: 2|connection: close||ok",
            ),
            (
                "/",
                "HTTP/1.1 200 -|content-length: 0||",
                "HTTP/1.1 200 -|content-length: 0|connection: close||",
            ),
            (
                "http://a/",
                "HTTP/1.1 204 -||",
                "HTTP/1.1 204 -|connection: close||",
            ),
        ] {
            let request = format!("CONNECT {target} HTTP/1.1");
            assert_eq!(forward(&request, sent).as_deref(), Ok(received));
        }
    }

    #[test]
    fn a_204_that_announces_a_body_ends_the_connection_of_its_server() {
        let request = RequestHead::parse(
            b"GET / HTTP/1.1\n\n",
            &Origin::plain([0; 4].into(), ForwardedFor::Off),
        );
        let (request, _) = request.unwrap().unwrap();
        for (field, closes) in [
            ("a: b", false),
            ("content-length: 0", false),
            ("content-length: 2", true),
            ("transfer-encoding: chunked", true),
        ] {
            let answer = format!("HTTP/1.1 204 -\n{field}\n\n");
            let (head, _) = AnswerHead::parse(answer.as_bytes(), &request)
                .unwrap()
                .unwrap();
            assert_eq!(
                (head.closes_server, head.closes_client),
                (closes, false),
                "{field}"
            );
        }
    }

    #[test]
    fn an_answer_with_two_readings_or_without_its_end_is_invalid() {
        for answer in [
            "HTTP/1.1 200 -|content-length: 2|content-length: 3||ok!",
            "HTTP/1.1 200 -|transfer-encoding: chunked, gzip||",
            "HTTP/1.1 200 -|transfer-encoding: identity|content-length: 2||ok",
            "HTTP/1.1 200 -|transfer-encoding: chunked|transfer-encoding: chunked||0||",
            "HTTP/1.1 200 -|transfer-encoding: chunked,||0||",
            "HTTP/1.1 200 -|transfer-encoding: é, chunked||0||",
            "HTTP/1.1 200 -|transfer-encoding: chunked;a=b||0||",
            "HTTP/1.1 200 -|transfer-encoding:||",
            "HTTP/1.0 200 -|transfer-encoding: chunked||0||",
            "HTTP/1.1 101 -|upgrade: websocket||",
            "HTTP/1.1 200 -|content-length: 3||ok",
            "HTTP/1.1 200 -|transfer-encoding: chunked||2|ok|",
        ] {
            assert_eq!(forward(GET, answer), Err(Invalid::Malformed), "{answer}");
        }
    }
}
