//! The parts of a request's target, which can have any bytes that a server accepts.

/// Returns true for a path, a URL, or the `*` of OPTIONS.
pub(super) fn is_valid(target: &[u8]) -> bool {
    target.starts_with(b"/") || target == b"*" || split_url(target).is_some()
}

/// Returns the scheme and the authority of a URL, and the rest.
pub(crate) fn split_url(url: &[u8]) -> Option<[&[u8]; 3]> {
    let is_scheme = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let (scheme, rest) = url.split_at(url.iter().take_while(is_scheme).count());
    let rest = rest.strip_prefix(b"://").filter(|_| !scheme.is_empty())?;
    let (authority, rest) =
        rest.split_at(rest.iter().take_while(|it| !b"/?#".contains(it)).count());
    Some([scheme, authority, if rest.is_empty() { b"/" } else { rest }])
}

/// Returns the target without the scheme and the authority.
pub(crate) fn path_and_query(target: &[u8]) -> &[u8] {
    split_url(target).map_or(target, |[_, _, rest]| rest)
}

pub(crate) fn path(target: &[u8]) -> &[u8] {
    let mut parts = path_and_query(target).split(|&byte| byte == b'?');
    parts.next().filter(|path| !path.is_empty()).unwrap_or(b"/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_has_neither_the_host_nor_the_query() {
        for (target, expected) in [
            ("/a?b=http://c/d", "/a"),
            ("/http://a/b", "/http://a/b"),
            ("http://a:1/b?c", "/b"),
            ("http://a?/b", "/"),
            ("http://a", "/"),
            ("*", "*"),
        ] {
            assert!(is_valid(target.as_bytes()));
            assert_eq!(path(target.as_bytes()), expected.as_bytes(), "{target}");
        }
        assert!(!is_valid(b"a/b"));
    }
}
