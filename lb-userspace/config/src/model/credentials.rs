//! `tls`, `headers` and `login`: the certificates and credentials of health checks.
//!
//! The files that these keys name are read by `shell::checks::credentials`.

use std::fmt;
use std::path::{Path, PathBuf};

use http::header::{HeaderName, HeaderValue};
use optfield::optfield;
use serde::Serialize;

use super::print;

/// Placeholder for the server's name in `server_name`.
pub(crate) const NAME_PLACEHOLDER: &str = "{name}";

/// Headers that cannot be configured, because `lb` sets them itself.
pub const RESERVED_HEADERS: [&str; 5] = [
    "connection",
    "content-length",
    "content-type",
    "te",
    "transfer-encoding",
];

/// TLS settings for connections to a server.
#[optfield(pub TlsKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Tls {
    /// The trusted CA certificates, as PEM. Defaults to the CAs that the host trusts.
    pub ca_file: Option<FileReference>,
    /// The client certificate and its intermediate certificates, as PEM, or `None` if no client
    /// certificate is used.
    pub certificate: Option<FileReference>,
    /// The private key of the client certificate. If it is `None`, the key is in the file
    /// `certificate`.
    pub key: Option<FileReference>,
    /// The expected name or URI in the server's certificate. `{name}` stands for the name of the server.
    /// Defaults to the server's address.
    pub server_name: Option<String>,
    /// Whether the server's certificate is verified. Default true.
    pub verify: bool,
    /// If false, a server that declines TLS is checked without it. Default true.
    #[serde(skip_serializing_if = "print::is_true")]
    pub required: bool,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            ca_file: None,
            certificate: None,
            key: None,
            server_name: None,
            verify: true,
            required: true,
        }
    }
}

impl Tls {
    /// Returns the expected name in the certificate of `server`, or `None` if the server's address
    /// or a URI is expected.
    pub fn server_name_for(&self, server: &str) -> Option<String> {
        let name = self.server_name.as_ref().filter(|name| !is_uri(name))?;
        Some(Self::insert_name(name, server))
    }

    /// Returns `server_name` if it is a URI, such as a SPIFFE ID.
    pub fn server_uri(&self) -> Option<&str> {
        self.server_name.as_deref().filter(|name| is_uri(name))
    }

    /// Returns a value of `server_name` with the name of `server` in place of `{name}`.
    pub fn insert_name(server_name: &str, server: &str) -> String {
        server_name.replace(NAME_PLACEHOLDER, server)
    }
}

/// Returns true if a `server_name` is a URI. A URL of HTTP does not count: it is a mistake for its host.
pub(crate) fn is_uri(name: &str) -> bool {
    let parts = name.split_once("://");
    let has_scheme = parts
        .is_some_and(|(scheme, rest)| !matches!(scheme, "" | "http" | "https") && !rest.is_empty());
    (has_scheme || name.starts_with("urn:")) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The account that checks use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Login {
    /// The name of the user.
    pub user: Option<String>,
    /// The password.
    pub password: Option<Password>,
    /// A file with the password, instead of `password`.
    pub password_file: Option<FileReference>,
    /// A file with a bearer token for HTTP, instead of a user and a password.
    pub token_file: Option<FileReference>,
    /// The database to connect to.
    pub database: Option<String>,
    /// Whether PostgreSQL gets the password in plain text without TLS, if it asks for that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_cleartext: bool,
}

impl Login {
    /// Default of `user` for PostgreSQL and MySQL.
    pub const USER: &str = "lb";
}

/// A password. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("…")
    }
}

/// A header of each HTTP check request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// Its name.
    pub name: HeaderName,
    /// Its value.
    pub value: HeaderSource,
}

/// The value of a header. It may be a secret, so `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum HeaderSource {
    /// The value is in the configuration.
    Literal(#[serde(serialize_with = "print::header_value")] HeaderValue),
    /// The value is in a file. A constant prefix such as `Bearer ` comes before it.
    File {
        /// The prefix.
        prefix: String,
        /// The file. A line feed at its end is ignored.
        file: FileReference,
    },
}

impl fmt::Debug for HeaderSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(_) => write!(out, "…"),
            Self::File { file, .. } => write!(out, "what is in {}", file.path.display()),
        }
    }
}

/// A file that is named in the configuration.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct FileReference {
    /// The absolute path.
    pub path: PathBuf,
    /// The byte offset of the path in the configuration, for error messages.
    #[serde(skip)]
    pub offset: usize,
}

impl From<&Path> for FileReference {
    /// Returns a reference for a configuration that is not written yet.
    fn from(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            offset: 0,
        }
    }
}

impl PartialEq for FileReference {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path
    }
}

impl Eq for FileReference {}

/// Checks and converts the value of a header. Line breaks are rejected, because they would end
/// the header. The error does not quote the text, which may be a secret.
///
/// # Errors
/// The reason why `text` is not a valid value.
pub fn parse_header_value(text: &str) -> Result<HeaderValue, String> {
    if text.contains(['\r', '\n']) {
        return Err("the value contains a line break; write one line".to_owned());
    }
    let value = HeaderValue::from_str(text);
    let mut value =
        value.map_err(|_| "the value contains a control character; remove it".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}
