//! Parses the header at the start of a connection. Only the agent does that.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use core::str::FromStr;

use super::{LOCAL, PROXY, SIGNATURE_V1, SIGNATURE_V2, TCP4, TCP6};

/// The longest header of version 1, in bytes.
const V1_LENGTH_MAX: usize = 107;

/// A complete header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Received {
    /// Length in bytes. The client's data follows.
    pub length: usize,
    /// The client's address, and the address that it connected to. If this is `None`, the header
    /// is not about a TCP client, and the receiver must use the addresses of the connection.
    pub addresses: Option<(SocketAddr, SocketAddr)>,
}

/// Why bytes are not a complete header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ParseError {
    /// More bytes are needed. With extensions, version 2 has up to 65,551 bytes.
    Incomplete,
    /// No further bytes can make this a header.
    Invalid,
}

/// Parses the header of either version at the start of `bytes`. Extensions (TLVs) are skipped.
///
/// # Errors
/// If `bytes` does not begin with a complete header.
pub fn parse(bytes: &[u8]) -> Result<Received, ParseError> {
    let may_begin_with = |signature: &[u8]| bytes.iter().zip(signature).all(|(a, b)| a == b);
    if may_begin_with(SIGNATURE_V2) {
        parse_v2(bytes)
    } else if may_begin_with(SIGNATURE_V1) {
        parse_v1(bytes)
    } else {
        Err(ParseError::Invalid)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Received, ParseError> {
    let mut allowed = bytes.iter().take(V1_LENGTH_MAX);
    let end = match allowed.position(|&byte| byte == b'\n') {
        Some(end) => end,
        None if bytes.len() < V1_LENGTH_MAX => return Err(ParseError::Incomplete),
        None => return Err(ParseError::Invalid),
    };
    let line = bytes[SIGNATURE_V1.len()..end].strip_suffix(b"\r");
    let addresses = match line.ok_or(ParseError::Invalid)? {
        [b'T', b'C', b'P', b'4', b' ', fields @ ..] => parse_fields::<Ipv4Addr>(fields).map(Some),
        [b'T', b'C', b'P', b'6', b' ', fields @ ..] => parse_fields::<Ipv6Addr>(fields).map(Some),
        line => line.starts_with(b"UNKNOWN").then_some(None),
    };
    Ok(Received {
        length: end + 1,
        addresses: addresses.ok_or(ParseError::Invalid)?,
    })
}

/// Parses two addresses and two ports.
fn parse_fields<A: FromStr + Into<IpAddr>>(fields: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let mut fields = str::from_utf8(fields).ok()?.split(' ');
    let mut address = || fields.next()?.parse::<A>().ok();
    let (from, to) = (address()?, address()?);
    let mut port = || {
        let is_plain = |text: &&str| *text == "0" || !text.starts_with(['0', '+']);
        fields.next().filter(is_plain)?.parse::<u16>().ok()
    };
    let addresses = ((from, port()?).into(), (to, port()?).into());
    fields.next().is_none().then_some(addresses)
}

fn parse_v2(bytes: &[u8]) -> Result<Received, ParseError> {
    let Some(&[command, family, high, low, ref rest @ ..]) = bytes.get(SIGNATURE_V2.len()..) else {
        return Err(ParseError::Incomplete);
    };
    let is_known_family = family >> 4 <= 3 && family & 0xf <= 2;
    if command != LOCAL && (command != PROXY || !is_known_family) {
        return Err(ParseError::Invalid);
    }
    let body = rest.get(..u16::from_be_bytes([high, low]).into());
    let body = body.ok_or(ParseError::Incomplete)?;
    let addresses = match (command, family) {
        (PROXY, TCP4) => Some(parse_block::<4>(body).ok_or(ParseError::Invalid)?),
        (PROXY, TCP6) => Some(parse_block::<16>(body).ok_or(ParseError::Invalid)?),
        _ => None,
    };
    Ok(Received {
        length: bytes.len() - rest.len() + body.len(),
        addresses,
    })
}

/// Parses two addresses of `N` bytes and two ports.
fn parse_block<const N: usize>(body: &[u8]) -> Option<(SocketAddr, SocketAddr)>
where
    IpAddr: From<[u8; N]>,
{
    let (from, rest) = body.split_first_chunk::<N>()?;
    let (to, rest) = rest.split_first_chunk::<N>()?;
    let &[a, b, c, d] = rest.first_chunk()?;
    Some((
        SocketAddr::new((*from).into(), u16::from_be_bytes([a, b])),
        SocketAddr::new((*to).into(), u16::from_be_bytes([c, d])),
    ))
}
