//! Decides whether a request is a read or a write. In doubt, it is a write.

use http::Method;
use percent_encoding::percent_decode;

/// A read may be sent twice, and may go to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
}

/// `read_paths` and `write_paths`, without a slash at their end. The longest one comes first.
#[derive(Clone)]
pub(crate) struct Paths(Vec<(String, Kind)>);

impl Paths {
    pub(crate) fn new(reads: &[String], writes: &[String]) -> Self {
        let entry = |path: &String, kind| (path.trim_end_matches('/').to_owned(), kind);
        let writes = writes.iter().map(|path| entry(path, Kind::Write));
        let mut all =
            Vec::from_iter(writes.chain(reads.iter().map(|path| entry(path, Kind::Read))));
        all.sort_by_key(|(path, _)| std::cmp::Reverse(path.len()));
        Self(all)
    }

    pub(crate) fn classify(&self, method: &Method, path: &[u8]) -> Kind {
        let by_method = match *method {
            Method::GET | Method::HEAD | Method::OPTIONS => Kind::Read,
            _ => Kind::Write,
        };
        if self.0.is_empty() {
            return by_method;
        }
        let by_path = |path: &[u8]| {
            let matching = self
                .0
                .iter()
                .find(|(prefix, kind)| is_below(path, prefix.as_bytes(), *kind));
            matching.map_or(by_method, |&(_, kind)| kind)
        };
        // Servers differ in what they decode and normalize, so each reading must be a read.
        let decoded = Vec::from_iter(percent_decode(path));
        let is_read = match is_ambiguous(&decoded) {
            true => by_method == Kind::Read && self.0.iter().all(|(_, kind)| *kind == Kind::Read),
            false => by_path(path) == Kind::Read && by_path(&decoded) == Kind::Read,
        };
        if is_read { Kind::Read } else { Kind::Write }
    }
}

/// Returns true for Vault's login by certificate at its usual mount, in any namespace.
pub(crate) fn is_certificate_login(path: &[u8]) -> bool {
    let path = Vec::from_iter(percent_decode(path)).to_ascii_lowercase();
    let segments = path.split(|&byte| byte == b'/');
    let segments = Vec::from_iter(segments.filter(|it| !matches!(*it, b"" | b".")));
    segments
        .windows(3)
        .any(|it| it == [&b"auth"[..], b"cert", b"login"])
}

/// Returns true if `path` begins with the segments of `prefix`. Some servers ignore the case.
fn is_below(path: &[u8], prefix: &[u8], kind: Kind) -> bool {
    path.split_at_checked(prefix.len())
        .is_some_and(|(start, rest)| {
            let is_equal =
                start == prefix || kind == Kind::Write && start.eq_ignore_ascii_case(prefix);
            is_equal && rest.first().is_none_or(|&next| next == b'/')
        })
}

/// Returns true if a server may remove segments from the path, or parts of them.
fn is_ambiguous(path: &[u8]) -> bool {
    let mut segments = path.split(|&byte| byte == b'/');
    segments.any(|segment| matches!(segment, b"." | b".."))
        || path.windows(2).any(|pair| pair == b"//")
        || path.iter().any(|byte| b";#\\\0".contains(byte))
}

#[cfg(test)]
mod tests {
    use Kind::{Read, Write};

    use super::*;

    fn paths(reads: &[&str], writes: &[&str]) -> Paths {
        let owned = |paths: &[&str]| Vec::from_iter(paths.iter().map(|&path| path.to_owned()));
        Paths::new(&owned(reads), &owned(writes))
    }

    #[test]
    fn the_longest_path_decides_and_then_the_method() {
        let paths = paths(&["/v3/kv/range", "/v1/agent/self"], &["/v1/agent"]);
        for (method, path, expected) in [
            ("GET", "/kv/a", Read),
            ("HEAD", "/", Read),
            ("OPTIONS", "*", Read),
            ("PUT", "/kv/a", Write),
            ("PURGE", "/kv/a", Write),
            ("POST", "/v3/kv/range", Read),
            ("POST", "/v3/kv/range/", Read),
            ("POST", "/v3/kv/ranges", Write),
            ("POST", "/v3/kv/RANGE", Write),
            ("GET", "/v1/agent", Write),
            ("GET", "/v1/agent/leave", Write),
            ("GET", "/V1/Agent/leave", Write),
            ("GET", "/v1/agents", Read),
            ("GET", "/v1/agent/self", Read),
            ("GET", "/kv/a%20b", Read),
        ] {
            assert_eq!(
                paths.classify(&method.parse().unwrap(), path.as_bytes()),
                expected,
                "{method} {path}"
            );
        }
    }

    #[test]
    fn no_spelling_makes_a_write_pass_for_a_read() {
        let paths = paths(&["/range"], &["/agent"]);
        for path in [
            "/range/../put",
            "/range/%2e%2E/put",
            "/range/..%2fput",
            "/range/..;/put",
            "/range/..\\put",
            "/%72ange",
        ] {
            assert_eq!(
                paths.classify(&Method::POST, path.as_bytes()),
                Write,
                "{path}"
            );
        }
        for path in [
            "//agent",
            "/./agent",
            "/x/../agent",
            "/%61gent",
            "/agent%2Fleave",
            "/agent;a",
            "/agent#a",
        ] {
            assert_eq!(
                paths.classify(&Method::GET, path.as_bytes()),
                Write,
                "{path}"
            );
        }
    }

    #[test]
    fn only_the_login_of_the_method_cert_is_one() {
        for (path, expected) in [
            ("/v1/auth/cert/login", true),
            ("/v1/team//auth/%43ert/./login/", true),
            ("/v1/auth/cert/certs/web", false),
            ("/v1/auth/userpass/login/cert", false),
        ] {
            assert_eq!(is_certificate_login(path.as_bytes()), expected, "{path}");
        }
    }

    #[test]
    fn an_odd_path_is_a_read_if_no_path_makes_it_a_write() {
        assert_eq!(
            paths(&["/range"], &[]).classify(&Method::GET, b"/a//b/../c"),
            Read
        );
        assert_eq!(paths(&[], &["/"]).classify(&Method::GET, b"/a"), Write);
    }
}
