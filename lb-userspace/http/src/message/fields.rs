//! The fields of HTTP/1 that frame a message, or only concern one connection (RFC 9110, 7.6.1).

use std::collections::BTreeSet;
use std::mem::MaybeUninit;

use httparse::Header;

use super::{Invalid, truncate};

/// The most fields of trailers, and of a head that is parsed without an allocation.
pub(super) const USUAL_FIELDS_MAX: usize = 100;

/// Calls `parse` with room for the fields of the head in `input`, of which there can be one in each line.
pub(super) fn with_room<'a, T>(
    input: &'a [u8],
    limit: usize,
    parse: impl Fn(&mut [MaybeUninit<Header<'a>>]) -> Result<T, Invalid>,
) -> Result<T, Invalid> {
    match parse(&mut [const { MaybeUninit::uninit() }; USUAL_FIELDS_MAX]) {
        Err(Invalid::TooLarge) => {
            let lines = truncate(input, limit).split(|&byte| byte == b'\n');
            parse(&mut Box::new_uninit_slice(lines.count()))
        }
        result => result,
    }
}

/// What the name of a field means to `lb`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    Host,
    ContentLength,
    TransferEncoding,
    Te,
    Connection,
    Upgrade,
    /// Any further field that only concerns one connection.
    OtherHop,
    Expect,
    Authorization,
    ForwardedFor,
    Other,
}

impl Name {
    pub(super) fn of(field: &Header<'_>) -> Self {
        let is = |name: &str| field.name.eq_ignore_ascii_case(name);
        match field.name.len() {
            2 if is("te") => Self::Te,
            4 if is("host") => Self::Host,
            6 if is("expect") => Self::Expect,
            7 if is("upgrade") => Self::Upgrade,
            10 if is("connection") => Self::Connection,
            10 if is("keep-alive") => Self::OtherHop,
            13 if is("authorization") => Self::Authorization,
            14 if is("content-length") => Self::ContentLength,
            14 if is("http2-settings") => Self::OtherHop,
            15 if is("x-forwarded-for") => Self::ForwardedFor,
            16 if is("proxy-connection") => Self::OtherHop,
            17 if is("transfer-encoding") => Self::TransferEncoding,
            19 if is("proxy-authorization") => Self::Authorization,
            _ => Self::Other,
        }
    }

    pub(super) const fn is_hop(self) -> bool {
        matches!(self, Self::Connection | Self::Upgrade | Self::OtherHop)
    }

    /// Returns true if the field frames its message, or names its recipient.
    pub(super) const fn is_essential(self) -> bool {
        matches!(
            self,
            Self::Host | Self::ContentLength | Self::TransferEncoding
        )
    }
}

/// The tokens of the fields `Connection`.
#[derive(Default)]
pub(super) struct Options {
    close: bool,
    keep_alive: bool,
    pub(super) upgrade: bool,
    /// The names of further fields that only concern this connection, in lower case. A head can have
    /// thousands of them, and as many fields.
    names: BTreeSet<Vec<u8>>,
}

impl Options {
    pub(super) fn add(&mut self, value: &[u8]) {
        for token in tokens(value) {
            if token.eq_ignore_ascii_case(b"keep-alive") {
                self.keep_alive = true;
            } else if token.eq_ignore_ascii_case(b"close") {
                self.close = true;
            } else if token.eq_ignore_ascii_case(b"upgrade") {
                self.upgrade = true;
            } else {
                self.names.insert(token.to_ascii_lowercase());
            }
        }
    }

    /// Returns true if the connection ends after this message.
    pub(super) const fn closes(&self, is_http10: bool) -> bool {
        self.close || is_http10 && !self.keep_alive
    }

    /// Returns true if the field must not be forwarded. A sender can remove neither what frames its message,
    /// nor what says that it accepts trailers.
    pub(super) fn removes(&self, name: Name, field: &Header<'_>) -> bool {
        let is_named = !self.names.is_empty()
            && self
                .names
                .contains(&field.name.as_bytes().to_ascii_lowercase());
        name.is_hop() || is_named && !name.is_essential() && name != Name::Te
    }
}

/// Returns the elements of a list.
pub(super) fn tokens(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let tokens = value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii);
    tokens.filter(|token| !token.is_empty())
}

/// Stores a value of `Content-Length`, which must be plain digits, and agree with an earlier one.
pub(super) fn add_length(length: &mut Option<u64>, digits: &[u8]) -> Result<(), Invalid> {
    let parsed = digits.iter().try_fold(0_u64, |sum, &byte| {
        sum.checked_mul(10)?
            .checked_add(char::from(byte).to_digit(10)?.into())
    });
    // Many programs store a length as a signed number.
    let parsed = parsed.filter(|&it| !digits.is_empty() && i64::try_from(it).is_ok());
    match parsed {
        Some(parsed) if *length.get_or_insert(parsed) == parsed => Ok(()),
        _ => Err(Invalid::Malformed),
    }
}

/// Writes a valid length without leading zeros, with which some programs read it as an octal number.
pub(super) fn write_length(output: &mut Vec<u8>, name: &str, mut digits: &[u8]) {
    while let [b'0', rest @ ..] = digits
        && !rest.is_empty()
    {
        digits = rest;
    }
    write_field(output, name, digits);
}

pub(super) fn write_field(output: &mut Vec<u8>, name: &str, value: &[u8]) {
    output.extend_from_slice(name.as_bytes());
    output.extend_from_slice(b": ");
    output.extend_from_slice(value);
    output.extend_from_slice(b"\r\n");
}
