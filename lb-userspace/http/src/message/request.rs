//! The head of a request in HTTP/1.

use std::mem::MaybeUninit;
use std::ops::Range;

use http::Method;
use httparse::Header;
use lb_config::ForwardedFor;

use super::fields::{Name, Options, add_length, tokens, with_room, write_field, write_length};
use super::{
    Body, HEAD_MAX, Invalid, Origin, count_empty_lines, head_length, origin, target, truncate,
};

/// A head that a client has sent.
#[derive(Debug)]
pub struct RequestHead {
    /// The head for a server. The caller may append the body.
    pub bytes: Vec<u8>,
    /// The method.
    pub method: Method,
    /// The place of the target in `bytes`.
    target: Range<usize>,
    /// The body that follows.
    pub body: Body,
    /// True if the client understands neither chunks nor answers with a status 1xx.
    pub is_http10: bool,
    /// True if the client's connection ends after the answer.
    pub closes_client: bool,
    /// True if the server's connection must carry no further request.
    pub closes_server: bool,
    pub(crate) is_upgrade: bool,
    pub(crate) expects_continue: bool,
    /// True for NTLM and Negotiate, which authenticate the connection and not the request.
    pub(crate) logs_in: bool,
}

/// What the fields of a request say.
#[derive(Default)]
struct Facts<'a> {
    options: Options,
    length: Option<u64>,
    is_chunked: bool,
    has_host: bool,
    /// The offers of `Upgrade`, without those of [`is_transport`].
    protocols: Vec<&'a [u8]>,
    expects_continue: bool,
    logs_in: bool,
}

impl RequestHead {
    /// Returns the head at the start of `input` and its length there, or `None` if it is incomplete.
    ///
    /// # Errors
    /// The request must reach no server, and its connection must end.
    pub fn parse(input: &[u8], origin: &Origin) -> Result<Option<(Self, usize)>, Invalid> {
        let input = truncate(input, HEAD_MAX);
        let parse = |text: &[u8]| {
            with_room(text, HEAD_MAX, |fields| {
                Self::parse_as(fields, text, input, origin)
            })
        };
        match parse(input) {
            // httparse demands UTF-8 in a target, but some clients send other encodings.
            Err(Invalid::Malformed) => parse(&mask_first_line(input)),
            result => result,
        }
    }

    /// Parses `input`, but copies the target from the same place in `original`.
    fn parse_as<'a>(
        fields: &mut [MaybeUninit<Header<'a>>],
        input: &'a [u8],
        original: &[u8],
        origin: &Origin,
    ) -> Result<Option<(Self, usize)>, Invalid> {
        let mut parsed = httparse::Request::new(&mut []);
        let status = parsed.parse_with_uninit_headers(input, fields)?;
        let (Some(length), Some(method), Some(path)) = (
            head_length(status, input.len(), HEAD_MAX)?,
            parsed.method,
            parsed.path,
        ) else {
            return Ok(None);
        };
        let target = method.len() + 1..method.len() + 1 + path.len();
        let first_words = &original[count_empty_lines(input)..][..target.end];
        let method =
            Method::from_bytes(&first_words[..method.len()]).or(Err(Invalid::Malformed))?;
        let (facts, is_http10) = (Facts::of(parsed.headers)?, parsed.version == Some(0));
        let has_target = method == Method::CONNECT || target::is_valid(path.as_bytes());
        if !has_target || facts.is_chunked && is_http10 {
            return Err(Invalid::Malformed);
        }
        // HTTP/1.1 keeps the server's connection open, but needs `Host`.
        let stays_http10 = is_http10 && !facts.has_host;
        let is_upgrade = facts.options.upgrade && !facts.protocols.is_empty() && !is_http10;
        // There is room for the fields of `lb`, and for a small body.
        let mut bytes = Vec::with_capacity(input.len().min(length + 2048) + 64);
        bytes.extend_from_slice(first_words);
        bytes.extend_from_slice(if stays_http10 {
            b" HTTP/1.0\r\n"
        } else {
            b" HTTP/1.1\r\n"
        });
        facts.write_fields(parsed.headers, origin, &mut bytes);
        if is_upgrade {
            write_field(&mut bytes, "upgrade", &facts.protocols.join(&b", "[..]));
            write_field(&mut bytes, "connection", b"Upgrade");
        }
        bytes.extend_from_slice(b"\r\n");
        // A program before `lb` may have believed the length.
        let has_two_framings = facts.is_chunked && facts.length.is_some();
        let head = Self {
            bytes,
            method,
            target,
            body: match facts.is_chunked {
                true => Body::chunks_of_request(origin.reserved()),
                false => Body::with_length(facts.length.unwrap_or(0)),
            },
            is_http10,
            closes_client: has_two_framings || facts.options.closes(is_http10),
            closes_server: has_two_framings || stays_http10,
            is_upgrade,
            expects_continue: facts.expects_continue && !is_http10,
            logs_in: facts.logs_in,
        };
        Ok(Some((head, length)))
    }

    /// Returns the target, as the client has sent it.
    pub fn target(&self) -> &[u8] {
        &self.bytes[self.target.clone()]
    }

    /// Returns the name and the value of each field that a server gets.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let lines = self.bytes.split(|&byte| byte == b'\n').skip(1);
        // The empty line has no colon.
        lines.map_while(|line| {
            let colon = line.iter().position(|&byte| byte == b':')?;
            Some((&line[..colon], line[colon + 1..].trim_ascii()))
        })
    }
}

impl<'a> Facts<'a> {
    fn of(fields: &[Header<'a>]) -> Result<Self, Invalid> {
        let mut facts = Self::default();
        for field in fields {
            let value = field.value;
            match Name::of(field) {
                Name::Host if facts.has_host => return Err(Invalid::Malformed),
                Name::Host => facts.has_host = true,
                Name::ContentLength => add_length(&mut facts.length, value)?,
                Name::TransferEncoding => {
                    if facts.is_chunked || !value.eq_ignore_ascii_case(b"chunked") {
                        return Err(Invalid::Malformed);
                    }
                    facts.is_chunked = true;
                }
                Name::Connection => facts.options.add(value),
                Name::Upgrade => facts
                    .protocols
                    .extend(tokens(value).filter(|it| !is_transport(it))),
                Name::Expect => {
                    facts.expects_continue = value.eq_ignore_ascii_case(b"100-continue")
                }
                Name::Authorization => facts.logs_in |= authenticates_connection(value),
                Name::Te | Name::OtherHop | Name::ForwardedFor | Name::Other => {}
            }
        }
        Ok(facts)
    }

    fn write_fields(&self, fields: &[Header<'_>], origin: &Origin, output: &mut Vec<u8>) {
        let (mut needs_length, mut has_addresses) = (!self.is_chunked, false);
        let (rule, reserved, mut earlier_addresses) = (origin.rule, origin.reserved(), Vec::new());
        for field in fields {
            match (Name::of(field), rule) {
                (name, _) if self.options.removes(name, field) => {}
                _ if reserved.has(field.name) => {}
                (Name::ForwardedFor, ForwardedFor::Append) => earlier_addresses.push(field.value),
                (Name::ContentLength, _) if !std::mem::take(&mut needs_length) => {}
                (Name::ContentLength, _) => write_length(output, field.name, field.value),
                (Name::TransferEncoding, _) => write_field(output, field.name, b"chunked"),
                (name, _) => {
                    has_addresses |= name == Name::ForwardedFor;
                    write_field(output, field.name, field.value);
                }
            }
        }
        if rule != ForwardedFor::Off && !has_addresses {
            let value = origin.join_addresses(earlier_addresses);
            write_field(output, origin::FORWARDED_FOR, &value);
        }
        for (name, value) in origin.tls_fields() {
            write_field(output, name, value.as_bytes());
        }
    }
}

/// Returns `input` with a character of a target in place of each byte of its first line that is not ASCII.
fn mask_first_line(input: &[u8]) -> Vec<u8> {
    let mut masked = input.to_vec();
    let line = masked[count_empty_lines(input)..].iter_mut();
    for byte in line
        .take_while(|byte| **byte != b'\n')
        .filter(|byte| !byte.is_ascii())
    {
        // A method cannot have this character.
        *byte = b'=';
    }
    masked
}

/// Returns true for a protocol that would only carry the same requests in another way. Java's client offers
/// `h2c` with each request, and Apache HttpClient `TLS/1.2` with each GET. These would all count as writes,
/// and if a server accepted, the further requests would bypass `lb`'s rules.
fn is_transport(protocol: &[u8]) -> bool {
    let name = protocol
        .split(|&byte| byte == b'/')
        .next()
        .unwrap_or_default();
    let transports = ["h2c", "h2", "http", "tls"];
    transports
        .iter()
        .any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
}

fn authenticates_connection(credentials: &[u8]) -> bool {
    ["NTLM", "Negotiate"].iter().any(|scheme| {
        let start = credentials.get(..scheme.len());
        start.is_some_and(|it| it.eq_ignore_ascii_case(scheme.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(input: &[u8], rule: ForwardedFor) -> Result<RequestHead, Invalid> {
        let (head, length) =
            RequestHead::parse(input, &Origin::plain([10, 0, 0, 5].into(), rule))?.unwrap();
        assert_eq!(length, input.len());
        Ok(head)
    }

    /// Returns the fields that a server gets. `|` ends a line.
    fn forward(fields: &str, rule: ForwardedFor) -> Result<String, Invalid> {
        let head = parse(
            format!("PUT / HTTP/1.1|{fields}||")
                .replace('|', "\r\n")
                .as_bytes(),
            rule,
        )?;
        let text = String::from_utf8(head.bytes).unwrap().replace("\r\n", "|");
        Ok(text["PUT / HTTP/1.1|".len()..]
            .trim_end_matches('|')
            .to_owned())
    }

    #[test]
    fn only_the_fields_of_the_connection_change() {
        for (sent, received) in [
            ("Host:a|X-MiXed:  1 \t|Empty:", "Host: a|X-MiXed: 1|Empty: "),
            (
                "a: 1|Connection: Upgrade, HTTP2-Settings|Upgrade: h2c|HTTP2-Settings: AA",
                "a: 1",
            ),
            (
                "Connection: keep-alive, Upgrade|Upgrade: TLS/1.3, tls, HTTP/2.0, h2, SPDY/3.1, tlsx",
                "upgrade: SPDY/3.1, tlsx|connection: Upgrade",
            ),
            (
                "Connection: Content-Length, host, X-Hop, te|Content-Length: 3|host: a|x-hop: 1|TE: trailers",
                "Content-Length: 3|host: a|TE: trailers",
            ),
            ("Content-Length: 5|content-length: 05", "Content-Length: 5"),
            ("Content-Length: 0010", "Content-Length: 10"),
            ("Content-Length: 00", "Content-Length: 0"),
            (
                "Content-Length: 5|Transfer-Encoding: Chunked",
                "Transfer-Encoding: chunked",
            ),
        ] {
            assert_eq!(forward(sent, ForwardedFor::Off).as_deref(), Ok(received));
        }
    }

    #[test]
    fn a_request_with_two_readings_is_refused() {
        for fields in [
            "content-length: 5|content-length: 4",
            "content-length: 5, 5",
            "content-length: +5",
            "content-length:",
            "content-length: 18446744073709551621",
            "transfer-encoding: gzip, chunked",
            "transfer-encoding: chunked|transfer-encoding: chunked",
            "a: one| two",
            "a : one",
            "host: a|host: a",
        ] {
            assert_eq!(
                forward(fields, ForwardedFor::Off),
                Err(Invalid::Malformed),
                "{fields}"
            );
        }
        for head in [
            &b"PUT / HTTP/1.0\r\ntransfer-encoding: chunked\r\n\r\n"[..],
            b"G\xe9T / HTTP/1.1\r\n\r\n",
        ] {
            assert_eq!(
                parse(head, ForwardedFor::Off).unwrap_err(),
                Invalid::Malformed
            );
        }
    }

    #[test]
    fn a_head_above_the_limit_is_too_large_whatever_follows() {
        let head = |length: usize, end: &str| {
            let value = "b".repeat(length - "GET / HTTP/1.1\na: \n\n".len());
            parse(
                format!("GET / HTTP/1.1\na: {value}{end}").as_bytes(),
                ForwardedFor::Off,
            )
            .err()
        };
        assert_eq!(head(HEAD_MAX, "\n\n"), None);
        assert_eq!(head(HEAD_MAX + 1, "\n\n"), Some(Invalid::TooLarge));
        assert_eq!(head(HEAD_MAX + 2, "\0"), Some(Invalid::TooLarge));
    }

    #[test]
    fn only_the_size_of_a_head_limits_its_fields() {
        let fields = vec!["a: b"; 10_000].join("|");
        assert_eq!(forward(&fields, ForwardedFor::Off), Ok(fields));
    }

    #[test]
    fn a_target_passes_in_any_encoding() {
        for target in [
            &b"/q?a={\"b\"}<`>"[..],
            "/café".as_bytes(),
            b"/caf\xe9?\xff",
            b"http://a/b",
            b"*",
        ] {
            let sent = [b"\r\n\nGET ", target, b" HTTP/1.1\r\na: \xe9\r\n\r\n"].concat();
            let head = parse(&sent, ForwardedFor::Off).unwrap();
            assert_eq!((head.target(), &head.bytes[..]), (target, &sent[3..]));
        }
    }

    #[test]
    fn the_client_comes_last_in_one_field() {
        let sent = "X-Forwarded-For: a|x_forwarded_for: b|X-Forwarded-For: c";
        for (rule, sent, received) in [
            (
                ForwardedFor::Append,
                sent,
                "x_forwarded_for: b|x-forwarded-for: a, c, 10.0.0.5",
            ),
            (ForwardedFor::Replace, sent, "x-forwarded-for: 10.0.0.5"),
            (ForwardedFor::IfNone, sent, sent),
            (
                ForwardedFor::IfNone,
                "Connection: X-Forwarded-For|X-Forwarded-For: a",
                "x-forwarded-for: 10.0.0.5",
            ),
        ] {
            assert_eq!(forward(sent, rule).as_deref(), Ok(received));
        }
    }
}
