//! Lets hyper accept the targets that other servers accept, such as `/query?q=up{job="a"}` from curl.

use http::Uri;
use percent_encoding::{AsciiSet, percent_encode};

/// The characters that hyper refuses in a path or a query, and that a browser would encode.
const REFUSED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');

/// If `bytes` start with a request line whose target hyper would refuse, returns them with that target
/// in percent-encoding.
pub(crate) fn encode_refused(bytes: &[u8]) -> Option<Vec<u8>> {
    let line = bytes.split(|&byte| byte == b'\n').next()?;
    let is_doubtful = |byte: &u8| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..);
    if !line.iter().any(is_doubtful) {
        return None;
    }
    let mut words = line.splitn(3, |&byte| byte == b' ');
    let (method, target, version) = (words.next()?, words.next()?, words.next()?);
    if !version.starts_with(b"HTTP/1.") || Uri::try_from(target).is_ok() {
        return None;
    }
    let encoded = percent_encode(target, REFUSED).to_string();
    let rest = &bytes[method.len() + 1 + target.len()..];
    Some([method, b" ", encoded.as_bytes(), rest].concat())
}
