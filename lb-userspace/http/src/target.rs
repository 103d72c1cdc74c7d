//! Lets hyper accept the targets that other servers accept, such as `/query?q=up{job="a"}` from curl.

use http::Uri;
use percent_encoding::{AsciiSet, percent_encode};

use crate::client::HEAD_MAX;

/// The characters that hyper refuses in a path or a query, and that a browser would encode.
const REFUSED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');

/// Returns true if `bytes` are the start of a request line that is not too long yet.
pub(crate) fn is_unfinished(bytes: &[u8]) -> bool {
    let method = bytes.split(|&byte| byte == b' ').next().unwrap_or_default();
    let has_method = !method.is_empty() && method.iter().all(u8::is_ascii_uppercase);
    has_method && bytes.len() < HEAD_MAX && !bytes.contains(&b'\n')
}

/// Returns true if the first line of `bytes` has a character that hyper may refuse in a target.
pub(crate) fn is_doubtful(bytes: &[u8]) -> bool {
    let mut line = bytes.iter().take_while(|&&byte| byte != b'\n');
    line.any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..))
}

/// If `bytes` start with a request line whose target hyper would refuse, returns them with that target
/// in percent-encoding.
pub(crate) fn encode_refused(bytes: &[u8]) -> Option<Vec<u8>> {
    let line = bytes.split(|&byte| byte == b'\n').next()?;
    let mut words = line.splitn(3, |&byte| byte == b' ');
    let (method, target, version) = (words.next()?, words.next()?, words.next()?);
    if !version.starts_with(b"HTTP/1.") || !is_doubtful(target) || Uri::try_from(target).is_ok() {
        return None;
    }
    let encoded = percent_encode(target, REFUSED).to_string();
    let rest = &bytes[method.len() + 1 + target.len()..];
    Some([method, b" ", encoded.as_bytes(), rest].concat())
}
