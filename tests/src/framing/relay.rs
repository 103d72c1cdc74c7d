//! Passes the bytes of a connection through the framing of `lb-http`, as they arrive in pieces.

use fastrand::Rng;
use lb_config::ForwardedFor;
use lb_http::message::{AnswerHead, Body, Invalid, Origin, RequestHead};

use super::{CLIENT, Request, Side};

/// How the bytes arrive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Division {
    /// The longest piece, or `None` for a single piece.
    piece_max: Option<usize>,
    /// True if each piece of a body is first offered to [`Body::skip`].
    skips: bool,
    seed: u8,
}

impl Division {
    pub(super) const WHOLE: Self = Self {
        piece_max: None,
        skips: false,
        seed: 0,
    };

    /// Returns a division. Eight successive seeds have each kind.
    pub(super) fn from_seed(seed: u8) -> Self {
        Self {
            piece_max: Some([1, 4, 30, 300][usize::from(seed >> 1) % 4]),
            skips: seed & 1 == 1,
            seed,
        }
    }
}

/// What `lb` has done with the bytes of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Relayed {
    pub(super) messages: Vec<Forwarded>,
    /// The forwarded part of the message at which `lb` has stopped.
    pub(super) unfinished_output: Vec<u8>,
    pub(super) end: End,
}

/// A complete request, or a complete answer with the heads of status 1xx before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Forwarded {
    pub(super) input_length: usize,
    pub(super) output: Vec<u8>,
    pub(super) closes_client: bool,
    pub(super) closes_server: bool,
}

/// Why `lb` has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The input ends with a complete message.
    Complete,
    Incomplete,
    Refused(Invalid),
}

impl From<Invalid> for End {
    fn from(reason: Invalid) -> Self {
        Self::Refused(reason)
    }
}

/// Forwards all messages of `input`. To test more borders, it also goes on behind a message that ends its
/// connection.
pub(super) fn relay(side: Side, input: &[u8], division: Division) -> Relayed {
    let mut relay = Relay {
        input,
        used: 0,
        arrived: 0,
        division,
        random: Rng::with_seed(division.seed.into()),
        output: Vec::new(),
    };
    let (mut messages, mut end) = (Vec::new(), End::Complete);
    while relay.used < input.len() && end == End::Complete {
        let start = relay.used;
        let result = match side {
            Side::Requests(rule) => relay.pass_request(rule),
            Side::Answers(request) => relay.pass_answer(&parse_request(request)),
        };
        match result {
            Ok((closes_client, closes_server)) => messages.push(Forwarded {
                input_length: relay.used - start,
                output: std::mem::take(&mut relay.output),
                closes_client,
                closes_server,
            }),
            Err(reason) => end = reason,
        }
    }
    Relayed {
        messages,
        unfinished_output: relay.output,
        end,
    }
}

fn parse_request(request: Request) -> RequestHead {
    let head = match request {
        Request::Get => "GET / HTTP/1.1\nHost: a\n\n",
        Request::Head => "HEAD / HTTP/1.1\nHost: a\n\n",
        Request::Upgrade => "GET / HTTP/1.1\nHost: a\nConnection: upgrade\nUpgrade: websocket\n\n",
        Request::LastGet => "GET / HTTP/1.1\nHost: a\nConnection: close\n\n",
        Request::Http10Get => "GET / HTTP/1.0\nHost: a\nConnection: keep-alive\n\n",
    };
    let parsed = RequestHead::parse(
        head.as_bytes(),
        &Origin::plain(CLIENT.into(), ForwardedFor::Off),
    );
    parsed.ok().flatten().expect("the request is valid").0
}

/// One direction of a connection. Its buffer is `input[used..arrived]`.
struct Relay<'a> {
    input: &'a [u8],
    used: usize,
    arrived: usize,
    division: Division,
    random: Rng,
    output: Vec<u8>,
}

impl Relay<'_> {
    /// Returns whether the connections of the client and of the server end.
    fn pass_request(&mut self, rule: ForwardedFor) -> Result<(bool, bool), End> {
        let head = self
            .read_head(|buffer| RequestHead::parse(buffer, &Origin::plain(CLIENT.into(), rule)))?;
        self.output.extend(&head.bytes);
        self.pass_body(head.body)?;
        Ok((head.closes_client, head.closes_server))
    }

    /// Returns whether the connections of the client and of the server end.
    fn pass_answer(&mut self, request: &RequestHead) -> Result<(bool, bool), End> {
        loop {
            let mut head = self.read_head(|buffer| AnswerHead::parse(buffer, request))?;
            let is_interim = head.status.is_informational() && head.status != 101;
            if !is_interim || !request.is_http10 {
                self.output.extend(head.finish());
            }
            self.pass_body(head.body)?;
            if !is_interim {
                return Ok((head.closes_client, head.closes_server));
            }
        }
    }

    fn read_head<H>(
        &mut self,
        parse: impl Fn(&[u8]) -> Result<Option<(H, usize)>, Invalid>,
    ) -> Result<H, End> {
        loop {
            if let Some((head, length)) = parse(&self.input[self.used..self.arrived])? {
                self.used += length;
                return Ok(head);
            }
            self.receive().ok_or(End::Incomplete)?;
        }
    }

    fn pass_body(&mut self, mut body: Body) -> Result<(), End> {
        loop {
            let buffer = &self.input[self.used..self.arrived];
            self.used += if self.division.skips && body.skip(buffer.len()) {
                self.output.extend(buffer);
                buffer.len()
            } else {
                body.pass(buffer, &mut self.output)?
            };
            if body.is_complete() {
                return Ok(());
            }
            if !self.receive() {
                return body.pass_end(&mut self.output).or(Err(End::Incomplete));
            }
        }
    }

    /// Adds the next piece to the buffer. Returns false at the end of the input.
    fn receive(&mut self) -> bool {
        let left = self.input.len() - self.arrived;
        let piece_max = self.division.piece_max;
        self.arrived += piece_max.map_or(left, |it| self.random.usize(1..=it).min(left));
        left > 0
    }
}
