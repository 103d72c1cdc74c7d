//! Generates the bytes of a connection: valid messages, and mutations of them.

use std::ops::Range;

use fastrand::Rng;

use super::{Request, Side};

/// How valid messages are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    /// As most programs write them, and without fields that concern the connection. They pass unchanged.
    Ordinary,
    /// Also in any other way that `lb` must accept.
    Varied,
}

/// The lists in this file have `|` between their elements.
const METHODS: &[u8] = b"GET|GET|POST|POST|PUT|HEAD|DELETE|OPTIONS|PATCH|M-SEARCH|get";

const TARGETS: &[u8] = b"/|/kv/a?b=c&d|*|http://a:80/b?c|//a/../%2e%zz|/q?up{job=\"a\"}<`>|\
    /caf\xc3\xa9|/caf\xe9?\xff|/a#b";

const STATUSES: &[u8] =
    b"200 OK|200 OK|200 OK|200 |201 Cr\xe9\xe9|204 No Content|205 Reset Content|\
    304 Not Modified|307 Temporary Redirect|404 Not  found |503 Service Unavailable|999 x";

const INTERIM_STATUSES: &[u8] = b"100 Continue|102 Processing|103 Early Hints";

const FIELDS: &[u8] = b"Accept: */*|accept: a, b;q=0.5|X-MiXed-case: 1|Set-Cookie: a=1|\
    Set-Cookie: b=\"2\"; Path=/|Empty: |X-Name: caf\xe9 \t \xff|x_y.z!: a:b|TE: trailers|\
    Trailer: X-Sum|Expect: 100-continue|Authorization: NTLM abc|Location: http://a/b|grpc-status: 14|\
    X-Forwarded-For: 10.0.0.1|X_Forwarded_For: 10.0.0.2|Content_Length: 3|X-Hop: 1";

const HOP_FIELDS: &[u8] = b"Connection: close|Connection: keep-alive|connection: Keep-Alive, X-Hop|\
    Connection: Upgrade|Connection: Upgrade\r\nUpgrade: websocket|Upgrade: h2c, TLS/1.2|Upgrade: a, b/1|\
    Connection: content-length,, Transfer-Encoding, host, te|Connection: x-forwarded-for|Connection:|\
    Keep-Alive: timeout=5|Proxy-Connection: keep-alive|HTTP2-Settings: AA|a:b|a: \t b \t";

/// Fields that `lb` repairs in an answer.
const OBSOLETE_FIELDS: &[u8] = b"a : b|a: b\r\n c|a:\r\n\tb \r\n \r\n c|Connection: a,\r\n close";

/// Bodies consist of these parts, so that a wrong border is likely to find another message.
const BODY_PARTS: &[u8] = b"a|0123456789|\r\n|\n|0\r\n\r\n|\0\xff|GET /hidden HTTP/1.1\r\n\r\n|\
    HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// What a mutation inserts at the start of a line.
const MUTATION_LINES: &[u8] = b"Content-Length: 0|Content-Length: 5|content-length: 005|\
    Content-Length: 5, 5|Content-Length: +5|Content-Length: -1|Content-Length : 5|Content-Length:|\
    Content-Length: 18446744073709551621|Transfer-Encoding: chunked|Transfer-Encoding: gzip|\
    Transfer-Encoding: gzip, chunked|Transfer-Encoding: chunked, gzip|Transfer-Encoding: chunked,|\
    Transfer-Encoding: identity|Transfer-Encoding:\r\n chunked|Transfer-Encoding: \xe9, chunked|\
    Transfer-Encoding:|Host: b| folded|0|10000000000000001|HTTP/1.1 101 Switching Protocols\r\n|";

/// What a mutation inserts anywhere.
const MUTATION_PARTS: &[u8] = b"\r|\n|\r\n| |\t|\0|\x0b|\x7f|\xa0|,|;|:|\"|0|1|f|-|0x|;a\nb";

/// What a mutation puts in place of the size of a chunk.
const MUTATION_SIZES: &[u8] =
    b"||;a| 0|+0|-1|0x0|0 0|0;a\nb|0;\r|0\n|1|8000000000000000|10000000000000000";

/// Returns one to three valid messages.
pub(super) fn generate(random: &mut Rng, side: Side, style: Style) -> Vec<u8> {
    let count = random.usize(1..=3);
    let mut writer = Writer {
        random,
        style,
        bytes: Vec::new(),
    };
    for index in 0..count {
        match side {
            Side::Requests(_) => writer.write_request(),
            Side::Answers(request) => writer.write_answer(request, index + 1 == count),
        }
    }
    writer.bytes
}

/// Changes `bytes` in one to three places, mostly at the ends of lines.
pub(super) fn mutate(random: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..random.usize(1..=3) {
        let anywhere = random.usize(..=bytes.len());
        let find_line_end = |start: usize| {
            let length = bytes[start..].iter().position(|&byte| byte == b'\n');
            length.map_or(bytes.len(), |it| start + it + 1)
        };
        let line_start = find_line_end(anywhere);
        let line = line_start..find_line_end(line_start);
        let place = match random.bool() {
            true => anywhere,
            false => line_start.saturating_sub(random.usize(..4)),
        };
        let byte = place..bytes.len().min(place + 1);
        let (range, replacement) = match random.u8(..15) {
            0..4 => (
                line_start..line_start,
                [select(random, MUTATION_LINES), b"\r\n"].concat(),
            ),
            4..6 => (place..place, select(random, MUTATION_PARTS).to_vec()),
            6 => (byte, select(random, MUTATION_PARTS).to_vec()),
            7 => (byte, vec![random.u8(..)]),
            8 => (byte, Vec::new()),
            9 => (line.clone(), bytes[line].repeat(2)),
            10 => (line, Vec::new()),
            11 => (place..bytes.len(), Vec::new()),
            12 => (line.end.saturating_sub(2)..line.end, b"\n".to_vec()),
            _ => (
                find_size(bytes, anywhere).unwrap_or(byte),
                select(random, MUTATION_SIZES).to_vec(),
            ),
        };
        bytes.splice(range, replacement);
    }
}

/// Returns the place of the first line behind `start` that only has hexadecimal digits, without its end.
fn find_size(bytes: &[u8], start: usize) -> Option<Range<usize>> {
    let mut line_ends = (start..bytes.len()).filter(|&index| bytes[index] == b'\n');
    line_ends.find_map(|index| {
        let digits = bytes[index + 1..]
            .iter()
            .take_while(|it| it.is_ascii_hexdigit());
        let size = index + 1..index + 1 + digits.count();
        (!size.is_empty() && bytes[size.end..].starts_with(b"\r\n")).then_some(size)
    })
}

fn select(random: &mut Rng, list: &'static [u8]) -> &'static [u8] {
    let elements = Vec::from_iter(list.split(|&byte| byte == b'|'));
    elements[random.usize(..elements.len())]
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    None,
    Length,
    Chunks,
}

struct Writer<'a> {
    random: &'a mut Rng,
    style: Style,
    bytes: Vec<u8>,
}

impl Writer<'_> {
    fn write_request(&mut self) {
        if self.varies() {
            self.end_line();
        }
        let is_http10 = self.varies();
        self.write_one_of(METHODS);
        self.write(" ");
        self.write_one_of(TARGETS);
        self.write(if is_http10 { " HTTP/1.0" } else { " HTTP/1.1" });
        self.end_line();
        if self.random.u8(..8) > 0 {
            self.write("Host: a");
            self.end_line();
        }
        let framings = [Framing::None, Framing::Length, Framing::Chunks];
        let framing = framings[self.random.usize(..3 - usize::from(is_http10))];
        self.write_rest(framing, framing != Framing::None);
    }

    fn write_answer(&mut self, request: Request, is_last: bool) {
        while self.random.u8(..6) == 0 {
            self.write("HTTP/1.1 ");
            self.write_one_of(INTERIM_STATUSES);
            self.end_line();
            self.write_rest(Framing::None, false);
        }
        if request == Request::Upgrade && is_last {
            self.write("HTTP/1.1 101 Switching Protocols\r\n");
            self.write("Upgrade: websocket\r\nConnection: Upgrade\r\n");
            return self.write_rest(Framing::None, false);
        }
        let is_http10 = self.varies();
        let status = match self.varies() {
            true => select(self.random, b"200|426 Upgrade Required"),
            false => select(self.random, STATUSES),
        };
        self.write(if is_http10 { "HTTP/1.0 " } else { "HTTP/1.1 " });
        self.write(status);
        self.end_line();
        if self.varies() {
            self.write_one_of(OBSOLETE_FIELDS);
            self.end_line();
        }
        let has_body = request != Request::Head && !matches!(&status[..3], b"204" | b"304");
        let framing = if status.starts_with(b"204") && !self.varies()
            || !has_body && self.random.bool()
            || is_last && self.varies()
        {
            Framing::None
        } else if is_http10 || self.random.bool() {
            Framing::Length
        } else {
            Framing::Chunks
        };
        self.write_rest(framing, has_body);
    }

    /// Writes the fields of a head, and what follows it.
    fn write_rest(&mut self, framing: Framing, has_body: bool) {
        let body = self.generate_body();
        self.write_fields();
        if framing == Framing::Length || framing == Framing::Chunks && self.varies() {
            self.write_one_of(b"Content-Length: |content-length: ");
            let width = if self.varies() { 8 } else { 1 };
            self.write(format!("{:0width$}", body.len()));
            self.end_line();
        }
        if framing == Framing::Chunks {
            self.write_one_of(b"Transfer-Encoding: |transfer-encoding: ");
            let is_upper_case = self.varies();
            self.write(if is_upper_case { "CHUNKED" } else { "chunked" });
            self.end_line();
        }
        self.write_fields();
        self.end_line();
        match framing {
            _ if !has_body => {}
            Framing::None | Framing::Length => self.write(body),
            Framing::Chunks => self.write_chunks(&body),
        }
    }

    fn write_fields(&mut self) {
        for _ in 0..self.random.usize(..3) {
            let list = if self.varies() { HOP_FIELDS } else { FIELDS };
            self.write_one_of(list);
            self.end_line();
        }
    }

    fn generate_body(&mut self) -> Vec<u8> {
        let parts = (0..self.random.usize(..6)).map(|_| select(self.random, BODY_PARTS));
        Vec::from_iter(parts).concat()
    }

    fn write_chunks(&mut self, mut body: &[u8]) {
        while !body.is_empty() {
            let (chunk, rest) = body.split_at(self.random.usize(1..=body.len()));
            self.write_size(chunk.len());
            self.write([chunk, b"\r\n"].concat());
            body = rest;
        }
        self.write_size(0);
        while self.random.u8(..3) == 0 {
            let list = match self.varies() {
                true => b"Content-Length: 3|Host: b|Connection: close|Transfer-Encoding: chunked",
                false => FIELDS,
            };
            self.write_one_of(list);
            self.write("\r\n");
        }
        self.write("\r\n");
    }

    fn write_size(&mut self, size: usize) {
        if self.varies() {
            self.write(format!("{size:04X}"));
            self.write_one_of(b"| |;a|\t; a=\"b;\xe9\"");
        } else {
            self.write(format!("{size:x}"));
        }
        self.write("\r\n");
    }

    /// Ends a line of a head.
    fn end_line(&mut self) {
        let is_bare = self.varies() && self.random.bool();
        self.write(if is_bare { "\n" } else { "\r\n" });
    }

    fn write_one_of(&mut self, list: &'static [u8]) {
        let element = select(self.random, list);
        self.write(element);
    }

    fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.bytes.extend(bytes.as_ref());
    }

    /// Returns true if the next detail is to be unusual.
    fn varies(&mut self) -> bool {
        self.style == Style::Varied && self.random.u8(..4) == 0
    }
}
