//! Access control of the web server.
//!
//! - Reading needs no token on a loopback address. On other addresses, it needs the token if one is
//!   configured.
//! - Changes always need the token, in a header that browsers do not add by themselves. So pages of
//!   other sites cannot make changes.
//! - Without the token, requests have to use a host name that belongs to this server. Otherwise, a
//!   page of another site could point its own name to this host and read the data (DNS rebinding).
//! - If the port replaces HAProxy's statistics page, reading needs a login of that page, if it has
//!   one.
//! - If a browser sends a change with the token, it has to come from the server's own page.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderMap, Method, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lb_config::{FileReference, StatisticsPage, Web};
use lb_tls::{FileError, read_file};
use parking_lot::RwLock;
use subtle::ConstantTimeEq as _;
use tokio::task::spawn_blocking;

/// Minimum length of the token, so that it cannot be guessed.
const TOKEN_LENGTH_MIN: usize = 16;

/// Paths without access control. Their answers contain no data, and health probes often have no
/// token.
pub(super) const PUBLIC_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// Reason why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum BadToken {
    #[error(
        "the token is shorter than {TOKEN_LENGTH_MIN} characters; create one with `openssl rand \
         -hex 32`"
    )]
    TooShort,
    #[error(
        "the token has to be one line of printable characters without spaces; create one with \
         `openssl rand -hex 32`"
    )]
    InvalidCharacters,
}

/// Rules for requests.
#[derive(Debug)]
pub(super) struct AccessControl {
    token: RwLock<Option<Vec<u8>>>,
    /// File with the token. It may have changed since the last read.
    token_file: Option<FileReference>,
    hosts: Vec<String>,
    /// Whether the names that containers have for each other belong to this server.
    accepts_container_names: bool,
    pub(super) page: StatisticsPage,
    is_loopback: bool,
}

/// Reason why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    /// The host name may belong to another site.
    #[error(
        "unknown host name {0:.100}: use an IP address or localhost, or add the name to hosts in \
         [web]"
    )]
    Host(String),
    /// The change comes from a page of another site.
    #[error("changes are only possible from this server's page, or without the header Origin")]
    Origin,
    /// Reading needs the token.
    #[error("this needs the token, as `Authorization: Bearer TOKEN`")]
    Reading,
    /// Reading needs a login of HAProxy's page.
    #[error("this needs the user and the password of `stats auth`")]
    Login,
    /// Changes need the token.
    #[error("changes need the token, as `Authorization: Bearer TOKEN`")]
    Changing,
    /// Changes are not possible, because no token is configured.
    #[error("changes are disabled: set token_file in [web]")]
    ReadOnly,
}

impl AccessControl {
    /// Creates the rules for the port at `address`. `token` is from the token file of `web`.
    pub(super) fn new(address: SocketAddr, web: &Web, token: Option<Vec<u8>>) -> Self {
        Self {
            token: RwLock::new(token),
            token_file: web.token_file.clone(),
            hosts: web.hosts.clone(),
            accepts_container_names: web.accepts_container_names,
            page: web.page.clone(),
            is_loopback: address.ip().is_loopback(),
        }
    }

    /// Reads the token file again. Returns false if there is no valid token.
    pub(super) async fn reload_token(&self) -> bool {
        let Some(file) = self.token_file.clone() else {
            return self.token().is_some();
        };
        let read = spawn_blocking(move || read_token(&file).ok());
        let token = read.await.ok().flatten();
        let exists = token.is_some();
        if exists && token != self.token() {
            *self.token.write() = token;
        }
        exists
    }

    fn token(&self) -> Option<Vec<u8>> {
        self.token.read().clone()
    }

    /// Checks whether a request is allowed.
    pub(super) fn check(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(), Denial> {
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        if is_read && PUBLIC_PATHS.contains(&path) {
            return Ok(());
        }
        let is_public = self.page.has_public_metrics && path == "/metrics";
        if is_read && !is_public && !self.page.logins.is_empty() {
            let given = basic_login(headers).unwrap_or_default();
            let mut logins = self.page.logins.iter();
            let is_known =
                logins.any(|login| !given.is_empty() && given.ct_eq(login.as_bytes()).into());
            return is_known.then_some(()).ok_or(Denial::Login);
        }
        let token = self.token();
        if token
            .as_ref()
            .is_some_and(|token| has_token(headers, token, is_read))
        {
            return match is_read {
                true => Ok(()),
                false => self.check_origin(headers),
            };
        }
        let host = headers.get(header::HOST);
        // A request without the header `Host` passes this check, because browsers always send that
        // header.
        let host = host.map(|host| String::from_utf8_lossy(host.as_bytes()));
        if let Some(host) = host.filter(|host| !self.is_own_host(host)) {
            return Err(Denial::Host(host.into_owned()));
        }
        match (is_read, &token) {
            (true, Some(_)) if !self.is_loopback => Err(Denial::Reading),
            (true, _) => Ok(()),
            (false, Some(_)) => Err(Denial::Changing),
            (false, None) => Err(Denial::ReadOnly),
        }
    }

    /// Checks that a change by a browser comes from this server's page.
    fn check_origin(&self, headers: &HeaderMap) -> Result<(), Denial> {
        let Some(origin) = headers.get(header::ORIGIN) else {
            return Ok(());
        };
        let host = headers.get(header::HOST).map(|host| host.as_bytes());
        let host = String::from_utf8_lossy(host.unwrap_or_default());
        if !self.is_own_host(&host) {
            return Err(Denial::Host(host.into_owned()));
        }
        let origin = origin.to_str().unwrap_or_default();
        match origin.split_once("://") {
            Some((_, authority)) if authority.eq_ignore_ascii_case(&host) => Ok(()),
            _ => Err(Denial::Origin),
        }
    }

    /// Returns true if `host`, a name or address with or without a port, belongs to this server. IP
    /// addresses always do, because DNS rebinding needs a name.
    fn is_own_host(&self, host: &str) -> bool {
        let name = match host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => host,
        };
        let without_brackets = name
            .strip_prefix('[')
            .and_then(|name| name.strip_suffix(']'));
        if without_brackets.unwrap_or(name).parse::<IpAddr>().is_ok() {
            return true;
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        name == "localhost"
            || self.hosts.contains(&name)
            || self.accepts_container_names && is_container_name(&name)
            || self.page.path.is_some()
    }
}

/// Returns true for the name of a service in Compose or Kubernetes. No other site can register such
/// a name in public DNS.
fn is_container_name(name: &str) -> bool {
    !name.contains('.') || name.ends_with(".svc") || name.ends_with(".svc.cluster.local")
}

/// Returns the token in a file.
pub(super) fn read_token(file: &FileReference) -> Result<Vec<u8>, FileError> {
    parse_token(&read_file(file)?)
        .map_err(|why| FileError::in_file(file, &format!("cannot be used: {why}")))
}

/// Parses the content of the token file.
fn parse_token(text: &[u8]) -> Result<Vec<u8>, BadToken> {
    let token = text.trim_ascii();
    match token.len() {
        _ if !token.iter().all(u8::is_ascii_graphic) => Err(BadToken::InvalidCharacters),
        ..TOKEN_LENGTH_MIN => Err(BadToken::TooShort),
        _ => Ok(token.to_vec()),
    }
}

/// Returns true if the request has the token: as a bearer token, or, if `accepts_password`, as the
/// password that a browser asked for.
fn has_token(headers: &HeaderMap, token: &[u8], accepts_password: bool) -> bool {
    if let Some(value) = authorization(headers, "Bearer") {
        return value.as_bytes().ct_eq(token).into();
    }
    let pair = basic_login(headers).filter(|_| accepts_password);
    let pair = pair.unwrap_or_default();
    let mut parts = pair.splitn(2, |byte| *byte == b':');
    parts
        .nth(1)
        .is_some_and(|password| password.ct_eq(token).into())
}

/// Returns `USER:PASSWORD` of a request.
fn basic_login(headers: &HeaderMap) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(authorization(headers, "Basic")?)
        .ok()
}

/// Returns the value of the header `Authorization`, if it has this scheme.
fn authorization<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let text = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (found, value) = text.split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then(|| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn access(address: &str, token: Option<&str>) -> AccessControl {
        let web = Web {
            hosts: vec!["lb1.example.com".to_owned()],
            ..Web::default()
        };
        AccessControl::new(address.parse().unwrap(), &web, token.map(Vec::from))
    }

    fn ask(
        access: &AccessControl,
        method: Method,
        host: &str,
        authorization: &str,
    ) -> Result<(), Denial> {
        let mut headers = HeaderMap::new();
        for (name, value) in [(header::HOST, host), (header::AUTHORIZATION, authorization)] {
            if !value.is_empty() {
                headers.insert(name, value.parse().unwrap());
            }
        }
        access.check(&method, "/v1/status", &headers)
    }

    #[test]
    fn reading_and_changing_need_the_right_credentials() {
        let bearer = format!("bearer {TOKEN}");
        let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("user:{TOKEN}")));
        let wrong_token = "Bearer 0123456789abcdee";
        let (loopback, external) = ("127.0.0.1:8404", "10.0.0.1:8404");
        let table = [
            (loopback, None, "", Ok(()), Err(Denial::ReadOnly)),
            (external, None, "", Ok(()), Err(Denial::ReadOnly)),
            (loopback, Some(TOKEN), "", Ok(()), Err(Denial::Changing)),
            (
                external,
                Some(TOKEN),
                "",
                Err(Denial::Reading),
                Err(Denial::Changing),
            ),
            (
                external,
                Some(TOKEN),
                wrong_token,
                Err(Denial::Reading),
                Err(Denial::Changing),
            ),
            (external, Some(TOKEN), &bearer, Ok(()), Ok(())),
            // A password does not allow changes, because browsers also add it to requests from
            // pages of other sites.
            (external, Some(TOKEN), &basic, Ok(()), Err(Denial::Changing)),
            (external, None, &bearer, Ok(()), Err(Denial::ReadOnly)),
        ];
        for (address, token, authorization, reads, changes) in table {
            let access = access(address, token);
            let ask = |method| ask(&access, method, address, authorization);
            let case = format!("{address} {token:?} {authorization}");
            assert_eq!(ask(Method::GET), reads, "{case}");
            assert_eq!(ask(Method::POST), changes, "{case}");
        }
    }

    #[test]
    fn an_unknown_host_name_is_rejected() {
        let access = access("0.0.0.0:8404", None);
        for own_host in [
            "",
            "localhost",
            "LOCALHOST:8404",
            "localhost.:8404",
            "lb1.example.com:8404",
            "127.0.0.1:1",
            "10.0.0.1",
            "[::1]:8404",
            "[fd00::1]",
        ] {
            assert_eq!(
                ask(&access, Method::GET, own_host, ""),
                Ok(()),
                "{own_host}"
            );
        }
        for foreign_host in [
            "example.com",
            "lb1.example.com.evil.example:8404",
            "127.0.0.1.evil.example",
        ] {
            let denied = Err(Denial::Host(foreign_host.to_owned()));
            assert_eq!(ask(&access, Method::GET, foreign_host, ""), denied);
        }
        let headers = HeaderMap::from_iter([(header::HOST, "example.com".parse().unwrap())]);
        assert_eq!(access.check(&Method::GET, "/readyz", &headers), Ok(()));
    }

    #[test]
    fn changes_from_another_origin_are_rejected() {
        let access = access("127.0.0.1:8404", Some(TOKEN));
        let change = |host: &str, origin: &str| {
            let bearer = format!("Bearer {TOKEN}");
            let header_pairs = [(header::HOST, host), (header::ORIGIN, origin)];
            let header_pairs = header_pairs
                .into_iter()
                .chain([(header::AUTHORIZATION, &bearer[..])]);
            let headers = header_pairs.map(|(name, value)| (name, value.parse().unwrap()));
            access.check(&Method::POST, "/v1/overrides", &headers.collect())
        };
        assert_eq!(change("localhost:8404", "http://localhost:8404"), Ok(()));
        assert_eq!(change("lb1.example.com", "https://LB1.example.com"), Ok(()));
        for other in ["http://example.com", "http://localhost:8405", "null", ""] {
            assert_eq!(
                change("localhost:8404", other),
                Err(Denial::Origin),
                "{other}"
            );
        }
        let rebound = Err(Denial::Host("example.com".to_owned()));
        assert_eq!(change("example.com", "http://example.com"), rebound);
    }

    #[test]
    fn weak_tokens_are_rejected() {
        assert_eq!(parse_token(b"").unwrap_err(), BadToken::TooShort);
        assert_eq!(
            parse_token(b"0123456789abcde\n").unwrap_err(),
            BadToken::TooShort
        );
        assert_eq!(
            parse_token(b"0123456789 abcdef").unwrap_err(),
            BadToken::InvalidCharacters
        );
        assert!(parse_token(b" 0123456789abcdef\r\n").is_ok());
    }
}
